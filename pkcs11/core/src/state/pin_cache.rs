//! What a process remembers of PINs: which were refused, which have a session already, and what the
//! password files had.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use cryptoki_sys::CKR_DEVICE_ERROR;
use keycore_client::{Identity, KnownPassword};
use keycore_wire::{SessionToken, UserName};

use crate::fault::{Fault, Result};

/// Most refused PINs that are remembered, and most sessions.
const MOST: usize = 64;

/// Outlives `C_Finalize`: a forked process that initializes the library anew has the same PINs.
pub(crate) struct Memory {
    /// Made at the first login.
    key: Option<hmac::Key>,
    refused: VecDeque<Proof>,
    sessions: VecDeque<(Proof, KeptSession)>,
    /// Passwords as their files had them at the last login. The workers of a web server can't read
    /// the files, because they are no longer root.
    passwords: BTreeMap<PathBuf, KnownPassword>,
}

/// Stands for a user and a PIN: a hash with a key that only this process has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Proof([u8; 32]);

/// A session on the engines.
pub(crate) struct KeptSession {
    pub(crate) token: SessionToken,
    /// Whether this process has begun it. Only then it ends it.
    pub(crate) is_own: bool,
}

impl KeptSession {
    /// The session of an identity, if it has one.
    pub(crate) fn of(identity: &Identity) -> Option<Self> {
        Some(Self { token: identity.token()?, is_own: identity.is_own_session() })
    }

    pub(crate) fn duplicate(&self) -> Self {
        Self { token: SessionToken(self.token.0.duplicate()), is_own: self.is_own }
    }

    /// Has an identity begin with this session.
    pub(crate) fn resume_as(self, identity: &Identity) {
        identity.resume(self.token);
        if self.is_own {
            identity.began_session();
        }
    }
}

impl Memory {
    pub(crate) const fn new() -> Self {
        Self {
            key: None,
            refused: VecDeque::new(),
            sessions: VecDeque::new(),
            passwords: BTreeMap::new(),
        }
    }

    /// What a PIN is remembered by.
    pub(crate) fn proof(&mut self, user: &UserName, password: &[u8]) -> Result<Proof> {
        let failed = |_| Fault::new(CKR_DEVICE_ERROR, "no random numbers");
        let key = match &mut self.key {
            Some(key) => key,
            none => none.insert(
                hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new()).map_err(failed)?,
            ),
        };
        let mut context = hmac::Context::with_key(key);
        context.update(user.as_str().as_bytes());
        // No user's name has a zero byte.
        context.update(&[0]);
        context.update(password);
        let mut proof = [0; 32];
        proof.copy_from_slice(context.sign().as_ref());
        Ok(Proof(proof))
    }

    /// The engines have refused this PIN.
    pub(crate) fn refuse(&mut self, proof: Proof) {
        push(&mut self.refused, proof);
    }

    pub(crate) fn is_refused(&self, proof: &Proof) -> bool {
        self.refused.contains(proof)
    }

    /// Keeps the session of a user who has logged out here, for the next login with this PIN.
    pub(crate) fn keep_session(&mut self, proof: Proof, session: KeptSession) {
        self.sessions.retain(|(other, _)| *other != proof);
        push(&mut self.sessions, (proof, session));
    }

    /// Takes the session that began with this PIN.
    pub(crate) fn take_session(&mut self, proof: &Proof) -> Option<KeptSession> {
        let at = self.sessions.iter().position(|(other, _)| other == proof)?;
        self.sessions.remove(at).map(|(_, session)| session)
    }

    /// Takes the sessions that this process has begun.
    pub(crate) fn take_own_sessions(&mut self) -> Vec<KeptSession> {
        let (own, others) =
            core::mem::take(&mut self.sessions).into_iter().partition(|(_, kept)| kept.is_own);
        self.sessions = others;
        VecDeque::into_iter(own).map(|(_, session)| session).collect()
    }

    /// Keeps the password that a file has.
    pub(crate) fn keep_password(&mut self, file: PathBuf, password: KnownPassword) {
        self.passwords.insert(file, password);
    }

    /// The password that a file had at the last login.
    pub(crate) fn password(&self, file: &Path) -> Option<KnownPassword> {
        self.passwords.get(file).map(KnownPassword::duplicate)
    }

    /// Leaves the sessions to the parent, which ends them.
    pub(crate) fn become_a_childs(&mut self) {
        for (_, session) in &mut self.sessions {
            session.is_own = false;
        }
    }
}

/// Adds an entry, in the place of the oldest if there are too many.
fn push<T>(entries: &mut VecDeque<T>, entry: T) {
    if entries.len() == MOST {
        entries.pop_front();
    }
    entries.push_back(entry);
}

#[cfg(test)]
mod tests {
    use keycore_wire::Secret;

    use super::*;

    #[test]
    fn a_pin_is_remembered_with_its_user_and_not_for_ever() {
        let mut memory = Memory::new();
        let [web, mail] = ["web", "mail"].map(|user| user.parse::<UserName>().unwrap());
        let proof = memory.proof(&web, b"secret").unwrap();
        memory.refuse(proof);
        for (user, password, is_refused) in
            [(&web, b"secret", true), (&mail, b"secret", false), (&web, b"Secret", false)]
        {
            let proof = memory.proof(user, password).unwrap();
            assert_eq!(memory.is_refused(&proof), is_refused);
        }
        for other in 0..MOST {
            let other = memory.proof(&mail, &other.to_ne_bytes()).unwrap();
            memory.refuse(other);
        }
        assert!(!memory.is_refused(&proof));
    }

    #[test]
    fn a_child_ends_no_session_of_its_parent() {
        let mut memory = Memory::new();
        let user = "web".parse().unwrap();
        let proof = memory.proof(&user, b"secret").unwrap();
        let kept = || KeptSession { token: SessionToken(Secret::new(vec![1])), is_own: true };
        memory.keep_session(proof, kept());
        assert_eq!(memory.take_own_sessions().len(), 1);
        memory.keep_session(proof, kept());
        memory.become_a_childs();
        assert!(memory.take_own_sessions().is_empty());
        assert!(memory.take_session(&proof).is_some() && memory.take_session(&proof).is_none());
    }
}
