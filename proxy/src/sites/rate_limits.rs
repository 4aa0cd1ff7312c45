//! The `rate-limits` of sites and routes.

use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use percent_encoding::percent_decode;

use crate::config::{Limits, Network, RateLimit, Template, Variable};
use crate::http::variables::RequestInfo;
use crate::peers::clients::Client;
use crate::throttle::{KeyHash, Zone, Zones};

/// One entry of `rate-limits`.
pub(crate) struct RateLimiter {
    zone: Arc<Zone>,
    allowance: Duration,
    /// Whether the key has `$remote_addr`, which stands for a [`Client`] there.
    is_per_client: bool,
    other_parts: Template,
    exempt: Box<[Network]>,
}

/// The name of a site and, for a route, its fingerprint.
pub(super) type Owner<'a> = (&'a str, Option<u64>);

impl RateLimiter {
    /// Creates a limiter. Unless it names a zone, its counters belong to `owner`.
    pub(super) fn new(limit: &RateLimit, owner: Owner<'_>, limits: &Limits, zones: &Zones) -> Self {
        let identity = (&limit.zone, limit.zone.is_none().then_some(owner), limit.key.as_str());
        let other_parts = limit.key.without(&Variable::RemoteAddr);
        Self {
            zone: zones.get(identity, limit.rate.period()),
            allowance: limit.allowance(),
            is_per_client: other_parts.parts().len() < limit.key.parts().len(),
            other_parts,
            exempt: limit.exempt.iter().chain(&limits.exempt).copied().collect(),
        }
    }

    /// Returns the key of a request, unless the request is not limited.
    fn key(&self, info: &RequestInfo<'_>, request: &Parts) -> Option<KeyHash> {
        let address = info.connection.remote.ip();
        if self.exempt.iter().any(|network| network.contains(address)) {
            return None;
        }
        let client = self.is_per_client.then(|| Client::from_ip(address));
        // Otherwise each spelling of `$uri` or `$arg_user` would have a counter of its own.
        let text = info.expand_with(&self.other_parts, request, |value, out| {
            out.extend(percent_decode(value));
        });
        (client.is_some() || !text.is_empty()).then(|| self.zone.hash((client, text)))
    }
}

/// Counts a request once in the zone of each limiter. If one of them is exceeded, counts nothing,
/// and returns the time until all of them allow a request.
pub(crate) fn count_request<'a>(
    limiters: impl Iterator<Item = &'a RateLimiter>,
    info: &RequestInfo<'_>,
    request: &Parts,
) -> Result<(), Duration> {
    let mut keyed: Vec<_> =
        limiters.filter_map(|limiter| Some((limiter, limiter.key(info, request)?))).collect();
    if keyed.len() > 1 {
        let waits = keyed.iter().map(|(limiter, key)| limiter.zone.peek(*key, limiter.allowance));
        if let Some(wait) = waits.filter_map(Result::err).max() {
            return Err(wait);
        }
        keyed.sort_by_key(|(limiter, _)| (Arc::as_ptr(&limiter.zone), limiter.allowance));
        keyed.dedup_by_key(|(limiter, _)| Arc::as_ptr(&limiter.zone));
    }
    keyed.iter().try_for_each(|(limiter, key)| limiter.zone.take(*key, limiter.allowance))
}
