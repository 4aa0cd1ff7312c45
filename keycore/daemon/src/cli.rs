//! The command line, which selects the role of this process: supervisor, check or replica.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use crate::admin_reset::ResetAdmin;
use crate::batch_library::{self, LoadError};
use crate::config::{Config, Snapshot};
use crate::exit::StartError;
use crate::heartbeat::SILENT_SUPERVISOR;
use crate::store_command::StoreCommand;
use crate::unseal::CredentialSource;
use crate::{backups, check, old_keys, replica, supervisor};

/// The HSM engine: stores private keys and uses them on behalf of authorized clients.
///
/// Exit status: 0 after a clean shutdown, 64 if the configuration is invalid, 70 if the engine
/// can't start or can't continue.
#[derive(Debug, Parser)]
#[command(name = "hsm-engine", version)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start the replicas and keep them running until SIGTERM or SIGINT.
    Run {
        /// Configuration file (TOML).
        #[arg(long, value_name = "FILE", default_value = Config::DEFAULT_PATH)]
        config: PathBuf,
        /// Stop when standard input is closed. A parent process can keep the other end of a pipe,
        /// so that the engine also stops if the parent dies.
        #[arg(long)]
        exit_with_stdin: bool,
    },
    /// Check a configuration file and what it refers to: directories, unseal secret, store, audit
    /// logs, addresses, sandbox. Changes nothing.
    ///
    /// Everything that would prevent the engine from starting is reported as an error. If root runs
    /// this, it checks as the owner of state-dir, because the engine runs as that user.
    Check {
        /// Configuration file (TOML).
        #[arg(long, value_name = "FILE", default_value = Config::DEFAULT_PATH)]
        config: PathBuf,
        /// Read the service manager's unseal credential from standard input.
        #[arg(long, hide = true)]
        credential_on_stdin: bool,
    },
    /// Make the running engines use the configuration file, one after the other, and wait until
    /// they do.
    ///
    /// Fails if the configuration is rejected. The engines then keep the previous one.
    Reload {
        /// Configuration file (TOML), to find the engines. They read the file that they were
        /// started with.
        #[arg(long, value_name = "FILE", default_value = Config::DEFAULT_PATH)]
        config: PathBuf,
    },
    /// Share the store with other machines through hsm-store-link.
    ///
    /// The engines must be running, because they carry out the command. When run as root, it
    /// switches to the owner of state-dir.
    #[command(subcommand)]
    Store(StoreCommand),
    /// Set an admin's forgotten password, with the unseal secret or the custodians' shares.
    ///
    /// This also unlocks the account and ends its sessions. The engines must be running and
    /// unsealed, because they carry out the command and record it in the audit log. When run as
    /// root, it switches to the owner of state-dir.
    ResetAdmin(ResetAdmin),
    #[command(flatten)]
    Manual(keycore_service::manual::Manual),
    /// Run one replica. The supervisor starts it, and it exits when its standard input is closed.
    #[command(hide = true)]
    Replica {
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        #[arg(long, value_name = "N")]
        index: u16,
        /// Other replicas are already serving: verify the audit log in the background.
        #[arg(long = "give-way")]
        others_serving: bool,
    },
    /// Access the backup directory for a replica, which starts this process.
    #[command(hide = true)]
    BackupHelper {
        #[arg(long)]
        unconfined: bool,
        directory: PathBuf,
    },
    /// Load and test the library for batches, for a replica, which starts this process.
    #[command(hide = true)]
    TryBatchLibrary,
}

/// Runs the command to completion. Errors are logged, or printed if logging is not set up yet.
pub fn run(cli: &Cli) -> ExitCode {
    let outcome = match &cli.command {
        Command::Run { config, exit_with_stdin } => run_supervisor(config, *exit_with_stdin),
        Command::Check { config, credential_on_stdin } => {
            match check::rerun_check_as_owner(config) {
                Some(status) => return status,
                None => run_check(config, *credential_on_stdin),
            }
        }
        Command::Reload { config } => match check::rerun_as_owner(config) {
            Some(status) => return status,
            None => with_config(config, |loaded| {
                supervisor::request_reload(&loaded)?;
                println!("all engines use the configuration");
                Ok(())
            }),
        },
        Command::Store(command) => match check::rerun_as_owner(command.config()) {
            Some(status) => return status,
            None => with_config(command.config(), |loaded| command.run(&loaded)),
        },
        Command::BackupHelper { unconfined, directory } => {
            backups::helper::run(directory.clone(), *unconfined)
        }
        Command::TryBatchLibrary => return batch_library::run_trial(),
        Command::ResetAdmin(command) => with_config(&command.config, |loaded| command.run(&loaded)),
        Command::Manual(manual) => return manual.run::<Cli>(),
        Command::Replica { config, index, others_serving } => with_config(config, |loaded| {
            keycore_service::log::init(&loaded.log, loaded.log_format);
            keycore_service::log::start_queueing();
            replica::run(&loaded, *index, *others_serving)
        }),
    };
    let code = match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // If the log filter hides errors, standard error is the only place to report the
            // failure.
            if tracing::dispatcher::has_been_set() && tracing::enabled!(tracing::Level::ERROR) {
                tracing::error!("{error}");
            } else {
                keycore_service::log::print_error(format_args!("hsm-engine: {error}"));
            }
            ExitCode::from(error.exit_code())
        }
    };
    keycore_service::log::flush();
    code
}

fn run_supervisor(path: &Path, exit_with_stdin: bool) -> Result<(), StartError> {
    let snapshot = Snapshot::load(path)?;
    keycore_service::log::init(&snapshot.config.log, snapshot.config.log_format);
    keycore_service::log::start_writer();
    supervisor::run(snapshot, exit_with_stdin)
}

fn run_check(path: &Path, credential_on_stdin: bool) -> Result<(), StartError> {
    let config = Snapshot::inherited(path)?;
    let credential = if credential_on_stdin {
        CredentialSource::from_stdin(path)
    } else {
        CredentialSource::open(path)
    };
    // The supervisor knows already, and must not wait.
    if !Snapshot::is_inherited() {
        check::replica_warnings(&config).for_each(|warning| println!("warning: {warning}"));
        if supervisor::is_silent(&config) {
            println!("warning: {SILENT_SUPERVISOR}");
        }
        for note in old_keys::notes(&config, path) {
            println!("note: {note}");
        }
        let library = batch_library::load();
        let level =
            if library.as_ref().is_err_and(LoadError::is_fault) { "warning" } else { "note" };
        println!("{level}: {}", batch_library::describe(&library));
    }
    for warning in check::sizing_warnings(&config) {
        println!("warning: {warning}");
    }
    if let Some(warning) = check::backup_warning(&config) {
        println!("warning: {warning}");
    }
    if let Some(warning) = config.backup.recipient_warning() {
        println!("warning: {warning}");
    }
    for note in check::check(&config, credential)? {
        println!("note: {note}");
    }
    println!("{}: ok", path.display());
    Ok(())
}

fn with_config(
    path: &Path,
    command: impl FnOnce(Config) -> Result<(), StartError>,
) -> Result<(), StartError> {
    command(Snapshot::inherited(path)?)
}
