//! The files in `acme.state-dir`: each site's certificate, and the progress of its order. They
//! contain no secrets.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keycore_files::FileStamp;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use super::error::AcmeError;
use super::order_params::{self, OrderParams};
use super::{renewal, with_file};
use crate::config::{AcmeUrl, ChallengeKind};

/// Stored pauses are capped at this value.
const MAX_PAUSE: Duration = Duration::from_secs(7 * 24 * 3600);

/// How far another proxy's clock may be ahead.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_hours(24);

/// The free space that an order requires, in bytes. A chain takes about 4 KiB.
const REQUIRED_SPACE: usize = 16 * 1024;

/// The persistent state of a site's order and retries.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct Progress {
    /// The CA, challenge type, names and profile. Progress stored for other parameters is ignored.
    #[serde(rename = "of", with = "order_params")]
    pub(super) order_params: Option<OrderParams>,
    /// The URL of the current order, if any.
    pub(super) order: Option<String>,
    /// The names that this order leaves out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) omission: Option<Omission>,
    /// Whether the CA may have issued that order's certificate.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_finalized: bool,
    /// The number of attempts that have ended without a result for that order.
    pub(super) stalls: u32,
    /// The number of consecutive failures.
    pub(super) failures: u32,
    /// A digest of the settings with which the last attempt failed; empty if unknown.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) failed_with: String,
    /// The earliest time of the next attempt, in Unix time.
    pub(super) not_before: u64,
    /// When the last certificate was issued, in Unix time.
    pub(super) issued: u64,
    /// The number of consecutive orders that were made long before the certificate was due.
    pub(super) early: u32,
    /// The `order_params` of the current certificate while `issued` is 0, if they are known.
    #[serde(skip_serializing_if = "Option::is_none", with = "order_params")]
    pub(super) previous_params: Option<OrderParams>,
    /// Why the last attempt failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) failure: Option<String>,
    /// The id of the last request of `hsm-proxy renew` that was accepted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) request: Option<String>,
    /// Whether to order a certificate even though the current one is not due.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_forced: bool,
    /// The challenge for the next order, unless one is configured. It is the last one that worked,
    /// or else the one that has not failed last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) challenge: Option<ChallengeKind>,
    /// The id of the claim under which the order runs, if the certificate is shared.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) claim: Option<String>,
    /// Whether storing this state has failed.
    #[serde(skip)]
    pub(super) is_unsaved: bool,
    /// Whether this attempt has abandoned an order whose certificate the CA may have issued.
    #[serde(skip)]
    pub(super) has_discarded_certificate: bool,
}

impl Progress {
    /// Parses stored progress. Returns a fresh one if it is malformed.
    pub(super) fn parse(text: &[u8]) -> Self {
        serde_json::from_slice(text).unwrap_or_default()
    }

    /// Returns this progress if it has these `order_params`. Otherwise returns a fresh one, which
    /// remembers where the current certificate came from.
    pub(super) fn for_order(self, order_params: &OrderParams) -> Self {
        if self.order_params.as_ref() == Some(order_params) {
            return self;
        }
        self.for_other_site(Some(order_params))
    }

    /// Returns a fresh progress for a site that takes over the certificate of this one.
    pub(super) fn for_other_site(&self, order_params: Option<&OrderParams>) -> Self {
        Self {
            order_params: order_params.cloned(),
            previous_params: self.origin().cloned(),
            challenge: self.challenge,
            ..Self::default()
        }
    }

    /// Returns the parameters with which the current certificate was ordered.
    pub(super) fn origin(&self) -> Option<&OrderParams> {
        if self.issued > 0 { self.order_params.as_ref() } else { self.previous_params.as_ref() }
    }

    /// Accepts a request of `hsm-proxy renew`, which also ends any backoff.
    pub(super) fn accept(&mut self, request: String) {
        self.clear_failures();
        (self.request, self.is_forced) = (Some(request), true);
    }

