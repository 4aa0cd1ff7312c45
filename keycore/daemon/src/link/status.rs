//! A replica's replication status, for `hsm-engine store status`.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::follower::SyncStatus;
use super::{StoreLink, json_file};
use crate::config::Config;
use crate::directory::read_pid;

/// A replica counts as in contact if the local copy was up to date within this time.
const MAX_CONTACT_AGE: Duration = Duration::from_secs(2);

/// The state of one replica's link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplicaStatus {
    /// The id of the process that wrote the status.
    pub(crate) pid: u32,
    /// The link's description of the shared store; `None` if no link is connected.
    pub(crate) store: Option<String>,
    /// Why the shared store is unreachable.
    pub(crate) unreachable: Option<String>,
    /// Why writes are refused although the shared store is reachable.
    #[serde(rename = "trouble")]
    pub(crate) problem: Option<String>,
    /// Whether the shared store and this machine have diverged.
    #[serde(rename = "parted")]
    pub(crate) diverged: bool,
    #[serde(default)]
    pub(crate) in_contact: bool,
    /// Whether the last contact is older than `stale-for`, so that no key can be used.
    #[serde(default)]
    pub(crate) is_stale: bool,
    /// Why the shared store rejects writes, or the machine's copy can't be updated.
    pub(crate) failure: Option<String>,
    #[serde(default)]
    pub(crate) warnings: Vec<String>,
    /// Whether the shared store is reachable, and reports that it has no cluster.
    #[serde(default)]
    pub(crate) has_no_cluster: bool,
}

impl StoreLink {
    pub(super) fn status(&self) -> ReplicaStatus {
        let state = self.state();
        let is_connected = state.connection.is_some();
        let age = state.contact.map(|contact| self.0.clock.mono().saturating_sub(contact));
        ReplicaStatus {
            pid: std::process::id(),
            store: is_connected.then(|| state.store_description.clone()),
            unreachable: state.unreachable.clone(),
            problem: state.problem.clone(),
            diverged: state.sync_status == Some(SyncStatus::Diverged),
            in_contact: state.unreachable.is_none() && age.is_some_and(|age| age < MAX_CONTACT_AGE),
            is_stale: age.is_none_or(|age| age >= self.0.info.stale_for),
            failure: state.failure(self.0.clock.mono()),
            warnings: state.warnings().collect(),
            has_no_cluster: matches!(state.shared_head, Some(None))
                && !state.condition.is_settling
                && state.reachable(self.0.clock.mono()).is_some(),
        }
    }
}

/// Returns the path of the status file of replica `index`.
pub(super) fn path(config: &Config, index: u16) -> PathBuf {
    config.socket_dir.join(format!("link-{index}.json"))
}

pub(super) fn write(config: &Config, index: u16, status: &ReplicaStatus) -> io::Result<()> {
    json_file::write(&path(config, index), status)
}

/// Reads the statuses of all running replicas.
pub(crate) fn read_all(config: &Config) -> Vec<ReplicaStatus> {
    let is_running =
        |index, status: &ReplicaStatus| read_pid(&config.pid_path(index)) == Some(status.pid);
    (0..config.replicas)
        .filter_map(|index| {
            json_file::read::<ReplicaStatus>(&path(config, index))
                .filter(|status| is_running(index, status))
        })
        .collect()
}
