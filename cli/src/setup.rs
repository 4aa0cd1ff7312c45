//! `hsm setup`: configures the installed programs to serve a first site. See `docs/setup.md`.
//!
//! The steps are idempotent and record no progress. Each inspects the machine and creates what is
//! missing, so a run can complete an interrupted or partly manual setup.

use std::fs::File;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use keycore_wire::DeviceName;

use crate::account::Account;
use crate::backup::IdentityFiles;
use crate::connection::Connection;
use crate::error::CliError;
use crate::output::Output;

mod access_log;
mod account;
mod answers;
mod certificate;
mod cluster;
mod device;
mod device_commands;
mod diagnostics;
mod dns_helper;
mod draft;
mod engines;
mod files;
mod handshake;
mod interview;
mod link;
mod loopback;
mod nginx;
mod ports;
mod program;
mod proxy;
mod recovery;
mod report;
mod restore;
mod saved;
mod service;
mod trust;
mod units;
mod unseal;
mod web_server;

pub(crate) use device_commands::{AddDevice, CheckDevice, WrapUnseal};

use answers::{Answers, NO_IMPORT_INTO_DEVICE, SAVED_ANSWERS, Source};
use cluster::Cluster;
use device::{NewDevice, Variable};
use engines::{Requirements, Settings};
use link::Link;
use proxy::Proxy;
use report::Report;
use restore::Restore;
use service::{PROXY_CONFIGURATION, Service};
use trust::Owners;
use unseal::AutoUnseal;
use web_server::WebServer;

const LOCK: &str = "/run/hsm-setup.lock";

/// The name of the device of `--device`.
const DEVICE_NAME: &str = "main";

#[derive(Args)]
#[command(group = ArgGroup::new("new_unseal").args(["unseal", "restore"]).multiple(true))]
#[command(group = ArgGroup::new("backup_key").args(["identity", "shares"]).requires("restore"))]
pub(crate) struct Setup {
    /// File with the answers, in TOML; see docs/setup.md [default: /etc/hsm-proxy/setup.toml; if
    /// there is none, hsm prompts for them]
    #[arg(long, value_name = "FILE")]
    answers: Option<PathBuf>,

    /// Generate the sites' keys in a device: 'pkcs11:token=LABEL?module-path=LIBRARY' (RFC 7512),
    /// tpm, or aws-kms:REGION; see docs/devices.md
    #[arg(long, value_name = "URI")]
    device: Option<String>,

    /// Environment variable for the device's library, without secrets; may be repeated
    #[arg(long, value_name = "NAME=VALUE", requires = "device")]
    device_env: Vec<Variable>,

    /// File with the device's PIN, readable by its owner only; if omitted, hsm prompts for it
    #[arg(long, value_name = "FILE", requires = "device")]
    pin_file: Option<PathBuf>,

    /// Keep the unseal secret of new engines off the disk; see docs/auto-unseal.md
    #[arg(long, value_enum, value_name = "METHOD", requires_if("device", "device"))]
    unseal: Option<AutoUnseal>,

    /// Directory, such as on removable media, for the secret or shares that unseal the engines
    /// without the TPM or device; if omitted, they are shown on the terminal
    #[arg(long, value_name = "DIR", requires = "new_unseal")]
    recovery_dir: Option<PathBuf>,

    /// Restore this backup instead of creating a cluster, and start all sites; see docs/backup.md
    #[arg(long, value_name = "FILE", requires = "backup_key",
          conflicts_with_all = ["answers", "device"])]
    restore: Option<PathBuf>,

    /// Tar archive with the saved configuration; files that this machine has are kept
    #[arg(long, value_name = "ARCHIVE", requires = "restore")]
    saved: Option<PathBuf>,

    /// File with the identity that decrypts the backup: AGE-SECRET-KEY-1…
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,

    /// File with a custodian's share of that identity; once for each share
    #[arg(long = "share", value_name = "FILE")]
    shares: Vec<PathBuf>,
}

impl Setup {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        if let Some(backup) = &self.restore {
            return self.restore(backup, connection);
        }
        reject_connection_options(connection)?;
        let new_device = self.device.as_deref();
        let new_device = new_device
            .map(|uri| NewDevice::new(uri, &self.device_env, self.pin_file.as_deref()))
            .transpose()?;
        let _lock = begin("hsm setup")?;
        let engine_program = program::find("hsm-engine")?;
        let proxy_program = program::find("hsm-proxy")?;
        let report = Report::default();
        let device_name = self.device_name()?;
        let recovery_dir = self.recovery_dir.as_deref();
        let engine_settings = Settings::read()?;
        if let Some(method) = self.unseal {
            engine_settings.check_unseal(method, recovery_dir)?;
        }
        let answers = self.answers(&proxy_program, device_name.is_some(), &report)?;
        let timeout = connection.timeout();

        // Find mistakes in the answers before creating anything or prompting for passwords.
        let mut proxy = Proxy::plan(&proxy_program, &answers, &report)?;
        cluster::check_admin_name(&answers, proxy.user())?;
        let needs_import =
            answers.certificate_files().iter().any(|site| !files::exists(&site.copy));
        if device_name.is_some() && needs_import {
            return Err(CliError::setup(CliError::USAGE, NO_IMPORT_INTO_DEVICE, answers.advice()));
        }
        certificate::check_files(&answers)?;
        let web_server =
            answers.web_server.map(|kind| WebServer::plan(kind, proxy.user())).transpose()?;

