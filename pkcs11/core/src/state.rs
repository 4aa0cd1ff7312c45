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
use crate::state::discovery::Found;
use crate::state::pin_cache::Memory;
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

/// Everything that the lock guards.
pub(crate) struct Tables {
    /// `None` before `C_Initialize` and after `C_Finalize`.
    pub(crate) library: Option<Library>,
    /// What `C_Finalize` leaves.
    pub(crate) memory: Memory,
    /// What a parent has read, for a forked process that initializes the library anew.
    pub(crate) inherited: Option<Settings>,
    pub(crate) log: Log,
    /// What a forked process has inherited and must not touch, so it is never dropped: connections
    /// whose descriptors are closed, and identities whose lock another thread may have had.
    pub(crate) of_the_parent: Vec<(Vec<Connection>, Option<Arc<Identity>>)>,
}

/// What `C_Initialize` reads, and what it was told. The workers of a web server can't read it again:
/// they are no longer root, have no environment, or see other directories.
#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) reserved: Option<String>,
    pub(crate) config: Arc<Config>,
    pub(crate) found: Option<Found>,
}

/// The tables of an initialized library.
pub(crate) struct Library {
    pub(crate) reserved: Option<String>,
    pub(crate) config: Arc<Config>,
    /// The engines, once one was needed.
    pub(crate) found: Option<Found>,
    pub(crate) slots: BTreeMap<CK_SLOT_ID, Slot>,
    pub(crate) sessions: HashMap<CK_SESSION_HANDLE, Session>,
    pub(crate) last_session: CK_SESSION_HANDLE,
    pub(crate) handles: Handles,
    pub(crate) memory: Memory,
    pub(crate) saved_states: SavedStates,
    /// Whether a parent has initialized it. The child may do so again, once.
    pub(crate) is_inherited: bool,
    /// What the engines know this process by, once it has keys of a session.
    pub(crate) process: Option<ClientProcess>,
}

impl Tables {
    /// Leaves to the parent what is the parent's: its connections, its sessions on the engines, and
    /// what its other threads were doing.
    pub(crate) fn become_a_childs(&mut self) {
        self.memory.become_a_childs();
        let Some(library) = &mut self.library else { return };
        library.memory.become_a_childs();
        library.is_inherited = true;
        library.process = None;
        self.inherited = Some(Settings {
            reserved: library.reserved.clone(),
            config: Arc::clone(&library.config),
            found: library.found.clone(),
        });
        for slot in library.slots.values_mut() {
            slot.known.become_a_childs();
            slot.batching.become_a_childs();
            let identity = slot.login.become_a_childs();
            let mut connections = core::mem::take(&mut slot.idle);
            connections.extend(slot.tie.become_a_childs());
            self.of_the_parent.push((connections, identity));
        }
        for session in library.sessions.values_mut() {
            session.active.become_a_childs();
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
