//! Who is logged in at a slot.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cryptoki_sys::{
    CK_FLAGS, CK_SESSION_HANDLE, CK_SLOT_ID, CK_USER_TYPE, CKF_USER_PIN_COUNT_LOW,
    CKF_USER_PIN_LOCKED, CKR_DEVICE_ERROR, CKR_FUNCTION_NOT_SUPPORTED, CKR_GENERAL_ERROR,
    CKR_OPERATION_NOT_INITIALIZED, CKR_PIN_INCORRECT, CKR_PIN_LOCKED, CKR_SESSION_READ_ONLY,
    CKR_USER_ALREADY_LOGGED_IN, CKR_USER_NOT_LOGGED_IN, CKR_USER_TYPE_INVALID,
    CKU_CONTEXT_SPECIFIC, CKU_SO, CKU_USER,
};
use keycore_client::blocking::Engines;
use keycore_client::{Error, Identity, KnownPassword};
use keycore_wire::{Logout, Refusal, RefusalCode, Secret, UserChangePassword, UserName};

use crate::config::{SlotConfig, Way};
use crate::connections::Connection;
use crate::fault::{Fault, Result};
use crate::log::Level;
use crate::memory::{KeptSession, Memory, Proof};
use crate::module::{Library, Module};
use crate::sessions::Session;
use crate::system;

/// How long to wait before looking again whether another thread has logged in.
pub(crate) const POLL: Duration = Duration::from_millis(5);

/// Most time that the end of sessions may take.
const LOGOUT: Duration = Duration::from_millis(200);

/// How long a token says that its PIN was refused. Some programs don't log in while it says so,
/// although an admin may have unlocked the user.
const REFUSED: Duration = Duration::from_mins(1);

/// For a process with another uid than its parent.
const INSTEAD_OF_PEER: &str = "Where a server's workers run as another user than the server, the slot \
                               needs login = \"file\" in pkcs11.toml";

/// Who is logged in at a slot, and how.
pub(crate) struct Login {
    user: Option<UserName>,
    way: Way,
    password_file: Option<PathBuf>,
    entry: Option<Entry>,
    /// Counts the logins. Connections of an earlier one are not used any more.
    number: u64,
    /// Whether a thread asks an engine about a PIN. Others wait, so that a wrong one is sent once.
    is_asking: bool,
    refused: Option<(RefusalCode, Instant)>,
    /// The uid that the engines have let in. Workers of a web server may have another one.
    uid: Option<u32>,
}

/// Somebody who is logged in.
struct Entry {
    user: UserName,
    /// The PIN that was given, to log in again when the session ends; none for a slot that logs in
    /// by itself.
    password: Option<(Secret, Proof)>,
    /// What the connections log in with. A forked process makes one of its own.
    identity: Option<Arc<Identity>>,
    /// The session on the engines, for forked processes and later logins with the same PIN.
    session: Option<KeptSession>,
}

/// What an identity is made of, which may take the reading of a file.
enum Recipe {
    Ready(Arc<Identity>),
    Password(UserName, Secret),
    Peer(UserName),
    /// With the password that the file had at the last login.
    File(UserName, PathBuf, Option<KnownPassword>),
}

/// A login that an engine has to be asked about.
struct Attempt {
    user: UserName,
    password: Secret,
    proof: Proof,
    kept: Option<KeptSession>,
}

