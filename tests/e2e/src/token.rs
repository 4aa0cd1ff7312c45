//! A PKCS#11 token: engines with a user's keys, and the library configured to reach them.

use std::ffi::CString;
use std::fmt::Debug;
use std::fs;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::ptr::NonNull;
use std::sync::{Mutex, MutexGuard, PoisonError};

use cryptoki::context::{CInitializeArgs, CInitializeFlags, Pkcs11};
use cryptoki::session::{Session, UserType};
use cryptoki::slot::Slot;
use cryptoki::types::AuthPin;
use keycore_wire::{Attributes, GenerateKey, IdempotencyKey, KeyAlgorithm, KeyInfo, KeyTemplate};
use rustix::process::Signal;

use crate::{Installation, InstallationOptions, binary, tool, wait};

/// Settings of a token.
#[derive(Debug, Clone, Copy, Default)]
pub struct TokenOptions<'a> {
    /// The engines.
    pub installation: InstallationOptions<'a>,
    /// Additional top-level settings of the library, such as `templates = "strict"`.
    pub settings: &'a str,
    /// Additional settings of the slot, such as `login = "peer"`.
    pub slot: &'a str,
}

/// Two engines with the crypto user web, and a library configuration with one slot for that user.
///
/// The user has the keys `ec` (P-256) and `rsa` (2048 bits), which sign, and `aes` (256 bits),
/// which encrypts.
#[derive(Debug)]
pub struct Token {
    installation: Installation,
}

impl Token {
    /// The label of the token.
    pub const LABEL: &str = "web";
    /// The token's PIN.
    pub const PIN: &str = "the password of web";

    /// Like [`Self::start`], with engines that programs reach over TCP with mutual TLS.
    ///
    /// # Panics
    ///
    /// If that fails.
    #[track_caller]
    pub fn start_remote() -> Self {
        let openssl = tool::require("openssl");
        let installation = Installation::start(InstallationOptions {
            ports: true,
            ..InstallationOptions::default()
        });
        installation.hsm("cluster init").success();
        installation.certify(&openssl);
        installation.activate();
        let token = Self { installation };
        let file = |name| token.installation.path(name);
        let [ca, certificate, key] = [file("ca.crt"), file("client.crt"), file("client.key")];
        let tls = format!("tls-ca = {ca:?}\ntls-certificate = {certificate:?}\ntls-key = {key:?}");
        token.write(&token.installation.addresses(), &tls, "");
        token.generate_keys();
        token
    }

    /// Starts the engines and generates the keys.
    ///
    /// # Panics
    ///
    /// If that fails.
    #[track_caller]
    pub fn start() -> Self {
        Self::with(TokenOptions::default())
    }

    /// Like [`Self::start`], with other settings.
    ///
    /// # Panics
    ///
    /// If that fails.
    #[track_caller]
    pub fn with(options: TokenOptions<'_>) -> Self {
        let installation = Installation::start(options.installation);
        installation.initialize();
        let token = Self { installation };
        token.write_settings(options.settings, options.slot);
        token.generate_keys();
        token
    }

    /// Overwrites the library's configuration. Programs read it when they start.
    ///
    /// # Panics
    ///
    /// If that fails.
    pub fn write_settings(&self, settings: &str, slot: &str) {
        self.write(&[self.installation.path("run")], settings, slot);
    }

    fn write(&self, engines: &[impl Debug], settings: &str, slot: &str) {
        let text = format!(
            "engines = {engines:?}\n{settings}\n[[slot]]\nlabel = \"{}\"\nuser = \"web\"\n{slot}\n",
            Self::LABEL,
        );
        fs::write(self.settings(), text).expect("a writable directory");
    }

    fn generate_keys(&self) {
        let mut client = self.installation.client(&self.installation.endpoints());
        for (label, algorithm, usage) in [
            ("ec", KeyAlgorithm::P256, Attributes::SIGN),
            ("rsa", KeyAlgorithm::Rsa2048, Attributes::SIGN),
            ("aes", KeyAlgorithm::Aes256, Attributes::ENCRYPT),
        ] {
            client.call(&key_request(label, algorithm, usage)).expect("a key");
        }
    }

    /// Generates a key for the user.
    ///
    /// # Panics
    ///
    /// If that fails.
    #[track_caller]
    pub fn generate_key(&self, label: &str, algorithm: KeyAlgorithm, usage: Attributes) -> KeyInfo {
        let generate = key_request(label, algorithm, usage);
        self.installation.client(&self.installation.endpoints()).call(&generate).expect("a key")
    }

    /// Path of the library.
    ///
    /// # Panics
    ///
    /// If it was not built.
    pub fn library() -> PathBuf {
        binary("libhsm_pkcs11.so")
    }

