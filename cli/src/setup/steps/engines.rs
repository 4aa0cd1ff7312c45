//! Section 2 of `docs/operations.md`: configures and starts the engines.

use std::path::{Path, PathBuf};
use std::time::Duration;

use keycore_client::blocking::Client;
use keycore_client::{Endpoint, sockets_in};
use keycore_files::Resources;
use keycore_wire::{ClusterState, InitializeBy, InitializeCluster, RefusalCode};

use crate::account::Account;
use crate::error::CliError;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::paths::SAVED_KEY_ANSWERS;
use crate::setup::host::program::{RETRY_ADVICE, command, has_credentials, run};
use crate::setup::host::service::Service;
use crate::setup::host::trust::Kind;

pub(crate) mod backups;
pub(crate) mod device;
pub(crate) mod link;
pub(crate) mod network;
mod recovery;
pub(crate) mod settings;
pub(crate) mod unseal;

use backups::BackupRecipient;
use link::Link;
use settings::{DEFAULT_REPLICAS, STATE_DIRECTORY, Settings, UNSEAL_FILE};
use unseal::AutoUnseal;

/// Bounds for each replica's audit log limit in a new configuration, in MiB.
const MIN_AUDIT_MIB: u64 = 256;
const MAX_AUDIT_MIB: u64 = 10_240;

/// Requirements for the engines' configuration.
pub(crate) struct Requirements<'a> {
    /// `None` on a key machine.
    pub(crate) proxy: Option<&'a Account>,
    /// The workers of another server that uses the proxy's keys.
    pub(crate) web_server: Option<&'a Account>,
    /// The link of the device that setup configures.
    pub(crate) link: Option<&'a Link>,
    pub(crate) unseal: Option<AutoUnseal>,
    pub(crate) recovery_dir: Option<&'a Path>,
    /// Applies only to a new configuration.
    pub(crate) backup_recipient: Option<BackupRecipient>,
}

/// The running engines of this machine.
pub(crate) struct Engines {
    pub(crate) client: Client,
    /// The socket directory.
    pub(crate) sockets: PathBuf,
    pub(crate) settings: Settings,
    /// The links that are configured in the usual place.
    pub(crate) links: Vec<Link>,
}

/// Ensures that the engines and the links of their devices are running, and that the engines have
/// a cluster key. Returns their socket directory.
pub(crate) fn ensure(
    service: &Service<'_>,
    requirements: &Requirements<'_>,
    context: &Context,
) -> Result<PathBuf, CliError> {
    let Engines { mut client, sockets, settings, links } = start(service, requirements, context)?;
    if settings.has_device_unseal() && settings.cluster.is_none() && !links.is_empty() {
        if client.hello().state == ClusterState::Uninitialized {
            let link = requirements.link.unwrap_or(&links[0]);
            unseal::initialize(link, requirements.recovery_dir, context, |method| {
                let created = client.call(&InitializeBy { method })?;
                context.created("the cluster key");
                Ok(created)
            })?;
        } else {
            context.kept("the cluster key");
        }
        unseal::await_unsealed(&links, &sockets, context)?;
    } else {
        settings.ensure_cluster_key(&mut client, context)?;
    }
    Ok(sockets)
}

