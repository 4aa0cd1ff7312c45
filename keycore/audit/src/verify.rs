//! The verifier. It needs only the files.

#[cfg(test)]
mod tampering_tests;
#[cfg(test)]
mod tests;

use core::fmt;
use core::ops::RangeInclusive;
use std::io;
use std::path::{Path, PathBuf};

use keycore_wire::AuditAnchor;

use crate::chain::{Broken, Head};
use crate::checkpoint::AuditKey;
use crate::entry::Entry;
use crate::file;
use crate::pairing::{Changes, Pairing};
use crate::reader::Reader;

/// What is known about the logs from elsewhere.
#[derive(Debug, Clone, Copy, Default)]
pub struct Trust<'a> {
    /// The cluster's audit key, which must have signed every checkpoint.
    pub key: Option<AuditKey>,
    /// The anchors of the replicas. The log of each must have the head that its anchor names. If a
    /// replica has an anchor and no log, its log counts as deleted.
    pub anchors: &'a [AuditAnchor],
}

/// A report about all logs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// One for each replica, by number.
    pub replicas: Vec<ReplicaReport>,
}

impl Report {
    /// Records of all replicas.
    pub fn records(&self) -> u64 {
        self.replicas.iter().map(|replica| replica.records).sum()
    }
}

/// A report about the log of one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaReport {
    /// The replica.
    pub replica: u16,
    /// Segment files.
    pub segments: usize,
    /// Number of the first record. It is above 1 if older segments were deleted.
    pub first: u64,
    /// Number of records. They are numbered from `first` on without a gap.
    pub records: u64,
    /// The boot counter of the last record: how many times the replica had started.
    pub boot: u32,
    /// Number of checkpoints. Their signatures were verified if a key was given.
    pub checkpoints: u64,
    /// The last record that a checkpoint signs. Only the chain protects the records after it.
    pub signed_to: u64,
    /// Head of the chain. Keep a copy elsewhere to prove later that nothing was cut off.
    pub head: Head,
    /// Times of the first and of the last record, in microseconds since 1970-01-01T00:00:00Z.
    pub span_micros: Option<(u64, u64)>,
    /// Bytes of a record that the running engine is writing now.
    pub in_progress: usize,
    /// Changes, and those without a record of how they ended.
    pub changes: Changes,
}

/// A record that was read from a log.
#[derive(Debug)]
pub struct Record<'a> {
    /// The replica whose log it is in.
    pub replica: u16,
    /// Its sequence number, from 1.
    pub sequence: u64,
    /// The boot counter: how many times the replica had started.
    pub boot: u32,
    /// The head of the chain after it.
    pub head: Head,
    /// Its content.
    pub entry: Entry<'a>,
}

/// Why a log is not valid or can't be read.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    /// The operating system refused.
    #[error("can't read {}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// There is no log.
    #[error("no audit log in {}", .0.display())]
    Empty(PathBuf),
    /// The log was changed, or a part of it is missing.
    #[error("{} at byte {offset}, record {sequence}: {wrong}", path.display())]
    Broken {
        /// The segment.
        path: PathBuf,
        /// Position of the error, in bytes from the beginning of the segment.
        offset: u64,
        /// The number of the record that should be there.
        sequence: u64,
        /// What is wrong.
        wrong: Wrong,
    },
}

/// What is wrong with a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wrong {
    /// The file does not begin with a header of this format and replica.
    Header,
    /// Records are missing before this segment: it begins with another number than the next one.
    MissingBefore {
        /// The number that it begins with.
        found: u64,
    },
    /// The segment does not continue the one before it.
    NotContinued,
    /// A record is shorter than its length says. The end was cut off, or the engine crashed while
    /// writing; it moves such an end aside when it starts.
    Truncated,
    /// A length that no record has.
    Length(u32),
    /// The hash is wrong: a record was changed, removed, added or moved.
    Hash,
    /// The record has another format.
    Undecodable,
    /// The record has another number.
    Sequence(u64),
    /// The given key did not sign this checkpoint: it is another cluster's, or forged.
    Signature,
    /// The log begins neither with record 1 nor with a checkpoint, so nothing vouches for the
    /// records before it.
    NoCheckpoint,
    /// The log is shorter than its anchor says: it was cut off or replaced by an older copy.
    RolledBack {
        /// Number of the last record that the anchor covers.
        anchor: u64,
    },
    /// The anchor names another head here: the log was forged.
    NotAnchored,
}

