//! Replaces the machine's copy with all records of the shared store.

use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use keycore_link::{
    Answer, ArchivedRecord, CLUSTER_RECORD, Commit, CommitId, Content, FromEngine, KEY_KIND,
    Revision, cluster_id,
};
use keycore_store::{CommitKey, StoreError};
use keycore_sync::lock;

use super::{Copier, CopyError, refused};
use crate::directory::Lock;
use crate::link::{Reply, Unreachable};
use crate::unseal;

/// Number of pages that are buffered while one is written.
const BUFFERED_PAGES: usize = 4;
/// Timeout for the next page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);

const INCOMPLETE_ERROR: &str = "records in the shared store are missing or altered, so none were \
                                copied: run `hsm-engine store publish --replace` on a machine \
                                that is in contact";
const SEALED_ERROR: &str = "this machine has to copy all records, and keeps its old ones until \
                            it can verify the new ones: unseal it, or run `hsm-engine store \
                            follow`";

/// The reason for a full copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The local copy ends at this revision, and the shared store no longer retains the commits
    /// after it.
    CatchUp(Revision),
    /// An operator requested it with `join` or `follow`.
    Requested,
}

/// A batch of records. The last page also has the commit that the records correspond to.
type Page = (Vec<ArchivedRecord>, Option<Commit>);

impl Copier {
    /// Replaces all records, and returns their number. `progress` is called with the running count.
    /// After an error the old records remain.
    pub(super) fn copy_all(
        &mut self,
        machine: (u16, CommitId),
        purpose: Purpose,
        _lock: &Lock,
        progress: impl Fn(usize),
    ) -> Result<usize, CopyError> {
        // The reader delivers the pages, so it must not wait for the store's write lock meanwhile.
        let shared = Arc::clone(&self.link.0);
        let _writing = lock(&shared.write_lock);
        let copied = self.receive_all(machine, purpose, progress);
        match &copied {
            Ok(records) => tracing::info!(records, "this machine's copy is complete"),
            Err(_) => self.copy.abort_replacement(),
        }
        copied.map_err(|error| match error {
            CopyError::Store(StoreError::Forged { .. }) => refused(INCOMPLETE_ERROR),
            error => error,
        })
    }

    fn receive_all(
        &mut self,
        (machine, mark): (u16, CommitId),
        purpose: Purpose,
        progress: impl Fn(usize),
    ) -> Result<usize, CopyError> {
        // A copy that lags this far is indistinguishable from a diverged one, which may have keys
        // that no other machine has.
        let saved = match purpose {
            Purpose::CatchUp(revision) => self.copy.save(revision)?,
            Purpose::Requested => None,
        };
        let submitted =
            self.link.send_request(BUFFERED_PAGES, |request| FromEngine::SendAll { request });
        let replies = submitted.map_err(|Unreachable| self.unreachable_error())?;
        tracing::info!("copying all records from the shared store");
        let mut page = self.next_page(&replies)?;
        let key = self.check_first_page(&page, purpose)?;
        self.copy.begin_replacement(machine, mark)?;
        if let Some(key) = key {
            self.copy.verify_replacement_with(&key);
        }
        let mut count = 0;
        loop {
            let (records, last) = page;
            count += records.len();
            progress(count);
            self.copy.replace(&records)?;
            if let Some(last) = last {
                // Older records would pass authentication, but would bring deleted keys back.
                if matches!(purpose, Purpose::CatchUp(local) if last.head.revision < local) {
                    return Err(refused("the shared store sent older records than this machine's"));
                }
                self.copy.end_replacement(&last)?;
                // An erasure has deleted the file. If it stays, the engines warn of it.
                if let Some(saved) = saved.filter(|saved| saved.exists())
                    && let Err(error) = self.copy.remove_if_redundant(&saved, KEY_KIND)
                {
                    tracing::warn!(file = %saved.display(), %error, "keeping the saved store");
                }
                return Ok(count);
            }
            page = self.next_page(&replies)?;
        }
    }

    fn next_page(&self, replies: &Receiver<Reply>) -> Result<Page, CopyError> {
        match replies.recv_timeout(PAGE_TIMEOUT) {
            Ok(Reply::Records { records, last }) => Ok((records, last)),
            Ok(Reply::Answer(Answer::Refused(reason))) => Err(CopyError::Refused(reason)),
            _ => Err(self.unreachable_error()),
        }
    }

    /// Checks the cluster record, which is on the first page. If the engine is sealed and the
    /// configured secret unseals the incoming records, returns the key that verifies them.
    fn check_first_page(
        &mut self,
        (records, last): &Page,
        purpose: Purpose,
    ) -> Result<Option<CommitKey>, CopyError> {
        let record = records.first().filter(|record| (record.kind, record.id) == CLUSTER_RECORD);
        let is_empty = last.as_ref().is_some_and(|last| last.content == Content::Erasure);
        if record.is_none() && !is_empty {
            return Err(refused(INCOMPLETE_ERROR));
        }
        let local_id = self.copy.cluster_id()?;
        let shared_id = record.and_then(|record| cluster_id(&record.sealed));
        if local_id.zip(shared_id).is_some_and(|(local_id, shared_id)| local_id != shared_id) {
            return Err(refused(
                "the shared store holds a different cluster than this machine, so nothing was \
                 copied: check link.toml",
            ));
        }
        if self.sharing.key().is_some() {
            return Ok(None);
        }
        let secret = unseal::read(&self.config).ok().flatten();
        let key = record
            .zip(secret)
            .and_then(|(record, secret)| keycore_engine::commit_key(record, &secret));
        if key.is_none() && local_id.is_some() && purpose != Purpose::Requested {
            return Err(refused(SEALED_ERROR));
        }
        Ok(key)
    }
}