/// Ensures that the engines and the links of their devices are running.
pub(crate) fn start(
    service: &Service<'_>,
    requirements: &Requirements<'_>,
    context: &Context,
) -> Result<Engines, CliError> {
    let path = &service.configuration;
    files::ensure(path, files::PUBLIC, context, || {
        let mut backups = String::new();
        if let Some(recipient) = requirements.backup_recipient {
            let directory = Path::new(STATE_DIRECTORY).join("backups");
            backups = recipient.lines(&directory);
            context.warn(format_args!(
                "copy {} to another machine regularly. The first daily backup may be older than \
                 the sites' keys, so create one after setup: see docs/backup.md",
                directory.display()
            ));
        }
        Ok(new_configuration(requirements, &backups))
    })?;
    let settings: Settings = files::read_toml(path)?;
    // The error below advises a restart, after which the engines must be able to listen.
    if requirements.proxy.is_none()
        || settings.allow_clients.is_some()
        || files::exists(SAVED_KEY_ANSWERS.as_ref())
    {
        network::prepare(&settings, context)?;
    }
    let missing = [
        ("Insert above the first [table]", settings.missing_lines(requirements)),
        ("Append to the end", settings.missing_table(requirements)),
    ];
    let lines: String = missing
        .iter()
        .filter(|(_, lines)| !lines.is_empty())
        .map(|(place, lines)| format!("# {place}, and restart any running engines.\n{lines}"))
        .collect();
    if !lines.is_empty() {
        return Err(files::missing_settings(path, "is missing settings", &lines));
    }
    let sockets = settings.sockets().to_owned();
    let state = settings.state_directory();
    if !settings.audit_retention.contains_key("mib") {
        context.warn(format_args!(
            "the audit log has no size limit, and signing stops when the disk is full: add mib = \
             {} to [audit-retention] in {}",
            audit_limit(audit_space(state), settings.replicas()),
            path.display()
        ));
    }
    if settings.backup.directory.is_none() || settings.backup.every == "never" {
        context.warn(format_args!(
            "no backup is scheduled, so a lost disk loses every key: set [backup] in {}, as in \
             docs/backup.md",
            path.display()
        ));
    }
    // Passwords are sent to any process that listens in the socket directory.
    let owners = service.account.owners();
    let has_sockets = owners.check(&sockets, Kind::Directory)?.is_some();
    owners.check(state, Kind::Directory)?;
    let is_running = has_sockets && connect(&sockets, context.timeout).is_ok();
    if !is_running {
        if requirements.unseal == Some(AutoUnseal::Tpm) {
            unseal::ensure_tpm_credential(requirements.recovery_dir, context)?;
        }
        settings.ensure_secret(state, service.account, context)?;
        service.account.ensure_directory(state, 0o700)?;
        service.account.ensure_directory(&sockets, 0o750)?;
        let mut check = command(&service.program);
        run(check.args(["check", "--config"]).arg(path), RETRY_ADVICE)?;
    }
    // Every step uses the first replica that responds, so that it sees the previous step's changes.
    // After a start, wait for replica 0 so that this choice does not change halfway.
    let first = [Endpoint::Unix(sockets.join("engine-0.sock"))];
    let client = service.ensure(is_running, context, || {
        if is_running {
            connect(&sockets, context.timeout)
        } else {
            Ok(Client::connect(&first, context.timeout)?)
        }
    })?;
    let links = settings.local_devices().map(Link::open).collect::<Result<Vec<_>, _>>()?;
    links.iter().try_for_each(|link| link.ensure_running(context))?;
    Ok(Engines { client, sockets, settings, links })
}

/// Returns the configuration of new engines. `more` has further valid lines, without a table.
pub(crate) fn new_configuration(requirements: &Requirements<'_>, more: &str) -> String {
    let sizes = size_lines(Resources::current(), audit_space(Path::new(STATE_DIRECTORY)));
    let sized: Settings = toml::from_str(&sizes).expect("valid settings");
    let lines = sized.missing_lines(requirements);
    let table = sized.missing_table(requirements);
    let reference = files::reference_comment("engine-settings.md");
    format!("{reference}{lines}{sizes}{more}{table}")
}

/// Returns the settings that fit new engines to a machine with `audit_mib` for their logs.
fn size_lines(resources: Resources, audit_mib: u64) -> String {
    let advised = resources.advised_replicas() as u64;
    let replicas = advised.min(audit_mib / MIN_AUDIT_MIB).max(DEFAULT_REPLICAS);
    let mib = audit_limit(audit_mib, replicas);
    let replicas = match replicas {
        DEFAULT_REPLICAS => String::new(),
        _ => format!("replicas = {replicas}\n"),
    };
    // A dotted key, because a table would capture the keys that operators append.
    format!(
        "{replicas}\
         # The oldest records are deleted when a replica's audit log exceeds this size.\n\
         audit-retention.mib = {mib}\n"
    )
}

/// Returns the MiB for the audit logs of all replicas: a quarter of the free space.
fn audit_space(state: &Path) -> u64 {
    let disk = state.ancestors().find_map(|path| rustix::fs::statvfs(path).ok());
    disk.map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize) >> 20) / 4
}

/// Returns each replica's share of `audit_mib`.
fn audit_limit(audit_mib: u64, replicas: u64) -> u64 {
    (audit_mib / replicas.max(1)).clamp(MIN_AUDIT_MIB, MAX_AUDIT_MIB)
}

/// Connects to the first responding engine in a directory.
pub(crate) fn connect(directory: &Path, timeout: Duration) -> Result<Client, CliError> {
    let no_socket = |source| CliError::NoSocket { directory: directory.to_owned(), source };
    let sockets = sockets_in(directory).map_err(|error| no_socket(Some(error)))?;
    if sockets.is_empty() {
        return Err(no_socket(None));
    }
    let endpoints: Vec<_> = sockets.into_iter().map(Endpoint::Unix).collect();
    Ok(Client::connect(&endpoints, timeout)?)
}

