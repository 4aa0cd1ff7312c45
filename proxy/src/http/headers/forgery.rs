//! Removes the headers that a peer has no right to send, before routes and variables see them.

use std::net::IpAddr;

use http::header::{CONNECTION, CONTENT_LENGTH, HeaderName};
use http::request::Parts;

use super::loops::{CDN_LOOP, Passes};
use super::{
    LoadBalancers, Names, RequestHead, X_FORWARDED_FOR, is_common, is_reserved, is_same_name,
    joined, remove_matching,
};
use crate::header_name::FoldedName;
use crate::http::respond::ForwardError;

/// The filter for the requests of one peer. No peer may describe a client certificate, and only a
/// load balancer may send forwarding headers.
#[derive(Clone)]
pub(crate) struct ForgeryFilter {
    is_load_balancer: bool,
    /// `proxy.forwarded-header`, if there are load balancers.
    address_header: Option<HeaderName>,
}

/// A request extension with the removed `X-Forwarded-For`, for `$proxy_add_x_forwarded_for`.
#[derive(Clone)]
pub(crate) struct ClaimedAddresses(pub(crate) Vec<u8>);

impl ForgeryFilter {
    pub(crate) fn new(load_balancers: &LoadBalancers, peer: IpAddr) -> Self {
        Self {
            is_load_balancer: load_balancers.contains(peer),
            address_header: load_balancers.header().cloned(),
        }
    }

    pub(crate) fn is_for_load_balancer(&self) -> bool {
        self.is_load_balancer
    }

    /// Removes the forged headers of a request, and counts its earlier passes.
    ///
    /// # Errors
    ///
    /// [`ForwardError::Loop`] if there are too many.
    #[inline]
    pub(crate) fn apply(&self, mut request: Box<Parts>) -> Result<RequestHead, ForwardError> {
        let mut passes = Passes::default();
        // Most requests need only this one scan.
        if request.headers.keys().all(|name| self.is_ordinary(name)) {
            return Ok(RequestHead::new(request, passes, Names::Ordinary));
        }
        if request.headers.keys().any(|name| name == CDN_LOOP || self.is_forged(name)) {
            passes = Passes::from_headers(&request.headers)?;
            self.remove_forged(&mut request);
        }
        Ok(RequestHead::new(request, passes, Names::Any))
    }

    #[inline]
    fn is_ordinary(&self, name: &HeaderName) -> bool {
        let is_special = || is_reserved(FoldedName::new(name)) || name == CDN_LOOP;
        (is_common(name) || name == CONNECTION || name == CONTENT_LENGTH || !is_special())
            && self.address_header.as_ref().is_none_or(|header| !is_same_name(name, header))
    }

    #[cold]
    fn remove_forged(&self, request: &mut Parts) {
        if !self.is_load_balancer {
            let addresses = joined(&request.headers, &X_FORWARDED_FOR);
            request.extensions.insert(ClaimedAddresses(addresses));
        }
        remove_matching(&mut request.headers, |name| self.is_forged(name));
    }

    fn is_forged(&self, name: &HeaderName) -> bool {
        let folded = FoldedName::new(name);
        // A load balancer replaces only the usual spelling, so any other comes from its client.
        match &self.address_header {
            Some(header) if folded == FoldedName::new(header) => {
                !self.is_load_balancer || name != header
            }
            _ if folded.is_forwarding_header() => {
                let is_usual = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
                !self.is_load_balancer || !name.as_str().bytes().all(is_usual)
            }
            _ => folded.is_certificate_header(),
        }
    }
}
