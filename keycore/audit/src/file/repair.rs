//! Detects that the open segment was deleted, replaced or truncated, and keeps the log writable.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use crate::chain::Head;
use crate::file::segment::{self, HEADER_LEN, Header};
use crate::file::{FileSink, OpenError, OpenSegment, lock_directory, private_file_options};
use crate::log::Damage;

/// Number of bytes that are copied at a time.
const CHUNK_LEN: usize = 64 << 10;

impl FileSink {
    /// Implements [`Sink::repair`](crate::Sink::repair).
    pub(super) fn repair_files(&mut self) -> io::Result<Option<Damage>> {
        // A missing directory matters only if the segment is missing too.
        let locked = self.restore_lock();
        let Some(current) = &mut self.current else { return locked.map(|()| None) };
        let path = segment::path(&self.directory, current.first);
        let first = current.first;
        if !current.is_intact(self.head) {
            locked?;
            self.current = None;
            return Ok(Some(Damage::Overwritten { segment: path, first }));
        }
        if !is_unlinked(&current.file, &path) {
            let Some(offset) = current.unreported_damage() else { return Ok(None) };
            current.is_damage_reported = true;
            return Ok(Some(Damage::Changed { segment: path, offset }));
        }
        locked?;
        current.file = restore(current, &path)?;
        current.synced = (current.end, self.head);
        current.sync_failed = false;
        File::open(&self.directory)?.sync_all()?;
        let oldest = segment::list(&self.directory)?.first().map_or(first, |(oldest, _)| *oldest);
        Ok(Some(Damage::Deleted { segment: path, oldest }))
    }

    /// Whether the open segment needs [`Self::repair_files`].
    pub(super) fn needs_repair(&self) -> bool {
        self.current.as_ref().is_some_and(|current| {
            !current.is_intact(self.head)
                || current.unreported_damage().is_some()
                || is_unlinked(&current.file, &segment::path(&self.directory, current.first))
        })
    }

    /// Creates the directory and its lock again if they were deleted.
    fn restore_lock(&mut self) -> io::Result<()> {
        if is_unlinked(&self.lock, &self.directory.join("lock")) {
            self.lock = lock_directory(&self.directory).map_err(|error| match &error {
                OpenError::Io { source, .. } => io::Error::new(source.kind(), error),
                _ => io::Error::other(error),
            })?;
        }
        Ok(())
    }
}

impl OpenSegment {
    fn unreported_damage(&self) -> Option<u64> {
        self.damaged_at.get().copied().filter(|_| !self.is_damage_reported)
    }

    /// Whether the file still has its header and ends with `head`.
    fn is_intact(&self, head: Head) -> bool {
        let mut header = [0; HEADER_LEN as usize];
        let is_other_header = self.file.read_exact_at(&mut header, 0).is_ok()
            && !Header::decode(&header).is_ok_and(|header| header.first == self.first);
        !(self.was_truncated || is_other_header || self.lacks_tail(head))
    }

    /// Whether the last bytes that were written are gone. Headers and records both end with a head.
    pub(super) fn lacks_tail(&self, head: Head) -> bool {
        let mut tail = [0; 32];
        match self.file.read_exact_at(&mut tail, self.end - 32) {
            Ok(()) => tail != head.0,
            Err(error) => error.kind() == ErrorKind::UnexpectedEof,
        }
    }
}

/// Whether `path` is known not to lead to `file`.
fn is_unlinked(file: &File, path: &Path) -> bool {
    match (file.metadata(), fs::metadata(path)) {
        (Ok(open), Ok(named)) => (open.dev(), open.ino()) != (named.dev(), named.ino()),
        (_, Err(error)) => matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
        (Err(_), Ok(_)) => false,
    }
}

/// Copies an unlinked segment to `path`. A file that has taken its place is kept as evidence.
fn restore(segment: &OpenSegment, path: &Path) -> io::Result<File> {
    let draft = path.with_extension("restoring");
    let copy = private_file_options().create(true).truncate(true).open(&draft)?;
    let restored = (|| {
        let mut chunk = vec![0; CHUNK_LEN];
        for offset in (0..segment.end).step_by(CHUNK_LEN) {
            let chunk = &mut chunk[..(segment.end - offset).min(CHUNK_LEN as u64) as usize];
            segment.file.read_exact_at(chunk, offset)?;
            copy.write_all_at(chunk, offset)?;
        }
        copy.sync_data()?;
        if fs::symlink_metadata(path).is_ok() {
            fs::rename(path, path.with_extension(format!("{}.replaced", segment.end)))?;
        }
        fs::rename(&draft, path)
    })();
    if restored.is_err() {
        // A partial copy would keep the disk full.
        let _best_effort = fs::remove_file(&draft);
    }
    restored.map(|()| copy)
}
