//! The bytes that were taken from a stream before its reader wanted them.

use std::io;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use crate::pace::MIN_CHUNK;
use crate::spool::{Spool, SpoolStorage};

/// How long a reader has to take its data before that is moved to a file.
pub(crate) const SPILL_DELAY: Duration = Duration::from_millis(1);

/// The delay after there was no space for that. Other connections may free some.
pub(crate) const SPILL_RETRY_DELAY: Duration = Duration::from_millis(250);

/// A queue of bytes. The oldest may be in a file.
#[derive(Default)]
pub(crate) struct ReadAhead {
    file: Option<Box<File>>,
    memory: BytesMut,
}

struct File {
    spool: Spool,
    /// The unread bytes that were passed to `spool`.
    len: usize,
    is_writing: bool,
    /// Waits for that write.
    reader: Option<Waker>,
    is_lost: bool,
}

impl ReadAhead {
    pub(crate) fn push(&mut self, data: &[u8]) {
        self.memory.extend_from_slice(data);
    }

    pub(crate) fn len(&self) -> usize {
        self.memory.len() + self.file.as_ref().map_or(0, |file| file.len)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The bytes that [`Self::start_spill`] would write.
    pub(crate) fn spillable_len(&self) -> usize {
        self.memory.len()
    }

    /// The unread bytes that take no memory.
    pub(crate) fn len_on_disk(&self) -> usize {
        self.file.as_ref().map_or(0, |file| file.spool.len_on_disk() as usize)
    }

    pub(crate) fn is_spilling(&self) -> bool {
        self.file.as_ref().is_some_and(|file| file.is_writing)
    }

    /// Starts to move the bytes in memory to the file. If this returns true, the caller must poll
    /// [`Self::poll_spill`] to completion.
    pub(crate) fn start_spill(&mut self, storage: &Rc<SpoolStorage>) -> bool {
        if self.memory.is_empty() || self.is_spilling() {
            return false;
        }
        let file = self.file.get_or_insert_with(|| {
            let spool = Spool::new(storage, u64::MAX);
            Box::new(File { spool, len: 0, is_writing: false, reader: None, is_lost: false })
        });
        let data = std::mem::take(&mut self.memory).freeze();
        if file.spool.push(&data).is_err() {
            self.memory = data.into();
            return false;
        }
        file.len += data.len();
        file.is_writing = true;
        true
    }

    pub(crate) fn poll_spill(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(file) = &mut self.file {
            file.is_lost |= ready!(file.spool.poll_flush(cx)).is_err();
            file.is_writing = false;
            if let Some(reader) = file.reader.take() {
                reader.wake();
            }
        }
        Poll::Ready(())
    }

    /// Removes the oldest bytes. Returns `None` if there are none.
    pub(crate) fn poll_pop(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Bytes>>> {
        if let Some(file) = &mut self.file {
            if file.is_lost {
                return Poll::Ready(Err(io::ErrorKind::Interrupted.into()));
            }
            if let Some(chunk) = ready!(file.spool.poll_pop(cx, MIN_CHUNK))? {
                file.len -= chunk.len();
                return Poll::Ready(Ok(Some(chunk)));
            }
            if file.is_writing {
                file.reader = Some(cx.waker().clone());
                return Poll::Pending;
            }
            file.spool.release_file();
        }
        let chunk = match self.memory.len() {
            0 => return Poll::Ready(Ok(None)),
            1..=MIN_CHUNK => std::mem::take(&mut self.memory),
            _ => self.memory.split_to(MIN_CHUNK),
        };
        Poll::Ready(Ok(Some(chunk.freeze())))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use proptest::prelude::*;
    use proptest::strategy::ValueTree;
    use proptest::test_runner::TestRunner;

    use super::*;
    use crate::config::Limits;
    use crate::spool::SpoolUsage;

    /// Covers a full disk, and a directory that can't be written or is in memory.
    #[tokio::test]
    async fn bytes_keep_their_order_whether_or_not_they_can_be_spilled() {
        let disk = tempfile::tempdir_in("/var/tmp").unwrap();
        for (directory, buffer_disk, uses_disk) in [
            (disk.path(), 1 << 30, true),
            (disk.path(), 100_000, true),
            (disk.path(), 0, false),
            (&disk.path().join("missing"), 1 << 30, false),
            ("/dev/shm".as_ref(), 1 << 30, false),
        ] {
            let buffer_dir = Some(directory.to_owned());
            let limits = Limits { buffer_dir, buffer_disk, ..Limits::default() };
            let storage = Rc::new(SpoolStorage::new(&limits, &SpoolUsage::default()).for_uploads());
            let steps = prop::collection::vec((0..6, 1..40_000_usize), 1000);
            let steps = steps.new_tree(&mut TestRunner::deterministic()).unwrap().current();
            let mut queue = ReadAhead::default();
            let mut sent = Vec::new();
            let mut received = Vec::new();
            let mut has_used_disk = false;
            for (step, len) in steps {
                match step {
                    0 => {
                        let offsets = sent.len()..sent.len() + len;
                        let data: Vec<_> = offsets.map(|offset| (offset % 251) as u8).collect();
                        queue.push(&data);
                        sent.extend(data);
                    }
                    1 => drop(queue.start_spill(&storage)),
                    2 => poll_fn(|cx| queue.poll_spill(cx)).await,
                    _ => {
                        let popped = poll_fn(|cx| Poll::Ready(queue.poll_pop(cx))).await;
                        if let Poll::Ready(chunk) = popped {
                            received.extend(chunk.unwrap().unwrap_or_default());
                        }
                    }
                }
                has_used_disk |= queue.len_on_disk() > 0;
                assert_eq!(queue.len(), sent.len() - received.len());
            }
            poll_fn(|cx| queue.poll_spill(cx)).await;
            while let Some(chunk) = poll_fn(|cx| queue.poll_pop(cx)).await.unwrap() {
                received.extend(chunk);
            }
            assert!(received == sent, "{directory:?} {buffer_disk}");
            assert_eq!(has_used_disk, uses_disk, "{directory:?} {buffer_disk}");
        }
    }
}
