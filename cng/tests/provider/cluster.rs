//! Two engines with ports, and the provider's settings for them.

use std::fs;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hsm_e2e::{Token, wait};

/// The lines of the settings that log in as the user web.
pub(crate) const BY_FILE: &str = "user = 'web'\npassword-file = 'web'\n";

/// The user web has the keys `ec` (P-256), `rsa` (2048 bits) and `aes`.
pub(crate) struct Cluster {
    token: Token,
    /// The provider has one state in a process, and `cargo test` runs all tests in one.
    _alone: MutexGuard<'static, ()>,
}

impl Cluster {
    pub(crate) fn start() -> Self {
        static ALONE: Mutex<()> = Mutex::new(());
        let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
        let cluster = Self { token: Token::start_remote(), _alone };
        hsm_ksp::use_credential(None);
        cluster.configure(BY_FILE);
        cluster
    }

    /// Starts the provider of this process anew, with these further settings.
    pub(crate) fn configure(&self, lines: &str) {
        let log = self.site().path("ksp.log");
        hsm_ksp::use_settings(&self.write_settings(&format!("log = {log:?}\n{lines}")));
    }

    pub(crate) fn write_settings(&self, lines: &str) -> PathBuf {
        let (path, engines) = (self.site().path("ksp.toml"), self.site().addresses());
        let tls = "tls-ca = 'ca.crt'\ntls-certificate = 'client.crt'\ntls-key = 'client.key'";
        fs::write(&path, format!("engines = {engines:?}\n{tls}\n{lines}")).unwrap();
        path
    }

    pub(crate) fn stop_engines(&mut self) {
        self.token.site_mut().stop_engines(rustix::process::Signal::TERM);
    }

    pub(crate) fn start_engines(&mut self) {
        self.token.site_mut().start_engines();
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.site().path("ksp.log")).unwrap_or_default()
    }

    /// What `hsm` prints for the user web.
    pub(crate) fn hsm(&self, command: &str) -> String {
        self.site().as_user("web", command).success()
    }

    /// Waits until the audit log has the user's deletion of a key. Ephemeral keys are in no list.
    pub(crate) fn await_deletion(&self) {
        wait::until("DeleteKey", Duration::from_secs(60), || {
            let records = self.site().hsm("audit tail --dir state/audit --operation DeleteKey");
            let is_ours = |line: &str| line.contains(" web") && line.contains(" done");
            records.success().lines().any(is_ours).then_some(())
        });
    }

    /// The number of the user's keys, as the engines see it.
    pub(crate) fn count_keys(&self) -> usize {
        let listed = self.site().json("web", "key list");
        listed["keys"].as_array().unwrap().len()
    }
}

impl Deref for Cluster {
    type Target = Token;

    fn deref(&self) -> &Token {
        &self.token
    }
}
