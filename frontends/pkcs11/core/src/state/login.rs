//! The login state of a slot.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cryptoki_sys::{
    CK_FLAGS, CK_SLOT_ID, CKF_USER_PIN_COUNT_LOW, CKF_USER_PIN_LOCKED, CKR_GENERAL_ERROR,
    CKR_PIN_INCORRECT, CKR_USER_ALREADY_LOGGED_IN, CKR_USER_NOT_LOGGED_IN,
};
use keycore_client::{Identity, KnownPassword};
use keycore_wire::{RefusalCode, Secret, UserName};

use crate::config::{LoginMethod, SlotConfig};
use crate::fault::{Fault, Result};
use crate::state::Library;
use crate::state::connection::Connection;
use crate::state::pin_cache::{EngineSession, PinCache, PinDigest};

/// How long the token flags report a refused PIN. Some applications don't log in while the flags
/// are set, although an admin may have unlocked the user.
const REFUSED_FLAG_TTL: Duration = Duration::from_mins(1);

/// The login method and current user of a slot.
pub(crate) struct Login {
    user: Option<UserName>,
    pub(crate) method: LoginMethod,
    pub(crate) password_file: Option<PathBuf>,
    pub(crate) current: Option<LoggedInUser>,
    /// Changes with each login and logout. Connections of an earlier generation are not reused.
    pub(crate) generation: u64,
    /// Whether a thread is sending a PIN to an engine. Other threads wait, so that a wrong PIN is
    /// sent only once.
    pub(crate) is_pending: bool,
    /// Why and when the engines last refused a PIN.
    pub(crate) refused: Option<(RefusalCode, Instant)>,
    /// The uid that the engines authenticated. A web server's workers may run with another.
    pub(crate) uid: Option<u32>,
}

/// The credentials of the logged-in user.
pub(crate) struct LoggedInUser {
    pub(crate) user: UserName,
    /// The PIN, kept to log in again when the session expires. `None` for automatic login.
    pub(crate) password: Option<(Secret, PinDigest)>,
    /// The identity that connections log in with. A forked process creates its own.
    pub(crate) identity: Option<Arc<Identity>>,
    /// The engine session, for forked processes and for later logins with the same PIN.
    pub(crate) session: Option<EngineSession>,
}

/// The inputs for an [`Identity`]. Building it may read a file, so that happens outside the lock.
pub(crate) enum IdentitySource {
    Ready(Arc<Identity>),
    Password(UserName, Secret),
    Peer(UserName),
    /// A password file, and the password that it held at the last login.
    File(UserName, PathBuf, Option<KnownPassword>),
}

/// A login to send to an engine.
pub(crate) struct LoginAttempt {
    pub(crate) user: UserName,
    pub(crate) password: Secret,
    pub(crate) pin_digest: PinDigest,
    pub(crate) cached: Option<EngineSession>,
}

pub(crate) enum LoginStep {
    /// The slot logs in automatically.
    Done,
    /// Another thread is logging in.
    Wait,
    Send(LoginAttempt),
}

impl Login {
    pub(crate) fn new(config: &SlotConfig) -> Self {
        Self {
            user: config.user.clone(),
            method: config.login,
            password_file: config.password_file.clone(),
            current: None,
            generation: 0,
            is_pending: false,
            refused: None,
            uid: None,
        }
    }

    /// Whether the slot logs in without a PIN.
    pub(crate) fn is_automatic(&self) -> bool {
        self.method != LoginMethod::Pin
    }

    /// Whether private objects are visible: after `C_Login`, and always with automatic login.
    pub(crate) fn is_logged_in(&self) -> bool {
        self.is_automatic() || self.current.is_some()
    }

    /// Returns the logged-in user, or else the configured one.
    pub(crate) fn user(&self) -> Option<&UserName> {
        self.current.as_ref().map(|current| &current.user).or(self.user.as_ref())
    }

