//! Copies the management records of closed segments, and lets only copied segments be pruned.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::ManagementError;
use super::index::{self, Gap, Index, MAX_USERS, Part};
use super::quota::{self, MAX_FILE_LEN, Owner};
use crate::chain::Chain;
use crate::checkpoint::AuditKey;
use crate::file::{self, HEADER_LEN, Header, evidence, salvage};
use crate::log::{AuditError, Damage, Log};
use crate::reader::parse_checkpoint;
use crate::report::VerifyError;
use crate::retention::Retention;
use crate::window::Window;

/// Maximum number of segments per update, so that a long backlog does not delay checkpoints.
const MAX_SEGMENTS: usize = 4;

/// Number of bytes after which an update inspects no further expired segment, for the same reason.
const MAX_INSPECTED_LEN: u64 = 64 << 20;

/// Maintains the management records of one log. It is separate from the [`Log`], so that requests
/// can be recorded while it reads a segment.
pub struct ManagementWriter {
    /// The directory of the segments.
    log: PathBuf,
    replica: u16,
    /// The `next` of the latest index; 0 if there is none.
    kept_before: u64,
    /// The sequence number before which expired segments were inspected for damage.
    inspected_before: u64,
    /// The losses that the operator has accepted, by their last sequence number.
    accepted_losses: Vec<u64>,
    /// Whether the files were verified since the engine started.
    is_checked: bool,
    /// Damage that the log has not been informed of yet.
    damage: Option<Damage>,
}

/// The checkpoint at the start of a segment.
struct Boundary {
    /// Position in the list of segments.
    position: usize,
    /// The chain before the checkpoint.
    chain: Chain,
    is_signed: bool,
}

/// The new records of each owner, and how many of them were evicted already.
type Additions = BTreeMap<Owner, (Vec<u8>, u64)>;

impl ManagementWriter {
    /// Creates the writer for a newly opened log. Returns `None` if the log has no files.
    /// `accepted_losses` has the replica and the sequence number of each accepted
    /// [`ManagementError::Lost`].
    pub fn new(log: &Log, accepted_losses: &[(u16, u64)]) -> Option<Self> {
        let files = log.files()?;
        let own = accepted_losses.iter().filter(|(replica, _)| *replica == files.replica);
        Some(Self {
            log: files.directory,
            replica: files.replica,
            kept_before: files.kept_before,
            accepted_losses: own.map(|(_, last)| *last).collect(),
            inspected_before: 0,
            is_checked: false,
            damage: None,
        })
    }

    /// Copies the management records of some closed segments that end at or before record
    /// `anchored`, and applies the limits. Does nothing unless `retention` has a limit. `sign` must
    /// sign with the private half of `key`.
    ///
    /// Changed or missing files are no error, because the log could then never be pruned again.
    /// They leave a [`Gap`], and [`Log::repair`] reports them after the next [`Self::prune`].
    ///
    /// # Errors
    ///
    /// [`AuditError::Sink`] if a file can't be read or written. The next call tries again.
    pub fn update(
        &mut self,
        retention: &Retention,
        now_micros: u64,
        anchored: u64,
        key: AuditKey,
        sign: impl FnOnce(&[u8]) -> Option<Vec<u8>>,
    ) -> Result<(), AuditError> {
        if *retention == Retention::default() {
            return Ok(());
        }
        let updated =
            self.try_update(retention, now_micros, anchored, key, sign).map_err(|error| {
                let directory = index::directory(&self.log);
                let message = format!(
                    "management records can't be copied to {}: {error}",
                    directory.display()
                );
                AuditError::Sink(io::Error::new(error.kind(), message))
            });
        updated.and(self.keep_evidence(retention, now_micros, anchored).map_err(AuditError::Sink))
    }

    /// Like [`Log::prune`], but deletes only segments that [`Self::update`] has copied the
    /// management records of, and has inspected for damage.
    ///
    /// # Errors
    ///
    /// As [`Log::prune`].
    pub fn prune(
        &mut self,
        log: &mut Log,
        retention: &Retention,
        now_micros: u64,
        anchored: u64,
    ) -> Result<(), AuditError> {
        log.set_management_state(self.kept_before, self.damage.take(), now_micros)?;
        let last = self.kept_before.min(self.inspected_before).saturating_sub(1);
        log.prune(retention, now_micros, anchored.min(last)).map(drop)
    }

