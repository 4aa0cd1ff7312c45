//! Byte queues for buffered bodies, in memory and in temporary files.
//!
//! Files are unlinked from the start, and are written and closed on the blocking pool. Only if too
//! many uploads wait for that does their worker write them itself, as in nginx.

mod quota;
#[cfg(test)]
mod tests;

use std::fs::{File, Permissions};
use std::future::{self, Future};
use std::io;
use std::mem;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::{JoinError, spawn_blocking};
use tracing::warn;

pub(crate) use quota::SpoolUsage;
use quota::{Quota, Reservation};

use crate::config::{Config, Limits};
use crate::disk::FileReader;
use crate::file_io;
use crate::pace::MIN_CHUNK;
use crate::throttle::Throttle;
use crate::uploads::{memory_share, stream_window};

/// The maximum number of bytes that one spool keeps in memory.
const MAX_MEMORY: usize = 128 * 1024;

/// The most concurrent writes of a worker for each kind of body. Each takes a thread.
const MAX_WRITES: usize = 4;

const LOG_PERIOD: Duration = Duration::from_secs(10);

/// The storage and the limits that a worker's spools share.
pub(crate) struct SpoolStorage {
    memory: Quota,
    disk: Quota,
    directory: Arc<Path>,
    /// The windows that clients may fill while their requests wait for a write.
    waiting: Option<Quota>,
    writes: Arc<Semaphore>,
    log: Throttle,
}

/// A first-in, first-out queue of bytes. The oldest are in the file, and the newest in memory.
pub(crate) struct Spool {
    storage: Rc<SpoolStorage>,
    max_file_len: u64,
    reader: Option<FileReader>,
    /// The length of the file, without a write that is in progress.
    file_len: u64,
    disk: Reservation,
    write: Option<PendingWrite>,
    tail: Memory,
}

type PendingWrite = Pin<Box<dyn Future<Output = Result<Write, JoinError>>>>;

/// A limit is reached, or the file can't be written.
#[derive(Debug)]
pub(crate) struct SpoolFull;

/// Bytes that count against `limits.buffer-memory` until they are dropped.
struct Memory {
    bytes: Vec<u8>,
    reservation: Reservation,
}

/// A finished write to the file.
struct Write {
    result: io::Result<Arc<File>>,
    /// The data is `tail`, followed by `last`.
    tail: Memory,
    last: Bytes,
}

impl SpoolStorage {
    pub(crate) fn new(limits: &Limits, usage: &SpoolUsage) -> Self {
        Self {
            memory: usage.memory(limits.buffer_memory as u64),
            disk: usage.disk(limits.buffer_disk as u64),
            directory: directory(limits).into(),
            waiting: Some(usage.waiting(memory_share() as u64)),
            writes: Arc::new(Semaphore::new(MAX_WRITES)),
            log: Throttle::with_burst(1, LOG_PERIOD),
        }
    }

    /// Returns the storage for responses. They can be streamed instead, so they stop at half of
    /// each limit and leave the rest to requests.
    pub(crate) fn for_responses(&self) -> Self {
        Self {
            memory: self.memory.half(),
            disk: self.disk.half(),
            directory: Arc::clone(&self.directory),
            waiting: None,
            writes: Arc::new(Semaphore::new(MAX_WRITES)),
            log: Throttle::with_burst(1, LOG_PERIOD),
        }
    }

    /// The most bytes that a spool can hold if it is the only one.
    pub(crate) fn max_len(&self) -> u64 {
        self.disk.limit().max(self.memory.limit().min(MAX_MEMORY as u64))
    }

    fn warn(&self, message: std::fmt::Arguments<'_>) {
        if let Some(suppressed) = self.log.admit() {
            warn!(suppressed, "{message}");
        }
    }
}

impl Spool {
    pub(crate) fn new(storage: &Rc<SpoolStorage>, max_file_len: u64) -> Self {
        Self {
            storage: Rc::clone(storage),
            max_file_len,
            reader: None,
            file_len: 0,
            disk: storage.disk.reservation(),
            write: None,
            tail: Memory::new(storage),
        }
    }

    /// Appends all of `data`, or nothing if it fails. [`Self::poll_flush`] must complete before
    /// the next call.
    pub(crate) fn push(&mut self, data: &Bytes) -> Result<(), SpoolFull> {
        if self.tail.try_extend(data) {
            return Ok(());
        }
        self.push_to_file(data)
    }

    /// Like [`Self::push`], for a body that has at least `remaining` more bytes. If it needs a file
    /// anyway, only small pieces are collected in memory.
    pub(crate) fn push_part(&mut self, data: &Bytes, remaining: u64) -> Result<(), SpoolFull> {
        let needs_file = self.reader.is_some() || remaining > MAX_MEMORY as u64;
        if needs_file && self.tail.bytes.len() + data.len() >= MIN_CHUNK / 4 {
            return self.push_to_file(data);
        }
        self.push(data)
    }

