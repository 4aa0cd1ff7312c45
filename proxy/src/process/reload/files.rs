//! Detection of file changes by polling.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use keycore_files::FileStamp;

/// The minimum poll interval.
const INTERVAL: Duration = Duration::from_secs(1);

/// The interval is at least this multiple of the time that a poll takes, which matters with a
/// million files.
const INTERVAL_FACTOR: u32 = 20;

/// A set of files whose changes trigger a reload. Polling detects changes that inotify misses, such
/// as a retargeted symbolic link in the path, or a file on a network file system.
pub(super) struct WatchedFiles {
    /// The files' state when they were last loaded.
    loaded: Vec<Option<FileStamp>>,
    /// The files' state at the last poll.
    last: Vec<Option<FileStamp>>,
    paths: Vec<PathBuf>,
    pub(super) interval: Duration,
}

impl WatchedFiles {
    /// Starts watching `paths`. Call this before reading them, so that no change is missed.
    pub(super) fn new(paths: Vec<PathBuf>) -> Self {
        let now = stamps(&paths);
        Self { loaded: now.clone(), last: now, paths, interval: INTERVAL }
    }

    /// Adds files to the set.
    pub(super) fn add(&mut self, paths: impl IntoIterator<Item = PathBuf>) {
        let more: Vec<_> = paths.into_iter().collect();
        let now = stamps(&more);
        self.loaded.extend_from_slice(&now);
        self.last.extend(now);
        self.paths.extend(more);
    }

    /// Takes the current state as the baseline. Call this before rereading the files.
    pub(super) fn mark_loaded(&mut self) {
        self.last = stamps(&self.paths);
        self.loaded.clone_from(&self.last);
    }

    /// Whether a file has changed since it was loaded, but none since the previous poll. The delay
    /// lets a program finish writing several files.
    pub(super) fn poll(&mut self) -> bool {
        let start = Instant::now();
        let now = stamps(&self.paths);
        self.interval = INTERVAL.max(start.elapsed() * INTERVAL_FACTOR);
        let is_stable = now == self.last;
        self.last = now;
        is_stable && self.last != self.loaded
    }
}

fn stamps(paths: &[PathBuf]) -> Vec<Option<FileStamp>> {
    paths.iter().map(PathBuf::as_path).map(FileStamp::of as fn(&Path) -> _).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_relinks_and_renames_are_detected_once_stable() {
        let directory = tempfile::tempdir().unwrap();
        let [file, link, other] = ["file", "link", "other"].map(|name| directory.path().join(name));
        std::fs::write(&file, "one").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let mut files = WatchedFiles::new(vec![link.clone()]);
        assert!(!files.poll());

        std::fs::write(&file, "two, longer").unwrap();
        assert!(!files.poll(), "the writer may not have finished");
        std::fs::write(&file, "two, longer still").unwrap();
        assert!(!files.poll(), "the writer may not have finished");
        assert!(files.poll());

        let mut files = WatchedFiles::new(vec![link.clone()]);
        std::fs::write(&other, "two, longer still").unwrap();
        std::fs::remove_file(&link).unwrap();
        std::os::unix::fs::symlink(&other, &link).unwrap();
        assert!(!files.poll());
        assert!(files.poll(), "the link was retargeted");

        let mut files = WatchedFiles::new(vec![link.clone()]);
        std::fs::rename(&file, &other).unwrap();
        assert!(!files.poll());
        assert!(files.poll(), "the file was replaced by a rename");
    }
}
