//! Logging in by password or by the peer's uid, logging out, and locking accounts after wrong
//! passwords.

use core::time::Duration;
use std::sync::atomic::Ordering;

use keycore_audit::Peer;
use keycore_store::RecordId;
use keycore_wire::{Login, PeerLogin, RefusalCode, Role, UserId, UserName};

use crate::crypto::password;
use crate::denial::Denial;
use crate::lock::locked;
use crate::options::Now;
use crate::policy::Permission;
use crate::session::Session;
use crate::state::Engine;
use crate::store::machine_uids;
use crate::store::records::{Revocation, SINGLETON_ID, UnknownUserLogins, User};
use crate::store::user_index::{check_exists, find, put};

/// How long an admin's account is locked after [`User::MAX_ATTEMPTS`] wrong passwords. Doubles with
/// each further one.
const ADMIN_LOCKOUT: Duration = Duration::from_mins(15);

/// Maximum time for which an admin's account is locked.
const MAX_ADMIN_LOCKOUT: Duration = Duration::from_hours(24);

/// Maximum number of polls of an apparently locked account whose attempt counter keeps changing.
const MAX_POLLS: usize = 32;

/// Number of consecutive polls without a change that confirm a lockout, if the store is shared.
/// Another machine may be slower than this one, and its commit crosses the network.
const STABLE_POLLS: usize = 6;

/// Time after which a login attempt is assumed to have finished.
const PASSWORD_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of revocations that one logout deletes, once their tokens have been expired for
/// [`REVOCATION_GRACE`].
const MAX_PRUNED_PER_LOGOUT: usize = 64;

/// How long a revocation outlives its token, for replicas whose clocks are behind.
const REVOCATION_GRACE: Duration = Duration::from_hours(1);

/// A user whose password was verified.
pub(crate) struct VerifiedUser {
    pub(crate) id: UserId,
    /// The user's count of credential changes. A change ends all earlier sessions.
    pub(crate) credential: u64,
    /// Whether the user needs a second factor to log in.
    pub(crate) second_factor: bool,
}

/// Checks a password and opens a session.
pub(crate) fn log_in(
    engine: &Engine,
    _permission: &Permission,
    request: &Login,
    peer: Option<Peer>,
    now: Now,
) -> Result<Session, Denial> {
    let _login_guard = engine.lock_login(request.user.as_str());
    let checked = check_password(engine, &request.user, request.password.expose(), now);
    if checked.is_err() {
        engine.login_throttle.count(peer, now);
    }
    let VerifiedUser { id, credential, second_factor } = checked?;
    if second_factor {
        return Err(Denial::new(
            RefusalCode::SecondFactorRequired,
            "this user has a second factor: sign a challenge as well",
        ));
    }
    Ok(Session::open(id, credential, now, engine.options.session_lifetime)?)
}

/// Opens a session for the user that the peer's uid belongs to.
pub(crate) fn log_in_peer(
    engine: &Engine,
    _permission: &Permission,
    request: &PeerLogin,
    peer: Option<Peer>,
    now: Now,
) -> Result<Session, Denial> {
    let uid = peer_uid(peer);
    let machine = engine.options.machine();
    let user = engine.transact(|txn| {
        let Some(user) = find(txn, &request.user)? else { return Ok(None) };
        let user_uid = machine_uids::get(txn, machine, UserId(user.id.0), &user.content)?;
        Ok(Some((user, user_uid)))
    })?;
    match user {
        Some((user, _)) if user.content.second_factor.is_some() => {
            Err(Denial::new(RefusalCode::SecondFactorRequired, "this user has a second factor"))
        }
        Some((user, user_uid)) if uid.is_some() && user_uid == uid => {
            let id = UserId(user.id.0);
            let credential = user.content.credential;
            Ok(Session::open(id, credential, now, engine.options.session_lifetime)?)
        }
        found => {
            engine.login_throttle.count(peer, now);
            Err(Denial::new(RefusalCode::BadCredentials, "this process's uid is not that user's")
                .because(if found.is_some() {
                    "another uid is the user's, or none"
                } else {
                    "no such user"
                }))
        }
    }
}

