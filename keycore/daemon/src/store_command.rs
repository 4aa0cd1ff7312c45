//! `hsm-engine store`: has the running engines share their store with other machines.

use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand};
use keycore_store::Standing;
use serde_json::json;

use crate::config::Config;
use crate::directory::Lock;
use crate::exit::StartError;
use crate::link::wish::{Progress, Want, Wish, Wishes};
use crate::link::{self, StoreLink, status};
use crate::replica::store_path;

/// How often to look what the engines have said.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// An engine that knows of wishes takes one within this time.
const TAKEN: Duration = Duration::from_secs(10);
/// Engines that are started anew are back within this time.
const RESTARTED: Duration = Duration::from_secs(60);
/// The last contact is noted this often, with some time to spare.
const IN_CONTACT_SECS: u64 = 10;

#[derive(Debug, Args)]
pub(crate) struct ConfigFile {
    /// Configuration file of the engines (TOML).
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

/// What `hsm-engine store` does.
#[derive(Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// Make this machine's store the one that all machines share.
    ///
    /// The first machine of a cluster does this, and any machine after the shared store was lost
    /// altogether. Keys can be used meanwhile; changes are refused until it has ended.
    Publish {
        #[command(flatten)]
        file: ConfigFile,
    },
    /// Add this machine, whose store must be empty, to the cluster of the shared store.
    Join {
        #[command(flatten)]
        file: ConfigFile,
    },
    /// Take this machine out of the cluster. Its store is empty then.
    Leave {
        #[command(flatten)]
        file: ConfigFile,
        /// Keep the records, and remove them from the shared store: for the last machine, which has
        /// a store of its own again.
        #[arg(long)]
        last: bool,
    },
    /// Give up what only this machine has, after the shared store has gone another way. Lists that,
    /// and asks.
    Follow {
        #[command(flatten)]
        file: ConfigFile,
        /// Don't ask.
        #[arg(long)]
        yes: bool,
    },
    /// Show whether the store is shared, how far this machine's copy is, and what is in the way.
    Status {
        #[command(flatten)]
        file: ConfigFile,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
}

impl StoreCommand {
    /// The configuration file.
    pub(crate) fn config(&self) -> &Path {
        let (Self::Publish { file }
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
            Self::Publish { .. } => fulfil(config, Want::Publish)?,
            Self::Join { .. } => fulfil(config, Want::Join)?,
            Self::Leave { last, .. } => fulfil(config, Want::Leave { last: *last })?,
            Self::Follow { yes, .. } => follow(config, *yes)?,
            Self::Status { json, .. } => status(config, *json)?,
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
        print!("{found}\nGive them up, and take over the shared store's records? [y/N] ");
        let mut answer = String::new();
        let asked = io::stdout().flush().and_then(|()| io::stdin().read_line(&mut answer));
        if asked.is_err() || !matches!(answer.trim(), "y" | "Y" | "yes") {
            return Err(StartError::Unfulfilled("nothing was given up".to_owned()));
        }
    }
    fulfil(config, Want::Follow { confirmed: true })
}

/// Has an engine fulfil a wish, shows its progress, and returns the last word.
fn fulfil(config: &Config, want: Want) -> Result<String, StartError> {
    let wishes = Wishes::of(&config.state_dir);
    let only_one = Lock::try_take(&wishes.lock_path())?;
    let Some(_only_one) = only_one else {
        return Err(unfulfilled("another `hsm-engine store` is at work"));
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
                    "the engines do not know of [cluster] yet: systemctl reload hsm-engine",
                ));
            }
        }
        if engines_run(config) {
            if said.is_some() {
                heard = Instant::now();
            }
        } else if heard.elapsed() >= RESTARTED {
            return Err(unfulfilled(
                "the engines have ended, and their log says why; start them, and repeat this",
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
    (0..config.replicas).any(|index| {
        let pid = std::fs::read_to_string(config.pid_path(index)).unwrap_or_default();
        let pid = pid.trim();
        !pid.is_empty() && Path::new("/proc").join(pid).exists()
    })
}

fn is_copying(config: &Config) -> Result<bool, StartError> {
    Lock::try_take(&link::lock_path(config)).map(|lock| lock.is_none())
}

/// Describes what the store is to this machine.
fn status(config: &Config, as_json: bool) -> Result<String, StartError> {
    let found = match store_path(config).exists() {
        true => StoreLink::look(config)?,
        false => (Standing::Own { revision: keycore_store::Revision(0) }, None),
    };
    let (standing, contact) = found;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let since = contact.map(|at| u64::try_from(now).unwrap_or(u64::MAX).saturating_sub(at) / 1000);
    let replicas = status::of_all(config);
    let machine = link::machine(&standing).map(|(machine, _)| machine);
    let (word, revision) = match standing {
        Standing::Own { revision } => ("own", Some(revision.0)),
        Standing::Publishing { head, .. } => ("publishing", Some(head.revision.0)),
        Standing::Joining { .. } => ("joining", None),
        Standing::Shared { head, .. } => ("shared", Some(head.revision.0)),
    };
    let store = replicas.iter().find_map(|replica| replica.store.clone());
    let unreachable = replicas.iter().find_map(|replica| replica.unreachable.clone());
    let trouble = replicas.iter().find_map(|replica| replica.trouble.clone());
    if as_json {
        let parted = replicas.iter().any(|replica| replica.parted);
        return Ok(json!({
            "standing": word,
            "revision": revision,
            "machine": machine,
            "last_contact_secs": since,
            "engines": replicas.len(),
            "store": store,
            "unreachable": unreachable,
            "trouble": trouble,
            "parted": parted,
        })
        .to_string());
    }
    let (revision, machine) = (revision.unwrap_or(0), machine.unwrap_or(0));
    let mut lines = vec![match standing {
        Standing::Own { .. } => "The store is this machine's own.".to_owned(),
        Standing::Publishing { .. } => "The store is being published.".to_owned(),
        Standing::Joining { .. } => {
            format!("This is machine {machine}, and the shared store's records are being copied.")
        }
        Standing::Shared { .. } => {
            format!("The store is shared. This is machine {machine}; it has change {revision}.")
        }
    }];
    lines.push(match (&store, replicas.len()) {
        (_, 0) => "No engine runs here.".to_owned(),
        (Some(store), _) => format!("hsm-store-link is connected: {store}."),
        (None, _) => "No hsm-store-link is connected.".to_owned(),
    });
    if let Standing::Shared { .. } = standing {
        lines.push(match since {
            Some(since) if since <= IN_CONTACT_SECS => "It is in contact.".to_owned(),
            Some(since) => {
                let since = keycore_files::duration_text(Duration::from_secs(since));
                format!("Its last contact with the shared store was {since} ago.")
            }
            None => "It was never in contact with the shared store.".to_owned(),
        });
    }
    lines.extend(unreachable.map(|why| format!("The shared store is out of reach: {why}.")));
    lines.extend(trouble.map(|why| format!("Nothing can be changed: {why}.")));
    Ok(lines.join("\n"))
}