    /// Preserves the damaged ones among the segments that are about to be pruned. They may have
    /// been changed long after they were copied.
    fn keep_evidence(
        &mut self,
        retention: &Retention,
        now_micros: u64,
        anchored: u64,
    ) -> io::Result<()> {
        let last = anchored.min(self.kept_before.saturating_sub(1));
        let Some(expired) = file::find_expired(&self.log, retention, now_micros, last)? else {
            return Ok(());
        };
        let mut segments = file::list(&self.log)?;
        segments.retain(|(first, _)| (self.inspected_before..=expired.first_kept).contains(first));
        let mut length = 0;
        for ((first, path), (next, next_path)) in segments.iter().zip(segments.iter().skip(1)) {
            if length >= MAX_INSPECTED_LEN {
                break;
            }
            length += path.metadata()?.len();
            let head = file::checkpoint_at_start(next_path)?.map(|(head, _)| head);
            let is_continued =
                |end: Chain| end.next == *next && head.is_none_or(|it| it == end.head);
            // An unreadable segment counts as damaged, so that it does not stop all pruning.
            let is_intact = salvage::walk(path, *first, &mut |_| {}).is_ok_and(|walk| {
                walk.damaged_at.is_none()
                    && walk.header.is_some_and(|header| header.replica == self.replica)
                    && walk.end.is_some_and(is_continued)
            });
            if !is_intact {
                let kept_in = evidence::keep(&self.log, path)?;
                self.damage.get_or_insert(Damage::Expired { segment: path.clone(), kept_in });
            }
            self.inspected_before = *next;
        }
        Ok(())
    }

    fn try_update(
        &mut self,
        retention: &Retention,
        now_micros: u64,
        anchored: u64,
        key: AuditKey,
        sign: impl FnOnce(&[u8]) -> Option<Vec<u8>>,
    ) -> io::Result<()> {
        let mut segments = file::list(&self.log)?;
        segments.retain(|(first, _)| first.saturating_sub(1) <= anchored);
        if self.is_checked && self.next_boundary(&segments, self.kept_before, key)?.is_none() {
            return Ok(());
        }
        let stored = match Index::read(&self.log, self.replica, Some(key)) {
            Ok(index) => index,
            Err(error) => {
                self.report_error(error)?;
                let directory = index::directory(&self.log);
                fs::rename(&directory, directory.with_extension(format!("{now_micros}.damaged")))?;
                Index::new(self.replica)
            }
        };
        let age = retention.age.map_or(u128::MAX, |age| age.as_micros());
        let since_micros = now_micros.saturating_sub(age.try_into().unwrap_or(u64::MAX));
        let mut index = stored.clone();
        index.unaccepted_loss.take_if(|last| self.accepted_losses.contains(last));
        let written = self
            .collect(&mut index, &segments, key)
            .and_then(|additions| self.write_parts(&mut index, additions, since_micros))
            .and_then(|()| if index == stored { Ok(()) } else { index.write(&self.log, sign) });
        if written.is_err() {
            // Partial files would keep the disk full.
            let _repeated_later = stored.sweep(&self.log);
            return written;
        }
        index.sweep(&self.log)?;
        self.kept_before = index.next;
        self.is_checked = true;
        Ok(())
    }

    /// Reads the segments from `index.next` on, and advances the index past them.
    fn collect(
        &mut self,
        index: &mut Index,
        segments: &[(u64, PathBuf)],
        key: AuditKey,
    ) -> io::Result<Additions> {
        if let Some(&(oldest, _)) = segments.first().filter(|(oldest, _)| index.next < *oldest) {
            let is_damaged = index.next < self.kept_before;
            if is_damaged {
                self.report(index::path(&self.log), "it is missing, or was replaced by an old one");
            }
            index.add_gap(Gap { first: index.next, last: oldest - 1, is_damaged });
            index.next = oldest;
            index.head = None;
        }
        let mut additions = Additions::new();
        for _ in 0..MAX_SEGMENTS {
            let Some(end) = self.next_boundary(segments, index.next, key)? else { break };
            let start = segments.iter().rposition(|(first, _)| *first <= index.next).unwrap_or(0);
            // The files may have been changed since they were written. The signature on the index
            // vouches only for records that chain up to a signed checkpoint.
            let mut is_authentic = end.is_signed;
            let mut reached = None;
            for (first, path) in &segments[start..end.position] {
                let scanned = scan(path, *first, index.next, &mut additions)?;
                is_authentic &= scanned.is_some_and(|(before, _)| {
                    reached.is_none_or(|reached| is_same_position(reached, before))
                });
                reached = scanned.map(|(_, after)| after);
            }
            is_authentic &= reached.is_some_and(|reached| is_same_position(reached, end.chain));
            if !is_authentic {
                let problem = "its records don't lead to a checkpoint of this cluster";
                self.report(segments[start].1.clone(), problem);
                index.add_gap(Gap {
                    first: index.next,
                    last: end.chain.next - 1,
                    is_damaged: true,
                });
            }
            index.next = end.chain.next;
            index.head = end.is_signed.then_some(end.chain.head.0);
        }
        Ok(additions)
    }

