//! Remembers which engines can't use a key's device. Such an engine is healthy for all other keys,
//! so it is not avoided as a whole.

use std::collections::HashMap;
use std::time::Duration;

use keycore_wire::{KeyId, Request, SpkiSha256, TlsSignTimed};
use tokio::time::Instant;

use super::engine::Engine;
use crate::endpoint::Endpoint;

/// How long refusals are remembered for other calls with the same key.
const MEMORY: Duration = Duration::from_secs(1);

/// The engines that have recently refused each key because of its device.
#[derive(Default)]
pub(super) struct DeviceRefusals {
    engines: HashMap<KeyName, Vec<usize>>,
    /// When all entries expire; `None` while there are none.
    expires_at: Option<Instant>,
}

impl DeviceRefusals {
    /// Records that `engine` has refused the request with this body.
    pub(super) fn record(&mut self, body: &[u8], engine: usize, now: Instant) {
        let Some(key) = KeyName::from_request(body) else { return };
        self.expire(now);
        self.expires_at.get_or_insert(now + MEMORY);
        let engines = self.engines.entry(key).or_default();
        if !engines.contains(&engine) {
            engines.push(engine);
        }
    }

    /// Returns the engines that have refused the key of the request with this body.
    pub(super) fn engines(&mut self, body: &[u8], now: Instant) -> Vec<usize> {
        self.expire(now);
        let key = self.expires_at.and_then(|_| KeyName::from_request(body));
        key.and_then(|key| self.engines.get(&key)).cloned().unwrap_or_default()
    }

    fn expire(&mut self, now: Instant) {
        if self.expires_at.is_some_and(|expires_at| expires_at <= now) {
            *self = Self::default();
        }
    }
}

/// Returns the extra cost of engine `index` for a call that these engines have refused. Engines on
/// the same machine share the device, so the call goes to another machine first.
pub(super) fn cost(lacks_device: &[usize], engines: &[Engine], index: usize) -> usize {
    /// Exceeds the costs of queues and distances.
    const SAME_MACHINE_COST: usize = 1 << 13;
    let endpoint = engines[index].endpoint();
    let cost = |&other: &usize| match (endpoint, engines[other].endpoint()) {
        _ if other == index => 2 * SAME_MACHINE_COST,
        (Endpoint::Unix(_), Endpoint::Unix(_)) => SAME_MACHINE_COST,
        (_, other) if endpoint.shares_remote_host(other) => SAME_MACHINE_COST,
        _ => 0,
    };
    lacks_device.iter().map(cost).sum()
}

/// The key of a request for a signature, as the request names it.
#[derive(PartialEq, Eq, Hash)]
enum KeyName {
    Id(KeyId),
    Spki(SpkiSha256),
}

impl KeyName {
    fn from_request(body: &[u8]) -> Option<Self> {
        match Request::decode(body).ok()? {
            Request::TlsSign(sign) | Request::TlsSignTimed(TlsSignTimed(sign)) => {
                Some(Self::Spki(sign.key))
            }
            Request::Sign(sign) => Some(Self::Id(sign.key)),
            Request::SignData(sign) => Some(Self::Id(sign.key)),
            Request::SignInContext(sign) => Some(Self::Id(sign.request.key)),
            Request::SignExtended(sign) => Some(Self::Id(sign.key)),
            Request::SignAcme(sign) => Some(Self::Id(sign.key)),
            Request::SignUploaded(sign) => Some(Self::Id(sign.key)),
            _ => None,
        }
    }
}