/// Ends a session on every replica, and deletes old revocations. The caller has checked that the
/// user may end this session.
pub(crate) fn revoke(
    engine: &Engine,
    permission: &Permission,
    session: &Session,
    now: Now,
) -> Result<(), Denial> {
    let actor = permission.actor()?;
    // During an outage of the shared store, tokens are accepted for longer.
    let extension = if engine.is_shared() { engine.options.stale_for } else { Duration::ZERO };
    let expired: Vec<_> = engine
        .snapshot()
        .revoked
        .iter()
        .filter(|(id, revoked)| {
            **id != session.id && revoked.expires_at.plus(REVOCATION_GRACE + extension) < now.wall
        })
        .map(|(id, revoked)| (RecordId(*id), revoked.version))
        .take(MAX_PRUNED_PER_LOGOUT)
        .collect();
    let id = RecordId(session.id);
    engine.transact(|txn| {
        check_exists(txn, actor)?;
        let clock = engine.clock.trust_at(now, txn);
        // If the clock is wrong now, a token may be valid again when it is corrected, so its
        // revocation has to stay.
        for &(old, version) in expired.iter().filter(|(_, version)| clock.is_trusted_for(*version))
        {
            // Another replica may have deleted it already.
            if txn.load::<Revocation>(old)?.is_some_and(|found| found.version == version) {
                txn.delete::<Revocation>(old, version);
            }
        }
        // The session may have been ended by another of its tokens, which may expire earlier.
        let found = txn.load::<Revocation>(id)?;
        if found.as_ref().is_some_and(|found| found.content.expires_at >= session.token_expires_at)
        {
            return Ok(());
        }
        let revocation = Revocation { expires_at: session.token_expires_at };
        txn.put(id, found.map(|found| found.version), &revocation, Vec::new(), None)
    })
}

/// Checks a password as [`check_once`] does. If the account appears locked, retries until the
/// checks in progress on other replicas must have finished: each counts as a failed attempt until
/// it succeeds. Otherwise the workers of a web server that log in concurrently at more than
/// [`User::MAX_ATTEMPTS`] replicas would find the account locked.
pub(crate) fn check_password(
    engine: &Engine,
    name: &UserName,
    password: &[u8],
    now: Now,
) -> Result<VerifiedUser, Denial> {
    refund_attempts(engine)?;
    let mut last_version = None;
    let mut unchanged_polls = 0;
    let required = if engine.is_shared() { STABLE_POLLS } else { 1 };
    for _ in 0..MAX_POLLS {
        let refused = match check_once(engine, name, password, now) {
            Err(denial) if denial.refusal.code == RefusalCode::AccountLocked => denial,
            checked => return checked,
        };
        if engine.is_shared() && !engine.fetch_updates(now) {
            return Err(Denial::unreachable());
        }
        let user = engine.transact(|txn| find(txn, name))?;
        let Some(user) =
            user.filter(|user| !now.has_passed(user.content.last_attempt, PASSWORD_CHECK_TIMEOUT))
        else {
            return Err(refused);
        };
        // The refusal took as long as a password check. An unchanged version means that no attempt
        // succeeded or started in that time.
        unchanged_polls = if last_version.replace(user.version) == Some(user.version) {
            unchanged_polls + 1
        } else {
            0
        };
        if unchanged_polls == required {
            return Err(refused);
        }
    }
    check_once(engine, name, password, now)
}

