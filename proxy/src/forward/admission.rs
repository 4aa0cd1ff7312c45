//! Enforces the TLS requirement, the limits and the access control of all routes of a request.

use std::ops::Deref;

use bytes::Bytes;
use http::Response;

use super::access::{self, AccessRequest, Decision, Grant};
use super::{Client, Forwarder, Role};
use crate::http::headers::RequestHead;
use crate::http::policy::{CorsRules, HttpPolicy};
use crate::http::respond::ForwardError;
use crate::sites::resolution::Resolution;
use crate::sites::routes::{HeldEntries, RouteEntry};
use crate::sites::{Site, rate_limits};

/// A request that has passed all checks. Only this module creates one, and no destination
/// answers without it.
pub(super) struct Permit<'a> {
    resolution: Resolution<'a>,
    /// The maximum length of the request's body in bytes.
    pub(super) body_limit: u64,
    pub(super) grant: Option<Box<Grant>>,
}

/// The answer to a request that has not passed a check.
pub(super) enum Refusal<'a> {
    /// The client is redirected to HTTPS.
    NeedsTls,
    /// A limit has refused a request that would be redirected, so no route's settings apply.
    WithoutTls(ForwardError),
    Denied {
        /// The policy of the route whose check has failed.
        policy: &'a HttpPolicy,
        /// The response of an authentication service or to a preflight, or else the reason.
        answer: Result<Response<Bytes>, ForwardError>,
        /// The additions of the services that were asked before.
        grant: Option<Box<Grant>>,
    },
}

/// The sender of a request's path.
#[derive(Clone, Copy, PartialEq)]
enum Origin {
    Client,
    /// It came in `X-Accel-Redirect`.
    Upstream,
}

/// Resolves a request and applies its checks. Its body has at least `body_len` bytes.
///
/// Resolving is the costly part, so a request that exceeds the limits of its client or its site
/// never reaches it.
#[inline]
pub(super) async fn admit<'a>(
    context: AccessRequest<'_, 'a>,
    request: &mut RequestHead,
    body_len: u64,
    held: &'a HeldEntries,
) -> Result<Permit<'a>, Box<Refusal<'a>>> {
    let AccessRequest { client, site, .. } = context;
    let is_plain = is_plain(client, site);
    let unresolved = |route: Option<&'a RouteEntry>, error| {
        Refusal::new(site, route, is_plain && !site.routes.serves_plain(route), error)
    };
    if let Err(error) = count_for_client(client).and_then(|()| check_site_limit(site, false)) {
        return Err(unresolved(site.routes.find_cheaply(request, held), error));
    }
    let resolution = match site.resolve(request, is_plain, &client.forwarder.files, held).await {
        Ok(resolution) => resolution,
        // It counts for the site like any other request.
        Err(error) => {
            return Err(unresolved(None, check_site_limit(site, true).err().unwrap_or(error)));
        }
    };
    let body_limit = resolution.body_limit();
    let within_limits = count_request(context, &resolution, request).and_then(|()| {
        // The body is rejected before the client sends any of it.
        if body_len > body_limit { Err(ForwardError::BodyTooLarge) } else { Ok(()) }
    });
    if let Err(error) = within_limits {
        return Err(Refusal::new(site, resolution.route(), resolution.needs_tls(), error));
    }
    if resolution.needs_tls() {
        return Err(Box::new(Refusal::NeedsTls));
    }
    if let Some(cors) = resolution.preflight(request) {
        return Err(answer_preflight(context, &resolution, cors, request));
    }
    let mut grant = None;
    if resolution.needs_access_checks(&client.connection.remote) {
        grant = Box::pin(check_access(context, &resolution, request, Origin::Client)).await?;
    }
    Ok(Permit { resolution, body_limit, grant })
}

/// Whether a request must be redirected to HTTPS unless its routes serve plain HTTP.
#[inline]
pub(super) fn is_plain(client: &Client, site: &Site) -> bool {
    matches!(client.role, Role::Plain { .. }) && site.plain.applies_to(&client.connection)
}

/// Applies the checks of an internal redirect's target. The limits that have counted the request for
/// its `first` permit don't count it again.
pub(super) async fn admit_redirect<'a>(
    context: AccessRequest<'_, 'a>,
    resolution: Resolution<'a>,
    request: &RequestHead,
    first: &Permit<'_>,
) -> Result<Permit<'a>, Box<Refusal<'a>>> {
    let AccessRequest { site, info, .. } = context;
    if resolution.needs_tls() {
        return Err(Box::new(Refusal::NeedsTls));
    }
    let refusal = |error| Refusal::new(site, resolution.route(), false, error);
    let limiters = resolution.rate_limits();
    let limiters = limiters.filter(|it| !first.rate_limits().any(|old| old.has_counters_of(it)));
    rate_limits::count_request(limiters, info, request).map_err(refusal)?;
    for route in resolution.layers() {
        if !first.layers().any(|old| old.index == route.index) {
            count_for_route(site, route).map_err(refusal)?;
        }
    }
    let grant = check_access(context, &resolution, request, Origin::Upstream).await?;
    Ok(Permit { resolution, body_limit: 0, grant })
}

