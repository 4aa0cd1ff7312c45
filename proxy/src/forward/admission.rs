//! Applies the rate limits to a request, and selects its route.

use std::time::Duration;

use super::{Client, Forwarder, Role, redirect};
use crate::http::headers::RequestHead;
use crate::http::policy::HttpPolicy;
use crate::http::respond::ForwardError;
use crate::http::variables::RequestInfo;
use crate::sites::Site;
use crate::sites::rate_limits::{self, RateLimiter};
use crate::sites::routes::{PathAction, RouteEntry, Selection};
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
pub(super) fn admit<'a>(
    client: &Client,
    site: &'a Site,
    authority: &str,
    request: &RequestHead,
) -> Admission<'a> {
    let site_limit = site.max_requests.as_deref();
    let within_limits =
        count_for_client(client).and_then(|()| site_limit.map_or(Ok(()), SharedBucket::peek));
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
    // These come before `max-requests`, so that one client's refused requests don't use that up.
    if let Some(limiters) = &site.rate_limits
        && let Err(wait) = count_by_key(client, site, limiters, &selection, authority, request)
    {
        return Admission::new(site, selection.entry, Err(ForwardError::TooManyRequests(wait)));
    }
    // The site's limit comes last, so that a flood at one route doesn't use it up.
    let counted =
        selection.count_request().and_then(|()| site_limit.map_or(Ok(()), SharedBucket::take));
    let other_body_limit = selection.other_body_limit;
    let path = counted.map(|()| selection.path).map_err(ForwardError::TooManyRequests);
    let admission = Admission::new(site, selection.entry, path);
    Admission { body_limit: admission.body_limit.min(other_body_limit), ..admission }
}

/// Applies `limits.requests-per-ip`.
#[inline]
pub(super) fn count_for_client(client: &Client) -> Result<(), Duration> {
    let Forwarder { clients, limits, .. } = &*client.forwarder;
    let address = client.connection.remote.ip();
    match limits.requests_per_ip {
        None => Ok(()),
        Some(rate) if client.is_limited => clients.count_request(address, rate),
        Some(_) => clients.request(address, limits),
    }
}

/// Applies `rate-limits`. `limiters` are those of the site.
#[inline(never)]
fn count_by_key(
    client: &Client,
    site: &Site,
    limiters: &[RateLimiter],
    selection: &Selection<'_>,
    authority: &str,
    request: &RequestHead,
) -> Result<(), Duration> {
    // The request that follows a redirect to HTTPS must not be refused because of it.
    if matches!(client.role, Role::Plain { .. })
        && redirect::is_required(client, site, selection.entry, Some(&**request))
    {
        return Ok(());
    }
    let mut info = RequestInfo::new(&client.connection, authority, site.name());
    info.identity = client.identity(site);
    // A key such as `$arg_user` must have the value that the upstream gets.
    let rerouted = match &selection.path {
        PathAction::Reroute(rerouted) => Some(request.with_uri(rerouted.0.clone())),
        _ => None,
    };
    let request = rerouted.as_ref().unwrap_or(request);
    rate_limits::count_request(selection.rate_limits(limiters), &info, request)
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
