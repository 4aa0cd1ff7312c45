//! Sessions and their tokens, which are valid on every replica.
//!
//! ```text
//! token = version (1) ‖ session (16) ‖ user (16) ‖ credential (8) ‖ issued (8) ‖ expires (8)
//!         ‖ used (8) ‖ HMAC-SHA256 (32)
//! ```
//!
//! Nothing is stored when a token is issued. It is valid until it expires, until its user is
//! deleted or gets other credentials, or until a logout revokes it. Resuming a session does not
//! extend that time. A replica with a shorter session lifetime ends sessions earlier, but leaves
//! the expiry in the token as it is, and a revocation is kept until then. An [`outage`] of the
//! shared store delays the expiry. A new login can continue a tied session under its id
//! (`keys/session_ties.rs`), so the tokens of one session may expire at different times.
//!
//! With an idle timeout (`session-idle`), resuming returns a new token that carries the time of
//! this use. The old token keeps its validity. A replica does not see uses at other replicas: an
//! idle connection expires by its replica's own clock, and a token by the time of its last renewal.
//! Engines of 0.8.0 also issue tokens of version 1. These have no time of use, which then equals
//! the time of issue.

pub(crate) mod audit_writer;
pub(crate) mod connection;
pub(crate) mod job;
pub(crate) mod login_throttle;
pub(crate) mod outage;
pub(crate) mod refusal_throttle;
pub(crate) mod registry;
pub(crate) mod tie;

use core::time::Duration;
use std::sync::Arc;

use aws_lc_rs::error::Unspecified;
use aws_lc_rs::rand;
use keycore_audit::Peer;
use keycore_wire::{Position, Role, Secret, SessionToken, UnixMillis, UserId, UserName};

use crate::denial::Denial;
use crate::options::{Now, SessionLimits};
use crate::session::registry::Registration;
use crate::session::tie::Tie;
use crate::store::seal::SealingKeys;
use crate::store::snapshot::Snapshot;

const VERSION: u8 = 2;
const SIGNED_LEN: usize = 1 + 16 + 16 + 8 + 8 + 8 + 8;
/// The older token format, which has no last-use time.
const VERSION_1: u8 = 1;
const SIGNED_LEN_V1: usize = SIGNED_LEN - 8;
const MAC_LEN: usize = 32;

/// A session, as its token describes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Session {
    pub(crate) id: [u8; 16],
    pub(crate) user: UserId,
    /// The user's `credential` counter when the session was opened.
    credential: u64,
    issued_at: UnixMillis,
    pub(crate) expires_at: UnixMillis,
    /// When its token expires, without the shorter lifetime of this replica. A revocation has to
    /// last until then.
    pub(crate) token_expires_at: UnixMillis,
    /// When a token of the session was last issued, by the clock of the engine that issued it.
    used_at: UnixMillis,
    /// Whether the idle timeout has expired.
    idle_expired: bool,
    /// When the session expires, on this process's monotonic clock.
    deadline: Duration,
    /// The generation of the cluster key that authenticated its token; `None` for a session that
    /// was opened by this engine.
    generation: Option<u32>,
}

/// A user with a valid session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Principal {
    pub(crate) user: UserId,
    pub(crate) role: Role,
    /// The session, whose session keys the user may use.
    pub(crate) session: Option<Session>,
}

/// The sender of a request: a connection, and its session at that moment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Caller {
    pub(crate) connection: u64,
    /// `None` for the engine itself.
    pub(crate) peer: Option<Peer>,
    pub(crate) session: Option<Session>,
    /// The oldest state from which the request may be answered; `None` in protocol version 1.
    pub(crate) seen: Option<Position>,
}

/// How a reply changes the session of its connection.
pub(crate) enum SessionChange {
    Keep,
    /// A session begins, with the connection's entry in the session registry.
    Begin(Session, Registration),
    /// The session is tied to this connection, and ends when it closes.
    Tie(Tie),
    /// A token was refused because of the idle timeout. If the connection has no other session, it
    /// may log this one out, and nothing else.
    IdleExpired(Session),
    /// The session continues with other credentials, unless another one began meanwhile.
    Renew(Session),
    /// The session ends, unless another one began meanwhile.
    End([u8; 16]),
}