    /// Finds the first segment after record `after` that begins with a checkpoint.
    fn next_boundary(
        &self,
        segments: &[(u64, PathBuf)],
        after: u64,
        key: AuditKey,
    ) -> io::Result<Option<Boundary>> {
        for (position, (first, path)) in segments.iter().enumerate() {
            if *first <= after {
                continue;
            }
            let Some((window, before)) = open_segment(path, *first)? else { continue };
            let mut chain = before;
            if let Ok((entry, _)) = chain.verify_next(window.rest())
                && let Some((cluster, anchor)) =
                    parse_checkpoint(self.replica, before, chain, &entry)
            {
                let is_signed = key.signed(cluster, &anchor);
                return Ok(Some(Boundary { position, chain: before, is_signed }));
            }
        }
        Ok(None)
    }

    /// Verifies every file, and writes those whose content changes.
    fn write_parts(
        &mut self,
        index: &mut Index,
        additions: Additions,
        since_micros: u64,
    ) -> io::Result<()> {
        let is_user = |owner: &&Owner| matches!(owner, Owner::User(_));
        let mut owners: Additions =
            index.parts.keys().map(|&owner| (owner, Default::default())).collect();
        for (owner, (bytes, evicted)) in additions {
            let has_no_file = is_user(&&owner)
                && !owners.contains_key(&owner)
                && owners.keys().filter(is_user).count() >= MAX_USERS;
            let added = owners.entry(if has_no_file { Owner::OtherUsers } else { owner });
            let added = added.or_default();
            added.0.extend(bytes);
            added.1 += evicted;
        }
        for (owner, (added, mut evicted)) in owners {
            let stored = index.parts.remove(&owner);
            evicted += stored.map_or(0, |part| part.evicted);
            let mut bytes = match stored {
                Some(part) => self.read_part(index, &part)?,
                None => Vec::new(),
            };
            bytes.extend(added);
            evicted += quota::trim(owner, &mut bytes, since_micros);
            if bytes.is_empty() {
                continue;
            }
            let part = Part { sha256: index::sha256(&bytes), evicted };
            if stored.is_none_or(|stored| stored.sha256 != part.sha256) {
                index::write_file(&self.log, &part.path(&self.log), &bytes)?;
            }
            index.parts.insert(owner, part);
        }
        Ok(())
    }

    /// Returns the records of a file. A damaged one has none, and is moved aside as evidence.
    fn read_part(&mut self, index: &mut Index, part: &Part) -> io::Result<Vec<u8>> {
        part.read(&self.log).or_else(|error| {
            self.report_error(error)?;
            index.add_gap(Gap { first: 1, last: index.next - 1, is_damaged: true });
            let path = part.path(&self.log);
            match fs::rename(&path, path.with_extension("damaged")) {
                Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
                _ => Ok(Vec::new()),
            }
        })
    }

    /// Reports damage. Returns other errors, which may be temporary.
    fn report_error(&mut self, error: ManagementError) -> io::Result<()> {
        match error {
            ManagementError::Damaged { path, problem } => self.report(path, problem),
            ManagementError::Log(VerifyError::Io { source, .. }) => return Err(source),
            other => return Err(io::Error::other(other)),
        }
        Ok(())
    }

    fn report(&mut self, path: PathBuf, problem: &'static str) {
        self.damage.get_or_insert(Damage::Management { path, problem });
    }
}

fn is_same_position(one: Chain, other: Chain) -> bool {
    (one.next, one.head) == (other.next, other.head)
}

/// Returns a window at the first record, and the chain before it; `None` if the header is invalid.
fn open_segment(path: &Path, first: u64) -> io::Result<Option<(Window, Chain)>> {
    let mut window = Window::new(file::open_regular(path)?);
    window.fill()?;
    let header = Header::decode(window.rest()).ok().filter(|header| header.first == first);
    Ok(header.map(|header| {
        window.advance(HEADER_LEN as usize);
        (window, header.chain())
    }))
}

/// Adds a segment's intact management records from sequence number `from` on. Returns the chain
/// before and after the segment, or `None` if it is damaged.
fn scan(
    path: &Path,
    first: u64,
    from: u64,
    additions: &mut Additions,
) -> io::Result<Option<(Chain, Chain)>> {
    let walk = salvage::walk(path, first, &mut |record| {
        if let Some(owner) = Owner::of(&record.entry).filter(|_| record.after.next > from) {
            let (bytes, evicted) = additions.entry(owner).or_default();
            bytes.extend_from_slice(record.bytes);
            // Bounds the memory that a flood takes.
            if bytes.len() > 2 * MAX_FILE_LEN {
                *evicted += quota::trim(owner, bytes, 0);
            }
        }
    })?;
    let before = walk.header.map(|header| header.chain());
    Ok(before.zip(walk.end).filter(|_| walk.damaged_at.is_none()))
}
