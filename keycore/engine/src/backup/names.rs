//! The names of backups.

use keycore_store::Revision;
use keycore_wire::{ClusterId, UnixMillis};

const SUFFIX: &str = ".age";

/// Returns the file name of a backup. It begins with the cluster and the Unix time in milliseconds,
/// zero-padded so that names sort by time for 300 years.
pub(super) fn name(cluster: ClusterId, created_at: UnixMillis, revision: Revision) -> String {
    format!("{}{:013}-r{revision}{SUFFIX}", prefix(cluster), created_at.0)
}

/// Whether `name` is the file name of a backup.
pub(super) fn is_backup(name: &str) -> bool {
    name.starts_with("hsm-") && name.ends_with(SUFFIX)
}

/// Whether `name` is the file name of a backup of `cluster`.
pub(super) fn belongs_to(name: &str, cluster: ClusterId) -> bool {
    is_backup(name) && name.starts_with(&prefix(cluster))
}

fn prefix(cluster: ClusterId) -> String {
    format!("hsm-{}-", data_encoding::HEXLOWER.encode(&cluster.0[..4]))
}
