//! `hsm-engine store`: asks the running engines to share their store with other machines.

use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand};

use crate::config::Config;
use crate::directory::{Lock, read_pid};
use crate::exit::StartError;
use crate::link::request::{Progress, RequestFiles, StoreAction, StoreRequest};
use crate::{link, store_status};

/// How often to poll for the engines' report.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// An engine that has loaded `[cluster]` picks up a request within this time.
const PICKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Restarting engines are back within this time.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct ConfigFile {
    /// Configuration file of the engines (TOML).
    #[arg(long, value_name = "FILE", default_value = Config::DEFAULT_PATH)]
    config: PathBuf,
}

/// The subcommands of `hsm-engine store`.
#[derive(Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// Publish this machine's store as the cluster's shared store.
    ///
    /// Run this on the first machine of a cluster, or on any machine if the shared store was lost
    /// completely. Keys remain usable; changes are refused until publishing finishes.
    Publish {
        #[command(flatten)]
        file: ConfigFile,
        /// Overwrite a shared store that is older than this machine, incomplete or diverged.
        /// Changes that only the shared store has are discarded.
        #[arg(long)]
        replace: bool,
    },
    /// Use an empty, restored or new shared store although other machines have not appeared in it.
    ///
    /// A major upgrade of PostgreSQL also makes a store new.
    ///
    /// Only do this if those machines are down. If one still uses the previous store, the cluster
    /// splits. Changes that only they have will be missing until you choose a side.
    Accept {
        #[command(flatten)]
        file: ConfigFile,
    },
    /// Add this machine, whose store must be empty, to the cluster of the shared store.
    Join {
        #[command(flatten)]
        file: ConfigFile,
    },
    /// Remove this machine from the cluster and empty its store.
    Leave {
        #[command(flatten)]
        file: ConfigFile,
        /// Keep the records, and remove them from the shared store. Use this on the last machine,
        /// to make its store standalone again.
        #[arg(long)]
        last: bool,
    },
    /// Discard the changes that only this machine has, after it has diverged from the shared store.
    /// Lists them and asks for confirmation.
    Follow {
        #[command(flatten)]
        file: ConfigFile,
        /// List the changes, but don't ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Show whether the store is shared, the revision of this machine's copy, and any problems.
    ///
    /// Exits with 69 if the running engines can't reach the shared store or write to it.
    Status {
        #[command(flatten)]
        file: ConfigFile,
        /// Print JSON, and exit with 0 in any state: see the field `healthy`.
        #[arg(long)]
        json: bool,
    },
}

impl StoreCommand {
    /// The configuration file.
    pub(crate) fn config(&self) -> &Path {
        let (Self::Publish { file, .. }
        | Self::Accept { file }
        | Self::Join { file }
        | Self::Leave { file, .. }
        | Self::Follow { file, .. }
        | Self::Status { file, .. }) = self;
        &file.config
    }

    /// Runs the command.
    ///
    /// # Errors
    ///
    /// If the configuration has no `[cluster]`, no engine is running, or the request fails.
    pub(crate) fn run(&self, config: &Config) -> Result<(), StartError> {
        if config.cluster.is_none() {
            return Err(StartError::NoCluster { path: self.config().to_owned() });
        }
        // Root would follow symlinks that the engines' user has planted there.
        if let Ok(state) = std::fs::metadata(&config.state_dir)
            && state.uid() != rustix::process::geteuid().as_raw()
        {
            let path = config.state_dir.display();
            let owner = state.uid();
            return Err(command_error(&format!(
                "{path} belongs to user {owner}: run this as that user"
            )));
        }
        let Completion { message, .. } = match self {
            Self::Publish { replace: false, .. } => execute(config, StoreAction::Publish)?,
            Self::Publish { replace: true, .. } => execute(config, StoreAction::Replace)?,
            Self::Accept { .. } => execute(config, StoreAction::Accept)?,
            Self::Join { .. } => execute(config, StoreAction::Join)?,
            Self::Leave { last, .. } => execute(config, StoreAction::Leave { last: *last })?,
            Self::Follow { yes, .. } => follow(config, *yes)?,
            Self::Status { json, .. } => return store_status::print(config, *json),
        };
        // Standard output may be closed.
        let _ignored = writeln!(io::stdout(), "{message}");
        Ok(())
    }
}

