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

use crate::config::{SlotConfig, Way};
use crate::fault::{Fault, Result};
use crate::state::Library;
use crate::state::connection::Connection;
use crate::state::pin_cache::{KeptSession, Memory, Proof};

/// How long a token says that its PIN was refused. Some programs don't log in while it says so,
/// although an admin may have unlocked the user.
const REFUSED: Duration = Duration::from_mins(1);

/// Who is logged in at a slot, and how.
pub(crate) struct Login {
    user: Option<UserName>,
    pub(crate) way: Way,
    pub(crate) password_file: Option<PathBuf>,
    pub(crate) entry: Option<Entry>,
    /// Counts the logins. Connections of an earlier one are not used any more.
    pub(crate) number: u64,
    /// Whether a thread asks an engine about a PIN. Others wait, so that a wrong one is sent once.
    pub(crate) is_asking: bool,
    pub(crate) refused: Option<(RefusalCode, Instant)>,
    /// The uid that the engines have let in. Workers of a web server may have another one.
    pub(crate) uid: Option<u32>,
}

/// Somebody who is logged in.
pub(crate) struct Entry {
    pub(crate) user: UserName,
    /// The PIN that was given, to log in again when the session ends; none for a slot that logs in
    /// by itself.
    pub(crate) password: Option<(Secret, Proof)>,
    /// What the connections log in with. A forked process makes one of its own.
    pub(crate) identity: Option<Arc<Identity>>,
    /// The session on the engines, for forked processes and later logins with the same PIN.
    pub(crate) session: Option<KeptSession>,
}

/// What an identity is made of, which may take the reading of a file.
pub(crate) enum Recipe {
    Ready(Arc<Identity>),
    Password(UserName, Secret),
    Peer(UserName),
    /// With the password that the file had at the last login.
    File(UserName, PathBuf, Option<KnownPassword>),
}

/// A login that an engine has to be asked about.
pub(crate) struct Attempt {
    pub(crate) user: UserName,
    pub(crate) password: Secret,
    pub(crate) proof: Proof,
    pub(crate) kept: Option<KeptSession>,
}

pub(crate) enum Begun {
    /// The slot logs in by itself.
    Done,
    /// Another thread is logging in.
    Wait,
    Ask(Attempt),
}

impl Login {
    pub(crate) fn new(config: &SlotConfig) -> Self {
        Self {
            user: config.user.clone(),
            way: config.login,
            password_file: config.password_file.clone(),
            entry: None,
            number: 0,
            is_asking: false,
            refused: None,
            uid: None,
        }
    }

    /// Whether it needs no PIN.
    pub(crate) fn is_automatic(&self) -> bool {
        self.way != Way::Pin
    }

    /// Whether programs see private objects: after `C_Login`, and always at a slot that logs in by
    /// itself.
    pub(crate) fn is_logged_in(&self) -> bool {
        self.is_automatic() || self.entry.is_some()
    }

    /// The user who is logged in, or will be.
    pub(crate) fn user(&self) -> Option<&UserName> {
        self.entry.as_ref().map(|entry| &entry.user).or(self.user.as_ref())
    }

    /// Changes with each login.
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    /// What the flags of the token say of its PIN.
    pub(crate) fn flags(&self, now: Instant) -> CK_FLAGS {
        match self.refused {
            Some((_, at)) if now.duration_since(at) >= REFUSED => 0,
            Some((RefusalCode::AccountLocked, _)) => CKF_USER_PIN_LOCKED,
            Some(_) => CKF_USER_PIN_COUNT_LOW,
            None => 0,
        }
    }

    /// Leaves the parent's identity to the parent. Another thread may have had its lock.
    pub(crate) fn become_a_childs(&mut self) -> Option<Arc<Identity>> {
        self.is_asking = false;
        let entry = self.entry.as_mut()?;
        if let Some(session) = &mut entry.session {
            session.is_own = false;
        }
        entry.identity.take()
    }

    /// What new connections log in with. The password that a file had is left out.
    pub(crate) fn recipe(&mut self) -> Result<Recipe> {
        if self.entry.is_none()
            && self.is_automatic()
            && let Some(user) = self.user.clone()
        {
            self.number += 1;
            self.entry = Some(Entry { user, password: None, identity: None, session: None });
        }
        match self.entry.as_ref().and_then(|entry| entry.identity.as_ref()) {
            Some(identity) => Ok(Recipe::Ready(Arc::clone(identity))),
            None => self.recipe_anew(),
        }
    }

    /// The same for another identity than the one that there is.
    pub(crate) fn recipe_anew(&self) -> Result<Recipe> {
        let entry = self.entry.as_ref().ok_or_else(not_logged_in)?;
        let user = entry.user.clone();
        Ok(match (&entry.password, &self.password_file) {
            (Some((password, _)), _) => Recipe::Password(user, password.duplicate()),
            (None, Some(path)) => Recipe::File(user, path.clone(), None),
            (None, None) => Recipe::Peer(user),
        })
    }

    pub(crate) fn proof(&self) -> Option<Proof> {
        self.entry.as_ref()?.password.as_ref().map(|(_, proof)| *proof)
    }

