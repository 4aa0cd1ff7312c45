//! The command line.

use std::future::pending;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::rc::Rc;

use clap::{Parser, Subcommand};
use sd_notify::NotifyState;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::LocalSet;

use crate::config::{Config, ConfigError};
use crate::etcd::Etcd;
use crate::exit::StartError;
use crate::link::{About, Link};
use crate::postgres::Postgres;
use crate::shared::Surveyed;
use crate::{check, logging, sandbox};

/// Connects the HSM engines of this machine to the store that they share with other machines.
///
/// Exit status: 0 after an orderly end, 64 if the configuration is wrong, 70 if something that it
/// names can't be used.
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
    Manual(keycore_manual::Manual),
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
}

/// Runs the command until it has ended. Errors are logged, or printed if there is no log yet.
pub fn run(cli: &Cli) -> ExitCode {
    let command = match &cli.command {
        AnyCommand::WithConfig(command) => command,
        AnyCommand::Manual(manual) => return manual.run::<Cli>(),
    };
    match execute(command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // If the log filter hides errors, standard error is the only place to say why the
            // program has ended.
            if tracing::dispatcher::has_been_set() && tracing::enabled!(tracing::Level::ERROR) {
                tracing::error!("{error}");
            } else {
                eprintln!("hsm-store-link: {error}");
            }
            ExitCode::from(error.exit_code())
        }
    }
}

/// Reads the configuration and the files that it names, and runs the command with its shared store.
fn execute(command: &Command) -> Result<(), StartError> {
    let (Command::Run { config: path } | Command::Check { config: path }) = command;
    let config = Config::load(path)?;
    if let Command::Run { .. } = command {
        logging::start(&config);
    }
    match (&config.etcd, &config.postgres) {
        (Some(etcd), _) => {
            let tls = etcd.tls().map(|files| files.load()).transpose()?;
            execute_with(command, &config, Etcd::new(&config.cluster, &etcd.endpoints, tls)?)
        }
        (None, Some(postgres)) => {
            let store = Postgres::new(&config.cluster, &postgres.hosts, postgres.account())?;
            execute_with(command, &config, store)
        }
        (None, None) => {
            Err(StartError::Config { path: path.clone(), source: ConfigError::NoStore })
        }
    }
}

fn execute_with(
    command: &Command,
    config: &Config,
    store: impl Surveyed + 'static,
) -> Result<(), StartError> {
    match command {
        Command::Run { .. } => serve(config, store),
        Command::Check { config: path } => checked(path, config, &store),
    }
}

fn checked(path: &Path, config: &Config, store: &impl Surveyed) -> Result<(), StartError> {
    for line in runtime()?.block_on(check::check(config, store))? {
        println!("{line}");
    }
    println!("{}: ok", path.display());
    Ok(())
}

fn serve<S: Surveyed + 'static>(config: &Config, store: S) -> Result<(), StartError> {
    let about = About::new(
        format!("{}, cluster \"{}\"", S::NAME, config.cluster),
        config.socket_dir.clone(),
    );
    // Before the first thread, so that all are confined.
    sandbox::confine(config);
    LocalSet::new().block_on(&runtime()?, async {
        let signal = |kind| signal(kind).map_err(StartError::system("can't await signals"));
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        if let Err(error) = sd_notify::notify(&[NotifyState::Ready]) {
            tracing::warn!("the service manager was not told of the start: {error}");
        }
        let link = Link::new(store, about);
        // A store that is badly set up still does most of its work, so this does not end the
        // program.
        let survey = async {
            link.answered().await;
            let survey = link.store().survey().await;
            for problem in survey.problems {
                tracing::error!("{problem}");
            }
            for risk in survey.risks {
                tracing::warn!("{risk}");
            }
            pending::<()>().await;
        };
        tokio::select! {
            () = Rc::clone(&link).run() => {}
            () = survey => {}
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        tracing::info!("stopped");
        Ok(())
    })
}

fn runtime() -> Result<Runtime, StartError> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(StartError::system("can't start the event loop"))
}
