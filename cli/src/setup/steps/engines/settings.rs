//! The engines' configuration, as far as setup reads it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use keycore_client::SOCKET_DIRECTORY;
use keycore_wire::DeviceName;
use serde::Deserialize;
use toml::Spanned;

use super::link::{self, Link};
use super::unseal::{self, AutoUnseal};
use crate::account::Account;
use crate::error::CliError;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::paths::ENGINE_CONFIGURATION;
use crate::setup::host::program::{has_systemd, query};

/// The file from which the systemd unit loads the unseal secret.
pub(crate) const UNSEAL_FILE: &str = "/etc/hsm-engine/unseal";

pub(crate) const STATE_DIRECTORY: &str = "/var/lib/hsm-engine";

pub(crate) const DEFAULT_REPLICAS: u64 = 2;

/// The settings that setup depends on. `hsm-engine check` validates the whole file.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct Settings {
    state_dir: Option<PathBuf>,
    pub(crate) socket_dir: Option<PathBuf>,
    pub(crate) replicas: Option<u64>,
    pub(crate) socket_access: String,
    pub(crate) allow_uids: Option<Spanned<Vec<u32>>>,
    pub(crate) listen_tcp: Vec<SocketAddr>,
    pub(crate) allow_clients: Option<PathBuf>,
    unseal: String,
    pub(crate) unseal_file: Option<PathBuf>,
    pub(crate) cluster: Option<ClusterSettings>,
    pub(crate) audit_retention: toml::Table,
    pub(crate) device: Vec<DeviceSettings>,
    pub(crate) backup: BackupSettings,
}

impl Settings {
    /// Reads the configuration, or returns the defaults if there is none.
    pub(crate) fn read() -> Result<Self, CliError> {
        let path = Path::new(ENGINE_CONFIGURATION);
        if files::exists(path) { files::read_toml(path) } else { Ok(Self::default()) }
    }

    pub(crate) fn allowed_uids(&self) -> &[u32] {
        self.allow_uids.as_ref().map_or(&[], |uids| uids.get_ref())
    }

    pub(crate) fn replicas(&self) -> u64 {
        self.replicas.unwrap_or(DEFAULT_REPLICAS)
    }

    pub(crate) fn sockets(&self) -> &Path {
        self.socket_dir.as_deref().unwrap_or(Path::new(SOCKET_DIRECTORY))
    }

    pub(crate) fn has_custodians(&self) -> bool {
        self.unseal == "custodians"
    }

    pub(crate) fn has_device(&self, name: &DeviceName) -> bool {
        self.device.iter().any(|device| device.name == *name)
    }

    /// Checks that setup can use `method`. It does not change the method of existing engines.
    pub(crate) fn check_unseal(
        &self,
        method: AutoUnseal,
        recovery_dir: Option<&Path>,
    ) -> Result<(), CliError> {
        let has_store = self.has_store();
        let (is_configured, conflicts) = match method {
            AutoUnseal::Tpm => (unseal::has_tpm_credential(), self.starts_sealed()),
            AutoUnseal::Device => (self.has_device_unseal(), self.has_custodians()),
        };
        if conflicts || self.unseal_file.is_some() || (has_store && !is_configured) {
            return Err(CliError::setup(
                CliError::REFUSED,
                "--unseal is for new engines, and these already have another unseal method",
                "omit it, or change the method as in docs/auto-unseal.md",
            ));
        }
        if has_store { Ok(()) } else { method.check(recovery_dir) }
    }

    /// Returns the devices whose links setup starts. An operator who has configured a link
    /// elsewhere also starts it.
    pub(crate) fn local_devices(&self) -> impl Iterator<Item = &DeviceName> {
        self.device.iter().map(|device| &device.name).filter(|name| Link::is_configured(name))
    }

