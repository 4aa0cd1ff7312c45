//! The older records of the last segment, which a quick recovery skips and verifies later.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use crate::chain::{self, Chain, Head};
use crate::checkpoint;
use crate::file::segment::{HEADER_LEN, Header};
use crate::file::{MAX_SEGMENT_LEN, OpenError, io_error, open_regular};
use crate::window::Window;

/// Number of bytes at the end of a segment that recovery always verifies.
const TAIL_LEN: u64 = 64 << 10;

/// Records that [`reopen`](super::reopen) has skipped.
#[must_use = "tampering is found only by `verify`"]
pub struct Unverified {
    path: PathBuf,
    /// Opened during recovery, because the segment may be pruned before it is verified.
    window: Window,
    pub(super) header: Header,
    /// The chain that the records claim to reach, at the offset `end`.
    pub(super) chain: Chain,
    pub(super) end: u64,
    /// The stored head of each record.
    pub(super) heads: Vec<Head>,
    pub(super) kept_before: u64,
    /// Shared with the sink.
    pub(super) damaged_at: Arc<OnceLock<u64>>,
}

impl Unverified {
    /// Follows the records' lengths up to the segment's tail. Returns `None` if the segment is
    /// short or anything is unusual, which a full scan then reports.
    pub(super) fn skip(path: &Path) -> Option<Self> {
        let file = open_regular(path).ok()?;
        let length =
            Some(file.metadata().ok()?.len()).filter(|length| *length <= MAX_SEGMENT_LEN)?;
        let tail = length.checked_sub(TAIL_LEN)?;
        let for_later = Window::new(file.try_clone().ok()?);
        let mut window = Window::new(file);
        let header = Header::decode(window.next_record().ok()?).ok()?;
        window.advance(HEADER_LEN as usize);
        let mut heads = Vec::new();
        let mut kept_before = 0;
        while window.offset() < tail {
            let bytes = window.next_record().ok()?;
            let (body, head) = chain::parse(bytes).ok()?;
            if checkpoint::may_state_kept_before(body) {
                kept_before = checkpoint::kept_before(&chain::entry(bytes)?).unwrap_or(kept_before);
            }
            heads.push(head);
            let length = body.len() + chain::OVERHEAD;
            window.advance(length);
        }
        let next = header.first.checked_add(heads.len() as u64)?;
        Some(Self {
            path: path.to_owned(),
            window: for_later,
            // The records of the tail set the boot counter.
            chain: Chain { next, head: *heads.last()?, boot: header.boot },
            header,
            end: window.offset(),
            heads,
            kept_before,
            damaged_at: Arc::default(),
        })
    }

    /// Verifies the records. The log may be written meanwhile. After damage, the next
    /// [`Log::repair`](crate::Log::repair) reports it too.
    ///
    /// # Errors
    ///
    /// [`OpenError::Damaged`] if a record was changed, and [`OpenError::Io`].
    pub fn verify(self) -> Result<(), OpenError> {
        let Self { path, mut window, header, heads, damaged_at, .. } = self;
        let available = window.next_record().map_err(io_error(&path))?.len();
        window.advance(available.min(HEADER_LEN as usize));
        let mut chain = header.chain();
        for head in heads {
            let sequence = chain.next;
            let error = match chain.verify_next(window.next_record().map_err(io_error(&path))?) {
                // The anchor was compared with the heads that were stored during recovery.
                Ok((_, length)) if chain.head == head => {
                    window.advance(length);
                    continue;
                }
                Ok(_) => chain::ChainError::Hash,
                Err(error) => error,
            };
            damaged_at.get_or_init(|| window.offset());
            let detail = format!("record {sequence}: {error}");
            return Err(OpenError::Damaged { path, offset: window.offset(), detail });
        }
        Ok(())
    }
}