    /// Path of the library's settings.
    pub fn settings(&self) -> PathBuf {
        self.installation.path("pkcs11.toml")
    }

    /// The environment variables with which the library finds the token.
    pub fn environment(&self) -> [(&'static str, PathBuf); 1] {
        [("HSM_PKCS11_CONFIG", self.settings())]
    }

    /// Returns a command with that environment, in the engines' directory.
    pub fn command(&self, program: &Path, arguments: &[&str]) -> Command {
        let mut command = self.installation.command(program, arguments);
        command.envs(self.environment());
        command
    }

    /// The engines, which can be killed and restarted.
    pub fn installation(&self) -> &Installation {
        &self.installation
    }

    /// Like [`Self::installation`], for stopping and starting all engines.
    pub fn installation_mut(&mut self) -> &mut Installation {
        &mut self.installation
    }

    /// Kills a replica, and waits until it has been replaced.
    ///
    /// # Panics
    ///
    /// On timeout.
    #[track_caller]
    pub fn restart(&self, replica: u16) {
        let killed = self.installation.kill(replica);
        self.installation.await_replacement(replica, killed);
    }

    /// Freezes a replica until the returned guard is dropped.
    ///
    /// # Panics
    ///
    /// If it is not running.
    #[track_caller]
    pub fn freeze(&self, replica: u16) -> Frozen {
        Frozen(self.installation.replica(replica).signal(Signal::STOP).as_raw_pid())
    }

    /// Loads the library into the test's own process, and initializes it.
    ///
    /// # Panics
    ///
    /// If that fails.
    #[track_caller]
    pub fn open(&self) -> Library {
        Library::open(&self.settings())
    }
}

/// The library in the test's own process; finalized when dropped.
pub struct Library {
    pkcs11: Pkcs11,
    _guard: MutexGuard<'static, ()>,
}

impl Library {
    /// Loads the library, and initializes it with the settings in this file.
    ///
    /// # Panics
    ///
    /// If that fails.
    #[track_caller]
    pub fn open(settings: &Path) -> Self {
        // The library has process-wide state, so tests that share a process must use it one at a
        // time.
        static LOCK: Mutex<()> = Mutex::new(());
        let guard = LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        let pkcs11 = Pkcs11::new(Token::library()).expect("a library");
        let settings = format!("config={}", settings.display());
        let settings = CString::new(settings).expect("a path without zero bytes");
        let reserved = NonNull::new(settings.as_ptr().cast_mut().cast()).expect("an address");
        #[expect(unsafe_code, reason = "the process can't change its own environment either")]
        // SAFETY: the library expects a C string here, and reads it only during the call.
        let arguments = unsafe {
            CInitializeArgs::new_with_reserved(CInitializeFlags::OS_LOCKING_OK, reserved)
        };
        pkcs11.initialize(arguments).expect("C_Initialize");
        Self { pkcs11, _guard: guard }
    }

    /// The slot of the token.
    ///
    /// # Panics
    ///
    /// If there is none.
    #[track_caller]
    pub fn slot(&self) -> Slot {
        self.pkcs11.get_slots_with_token().expect("C_GetSlotList")[0]
    }

    /// Opens a read-write session, logged in as the user.
    ///
    /// # Panics
    ///
    /// If that fails.
    #[track_caller]
    pub fn session(&self) -> Session {
        let session = self.pkcs11.open_rw_session(self.slot()).expect("C_OpenSession");
        let pin = AuthPin::new(Token::PIN.into());
        session.login(UserType::User, Some(&pin)).expect("C_Login");
        session
    }
}

impl Deref for Library {
    type Target = Pkcs11;

    fn deref(&self) -> &Pkcs11 {
        &self.pkcs11
    }
}

impl Drop for Library {
    fn drop(&mut self) {
        // A test may have finalized it.
        let _ = self.pkcs11.clone().finalize();
    }
}

/// A frozen engine, which is resumed on drop.
#[derive(Debug)]
pub struct Frozen(i32);

impl Drop for Frozen {
    fn drop(&mut self) {
        // The supervisor may have replaced it meanwhile.
        if wait::is_running(self.0)
            && let Some(pid) = rustix::process::Pid::from_raw(self.0)
        {
            let _ = rustix::process::kill_process(pid, Signal::CONT);
        }
    }
}

fn key_request(label: &str, algorithm: KeyAlgorithm, usage: Attributes) -> GenerateKey {
    let mut key = [0; 16];
    for (byte, letter) in key.iter_mut().zip(label.bytes()) {
        *byte = letter;
    }
    let template = KeyTemplate::new(label.parse().expect("a label"), usage);
    GenerateKey { idempotency_key: IdempotencyKey(key), algorithm, template }
}
