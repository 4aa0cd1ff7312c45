//! The files in `acme.state-dir`: for each site its certificate, and beside it the progress of its
//! order. They contain no secrets.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use super::error::Failure;
use super::renewal;
use crate::config::AcmeUrl;

/// A longer pause counts as this one.
const LONGEST_PAUSE: Duration = Duration::from_secs(7 * 24 * 3600);

/// The progress of an order, and the failures before it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct Progress {
    /// What is ordered, and where. Progress with another purpose is ignored.
    pub(super) of: String,
    /// The URL of the order, if one was begun.
    pub(super) order: Option<String>,
    /// Failures in a row.
    pub(super) failures: u32,
    /// The earliest time of the next attempt, in Unix time.
    pub(super) not_before: u64,
    /// The time of the last certificate, in Unix time.
    pub(super) issued: u64,
    /// Orders in a row that came long before the certificate was due.
    pub(super) early: u32,
}

impl Progress {
    /// Reads the progress for the purpose `of`. Begins anew if the text is damaged or has another
    /// purpose.
    pub(super) fn parse(text: &[u8], of: &str) -> Self {
        match serde_json::from_slice::<Self>(text) {
            Ok(progress) if progress.of == of => progress,
            _ => Self { of: of.to_owned(), ..Self::default() },
        }
    }

    pub(super) fn bytes(&self) -> Vec<u8> {
        serde_json::json!(self).to_string().into_bytes()
    }

    pub(super) fn order(&self) -> Option<AcmeUrl> {
        self.order.as_ref()?.parse().ok()
    }

    /// Returns how long to wait until the next attempt.
    pub(super) fn pause(&self, now: SystemTime) -> Duration {
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        // A clock that was once ahead must not stop renewals for long.
        Duration::from_secs(self.not_before).saturating_sub(now).min(LONGEST_PAUSE)
    }

    /// Sets the pause, counted from `now`.
    pub(super) fn rest(&mut self, now: SystemTime, pause: Duration) {
        let until = now.duration_since(UNIX_EPOCH).unwrap_or_default().saturating_add(pause);
        self.not_before = until.as_secs();
    }

    /// Returns the progress after a certificate with this life was issued, with the pause before
    /// the next order. `born_due` says that the certificate is to be renewed already.
    pub(super) fn succeeded(
        &self,
        now: SystemTime,
        life: Duration,
        first: Duration,
        born_due: bool,
    ) -> Self {
        let unix = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        let since = unix.saturating_sub(Duration::from_secs(self.issued));
        let early = if renewal::is_early(since, life) { self.early.saturating_add(1) } else { 0 };
        let mut progress =
            Self { of: self.of.clone(), issued: unix.as_secs(), early, ..Self::default() };
        progress.rest(now, renewal::rest(life, first, early, born_due));
        progress
    }

    /// Joins two records of the same order: takes the later times and the larger number of
    /// failures.
    pub(super) fn heed(&mut self, other: &Self) {
        if other.issued > self.issued {
            (self.issued, self.early) = (other.issued, other.early);
        }
        self.failures = self.failures.max(other.failures);
        self.not_before = self.not_before.max(other.not_before);
    }
}

/// The files of one site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SiteFiles {
    pub(super) certificate: PathBuf,
}

/// The lock that is held while a certificate is ordered. It makes sure that only one of several
/// proxies with the same directory orders.
pub(super) struct Lock {
    _file: File,
}

impl SiteFiles {
    fn progress(&self) -> PathBuf {
        self.certificate.with_extension("json")
    }

    /// Reads the progress for the purpose `of`. Begins anew if the file can't be read or has
    /// another purpose.
    pub(super) fn read(&self, of: &str) -> Progress {
        let stored = keycore_files::read(self.progress(), keycore_files::MAX_STATE_FILE);
        Progress::parse(&stored.unwrap_or_default(), of)
    }

    pub(super) fn write(&self, progress: &Progress) -> Result<(), Failure> {
        replace(&self.progress(), &progress.bytes(), 0o600)
    }

    /// Replaces the certificate.
    pub(super) fn install(&self, chain: &str) -> Result<(), Failure> {
        replace(&self.certificate, chain.as_bytes(), 0o644)
    }