    fn push_to_file(&mut self, data: &Bytes) -> Result<(), SpoolFull> {
        let offset = self.file_len;
        let end = offset + (self.tail.bytes.len() + data.len()) as u64;
        if end > self.max_file_len {
            return Err(SpoolFull);
        }
        if !self.disk.grow_to(end) {
            self.storage.warn(format_args!(
                "a body can't be buffered: above half of limits.buffer-disk, responses are \
                 streamed; above all of it, buffered requests get 503"
            ));
            return Err(SpoolFull);
        }
        let file = self.reader.as_ref().map(|reader| Arc::clone(reader.file()));
        let directory = Arc::clone(&self.storage.directory);
        let tail = mem::replace(&mut self.tail, Memory::new(&self.storage));
        let last = data.clone();
        let write = move || {
            let file = file.map_or_else(|| create_file(&directory).map(Arc::new), Ok);
            let result = file.and_then(|file| {
                file.write_all_at(&tail.bytes, offset)?;
                file.write_all_at(&last, offset + tail.bytes.len() as u64)?;
                Ok(file)
            });
            Write { result, tail, last }
        };
        let mut window = self.storage.waiting.as_ref().map(Quota::reservation);
        if let Some(window) = &mut window
            && !window.grow_to(stream_window().into())
        {
            // A worker reads nothing while it writes, so clients can't outrun the disk.
            self.write = Some(Box::pin(future::ready(Ok(write()))));
            return Ok(());
        }
        let permit = Arc::clone(&self.storage.writes).acquire_owned();
        self.write = Some(Box::pin(async move {
            let permit = permit.await;
            spawn_blocking(move || {
                let _held = (permit, window);
                write()
            })
            .await
        }));
        Ok(())
    }

    /// Waits until pushed data can be read. If the file can't be written, the data stays in memory,
    /// and the spool no longer uses the disk.
    ///
    /// # Errors
    ///
    /// If the data is lost, because the runtime is shutting down.
    pub(crate) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(write) = &mut self.write else { return Poll::Ready(Ok(())) };
        let joined = ready!(Pin::new(write).poll(cx));
        self.write = None;
        let Write { result, mut tail, last } = joined?;
        match result {
            Ok(file) => {
                self.file_len += (tail.bytes.len() + last.len()) as u64;
                self.reader.get_or_insert_with(|| FileReader::new(file, 0));
            }
            Err(error) => {
                self.storage
                    .warn(format_args!("{}", unwritable_message(&self.storage.directory, &error)));
                self.max_file_len = 0;
                tail.bytes.extend_from_slice(&last);
                self.tail = tail;
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Removes the oldest bytes. Returns `None` if there are none, apart from unflushed ones.
    /// At most `limit` bytes are read from the file.
    pub(crate) fn poll_pop(
        &mut self,
        cx: &mut Context<'_>,
        limit: usize,
    ) -> Poll<io::Result<Option<Bytes>>> {
        if let Some(reader) = &mut self.reader {
            let chunk =
                ready!(reader.poll_chunk(cx, self.file_len, limit)).inspect_err(|error| {
                    self.storage.warn(format_args!("can't read from limits.buffer-dir: {error}"));
                })?;
            if chunk.is_some() {
                return Poll::Ready(Ok(chunk));
            }
        }
        Poll::Ready(Ok(self.take_tail()))
    }

    /// Removes the bytes that are in memory. They follow those in the file.
    pub(crate) fn take_tail(&mut self) -> Option<Bytes> {
        if self.tail.bytes.is_empty() {
            return None;
        }
        Some(Bytes::from_owner(mem::replace(&mut self.tail, Memory::new(&self.storage))))
    }

    /// Makes the bytes in the file readable again.
    pub(crate) fn rewind_file(&mut self) {
        if let Some(reader) = &mut self.reader {
            *reader = FileReader::new(Arc::clone(reader.file()), 0);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.write.is_none()
            && self.tail.bytes.is_empty()
            && self.reader.as_ref().is_none_or(|reader| reader.offset() == self.file_len)
    }

    /// Deletes the file, and releases its share of the limits. Unread bytes in it are lost.
    pub(crate) fn release_file(&mut self) {
        self.file_len = 0;
        self.disk = self.storage.disk.reservation();
        // Closing a large unlinked file frees its blocks, which takes time.
        if let Some(reader) = self.reader.take()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn_blocking(move || drop(reader));
        }
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        self.release_file();
    }
}

impl Memory {
    fn new(storage: &SpoolStorage) -> Self {
        Self { bytes: Vec::new(), reservation: storage.memory.reservation() }
    }

    /// Appends `data` if the limits allow it. It is copied, because a small frame can keep a large
    /// read buffer alive.
    fn try_extend(&mut self, data: &[u8]) -> bool {
        let len = self.bytes.len() + data.len();
        let capacity = len.next_power_of_two();
        let fits = len <= MAX_MEMORY && self.reservation.grow_to(capacity as u64);
        if fits {
            self.bytes.reserve_exact(capacity - self.bytes.len());
            self.bytes.extend_from_slice(data);
        }
        fits
    }
}

impl AsRef<[u8]> for Memory {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns a warning if the configuration buffers bodies, but this process can't create the files.
pub(crate) fn directory_warning(config: &Config) -> Option<String> {
    if !config.has_buffering() || config.limits.buffer_disk == 0 {
        return None;
    }
    let directory = directory(&config.limits);
    file_io::call(&directory, create_file).err().map(|error| unwritable_message(&directory, &error))
}

/// The default is not `/tmp`, which is often in memory.
fn directory(limits: &Limits) -> PathBuf {
    limits.buffer_dir.clone().unwrap_or_else(|| "/var/tmp".into())
}

fn create_file(directory: &Path) -> io::Result<File> {
    let file = tempfile::tempfile_in(directory)?;
    file.set_permissions(Permissions::from_mode(0o600))?;
    Ok(file)
}

fn unwritable_message(directory: &Path, error: &io::Error) -> String {
    format!(
        "can't buffer large bodies in {}: {error}; set limits.buffer-dir to a writable directory \
         with free space",
        directory.display()
    )
}