    /// Ends the login here. Returns the session that is left on the engines.
    pub(crate) fn leave(&mut self) -> Option<(Option<Proof>, KeptSession)> {
        let proof = self.proof();
        let entry = self.entry.take()?;
        self.number += 1;
        Some((proof, entry.session?))
    }

    /// The password in a PIN of the user who is logged in.
    pub(crate) fn password_in(&self, pin: &[u8]) -> Secret {
        let user = self.entry.as_ref().filter(|_| self.user.is_none()).map(|entry| &entry.user);
        let password = user
            .and_then(|user| pin.strip_prefix(user.as_str().as_bytes())?.strip_prefix(b":"))
            .unwrap_or(pin);
        Secret::new(password.to_vec())
    }

    /// The session goes on, and later connections log in with the new password.
    pub(crate) fn password_changed(&mut self, password: Secret, proof: Proof) {
        if let Some(entry) = &mut self.entry {
            entry.password = Some((password, proof));
            entry.identity = None;
            self.number += 1;
        }
    }

    /// Returns user and password of a PIN.
    fn credentials(&self, pin: &[u8], name: Option<&str>) -> Result<(UserName, Secret)> {
        let wrong = |reason: String| Fault::new(CKR_PIN_INCORRECT, reason);
        let named = |name: &str| {
            name.parse::<UserName>().map_err(|error| wrong(format!("invalid user name: {error}")))
        };
        if let Some(name) = name {
            return Ok((named(name)?, Secret::new(pin.to_vec())));
        }
        if let Some(user) = &self.user {
            return Ok((user.clone(), Secret::new(pin.to_vec())));
        }
        let form = "the PIN of this token has the form user:password";
        let colon = pin.iter().position(|&byte| byte == b':');
        let (user, password) =
            colon.map(|at| (&pin[..at], &pin[at + 1..])).ok_or_else(|| wrong(form.to_owned()))?;
        let user = core::str::from_utf8(user).map_err(|_| wrong(form.to_owned()))?;
        Ok((named(user)?, Secret::new(password.to_vec())))
    }
}

impl Recipe {
    /// Adds the password that its file had at the last login.
    pub(crate) fn with_password_from(mut self, memory: &Memory) -> Self {
        if let Self::File(_, path, kept) = &mut self {
            *kept = memory.password(path);
        }
        self
    }

    /// Makes the identity, which begins with the session that is known.
    pub(crate) fn make(self, session: Option<KeptSession>) -> Result<Arc<Identity>> {
        let identity = match self {
            Self::Ready(identity) => return Ok(identity),
            Self::Password(user, password) => Identity::with_password(user, password),
            Self::Peer(user) => Identity::of_this_process(user),
            Self::File(user, path, kept) => Identity::from_inherited_file(user, &path, kept)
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
    ) -> Result<Begun> {
        let login = &mut self.slot(slot)?.login;
        if login.is_automatic() {
            return Ok(Begun::Done);
        }
        if login.is_asking {
            return Ok(Begun::Wait);
        }
        if login.entry.is_some() {
            return Err(Fault::new(CKR_USER_ALREADY_LOGGED_IN, "the user is logged in"));
        }
        let pin = pin.ok_or_else(|| Fault::arguments("this token needs a PIN"))?;
        let (user, password) = login.credentials(pin, name)?;
        let proof = self.memory.proof(&user, password.expose())?;
        if self.memory.is_refused(&proof) {
            return Err(refused_before());
        }
        let kept = self.memory.take_session(&proof);
        self.slot(slot)?.login.is_asking = true;
        Ok(Begun::Ask(Attempt { user, password, proof, kept }))
    }

    /// Logs the user out who has closed the last session, as PKCS#11 demands. The session on the
    /// engines stays for the next login with the same PIN, which then takes no password hash.
    pub(crate) fn log_out_if_unused(&mut self, slot: CK_SLOT_ID) -> Vec<Connection> {
        if self.sessions.values().any(|session| session.slot == slot) {
            return Vec::new();
        }
        let Some(slot) = self.slots.get_mut(&slot) else { return Vec::new() };
        if slot.login.is_automatic() {
            return Vec::new();
        }
        if let Some((Some(proof), session)) = slot.login.leave() {
            self.memory.keep_session(proof, session);
        }
        core::mem::take(&mut slot.idle)
    }

    /// Takes the sessions that this process has begun, to end them.
    pub(crate) fn take_own_sessions(&mut self) -> Vec<KeptSession> {
        let mut own = Vec::new();
        for slot in self.slots.values_mut() {
            match slot.login.leave() {
                Some((_, session)) if session.is_own => own.push(session),
                Some((Some(proof), session)) => self.memory.keep_session(proof, session),
                _ => {}
            }
        }
        own.extend(self.memory.take_own_sessions());
        own
    }
}

pub(crate) fn refused_before() -> Fault {
    let reason = "the engines have refused this PIN before. It is not sent again, so that the user \
                  is not locked; if it is right by now, restart this program";
    Fault::new(CKR_PIN_INCORRECT, reason)
}

pub(crate) fn not_logged_in() -> Fault {
    Fault::new(CKR_USER_NOT_LOGGED_IN, "no user is logged in to this slot")
}