    /// Returns a number that changes with each login and logout.
    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the token flags that describe the state of the PIN.
    pub(crate) fn flags(&self, now: Instant) -> CK_FLAGS {
        match self.refused {
            Some((_, refused_at)) if now.duration_since(refused_at) >= REFUSED_FLAG_TTL => 0,
            Some((RefusalCode::AccountLocked, _)) => CKF_USER_PIN_LOCKED,
            Some(_) => CKF_USER_PIN_COUNT_LOW,
            None => 0,
        }
    }

    /// Removes and returns the parent's identity, whose lock another thread may have held.
    pub(crate) fn reset_after_fork(&mut self) -> Option<Arc<Identity>> {
        self.is_pending = false;
        let current = self.current.as_mut()?;
        if let Some(session) = &mut current.session {
            session.is_own = false;
        }
        current.identity.take()
    }

    /// Returns the source of the identity for new connections, without a cached file password.
    pub(crate) fn identity_source(&mut self) -> Result<IdentitySource> {
        if self.current.is_none()
            && self.is_automatic()
            && let Some(user) = self.user.clone()
        {
            self.generation += 1;
            self.current =
                Some(LoggedInUser { user, password: None, identity: None, session: None });
        }
        match self.current.as_ref().and_then(|current| current.identity.as_ref()) {
            Some(identity) => Ok(IdentitySource::Ready(Arc::clone(identity))),
            None => self.new_identity_source(),
        }
    }

    /// Like [`Self::identity_source`], but ignores the existing identity.
    pub(crate) fn new_identity_source(&self) -> Result<IdentitySource> {
        let current = self.current.as_ref().ok_or_else(not_logged_in)?;
        let user = current.user.clone();
        Ok(match (&current.password, &self.password_file) {
            (Some((password, _)), _) => IdentitySource::Password(user, password.duplicate()),
            (None, Some(path)) => IdentitySource::File(user, path.clone(), None),
            (None, None) => IdentitySource::Peer(user),
        })
    }

    pub(crate) fn pin_digest(&self) -> Option<PinDigest> {
        self.current.as_ref()?.password.as_ref().map(|(_, pin_digest)| *pin_digest)
    }

    /// Logs out locally. Returns the engine session, which is still open.
    pub(crate) fn log_out(&mut self) -> Option<(Option<PinDigest>, EngineSession)> {
        let pin_digest = self.pin_digest();
        let current = self.current.take()?;
        self.generation += 1;
        Some((pin_digest, current.session?))
    }

    /// Strips the optional `user:` prefix from a PIN of the logged-in user.
    pub(crate) fn strip_user_prefix(&self, pin: &[u8]) -> Secret {
        let user =
            self.current.as_ref().filter(|_| self.user.is_none()).map(|current| &current.user);
        let password = user
            .and_then(|user| pin.strip_prefix(user.as_str().as_bytes())?.strip_prefix(b":"))
            .unwrap_or(pin);
        Secret::new(password.to_vec())
    }

    /// Keeps the session, and makes later connections log in with the new password.
    pub(crate) fn password_changed(&mut self, password: Secret, pin_digest: PinDigest) {
        if let Some(current) = &mut self.current {
            current.password = Some((password, pin_digest));
            current.identity = None;
            self.generation += 1;
        }
    }

    /// Returns the user and the password that a PIN stands for.
    fn credentials(&self, pin: &[u8], name: Option<&str>) -> Result<(UserName, Secret)> {
        let incorrect_pin = |reason: String| Fault::new(CKR_PIN_INCORRECT, reason);
        let parse_user = |name: &str| {
            name.parse::<UserName>()
                .map_err(|error| incorrect_pin(format!("invalid user name: {error}")))
        };
        if let Some(name) = name {
            return Ok((parse_user(name)?, Secret::new(pin.to_vec())));
        }
        if let Some(user) = &self.user {
            return Ok((user.clone(), Secret::new(pin.to_vec())));
        }
        let form = "the PIN of this token has the form user:password";
        let colon = pin.iter().position(|&byte| byte == b':');
        let (user, password) = colon
            .map(|index| (&pin[..index], &pin[index + 1..]))
            .ok_or_else(|| incorrect_pin(form.to_owned()))?;
        let user = core::str::from_utf8(user).map_err(|_| incorrect_pin(form.to_owned()))?;
        Ok((parse_user(user)?, Secret::new(password.to_vec())))
    }
}