    /// Whether no order is requested, under way or failing.
    pub(super) fn is_settled(&self) -> bool {
        self.order.is_none() && self.failures == 0 && !self.is_forced
    }

    pub(super) fn abandon_order(&mut self) {
        self.has_discarded_certificate |= self.is_finalized;
        (self.order, self.is_finalized, self.stalls) = (None, false, 0);
        self.omission = None;
    }

    /// Continues the order of `other`.
    pub(super) fn copy_order(&mut self, other: &Self) {
        self.order.clone_from(&other.order);
        self.omission.clone_from(&other.omission);
        self.is_finalized = other.is_finalized;
        self.stalls = other.stalls;
    }

    /// Takes over the failures of `other`, and the pause after them.
    pub(super) fn copy_backoff(&mut self, other: &Self) {
        self.failures = other.failures;
        self.failure.clone_from(&other.failure);
        self.failed_with.clone_from(&other.failed_with);
        self.not_before = other.not_before;
        self.challenge = other.challenge;
    }

    pub(super) fn clear_failures(&mut self) {
        (self.failures, self.failure, self.not_before) = (0, None, 0);
        self.failed_with.clear();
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
        let pause = Duration::from_secs(self.not_before).saturating_sub(now);
        // A clock that was once ahead must not stop renewals for long.
        if pause > 2 * MAX_PAUSE { Duration::ZERO } else { pause.min(MAX_PAUSE) }
    }

    /// Sets the pause, counted from `now`.
    pub(super) fn set_pause(&mut self, now: SystemTime, pause: Duration) {
        let until = now.duration_since(UNIX_EPOCH).unwrap_or_default() + pause.min(MAX_PAUSE);
        self.not_before = until.as_secs();
    }

    /// Whether `issued` is from a clock that was ahead of `now`, which is in Unix time.
    pub(super) fn is_from_future(&self, now: u64) -> bool {
        self.issued > now + MAX_CLOCK_DIFFERENCE.as_secs()
    }

    /// Returns the `issued` of a successor that was obtained at `time`. Proxies order a site's
    /// certificates by it, so it increases even if their clocks differ.
    pub(super) fn next_issued(&self, time: u64) -> u64 {
        if self.is_from_future(time) { time } else { time.max(self.issued + 1) }
    }

    /// Returns the state after a certificate with this lifetime was issued, including the cooldown
    /// before the next order. `due_at_issuance` means that it is already due for renewal.
    pub(super) fn succeeded(
        &self,
        now: SystemTime,
        lifetime: Duration,
        base: Duration,
        due_at_issuance: bool,
    ) -> Self {
        let unix = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        let since = unix.saturating_sub(Duration::from_secs(self.issued));
        let early =
            if renewal::is_early(since, lifetime) { self.early.saturating_add(1) } else { 0 };
        let mut progress = Self {
            order_params: self.order_params.clone(),
            issued: self.next_issued(unix.as_secs()),
            early,
            request: self.request.clone(),
            challenge: self.challenge,
            ..Self::default()
        };
        progress.set_pause(now, renewal::cooldown(lifetime, base, early, due_at_issuance));
        progress
    }

    /// Merges another record of the same site, keeping the later times and the higher failure
    /// count. A record that could not be stored replaces this one, unless its certificate is older.
    pub(super) fn merge(&mut self, other: &Self) {
        if other.is_unsaved && other.issued >= self.issued {
            return self.clone_from(other);
        }
        if other.issued < self.issued {
            // Another proxy has succeeded since.
            return;
        }
        if other.issued > self.issued {
            (self.issued, self.early) = (other.issued, other.early);
        }
        self.failures = self.failures.max(other.failures);
        self.not_before = self.not_before.max(other.not_before);
    }
}

/// Some names of a site, and why the order that included them has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Omission {
    pub(super) names: Vec<Box<str>>,
    pub(super) reason: String,
    pub(super) retry_after: Option<Duration>,
}

