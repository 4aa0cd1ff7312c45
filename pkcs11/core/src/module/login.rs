//! Who is logged in at a slot.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cryptoki_sys::{
    CK_SESSION_HANDLE, CK_SLOT_ID, CK_USER_TYPE, CKR_DEVICE_ERROR, CKR_FUNCTION_NOT_SUPPORTED,
    CKR_OPERATION_NOT_INITIALIZED, CKR_PIN_INCORRECT, CKR_PIN_LOCKED, CKR_SESSION_READ_ONLY,
    CKR_USER_TYPE_INVALID, CKU_CONTEXT_SPECIFIC, CKU_SO, CKU_USER,
};
use keycore_client::blocking::Engines;
use keycore_client::{Error, Identity};
use keycore_wire::{Logout, Refusal, RefusalCode, UserChangePassword, UserName};

use crate::config::Way;
use crate::fault::{Fault, Result};
use crate::level::Level;
use crate::module::Module;
use crate::state::connection::Connection;
use crate::state::login::{Attempt, Begun, Entry, not_logged_in, refused_before};
use crate::state::pin_cache::KeptSession;
use crate::state::session::Session;
use crate::system;

/// How long to wait before looking again whether another thread has logged in.
pub(crate) const POLL: Duration = Duration::from_millis(5);

/// Most time that the end of sessions may take.
const LOGOUT: Duration = Duration::from_millis(200);

/// For a process with another uid than its parent.
const INSTEAD_OF_PEER: &str = "Where a server's workers run as another user than the server, the slot \
                               needs login = \"file\" in pkcs11.toml";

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