enum Begun {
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
    fn recipe(&mut self) -> Result<Recipe> {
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
    fn recipe_anew(&self) -> Result<Recipe> {
        let entry = self.entry.as_ref().ok_or_else(not_logged_in)?;
        let user = entry.user.clone();
        Ok(match (&entry.password, &self.password_file) {
            (Some((password, _)), _) => Recipe::Password(user, password.duplicate()),
            (None, Some(path)) => Recipe::File(user, path.clone(), None),
            (None, None) => Recipe::Peer(user),
        })
    }

    fn proof(&self) -> Option<Proof> {
        self.entry.as_ref()?.password.as_ref().map(|(_, proof)| *proof)
    }

    /// Ends the login here. Returns the session that is left on the engines.
    fn leave(&mut self) -> Option<(Option<Proof>, KeptSession)> {
        let proof = self.proof();
        let entry = self.entry.take()?;
        self.number += 1;
        Some((proof, entry.session?))
    }

    /// The password in a PIN of the user who is logged in.
    fn password_in(&self, pin: &[u8]) -> Secret {
        let user = self.entry.as_ref().filter(|_| self.user.is_none()).map(|entry| &entry.user);
        let password = user
            .and_then(|user| pin.strip_prefix(user.as_str().as_bytes())?.strip_prefix(b":"))
            .unwrap_or(pin);
        Secret::new(password.to_vec())
    }

    /// The session goes on, and later connections log in with the new password.
    fn password_changed(&mut self, password: Secret, proof: Proof) {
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
    fn with_password_from(mut self, memory: &Memory) -> Self {
        if let Self::File(_, path, kept) = &mut self {
            *kept = memory.password(path);
        }
        self
    }

    /// Makes the identity, which begins with the session that is known.
    fn make(self, session: Option<KeptSession>) -> Result<Arc<Identity>> {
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

impl Module {
    /// `C_Login`, and `C_LoginUser` if there is a `name`. Without a PIN, the module logs in by
    /// itself.
    ///
    /// # Errors
    ///
    /// `CKR_PIN_INCORRECT`, `CKR_PIN_LOCKED`, `CKR_USER_ALREADY_LOGGED_IN`.
    pub fn login(
        &self,
        session: CK_SESSION_HANDLE,
        user: CK_USER_TYPE,
        pin: Option<&[u8]>,
        name: Option<&str>,
    ) -> Result<()> {
        let slot = self.slot_of(session)?;
        match user {
            CKU_USER => {}
            CKU_CONTEXT_SPECIFIC => {
                let reason = "no key on this token requires a PIN for each use";
                return Err(Fault::new(CKR_OPERATION_NOT_INITIALIZED, reason));
            }
            CKU_SO => {
                let reason = "this token has no security officer: manage users with hsm";
                return Err(Fault::new(CKR_USER_TYPE_INVALID, reason));
            }
            _ => return Err(Fault::new(CKR_USER_TYPE_INVALID, "invalid user type")),
        }
        let deadline = self.deadline()?;
        let attempt = loop {
            match self.with(|library| library.begin_login(slot, pin, name))? {
                Begun::Done => return Ok(()),
                Begun::Ask(attempt) => break attempt,
                Begun::Wait if Instant::now() < deadline => std::thread::sleep(POLL),
                Begun::Wait => {
                    let reason = "another thread is logging in and has received no response";
                    return Err(Fault::new(CKR_DEVICE_ERROR, reason));
                }
            }
        };
        let Attempt { user, password, proof, kept } = attempt;
        let identity = Identity::with_password(user.clone(), password.duplicate());
        if let Some(kept) = kept {
            kept.resume_as(&identity);
        }
        let client = self
            .engines()
            .and_then(|engines| engines.connect(Some(&identity), deadline).map_err(Fault::from));
        let (session, serial) = (KeptSession::of(&identity), identity.session_serial());
        self.with(|library| {
            let login = &mut library.slot(slot)?.login;
            login.is_asking = false;
            match client {
                Ok(client) => {
                    login.number += 1;
                    login.refused = None;
                    let name = user.clone();
                    let (password, identity) = (Some((password, proof)), Some(identity));
                    login.entry = Some(Entry { user, password, identity, session });
                    let connection = Connection::new(client, login.number, serial);
                    library.slot(slot)?.idle.push(connection);
                    library.forget_objects_of_others(slot, &name);
                    Ok(())
                }
                Err(fault) => {
                    let now = Instant::now();
                    if fault.code == CKR_PIN_LOCKED {
                        login.refused = Some((RefusalCode::AccountLocked, now));
                    }
                    if fault.code == CKR_PIN_INCORRECT {
                        login.refused = Some((RefusalCode::BadCredentials, now));
                        library.memory.refuse(proof);
                    }
                    Err(fault)
                }
            }
        })
    }

    /// `C_Logout`.
    ///
    /// # Errors
    ///
    /// `CKR_USER_NOT_LOGGED_IN`.
    pub fn logout(&self, session: CK_SESSION_HANDLE) -> Result<()> {
        let slot = self.slot_of(session)?;
        if !self.with(|library| Ok(library.slot(slot)?.login.is_automatic()))? {
            self.end_private_objects_of(slot);
        }
        let (left, idle, found) = self.with(|library| {
            let slot = library.session(session)?.slot;
            let slot = library.slot(slot)?;
            if slot.login.is_automatic() {
                return Ok((None, Vec::new(), None));
            }
            if !slot.login.is_logged_in() {
                return Err(not_logged_in());
            }
            let left = slot.login.leave();
            let mut unused = core::mem::take(&mut slot.idle);
            unused.extend(slot.tie.take());
            Ok((left, unused, library.found.clone()))
        })?;
        drop(idle);
        if let (Some((_, session)), Some(found)) = (left, found) {
            end_sessions(&found.engines, [session]);
        }
        Ok(())
    }

    /// `C_SetPIN`: changes the password of the user who is logged in.
    ///
    /// # Errors
    ///
    /// `CKR_PIN_INCORRECT`, `CKR_PIN_INVALID`.
    pub fn set_pin(&self, session: CK_SESSION_HANDLE, old: &[u8], new: &[u8]) -> Result<()> {
        let (slot, is_logged_in) = self.with(|library| {
            let Session { slot, may_write, .. } = *library.session(session)?;
            let login = &library.slot(slot)?.login;
            if !may_write {
                return Err(Fault::new(CKR_SESSION_READ_ONLY, "this session is read-only"));
            }
            if login.is_automatic() {
                let reason = "this token logs in automatically: change its password with hsm";
                return Err(Fault::new(CKR_FUNCTION_NOT_SUPPORTED, reason));
            }
            Ok((slot, login.is_logged_in()))
        })?;
        if !is_logged_in {
            self.login(session, CKU_USER, Some(old), None)?;
            let changed = self.change_password(slot, old, new);
            self.logout(session)?;
            return changed;
        }
        self.change_password(slot, old, new)
    }

    fn change_password(&self, slot: CK_SLOT_ID, old: &[u8], new: &[u8]) -> Result<()> {
        let (current, new, old_proof, new_proof) = self.with(|library| {
            let login = &library.slot(slot)?.login;
            let user = login.user().ok_or_else(not_logged_in)?.clone();
            let (old, new) = (login.password_in(old), login.password_in(new));
            let old_proof = library.memory.proof(&user, old.expose())?;
            if library.memory.is_refused(&old_proof) {
                return Err(refused_before());
            }
            let new_proof = library.memory.proof(&user, new.expose())?;
            Ok((old, new, old_proof, new_proof))
        })?;
        let request =
            UserChangePassword { name: None, current: Some(current), new: new.duplicate() };
        let changed = self.call(slot, &request);
        let old_connections = self.with(|library| {
            if changed.as_ref().is_err_and(|fault| fault.code == CKR_PIN_INCORRECT) {
                library.memory.refuse(old_proof);
            }
            let slot = library.slot(slot)?;
            if changed.is_err() {
                return Ok(Vec::new());
            }
            slot.login.password_changed(new, new_proof);
            Ok(core::mem::take(&mut slot.idle))
        });
        drop(old_connections);
        changed.map(drop)
    }

    /// What new connections of a slot log in with, and the number of the login.
    pub(crate) fn identity(&self, slot: CK_SLOT_ID) -> Result<(Arc<Identity>, u64)> {
        let (recipe, session, number) = self.with(|library| {
            let login = &mut library.slot(slot)?.login;
            let recipe = login.recipe()?;
            let session = login.entry.as_ref().and_then(|entry| entry.session.as_ref());
            let (session, number) = (session.map(KeptSession::duplicate), login.number);
            Ok((recipe.with_password_from(&library.memory), session, number))
        })?;
        let made = recipe.make(session)?;
        self.with(|library| {
            let login = &mut library.slot(slot)?.login;
            let entry = login.entry.as_mut().filter(|_| login.number == number);
            // Another thread may have made one meanwhile.
            let identity = entry.ok_or_else(not_logged_in)?.identity.get_or_insert(made);
            Ok((Arc::clone(identity), number))
        })
    }

    /// Logs in for a session of this process alone, if the present one is the parent's. Returns
    /// whether it is this process's now: a process that has changed its uid can't log in by it.
    pub(crate) fn leave_inherited_session(
        &self,
        slot: CK_SLOT_ID,
        deadline: Instant,
    ) -> Result<bool> {
        let (inherited, number) = self.identity(slot)?;
        if inherited.is_own_session() || inherited.token().is_none() {
            return Ok(true);
        }
        let recipe = self.with(|library| {
            let recipe = library.slot(slot)?.login.recipe_anew()?;
            Ok(recipe.with_password_from(&library.memory))
        })?;
        let identity = recipe.make(None)?;
        let client = match self.engines()?.connect(Some(&identity), deadline) {
            Ok(client) => client,
            Err(Error::Login(refusal)) => {
                if identity.password().is_some() {
                    self.login_was_refused(slot, number, refusal);
                }
                return Ok(false);
            }
            Err(error) => return Err(error.into()),
        };
        let (session, serial) = (KeptSession::of(&identity), identity.session_serial());
        let of_parent = self.with(|library| {
            let slot = library.slot(slot)?;
            let entry = slot.login.entry.as_mut().filter(|_| slot.login.number == number);
            let entry = entry.ok_or_else(not_logged_in)?;
            entry.identity = Some(identity);
            entry.session = session;
            slot.login.number += 1;
            let connection = Connection::new(client, slot.login.number, serial);
            Ok(core::mem::replace(&mut slot.idle, vec![connection]))
        })?;
        drop(of_parent);
        Ok(true)
    }

    /// A connection has logged in: its session, and the password that a file had, are also those of
    /// forked processes.
    pub(crate) fn note_session(&self, slot: CK_SLOT_ID, number: u64, identity: &Identity) {
        let (session, password) = (KeptSession::of(identity), identity.password());
        let is_own = identity.is_own_session();
        let uid = system::uid();
        let other_uid = self.with(|library| {
            let login = &mut library.slot(slot)?.login;
            login.refused = None;
            if is_own {
                login.uid = uid;
            }
            let other_uid = login.uid.filter(|_| login.way == Way::Peer && login.uid != uid);
            if let Some(entry) = login.entry.as_mut().filter(|_| login.number == number) {
                entry.session = session;
            }
            if let (Some(file), Some(password)) = (login.password_file.clone(), password) {
                library.memory.keep_password(file, password);
            }
            Ok(other_uid)
        });
        if let (Some(uid), Ok(Some(other_uid))) = (uid, other_uid) {
            let text = format!(
                "this process has the uid {uid}, but its parent logged in with the uid \
                 {other_uid}: the parent's session remains in use until it expires, and then the \
                 keys become unusable. {INSTEAD_OF_PEER}"
            );
            self.note(Level::Warn, text);
        }
    }

    /// An engine does not log the user in any more: the password was changed, for example. Whoever
    /// gave the PIN has to give another one. Returns why the call fails.
    pub(crate) fn login_was_refused(
        &self,
        slot: CK_SLOT_ID,
        number: u64,
        refusal: Refusal,
    ) -> Fault {
        // Somebody who is locked, for example, may be unlocked again.
        let is_wrong = refusal.code == RefusalCode::BadCredentials;
        let way = self.with(|library| {
            let login = &mut library.slot(slot)?.login;
            let way = login.way;
            login.refused = Some((refusal.code, Instant::now()));
            if is_wrong && login.number == number && !login.is_automatic() {
                let proof = login.proof();
                login.leave();
                if let Some(proof) = proof {
                    library.memory.refuse(proof);
                }
            }
            Ok(way)
        });
        let mut fault = Fault::from(Error::Login(refusal));
        let whose = self.with(|library| {
            let login = &library.slot(slot)?.login;
            let user = login.user().map_or("somebody", UserName::as_str);
            let file = login.password_file.as_ref();
            Ok(match file {
                Some(file) => format!("user {user}, password in {}", file.display()),
                None => format!("user {user}"),
            })
        });
        if let Ok(whose) = whose {
            fault.reason = format!("{fault} ({whose})").into();
        }
        if is_wrong
            && way == Ok(Way::Peer)
            && let Some(uid) = system::uid()
        {
            fault.reason =
                format!("{fault}. This process has the uid {uid}. {INSTEAD_OF_PEER}").into();
        }
        fault
    }
}

impl Library {
    fn begin_login(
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

/// Ends sessions on the engines. What takes too long is left to expire.
pub(crate) fn end_sessions(
    engines: &Arc<Engines>,
    sessions: impl IntoIterator<Item = KeptSession>,
) {
    let deadline = Instant::now() + LOGOUT;
    for session in sessions.into_iter().filter(|session| session.is_own) {
        // Not by the identity that has the password: that would log in again if the session is over.
        let identity = Identity::with_token(session.token);
        if let Ok(mut client) = engines.connect(Some(&identity), deadline) {
            let _ = client.call_until(&Logout, deadline);
        }
    }
}

fn refused_before() -> Fault {
    let reason = "the engines have refused this PIN before. It is not sent again, so that the user \
                  is not locked; if it is right by now, restart this program";
    Fault::new(CKR_PIN_INCORRECT, reason)
}

fn not_logged_in() -> Fault {
    Fault::new(CKR_USER_NOT_LOGGED_IN, "no user is logged in to this slot")
}