/// The files of one site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SiteFiles {
    pub(super) certificate: PathBuf,
}

/// A file lock that is held during an order, so that only one of the proxies that share the
/// directory orders.
pub(super) struct Lock {
    _file: File,
}

impl SiteFiles {
    /// Runs `work` on a blocking thread, with a timeout.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, AcmeError> + Send + 'static,
    ) -> Result<T, AcmeError> {
        let owned = self.clone();
        with_file(&self.certificate, move || work(&owned)).await
    }

    pub(super) fn progress(&self) -> PathBuf {
        self.certificate.with_extension("json")
    }

    /// The file in which `hsm-proxy renew` leaves the id of its request.
    pub(super) fn request_file(&self) -> PathBuf {
        self.certificate.with_extension("renew")
    }

    /// Returns the id of a pending request of `hsm-proxy renew`.
    pub(super) fn request(&self) -> Option<String> {
        keycore_files::read_to_string(self.request_file(), 64).ok()
    }

    /// Returns a value that changes with the certificate and with a request.
    pub(super) fn stamps(&self) -> [Option<FileStamp>; 2] {
        [FileStamp::of(&self.certificate), FileStamp::of(&self.request_file())]
    }

    /// Reads the progress. Returns a fresh one if the file is unreadable.
    pub(super) fn read(&self) -> Progress {
        let stored = keycore_files::read(self.progress(), keycore_files::MAX_STATE_FILE);
        Progress::parse(&stored.unwrap_or_default())
    }

    pub(super) fn write(&self, progress: &Progress) -> Result<(), AcmeError> {
        replace(&self.progress(), "tmp", &progress.bytes(), 0o600)
    }

    /// Replaces the certificate.
    pub(super) fn install(&self, chain: &str) -> Result<(), AcmeError> {
        replace(&self.certificate, "new", chain.as_bytes(), 0o644)
    }

    /// Fails if a certificate could not be stored. The caller must hold the lock.
    pub(super) fn check_space(&self) -> Result<(), AcmeError> {
        let path = self.certificate.with_extension("new");
        let written = write(&path, &[b'\n'; REQUIRED_SPACE], 0o644);
        let removed = fs::remove_file(&path);
        written.and(removed).map_err(|source| AcmeError::File { path, source })
    }

    /// Whether a process holds the lock. Creates no file.
    pub(super) fn is_locked(&self) -> bool {
        let file = keycore_files::open_regular(
            self.certificate.with_extension("lock"),
            OpenOptions::new().read(true),
        );
        file.is_ok_and(|file| flock(&file, FlockOperation::NonBlockingLockShared).is_err())
    }

    /// Takes the lock; `None` if another process holds it. The lock is released when that process
    /// exits, even by a crash.
    pub(super) fn lock(&self) -> Result<Option<Lock>, AcmeError> {
        let path = self.certificate.with_extension("lock");
        let failed = |source| AcmeError::File { path: path.clone(), source };
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory).map_err(failed)?;
        }
        let file = keycore_files::open_regular(
            &path,
            OpenOptions::new().create(true).truncate(false).write(true).mode(0o600),
        )
        .map_err(failed)?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(Lock { _file: file })),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
            Err(error) => Err(failed(error.into())),
        }
    }
}

/// Replaces a file atomically, by writing a file with the extension `temporary` and renaming it.
fn replace(path: &Path, temporary: &str, content: &[u8], mode: u32) -> Result<(), AcmeError> {
    let new = path.with_extension(temporary);
    if let Err(source) = write(&new, content, mode) {
        // A partial file would occupy space on a full disk.
        let _ = fs::remove_file(&new);
        return Err(AcmeError::File { path: new, source });
    }
    fs::rename(&new, path).map_err(|source| AcmeError::File { path: path.to_owned(), source })?;
    if let Some(directory) = path.parent() {
        // Syncs the rename. If that fails, a power cut may restore the old file, which is harmless.
        let _ = File::open(directory).and_then(|directory| directory.sync_all());
    }
    Ok(())
}

