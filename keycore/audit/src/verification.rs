//! The offline verifier, which needs only the log files. It can continue after a failure, so that
//! known damage can't hide a forgery.

mod ranges;

use core::ops::RangeInclusive;
use core::{mem, slice};
use std::path::Path;

use crate::checkpoint::{self, AuditKey};
use crate::coverage::{Coverage, OmissionCause};
use crate::entry::Subject;
use crate::file;
use crate::management::{ManagementError, ManagementRecords};
use crate::pairing::Pairing;
use crate::reader::{Reader, Resumed, Trust, replicas_in};
use crate::record::Record;
use crate::report::{ReplicaReport, VerifyError, Violation};
use ranges::Ranges;
pub use ranges::UnauthenticatedRange;

/// Maximum number of failures that are listed for a log's segments. A forged log has any number.
const MAX_FAILURES: usize = 1000;

/// The result of verifying one replica's log.
#[derive(Debug)]
pub struct Verification {
    /// The records that could be read. If there are failures, their numbers may have gaps.
    pub report: ReplicaReport,
    /// The intact management records of deleted segments.
    pub management: ManagementRecords,
    /// The period of the log, with a gap for each unauthenticated range.
    pub coverage: Coverage,
    /// The failures. The log is valid only if there are none.
    pub failures: Vec<ManagementError>,
    /// The number of further failures, beyond the limit of that list.
    pub unlisted_failures: u64,
    /// The records that the failures, listed or not, have cut off from a valid checkpoint.
    pub unauthenticated: Vec<UnauthenticatedRange>,
    /// Whether the log contains the record that its anchor signs, or begins right after it.
    pub is_anchored: bool,
}

/// Verifies each log under `dir` with the management records of its deleted segments, and continues
/// after failures. Only the logs of `local_replicas` are checked against the key and the anchors,
/// because others were written before the machine joined the cluster. A log that has an anchor but
/// is missing also gets a result. `on_record` gets every readable record of the segments, even if
/// it is forged.
///
/// # Errors
///
/// [`VerifyError`] only if `dir` can't be read or has no log.
pub fn verify_past_failures(
    dir: &Path,
    trust: Trust<'_>,
    local_replicas: &RangeInclusive<u16>,
    on_record: &mut dyn FnMut(&Record<'_>),
) -> Result<Vec<Verification>, VerifyError> {
    let mut logs = Vec::new();
    for verifier in verifiers(dir, trust, local_replicas)? {
        logs.push(verifier.resume_after_failures(on_record).verify_management(dir));
    }
    logs.sort_by_key(|log| log.report.replica);
    Ok(logs)
}

/// Returns a verifier for each log under `dir`, in order, and then for each log that has an anchor
/// but is missing. `trust` applies only to `local_replicas`.
pub(crate) fn verifiers<'a>(
    dir: &'a Path,
    trust: Trust<'a>,
    local_replicas: &RangeInclusive<u16>,
) -> Result<impl Iterator<Item = Verifier<'a>>, VerifyError> {
    let mut logs = Vec::new();
    for replica in replicas_in(dir)? {
        let trust = if local_replicas.contains(&replica) { trust } else { Trust::default() };
        logs.push((replica, trust, Directory::Present));
    }
    if logs.is_empty() {
        return Err(VerifyError::Empty(dir.to_owned()));
    }
    for anchor in trust.anchors {
        let is_listed = logs.iter().any(|(replica, ..)| *replica == anchor.replica);
        if anchor.sequence > 0 && local_replicas.contains(&anchor.replica) && !is_listed {
            let trust = Trust { anchors: slice::from_ref(anchor), ..trust };
            logs.push((anchor.replica, trust, Directory::Missing));
        }
    }
    Ok(logs.into_iter().map(|(replica, trust, state)| Verifier::new(dir, replica, trust, state)))
}

/// Whether a replica's directory exists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Directory {
    Present,
    Missing,
}

/// Verifies the segments of one log.
pub(crate) struct Verifier<'a> {
    dir: &'a Path,
    trust: Trust<'a>,
    directory: Directory,
    reader: Reader<'a>,
    log: Verification,
    ranges: Ranges,
    pairing: Pairing,
    /// The sequence number of the first readable record.
    first_read: Option<u64>,
    /// How far the log states that management records were copied.
    stated: u64,
    /// The effect of the last failure, until a record follows it.
    resumed: Option<Resumed>,
    /// Whether the last checkpoint of the current chain had an invalid signature.
    is_rewritten: bool,
}

impl<'a> Verifier<'a> {
    fn new(dir: &'a Path, replica: u16, trust: Trust<'a>, directory: Directory) -> Self {
        let reader = Reader::new(dir, replica, trust);
        let log = Verification {
            report: reader.report(),
            management: ManagementRecords::default(),
            coverage: Coverage::new(replica),
            failures: Vec::new(),
            unlisted_failures: 0,
            unauthenticated: Vec::new(),
            is_anchored: false,
        };
        Self {
            dir,
            trust,
            directory,
            reader,
            log,
            ranges: Ranges::new(1),
            pairing: Pairing::default(),
            first_read: None,
            stated: 0,
            resumed: None,
            is_rewritten: false,
        }
    }

    pub(crate) fn replica(&self) -> u16 {
        self.reader.replica()
    }

