//! The tables behind all functions, and the lock that guards them.

use core::ffi::c_int;
use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use cryptoki_sys::{
    CK_SESSION_HANDLE, CK_SLOT_ID, CKR_CRYPTOKI_ALREADY_INITIALIZED, CKR_CRYPTOKI_NOT_INITIALIZED,
    CKR_SESSION_HANDLE_INVALID, CKR_SLOT_ID_INVALID,
};
use keycore_client::Identity;
use keycore_client::blocking::OpenDescriptors;
use keycore_wire::ClientProcess;

use crate::config::Config;
use crate::config::one_user::{self, OneUser};
use crate::connections::{Connection, Found};
use crate::fault::{Fault, Result};
use crate::log::Log;
use crate::login::end_sessions;
use crate::memory::Memory;
use crate::objects::Handles;
use crate::operations::SavedStates;
use crate::sessions::Session;
use crate::slots::Slot;

thread_local! {
    /// The lock of the tables, while this thread forks.
    static HELD: RefCell<Option<MutexGuard<'static, Tables>>> = const { RefCell::new(None) };
}

/// The library as one process has it: what all its threads share.
pub struct Module {
    /// What the log calls the library.
    pub(crate) name: &'static str,
    tables: Mutex<Tables>,
    /// Whether this process was forked since the tables were used: the connections are the parent's.
    is_forked: AtomicBool,
    descriptors: OnceLock<Arc<OpenDescriptors>>,
}

/// Everything that the lock guards.
struct Tables {
    /// `None` before `C_Initialize` and after `C_Finalize`.
    library: Option<Library>,
    /// What `C_Finalize` leaves.
    memory: Memory,
    /// What a parent has read, for a forked process that initializes the library anew.
    inherited: Option<Settings>,
    log: Log,
    /// What a forked process has inherited and must not touch, so it is never dropped: connections
    /// whose descriptors are closed, and identities whose lock another thread may have had.
    of_the_parent: Vec<(Vec<Connection>, Option<Arc<Identity>>)>,
}

/// What `C_Initialize` reads, and what it was told. The workers of a web server can't read it again:
/// they are no longer root, have no environment, or see other directories.
#[derive(Clone)]
struct Settings {
    reserved: Option<String>,
    config: Arc<Config>,
    found: Option<Found>,
}

/// The tables of an initialized library.
pub(crate) struct Library {
    reserved: Option<String>,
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
    is_inherited: bool,
    /// What the engines know this process by, once it has keys of a session.
    pub(crate) process: Option<ClientProcess>,
}

impl Default for Module {
    fn default() -> Self {
        Self::new()
    }
}

impl Module {
    /// Makes a module that is not initialized.
    pub const fn new() -> Self {
        Self::named("hsm-pkcs11")
    }

    /// The same for a library that has another name in its log.
    pub const fn named(name: &'static str) -> Self {
        Self {
            name,
            tables: Mutex::new(Tables {
                library: None,
                memory: Memory::new(),
                inherited: None,
                log: Log::new(),
                of_the_parent: Vec::new(),
            }),
            is_forked: AtomicBool::new(false),
            descriptors: OnceLock::new(),
        }
    }

    /// `C_Initialize`. `reserved` is the text that OpenSSL's provider and NSS pass in `pReserved`.
    /// Variables count only if whoever has started the program may be trusted with its rights.
    ///
    /// # Errors
    ///
    /// `CKR_CRYPTOKI_ALREADY_INITIALIZED`, except for the first call in a forked child.
    pub fn initialize(&self, reserved: Option<&str>, trusts_environment: bool) -> Result<()> {
        let inherited = {
            let mut tables = self.lock();
            if let Some(library) = &mut tables.library {
                return if core::mem::take(&mut library.is_inherited) {
                    Ok(())
                } else {
                    Err(already_initialized())
                };
            }
            tables.inherited.clone().filter(|parents| parents.reserved.as_deref() == reserved)
        };
        let is_new = inherited.is_none();
        let settings = match inherited {
            Some(parents) => parents,
            None => Settings {
                reserved: reserved.map(str::to_owned),
                config: Arc::new(Config::read(reserved, trusts_environment)?),
                found: None,
            },
        };
        self.start(settings, is_new)
    }

    /// Initializes a library with one user from its file, whatever the environment says.
    ///
    /// # Errors
    ///
    /// `CKR_GENERAL_ERROR` for a mistake in the file, `CKR_CRYPTOKI_ALREADY_INITIALIZED`.
    pub fn initialize_for_one_user(&self, file: &Path) -> Result<OneUser> {
        let (config, logins) = one_user::read(file)?;
        self.start(Settings { reserved: None, config: Arc::new(config), found: None }, true)?;
        Ok(logins)
    }