impl Session {
    /// Opens a session that starts at `now`.
    pub(crate) fn open(
        user: UserId,
        credential: u64,
        now: Now,
        lifetime: Duration,
    ) -> Result<Self, Unspecified> {
        let mut id = [0; 16];
        rand::fill(&mut id)?;
        let expires_at = now.wall.plus(lifetime);
        Ok(Self {
            id,
            user,
            credential,
            issued_at: now.wall,
            expires_at,
            token_expires_at: expires_at,
            used_at: now.wall,
            idle_expired: false,
            deadline: now.mono.saturating_add(lifetime),
            generation: None,
        })
    }

    /// Issues the session's token. After a resume it is authenticated with the same generation of
    /// the cluster key as the old token. Otherwise somebody who knows a generation that is being
    /// replaced could get a token of the new one.
    pub(crate) fn token(&self, keys: &SealingKeys) -> Result<SessionToken, Denial> {
        let mut token = Vec::with_capacity(SIGNED_LEN + MAC_LEN);
        token.push(VERSION);
        token.extend_from_slice(&self.id);
        token.extend_from_slice(&self.user.0);
        token.extend_from_slice(&self.credential.to_be_bytes());
        token.extend_from_slice(&self.issued_at.0.to_be_bytes());
        token.extend_from_slice(&self.token_expires_at.0.to_be_bytes());
        token.extend_from_slice(&self.used_at.0.to_be_bytes());
        let mac = match self.generation {
            None => keys.sign_token(&token),
            Some(generation) => keys
                .sign_token_with_generation(generation, &token)
                .map_err(|_| Denial::session_ended("the cluster key was rotated since"))?,
        };
        token.extend_from_slice(mac.as_ref());
        Ok(SessionToken(Secret::new(token)))
    }

    /// Parses and verifies a token of this cluster. Regardless of the token's expiry, the session
    /// ends at most one session lifetime from now. This counts as a use, unless the idle timeout
    /// has already expired.
    pub(crate) fn resume(
        token: &SessionToken,
        keys: &SealingKeys,
        now: Now,
        limits: SessionLimits,
    ) -> Result<Self, Denial> {
        let invalid = || Denial::session_ended("not a token of this cluster");
        let (signed, mac) = token.0.expose().split_last_chunk::<MAC_LEN>().ok_or_else(invalid)?;
        let generation = keys.verify_token(signed, mac).map_err(|_| invalid())?;
        let (&[version], rest) = signed.split_first_chunk::<1>().ok_or_else(invalid)?;
        if !matches!((version, signed.len()), (VERSION, SIGNED_LEN) | (VERSION_1, SIGNED_LEN_V1)) {
            return Err(invalid());
        }
        let (id, rest) = rest.split_first_chunk::<16>().ok_or_else(invalid)?;
        let (user, rest) = rest.split_first_chunk::<16>().ok_or_else(invalid)?;
        let mut numbers = rest.as_chunks::<8>().0.iter().map(|bytes| u64::from_be_bytes(*bytes));
        let mut next = || numbers.next().ok_or_else(invalid);
        let credential = next()?;
        let issued_at = next()?;
        let token_expires_at = next()?;
        let used_at = next().unwrap_or(issued_at);
        // A clock that was set back meanwhile must not extend the session: it never lasts longer
        // than the lifetime from now.
        let expires_at = token_expires_at.min(now.wall.plus(limits.lifetime).0);
        let remaining = expires_at.saturating_sub(now.wall.0.max(issued_at));
        Ok(Self {
            id: *id,
            user: UserId(*user),
            credential,
            issued_at: UnixMillis(issued_at),
            expires_at: UnixMillis(expires_at),
            token_expires_at: UnixMillis(token_expires_at),
            used_at: if limits.has_idle_timeout() { now.wall } else { UnixMillis(used_at) },
            idle_expired: limits.has_idle_timeout()
                && now.wall >= UnixMillis(used_at).plus(limits.idle + limits.extension),
            deadline: now.mono.saturating_add(Duration::from_millis(remaining)),
            generation: Some(generation),
        })
    }

    /// Returns the session id that a token claims, without verifying the token.
    pub(crate) fn claimed_id(token: &SessionToken) -> Option<[u8; 16]> {
        token.0.expose().get(1..)?.first_chunk().copied()
    }

