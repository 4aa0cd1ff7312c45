//! Repeats calls that went unanswered, as the program does: on a busy machine any call may miss its
//! time limit.

use std::time::{Duration, Instant};

use hsm_store_link::{Decided, Look, SharedStore, Unreachable};
use keycore_link::{ArchivedRecord, Commit, CommitId, Head, Machine, Revision};
use tokio::sync::mpsc;

const LIMIT: Duration = Duration::from_secs(60);

/// A store whose calls are repeated. Tests that expect an error call the store within.
pub(crate) struct Patient<S>(pub(crate) S);

impl<S: SharedStore> SharedStore for Patient<S> {
    async fn look(&self) -> Result<Look, Unreachable> {
        repeat(|| self.0.look(), Result::is_ok).await
    }

    async fn commits(&self, after: Revision, last: Revision) -> Result<Vec<Commit>, Unreachable> {
        repeat(|| self.0.commits(after, last), Result::is_ok).await
    }

    async fn commit(&self, commit: &Commit) -> Result<Decided, Unreachable> {
        repeat(|| self.0.commit(commit), Result::is_ok).await
    }

    async fn write_machine(
        &self,
        before: Option<&Machine>,
        machine: &Machine,
    ) -> Result<bool, Unreachable> {
        repeat(|| self.0.write_machine(before, machine), Result::is_ok).await
    }

    async fn remove_machine(&self, number: u16) -> Result<(), Unreachable> {
        repeat(|| self.0.remove_machine(number), Result::is_ok).await
    }

    /// The short time limits are all before the first page, so no page comes twice.
    async fn records(
        &self,
        pages: mpsc::Sender<Vec<ArchivedRecord>>,
    ) -> Result<Option<Commit>, Unreachable> {
        repeat(|| self.0.records(pages.clone()), Result::is_ok).await
    }

    async fn begin_publication(&self, publication: CommitId) -> Result<Decided, Unreachable> {
        repeat(|| self.0.begin_publication(publication), Result::is_ok).await
    }

    async fn publish(
        &self,
        publication: CommitId,
        records: &[ArchivedRecord],
    ) -> Result<Decided, Unreachable> {
        repeat(|| self.0.publish(publication, records), Result::is_ok).await
    }

    async fn end_publication(
        &self,
        publication: CommitId,
        commit: &Commit,
    ) -> Result<Decided, Unreachable> {
        repeat(|| self.0.end_publication(publication, commit), Result::is_ok).await
    }

    async fn clear(&self, head: Head) -> Result<Decided, Unreachable> {
        repeat(|| self.0.clear(head), Result::is_ok).await
    }
}

/// Checks that no look succeeds, until one fails for this reason.
pub(crate) async fn fails_with(store: &Patient<impl SharedStore>, reason: &str) {
    let look = || async { store.0.look().await.unwrap_err().0 };
    let error = repeat(look, |error| error.contains(reason)).await;
    assert!(error.contains(reason), "{error}");
}

/// Repeats a call until its outcome is final, or for a minute.
async fn repeat<F: Future>(
    call: impl Fn() -> F,
    is_final: impl Fn(&F::Output) -> bool,
) -> F::Output {
    let begun = Instant::now();
    loop {
        let outcome = call().await;
        if is_final(&outcome) || begun.elapsed() > LIMIT {
            return outcome;
        }
        // A store that refuses connections causes no event when it no longer does.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