        let engine_account = Account::ensure("hsm-engine", None, &report)?;
        let proxy_account = Account::ensure("hsm-proxy", Some(&engine_account), &report)?;
        if let Source::Nginx(import) = &answers.source {
            import.check_readable(&proxy_account)?;
        }
        let engine_service = Service::engine(engine_program, &engine_account);
        let proxy_service = Service::proxy(proxy_program, &proxy_account);

        let link =
            device_name.map(|name| Link::prepare(name, &engine_account, &report)).transpose()?;
        if let Some(link) = &link {
            let sockets = engine_settings.socket_dir.as_deref();
            let rate =
                new_device.map(|device| device.ensure(link, sockets, &report)).transpose()?;
            proxy.limit_clients(rate.flatten(), &report);
        }
        let link = link.as_ref();
        let requirements = Requirements {
            proxy: &proxy_account,
            web_server: web_server.as_ref().map(|server| &server.account),
            link,
            unseal: self.unseal,
            recovery_dir,
        };
        let sockets = engines::ensure(&engine_service, &requirements, timeout, &report)?;
        let cluster = Cluster {
            sockets: &sockets,
            timeout,
            proxy_account: &proxy_account,
            proxy_user: proxy.user(),
            link,
            report: &report,
        };
        cluster.await_device()?;
        let ca_password = cluster.ensure(&answers)?;
        certificate::ensure(&cluster, &answers, ca_password, &report)?;
        let url = proxy.ensure(&proxy_service, &sockets, timeout, &report)?;
        if let Source::Nginx(import) = &answers.source {
            import.report_remaining_steps(proxy.listen(), &report);
        }
        match web_server {
            Some(server) => {
                server.ensure(&answers.hosts[0], proxy.user(), &engine_account, &report)
            }
            None => {
                loopback::warn(&answers.to, &report);
                Ok(report.finish(&url))
            }
        }
    }

    fn restore(&self, backup: &Path, connection: &Connection) -> Result<Output, CliError> {
        if connection.has_engine_option() || connection.uses_peer_login() {
            let problem = "hsm setup accepts no --engine or --peer: it sets up this machine";
            return Err(CliError::Usage(problem.to_owned()));
        }
        if self.unseal == Some(AutoUnseal::Device) {
            let problem = "omit --unseal device: a restore unseals as the saved engine.toml says";
            return Err(CliError::Usage(problem.to_owned()));
        }
        let _lock = begin("hsm setup")?;
        let restore = Restore {
            backup,
            saved: self.saved.as_deref(),
            identity: &IdentityFiles {
                identity: self.identity.clone(),
                shares: self.shares.clone(),
            },
            unseal: self.unseal,
            recovery_dir: self.recovery_dir.as_deref(),
        };
        restore.run(connection)
    }

    /// Returns the device for the sites' keys, if there is one.
    fn device_name(&self) -> Result<Option<DeviceName>, CliError> {
        let name = DEVICE_NAME.parse().expect("a valid name");
        // Completing an interrupted run without the option must not create a software key.
        let is_resumed = Link::is_configured(&name) && !files::exists(PROXY_CONFIGURATION.as_ref());
        if self.device.is_none() && !is_resumed {
            return Ok(None);
        }
        Link::find_program().map(|_| Some(name))
    }

    fn answers(
        &self,
        proxy: &Path,
        has_device: bool,
        report: &Report,
    ) -> Result<Answers, CliError> {
        if let Some(path) = &self.answers {
            return Answers::read(path, proxy);
        }
        let path = Path::new(SAVED_ANSWERS);
        files::ensure(path, files::PUBLIC, report, || interview::run(proxy, has_device))?;
        Answers::read(path, proxy)
    }
}

/// Rejects the global connection options, which would otherwise be silently ignored.
fn reject_connection_options(connection: &Connection) -> Result<(), CliError> {
    if connection.has_engine_option()
        || connection.user.is_some()
        || connection.uses_peer_login()
        || connection.configured_password()?.is_some()
    {
        return Err(CliError::Usage(
            "hsm setup accepts no --engine, --user, --peer or password: it sets up this machine, \
             and the admin is set in the answers"
                .to_owned(),
        ));
    }
    Ok(())
}

fn require_root(command: &str) -> Result<(), CliError> {
    if rustix::process::geteuid().is_root() {
        return Ok(());
    }
    Err(CliError::setup(
        CliError::PERMISSION,
        format!("{command} uses system users and files in /etc, which requires root"),
        "run it with sudo; to try the proxy without root, use hsm-proxy dev",
    ))
}

/// Prepares a command that changes this machine. Other such commands are excluded until the
/// returned file is closed.
fn begin(command: &str) -> Result<File, CliError> {
    require_root(command)?;
    // The services' users must be able to read what root writes.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let file = Owners::operators().open_append(Path::new(LOCK), files::PRIVATE)?;
    file.try_lock().map_err(|error| {
        CliError::setup(
            CliError::TEMPORARY,
            format!("can't lock {LOCK}: {error}"),
            "wait until the other hsm setup has finished",
        )
    })?;
    Ok(file)
}
