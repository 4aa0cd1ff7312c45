use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use keycore_files::FileStamp;

/// How often the files are checked.
const INTERVAL: Duration = Duration::from_secs(1);

/// Checking the files takes at most one part in this many of the time. With a million files, the
/// interval grows.
const SHARE: u32 = 20;

/// Files that cause a reload when they change. They are checked regularly. That also finds changes
/// that the kernel's notifications miss: a symbolic link on the way to the file that leads
/// elsewhere, and files on other machines.
pub(super) struct Files {
    /// Their state when the configuration in service was read.
    loaded: Vec<Option<FileStamp>>,
    /// Their state at the last look.
    last: Vec<Option<FileStamp>>,
    paths: Vec<PathBuf>,
    pub(super) interval: Duration,
}

impl Files {
    /// Watches these files. To be called before they are read, so that no change is missed.
    pub(super) fn new(paths: Vec<PathBuf>) -> Self {
        let now = stamps(&paths);
        Self { loaded: now.clone(), last: now, paths, interval: INTERVAL }
    }

    /// Watches these files as well, from now on.
    pub(super) fn add(&mut self, paths: impl IntoIterator<Item = PathBuf>) {
        let more: Vec<_> = paths.into_iter().collect();
        let now = stamps(&more);
        self.loaded.extend_from_slice(&now);
        self.last.extend(now);
        self.paths.extend(more);
    }

    /// To be called before the files are read again: changes are counted from now on.
    pub(super) fn read_again(&mut self) {
        self.last = stamps(&self.paths);
        self.loaded.clone_from(&self.last);
    }

    /// Whether one of the files has changed, and all of them have stayed the same since the last
    /// check. So a program that writes several files can finish.
    pub(super) fn look(&mut self) -> bool {
        let start = Instant::now();
        let now = stamps(&self.paths);
        self.interval = INTERVAL.max(start.elapsed() * SHARE);
        let rests = now == self.last;
        self.last = now;
        rests && self.last != self.loaded
    }
}

fn stamps(paths: &[PathBuf]) -> Vec<Option<FileStamp>> {
    paths.iter().map(PathBuf::as_path).map(FileStamp::of as fn(&Path) -> _).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_seen_once_it_rests_however_it_is_made() {
        let directory = tempfile::tempdir().unwrap();
        let [file, link, other] = ["file", "link", "other"].map(|name| directory.path().join(name));
        std::fs::write(&file, "one").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let mut files = Files::new(vec![link.clone()]);
        assert!(!files.look());

        std::fs::write(&file, "two, longer").unwrap();
        assert!(!files.look(), "somebody may be writing still");
        std::fs::write(&file, "two, longer still").unwrap();
        assert!(!files.look(), "somebody may be writing still");
        assert!(files.look());

        let mut files = Files::new(vec![link.clone()]);
        std::fs::write(&other, "two, longer still").unwrap();
        std::fs::remove_file(&link).unwrap();
        std::os::unix::fs::symlink(&other, &link).unwrap();
        assert!(!files.look());
        assert!(files.look(), "the link leads elsewhere");

        let mut files = Files::new(vec![link.clone()]);
        std::fs::rename(&file, &other).unwrap();
        assert!(!files.look());
        assert!(files.look(), "another file came under the name");
    }
}
