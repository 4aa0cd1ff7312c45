//! Tracks the other machines, to detect a link that is connected to the wrong shared store.
//!
//! A store that is empty, old or new to this machine may be a wrong address or a copy, while the
//! others still use the original. Writing to it would split the cluster. So a machine remembers
//! its peers, and uses such a store only once all of them have appeared in it.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use keycore_link::{CommitId, Condition, Machine, ObservedMachine, Revision};
use serde::{Deserialize, Serialize};

use super::json_file;

/// The shared store and the set of machines at this machine's last contact.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Membership {
    /// The store's [`Condition::identity`].
    pub(super) store: String,
    machines: Vec<Peer>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Peer {
    number: u16,
    mark: CommitId,
    name: String,
}

/// The state of the other machines, according to their entries in the store that the link reaches.
#[derive(Debug, Clone, Default)]
pub(super) struct Peers {
    /// Whether the store differs from the one that this machine has accepted.
    pub(super) is_other_store: bool,
    /// Known machines that don't use this store.
    pub(super) absent: Vec<Peer>,
    /// The machine with the most changes, if it has more than this one.
    pub(super) newer: Option<Peer>,
}

impl Membership {
    pub(super) fn path(state_dir: &Path) -> PathBuf {
        state_dir.join("membership.json")
    }

    pub(super) fn new<'a>(
        store: &str,
        machines: impl Iterator<Item = &'a ObservedMachine>,
    ) -> Self {
        let machines = machines.map(|status| &status.machine).filter(|machine| !machine.has_left());
        Self { store: store.to_owned(), machines: machines.map(Peer::from).collect() }
    }

    pub(super) fn read(path: &Path) -> Option<Self> {
        json_file::read(path)
    }

    pub(super) fn write(&self, path: &Path) -> io::Result<()> {
        json_file::write(path, self)
    }

    /// Forgets the store and the machines, for a machine that enters or leaves a cluster.
    pub(super) fn remove(state_dir: &Path) -> io::Result<()> {
        match std::fs::remove_file(Self::path(state_dir)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

impl Peers {
    /// Evaluates the store's entries for machine `own_number`, whose copy ends at `revision`.
    pub(super) fn new(
        membership: Option<&Membership>,
        (own_number, revision): (u16, Revision),
        machines: &[ObservedMachine],
        condition: &Condition,
    ) -> Self {
        let entries = || machines.iter().map(|status| &status.machine);
        let is_present = |machine: &Machine| condition.present.contains(&machine.number);
        let is_accounted_for = |peer: &Peer| {
            peer.number == own_number
                || entries()
                    .any(|entry| entry.mark == peer.mark && (is_present(entry) || entry.has_left()))
        };
        let known = membership.iter().flat_map(|membership| &membership.machines);
        let newest = entries()
            .filter(|machine| machine.number != own_number && is_present(machine))
            .max_by_key(|machine| machine.applied);
        Self {
            is_other_store: membership
                .is_some_and(|membership| membership.store != condition.identity),
            absent: known.filter(|peer| !is_accounted_for(peer)).cloned().collect(),
            newer: newest.filter(|machine| machine.applied > revision).map(Peer::from),
        }
    }

    /// Names the absent machines; `None` if there are none.
    pub(super) fn describe_absent(&self) -> Option<String> {
        let first = self.absent.first()?;
        Some(match self.absent.len() - 1 {
            0 => format!("{first} does not use it"),
            more => format!("{first} and {more} more don't use it"),
        })
    }
}

impl From<&Machine> for Peer {
    fn from(machine: &Machine) -> Self {
        // Anyone who can write to the store controls the name.
        let name = machine.name.chars().filter(char::is_ascii_graphic).take(64).collect();
        Self { number: machine.number, mark: machine.mark, name }
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "machine {} ({})", self.number, self.name)
    }
}
