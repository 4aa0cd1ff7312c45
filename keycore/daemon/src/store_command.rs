//! `hsm-engine store`: has the running engines share their store with other machines.

use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand};

use crate::config::Config;
use crate::directory::{Lock, read_pid};
use crate::exit::StartError;
use crate::link::request::{Progress, Want, Wish, Wishes};
use crate::{link, store_status};

/// How often to look what the engines have said.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// An engine that knows of wishes takes one within this time.
const TAKEN: Duration = Duration::from_secs(10);
/// Engines that are started anew are back within this time.
const RESTARTED: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct ConfigFile {
    /// Configuration file of the engines (TOML).
    #[arg(long, value_name = "FILE")]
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
        /// Don't ask for confirmation.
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
    /// If the configuration has no `[cluster]`, no engine runs, or the wish can't be fulfilled.
    pub(crate) fn run(&self, config: &Config) -> Result<(), StartError> {
        if config.cluster.is_none() {
            return Err(StartError::NoCluster { path: self.config().to_owned() });
        }
        // Root would follow links that the engines' user has put there.
        if let Ok(state) = std::fs::metadata(&config.state_dir)
            && state.uid() != rustix::process::geteuid().as_raw()
        {
            let (path, owner) = (config.state_dir.display(), state.uid());
            return Err(unfulfilled(&format!(
                "{path} belongs to user {owner}: run this as that user"
            )));
        }
        let said = match self {
            Self::Publish { replace: false, .. } => fulfil(config, Want::Publish)?,
            Self::Publish { replace: true, .. } => fulfil(config, Want::Replace)?,
            Self::Accept { .. } => fulfil(config, Want::Accept)?,
            Self::Join { .. } => fulfil(config, Want::Join)?,
            Self::Leave { last, .. } => fulfil(config, Want::Leave { last: *last })?,
            Self::Follow { yes, .. } => follow(config, *yes)?,
            Self::Status { json, .. } => return store_status::print(config, *json),
        };
        // Whoever has closed standard output wants to know nothing more.
        let _nobody_listens = writeln!(io::stdout(), "{said}");
        Ok(())
    }
}

fn follow(config: &Config, yes: bool) -> Result<String, StartError> {
    if !yes {
        let found = fulfil(config, Want::Follow { confirmed: false })?;
        if !found.contains('\n') {
            return Ok(found);
        }
        print!("{found}\nDiscard them, and use the shared store's records? [y/N] ");
        let mut answer = String::new();
        let asked = io::stdout().flush().and_then(|()| io::stdin().read_line(&mut answer));
        if asked.is_err() || !matches!(answer.trim(), "y" | "Y" | "yes") {
            return Err(StartError::Unfulfilled("nothing was discarded".to_owned()));
        }
    }
    fulfil(config, Want::Follow { confirmed: true })
}

/// Has an engine fulfil a wish, shows its progress, and returns the last word.
fn fulfil(config: &Config, want: Want) -> Result<String, StartError> {
    let wishes = Wishes::of(&config.state_dir);
    let only_one = Lock::try_take(&wishes.lock_path())?;
    let Some(_only_one) = only_one else {
        return Err(unfulfilled("another `hsm-engine store` command is running"));
    };
    if !engines_run(config) {
        return Err(unfulfilled("no engine runs here with this configuration: start hsm-engine"));
    }
    wishes.clear();
    let number = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    // JSON's numbers are exact up to 2^53.
    let number = (number & ((1 << 53) - 1)) as u64;
    wishes.make(&Wish { number, want }).map_err(StartError::at("write to", &config.state_dir))?;
    let (mut said, mut heard) = (None, Instant::now());
    loop {
        match wishes.outcome().filter(|outcome| outcome.number == number) {
            Some(outcome) => match outcome.progress {
                Progress::Done(done) => {
                    wishes.clear();
                    return Ok(done);
                }
                Progress::Failed(why) => {
                    wishes.clear();
                    return Err(StartError::Unfulfilled(why));
                }
                Progress::Working(progress) if said.as_ref() != Some(&progress) => {
                    eprintln!("{progress}");
                    said = Some(progress);
                }
                Progress::Working(_) => {}
            },
            // Whoever copies at the moment takes the wish afterwards.
            None if heard.elapsed() < TAKEN || is_copying(config)? => {}
            None => {
                wishes.clear();
                return Err(unfulfilled(
                    "the engines have not loaded [cluster] yet: systemctl reload hsm-engine",
                ));
            }
        }
        if engines_run(config) {
            if said.is_some() {
                heard = Instant::now();
            }
        } else if heard.elapsed() >= RESTARTED {
            return Err(unfulfilled(
                "the engines have exited (see their log); start them and run this command again",
            ));
        }
        std::thread::sleep(LOOK_EVERY);
    }
}

fn unfulfilled(why: &str) -> StartError {
    StartError::Unfulfilled(why.to_owned())
}

/// Whether any replica runs.
fn engines_run(config: &Config) -> bool {
    (0..config.replicas)
        .filter_map(|index| read_pid(&config.pid_path(index)))
        .any(|pid| Path::new(&format!("/proc/{pid}")).exists())
}

fn is_copying(config: &Config) -> Result<bool, StartError> {
    Lock::try_take(&link::lock_path(config)).map(|lock| lock.is_none())
}
