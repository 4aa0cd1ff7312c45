//! Reads files without blocking a worker.
//!
//! Data in the page cache is read on the worker's thread, which is much cheaper than a thread
//! switch. Anything else is read on tokio's blocking pool.

use std::fs::File;
use std::future::Future;
use std::io::{self, IoSliceMut};
use std::os::unix::fs::FileExt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use tokio::task::{JoinHandle, spawn_blocking};

/// The most bytes that one read returns.
const CHUNK_SIZE: usize = 64 * 1024;

/// Reads a file in chunks.
pub(crate) struct FileReader {
    file: Arc<File>,
    offset: u64,
    /// The read that is running on the blocking pool.
    pending: Option<JoinHandle<io::Result<Vec<u8>>>>,
}

impl FileReader {
    pub(crate) fn new(file: Arc<File>, offset: u64) -> Self {
        Self { file, offset, pending: None }
    }

    pub(crate) fn file(&self) -> &Arc<File> {
        &self.file
    }

    /// The position of the next chunk.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns up to `limit` bytes before `end`, or `None` at `end`. Fails if the file is shorter.
    pub(crate) fn poll_chunk(
        &mut self,
        cx: &mut Context<'_>,
        end: u64,
        limit: usize,
    ) -> Poll<io::Result<Option<Bytes>>> {
        if self.offset >= end {
            return Poll::Ready(Ok(None));
        }
        let chunk = loop {
            if let Some(pending) = &mut self.pending {
                let result = ready!(Pin::new(pending).poll(cx));
                self.pending = None;
                break result??;
            }
            let offset = self.offset;
            let mut buffer = vec![0; (end - offset).min(limit.min(CHUNK_SIZE) as u64) as usize];
            if let Some(length) = read_cached(&self.file, &mut buffer, offset) {
                buffer.truncate(length);
                break buffer;
            }
            let file = Arc::clone(&self.file);
            let read = move || file.read_exact_at(&mut buffer, offset).map(|()| buffer);
            self.pending = Some(spawn_blocking(read));
        };
        self.offset += chunk.len() as u64;
        Poll::Ready(Ok(Some(chunk.into())))
    }
}

/// Reads from the page cache, and returns the length. Returns `None` if a blocking read must
/// decide: the data is not cached, the file has ended, or there was an error.
pub(crate) fn read_cached(file: &File, buffer: &mut [u8], offset: u64) -> Option<usize> {
    let length = match preadv2(file, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT)
    {
        // tmpfs rejects the flag, although it has no disk to wait for.
        Err(Errno::OPNOTSUPP) if is_in_memory(file) => file.read_at(buffer, offset).ok(),
        result => result.ok(),
    };
    length.filter(|&length| length > 0)
}

/// Only files in memory have seals. Unlike `fstatfs`, this never waits for a file server.
fn is_in_memory(file: &File) -> bool {
    rustix::fs::fcntl_get_seals(file).is_ok()
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::io::Write;

    use rustix::fs::{Advice, fadvise};

    use super::*;

    #[tokio::test]
    async fn a_file_that_is_not_cached_is_read_in_bounded_chunks() {
        let content: Vec<u8> = (0..300_000_u32).map(|index| (index % 251) as u8).collect();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&content).unwrap();
        file.sync_all().unwrap();
        fadvise(&file, 0, None, Advice::DontNeed).unwrap();
        let mut reader = FileReader::new(Arc::new(file), 7);
        let mut read = Vec::new();
        while let Some(chunk) =
            poll_fn(|cx| reader.poll_chunk(cx, 300_000, usize::MAX)).await.unwrap()
        {
            assert!(chunk.len() <= CHUNK_SIZE);
            read.extend(chunk);
        }
        assert!(read == content[7..]);
        let error = poll_fn(|cx| reader.poll_chunk(cx, 300_001, 1)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    }
}
