//! Keeps the last good unseal file, and finds out before a restart whether it still works.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use keycore_backup::{Share, SharePurpose};
use keycore_client::blocking::Client;
use keycore_files::FileStamp;
use keycore_wire::{IdentifyUnseal, Secret, UnsealIdentity, UnsealMethod};

use super::file::UnsealFile;
use super::{KeySource, UnsealError, read_file};

/// How often the file is compared with the cluster's unseal method.
const COMPARE_INTERVAL: Duration = Duration::from_secs(2);

/// How often the file is opened, to prove that the device still has its key.
const OPEN_INTERVAL: Duration = Duration::from_hours(1);

/// The longest delay after a failure to open the file. Such a failure can restart the library.
const MAX_RETRY_DELAY: Duration = Duration::from_mins(5);

/// The unseal file, and what is known about it.
pub(super) struct Monitor {
    path: PathBuf,
    stamp: Option<FileStamp>,
    /// The last version that could be parsed.
    file: Option<UnsealFile>,
    /// Why the current version can't be parsed.
    read_error: Option<UnsealError>,
    /// Why `file` would not unseal a new replica.
    problem: Option<UnsealError>,
    content: Option<Content>,
    next_comparison: Instant,
    next_opening: Instant,
    retry_delay: Duration,
}

/// The public properties of what a file contains.
#[derive(Clone, Copy)]
enum Content {
    Shares {
        split_id: [u8; 8],
        count: usize,
    },
    /// A secret names no unseal method, so it is assumed to belong to the first one that is seen.
    Secret {
        id: Option<[u8; 8]>,
    },
}

impl Monitor {
    pub(super) fn new(path: PathBuf) -> Self {
        Self {
            path,
            stamp: None,
            file: None,
            read_error: None,
            problem: None,
            content: None,
            next_comparison: Instant::now(),
            next_opening: Instant::now(),
            retry_delay: COMPARE_INTERVAL,
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn file(&self) -> Option<&UnsealFile> {
        self.file.as_ref()
    }

    /// Reads the file if it has changed. Returns whether it has a new good version.
    pub(super) fn reload(&mut self) -> bool {
        let stamp = FileStamp::of(&self.path);
        if stamp.is_none() && self.file.is_none() {
            self.read_error = None;
            return false;
        }
        if stamp == self.stamp && self.read_error.is_none() {
            return false;
        }
        self.stamp = stamp;
        let read = read_file(&self.path).map(|file| {
            let is_new = self.file.as_ref().is_none_or(|old| old.to_text() != file.to_text());
            if is_new {
                *self = Self { stamp, file: Some(file), ..Self::new(self.path.clone()) };
            }
            is_new
        });
        let is_new = matches!(read, Ok(true));
        self.read_error = read.err();
        is_new
    }

    /// Records that the file's `parts` have unsealed a replica.
    pub(super) fn on_unsealed(&mut self, parts: &[Secret]) {
        self.content = Some(Content::from_parts(parts));
        self.problem = None;
        self.next_comparison = Instant::now();
        self.next_opening = Instant::now() + OPEN_INTERVAL;
        self.retry_delay = COMPARE_INTERVAL;
    }

    /// Checks the file against an unsealed replica, if a check is due.
    pub(super) fn verify(&mut self, source: &KeySource, engine: &mut Client) {
        let now = Instant::now();
        let Some(file) = self.file.as_ref().filter(|_| now >= self.next_comparison) else { return };
        self.next_comparison = now + COMPARE_INTERVAL;
        if engine.hello().cluster != Some(file.cluster()) {
            self.problem = Some(UnsealError::OtherCluster(file.cluster()));
            return;
        }
        if now >= self.next_opening {
            match source.open(file) {
                Ok(parts) => {
                    self.content.get_or_insert_with(|| Content::from_parts(&parts));
                    self.problem = None;
                    self.next_opening = now + OPEN_INTERVAL;
                    self.retry_delay = COMPARE_INTERVAL;
                }
                // A device that is down is reported as such.
                Err(UnsealError::Device(_)) if source.device().status().problem.is_some() => return,
                Err(error) => {
                    self.problem = Some(error);
                    self.next_opening = now + self.retry_delay;
                    self.retry_delay = (2 * self.retry_delay).min(MAX_RETRY_DELAY);
                }
            }
        }
        let opens = matches!(
            self.problem,
            None | Some(UnsealError::Outdated | UnsealError::OtherCluster(_))
        );
        // Engines of earlier releases refuse the request.
        if let Some(content) = self.content.as_mut().filter(|_| opens)
            && let Ok(identity) = engine.call(&IdentifyUnseal::default())
        {
            self.problem = (!content.unseals(identity)).then_some(UnsealError::Outdated);
        }
    }

    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        let unreadable = self.read_error.as_ref().map(|error| match self.file {
            Some(_) => format!("{error}; its last good version is used until the link restarts"),
            None => format!("the link can't unseal: {error}"),
        });
        let problem = self.problem.as_ref();
        let problem = problem.map(|error| format!("a new replica would stay sealed: {error}"));
        unreadable.into_iter().chain(problem)
    }
}

impl Content {
    fn from_parts(parts: &[Secret]) -> Self {
        match parts.first().map(|part| Share::parse(SharePurpose::Unseal, part.expose())) {
            Some(Ok(share)) => Self::Shares { split_id: share.split_id(), count: parts.len() },
            _ => Self::Secret { id: None },
        }
    }

    fn unseals(&mut self, cluster: UnsealIdentity) -> bool {
        match (self, cluster.method) {
            (Self::Shares { split_id, count }, UnsealMethod::Custodians { needed, .. }) => {
                *split_id == cluster.id && *count >= needed.into()
            }
            (Self::Shares { .. }, _) | (_, UnsealMethod::Custodians { .. }) => false,
            (Self::Secret { id }, _) => *id.get_or_insert(cluster.id) == cluster.id,
        }
    }
}
