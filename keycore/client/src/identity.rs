//! The identity that a process logs in with. All of its connections share one session token, and
//! only one at a time has the engine hash the password.

use core::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use keycore_files::FileStamp;
use keycore_wire::{
    Login, PeerLogin, Refusal, RefusalCode, Resume, Secret, SessionGrant, SessionToken, UserName,
};
use subtle::ConstantTimeEq;

use crate::endpoint::Endpoint;

mod password_file;
#[cfg(test)]
mod tests;

pub use password_file::{IdentityError, password_credential, read_password, read_password_file};

/// First pause after a wrong password; doubled each time, so that no account is locked by a server
/// that retries.
const PAUSE: Duration = Duration::from_secs(60);

/// Pause after an engine refused to check the password, because too many failed before. The engine
/// forgets a failure each second.
const THROTTLED_PAUSE: Duration = Duration::from_secs(2);

/// Longest pause after a wrong password.
const LONGEST_PAUSE: Duration = Duration::from_secs(3600);

/// The identity that a process logs in with: a user's password, or the session token of an earlier
/// login.
///
/// All connections and threads of a process share it. The first login uses the password, which
/// costs the engine a hash; all others use the token that this login returned. When the token is
/// about to expire or is refused, one connection uses the password again while the others wait for
/// it. A wrong password is not tried again for a minute, then for two, and so on, or until its file
/// changes, because engines lock an account after a few wrong passwords.
pub struct Identity {
    user: Option<UserName>,
    file: Option<PathBuf>,
    state: Mutex<State>,
}

/// A password, and the version of the file that it was read from.
pub struct KnownPassword {
    password: Secret,
    version: Option<FileStamp>,
}

impl KnownPassword {
    /// A copy, which is wiped when it is dropped, too.
    #[must_use]
    pub fn duplicate(&self) -> Self {
        Self { password: self.password.duplicate(), version: self.version }
    }
}

struct State {
    password: Option<Secret>,
    by_peer: bool,
    stamp: Option<FileStamp>,
    token: Option<Token>,
    /// Whether the session began here.
    is_own: bool,
    next_serial: u64,
    /// Whether a connection is logging in with the password now.
    permit_out: bool,
    /// Whether a connection to another machine waits for the token of a login by uid.
    is_token_wanted: bool,
    refused: Option<Refused>,
}

struct Token {
    secret: Secret,
    serial: u64,
    refresh_at: Option<Instant>,
    expires_at: Option<Instant>,
}

struct Refused {
    refusal: Refusal,
    until: Instant,
    pause: Duration,
}

/// What a connection should do to log in.
pub(crate) enum Credential {
    /// Log in with this token.
    Resume { resume: Resume, serial: u64 },
    /// Log in without a token, and keep the permit until the engine has answered.
    Login { login: FirstLogin, permit: LoginPermit },
    /// Another connection is logging in with the password: ask again in some milliseconds.
    Wait,
    /// The engines refused the password. Ask again in a second, in case its file has changed.
    Refused(Refusal),
    /// The password can't be read.
    Unavailable(IdentityError),
}

/// A login without a token.
pub(crate) enum FirstLogin {
    Password(Login),
    /// By the uid of this process, which the engine learns from the kernel.
    Peer(PeerLogin),
}

/// Permission to log in with the password. Only one exists at a time; dropping it returns it.
pub(crate) struct LoginPermit(Arc<Identity>);

/// What a connection remembers of its login.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LoggedIn {
    /// Serial number of the token that it used, for [`Identity::token_refused`].
    pub(crate) serial: u64,
    /// When to ask for a credential again.
    pub(crate) refresh_at: Option<Instant>,
}

impl Identity {
    /// Logs in with this password.
    pub fn with_password(user: UserName, password: Secret) -> Arc<Self> {
        Self::new(Some(user), None, State { password: Some(password), ..State::new() })
    }

    /// Logs in with the password in this file, without one newline at its end. If the engine
    /// refuses the password, the file is read again when it changes.
    ///
    /// # Errors
    ///
    /// [`IdentityError`] if the file can't be read, is not a regular file, is empty, is longer than
    /// 1,024 bytes, or if users other than its owner may read it. The group root may read it,
    /// because systemd's credentials have that permission.
    pub fn from_file(user: UserName, path: &Path) -> Result<Arc<Self>, IdentityError> {
        let (password, stamp) = password_file::read(path)?;
        let state = State { password: Some(password), stamp: Some(stamp), ..State::new() };
        Ok(Self::new(Some(user), Some(path.to_owned()), state))
    }

