//! The offline verifier, which needs only the log files.

#[cfg(test)]
mod tampering_tests;
#[cfg(test)]
mod tests;

use core::ops::RangeInclusive;
use std::path::Path;

use keycore_wire::AuditAnchor;

use crate::file;
use crate::pairing::Pairing;
use crate::reader::{Reader, Trust};
use crate::record::Record;
use crate::report::{ReplicaReport, Report, VerifyError, Violation};

/// Verifies every record of all replicas' logs under `dir`. Engines may be writing meanwhile.
///
/// # Errors
///
/// [`VerifyError`] for the first violation.
pub fn verify(dir: &Path, trust: Trust<'_>) -> Result<Report, VerifyError> {
    walk(dir, None, trust, &ALL_REPLICAS, &mut |_| {})
}

/// Like [`verify`], for the directory of one machine of a cluster. `local_replicas` are the numbers
/// of that machine's replicas. Only their logs are checked against the key and the anchors. Other
/// logs were written before the machine joined the cluster, so only their chain is verified.
///
/// # Errors
///
/// [`VerifyError`] for the first violation.
pub fn verify_own(
    dir: &Path,
    trust: Trust<'_>,
    local_replicas: &RangeInclusive<u16>,
) -> Result<Report, VerifyError> {
    verify_own_with(dir, trust, local_replicas, &mut |_| {})
}

/// Like [`verify_own`], and calls `on_record` with every record, one replica after the other.
///
/// # Errors
///
/// [`VerifyError`] for the first violation.
pub fn verify_own_with(
    dir: &Path,
    trust: Trust<'_>,
    local_replicas: &RangeInclusive<u16>,
    on_record: &mut dyn FnMut(&Record<'_>),
) -> Result<Report, VerifyError> {
    walk(dir, None, trust, local_replicas, on_record)
}

/// Calls `on_record` with every record from the sequence number `from` on, of one replica or of
/// all, one replica after the other. The chain is verified as in [`verify`], so `on_record` gets a
/// record only if everything before it is valid.
///
/// # Errors
///
/// [`VerifyError`] for the first violation.
pub fn read(
    dir: &Path,
    replica: Option<u16>,
    from: u64,
    on_record: &mut dyn FnMut(&Record<'_>),
) -> Result<Report, VerifyError> {
    walk(dir, replica, Trust::default(), &ALL_REPLICAS, &mut |record| {
        if record.sequence >= from {
            on_record(record);
        }
    })
}

/// All possible replica numbers.
const ALL_REPLICAS: RangeInclusive<u16> = 0..=u16::MAX;

fn walk(
    dir: &Path,
    replica_filter: Option<u16>,
    trust: Trust<'_>,
    local_replicas: &RangeInclusive<u16>,
    on_record: &mut dyn FnMut(&Record<'_>),
) -> Result<Report, VerifyError> {
    let mut replicas = Vec::new();
    for replica in replicas_in(dir)? {
        if replica_filter.is_none_or(|selected| selected == replica) {
            let trust = if local_replicas.contains(&replica) { trust } else { Trust::default() };
            let mut reader = Reader::new(dir, replica, trust);
            let mut pairing = Pairing::default();
            while let Some(record) = reader.next()? {
                pairing.observe(&record);
                on_record(&record);
            }
            let is_engine_running = file::is_being_written(&file::replica_directory(dir, replica));
            replicas.push(ReplicaReport {
                changes: pairing.finish(is_engine_running),
                ..reader.finish()?
            });
        }
    }
    if replicas.is_empty() {
        return Err(VerifyError::Empty(dir.to_owned()));
    }
    let missing = |anchor: &&AuditAnchor| {
        anchor.sequence > 0
            && local_replicas.contains(&anchor.replica)
            && !replicas.iter().any(|report| report.replica == anchor.replica)
    };
    if let Some(anchor) = trust.anchors.iter().find(missing).filter(|_| replica_filter.is_none()) {
        let violation = Violation::RolledBack { anchor: anchor.sequence };
        let path = file::replica_directory(dir, anchor.replica);
        return Err(VerifyError::Broken { path, offset: 0, sequence: 1, wrong: violation });
    }
    Ok(Report { replicas })
}

/// Returns the numbers of the replicas that have a log under `dir`, in order.
///
/// # Errors
///
/// [`VerifyError::Io`] if the directory can't be read.
pub fn replicas_in(dir: &Path) -> Result<Vec<u16>, VerifyError> {
    let directories = file::replica_directories(dir)
        .map_err(|source| VerifyError::Io { path: dir.to_owned(), source })?;
    Ok(directories.into_iter().map(|(replica, _)| replica).collect())
}