impl Settings {
    /// Returns the table that is missing for the engines to accept the link.
    fn missing_table(&self, requirements: &Requirements<'_>) -> String {
        let link = requirements.link.filter(|link| !self.has_device(&link.name));
        link.map(|link| format!("\n{}", link.engine_table())).unwrap_or_default()
    }

    /// Returns the lines that are missing for the engines to start and to accept the proxy.
    fn missing_lines(&self, requirements: &Requirements<'_>) -> String {
        let Requirements { proxy, web_server, unseal, .. } = requirements;
        let mut lines = String::new();
        let (new_uids, names): (Vec<_>, Vec<_>) = proxy
            .iter()
            .chain(web_server)
            .filter(|account| !self.allowed_uids().contains(&account.uid))
            .map(|Account { uid, name, .. }| (*uid, format!("{uid} is {name}")))
            .unzip();
        if !new_uids.is_empty() {
            let uids = [self.allowed_uids(), &new_uids[..]].concat();
            let note = if self.allowed_uids().is_empty() { "" } else { "; replaces the old line" };
            lines += &format!("allow-uids = {uids:?} # {}{note}\n", names.join(", "));
        }
        if self.socket_access != "group" {
            lines += "socket-access = \"group\"\n";
        }
        if proxy.is_none() {
            lines += &network::missing_lines(self);
        }
        if *unseal == Some(AutoUnseal::Device) {
            if !self.has_device_unseal() {
                lines += "unseal = \"device\"\n";
            }
        } else if self.unseal_file.is_none() && !self.starts_sealed() && !has_credentials() {
            lines += &format!("unseal-file = \"{UNSEAL_FILE}\"\n");
        }
        lines
    }

    fn ensure_secret(
        &self,
        state: &Path,
        owner: &Account,
        context: &Context,
    ) -> Result<(), CliError> {
        if self.starts_sealed() {
            return Ok(());
        }
        let Some(path) = self.secret_file() else {
            context.kept("the unseal secret that the unit hsm-engine.service names");
            return Ok(());
        };
        let is_new = !files::exists(path);
        files::ensure_owned_by(owner.owners(), path, files::PRIVATE, context, || {
            if files::exists(&state.join("store.db")) {
                return Err(CliError::setup(
                    CliError::READ,
                    format!("{} has a store, but {} is missing", state.display(), path.display()),
                    "a new secret would not unseal it: restore your copy. If the engines load it \
                     from elsewhere, start them first",
                ));
            }
            files::random_secret()
        })?;
        if is_new {
            let path = path.display();
            context.warn(format_args!("copy {path} to a safe place: without it every key is lost"));
        }
        // Without `unseal-file`, systemd reads the file as root.
        if self.unseal_file.is_some() { owner.chown_from_root(path, Kind::Secret) } else { Ok(()) }
    }

    fn ensure_cluster_key(&self, engine: &mut Client, context: &Context) -> Result<(), CliError> {
        let manual_step = |problem: &str, step: &str| {
            Err(CliError::setup(
                CliError::REFUSED,
                problem,
                format!("{step}, then this command again"),
            ))
        };
        match engine.hello().state {
            ClusterState::Sealed => manual_step("the engines are sealed", "run hsm cluster unseal"),
            ClusterState::Uninitialized if self.starts_sealed() => manual_step(
                "the custodians' shares have not been created",
                "run hsm cluster init --custodians M/N",
            ),
            ClusterState::Uninitialized if self.cluster.is_some() => manual_step(
                "this machine is configured for a shared store, but has not joined a cluster",
                "follow the steps in docs/machines.md",
            ),
            ClusterState::Uninitialized => {
                let outcome = engine.call(&InitializeCluster);
                context.record_creation(RefusalCode::WrongClusterState, outcome, "the cluster key")
            }
            ClusterState::Initialized | ClusterState::Active => {
                context.kept("the cluster key");
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_and_their_logs_fit_the_machine() {
        for (cores, space, replicas, mib) in
            [(1, 12_000, None, 6_000), (64, 12_000, Some(12), 1_000), (192, 1_024, Some(4), 256)]
        {
            let lines = size_lines(Resources::with_cores(cores), space);
            let settings: Settings = toml::from_str(&lines).unwrap();
            assert_eq!(settings.replicas, replicas);
            assert_eq!(settings.audit_retention["mib"].as_integer(), Some(mib));
        }
    }
}
