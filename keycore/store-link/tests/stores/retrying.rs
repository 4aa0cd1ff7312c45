//! Retries unanswered calls, as the program does: on a busy machine any call may time out.

use std::time::{Duration, Instant};

use hsm_store_link::{PollResult, SharedStore, Unreachable, WriteOutcome};
use keycore_link::{ArchivedRecord, Commit, CommitId, Head, Machine, Revision};
use tokio::sync::mpsc;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A store whose calls are retried. Tests that expect an error call the inner store.
pub(crate) struct Retrying<S>(pub(crate) S);

impl<S: SharedStore> SharedStore for Retrying<S> {
    async fn look(&self) -> Result<PollResult, Unreachable> {
        retry(|| self.0.look(), Result::is_ok).await
    }

    async fn commits(&self, after: Revision, last: Revision) -> Result<Vec<Commit>, Unreachable> {
        retry(|| self.0.commits(after, last), Result::is_ok).await
    }

    async fn commit(&self, commit: &Commit) -> Result<WriteOutcome, Unreachable> {
        retry(|| self.0.commit(commit), Result::is_ok).await
    }

    async fn write_machine(
        &self,
        before: Option<&Machine>,
        machine: &Machine,
    ) -> Result<bool, Unreachable> {
        retry(|| self.0.write_machine(before, machine), Result::is_ok).await
    }

    async fn remove_machine(&self, number: u16) -> Result<(), Unreachable> {
        retry(|| self.0.remove_machine(number), Result::is_ok).await
    }

    /// The short timeouts all apply before the first page, so no page is sent twice.
    async fn records(
        &self,
        pages: mpsc::Sender<Vec<ArchivedRecord>>,
    ) -> Result<Option<Commit>, Unreachable> {
        retry(|| self.0.records(pages.clone()), Result::is_ok).await
    }

    async fn begin_publication(&self, publication: CommitId) -> Result<WriteOutcome, Unreachable> {
        retry(|| self.0.begin_publication(publication), Result::is_ok).await
    }

    async fn publish(
        &self,
        publication: CommitId,
        records: &[ArchivedRecord],
    ) -> Result<WriteOutcome, Unreachable> {
        retry(|| self.0.publish(publication, records), Result::is_ok).await
    }

    async fn end_publication(
        &self,
        publication: CommitId,
        commit: &Commit,
    ) -> Result<WriteOutcome, Unreachable> {
        retry(|| self.0.end_publication(publication, commit), Result::is_ok).await
    }

    async fn clear(&self, head: Head) -> Result<WriteOutcome, Unreachable> {
        retry(|| self.0.clear(head), Result::is_ok).await
    }
}

/// Polls until an error contains `reason`, and panics if a poll succeeds.
pub(crate) async fn fails_with(store: &Retrying<impl SharedStore>, reason: &str) {
    let poll = || async { store.0.look().await.unwrap_err().0 };
    let error = retry(poll, |error| error.contains(reason)).await;
    assert!(error.contains(reason), "{error}");
}

/// Retries a call until its outcome is final, for at most a minute.
async fn retry<F: Future>(
    call: impl Fn() -> F,
    is_final: impl Fn(&F::Output) -> bool,
) -> F::Output {
    let started_at = Instant::now();
    loop {
        let outcome = call().await;
        if is_final(&outcome) || started_at.elapsed() > TIMEOUT {
            return outcome;
        }
        // There is no event to wait for when a store starts accepting connections again.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
