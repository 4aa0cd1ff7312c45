//! What a replica says about its link, for `hsm-engine store status`.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::follower::Finding;
use super::{StoreLink, request};
use crate::config::Config;
use crate::directory::read_pid;

/// A replica is in contact if its copy was current this recently.
const IN_CONTACT: Duration = Duration::from_secs(2);

/// The state of one replica's link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OfReplica {
    /// The process that wrote it.
    pub(crate) pid: u32,
    /// The shared store, in the words of `hsm-store-link`; `None` if none is connected.
    pub(crate) store: Option<String>,
    /// Why the shared store is out of reach.
    pub(crate) unreachable: Option<String>,
    /// Why nothing can be changed although the shared store answers.
    pub(crate) trouble: Option<String>,
    /// The shared store has gone another way than this machine.
    pub(crate) parted: bool,
    #[serde(default)]
    pub(crate) in_contact: bool,
    /// It has had no contact within `stale-for`, and uses no key.
    #[serde(default)]
    pub(crate) is_stale: bool,
    /// Why the shared store rejects writes, or the machine's copy can't be updated.
    pub(crate) failure: Option<String>,
    #[serde(default)]
    pub(crate) warnings: Vec<String>,
}

impl StoreLink {
    pub(super) fn status(&self) -> OfReplica {
        let state = self.state();
        let is_connected = state.connection.is_some();
        let age = state.contact.map(|contact| self.0.clock.mono().saturating_sub(contact));
        OfReplica {
            pid: std::process::id(),
            store: is_connected.then(|| state.store.clone()),
            unreachable: state.unreachable.clone(),
            trouble: state.trouble.clone(),
            parted: state.finding == Some(Finding::Parted),
            in_contact: age.is_some_and(|age| age < IN_CONTACT),
            is_stale: age.is_none_or(|age| age >= self.0.introduction.stale_for),
            failure: state.failure(),
            warnings: state.warnings().collect(),
        }
    }
}

/// Where replica `index` writes it.
pub(super) fn path(config: &Config, index: u16) -> PathBuf {
    config.socket_dir.join(format!("link-{index}.json"))
}

pub(super) fn write(config: &Config, index: u16, status: &OfReplica) -> io::Result<()> {
    request::write(&path(config, index), status)
}

/// What the replicas that run say.
pub(crate) fn of_all(config: &Config) -> Vec<OfReplica> {
    let runs = |index, status: &OfReplica| read_pid(&config.pid_path(index)) == Some(status.pid);
    (0..config.replicas)
        .filter_map(|index| {
            request::read::<OfReplica>(&path(config, index)).filter(|status| runs(index, status))
        })
        .collect()
}
