//! The command line.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

use clap::{Parser, Subcommand};
use keycore_service::notify::{self, Notifier};
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster_name::ClusterName;
use crate::config::{Config, ConfigError, LoadError};
use crate::credentials::Tls;
use crate::etcd::Etcd;
use crate::exit::StartError;
use crate::link::{Link, ProcessInfo};
use crate::postgres::Postgres;
use crate::shared::Inspect;
use crate::{check, remove, sandbox};

/// How often certificates and passwords are read, and tested with a new connection.
const CREDENTIAL_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Delay before a failed test connection is repeated. A single failure is not reported.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// How often an unchanged warning is logged again.
const REMINDER_INTERVAL: Duration = Duration::from_hours(24);

/// Connects the HSM engines of this machine to the store that they share with other machines.
///
/// Exit status: 0 after a clean shutdown, 64 if the configuration is invalid, 70 if a resource it
/// refers to can't be used.
#[derive(Debug, Parser)]
#[command(name = "hsm-store-link", version)]
pub struct Cli {
    #[command(subcommand)]
    command: AnyCommand,
}

#[derive(Debug, Subcommand)]
enum AnyCommand {
    #[command(flatten)]
    WithConfig(Command),
    #[command(flatten)]
    Manual(keycore_service::manual::Manual),
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Connect the engines until SIGTERM or SIGINT.
    Run {
        /// Configuration file (TOML).
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Check a configuration file and what it refers to: certificates, the shared store and its
    /// settings, the engines' directory. Changes nothing.
    Check {
        /// Configuration file (TOML).
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Delete a cluster that no machine uses any more from the shared store, with all its records.
    Remove {
        /// Configuration file (TOML) that names the shared store.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Name of the cluster to delete; overrides the one in the file.
        #[arg(long, value_name = "NAME")]
        cluster: ClusterName,
        /// Delete the cluster. Without this flag, the command only reports what it finds.
        #[arg(long)]
        yes: bool,
    },
}

/// Runs the command to completion. Errors are logged, or printed if logging is not set up yet.
pub fn run(cli: &Cli) -> ExitCode {
    let command = match &cli.command {
        AnyCommand::WithConfig(command) => command,
        AnyCommand::Manual(manual) => return manual.run::<Cli>(),
    };
    let code = match execute(command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // If the log filter hides errors, standard error is the only place to report the
            // failure.
            if tracing::dispatcher::has_been_set() && tracing::enabled!(tracing::Level::ERROR) {
                tracing::error!("{error}");
            } else {
                keycore_service::log::print_error(format_args!("hsm-store-link: {error}"));
            }
            ExitCode::from(error.exit_code())
        }
    };
    keycore_service::log::flush();
    code
}

/// Reads the configuration and the files that it names, and runs the command with its shared store.
fn execute(command: &Command) -> Result<(), StartError> {
    let (Command::Run { config: path }
    | Command::Check { config: path }
    | Command::Remove { config: path, .. }) = command;
    let mut config = Config::load(path)?;
    match command {
        Command::Run { .. } => {
            keycore_service::log::init(&config.log, config.log_format);
            keycore_service::log::start_queueing();
        }
        Command::Check { .. } => {}
        Command::Remove { cluster, .. } => config.cluster = cluster.clone(),
    }
    // Before the password and the TLS key are read.
    if let Err(error) = keycore_service::lockdown::protect_memory() {
        tracing::warn!("can't disable core dumps and debugger access: {error}");
    }
    match (&config.etcd, &config.postgres) {
        (Some(etcd), _) => {
            let tls = etcd.tls().map(Tls::from_files).transpose()?;
            execute_with(command, &config, Etcd::with_tls(&config.cluster, &etcd.endpoints, tls)?)
        }
        (None, Some(postgres)) => {
            let store = Postgres::new(&config.cluster, &postgres.hosts, postgres.account())?;
            execute_with(command, &config, store)
        }
        (None, None) => {
            Err(LoadError::Invalid { path: path.clone(), source: ConfigError::NoStore }.into())
        }
    }
}

fn execute_with(
    command: &Command,
    config: &Config,
    store: impl Inspect + 'static,
) -> Result<(), StartError> {
    match command {
        Command::Run { .. } => serve(config, store),
        Command::Check { config: path } => run_check(path, config, &store),
        Command::Remove { cluster, yes, .. } => {
            println!("{}", runtime()?.block_on(remove::remove(&store, cluster, *yes))?);
            Ok(())
        }
    }
}

fn run_check(path: &Path, config: &Config, store: &impl Inspect) -> Result<(), StartError> {
    for line in runtime()?.block_on(check::check(config, store))? {
        println!("{line}");
    }
    println!("{}: ok", path.display());
    Ok(())
}

fn serve<S: Inspect + 'static>(config: &Config, store: S) -> Result<(), StartError> {
    let info = ProcessInfo::new(
        format!("{}, cluster \"{}\"", S::NAME, config.cluster),
        config.socket_dir.clone(),
    );
    // The sandbox forbids connecting to an abstract socket.
    let notifier = Notifier::from_env();
    // Before the first thread, so that all are confined.
    sandbox::confine(config);
    keycore_service::log::start_writer();
    LocalSet::new().block_on(&runtime()?, async {
        let signal =
            |kind| signal(kind).map_err(StartError::system("can't install signal handlers"));
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let hangup = signal(SignalKind::hangup())?;
        if let Err(error) = notifier.and_then(|notifier| notifier.send(notify::READY)) {
            tracing::warn!("can't notify the service manager of startup: {error}");
        }
        let link = Link::new(store, info);
        // A misconfigured store mostly still works, so its problems are only logged.
        let inspection = async {
            link.wait_for_first_poll().await;
            let inspection = link.store().inspect().await;
            for problem in inspection.problems {
                tracing::error!("{problem}");
            }
            for warning in inspection.warnings {
                tracing::warn!("{warning}");
            }
        };
        tokio::select! {
            _ = async {
                tokio::join!(Rc::clone(&link).run(), inspection, watch_warnings(&link, hangup))
            } => {}
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        tracing::info!("stopped");
        Ok(())
    })
}

/// Logs lost redundancy, and certificates and passwords that don't work or expire soon. Passes the
/// warnings to the engines. SIGHUP repeats the check at once.
async fn watch_warnings<S: Inspect + 'static>(link: &Link<S>, mut hangup: Signal) {
    let mut logged = (Vec::new(), Instant::now());
    let mut suspected = Vec::new();
    loop {
        let mut warnings = Vec::from_iter(connection_warning(link).await);
        // With bad credentials, all members would seem silent.
        let losses = if warnings.is_empty() { redundancy_warnings(link).await } else { Vec::new() };
        warnings.extend(link.store().expiry_warnings().await);
        // A loss is reported when two consecutive checks have found it.
        let previous = std::mem::replace(&mut suspected, losses);
        warnings.extend(previous.into_iter().filter(|warning| suspected.contains(warning)));
        let dropped_lines = keycore_service::log::warning();
        warnings.extend(dropped_lines.map(|warning| format!("hsm-store-link: {warning}")));
        if warnings != logged.0 || logged.1.elapsed() >= REMINDER_INTERVAL {
            for warning in &warnings {
                tracing::warn!("{warning}");
            }
            logged = (warnings.clone(), Instant::now());
        }
        link.set_warnings(warnings);
        if timeout(CREDENTIAL_CHECK_INTERVAL, hangup.recv()).await.is_ok() {
            tracing::info!("SIGHUP: certificates and passwords are read for each new connection");
        }
    }
}

/// Returns warnings about silent members of the store, and silent machines. A machine that is cut
/// off can't judge them.
async fn redundancy_warnings<S: Inspect + 'static>(link: &Link<S>) -> Vec<String> {
    if !link.is_reachable() {
        return Vec::new();
    }
    let machines = link.machine_warnings();
    [link.store().member_warnings().await, machines].concat()
}

/// Returns a warning if the shared store answers only on connections that are already open.
async fn connection_warning<S: Inspect + 'static>(link: &Link<S>) -> Option<String> {
    if !link.is_reachable() {
        return None;
    }
    link.store().try_connect().await.err()?;
    sleep(RECONNECT_DELAY).await;
    let error = link.store().try_connect().await.err().filter(|_| link.is_reachable())?;
    Some(format!(
        "new connections to the shared store fail, so this machine will be cut off when the open \
         ones close: {error}"
    ))
}

fn runtime() -> Result<Runtime, StartError> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(StartError::system("can't start the event loop"))
}