    /// As [`Identity::from_file`]. If this process may not read the file, it logs in with the
    /// password that its parent has read, for as long as the file stays as it was. So the workers
    /// of a server don't lock the user when the password changes.
    ///
    /// # Errors
    ///
    /// As [`Identity::from_file`], if no password is known.
    pub fn from_inherited_file(
        user: UserName,
        path: &Path,
        known: Option<KnownPassword>,
    ) -> Result<Arc<Self>, IdentityError> {
        match (Self::from_file(user.clone(), path), known) {
            (Err(_), Some(KnownPassword { password, version })) => {
                let state = State { password: Some(password), stamp: version, ..State::new() };
                Ok(Self::new(Some(user), Some(path.to_owned()), state))
            }
            (read, _) => read,
        }
    }

    /// Logs in by the uid of this process, without a password. This works over Unix sockets, for a
    /// user that was created with `hsm user create --peer-uid`.
    pub fn of_this_process(user: UserName) -> Arc<Self> {
        Self::new(Some(user), None, State { by_peer: true, ..State::new() })
    }

    /// Logs in with the token of an earlier login, and can't log in again once that expires.
    pub fn with_token(token: SessionToken) -> Arc<Self> {
        let token = Token { secret: token.0, serial: 0, refresh_at: None, expires_at: None };
        Self::new(None, None, State { token: Some(token), ..State::new() })
    }

    /// The session token of the last login, if there is one, for use by another process.
    pub fn token(&self) -> Option<SessionToken> {
        self.state().token.as_ref().map(|token| SessionToken(token.secret.duplicate()))
    }

    /// The password, for a forked process that may not read its file; `None` if there is none.
    pub fn password(&self) -> Option<KnownPassword> {
        let state = self.state();
        let password = state.password.as_ref()?.duplicate();
        Some(KnownPassword { password, version: state.stamp })
    }

    /// Uses this session until it ends, and only then logs in with the password or by the uid.
    pub fn resume(&self, token: SessionToken) {
        let mut state = self.state();
        state.is_own = false;
        state.token =
            Some(Token { secret: token.0, serial: 0, refresh_at: None, expires_at: None });
    }

    /// Whether the session began by a login with this password or uid, and not by a token from
    /// elsewhere. Whoever began a session ends it.
    pub fn is_own_session(&self) -> bool {
        self.state().is_own
    }

    /// Says that this process has begun the session: by the last login, or by that of another
    /// identity whose token this one has.
    pub fn began_session(&self) {
        self.state().is_own = true;
    }

    /// A number that changes with the session token; `None` without a token.
    pub fn session_serial(&self) -> Option<u64> {
        self.state().token.as_ref().map(|token| token.serial)
    }

    /// The user whose password this is; `None` for a token, which doesn't say whose it is.
    pub fn user(&self) -> Option<&UserName> {
        self.user.as_ref()
    }

    /// Returns the credential for this engine; `None` until a local engine has granted a token.
    ///
    /// Another machine sees no uid. It would refuse that login like a wrong password, and the pause
    /// after that would keep the process from its local engines, too.
    pub(crate) fn credential_for(
        self: &Arc<Self>,
        engine: &Endpoint,
        now: Instant,
    ) -> Option<Credential> {
        let mut state = self.state();
        if !(state.by_peer && matches!(engine, Endpoint::Tcp(remote) if remote.is_beside_local)) {
            drop(state);
            return Some(self.credential(now));
        }
        let resume = state.live_token(now).map(Token::credential);
        state.is_token_wanted = resume.is_none();
        resume
    }

    /// Whether a local connection should log in again, so that those to other machines get a token.
    pub(crate) fn take_wish_for_token(&self) -> bool {
        core::mem::take(&mut self.state().is_token_wanted)
    }

    /// Returns the credential to log in with at `now`.
    pub(crate) fn credential(self: &Arc<Self>, now: Instant) -> Credential {
        let mut state = self.state();
        let resume = state
            .live_token(now)
            .map(|token| (token.credential(), token.refresh_at.is_some_and(|at| at <= now)));
        let fallback = match resume {
            Some((resume, false)) => return resume,
            Some((resume, true)) => Some(resume),
            None => None,
        };
        if state.permit_out {
            return fallback.unwrap_or(Credential::Wait);
        }
        if let Err(error) = self.read_again(&mut state) {
            return fallback.unwrap_or(Credential::Unavailable(error));
        }
        if let Some(refused) = &state.refused
            && (now < refused.until || !state.can_log_in())
        {
            return fallback.unwrap_or(Credential::Refused(refused.refusal.clone()));
        }
        match (&self.user, &state.password) {
            (Some(user), Some(password)) => {
                let login = Login { user: user.clone(), password: password.duplicate() };
                state.permit_out = true;
                let login = FirstLogin::Password(login);
                Credential::Login { login, permit: LoginPermit(Arc::clone(self)) }
            }
            (Some(user), None) if state.by_peer => {
                let login = FirstLogin::Peer(PeerLogin { user: user.clone() });
                state.permit_out = true;
                Credential::Login { login, permit: LoginPermit(Arc::clone(self)) }
            }
            _ => fallback.unwrap_or_else(|| {
                Credential::Refused(Refusal::new(
                    RefusalCode::SessionEnded,
                    "the session ended; log in again",
                ))
            }),
        }
    }