    /// Takes the lock; `None` if another process has it. The lock is free as soon as that process
    /// has ended, in whatever way.
    pub(super) fn lock(&self) -> Result<Option<Lock>, Failure> {
        let path = self.certificate.with_extension("lock");
        let failed = |source| Failure::File { path: path.clone(), source };
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory).map_err(failed)?;
        }
        let mut options = OpenOptions::new();
        let file = options
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(&path)
            .map_err(failed)?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(Lock { _file: file })),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
            Err(error) => Err(failed(error.into())),
        }
    }
}

/// Writes a new file beside the old one, and renames it over the old one. So readers see either the
/// old content or the new.
fn replace(path: &Path, content: &[u8], mode: u32) -> Result<(), Failure> {
    let new = path.with_extension("new");
    let failed = |source: io::Error| Failure::File { path: new.clone(), source };
    let written = || {
        let mut file =
            OpenOptions::new().create(true).truncate(true).write(true).mode(mode).open(&new)?;
        // Set explicitly, since the umask and a file that was left over may say otherwise.
        file.set_permissions(fs::Permissions::from_mode(mode))?;
        file.write_all(content)?;
        file.sync_all()
    };
    written().map_err(failed)?;
    fs::rename(&new, path).map_err(failed)?;
    if let Some(directory) = path.parent() {
        // Brings the rename to the disk. If that fails, the old file may come back after a power
        // cut, which is as good as before.
        let _ = File::open(directory).and_then(|directory| directory.sync_all());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_replaced_whole_and_locked_by_one() {
        let directory = tempfile::tempdir().unwrap();
        let files = SiteFiles { certificate: directory.path().join("sub/a.example.pem") };
        let lock = files.lock().unwrap().unwrap();
        assert!(files.lock().unwrap().is_none());
        drop(lock);
        assert!(files.lock().unwrap().is_some());

        files.install("none").unwrap();
        files.install("one").unwrap();
        assert_eq!(fs::read_to_string(&files.certificate).unwrap(), "one");
        assert_eq!(fs::metadata(&files.certificate).unwrap().permissions().mode() & 0o777, 0o644);
        assert!(!files.certificate.with_extension("new").exists());
    }

    #[test]
    fn progress_is_kept_for_what_it_is_of() {
        let directory = tempfile::tempdir().unwrap();
        let files = SiteFiles { certificate: directory.path().join("a.example.pem") };
        let order = Some("https://ca.example/1".to_owned());
        let progress = Progress {
            of: "a".to_owned(),
            order,
            failures: 3,
            not_before: 100,
            issued: 50,
            early: 1,
        };
        files.write(&progress).unwrap();
        assert_eq!(files.read("a"), progress);
        assert_eq!(files.read("b"), Progress { of: "b".to_owned(), ..Progress::default() });
        assert_eq!(progress.pause(UNIX_EPOCH + Duration::from_secs(40)), Duration::from_secs(60));
        assert_eq!(progress.pause(SystemTime::now()), Duration::ZERO);
        let mut fresh = Progress { of: "a".to_owned(), ..Progress::default() };
        fresh.heed(&progress);
        assert_eq!(fresh, Progress { order: None, ..progress.clone() });
        let far = Progress { not_before: u64::MAX, ..Progress::default() };
        assert_eq!(far.pause(SystemTime::now()), LONGEST_PAUSE);
        fs::write(files.progress(), "{").unwrap();
        assert_eq!(files.read("a").failures, 0);
    }

    #[test]
    fn orders_that_come_early_are_counted() {
        let day = Duration::from_secs(24 * 3600);
        let (minute, life) = (Duration::from_secs(60), day * 90);
        let mut now = UNIX_EPOCH + day * 20_000;
        let mut progress = Progress::default();
        // An authority that wants each certificate renewed at once.
        let mut pauses = Vec::new();
        for _ in 0..6 {
            progress = progress.succeeded(now, life, minute, false);
            pauses.push(progress.pause(now));
            now += progress.pause(now);
        }
        assert_eq!(pauses, [minute, minute, minute, life / 20, life / 20, life / 20]);
        // A long time without an order ends the series of early ones.
        now += day * 60;
        assert_eq!(progress.succeeded(now, life, minute, false).pause(now), minute);
        assert!(progress.succeeded(now, life, minute, true).pause(now) > day * 4);
    }
}
