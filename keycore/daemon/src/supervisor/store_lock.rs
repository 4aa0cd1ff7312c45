//! Notices a replica that holds the store's write lock without writing.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use rustix::process::{Flock, FlockType, fcntl_getlk};

/// The byte of the file `-shm` that a writer locks: <https://sqlite.org/walformat.html>.
const WRITE_LOCK: u64 = 120;

/// The writer at the last poll, and the time of the first poll that found it unchanged.
#[derive(Default)]
pub(super) struct StoreLock(Option<(Writer, Instant)>);

#[derive(PartialEq)]
struct Writer {
    pid: u32,
    last_write: SystemTime,
}

impl StoreLock {
    /// Returns the process that has held the lock for more than `limit` without writing.
    pub(super) fn poll(&mut self, store: &Path, limit: Duration) -> Option<u32> {
        let now = Instant::now();
        let previous = self.0.take();
        let writer = writer(store)?;
        let previous = previous.filter(|(previous, _)| *previous == writer);
        let (writer, since) = self.0.insert(previous.unwrap_or((writer, now)));
        (now - *since > limit).then_some(writer.pid)
    }
}

fn writer(store: &Path) -> Option<Writer> {
    let index = store.with_extension("db-shm");
    let index = keycore_files::open_regular(&index, File::options().read(true)).ok()?;
    let lock = Flock { start: WRITE_LOCK, length: 1, ..FlockType::WriteLock.into() };
    let pid = fcntl_getlk(&index, &lock).ok()??.pid?.as_raw_pid().cast_unsigned();
    let last_write = fs::metadata(store.with_extension("db-wal")).ok()?.modified().ok()?;
    Some(Writer { pid, last_write })
}
