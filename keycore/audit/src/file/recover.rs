//! Crash recovery: finds the end of a log, whose last record may be incomplete.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use crate::chain::{Chain, ChainError, Head};
use crate::checkpoint;
use crate::file::segment::{self, HEADER_LEN, Header, HeaderError};
use crate::file::{
    OpenError, OpenSegment, Recovery, TornTail, Unverified, io_error, private_file_options,
    read_segment, salvage,
};

/// Returns the chain at the end of the last segment, and that segment, ready for the next record.
/// Also returns how far management records were copied, by that segment's checkpoints. `scan` is
/// [`scan`], or uses [`scan_tail`].
pub(super) fn recover(
    directory: &Path,
    replica: u16,
    mut scan: impl FnMut(&Path, u16, u64) -> Result<Option<ScannedSegment>, OpenError>,
) -> Result<(Chain, Option<OpenSegment>, u64, Recovery), OpenError> {
    let mut recovery = Recovery::default();
    let mut segments = segment::list(directory).map_err(io_error(directory))?;
    while let Some((first, path)) = segments.pop() {
        let Some(ScannedSegment { file, chain, end, torn, heads, kept_before, damaged_at }) =
            scan(&path, replica, first)?
        else {
            fs::remove_file(&path).map_err(io_error(&path))?;
            continue;
        };
        if !torn.is_empty() {
            recovery.cut = Some(move_torn_tail(&file, &path, end, &torn).map_err(io_error(&path))?);
        }
        if end == HEADER_LEN as usize {
            // The segment has no record. The next write recreates it, with the new boot counter in
            // the header.
            fs::remove_file(&path).map_err(io_error(&path))?;
            return Ok((chain, None, 0, recovery));
        }
        // The records of an earlier process may not be durable yet.
        file.sync_data().map_err(io_error(&path))?;
        let end = end as u64;
        let current = OpenSegment {
            file,
            first,
            was_truncated: false,
            is_damage_reported: false,
            damaged_at,
            end,
            opened_at: Instant::now(),
            synced: (end, chain.head),
            sync_failed: false,
            recovered: Some(heads),
        };
        return Ok((chain, Some(current), kept_before, recovery));
    }
    Ok((Chain::new(replica), None, 0, recovery))
}

/// Verifies the last segment without changing it. Returns `None` if it has no header, because a
/// crash interrupted its creation.
pub(super) fn scan(
    path: &Path,
    replica: u16,
    first: u64,
) -> Result<Option<ScannedSegment>, OpenError> {
    let file = private_file_options().open(path).map_err(io_error(path))?;
    let bytes = read_segment(&file).map_err(io_error(path))?;
    let damaged =
        |offset, detail: String| Err(OpenError::Damaged { path: path.to_owned(), offset, detail });
    let header = match Header::decode(&bytes) {
        Ok(header) => header,
        Err(HeaderError::Incomplete) => return Ok(None),
        Err(HeaderError::NotALog) if bytes.iter().all(|&byte| byte == 0) => return Ok(None),
        Err(HeaderError::NotALog) => return damaged(0, "not a segment of an audit log".into()),
        Err(HeaderError::Format(format)) => return damaged(8, format!("unknown format {format}")),
    };
    if header.replica != replica || header.first != first {
        let detail = format!("segment of replica {}, from record {}", header.replica, header.first);
        return damaged(10, detail);
    }
    let mut scanned = ScannedSegment {
        file,
        chain: header.chain(),
        end: HEADER_LEN as usize,
        torn: Vec::new(),
        heads: RecoveredHeads { first, heads: Vec::new() },
        kept_before: 0,
        damaged_at: Arc::default(),
    };
    if let Err(error) = scanned.extend(&bytes[HEADER_LEN as usize..]) {
        let rest = &bytes[scanned.end..];
        // A valid hash means that the write was complete.
        let is_complete = matches!(error, ChainError::Undecodable | ChainError::Sequence(_));
        if is_complete || salvage::has_later_record(rest) {
            return damaged(scanned.end as u64, format!("record {}: {error}", scanned.chain.next));
        }
        scanned.torn = rest.to_vec();
    }
    Ok(Some(scanned))
}

/// Like [`scan`], but accepts damage if an intact record follows it.
pub(super) fn scan_past_damage(
    path: &Path,
    replica: u16,
    first: u64,
) -> Result<Option<ScannedSegment>, OpenError> {
    skip_damage(path, first, scan(path, replica, first))
}

