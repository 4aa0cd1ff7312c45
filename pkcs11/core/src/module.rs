//! The tables behind all functions, and the lock that guards them.

use core::ffi::c_int;
use std::cell::RefCell;
use std::collections::HashMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use cryptoki_sys::{
    CK_SESSION_HANDLE, CK_SLOT_ID, CKR_CRYPTOKI_ALREADY_INITIALIZED, CKR_CRYPTOKI_NOT_INITIALIZED,
};
use keycore_client::blocking::OpenDescriptors;

use crate::config::Config;
use crate::config::one_user::{self, OneUser};
use crate::fault::{Fault, Result};
use crate::log::Log;
use crate::module::login::end_sessions;
use crate::objects::Handles;
use crate::operations::SavedStates;
use crate::state::pin_cache::Memory;
use crate::state::slot::Slot;
use crate::state::{Library, Settings, Tables};

mod batch;
mod connections;
mod discovery;
mod log;
mod login;
mod objects;
mod operations;
mod sessions;
mod slots;
mod tie;

pub use sessions::SessionInfo;
pub use slots::TokenInfo;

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

fn already_initialized() -> Fault {
    Fault::new(CKR_CRYPTOKI_ALREADY_INITIALIZED, "C_Initialize was already called")
}

fn not_initialized() -> Fault {
    Fault::new(CKR_CRYPTOKI_NOT_INITIALIZED, "C_Initialize was not called")
}
