//! Requests of `hsm-engine store`, and their outcomes.
//!
//! The command writes a file into the state directory, and a running engine executes it, because
//! only the engine can reach the shared store. The command therefore needs neither a secret nor a
//! network.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::json_file;

/// The requested operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum StoreAction {
    /// Make this machine's store the shared one.
    Publish,
    /// Publish, and overwrite what the shared store has.
    Replace,
    /// Start to use the shared store, without waiting for the machines that have not connected to
    /// it yet.
    Accept,
    /// Join the cluster by copying the shared store's records.
    Join,
    /// Make the store standalone again. It keeps the records if `last`, and is emptied otherwise.
    Leave { last: bool },
    /// Discard the changes that only this machine has. Without `confirmed`, only list them.
    Follow { confirmed: bool },
}

/// A request from the command to the engines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoreRequest {
    /// Identifies the request, so that the outcome of an earlier request is not mistaken for this
    /// one's.
    pub(crate) number: u64,
    #[serde(rename = "want")]
    pub(crate) action: StoreAction,
}

/// An engine's report on a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outcome {
    /// The number of the request.
    pub(crate) number: u64,
    pub(crate) progress: Progress,
    /// Whether `Done` in the file stands for [`Progress::Unconfirmed`].
    #[serde(default)]
    is_unconfirmed: bool,
}

/// The state of a request, with a message for the operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Progress {
    Working(String),
    Done(String),
    /// Nothing was changed. The message lists what the confirmed request would discard.
    #[serde(skip)]
    Unconfirmed(String),
    Failed(String),
}

/// The files that hold the current request and its outcome.
#[derive(Debug, Clone)]
pub(crate) struct RequestFiles {
    request: PathBuf,
    outcome: PathBuf,
}

impl RequestFiles {
    pub(crate) fn new(state_dir: &Path) -> Self {
        // "wish" is the former term for "request". The file names stay for compatibility.
        Self { request: state_dir.join("wish"), outcome: state_dir.join("wish-outcome") }
    }

    /// Returns the path of the lock that the command holds while it waits.
    pub(crate) fn lock_path(&self) -> PathBuf {
        self.request.with_extension("lock")
    }

    /// Returns the request that is not finished yet.
    pub(crate) fn pending(&self) -> Option<StoreRequest> {
        json_file::read(&self.request)
    }

    /// Submits a request.
    pub(crate) fn submit(&self, request: &StoreRequest) -> io::Result<()> {
        json_file::write(&self.request, request)
    }

    /// Returns the latest report of an engine.
    pub(crate) fn outcome(&self) -> Option<Outcome> {
        let mut outcome: Outcome = json_file::read(&self.outcome)?;
        if let Progress::Done(message) = &outcome.progress
            && outcome.is_unconfirmed
        {
            outcome.progress = Progress::Unconfirmed(message.clone());
        }
        Some(outcome)
    }

    /// Reports the progress of request `number` to the command. A finished request is deleted.
    pub(crate) fn report(&self, number: u64, progress: Progress) -> io::Result<()> {
        let is_finished = !matches!(progress, Progress::Working(_));
        let is_unconfirmed = matches!(progress, Progress::Unconfirmed(_));
        let progress = match progress {
            Progress::Unconfirmed(listing) => Progress::Done(listing),
            other => other,
        };
        json_file::write(&self.outcome, &Outcome { number, progress, is_unconfirmed })?;
        // The command may already have seen the outcome and removed its request, and the next
        // command may have submitted a new one.
        if !is_finished || self.pending().is_some_and(|request| request.number != number) {
            return Ok(());
        }
        match fs::remove_file(&self.request) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Removes both files.
    pub(crate) fn clear(&self) {
        for path in [&self.request, &self.outcome] {
            let _best_effort = fs::remove_file(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finishing_a_removed_request_keeps_the_next_one() {
        let dir = tempfile::tempdir().unwrap();
        let requests = RequestFiles::new(dir.path());
        requests.report(7, Progress::Done(String::new())).unwrap();
        let next = StoreRequest { number: 8, action: StoreAction::Join };
        requests.submit(&next).unwrap();
        requests.report(7, Progress::Done(String::new())).unwrap();
        assert_eq!(requests.pending(), Some(next));
    }

    #[test]
    fn the_need_for_confirmation_does_not_depend_on_the_message() {
        let dir = tempfile::tempdir().unwrap();
        let requests = RequestFiles::new(dir.path());
        for progress in [Progress::Done("a\nb".into()), Progress::Unconfirmed("a".into())] {
            requests.report(7, progress.clone()).unwrap();
            assert_eq!(requests.outcome().unwrap().progress, progress);
        }
    }

    #[test]
    fn a_request_is_pending_until_it_finishes() {
        let dir = tempfile::tempdir().unwrap();
        let requests = RequestFiles::new(dir.path());
        assert_eq!((requests.pending(), requests.outcome()), (None, None));
        let request = StoreRequest { number: 7, action: StoreAction::Leave { last: true } };
        requests.submit(&request).unwrap();
        requests.report(7, Progress::Working("half of it".into())).unwrap();
        assert_eq!(requests.pending(), Some(request));
        let done = Progress::Done("all of it".into());
        requests.report(7, done.clone()).unwrap();
        assert_eq!(requests.pending(), None);
        let outcome = requests.outcome().unwrap();
        assert_eq!((outcome.number, outcome.progress), (7, done));
        requests.clear();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