/// The result of a successful request.
struct Completion {
    message: String,
    /// Whether `message` only lists what the confirmed request would discard.
    needs_confirmation: bool,
}

fn follow(config: &Config, yes: bool) -> Result<Completion, StartError> {
    let listing = execute(config, StoreAction::Follow { confirmed: false })?;
    if !listing.needs_confirmation {
        return Ok(listing);
    }
    // Standard output may be closed.
    let _ignored = writeln!(io::stdout(), "{}", listing.message);
    if !yes {
        print!("Discard them, and use the shared store's records? [y/N] ");
        let mut answer = String::new();
        let read = io::stdout().flush().and_then(|()| io::stdin().read_line(&mut answer));
        if read.is_err() || !matches!(answer.trim(), "y" | "Y" | "yes") {
            return Err(StartError::CommandFailed("nothing was discarded".to_owned()));
        }
    }
    execute(config, StoreAction::Follow { confirmed: true })
}

/// Submits a request to the engines, prints its progress, and returns the result.
fn execute(config: &Config, action: StoreAction) -> Result<Completion, StartError> {
    let requests = RequestFiles::new(&config.state_dir);
    let lock = Lock::try_acquire(&requests.lock_path())?;
    let Some(_lock) = lock else {
        return Err(command_error("another `hsm-engine store` command is running"));
    };
    if !any_engine_running(config) {
        return Err(command_error("no engine runs here with this configuration: start hsm-engine"));
    }
    requests.clear();
    let number = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    // JSON's numbers are exact up to 2^53.
    let number = (number & ((1 << 53) - 1)) as u64;
    requests
        .submit(&StoreRequest { number, action })
        .map_err(StartError::io("write to", &config.state_dir))?;
    let mut last_progress = None;
    let mut last_activity = Instant::now();
    loop {
        match requests.outcome().filter(|outcome| outcome.number == number) {
            Some(outcome) => match outcome.progress {
                Progress::Done(message) => {
                    requests.clear();
                    return Ok(Completion { message, needs_confirmation: false });
                }
                Progress::Unconfirmed(message) => {
                    requests.clear();
                    return Ok(Completion { message, needs_confirmation: true });
                }
                Progress::Failed(reason) => {
                    requests.clear();
                    return Err(StartError::CommandFailed(reason));
                }
                Progress::Working(progress) if last_progress.as_ref() != Some(&progress) => {
                    eprintln!("{progress}");
                    last_progress = Some(progress);
                }
                Progress::Working(_) => {}
            },
            // A replica that is copying the shared store's records picks up the request afterwards.
            None if last_activity.elapsed() < PICKUP_TIMEOUT || is_copying(config)? => {}
            None => {
                requests.clear();
                return Err(command_error(
                    "the engines have not loaded [cluster] yet: systemctl reload hsm-engine",
                ));
            }
        }
        if any_engine_running(config) {
            if last_progress.is_some() {
                last_activity = Instant::now();
            }
        } else if last_activity.elapsed() >= RESTART_TIMEOUT {
            return Err(command_error(
                "the engines have exited (see their log); start them and run this command again",
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn command_error(reason: &str) -> StartError {
    StartError::CommandFailed(reason.to_owned())
}

/// Whether any replica runs.
fn any_engine_running(config: &Config) -> bool {
    (0..config.replicas)
        .filter_map(|index| read_pid(&config.pid_path(index)))
        .any(|pid| Path::new(&format!("/proc/{pid}")).exists())
}

/// Whether a replica holds the lock for copying records from or to the shared store.
fn is_copying(config: &Config) -> Result<bool, StartError> {
    Lock::try_acquire(&link::lock_path(config)).map(|lock| lock.is_none())
}