    /// Makes the tables. Settings that are not new are a parent's, whose log goes on.
    fn start(&self, Settings { reserved, config, found }: Settings, is_new: bool) -> Result<()> {
        let slots = Slot::of(&config);
        let mut tables = self.lock();
        if tables.library.is_some() {
            return Err(already_initialized());
        }
        if is_new {
            tables.log.configure(&config.log, config.log_level);
        }
        let memory = core::mem::replace(&mut tables.memory, Memory::new());
        tables.library = Some(Library {
            reserved,
            config,
            found,
            slots,
            sessions: HashMap::new(),
            last_session: 0,
            handles: Handles::default(),
            memory,
            saved_states: SavedStates::default(),
            is_inherited: false,
            process: None,
        });
        Ok(())
    }

    /// `C_Finalize`. Ends the sessions that this process has begun, which takes 200 ms at most.
    ///
    /// # Errors
    ///
    /// `CKR_CRYPTOKI_NOT_INITIALIZED`.
    pub fn finalize(&self) -> Result<()> {
        let (library, own) = {
            let mut tables = self.lock();
            let mut library = tables.library.take().ok_or_else(not_initialized)?;
            let own = library.take_own_sessions();
            tables.memory = core::mem::replace(&mut library.memory, Memory::new());
            (library, own)
        };
        if let Some(found) = &library.found {
            end_sessions(&found.engines, own);
        }
        drop(library);
        Ok(())
    }

    /// Takes the lock, so that the tables are whole in the child. `pthread_atfork` calls this before
    /// a fork.
    pub fn before_fork(&'static self) {
        let guard = self.tables.lock().unwrap_or_else(PoisonError::into_inner);
        // A thread that is about to end has no thread-local values any more. It forks without the
        // lock, then.
        let _ = HELD.try_with(|held| held.replace(Some(guard)));
    }

    /// The descriptors of the parent's connections, also of those that other threads were using.
    /// `pthread_atfork` closes them in the child, by number, before [`Module::after_fork`]: later
    /// the numbers may be those of the child's own files. Nothing else closes them.
    pub fn take_inherited_descriptors(&self) -> impl Iterator<Item = c_int> {
        self.descriptors.get().into_iter().flat_map(|descriptors| descriptors.take())
    }

    /// Returns the lock. `pthread_atfork` calls this after a fork, in the parent and in the child.
    pub fn after_fork(&'static self, in_child: bool) {
        if in_child {
            self.is_forked.store(true, Ordering::Relaxed);
        }
        drop(HELD.try_with(RefCell::take).ok().flatten());
    }

    /// Runs with the tables locked: no engine may be asked meanwhile.
    pub(crate) fn with<T>(&self, run: impl FnOnce(&mut Library) -> Result<T>) -> Result<T> {
        run(self.lock().library.as_mut().ok_or_else(not_initialized)?)
    }

    /// Returns the slot that a session is of.
    pub(crate) fn slot_of(&self, session: CK_SESSION_HANDLE) -> Result<CK_SLOT_ID> {
        self.with(|library| Ok(library.session(session)?.slot))
    }

    /// Runs with the log locked.
    pub(crate) fn with_log<T>(&self, run: impl FnOnce(&mut Log) -> T) -> T {
        run(&mut self.lock().log)
    }

    /// Where connections note their descriptors.
    pub(crate) fn descriptors(&self) -> Arc<OpenDescriptors> {
        // With the lock, so that no fork comes in between: the child would wait for ever for the
        // thread that is making them.
        let _no_fork = self.lock();
        Arc::clone(self.descriptors.get_or_init(Arc::default))
    }

    fn lock(&self) -> MutexGuard<'_, Tables> {
        let mut tables = self.tables.lock().unwrap_or_else(PoisonError::into_inner);
        if self.is_forked.swap(false, Ordering::Relaxed) {
            tables.become_a_childs();
        }
        tables
    }
}

impl Tables {
    /// Leaves to the parent what is the parent's: its connections, its sessions on the engines, and
    /// what its other threads were doing.
    fn become_a_childs(&mut self) {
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

fn already_initialized() -> Fault {
    Fault::new(CKR_CRYPTOKI_ALREADY_INITIALIZED, "C_Initialize was already called")
}

fn not_initialized() -> Fault {
    Fault::new(CKR_CRYPTOKI_NOT_INITIALIZED, "C_Initialize was not called")
}
