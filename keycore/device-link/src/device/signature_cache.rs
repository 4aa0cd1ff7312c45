//! Recent signatures. A client that hedges or retries sends the same request to several replicas,
//! and a slow device should sign it only once.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};

use crate::protocol::SignRequest;

/// As long as a handshake waits for its signature by default.
const LIFETIME: Duration = Duration::from_secs(5);

const MAX_ENTRIES: usize = 16_384;

/// Identifies a request by its key, mechanism and data.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Fingerprint([u8; 32]);

impl Fingerprint {
    pub(super) fn new(request: &SignRequest) -> Option<Self> {
        let encoded = keycore_link::frame(request).ok()?;
        digest(&SHA256, &encoded).as_ref().try_into().ok().map(Self)
    }
}

#[derive(Default)]
pub(super) struct SignatureCache {
    signatures: HashMap<Fingerprint, Vec<u8>>,
    /// The entries with their expiry, oldest first.
    order: VecDeque<(Instant, Fingerprint)>,
}

impl SignatureCache {
    pub(super) fn get(&self, request: &Fingerprint) -> Option<&[u8]> {
        self.signatures.get(request).map(Vec::as_slice)
    }

    pub(super) fn insert(&mut self, request: Fingerprint, signature: Vec<u8>, now: Instant) {
        self.signatures.insert(request, signature);
        self.order.push_back((now + LIFETIME, request));
        self.expire(now);
    }

    pub(super) fn expire(&mut self, now: Instant) {
        while let Some(&(expiry, request)) = self.order.front()
            && (expiry <= now || self.order.len() > MAX_ENTRIES)
        {
            self.order.pop_front();
            self.signatures.remove(&request);
        }
    }
}