    /// Returns the paths that a restore creates again: the store, and everything that unseals it.
    pub(crate) fn replaced_by_restore(&self) -> Vec<PathBuf> {
        let fixed = [UNSEAL_FILE, unseal::CREDENTIAL, unseal::DROP_IN].map(PathBuf::from);
        let wrapped = self.device.iter().map(|device| link::file_of(&device.name, "unseal"));
        let state = self.state_directory().to_owned();
        fixed.into_iter().chain(wrapped).chain(self.unseal_file.clone()).chain([state]).collect()
    }

    /// Creates the directory for backups on a restored machine, and warns if that fails.
    pub(crate) fn prepare_backups(&self, engine: &Account, context: &Context) {
        let Some(directory) = &self.backup.directory else { return };
        if directory.starts_with(self.state_directory()) || files::exists(directory) {
            return;
        }
        let path = directory.display();
        let unit =
            if has_systemd() { ", and that the unit has ReadWritePaths= for it" } else { "" };
        match engine.ensure_directory(directory, 0o700) {
            Ok(()) => context.warn(format_args!(
                "created {path} for backups: check that no volume has to be mounted there{unit}"
            )),
            Err(error) => context.warn(format_args!("backups will fail: {error}")),
        }
    }

    pub(crate) fn has_store(&self) -> bool {
        files::exists(&self.state_directory().join("store.db"))
    }

    pub(crate) fn has_cluster_table(&self) -> bool {
        self.cluster.is_some()
    }

    pub(crate) fn state_directory(&self) -> &Path {
        self.state_dir.as_deref().unwrap_or(Path::new(STATE_DIRECTORY))
    }

    pub(crate) fn has_device_unseal(&self) -> bool {
        self.unseal == "device"
    }

    /// Returns whether the engines start without an unseal secret.
    pub(crate) fn starts_sealed(&self) -> bool {
        self.has_custodians() || self.has_device_unseal()
    }

    /// Returns the file with the unseal secret, unless the unit loads that from elsewhere.
    pub(crate) fn secret_file(&self) -> Option<&Path> {
        if let Some(path) = &self.unseal_file {
            return Some(path);
        }
        // systemctl can't show the drop-in of a unit that is not installed yet.
        let is_elsewhere = query("systemctl", &["cat", "hsm-engine.service"])
            .map_or_else(unseal::has_tpm_drop_in, |unit| has_other_secret(&unit));
        (!is_elsewhere).then_some(Path::new(UNSEAL_FILE))
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct BackupSettings {
    pub(crate) directory: Option<PathBuf>,
    pub(crate) every: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct ClusterSettings {
    pub(crate) link_uid: Option<Spanned<u32>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct DeviceSettings {
    name: DeviceName,
    pub(crate) link_uid: Option<Spanned<u32>>,
}

/// Returns whether a unit, including its drop-ins, loads the secret from somewhere other than
/// [`UNSEAL_FILE`]. A secret generated there would be unused, yet setup would ask the operator to
/// back it up.
fn has_other_secret(unit: &str) -> bool {
    let settings = unit.lines().filter_map(|line| line.split_once('='));
    let mut sources =
        settings.map(|(key, value)| (key.trim(), value.trim())).filter(|&(key, value)| {
            matches!(key, "LoadCredential" | "LoadCredentialEncrypted" | "SetCredentialEncrypted")
                && value.split(':').next() == Some("unseal")
        });
    sources
        .next_back()
        .is_some_and(|last| last != ("LoadCredential", &format!("unseal:{UNSEAL_FILE}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_source_of_the_secret_in_a_unit_counts() {
        let shipped = include_str!("../../../../../docs/systemd/hsm-engine.service");
        for (drop_in, expected) in [
            ("", false),
            ("# LoadCredentialEncrypted=unseal:/etc/unseal.cred", false),
            ("LoadCredential=other:/etc/other", false),
            ("LoadCredential=\nLoadCredentialEncrypted = unseal:/etc/unseal.cred", true),
            ("LoadCredential=unseal:/media/key/unseal", true),
            ("LoadCredential=unseal", true),
        ] {
            assert_eq!(has_other_secret(&format!("{shipped}\n{drop_in}")), expected, "{drop_in}");
        }
    }
}