/// Counts the attempt in the store, then checks the password, and resets the counter if it was
/// right. So no more than [`User::MAX_ATTEMPTS`] wrong passwords are ever checked, however many
/// replicas there are and however many attempts come at the same time. An admin gets one more
/// attempt after each lockout period.
///
/// An unknown user name takes the same time: a write and a hash. A locked account takes the time of
/// the hash, too, so that such attempts can't fill the disk with audit records.
fn check_once(
    engine: &Engine,
    name: &UserName,
    password: &[u8],
    now: Now,
) -> Result<VerifiedUser, Denial> {
    let counted = engine.transact(|txn| {
        let Some(mut user) = find(txn, name)? else {
            let counter = txn.load::<UnknownUserLogins>(SINGLETON_ID)?;
            let count = counter.as_ref().map_or(0, |counter| counter.content.count) + 1;
            txn.put(
                SINGLETON_ID,
                counter.map(|counter| counter.version),
                &UnknownUserLogins { count },
                Vec::new(),
                None,
            )?;
            return Ok(None);
        };
        check_not_locked(&user.content, now)?;
        user.content.attempts = user.content.attempts.saturating_add(1);
        user.content.last_attempt = now.wall;
        put(txn, UserId(user.id.0), Some(user.version), &user.content)?;
        Ok(Some(user))
    });
    let stored = match &counted {
        Ok(Some(user)) => user.content.password.as_ref(),
        _ => None,
    };
    let is_correct = match stored {
        Some(stored) => {
            engine.password_checks.fetch_add(1, Ordering::Relaxed);
            password::verify(stored, password)?
        }
        None => {
            password::dummy_verify(engine.options.password_cost, password)?;
            false
        }
    };
    let Some(user) = counted? else { return Err(Denial::bad_credentials("no such user")) };
    if !is_correct {
        return Err(Denial::bad_credentials(
            match (&user.content.password, user.content.attempts) {
                (None, _) => "the user has no password",
                (_, User::MAX_ATTEMPTS..) => "wrong password; the account is locked now",
                _ => "wrong password",
            },
        ));
    }
    let credential = user.content.credential;
    let reset = engine.transact(|txn| {
        let current = txn.load::<User>(user.id)?;
        let Some(mut current) = current.filter(|record| record.content.credential == credential)
        else {
            return Err(Denial::bad_credentials(
                "the user was deleted or the credentials changed meanwhile",
            ));
        };
        current.content.attempts = 0;
        put(txn, UserId(current.id.0), Some(current.version), &current.content)
    });
    if reset.is_err() {
        locked(&engine.pending_refunds).insert(UserId(user.id.0), credential);
    }
    reset?;
    let second_factor = user.content.second_factor.is_some();
    Ok(VerifiedUser { id: UserId(user.id.0), credential, second_factor })
}

/// Refunds attempts whose password was correct, but whose counter could not be reset because the
/// store failed. Otherwise an outage during a burst of logins would lock the user out.
pub(crate) fn refund_attempts(engine: &Engine) -> Result<(), Denial> {
    loop {
        let next = locked(&engine.pending_refunds).extract_if(|_, _| true).next();
        let Some((id, credential)) = next else { return Ok(()) };
        let refunded = engine.transact(|txn| match txn.load::<User>(RecordId(id.0))? {
            Some(mut user)
                if user.content.credential == credential && user.content.attempts > 0 =>
            {
                user.content.attempts -= 1;
                put(txn, id, Some(user.version), &user.content)
            }
            _ => Ok(()),
        });
        // A damaged record must not keep other users from logging in.
        if refunded.as_ref().is_err_and(|denial| denial.refusal.code != RefusalCode::Internal) {
            locked(&engine.pending_refunds).insert(id, credential);
            return refunded;
        }
    }
}

/// Refuses a locked account. It stays locked until an admin sets a new password. An admin's account
/// accepts one more attempt after each lockout period: otherwise anybody who reaches the socket
/// could lock out all admins forever.
fn check_not_locked(user: &User, now: Now) -> Result<(), Denial> {
    let Some(excess_attempts) = user.attempts.checked_sub(User::MAX_ATTEMPTS) else {
        return Ok(());
    };
    let locked = |detail: String| Err(Denial::new(RefusalCode::AccountLocked, detail));
    if user.role != Role::Admin {
        return locked(
            "too many wrong passwords; an admin can unlock the account by setting a new \
             password"
                .into(),
        );
    }
    let lockout = (ADMIN_LOCKOUT * (1 << excess_attempts.min(8))).min(MAX_ADMIN_LOCKOUT);
    if now.has_passed(user.last_attempt, lockout) {
        return Ok(());
    }
    locked(format!(
        "too many wrong passwords; try again {} minutes after the last attempt, or have another \
         admin set a new password",
        lockout.as_secs() / 60
    ))
}

/// Returns the peer's uid, which comes from the kernel. A remote client has none.
fn peer_uid(peer: Option<Peer>) -> Option<u32> {
    match peer? {
        Peer::Local { uid, .. } => Some(uid),
        Peer::Remote { .. } => None,
    }
}
