//! The headers that describe a client to the upstream.

use std::cell::RefCell;
use std::net::IpAddr;
use std::rc::Rc;

use http::header::{FORWARDED, HeaderMap, HeaderName, HeaderValue};

use super::{X_FORWARDED_FOR, X_FORWARDED_PROTO, append_line};
use crate::http::respond::ForwardError;
use crate::peers::connection::ClientConnection;

const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");

/// The source of the forwarding headers for one client connection.
pub(crate) struct Forwarding {
    address: IpAddr,
    scheme: &'static str,
    /// The headers for the authority that was requested last. Most requests name the same one.
    last: RefCell<Option<Rc<ForwardedHeaders>>>,
}

/// The forwarding headers of a request: the client's address and the requested authority.
pub(crate) struct ForwardedHeaders {
    authority: Box<str>,
    host: HeaderValue,
    address: HeaderValue,
    /// The value of `Forwarded` (RFC 7239).
    forwarded: HeaderValue,
    scheme: &'static str,
    lines: Vec<u8>,
}

impl Forwarding {
    /// Takes the client's address and scheme from `connection`.
    pub(crate) fn new(connection: &ClientConnection) -> Self {
        let address = connection.remote.ip().to_canonical();
        Self { address, scheme: connection.scheme(), last: RefCell::new(None) }
    }

    /// Returns the forwarding headers for a request to `authority`.
    ///
    /// # Errors
    ///
    /// [`ForwardError::BadRequest`] if the authority can't be a header value.
    pub(crate) fn headers_for(
        &self,
        authority: &str,
    ) -> Result<Rc<ForwardedHeaders>, ForwardError> {
        let mut last = self.last.borrow_mut();
        if let Some(last) = last.as_ref().filter(|last| *last.authority == *authority) {
            return Ok(Rc::clone(last));
        }
        let invalid = |_| ForwardError::BadRequest("the Host header is not a host name");
        let address = self.address.to_string();
        let scheme = self.scheme;
        let forwarded = match self.address {
            IpAddr::V6(_) => format!("for=\"[{address}]\";host=\"{authority}\";proto={scheme}"),
            IpAddr::V4(_) => format!("for={address};host=\"{authority}\";proto={scheme}"),
        };
        let mut created = ForwardedHeaders {
            lines: Vec::with_capacity(2 * forwarded.len() + 64),
            authority: authority.into(),
            host: HeaderValue::try_from(authority).map_err(invalid)?,
            address: HeaderValue::try_from(address).map_err(invalid)?,
            forwarded: HeaderValue::try_from(forwarded).map_err(invalid)?,
            scheme,
        };
        for (name, value) in created.headers() {
            append_line(&mut created.lines, &name, &value);
        }
        Ok(Rc::clone(last.insert(Rc::new(created))))
    }
}

impl ForwardedHeaders {
    /// The host and port as the client wrote them.
    pub(crate) fn authority(&self) -> &str {
        &self.authority
    }

    /// The same as a value for `Host`.
    pub(super) fn host(&self) -> HeaderValue {
        self.host.clone()
    }

    /// Adds the headers to a request.
    pub(crate) fn write(&self, headers: &mut HeaderMap) {
        for (name, value) in self.headers() {
            headers.insert(name, value);
        }
    }

    /// The headers as lines of an HTTP/1 head, which cost much less than [`Self::write`].
    pub(crate) fn lines(&self) -> &[u8] {
        &self.lines
    }

    fn headers(&self) -> [(HeaderName, HeaderValue); 4] {
        [
            (FORWARDED, self.forwarded.clone()),
            (X_FORWARDED_FOR, self.address.clone()),
            (X_FORWARDED_HOST, self.host()),
            (X_FORWARDED_PROTO, HeaderValue::from_static(self.scheme)),
        ]
    }
}