impl IdentitySource {
    /// Adds the cached content of the password file.
    pub(crate) fn with_password_from(mut self, pin_cache: &PinCache) -> Self {
        if let Self::File(_, path, cached) = &mut self {
            *cached = pin_cache.password(path);
        }
        self
    }

    /// Builds the identity, which resumes `session` if there is one.
    pub(crate) fn build(self, session: Option<EngineSession>) -> Result<Arc<Identity>> {
        let identity = match self {
            Self::Ready(identity) => return Ok(identity),
            Self::Password(user, password) => Identity::with_password(user, password),
            Self::Peer(user) => Identity::with_process_uid(user),
            Self::File(user, path, cached) => Identity::from_inherited_file(user, &path, cached)
                .map_err(|error| Fault::new(CKR_GENERAL_ERROR, error.to_string()))?,
        };
        if let Some(session) = session {
            session.resume_as(&identity);
        }
        Ok(identity)
    }
}

impl Library {
    pub(crate) fn begin_login(
        &mut self,
        slot: CK_SLOT_ID,
        pin: Option<&[u8]>,
        name: Option<&str>,
    ) -> Result<LoginStep> {
        let login = &mut self.slot(slot)?.login;
        if login.is_automatic() {
            return Ok(LoginStep::Done);
        }
        if login.is_pending {
            return Ok(LoginStep::Wait);
        }
        if login.current.is_some() {
            return Err(Fault::new(CKR_USER_ALREADY_LOGGED_IN, "the user is logged in"));
        }
        let pin = pin.ok_or_else(|| Fault::arguments("this token needs a PIN"))?;
        let (user, password) = login.credentials(pin, name)?;
        let pin_digest = self.pin_cache.pin_digest(&user, password.expose())?;
        if self.pin_cache.is_refused(&pin_digest) {
            return Err(pin_already_refused());
        }
        let cached = self.pin_cache.take_session(&pin_digest);
        self.slot(slot)?.login.is_pending = true;
        Ok(LoginStep::Send(LoginAttempt { user, password, pin_digest, cached }))
    }

    /// Logs the user out if the slot has no sessions left, as PKCS#11 requires. The engine session
    /// is cached for the next login with the same PIN, which then needs no password hashing.
    pub(crate) fn log_out_if_unused(&mut self, slot: CK_SLOT_ID) -> Vec<Connection> {
        if self.sessions.values().any(|session| session.slot == slot) {
            return Vec::new();
        }
        let Some(slot) = self.slots.get_mut(&slot) else { return Vec::new() };
        if slot.login.is_automatic() {
            return Vec::new();
        }
        if let Some((Some(pin_digest), session)) = slot.login.log_out() {
            self.pin_cache.cache_session(pin_digest, session);
        }
        core::mem::take(&mut slot.idle)
    }

    /// Removes and returns the engine sessions that this process started.
    pub(crate) fn take_own_sessions(&mut self) -> Vec<EngineSession> {
        let mut own = Vec::new();
        for slot in self.slots.values_mut() {
            match slot.login.log_out() {
                Some((_, session)) if session.is_own => own.push(session),
                Some((Some(pin_digest), session)) => {
                    self.pin_cache.cache_session(pin_digest, session);
                }
                _ => {}
            }
        }
        own.extend(self.pin_cache.take_own_sessions());
        own
    }
}

/// Returns the error for a PIN that the engines have already refused.
pub(crate) fn pin_already_refused() -> Fault {
    let reason = "the engines have refused this PIN before. It is not sent again, so that the user \
                  is not locked; if it is right by now, restart this program";
    Fault::new(CKR_PIN_INCORRECT, reason)
}

pub(crate) fn not_logged_in() -> Fault {
    Fault::new(CKR_USER_NOT_LOGGED_IN, "no user is logged in to this slot")
}
