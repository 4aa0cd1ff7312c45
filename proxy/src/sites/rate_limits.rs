//! The `rate-limits` of sites and routes.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use percent_encoding::percent_decode;

use super::routes::possible_values;
use crate::config::{Limits, Network, Part, RateLimit, Template, Variable};
use crate::http::respond::ForwardError;
use crate::http::variables::RequestInfo;
use crate::peers::clients::Client;
use crate::throttle::{KeyHash, Zone, Zones};

/// The most keys for which one limit counts a request. Requests with more share one counter.
const MAX_KEYS: usize = 16;

/// One entry of `rate-limits`.
#[derive(Clone)]
pub(crate) struct RateLimiter {
    /// The name in logs.
    pub(crate) name: Box<str>,
    zone: Arc<Zone>,
    allowance: Duration,
    /// Whether the key has `$remote_addr`, which stands for a [`Client`] there.
    is_per_client: bool,
    other_parts: Template,
    exempt: Box<[Network]>,
}

/// The name of a site and, for a route, its fingerprint and name.
pub(super) type Owner<'a> = (&'a str, Option<(u64, &'a str)>);

impl RateLimiter {
    /// Creates a limiter. Unless it names a zone, its counters belong to `owner`.
    pub(super) fn new(limit: &RateLimit, owner: Owner<'_>, limits: &Limits, zones: &Zones) -> Self {
        let identity = (&limit.zone, limit.zone.is_none().then_some(owner), limit.key.as_str());
        let other_parts = limit.key.without(&Variable::RemoteAddr);
        let owner = match (&limit.zone, owner) {
            (Some(zone), _) => format!("zone {zone}"),
            (None, (site, Some((_, route)))) => format!("route {route} of {site}"),
            (None, (site, None)) => site.to_owned(),
        };
        Self {
            name: format!("rate-limits of {owner} ({} by {})", limit.rate, limit.key).into(),
            zone: zones.get(identity, limit.rate.period()),
            allowance: limit.allowance(),
            is_per_client: other_parts.parts().len() < limit.key.parts().len(),
            other_parts,
            exempt: limit.exempt.iter().chain(&limits.exempt).copied().collect(),
        }
    }

    pub(crate) fn has_counters_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.zone, &other.zone)
    }

    /// Returns false if the client is exempt, or the request's key is empty.
    pub(crate) fn counts(&self, info: &RequestInfo<'_>, request: &Parts) -> bool {
        !self.keys(info, request).is_empty()
    }

    /// Returns the keys of a request: one for each way in which servers could read it, and none if
    /// it is not limited.
    fn keys(&self, info: &RequestInfo<'_>, request: &Parts) -> Vec<KeyHash> {
        let address = info.connection.remote.ip();
        if self.exempt.iter().any(|network| network.contains(address)) {
            return Vec::new();
        }
        let client = self.is_per_client.then(|| Client::from_ip(address));
        let mut texts = vec![Vec::new()];
        for part in self.other_parts.parts() {
            let values = match part {
                Part::Text(text) => vec![Cow::Borrowed(text.as_bytes())],
                // Otherwise each spelling of `$uri` would have a counter of its own.
                Part::Variable(variable) => {
                    possible_values(variable, request).unwrap_or_else(|| {
                        vec![percent_decode(&info.value(variable, request)).collect()]
                    })
                }
            };
            if texts.len() * values.len() > MAX_KEYS {
                return vec![self.zone.hash(client)];
            } else if !values.is_empty() {
                let extend = |text: &Vec<u8>| -> Vec<_> {
                    values.iter().map(|value| [text.as_slice(), &**value].concat()).collect()
                };
                texts = texts.iter().flat_map(extend).collect();
            }
        }
        let texts = texts.into_iter().filter(|text| client.is_some() || !text.is_empty());
        texts.map(|text| self.zone.hash((client, text))).collect()
    }

    fn refusal(&self, wait: Duration) -> ForwardError {
        ForwardError::limit(format_args!("{}", self.name), wait)
    }
}

/// Counts a request once for each of its keys in the zone of each limiter.
///
/// # Errors
///
/// [`ForwardError::TooManyRequests`] for the limit that takes longest to allow a request. Nothing
/// is counted then.
#[inline(never)]
pub(crate) fn count_request<'a>(
    limiters: impl Iterator<Item = &'a RateLimiter>,
    info: &RequestInfo<'_>,
    request: &Parts,
) -> Result<(), ForwardError> {
    let mut keyed = Vec::new();
    for limiter in limiters {
        keyed.extend(limiter.keys(info, request).into_iter().map(|key| (limiter, key)));
    }
    if keyed.len() > 1 {
        let waits = keyed.iter().filter_map(|&(limiter, key)| {
            Some((limiter, limiter.zone.peek(key, limiter.allowance).err()?))
        });
        if let Some((limiter, wait)) = waits.max_by_key(|&(_, wait)| wait) {
            return Err(limiter.refusal(wait));
        }
        keyed.sort_by_key(|&(limiter, key)| (Arc::as_ptr(&limiter.zone), key, limiter.allowance));
        keyed.dedup_by_key(|&mut (limiter, key)| (Arc::as_ptr(&limiter.zone), key));
    }
    keyed.into_iter().try_for_each(|(limiter, key)| {
        limiter.zone.take(key, limiter.allowance).map_err(|wait| limiter.refusal(wait))
    })
}
