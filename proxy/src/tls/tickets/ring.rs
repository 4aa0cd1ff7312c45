use std::sync::Arc;

use rustls::crypto::aws_lc_rs::default_provider;

use super::TicketSecret;
use crate::tls::sha256::{Code, HmacKey};

/// The keys of old and new tickets.
#[derive(Clone, Default)]
pub(super) struct Ring {
    keys: Vec<Arc<TicketKey>>,
    current: Option<Arc<TicketKey>>,
    /// The periods whose keys have to be fetched again. These keys stay in use until then.
    stale: Vec<u64>,
}

/// Where a key comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Origin {
    /// Made by this process. No other process has it.
    Own,
    /// From the engines, so that other proxies have it, too.
    Engines,
}

/// The key of one period. Each ticket has a key of its own, which is derived from it.
pub(super) struct TicketKey {
    period: u64,
    origin: Origin,
    pub(super) name: [u8; Self::NAME],
    /// HMAC-SHA256; wiped when dropped.
    secret: HmacKey,
}

impl TicketKey {
    /// Length of a name, in bytes.
    pub(super) const NAME: usize = 16;

    fn new(period: u64, origin: Origin, secret: &TicketSecret) -> Self {
        let secret = HmacKey::new(&secret[..]);
        let mut name = [0; Self::NAME];
        name.copy_from_slice(&secret.sign([&b"name"[..]]).as_bytes()[..Self::NAME]);
        Self { period, origin, name, secret }
    }

    /// The AES-256 key of one ticket.
    pub(super) fn derive(&self, context: &[u8; 32], salt: &[u8]) -> Code {
        self.secret.sign([b"ticket", &context[..], salt])
    }
}

impl Ring {
    /// Whether the key of this period is there.
    pub(super) fn has(&self, period: u64, origin: Origin) -> bool {
        self.keys.iter().any(|key| key.period == period && key.origin == origin)
    }

    /// Whether the engines' key of this period is present and need not be fetched again.
    pub(super) fn is_fresh(&self, period: u64) -> bool {
        self.has(period, Origin::Engines) && !self.stale.contains(&period)
    }

    /// Marks all keys from the engines to be fetched again.
    pub(super) fn mark_stale(&mut self) {
        self.stale = self.keys.iter().map(|key| key.period).collect();
    }

    /// Adds or replaces a key from the engines. Call [`Ring::advance`] afterwards.
    pub(super) fn insert(&mut self, period: u64, secret: &TicketSecret) {
        self.remove(period);
        self.keys.push(Arc::new(TicketKey::new(period, Origin::Engines, secret)));
    }

    /// Drops the engines' key of this period. Call [`Ring::advance`] afterwards.
    pub(super) fn remove(&mut self, period: u64) {
        self.keys.retain(|key| key.period != period || key.origin == Origin::Own);
        self.stale.retain(|stale| *stale != period);
    }

    /// Makes a random key for this period if there is none, and uses it unless there is a newer
    /// one.
    pub(super) fn make_own(&mut self, now: u64) -> Result<(), rustls::Error> {
        if !self.has(now, Origin::Own) {
            let mut secret = TicketSecret::default();
            default_provider().secure_random.fill(&mut secret[..])?;
            self.keys.push(Arc::new(TicketKey::new(now, Origin::Own, &secret)));
        }
        self.advance(now);
        Ok(())
    }

    /// Drops the keys from the engines.
    pub(super) fn drop_shared(&mut self) {
        self.keys.retain(|key| key.origin == Origin::Own);
    }

    /// Uses the newest key for new tickets. If a period has two keys, the one from the engines is
    /// used. Drops keys whose tickets have expired.
    pub(super) fn advance(&mut self, now: u64) {
        let newest = self
            .keys
            .iter()
            .filter(|key| key.period <= now)
            .max_by_key(|key| (key.period, key.origin));
        self.current = newest.cloned();
        let current = self.current.as_ref().map_or(now, |current| current.period);
        self.keys.retain(|key| key.period.saturating_add(1) >= now || key.period == current);
    }

    /// Returns the key for new tickets.
    pub(super) fn current(&self) -> Option<&TicketKey> {
        self.current.as_deref()
    }

    /// Returns the key with this name, which a ticket contains.
    pub(super) fn find(&self, name: &[u8]) -> Option<&TicketKey> {
        self.keys.iter().find(|key| key.name == name).map(|key| &**key)
    }
}
