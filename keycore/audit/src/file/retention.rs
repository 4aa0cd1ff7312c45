//! Selects and deletes expired segments.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

use crate::chain::{self, Head};
use crate::entry::Subject;
use crate::file::open_regular;
use crate::file::segment::{self, HEADER_LEN, Header};
use crate::retention::{ExpiredSegments, Retention};

/// Finds the segments that may be deleted. They must be followed by a checkpoint, and must not go
/// beyond `anchored`, the last record that the anchor covers.
pub(crate) fn find_expired(
    directory: &Path,
    retention: &Retention,
    now_micros: u64,
    anchored: u64,
) -> io::Result<Option<ExpiredSegments>> {
    if *retention == Retention::default() {
        return Ok(None);
    }
    let segments = segment::list(directory)?;
    let mut sizes = Vec::with_capacity(segments.len());
    for (_, path) in &segments {
        sizes.push(path.metadata()?.len());
    }
    let mut kept_bytes: u64 = sizes.iter().sum();
    let mut bytes = 0;
    let mut expired = None;
    for (index, (first, path)) in segments.iter().enumerate().skip(1) {
        if first - 1 > anchored {
            break;
        }
        let over_limit = retention.bytes.is_some_and(|limit| kept_bytes > limit);
        bytes += sizes[index - 1];
        kept_bytes -= sizes[index - 1];
        // The remaining log must start with a checkpoint, because nothing else authenticates the
        // deleted records.
        let Some((head, start_micros)) = checkpoint_at_start(path)? else { continue };
        let age = Duration::from_micros(now_micros.saturating_sub(start_micros));
        if !over_limit && retention.age.is_none_or(|limit| age <= limit) {
            break;
        }
        expired = Some(ExpiredSegments { first_kept: *first, head, segments: index, bytes });
    }
    Ok(expired)
}

/// Deletes all segments before the one that begins with `first`. The oldest are deleted first, so
/// that a crash in between leaves no gap.
pub(super) fn remove_before(directory: &Path, first: u64) -> io::Result<()> {
    for (number, path) in segment::list(directory)? {
        if number < first {
            fs::remove_file(path)?;
        }
    }
    File::open(directory)?.sync_all()
}

/// Finds where to start reading to cover the last `segments` segments. The starting segment must
/// begin with a checkpoint, so a few more may be included. Returns its first sequence number and
/// that record's time, or `None` to start at the first segment.
pub(crate) fn find_tail_start(directory: &Path, segments: usize) -> io::Result<Option<(u64, u64)>> {
    let all = segment::list(directory)?;
    let last = all.len().saturating_sub(segments);
    for (first, path) in all.iter().take(last + 1).skip(1).rev() {
        if let Some((_, start_micros)) = checkpoint_at_start(path)? {
            return Ok(Some((*first, start_micros)));
        }
    }
    Ok(None)
}

/// If the segment starts with a checkpoint, returns the preceding head and the checkpoint's time.
pub(crate) fn checkpoint_at_start(path: &Path) -> io::Result<Option<(Head, u64)>> {
    let max_len = HEADER_LEN as usize + chain::MAX_BODY_LEN + chain::OVERHEAD;
    let mut bytes = Vec::with_capacity(max_len);
    open_regular(path)?.take(max_len as u64).read_to_end(&mut bytes)?;
    let Ok(header) = Header::decode(&bytes) else { return Ok(None) };
    let mut chain = header.chain();
    let Ok((entry, _)) = chain.verify_next(&bytes[HEADER_LEN as usize..]) else { return Ok(None) };
    let is_checkpoint = matches!(entry.subject, Subject::Checkpoint { .. });
    Ok(is_checkpoint.then_some((header.head, entry.time_micros)))
}

#[cfg(test)]
mod tests;