    /// Returns this login as the continuation of an earlier session.
    pub(crate) fn with_id(self, id: [u8; 16]) -> Self {
        Self { id, ..self }
    }

    /// Returns the user, if the session is still valid.
    pub(crate) fn check(
        &self,
        snapshot: &Snapshot,
        now: Now,
        limits: SessionLimits,
    ) -> Result<(Principal, Arc<UserName>), Denial> {
        let user = self.check_ignoring_idle(snapshot, now, limits)?;
        if self.idle_expired {
            return Err(Denial::session_ended("not used for longer than session-idle"));
        }
        Ok(user)
    }

    /// Like [`Session::check`], but ignores the idle timeout. Only for logouts: a copy of the token
    /// may have been renewed at another replica, and the holder of any copy may end the session.
    pub(crate) fn check_ignoring_idle(
        &self,
        snapshot: &Snapshot,
        now: Now,
        limits: SessionLimits,
    ) -> Result<(Principal, Arc<UserName>), Denial> {
        if now.wall >= self.expires_at.plus(limits.extension)
            || now.mono >= self.deadline.saturating_add(limits.extension)
        {
            return Err(Denial::session_ended("expired"));
        }
        let Some(user) = snapshot.users.get(&self.user) else {
            return Err(Denial::session_ended("the user was deleted"));
        };
        if user.credential != self.credential {
            return Err(Denial::session_ended(
                "the credentials were changed, or an admin ended it",
            ));
        }
        if snapshot.revoked.contains_key(&self.id) {
            return Err(Denial::session_ended("logged out"));
        }
        Ok((
            Principal { user: self.user, role: user.role, session: Some(*self) },
            Arc::clone(&user.name),
        ))
    }

    /// Whether its user, or the user's credentials, may be newer than the snapshot.
    pub(crate) fn may_be_newer_than(&self, snapshot: &Snapshot) -> bool {
        snapshot.users.get(&self.user).is_none_or(|user| user.credential < self.credential)
    }

    /// When it was opened, by the clock of the engine that opened it.
    pub(crate) fn issued_at(&self) -> UnixMillis {
        self.issued_at
    }

    /// The user's `credential` counter when the session was opened.
    pub(crate) fn credential_counter(&self) -> u64 {
        self.credential
    }

    /// Marks the session's idle timeout as expired.
    pub(crate) fn into_idle_expired(self) -> Self {
        Self { idle_expired: true, ..self }
    }

    /// Returns the session with a new `credential` counter, after its user changed credentials.
    pub(crate) fn with_credential(self, credential: u64) -> Self {
        Self { credential, ..self }
    }

    /// Returns the remaining lifetime in whole seconds.
    pub(crate) fn seconds_left(&self, now: Now) -> u32 {
        u32::try_from(self.expires_at.0.saturating_sub(now.wall.0) / 1000).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use keycore_wire::ClusterId;

    use super::*;
    use crate::store::keyring::Keyring;

    #[test]
    fn a_token_of_version_1_resumes_and_counts_as_used_when_it_was_issued() {
        let keys = SealingKeys::new(Keyring::new(ClusterId([1; 16]), &[7; 32]).unwrap());
        let limits = SessionLimits {
            lifetime: Duration::from_secs(100),
            idle: Duration::from_secs(10),
            extension: Duration::ZERO,
        };
        let mut bytes = [&[VERSION_1][..], &[2; 16], &[3; 16]].concat();
        for number in [4_u64, 1_000, 101_000] {
            bytes.extend_from_slice(&number.to_be_bytes());
        }
        let mac = keys.sign_token(&bytes);
        bytes.extend_from_slice(mac.as_ref());
        let token = SessionToken(Secret::new(bytes));

        for (millis, is_expired) in [(10_999, false), (11_000, true)] {
            let now = Now { wall: UnixMillis(millis), mono: Duration::ZERO };
            let Ok(session) = Session::resume(&token, &keys, now, limits) else { panic!() };
            assert_eq!(
                (session.id, session.user, session.credential),
                ([2; 16], UserId([3; 16]), 4)
            );
            assert_eq!(session.idle_expired, is_expired);
        }
    }
}
