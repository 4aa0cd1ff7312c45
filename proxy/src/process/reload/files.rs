//! Detection of file changes by polling.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keycore_files::FileStamp;

use crate::file_io;

/// The minimum poll interval.
const INTERVAL: Duration = Duration::from_secs(1);

/// The interval is at least this multiple of the time that a poll takes, which matters with a
/// million files.
const INTERVAL_FACTOR: u32 = 20;

/// The most that one file adds to the interval, so that one that hangs does not delay the others.
const MAX_INTERVAL_PER_FILE: Duration = Duration::from_millis(1);

/// After how many polls a change is due even though files are still changing.
const MAX_BUSY_POLLS: u32 = 3;

/// A set of files whose changes trigger a reload. Polling detects changes that inotify misses, such
/// as a retargeted symbolic link in the path, or a file on a network file system.
///
/// For a path that ends in `/.`, only whether the directory can be entered counts.
pub(super) struct WatchedFiles {
    /// The files' state when they were last loaded.
    loaded: Vec<State>,
    /// The files' state at the last poll.
    last: Vec<State>,
    paths: Arc<[PathBuf]>,
    /// Whether the last poll saw the same state as the one before.
    is_stable: bool,
    /// How many polls have seen a change since the files were loaded.
    busy_polls: u32,
    pub(super) interval: Duration,
}

type State = Result<Option<FileStamp>, io::ErrorKind>;

impl WatchedFiles {
    /// Starts watching `paths`. Call this before reading them, so that no change is missed.
    pub(super) fn new(paths: Vec<PathBuf>) -> Self {
        let paths = paths.into();
        let now = states(&paths);
        Self {
            loaded: now.clone(),
            last: now,
            paths,
            is_stable: true,
            busy_polls: 0,
            interval: INTERVAL,
        }
    }

    /// Adds files to the set.
    pub(super) fn add(&mut self, paths: impl IntoIterator<Item = PathBuf>) {
        let more = paths.into_iter().collect();
        let now = states(&more);
        self.loaded.extend_from_slice(&now);
        self.last.extend(now);
        self.paths = [&self.paths[..], &more[..]].concat().into();
    }

    /// Stops watching the files that `keep` rejects.
    pub(super) fn retain(&mut self, keep: impl Fn(&Path) -> bool) {
        let kept: Vec<_> = (0..self.paths.len()).filter(|&it| keep(&self.paths[it])).collect();
        self.loaded = kept.iter().map(|&index| self.loaded[index]).collect();
        self.last = kept.iter().map(|&index| self.last[index]).collect();
        self.paths = kept.iter().map(|&index| self.paths[index].clone()).collect();
    }

    /// Replaces the set of files. A different set counts as a change that is not yet stable.
    pub(super) fn replace(&mut self, paths: Vec<PathBuf>) {
        if *self.paths != *paths {
            self.paths = paths.into();
            self.loaded.clear();
            self.last.clear();
        }
    }

    pub(super) fn paths(&self) -> &[PathBuf] {
        &self.paths
    }

    /// Takes the current state as the baseline. Call this before rereading the files.
    pub(super) fn mark_loaded(&mut self) {
        self.last = states(&self.paths);
        self.loaded.clone_from(&self.last);
        self.busy_polls = 0;
    }

    /// Corrects the baseline for files that did not exist when they were read. One that was away
    /// only between two polls may return with the same stamp, for example behind a new link.
    pub(super) fn mark_missing(&mut self, missing: &HashSet<PathBuf>) {
        for (path, loaded) in self.paths.iter().zip(&mut self.loaded) {
            if missing.contains(path) {
                *loaded = Err(io::ErrorKind::NotFound);
            }
        }
    }

    /// Takes the current state as the baseline if it has not changed for a whole interval, and
    /// returns whether it did. Call this after reading the files.
    pub(super) fn mark_loaded_if_stable(&mut self) -> bool {
        let is_stable = self.is_stable && states(&self.paths) == self.last;
        if is_stable {
            self.loaded.clone_from(&self.last);
        }
        is_stable
    }

    /// Whether a file has changed since it was loaded, but none since the previous poll. The delay
    /// lets a program finish writing several files.
    pub(super) fn poll(&mut self) -> bool {
        let start = Instant::now();
        let now = states(&self.paths);
        let longest = MAX_INTERVAL_PER_FILE * u32::try_from(now.len()).unwrap_or(u32::MAX);
        self.interval = INTERVAL.max(longest.min(start.elapsed() * INTERVAL_FACTOR));
        self.is_stable = now == self.last;
        self.last = now;
        let has_changed = self.last != self.loaded;
        self.busy_polls = if has_changed { self.busy_polls.saturating_add(1) } else { 0 };
        self.is_stable && has_changed
    }

    /// Whether a change has waited too long for all files to be stable.
    pub(super) fn is_overdue(&self) -> bool {
        self.busy_polls >= MAX_BUSY_POLLS
    }
}

fn states(paths: &Arc<[PathBuf]>) -> Vec<State> {
    let stamp = |path: &Path| {
        let metadata = path.metadata()?;
        let is_directory = path.as_os_str().as_encoded_bytes().ends_with(b"/.");
        Ok((!is_directory).then(|| FileStamp::from(&metadata)))
    };
    let stamps = file_io::call_each(paths, stamp).into_iter();
    stamps.map(|stamp| stamp.map_err(|error| error.kind())).collect()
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

    #[test]
    fn the_return_of_a_file_is_detected_although_no_poll_saw_it_missing() {
        let directory = tempfile::tempdir().unwrap();
        let [present, absent] = ["present", "absent"].map(|name| directory.path().join(name));
        std::fs::write(&present, "one").unwrap();
        for (path, has_changed) in [(present, true), (absent, false)] {
            let mut files = WatchedFiles::new(vec![path.clone()]);
            files.mark_missing(&[path].into());
            assert_eq!(files.poll(), has_changed);
        }
    }
}
