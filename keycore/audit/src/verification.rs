//! Verification that continues after a failure, so that known damage can't hide a forgery.

mod ranges;

use core::mem;
use core::ops::RangeInclusive;
use std::collections::BTreeSet;
use std::path::Path;

use crate::checkpoint;
use crate::coverage::{Coverage, OmissionCause};
use crate::entry::Subject;
use crate::file;
use crate::management::{ManagementError, ManagementRecords};
use crate::pairing::Pairing;
use crate::reader::{Reader, Resumed, Trust};
use crate::record::Record;
use crate::report::{ReplicaReport, VerifyError, Violation};
use crate::verify::replicas_in;
use ranges::Ranges;
pub use ranges::UnauthenticatedRange;

/// Maximum number of failures that are listed for a log's segments. A forged log has any number.
const MAX_FAILURES: usize = 1000;

/// The result of verifying one replica's log.
#[derive(Debug)]
#[non_exhaustive]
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
    /// Whether the log contains the record that its anchor signs.
    pub is_anchored: bool,
}

/// Like [`verify_with_management`](crate::verify_with_management), but verifies each log separately
/// and continues after failures. A log that has an anchor but is missing also gets a result.
/// `on_record` gets every readable record of the segments, even if it is forged.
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
    let present = replicas_in(dir)?;
    if present.is_empty() {
        return Err(VerifyError::Empty(dir.to_owned()));
    }
    let anchored = trust.anchors.iter().filter(|it| it.sequence > 0).map(|it| it.replica);
    let mut replicas: BTreeSet<_> = anchored.filter(|it| local_replicas.contains(it)).collect();
    replicas.extend(&present);
    let logs = replicas.into_iter().map(|replica| {
        let trust = if local_replicas.contains(&replica) { trust } else { Trust::default() };
        let mut verifier = Verifier::new(dir, replica, trust);
        if present.contains(&replica) {
            verifier.read_segments(on_record);
        }
        verifier.finish()
    });
    Ok(logs.collect())
}

struct Verifier<'a> {
    dir: &'a Path,
    trust: Trust<'a>,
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
    fn new(dir: &'a Path, replica: u16, trust: Trust<'a>) -> Self {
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

    fn read_segments(&mut self, on_record: &mut dyn FnMut(&Record<'_>)) {
        let replica = self.reader.replica();
        let anchor = self.trust.anchors.iter().find(|anchor| anchor.replica == replica);
        while self.resumed != Some(Resumed::Nowhere) {
            let record = match self.reader.next() {
                Ok(Some(record)) => record,
                Ok(None) => break,
                Err(error) => {
                    self.add_failure(error);
                    continue;
                }
            };
            if self.first_read.is_none() && self.resumed.is_none() {
                self.log.report.first = record.sequence;
                self.ranges = Ranges::new(record.sequence);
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
    }

    fn add_failure(&mut self, error: VerifyError) {
        if self.first_read.is_none() && self.resumed.is_none() {
            // The header may be damaged, so the file's name says where the log begins.
            let segments = file::list(&file::replica_directory(self.dir, self.reader.replica()));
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

    fn finish(self) -> Verification {
        let Self { dir, reader, mut log, mut ranges, resumed, .. } = self;
        let ReplicaReport { replica, first, records, checkpoints, signed_to, .. } = log.report;
        let is_running = file::is_being_written(&file::replica_directory(dir, replica));
        let changes = self.pairing.finish(is_running);
        log.report =
            ReplicaReport { first, records, checkpoints, signed_to, changes, ..reader.report() };
        // An end that can't be read is no evidence of a rollback.
        let is_unread = matches!(resumed, Some(Resumed::AfterUnreadableSegment | Resumed::Nowhere));
        let rollback = reader.finish().err().filter(|_| !is_unread);
        if resumed.is_some() || rollback.is_some() {
            ranges.interrupt();
        }
        log.failures.extend(rollback.map(ManagementError::Log));
        log.unauthenticated = ranges.finish();
        for range in &log.unauthenticated {
            log.coverage.add(OmissionCause::Damaged, range.from, range.to, range.to_string());
        }

        // An export shows the management records before the first readable record.
        let before = self.first_read.unwrap_or(first);
        let (kept, damage) =
            ManagementRecords::read_intact(dir, replica, before, self.trust.key, self.stated);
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