    /// An engine has accepted a login.
    pub(crate) fn granted(&self, grant: SessionGrant, now: Instant) -> LoggedIn {
        let mut state = self.state();
        state.refused = None;
        state.is_token_wanted = false;
        if let Some(token) = &state.token
            && token.refresh_at.is_some()
            && bool::from(token.secret.expose().ct_eq(grant.token.0.expose()))
        {
            return LoggedIn { serial: token.serial, refresh_at: token.refresh_at };
        }
        let lifetime = Duration::from_secs(u64::from(grant.lifetime_secs));
        let serial = state.next_serial;
        state.next_serial += 1;
        let refresh_at = now.checked_add(lifetime * 9 / 10);
        let expires_at = now.checked_add(lifetime);
        state.token = Some(Token { secret: grant.token.0, serial, refresh_at, expires_at });
        LoggedIn { serial, refresh_at }
    }

    /// Whether there is a token that has not expired.
    pub(crate) fn has_session(&self, now: Instant) -> bool {
        self.state().live_token(now).is_some()
    }

    /// An engine refused the token, or ended the session that the token belongs to.
    pub(crate) fn token_refused(&self, serial: u64, refusal: &Refusal, now: Instant) {
        let mut state = self.state();
        if state.token.as_ref().is_some_and(|token| token.serial == serial) {
            state.token = None;
            if !state.can_log_in() {
                state.refused =
                    Some(Refused { refusal: refusal.clone(), until: now, pause: PAUSE });
            }
        }
    }

    /// An engine refused the password.
    pub(crate) fn password_refused(&self, refusal: &Refusal, now: Instant) {
        let mut state = self.state();
        let before = state.refused.as_ref().map(|before| before.pause);
        let (wait, pause) = match (refusal.code, before) {
            // This says nothing of the password, so the pauses after wrong ones stay as they were.
            (RefusalCode::LoginThrottled, _) => (THROTTLED_PAUSE, before.unwrap_or(PAUSE / 2)),
            (RefusalCode::BadCredentials, Some(before)) => {
                let pause = (before * 2).min(LONGEST_PAUSE);
                (pause, pause)
            }
            _ => (PAUSE, PAUSE),
        };
        state.refused = Some(Refused { refusal: refusal.clone(), until: now + wait, pause });
    }

    /// Adds to the refusal of a password what may have changed the password when it was saved.
    pub(crate) fn explained(&self, refusal: Refusal) -> Refusal {
        let state = self.state();
        let password =
            state.password.as_ref().filter(|_| refusal.code == RefusalCode::BadCredentials);
        match password.and_then(|password| keycore_files::password_hint(password.expose())) {
            Some(doubt) => {
                Refusal::new(refusal.code, format!("{refusal}; of the password given: {doubt}"))
            }
            None => refusal,
        }
    }

    fn new(user: Option<UserName>, file: Option<PathBuf>, state: State) -> Arc<Self> {
        Arc::new(Self { user, file, state: Mutex::new(state) })
    }

    /// Reads the password file again if it has changed. If the file is gone, the password stays.
    fn read_again(&self, state: &mut State) -> Result<(), IdentityError> {
        let Some(path) = &self.file else { return Ok(()) };
        match FileStamp::of(path) {
            Some(stamp) if Some(stamp) == state.stamp => Ok(()),
            None if state.password.is_some() => Ok(()),
            _ => {
                let (password, stamp) = password_file::read(path)?;
                state.password = Some(password);
                state.stamp = Some(stamp);
                state.refused = None;
                Ok(())
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // No change can panic halfway, so the state behind a poisoned lock is valid.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("user", &self.user)
            .field("file", &self.file)
            .finish_non_exhaustive()
    }
}

impl Token {
    fn credential(&self) -> Credential {
        let resume = Resume { token: SessionToken(self.secret.duplicate()) };
        Credential::Resume { resume, serial: self.serial }
    }
}

impl State {
    fn live_token(&self, now: Instant) -> Option<&Token> {
        self.token.as_ref().filter(|token| token.expires_at.is_none_or(|at| now < at))
    }

    /// Whether it can log in again after a token was lost.
    fn can_log_in(&self) -> bool {
        self.password.is_some() || self.by_peer
    }

    fn new() -> Self {
        Self {
            password: None,
            by_peer: false,
            stamp: None,
            token: None,
            is_own: false,
            next_serial: 1,
            permit_out: false,
            is_token_wanted: false,
            refused: None,
        }
    }
}

impl Drop for LoginPermit {
    fn drop(&mut self) {
        self.0.state().permit_out = false;
    }
}

/// Whether the engine refused the login because of this password, or of others before.
pub(crate) fn blames_the_password(code: RefusalCode) -> bool {
    matches!(
        code,
        RefusalCode::BadCredentials | RefusalCode::AccountLocked | RefusalCode::LoginThrottled
    )
}
