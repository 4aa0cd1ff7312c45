//! Explains why a machine can't use a reachable shared store, and suggests a safe next step.
//!
//! These texts also appear in refusals, which are truncated to 256 bytes.

use keycore_link::Condition;

use super::follower::SyncStatus;
use super::peers::Peers;

/// Returns the problem, if there is one.
pub(super) fn diagnose(
    sync_status: SyncStatus,
    peers: &Peers,
    condition: &Condition,
) -> Option<String> {
    if let Some(restorer) = peers.restorer(sync_status) {
        return Some(format!(
            "{restorer} has restored a backup into the shared store; undo the change to link.toml \
             here, or reset this machine: see \"Restore a backup\" in docs/machines.md"
        ));
    }
    let problem = match sync_status {
        SyncStatus::NotShared => return None,
        SyncStatus::ClusterMissing => "the shared store has lost this cluster",
        SyncStatus::Older => "the shared store is older than this machine",
        _ if peers.is_other_store => "the link reaches a different shared store than before",
        SyncStatus::Diverged => {
            return Some(
                "this machine and the shared store have diverged, and each has changes that the \
                 other lacks; `hsm-engine store follow` lists this machine's and asks before \
                 discarding them"
                    .to_owned(),
            );
        }
        SyncStatus::Forged => {
            return Some(
                "the shared store has a change that no engine of this cluster made; find out who \
                 writes to it"
                    .to_owned(),
            );
        }
        SyncStatus::Complete if condition.is_outdated && peers.newer.is_some() => {
            "the shared store is outdated"
        }
        _ => return None,
    };
    let needs_publishing = matches!(sync_status, SyncStatus::ClusterMissing | SyncStatus::Older);
    let absent = peers.describe_absent().filter(|_| needs_publishing || peers.is_other_store);
    let advice = if condition.is_settling {
        "waiting for the other machines".to_owned()
    } else if let Some(absent) = absent {
        format!(
            "{absent}: check link.toml here and the link there; if it is down, see \
             `hsm-engine store accept --help`"
        )
    } else if let Some(newer) = &peers.newer {
        format!("{newer} has the latest changes: see `hsm-engine store status` there")
    } else if sync_status == SyncStatus::Older {
        "`hsm-engine store publish --replace` overwrites it with this machine's records".to_owned()
    } else {
        "`hsm-engine store publish` fills it again from this machine".to_owned()
    };
    Some(format!("{problem}; {advice}"))
}
