//! Applies the rate limits to a request, and selects its route.

use super::{Client, Forwarder};
use crate::http::headers::RequestHead;
use crate::http::policy::HttpPolicy;
use crate::http::respond::ForwardError;
use crate::sites::Site;
use crate::sites::routes::{PathAction, RouteEntry};
use crate::throttle::SharedBucket;

/// The settings for a request, and whether it may continue to access control.
pub(super) struct Admission<'a> {
    pub(super) route: Option<&'a RouteEntry>,
    /// The route's policy, or else the site's.
    pub(super) policy: &'a HttpPolicy,
    /// The maximum length of the request's body in bytes.
    pub(super) body_limit: u64,
    /// An error if the request exceeds a rate limit, or its path is ambiguous.
    pub(super) path: Result<PathAction, ForwardError>,
}

/// Checks the limits of the client and the site, selects the route, and applies its limits.
///
/// Routing is the costly part, so a request that exceeds the first two limits never reaches it.
#[inline]
pub(super) fn admit<'a>(client: &Client, site: &'a Site, request: &RequestHead) -> Admission<'a> {
    let Forwarder { clients, limits, .. } = &*client.forwarder;
    let site_limit = site.max_requests.as_deref();
    let within_limits = clients
        .request(client.connection.remote.ip(), limits)
        .and_then(|()| site_limit.map_or(Ok(()), SharedBucket::peek));
    if let Err(wait) = within_limits {
        let route = site.routes.find_cheaply(request);
        return Admission::new(site, route, Err(ForwardError::TooManyRequests(wait)));
    }
    let selection = match site.routes.find(request) {
        Ok(selection) => selection,
        Err(error) => {
            // It counts for the site like any other request.
            let counted = site_limit.map_or(Ok(()), SharedBucket::take);
            let error = counted.map_or_else(ForwardError::TooManyRequests, |()| error);
            return Admission::new(site, None, Err(error));
        }
    };
    // The site's limit comes last, so that a flood at one route doesn't use it up.
    let counted =
        selection.count_request().and_then(|()| site_limit.map_or(Ok(()), SharedBucket::take));
    let other_body_limit = selection.other_body_limit;
    let path = counted.map(|()| selection.path).map_err(ForwardError::TooManyRequests);
    let admission = Admission::new(site, selection.entry, path);
    Admission { body_limit: admission.body_limit.min(other_body_limit), ..admission }
}

impl<'a> Admission<'a> {
    #[inline]
    fn new(
        site: &'a Site,
        route: Option<&'a RouteEntry>,
        path: Result<PathAction, ForwardError>,
    ) -> Self {
        let policy = route.and_then(|route| route.policy.as_ref()).unwrap_or(&site.http);
        Self { route, policy, body_limit: policy.body_bytes.unwrap_or(site.body_bytes), path }
    }
}