    /// Returns the first failure as an error. `on_record` gets only the records before it.
    pub(crate) fn stop_at_failure(
        mut self,
        on_record: &mut dyn FnMut(&Record<'_>),
    ) -> Result<Segments, VerifyError> {
        self.read_records(on_record)?;
        self.reader.check_end()?;
        Ok(self.finish())
    }

    /// Collects all failures. `on_record` gets every readable record.
    fn resume_after_failures(mut self, on_record: &mut dyn FnMut(&Record<'_>)) -> Segments {
        while let Err(error) = self.read_records(on_record) {
            self.add_failure(error);
            if self.resumed == Some(Resumed::Nowhere) {
                break;
            }
        }
        if self.resumed.is_some() {
            self.ranges.interrupt();
        }
        // An end that can't be read is no evidence of a rollback.
        let is_unread =
            matches!(self.resumed, Some(Resumed::AfterUnreadableSegment | Resumed::Nowhere));
        if !is_unread && let Err(rollback) = self.reader.check_end() {
            self.ranges.interrupt();
            self.log.failures.push(rollback.into());
        }
        self.finish()
    }

    /// Reads up to the next failure, or to the end of the log.
    fn read_records(&mut self, on_record: &mut dyn FnMut(&Record<'_>)) -> Result<(), VerifyError> {
        if self.directory == Directory::Missing {
            return Ok(());
        }
        let replica = self.replica();
        let anchor = self.trust.anchors.iter().find(|anchor| anchor.replica == replica);
        while let Some(record) = self.reader.next()? {
            if self.first_read.is_none() && self.resumed.is_none() {
                self.log.report.first = record.sequence;
                self.ranges = Ranges::new(record.sequence);
                // The reader has compared such an anchor with the head in the segment's header.
                self.log.is_anchored =
                    anchor.is_some_and(|it| it.sequence > 0 && it.sequence == record.sequence - 1);
            }
            self.first_read.get_or_insert(record.sequence);
            self.ranges.add(&record);
            if self.resumed.take() == Some(Resumed::AtRejectedRecord) {
                self.ranges.interrupt();
            } else if matches!(record.entry.subject, Subject::Checkpoint { .. }) {
                self.ranges.authenticate(&record);
                self.is_rewritten = false;
                self.log.report.checkpoints += 1;
                self.log.report.signed_to = record.sequence - 1;
            }
            self.log.report.records += 1;
            self.log.is_anchored |= anchor.is_some_and(|anchor| anchor.head == record.head.0);
            self.log.coverage.add_record(&record);
            self.stated = checkpoint::kept_before(&record.entry).unwrap_or(self.stated);
            self.pairing.observe(&record);
            on_record(&record);
        }
        Ok(())
    }

    fn add_failure(&mut self, error: VerifyError) {
        if self.first_read.is_none() && self.resumed.is_none() {
            // The header may be damaged, so the file's name says where the log begins.
            let segments = file::list(&file::replica_directory(self.dir, self.replica()));
            let first = segments.unwrap_or_default().first().map_or(1, |(first, _)| *first);
            self.log.report.first = first;
            self.ranges = Ranges::new(first);
        }
        let resumed = *self.resumed.insert(self.reader.resume(&error));
        if matches!(resumed, Resumed::InOtherChain | Resumed::AfterUnreadableSegment) {
            self.ranges.interrupt();
            self.is_rewritten = false;
        }
        // One rewritten record invalidates every later checkpoint of its chain.
        let is_signature = matches!(error, VerifyError::Broken { wrong: Violation::Signature, .. });
        if is_signature && mem::replace(&mut self.is_rewritten, true) {
            return;
        }
        if self.log.failures.len() < MAX_FAILURES {
            self.log.failures.push(error.into());
        } else {
            self.log.unlisted_failures += 1;
        }
    }

    fn finish(self) -> Segments {
        let Self { dir, reader, mut log, ranges, .. } = self;
        let ReplicaReport { replica, first, records, checkpoints, signed_to, .. } = log.report;
        let is_running = file::is_being_written(&file::replica_directory(dir, replica));
        let changes = self.pairing.finish(is_running);
        log.report =
            ReplicaReport { first, records, checkpoints, signed_to, changes, ..reader.report() };
        log.unauthenticated = ranges.finish();
        for range in &log.unauthenticated {
            log.coverage.add(OmissionCause::Damaged, range.from, range.to, range.to_string());
        }
        // An export shows the management records before the first readable record.
        let before = self.first_read.unwrap_or(first);
        Segments { log, key: self.trust.key, before, stated: self.stated }
    }
}

/// The result for a log's segments, with what they require of its management records.
pub(crate) struct Segments {
    log: Verification,
    key: Option<AuditKey>,
    /// The sequence number before which only management records are left.
    before: u64,
    /// How far the log states that management records were copied.
    stated: u64,
}

impl Segments {
    pub(crate) fn into_report(self) -> ReplicaReport {
        self.log.report
    }

    /// Adds the management records of deleted segments, and their failures. They are read after the
    /// segments, because the engine writes an index before a checkpoint refers to it.
    pub(crate) fn verify_management(self, dir: &Path) -> Verification {
        let Self { mut log, key, before, stated } = self;
        let ReplicaReport { replica, first, .. } = log.report;
        let (kept, damage) = ManagementRecords::read_intact(dir, replica, before, key, stated);
        if let Some(kept) = kept {
            log.coverage.add_deleted(dir, first, &kept);
            log.management = kept;
        }
        if !damage.is_empty() {
            let detail = format!("management records before record {before} are not authenticated");
            log.coverage.add_management_damage(detail);
        }
        log.failures.extend(damage);
        let loss = log.management.unaccepted_loss;
        log.failures.extend(loss.map(|last| ManagementError::Lost { replica, last }));
        log
    }
}