/// Continues a `strict` scan that has stopped before the last intact record.
fn skip_damage(
    path: &Path,
    first: u64,
    strict: Result<Option<ScannedSegment>, OpenError>,
) -> Result<Option<ScannedSegment>, OpenError> {
    let offset = match &strict {
        Err(OpenError::Damaged { offset, .. }) => *offset,
        Ok(Some(scanned)) if !scanned.torn.is_empty() => scanned.end as u64,
        _ => return strict,
    };
    let mut kept_before = 0;
    let mut last = None;
    let walk = salvage::walk(path, first, &mut |record| {
        last = Some((record.after, record.end));
        kept_before = checkpoint::kept_before(&record.entry).unwrap_or(kept_before);
    });
    walk.map_err(io_error(path))?;
    let Some((chain, end)) = last.filter(|(chain, end)| chain.next > first && *end > offset) else {
        return strict;
    };
    let mut file = private_file_options().open(path).map_err(io_error(path))?;
    file.seek(SeekFrom::Start(end)).map_err(io_error(path))?;
    Ok(Some(ScannedSegment {
        torn: read_segment(&file).map_err(io_error(path))?,
        file,
        chain,
        end: end as usize,
        heads: RecoveredHeads { first, heads: Vec::new() },
        kept_before,
        damaged_at: Arc::new(offset.into()),
    }))
}

/// Like [`scan_past_damage`], but refuses a wrong header, which may be that of another log.
pub(super) fn scan_past_damaged_records(
    path: &Path,
    replica: u16,
    first: u64,
) -> Result<Option<ScannedSegment>, OpenError> {
    match scan(path, replica, first) {
        wrong_header @ Err(OpenError::Damaged { offset: ..HEADER_LEN, .. }) => wrong_header,
        strict => skip_damage(path, first, strict),
    }
}

/// Like [`scan`], but verifies only the last records. Returns `None` unless the segment is long and
/// ends cleanly, so that only a full scan decides what is torn or damaged.
pub(super) fn scan_tail(
    path: &Path,
    replica: u16,
    first: u64,
) -> Option<(ScannedSegment, Unverified)> {
    let skipped = Unverified::skip(path)
        .filter(|skipped| (skipped.header.replica, skipped.header.first) == (replica, first))?;
    let mut file = private_file_options().open(path).ok()?;
    file.seek(SeekFrom::Start(skipped.end)).ok()?;
    let tail = read_segment(&file).ok().filter(|tail| !tail.is_empty())?;
    let mut scanned = ScannedSegment {
        file,
        chain: skipped.chain,
        end: usize::try_from(skipped.end).ok()?,
        torn: Vec::new(),
        heads: RecoveredHeads { first, heads: skipped.heads.clone() },
        kept_before: skipped.kept_before,
        damaged_at: Arc::clone(&skipped.damaged_at),
    };
    scanned.extend(&tail).ok()?;
    Some((scanned, skipped))
}

/// A segment whose end was found.
pub(super) struct ScannedSegment {
    file: File,
    /// The chain after the last complete record, which ends at offset `end`.
    pub(super) chain: Chain,
    end: usize,
    /// The bytes after that record.
    torn: Vec<u8>,
    pub(super) heads: RecoveredHeads,
    kept_before: u64,
    damaged_at: Arc<OnceLock<u64>>,
}

impl ScannedSegment {
    /// Verifies the `bytes` that follow `end`, and advances to the first invalid record.
    fn extend(&mut self, mut bytes: &[u8]) -> Result<(), ChainError> {
        while !bytes.is_empty() {
            let (entry, length) = self.chain.verify_next(bytes)?;
            self.kept_before = checkpoint::kept_before(&entry).unwrap_or(self.kept_before);
            self.heads.heads.push(self.chain.head);
            self.end += length;
            bytes = &bytes[length..];
        }
        Ok(())
    }
}

/// The head after each record that recovery has read. A starting engine compares one of them
/// with its anchor, and would otherwise verify the segment a second time.
pub(super) struct RecoveredHeads {
    /// Sequence number of the first record.
    first: u64,
    heads: Vec<Head>,
}

impl RecoveredHeads {
    pub(super) fn get(&self, sequence: u64) -> Option<Head> {
        self.heads.get(usize::try_from(sequence.checked_sub(self.first)?).ok()?).copied()
    }
}

/// Moves the torn tail to a separate file, so that nothing is lost if it was misjudged.
fn move_torn_tail(
    file: &File,
    segment: &Path,
    end: usize,
    torn: &[u8],
) -> std::io::Result<TornTail> {
    let kept_in = segment.with_extension(format!("{end}.torn"));
    let mut copy = private_file_options().create(true).truncate(true).open(&kept_in)?;
    copy.write_all(torn)?;
    copy.sync_all()?;
    file.set_len(end as u64)?;
    Ok(TornTail { segment: segment.to_owned(), length: torn.len() as u64, kept_in })
}
