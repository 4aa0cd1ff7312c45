//! `hsm setup`: configures the installed programs to serve a first site. See `docs/setup.md`.
//!
//! The steps are idempotent and record no progress. Each inspects the machine and creates what is
//! missing, so a run can complete an interrupted or partly manual setup.

use std::fs::File;
use std::path::{Path, PathBuf};

use clap::Args;

use crate::connection::Connection;
use crate::error::CliError;
use crate::output::Output;

mod account;
mod answers;
mod certificate;
mod cluster;
mod diagnostics;
mod draft;
mod engines;
mod files;
mod handshake;
mod interview;
mod nginx;
mod ports;
mod program;
mod proxy;
mod report;
mod service;
mod trust;

use account::Account;
use answers::{Answers, SAVED_ANSWERS, Source};
use cluster::Cluster;
use proxy::Proxy;
use report::Report;
use service::Service;
use trust::Owners;

const LOCK: &str = "/run/hsm-setup.lock";

#[derive(Args)]
pub(crate) struct Setup {
    /// File with the answers, in TOML; see docs/setup.md [default: /etc/hsm-proxy/setup.toml; if
    /// there is none, hsm prompts for them]
    #[arg(long, value_name = "FILE")]
    answers: Option<PathBuf>,
}

impl Setup {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        reject_connection_options(connection)?;
        let _lock = lock()?;
        // The services' users must be able to read what root writes.
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
        let engine_program = program::find("hsm-engine")?;
        let proxy_program = program::find("hsm-proxy")?;
        let report = Report::default();
        let answers = self.answers(&proxy_program, &report)?;
        let timeout = connection.timeout();

        // Find mistakes in the answers before creating anything or prompting for passwords.
        let proxy = Proxy::plan(&proxy_program, &answers, &report)?;
        cluster::check_admin_name(&answers, proxy.user())?;
        certificate::check_files(&answers)?;

        let engine_account = Account::ensure("hsm-engine", None, &report)?;
        let proxy_account = Account::ensure("hsm-proxy", Some(&engine_account), &report)?;
        let engine_service = Service::engine(engine_program, &engine_account);
        let proxy_service = Service::proxy(proxy_program, &proxy_account);

        let sockets = engines::ensure(&engine_service, &proxy_account, timeout, &report)?;
        let cluster = Cluster {
            sockets: &sockets,
            timeout,
            proxy_account: &proxy_account,
            proxy_user: proxy.user(),
            report: &report,
        };
        let ca_password = cluster.ensure(&answers)?;
        certificate::ensure(&cluster, &answers, ca_password, &report)?;
        let url = proxy.ensure(&proxy_service, &sockets, timeout, &report)?;
        if let Source::Nginx(import) = &answers.source {
            import.report_remaining_steps(proxy.listen(), &report);
        }
        Ok(report.finish(&url))
    }

    fn answers(&self, proxy: &Path, report: &Report) -> Result<Answers, CliError> {
        if let Some(path) = &self.answers {
            return Answers::read(path, proxy);
        }
        let path = Path::new(SAVED_ANSWERS);
        files::ensure(path, files::PUBLIC, report, || interview::run(proxy))?;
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

/// Takes a lock that excludes other runs until the returned file is closed.
fn lock() -> Result<File, CliError> {
    if !rustix::process::geteuid().is_root() {
        return Err(CliError::setup(
            CliError::PERMISSION,
            "hsm setup creates system users and files in /etc, which requires root",
            "run it with sudo; to try the proxy without root, use hsm-proxy dev",
        ));
    }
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
