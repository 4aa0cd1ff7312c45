//! The state that the lock of the library guards. Nothing here sends a request to an engine.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use cryptoki_sys::{
    CK_SESSION_HANDLE, CK_SLOT_ID, CKR_SESSION_HANDLE_INVALID, CKR_SLOT_ID_INVALID,
};
use keycore_client::Identity;
use keycore_wire::ClientProcess;

use crate::config::Config;
use crate::fault::{Fault, Result};
use crate::log::Log;
use crate::objects::Handles;
use crate::operations::SavedStates;
use crate::state::connection::Connection;
use crate::state::discovery::Discovery;
use crate::state::pin_cache::PinCache;
use crate::state::session::Session;
use crate::state::slot::Slot;

pub(crate) mod batch;
pub(crate) mod connection;
pub(crate) mod discovery;
pub(crate) mod login;
pub(crate) mod pin_cache;
pub(crate) mod session;
pub(crate) mod slot;
pub(crate) mod tie;

/// All data that the lock guards.
pub(crate) struct State {
    /// `None` before `C_Initialize` and after `C_Finalize`.
    pub(crate) library: Option<Library>,
    /// The PIN cache while the library is not initialized.
    pub(crate) pin_cache: PinCache,
    /// The parent's settings, for a forked process that initializes the library again.
    pub(crate) inherited: Option<Settings>,
    pub(crate) log: Log,
    /// Inherited values that a forked process must neither use nor drop: connections whose
    /// descriptors are closed, and identities whose lock another thread may have held.
    pub(crate) leaked_after_fork: Vec<(Vec<Connection>, Option<Arc<Identity>>)>,
}

/// The argument of `C_Initialize`, and what was loaded from it. A web server's workers can't load
/// it again: they have dropped root, cleared the environment, or see other directories.
#[derive(Clone)]
pub(crate) struct Settings {
    /// The text in `pReserved` of `C_Initialize`, which may name the configuration file.
    pub(crate) reserved: Option<String>,
    pub(crate) config: Arc<Config>,
    pub(crate) discovery: Option<Discovery>,
}

/// The state of an initialized library.
pub(crate) struct Library {
    /// See [`Settings::reserved`].
    pub(crate) reserved: Option<String>,
    pub(crate) config: Arc<Config>,
    /// The known engines. `None` until the first connection.
    pub(crate) discovery: Option<Discovery>,
    pub(crate) slots: BTreeMap<CK_SLOT_ID, Slot>,
    pub(crate) sessions: HashMap<CK_SESSION_HANDLE, Session>,
    pub(crate) last_session: CK_SESSION_HANDLE,
    pub(crate) handles: Handles,
    pub(crate) pin_cache: PinCache,
    pub(crate) saved_states: SavedStates,
    /// Whether the parent process initialized it. If so, the child may call `C_Initialize` once.
    pub(crate) is_inherited: bool,
    /// The id of this process on the engines. `None` until it creates a session key.
    pub(crate) process: Option<ClientProcess>,
}

impl State {
    /// Discards the parent's connections and engine sessions, and the calls that its other threads
    /// had in progress.
    pub(crate) fn reset_after_fork(&mut self) {
        self.pin_cache.reset_after_fork();
        let Some(library) = &mut self.library else { return };
        library.pin_cache.reset_after_fork();
        library.is_inherited = true;
        library.process = None;
        self.inherited = Some(Settings {
            reserved: library.reserved.clone(),
            config: Arc::clone(&library.config),
            discovery: library.discovery.clone(),
        });
        for slot in library.slots.values_mut() {
            slot.cache.reset_after_fork();
            slot.batch_queue.reset_after_fork();
            let identity = slot.login.reset_after_fork();
            let mut connections = core::mem::take(&mut slot.idle);
            connections.extend(slot.tie.reset_after_fork());
            self.leaked_after_fork.push((connections, identity));
        }
        for session in library.sessions.values_mut() {
            session.active.reset_after_fork();
        }
    }
}

impl Library {
    pub(crate) fn slot(&mut self, slot: CK_SLOT_ID) -> Result<&mut Slot> {
        let unknown = || Fault::new(CKR_SLOT_ID_INVALID, format!("there is no slot {slot}"));
        self.slots.get_mut(&slot).ok_or_else(unknown)
    }

    pub(crate) fn session(&mut self, session: CK_SESSION_HANDLE) -> Result<&mut Session> {
        let unknown =
            || Fault::new(CKR_SESSION_HANDLE_INVALID, format!("there is no session {session}"));
        self.sessions.get_mut(&session).ok_or_else(unknown)
    }
}