/// Applies `limits.requests-per-ip`.
#[inline]
pub(super) fn count_for_client(client: &Client) -> Result<(), ForwardError> {
    let Forwarder { clients, limits, .. } = &*client.forwarder;
    let address = client.connection.remote.ip();
    let counted = match limits.requests_per_ip {
        None => return Ok(()),
        Some(rate) if client.is_limited => clients.count_request(address, rate),
        Some(_) => clients.request(address, limits),
    };
    counted.map_err(|wait| ForwardError::limit(format_args!("limits.requests-per-ip"), wait))
}

/// Checks the site's `max-requests`, and counts the request if `is_counted`.
#[inline]
fn check_site_limit(site: &Site, is_counted: bool) -> Result<(), ForwardError> {
    let Some(bucket) = &site.max_requests else { return Ok(()) };
    let result = if is_counted { bucket.take() } else { bucket.peek() };
    result
        .map_err(|wait| ForwardError::limit(format_args!("max-requests of {}", site.name()), wait))
}

/// Applies the rate limits of all routes, and of the site.
#[inline]
fn count_request(
    AccessRequest { site, info, .. }: AccessRequest<'_, '_>,
    resolution: &Resolution<'_>,
    request: &RequestHead,
) -> Result<(), ForwardError> {
    // These come first, so that one client's refused requests don't use up `max-requests`. The
    // request that follows a redirect to HTTPS must not be refused because of it.
    if site.rate_limits.is_some() && !resolution.needs_tls() {
        rate_limits::count_request(resolution.rate_limits(), info, request)?;
    }
    if !resolution.is_unrouted() {
        for route in resolution.layers() {
            count_for_route(site, route)?;
        }
    }
    // The site's limit comes last, so that a flood at one route doesn't use it up.
    check_site_limit(site, true)
}

/// Applies a route's `max-requests`.
#[inline]
fn count_for_route(site: &Site, route: &RouteEntry) -> Result<(), ForwardError> {
    let Some(bucket) = &route.max_requests else { return Ok(()) };
    bucket.take().map_err(|wait| {
        let limit = format_args!("max-requests of route {} of {}", route.name(), site.name());
        ForwardError::limit(limit, wait)
    })
}

/// Answers a CORS preflight. Browsers send it without credentials, so only the address is checked,
/// and it gets no [`Permit`].
#[cold]
fn answer_preflight<'a>(
    context: AccessRequest<'_, 'a>,
    resolution: &Resolution<'a>,
    cors: &CorsRules,
    request: &RequestHead,
) -> Box<Refusal<'a>> {
    let address = context.client.connection.remote.ip();
    let checks = resolution.access_checks(&request.uri);
    let admitted = checks.iter().try_for_each(|it| it.access.check_address(address));
    let answer = admitted.and_then(|()| cors.answer_preflight(&request.headers));
    Box::new(Refusal::Denied { policy: resolution.response_policy(), answer, grant: None })
}

async fn check_access<'a>(
    context: AccessRequest<'_, 'a>,
    resolution: &Resolution<'a>,
    request: &RequestHead,
    origin: Origin,
) -> Result<Option<Box<Grant>>, Box<Refusal<'a>>> {
    let own_policy = context.site.policy_of(resolution.route());
    let mut grant = None::<Box<Grant>>;
    let checks = resolution.access_checks(&request.uri);
    if origin == Origin::Client && checks.iter().any(|check| check.access.is_internal) {
        let answer = Err(ForwardError::InternalRoute);
        return Err(Box::new(Refusal::Denied { policy: own_policy, answer, grant }));
    }
    // A client whose address is refused gets no prompt, and causes no request to a service.
    for check in &checks {
        if let Err(error) = check.access.check_address(context.client.connection.remote.ip()) {
            let policy = context.site.policy_of(check.route);
            return Err(Box::new(Refusal::Denied { policy, answer: Err(error), grant }));
        }
    }
    for check in checks {
        let answer = match access::authorize(&check, own_policy, context, request).await {
            Ok(Decision::Allow(None)) => continue,
            Ok(Decision::Allow(Some(next))) => {
                grant = Some(Box::new(next.after(grant.take())));
                continue;
            }
            Ok(Decision::Respond(response)) => Ok(response),
            Err(error) => Err(error),
        };
        let policy = context.site.policy_of(check.route);
        return Err(Box::new(Refusal::Denied { policy, answer, grant }));
    }
    Ok(grant)
}

impl<'a> Deref for Permit<'a> {
    type Target = Resolution<'a>;

    #[inline]
    fn deref(&self) -> &Resolution<'a> {
        &self.resolution
    }
}

impl<'a> Refusal<'a> {
    #[cold]
    fn new(
        site: &'a Site,
        route: Option<&'a RouteEntry>,
        needs_tls: bool,
        error: ForwardError,
    ) -> Box<Self> {
        Box::new(match error {
            ForwardError::TooManyRequests(_) if needs_tls => Self::WithoutTls(error),
            _ if needs_tls => Self::NeedsTls,
            _ => Self::Denied { policy: site.policy_of(route), answer: Err(error), grant: None },
        })
    }
}