impl fmt::Display for Wrong {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header => f.write_str("not the header of a segment of this replica"),
            Self::MissingBefore { found } => write!(
                f,
                "records are missing: this segment begins \
                with {found}"
            ),
            Self::NotContinued => f.write_str("this segment does not continue the one before it"),
            Self::Truncated => f.write_str(
                "the record is cut short; if the engine crashed, its next start sets the \
                 incomplete end aside",
            ),
            Self::Length(length) => Broken::Length(*length).fmt(f),
            Self::Hash => f.write_str(
                "changed, or a record before it was changed, removed, inserted or moved",
            ),
            Self::Undecodable => Broken::Undecodable.fmt(f),
            Self::Sequence(found) => Broken::Sequence(*found).fmt(f),
            Self::Signature => f.write_str(
                "the checkpoint is not signed by the given audit key: it is another cluster's \
                 log, or was rewritten",
            ),
            Self::NoCheckpoint => f.write_str(
                "the log begins here, not with record 1 and not with a checkpoint: records before \
                 it are missing",
            ),
            Self::RolledBack { anchor } => write!(
                f,
                "the log ends before this record, but had {anchor} records when it was anchored: \
                 it was cut off, or replaced by an earlier copy"
            ),
            Self::NotAnchored => {
                f.write_str("the log does not agree with its anchor here: it was rewritten")
            }
        }
    }
}

impl From<Broken> for Wrong {
    fn from(broken: Broken) -> Self {
        match broken {
            Broken::Incomplete => Self::Truncated,
            Broken::Length(length) => Self::Length(length),
            Broken::Hash => Self::Hash,
            Broken::Undecodable => Self::Undecodable,
            Broken::Sequence(found) => Self::Sequence(found),
        }
    }
}

/// Verifies every record of all replicas' logs under `dir`. Engines may be writing meanwhile.
///
/// # Errors
///
/// [`VerifyError`] with the first thing that is wrong.
pub fn verify(dir: &Path, trust: Trust<'_>) -> Result<Report, VerifyError> {
    walk(dir, None, trust, &EVERY, &mut |_| {})
}

/// As [`verify`], where `dir` belongs to one machine of a cluster, whose replicas have the numbers
/// `own`. Only their logs are held against the key and the anchors. Of other logs, which are from
/// before the machine joined the cluster, the chain is verified.
///
/// # Errors
///
/// [`VerifyError`] with the first thing that is wrong.
pub fn verify_own(
    dir: &Path,
    trust: Trust<'_>,
    own: &RangeInclusive<u16>,
) -> Result<Report, VerifyError> {
    walk(dir, None, trust, own, &mut |_| {})
}

/// Calls `each` with every record from the sequence number `from` on, of one replica or of all, one
/// replica after the other. The chain is verified as in [`verify`], so `each` gets a record only if
/// everything before it is valid.
///
/// # Errors
///
/// [`VerifyError`] with the first thing that is wrong.
pub fn read(
    dir: &Path,
    replica: Option<u16>,
    from: u64,
    each: &mut dyn FnMut(&Record<'_>),
) -> Result<Report, VerifyError> {
    walk(dir, replica, Trust::default(), &EVERY, &mut |record| {
        if record.sequence >= from {
            each(record);
        }
    })
}

/// The numbers that replicas can have.
const EVERY: RangeInclusive<u16> = 0..=u16::MAX;

fn walk(
    dir: &Path,
    only: Option<u16>,
    trust: Trust<'_>,
    own: &RangeInclusive<u16>,
    each: &mut dyn FnMut(&Record<'_>),
) -> Result<Report, VerifyError> {
    let mut replicas = Vec::new();
    for replica in replicas_in(dir)? {
        if only.is_none_or(|only| only == replica) {
            let trust = if own.contains(&replica) { trust } else { Trust::default() };
            let mut reader = Reader::new(dir, replica, trust);
            let mut pairing = Pairing::default();
            while let Some(record) = reader.next()? {
                pairing.observe(&record);
                each(&record);
            }
            let live = file::is_being_written(&file::replica_directory(dir, replica));
            replicas.push(ReplicaReport { changes: pairing.finish(live), ..reader.finish()? });
        }
    }
    if replicas.is_empty() {
        return Err(VerifyError::Empty(dir.to_owned()));
    }
    let missing = |anchor: &&AuditAnchor| {
        anchor.sequence > 0
            && own.contains(&anchor.replica)
            && !replicas.iter().any(|report| report.replica == anchor.replica)
    };
    if let Some(anchor) = trust.anchors.iter().find(missing).filter(|_| only.is_none()) {
        let wrong = Wrong::RolledBack { anchor: anchor.sequence };
        let path = file::replica_directory(dir, anchor.replica);
        return Err(VerifyError::Broken { path, offset: 0, sequence: 1, wrong });
    }
    Ok(Report { replicas })
}

/// The replicas that have a log under `dir`, by number.
///
/// # Errors
///
/// [`VerifyError::Io`] if the directory can't be read.
pub fn replicas_in(dir: &Path) -> Result<Vec<u16>, VerifyError> {
    let found = file::replica_directories(dir)
        .map_err(|source| VerifyError::Io { path: dir.to_owned(), source })?;
    Ok(found.into_iter().map(|(replica, _)| replica).collect())
}
