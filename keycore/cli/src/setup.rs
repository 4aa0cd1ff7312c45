//! `hsm setup`: from installed programs to a site that is served. `docs/setup.md` is its manual.
//!
//! No step keeps a record of its progress. Each looks at the machine and makes what is missing, so
//! a run can follow an interrupted one, or an operator who began by hand.

use std::fs::File;
use std::path::{Path, PathBuf};

use clap::Args;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::output::Answer;

mod account;
mod answers;
mod certificate;
mod cluster;
mod engines;
mod files;
mod handshake;
mod interview;
mod ports;
mod program;
mod proxy;
mod report;
mod service;
mod trust;

use account::Account;
use answers::Answers;
use cluster::Cluster;
use proxy::Proxy;
use report::Report;
use service::Service;
use trust::Owners;

/// Where answers that were typed are kept for the next run.
const KEPT_ANSWERS: &str = "/etc/hsm-proxy/setup.toml";

const LOCK: &str = "/run/hsm-setup.lock";

#[derive(Args)]
pub(crate) struct Setup {
    /// File with the answers, in TOML; see docs/setup.md [default: /etc/hsm-proxy/setup.toml; if
    /// there is none, hsm prompts for them]
    #[arg(long, value_name = "FILE")]
    answers: Option<PathBuf>,
}

impl Setup {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Answer, Failure> {
        refuse_other_logins(connection)?;
        let _only_one = lock()?;
        // The services' users must be able to read what root writes.
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
        let engine_program = program::find("hsm-engine")?;
        let proxy_program = program::find("hsm-proxy")?;
        let report = Report::default();
        let answers = self.answers(&report)?;
        let timeout = connection.timeout();

        let engine_account = Account::ensure("hsm-engine", None, &report)?;
        let proxy_account = Account::ensure("hsm-proxy", Some(&engine_account), &report)?;
        let engine_service = Service::engine(engine_program, &engine_account);
        let proxy = Proxy::plan(Service::proxy(proxy_program, &proxy_account), &answers)?;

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
        let url = proxy.ensure(&sockets, timeout, &report)?;
        Ok(report.finish(&url))
    }

    fn answers(&self, report: &Report) -> Result<Answers, Failure> {
        if let Some(path) = &self.answers {
            return Answers::read(path);
        }
        let kept = Path::new(KEPT_ANSWERS);
        files::ensure(kept, files::PUBLIC, report, interview::ask)?;
        Answers::read(kept)
    }
}

/// The global options would be ignored otherwise, and the operator would believe that they count.
fn refuse_other_logins(connection: &Connection) -> Result<(), Failure> {
    if connection.names_engines()
        || connection.user.is_some()
        || connection.by_peer()
        || connection.given_password()?.is_some()
    {
        return Err(Failure::Usage(
            "hsm setup accepts no --engine, --user, --peer or password: it sets up this machine, \
             and the admin is among its answers"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Keeps other runs out until the file is closed.
fn lock() -> Result<File, Failure> {
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::setup(
            Failure::PERMISSION,
            "hsm setup creates system users and files in /etc, which requires root",
            "run it with sudo; hsm-proxy dev tries everything out without root",
        ));
    }
    let file = Owners::operators().open_append(Path::new(LOCK), files::PRIVATE)?;
    file.try_lock().map_err(|error| {
        Failure::setup(
            Failure::LATER,
            format!("can't lock {LOCK}: {error}"),
            "wait until the other hsm setup has ended",
        )
    })?;
    Ok(file)
}
