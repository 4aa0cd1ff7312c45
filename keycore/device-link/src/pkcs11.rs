//! The PKCS#11 back end: loads a vendor's library, selects a token and logs in.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};

use cryptoki::context::{CInitializeFlags, Pkcs11};
use cryptoki::error::{Error, RvError};
use cryptoki::session::Session as Handle;
use cryptoki::slot::Limit;
use keycore_link::device::KeyReference;
use keycore_sync::lock;
use keycore_wire::KeyAlgorithm;

use crate::backend::{Backend, Session};
use crate::failure::{Fault, printable};
use crate::protocol::{KeyDescription, Settings, SignRequest, Wrapped};
use crate::uri::TokenUri;

mod aes_wrapping;
mod error;
mod generation;
mod login;
mod objects;
mod raw;
mod signing;
mod slots;
mod tpm_store;
mod unseal_key;
mod wrapping;

use error::device_fault;
use login::Login;
use raw::RawLibrary;
use signing::SigningKey;
use slots::Candidate;

/// The keys that one client can load through `/dev/tpmrm0` (`struct tpm_space` in Linux).
const KERNEL_KEYS: usize = 3;

/// The same through tpm2-abrmd, by default.
const ABRMD_KEYS: usize = 27;

/// A token to which this process is logged in.
pub(crate) struct Token {
    /// The session that logged in, until a thread takes it.
    first_session: Option<Handle>,
    state: Arc<TokenState>,
    library: Library,
}

impl Token {
    pub(crate) fn open(uri: &TokenUri, settings: &Settings) -> Result<Self, Fault> {
        let path = slots::library_path(&uri.module)?;
        // A token that another process is creating or logging in to would look absent, and be
        // created twice. If the record can't be locked, the login reports that.
        let lock = settings.creates_token.then(|| settings.pin_records.lock_logins());
        let library = Library::load(&path, uri)?;
        let login = Login::new(settings)?;
        if settings.creates_token {
            slots::create_token(&library.context, &path, &uri.token, &login)?;
        }
        drop(lock);
        let token = slots::select(&library.context, &path, &uri.token)?;
        let session = open_session(&library.context, &token)?;
        login.log_in(&session, &token.info)?;
        let state = TokenState {
            has_random: session.generate_random_slice(&mut [0]).is_ok(),
            is_logged_in: login::is_logged_in(&session).unwrap_or(false),
            is_tpm: uri.module.is_tpm(),
            context: library.context.clone(),
            token,
            login,
            path,
            raw: OnceLock::new(),
            keys: Mutex::default(),
        };
        Ok(Self { library, state: Arc::new(state), first_session: Some(session) })
    }
}

impl Backend for Token {
    fn description(&self) -> String {
        self.state.token.description()
    }

    fn mechanisms(&self) -> Vec<String> {
        let listed = self.library.context.get_mechanism_list(self.state.token.slot);
        let names = listed.unwrap_or_default().into_iter().map(|mechanism| mechanism.to_string());
        names.filter(|name| name.contains("RSA") || name.starts_with("CKM_EC")).collect()
    }

    fn max_sessions(&self) -> u16 {
        if !self.library.is_thread_safe {
            return 1;
        }
        let info = &self.state.token.info;
        let limit = |limit| match limit {
            Limit::Max(count) => u16::try_from(count).unwrap_or(u16::MAX).max(1),
            Limit::Unavailable | Limit::Infinite => u16::MAX,
        };
        limit(info.max_session_count()).min(limit(info.max_rw_session_count()))
    }

    fn open_session(&mut self) -> Result<Box<dyn Session>, Fault> {
        let handle = match self.first_session.take() {
            Some(handle) => handle,
            None => open_session(&self.library.context, &self.state.token)?,
        };
        Ok(Box::new(TokenSession { handle, state: Arc::clone(&self.state) }))
    }

    fn max_loaded_keys(&self) -> Option<usize> {
        let interface = std::env::var("TPM2_PKCS11_TCTI").unwrap_or_default();
        let limit = if interface.contains("tabrmd") { ABRMD_KEYS } else { KERNEL_KEYS };
        (self.state.is_tpm && self.state.is_logged_in).then_some(limit)
    }
}

/// An initialized library. Dropping it makes the device release this process's sessions.
struct Library {
    context: Pkcs11,
    is_thread_safe: bool,
}

