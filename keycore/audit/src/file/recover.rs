//! Crash recovery: finds the end of a log, whose last record may be incomplete.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Instant;

use crate::chain::{self, Chain, ChainError, Head};
use crate::checkpoint;
use crate::file::segment::{self, HEADER_LEN, Header, HeaderError};
use crate::file::{
    OpenError, OpenSegment, Recovery, TornTail, io_error, private_file_options, read_segment,
};

/// Returns the chain at the end of the last segment, and that segment, ready for the next record.
/// Also returns how far management records were copied, by that segment's checkpoints.
pub(super) fn recover(
    directory: &Path,
    replica: u16,
) -> Result<(Chain, Option<OpenSegment>, u64, Recovery), OpenError> {
    let mut recovery = Recovery::default();
    let mut segments = segment::list(directory).map_err(io_error(directory))?;
    while let Some((first, path)) = segments.pop() {
        let Some(ScannedSegment { file, chain, end, torn, heads, kept_before }) =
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
    let mut chain = header.chain();
    let mut end = HEADER_LEN as usize;
    let mut heads = Vec::new();
    let mut kept_before = 0;
    while end < bytes.len() {
        match chain.verify_next(&bytes[end..]) {
            Ok((entry, length)) => {
                kept_before = checkpoint::kept_before(&entry).unwrap_or(kept_before);
                heads.push(chain.head);
                end += length;
            }
            Err(error) if is_torn(error, &bytes[end..]) => break,
            Err(error) => return damaged(end as u64, format!("record {}: {error}", chain.next)),
        }
    }
    let heads = RecoveredHeads { first, heads };
    Ok(Some(ScannedSegment { file, chain, end, torn: bytes[end..].to_vec(), heads, kept_before }))
}

/// A segment whose records were verified.
pub(super) struct ScannedSegment {
    file: File,
    /// The chain after the last complete record, which ends at offset `end`.
    pub(super) chain: Chain,
    end: usize,
    /// The bytes after that record.
    torn: Vec<u8>,
    pub(super) heads: RecoveredHeads,
    kept_before: u64,
}

/// The head after each record that recovery has verified. A starting engine compares one of them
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

/// Whether `rest`, which does not start with the next record, can be a torn write. In a torn write,
/// no record chains to its predecessor. If one does, a record in the middle of the log was
/// modified.
fn is_torn(error: ChainError, rest: &[u8]) -> bool {
    let (mut offset, mut previous) = match (error, chain::parse(rest)) {
        // A valid hash means that the write was complete.
        (ChainError::Undecodable | ChainError::Sequence(_), _) => return false,
        (_, Err(_)) => return true,
        (_, Ok((body, head))) => (body.len() + chain::OVERHEAD, head),
    };
    while let Some(Ok((body, head))) = rest.get(offset..).map(chain::parse) {
        if previous.after(body) == head {
            return false;
        }
        offset += body.len() + chain::OVERHEAD;
        previous = head;
    }
    true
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