fn write(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let mut file = keycore_files::open_regular(
        path,
        OpenOptions::new().create(true).truncate(true).write(true).mode(mode),
    )?;
    // Set the mode explicitly, since the umask or a leftover file could give another one.
    file.set_permissions(fs::Permissions::from_mode(mode))?;
    file.write_all(content)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_replaced_atomically_and_locked_exclusively() {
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
    fn progress_is_kept_only_for_the_same_purpose() {
        let directory = tempfile::tempdir().unwrap();
        let files = SiteFiles { certificate: directory.path().join("a.example.pem") };
        let [a, b] = ["ca http-01 a", "ca http-01 b"].map(|it| OrderParams::parse(it).unwrap());
        let order = Some("https://ca.example/1".to_owned());
        let progress = Progress {
            order_params: Some(a.clone()),
            order,
            failures: 3,
            not_before: 100,
            issued: 50,
            early: 1,
            ..Progress::default()
        };
        files.write(&progress).unwrap();
        assert_eq!(files.read().for_order(&a), progress);
        assert_eq!(
            files.read().for_order(&b),
            Progress {
                order_params: Some(b),
                previous_params: Some(a.clone()),
                ..Progress::default()
            }
        );
        assert_eq!(progress.pause(UNIX_EPOCH + Duration::from_secs(40)), Duration::from_secs(60));
        assert_eq!(progress.pause(SystemTime::now()), Duration::ZERO);
        let mut fresh = Progress { order_params: Some(a.clone()), ..Progress::default() };
        fresh.merge(&progress);
        assert_eq!(fresh, Progress { order: None, ..progress.clone() });
        let mut far = Progress { not_before: u64::MAX, ..Progress::default() };
        assert_eq!(far.pause(UNIX_EPOCH), Duration::ZERO, "this pause would never end");
        far.set_pause(UNIX_EPOCH, Duration::MAX);
        assert_eq!(far.pause(UNIX_EPOCH), MAX_PAUSE);
        fs::write(files.progress(), "{").unwrap();
        assert_eq!(files.read().failures, 0);
    }

    #[test]
    fn order_parameters_keep_their_stored_form() {
        let text = "https://ca.example/dir dns-01 a.example *.b.example profile=short lived";
        let stored =
            Progress::parse(format!(r#"{{"of":"","previous-params":"{text}"}}"#).as_bytes());
        let origin = stored.origin().unwrap();
        assert_eq!(origin.directory, "https://ca.example/dir");
        assert_eq!(origin.names, ["a.example", "*.b.example"]);
        assert_eq!(origin.profile.as_deref(), Some("short lived"));
        let written = serde_json::json!(stored);
        assert!(written["of"] == "" && written["previous-params"] == text, "{written}");
    }

    #[test]
    fn orders_that_come_early_are_counted() {
        let day = Duration::from_secs(24 * 3600);
        let minute = Duration::from_secs(60);
        let lifetime = day * 90;
        let mut now = UNIX_EPOCH + day * 20_000;
        let mut progress = Progress::default();
        // A CA that wants each certificate renewed at once.
        let mut pauses = Vec::new();
        for _ in 0..6 {
            progress = progress.succeeded(now, lifetime, minute, false);
            pauses.push(progress.pause(now));
            now += progress.pause(now);
        }
        assert_eq!(pauses, [minute, minute, minute, lifetime / 20, lifetime / 20, lifetime / 20]);
        // A long time without an order ends the series of early ones.
        now += day * 60;
        assert_eq!(progress.succeeded(now, lifetime, minute, false).pause(now), minute);
        assert!(progress.succeeded(now, lifetime, minute, true).pause(now) > day * 4);
    }
}