impl Library {
    fn load(path: &Path, uri: &TokenUri) -> Result<Self, Fault> {
        let context = Pkcs11::new(path).map_err(|error| {
            let reason = match error {
                Error::LibraryLoading(error) => error.to_string(),
                other => error::describe(&other),
            };
            Fault::Device(format!("can't load the PKCS#11 library {}: {reason}", path.display()))
        })?;
        if uri.module.is_tpm() {
            tpm_store::protect(path);
        }
        let initialize = |flags| raw::initialize(&context, flags, uri.init_args.as_deref());
        let is_thread_safe = match initialize(CInitializeFlags::OS_LOCKING_OK) {
            Err(Error::Pkcs11(RvError::CantLock, _)) => {
                initialize(CInitializeFlags::empty()).map(|()| false)
            }
            other => other.map(|()| true),
        };
        let is_thread_safe = is_thread_safe.map_err(|error| {
            let error = error::describe(&error);
            Fault::Device(format!(
                "{error}: check the device, and the library's settings in [env] or in the URI's \
                 init-args"
            ))
        })?;
        Ok(Self { context, is_thread_safe })
    }
}

impl Drop for Library {
    fn drop(&mut self) {
        let _ = self.context.clone().finalize();
    }
}

/// The state that the sessions share. It lasts for one login, so no handle outlives that.
struct TokenState {
    context: Pkcs11,
    token: Candidate,
    login: Login,
    /// Whether the token generated random bytes at the start.
    has_random: bool,
    /// Whether the token reported the login at the start.
    is_logged_in: bool,
    is_tpm: bool,
    path: PathBuf,
    raw: OnceLock<Option<RawLibrary>>,
    keys: Mutex<HashMap<KeyReference, Arc<SigningKey>>>,
}

struct TokenSession {
    handle: Handle,
    state: Arc<TokenState>,
}

impl TokenSession {
    fn check_login(&self) -> Result<(), Fault> {
        if self.state.is_logged_in && !login::is_logged_in(&self.handle).map_err(device_fault)? {
            return Err(Fault::Device("the login has expired".into()));
        }
        Ok(())
    }
}

impl Session for TokenSession {
    fn sign(&mut self, request: &SignRequest) -> Result<Vec<u8>, Fault> {
        signing::sign(self, request)
    }

    fn generate(
        &mut self,
        key: &KeyReference,
        algorithm: KeyAlgorithm,
    ) -> Result<KeyDescription, Fault> {
        generation::generate_signing_key(self, key, algorithm)
    }

    fn describe(&mut self, key: &str) -> Result<KeyDescription, Fault> {
        objects::describe_signing_key(self, key).and_then(unseal_key::refuse_adoption)
    }

    fn destroy(&mut self, key: &KeyReference) -> Result<(), Fault> {
        generation::destroy(self, key)
    }

    fn identity(&mut self) -> Result<Option<String>, Fault> {
        // The cluster stores this text. TPMs all have the same serial number.
        let attributes = self.state.token.attributes.iter();
        let parts = attributes
            .filter(|(name, _)| ["token", "manufacturer", "model", "serial"].contains(name))
            .map(|(name, value)| format!("{name}={}", printable(value)));
        Ok(Some(parts.collect::<Vec<_>>().join(";")))
    }

    fn temporary_keys(&mut self) -> Result<Vec<String>, Fault> {
        objects::temporary_keys(self)
    }

    fn create_wrapping_key(&mut self, label: &str) -> Result<String, Fault> {
        unseal_key::ensure(self, label)
    }

    fn wrap(&mut self, key: &str, _context: &str, secret: &[u8]) -> Result<Wrapped, Fault> {
        wrapping::wrap(self, key, secret)
    }

    fn unwrap(&mut self, key: &str, _context: &str, wrapped: &Wrapped) -> Result<Vec<u8>, Fault> {
        wrapping::unwrap(self, key, wrapped)
    }

    fn probe(&mut self) -> Result<(), Fault> {
        // Many libraries answer `C_GetSessionInfo` without asking the device.
        if self.state.has_random {
            self.handle.generate_random_slice(&mut [0]).map_err(device_fault)?;
        }
        self.check_login()
    }

    fn unload_keys(&mut self) -> Result<(), Fault> {
        // tpm2-pkcs11 offers no other way.
        self.handle.logout().map_err(device_fault)?;
        lock(&self.state.keys).clear();
        self.state.login.log_in(&self.handle, &self.state.token.info)
    }
}

/// Opens a read-write session if the token allows it, because CloudHSM has no read-only ones.
fn open_session(context: &Pkcs11, token: &Candidate) -> Result<Handle, Fault> {
    match context.open_rw_session(token.slot) {
        Err(Error::Pkcs11(RvError::TokenWriteProtected, _)) => context.open_ro_session(token.slot),
        other => other,
    }
    .map_err(device_fault)
}
