//! A per-process cache of refused PINs, reusable engine sessions and password file contents.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use cryptoki_sys::CKR_DEVICE_ERROR;
use keycore_client::{Identity, KnownPassword};
use keycore_wire::{SessionToken, UserName};

use crate::fault::{Fault, Result};

/// Maximum number of refused PINs, and of cached sessions.
const MAX_ENTRIES: usize = 64;

/// The cache. It outlives `C_Finalize`, so that a forked process can reinitialize and reuse it.
pub(crate) struct PinCache {
    /// The key of all [`PinDigest`]s, generated at the first login.
    key: Option<hmac::Key>,
    refused: VecDeque<PinDigest>,
    sessions: VecDeque<(PinDigest, EngineSession)>,
    /// The content of each password file at the last login. A web server's workers can't read the
    /// files after dropping root.
    passwords: BTreeMap<PathBuf, KnownPassword>,
}

/// An HMAC of a user name and a PIN, under a per-process key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct PinDigest([u8; 32]);

/// A login session on the engines.
pub(crate) struct EngineSession {
    pub(crate) token: SessionToken,
    /// Whether this process started the session, and so is responsible for ending it.
    pub(crate) is_own: bool,
}

impl EngineSession {
    /// Returns the session of an identity, if it has one.
    pub(crate) fn from_identity(identity: &Identity) -> Option<Self> {
        Some(Self { token: identity.token()?, is_own: identity.is_own_session() })
    }

    pub(crate) fn duplicate(&self) -> Self {
        Self { token: SessionToken(self.token.0.duplicate()), is_own: self.is_own }
    }

    /// Makes `identity` resume this session.
    pub(crate) fn resume_as(self, identity: &Identity) {
        identity.resume(self.token);
        if self.is_own {
            identity.mark_own_session();
        }
    }
}

impl PinCache {
    pub(crate) const fn new() -> Self {
        Self {
            key: None,
            refused: VecDeque::new(),
            sessions: VecDeque::new(),
            passwords: BTreeMap::new(),
        }
    }

    /// Computes the cache key of a user and a PIN.
    pub(crate) fn pin_digest(&mut self, user: &UserName, password: &[u8]) -> Result<PinDigest> {
        let failed = |_| Fault::new(CKR_DEVICE_ERROR, "the random number generator has failed");
        let key = match &mut self.key {
            Some(key) => key,
            none => none.insert(
                hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new()).map_err(failed)?,
            ),
        };
        let mut context = hmac::Context::with_key(key);
        context.update(user.as_str().as_bytes());
        // User names contain no zero byte, so the separator is unambiguous.
        context.update(&[0]);
        context.update(password);
        let mut pin_digest = [0; 32];
        pin_digest.copy_from_slice(context.sign().as_ref());
        Ok(PinDigest(pin_digest))
    }

    /// Records that the engines have refused this PIN.
    pub(crate) fn refuse(&mut self, pin_digest: PinDigest) {
        push_bounded(&mut self.refused, pin_digest);
    }

    pub(crate) fn is_refused(&self, pin_digest: &PinDigest) -> bool {
        self.refused.contains(pin_digest)
    }

    /// Caches the session of a locally logged-out user, for the next login with this PIN.
    pub(crate) fn cache_session(&mut self, pin_digest: PinDigest, session: EngineSession) {
        self.sessions.retain(|(other, _)| *other != pin_digest);
        push_bounded(&mut self.sessions, (pin_digest, session));
    }

    /// Removes and returns the session that was started with this PIN.
    pub(crate) fn take_session(&mut self, pin_digest: &PinDigest) -> Option<EngineSession> {
        let index = self.sessions.iter().position(|(other, _)| other == pin_digest)?;
        self.sessions.remove(index).map(|(_, session)| session)
    }

    /// Removes and returns the sessions that this process started.
    pub(crate) fn take_own_sessions(&mut self) -> Vec<EngineSession> {
        let (own, others) =
            core::mem::take(&mut self.sessions).into_iter().partition(|(_, cached)| cached.is_own);
        self.sessions = others;
        VecDeque::into_iter(own).map(|(_, session)| session).collect()
    }

    /// Caches the content of a password file.
    pub(crate) fn cache_password(&mut self, file: PathBuf, password: KnownPassword) {
        self.passwords.insert(file, password);
    }

    /// Returns the content of a password file at the last login.
    pub(crate) fn password(&self, file: &Path) -> Option<KnownPassword> {
        self.passwords.get(file).map(KnownPassword::duplicate)
    }

    /// Marks all sessions as the parent's, so that this process does not end them.
    pub(crate) fn reset_after_fork(&mut self) {
        for (_, session) in &mut self.sessions {
            session.is_own = false;
        }
    }
}

/// Appends an entry, and evicts the oldest if the queue is full.
fn push_bounded<T>(entries: &mut VecDeque<T>, entry: T) {
    if entries.len() == MAX_ENTRIES {
        entries.pop_front();
    }
    entries.push_back(entry);
}

#[cfg(test)]
mod tests {
    use keycore_wire::Secret;

    use super::*;

    #[test]
    fn refused_pins_are_per_user_and_evicted() {
        let mut pin_cache = PinCache::new();
        let [web, mail] = ["web", "mail"].map(|user| user.parse::<UserName>().unwrap());
        let pin_digest = pin_cache.pin_digest(&web, b"secret").unwrap();
        pin_cache.refuse(pin_digest);
        for (user, password, is_refused) in
            [(&web, b"secret", true), (&mail, b"secret", false), (&web, b"Secret", false)]
        {
            let pin_digest = pin_cache.pin_digest(user, password).unwrap();
            assert_eq!(pin_cache.is_refused(&pin_digest), is_refused);
        }
        for other in 0..MAX_ENTRIES {
            let other = pin_cache.pin_digest(&mail, &other.to_ne_bytes()).unwrap();
            pin_cache.refuse(other);
        }
        assert!(!pin_cache.is_refused(&pin_digest));
    }

    #[test]
    fn child_does_not_end_inherited_sessions() {
        let mut pin_cache = PinCache::new();
        let user = "web".parse().unwrap();
        let pin_digest = pin_cache.pin_digest(&user, b"secret").unwrap();
        let cached = || EngineSession { token: SessionToken(Secret::new(vec![1])), is_own: true };
        pin_cache.cache_session(pin_digest, cached());
        assert_eq!(pin_cache.take_own_sessions().len(), 1);
        pin_cache.cache_session(pin_digest, cached());
        pin_cache.reset_after_fork();
        assert!(pin_cache.take_own_sessions().is_empty());
        assert!(
            pin_cache.take_session(&pin_digest).is_some()
                && pin_cache.take_session(&pin_digest).is_none()
        );
    }
}
