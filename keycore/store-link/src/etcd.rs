//! etcd as the shared store.
//!
//! Every change is one transaction that compares the head, or the entry that it replaces, with the
//! caller's expected value. It can therefore be resent after a lost response, even to another
//! member. It applies at most once, and if a condition fails, the response shows whether an earlier
//! attempt succeeded. No leases, locks or watches are used.

mod channel;
mod endpoint;
mod identity;
mod inspect;
mod layout;
mod messages;

use core::ops::RangeInclusive;
use core::time::Duration;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use keycore_link::{
    ArchivedRecord, CLUSTER_RECORD, Commit, CommitId, Content, Head, Kind, Machine, RecordId,
    Revision, cluster_id,
};
use keycore_sync::lock;
use prost::Message;
use rustls::ClientConfig;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

pub use self::endpoint::{Endpoint, InvalidEndpoint};

use self::channel::{CallError, Channel, Rpc, Status, StatusKind};
use self::layout::{
    Keys, decode_commit, decode_head, decode_machine, decode_record, encode_head, encode_machine,
    encode_record,
};
use self::messages::{RangeRequest, RangeResponse, Transaction, TxnResponse};
use crate::cluster_name::ClusterName;
use crate::credentials::Tls;
use crate::last_changes::{FinalState, last_changes};
use crate::shared::{
    PollResult, RETAINED_COMMITS, SharedStore, Unreachable, WriteFault, WriteOutcome,
};

/// Timeout for a poll, across all members.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for one member to answer a poll, after which the next member is tried.
const MEMBER_POLL_TIMEOUT: Duration = Duration::from_millis(300);

/// Timeout for one member to answer other calls. Large transactions get more.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for calls that read or delete many keys.
const BULK_TIMEOUT: Duration = Duration::from_secs(10);

/// How often all endpoints are probed while the current one has no data for this cluster.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of changes per transaction. etcd needs `--max-txn-ops` for this.
const MAX_CHANGES: usize = 9_000;

/// Maximum transaction size in bytes. etcd adds some overhead before it compares the size with
/// `--max-request-bytes`.
const MAX_TRANSACTION_SIZE: usize = (8 << 20) - 1024;

/// Transactions of at least this size use the bulk connection, so that they don't delay polls.
const BULK_THRESHOLD: usize = 64 << 10;

/// Target size of a page of records or commits, in bytes.
const PAGE_SIZE: u64 = 1 << 20;

/// No further page of commits is read once a result has this many bytes.
const MAX_COMMITS_SIZE: u64 = 4 << 20;

/// The flags that etcd needs, for messages.
const REQUIRED_FLAGS: [&str; 2] = ["--max-txn-ops=10000", "--max-request-bytes=8388608"];

/// A cluster in etcd.
pub struct Etcd {
    keys: Keys,
    /// The connection for polls and small requests.
    control: Channel,
    /// The connection for large requests, opened on demand.
    bulk: Channel,
    /// The time and the result of the last probe of all endpoints.
    last_probe: Mutex<Option<(Instant, Result<(), Unreachable>)>>,
}

/// The etcd settings are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EtcdConfigError {
    /// There is no endpoint.
    #[error("no etcd endpoint is configured")]
    NoEndpoint,
    /// An endpoint requires TLS, but no CA is configured.
    #[error("{0} needs a CA to verify its certificate, and none is given")]
    NoTls(Endpoint),
}

/// The check of etcd's request limits failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LimitsError {
    /// etcd rejects transactions of the size that clusters need. Contains the missing flags.
    #[error("etcd refuses large transactions: start each member with {0}")]
    TooLow(String),
    /// etcd did not respond.
    #[error(transparent)]
    Unreachable(#[from] Unreachable),
}

impl Etcd {
    /// Creates a client that connects on first use. `tls` applies to `https` endpoints.
    ///
    /// # Errors
    ///
    /// [`EtcdConfigError`].
    pub fn new(
        cluster: &ClusterName,
        endpoints: &[Endpoint],
        tls: Option<Arc<ClientConfig>>,
    ) -> Result<Self, EtcdConfigError> {
        Self::with_tls(cluster, endpoints, tls.map(Tls::fixed))
    }

    pub(crate) fn with_tls(
        cluster: &ClusterName,
        endpoints: &[Endpoint],
        tls: Option<Tls>,
    ) -> Result<Self, EtcdConfigError> {
        if endpoints.is_empty() {
            return Err(EtcdConfigError::NoEndpoint);
        }
        if let (None, Some(endpoint)) = (&tls, endpoints.iter().find(|endpoint| endpoint.is_tls)) {
            return Err(EtcdConfigError::NoTls(endpoint.clone()));
        }
        let control = Channel::new(endpoints, tls);
        let bulk = control.with_new_connection();
        Ok(Self { keys: Keys::new(cluster), control, bulk, last_probe: Mutex::default() })
    }

    /// Sends no-op transactions as large as a cluster's largest commits. Call this once at startup.
    ///
    /// # Errors
    ///
    /// [`LimitsError`], which names the flags that etcd lacks.
    pub async fn check_limits(&self) -> Result<(), LimitsError> {
        let mut many_operations = Transaction::default();
        for _ in 0..MAX_CHANGES {
            many_operations.if_absent("-");
        }
        let mut large_value = Transaction::default();
        large_value.if_value("-", &vec![0; MAX_TRANSACTION_SIZE]);
        let mut missing = Vec::new();
        for (transaction, flag) in [many_operations, large_value].into_iter().zip(REQUIRED_FLAGS) {
            match self.bulk.call(Rpc::Txn, &transaction.encode(), BULK_TIMEOUT).await {
                Err(CallError::Refused(status)) if status.kind() == StatusKind::Limit => {
                    missing.push(flag);
                }
                // A full etcd also refuses this. Later writes report that with better advice.
                Ok(_) | Err(CallError::Refused(_)) => {}
                Err(error) => return Err(Unreachable::from(error).into()),
            }
        }
        if missing.is_empty() { Ok(()) } else { Err(LimitsError::TooLow(missing.join(" "))) }
    }

    /// Probes all endpoints, and pins the etcd cluster that they belong to.
    async fn identify(&self) -> Result<(), Unreachable> {
        if let Some((probed_at, result)) = &*lock(&self.last_probe)
            && probed_at.elapsed() < PROBE_INTERVAL
            && self.control.cluster_id() != 0
        {
            return result.clone();
        }
        let probes =
            identity::probe(&self.control, &self.keys.head, MEMBER_POLL_TIMEOUT, false).await;
        let chosen = identity::choose(&probes, self.control.cluster_id());
        let result = chosen.map(|id| self.control.pin(id)).map_err(Unreachable);
        *lock(&self.last_probe) = Some((Instant::now(), result.clone()));
        result
    }

    /// Polls the store. Probes all endpoints if the pinned etcd cluster may be the wrong one.
    async fn poll_verified(&self) -> Result<PollResult, Unreachable> {
        let pinned = self.control.cluster_id();
        if pinned == 0 {
            self.identify().await?;
            return Ok(self.poll_once().await?);
        }
        let result = self.poll_once().await;
        let needs_probe = match &result {
            Ok(result) => result.head.is_none(),
            Err(error) => matches!(error, CallError::OtherCluster(_)),
        };
        if needs_probe {
            self.identify().await?;
        }
        Ok(if self.control.cluster_id() == pinned { result? } else { self.poll_once().await? })
    }

    async fn poll_once(&self) -> Result<PollResult, CallError> {
        let (_, end) = self.keys.all("machine");
        let range = RangeRequest::from_range(&self.keys.head, &end).encode_to_vec();
        let limit = self.control.timeouts().scale(POLL_TIMEOUT);
        let response = timeout(limit, self.control.call(Rpc::Range, &range, MEMBER_POLL_TIMEOUT))
            .await
            .map_err(|_| {
                CallError::Unanswered(format!("etcd did not answer within {} s", limit.as_secs()))
            })??;
        let mut result = PollResult { head: None, machines: Vec::new() };
        for entry in RangeResponse::decode(response)?.entries {
            if entry.key == self.keys.head.as_bytes() {
                result.head = Some(decode_head(&entry.value)?);
            } else if let Ok(machine) = decode_machine(&entry.value) {
                // An entry written by a newer version must not hide the others.
                result.machines.push(machine);
            }
        }
        result.machines.sort_by_key(|machine| machine.number);
        Ok(result)
    }

    /// Executes a transaction on the connection that suits its size.
    async fn transact(&self, transaction: Transaction) -> Result<Bytes, CallError> {
        let message = transaction.encode();
        let channel = if message.len() < BULK_THRESHOLD { &self.control } else { &self.bulk };
        // Add one second per 4 MiB, for slow networks.
        let extra = Duration::from_millis(message.len() as u64 >> 12);
        channel.call(Rpc::Txn, &message, CALL_TIMEOUT + extra).await
    }

    /// Executes a transaction that writes a commit. If a condition fails, reads the head and the
    /// commit at that revision to determine the outcome.
    async fn transact_commit(
        &self,
        mut transaction: Transaction,
        head: Head,
    ) -> Result<WriteOutcome, CallError> {
        transaction.else_get(&self.keys.head);
        transaction.else_get(&self.keys.commit(head.revision));
        let response = match self.transact(transaction).await {
            Err(CallError::Refused(status)) => {
                // etcd may apply the transaction that exhausts its quota and still report an error.
                // An earlier attempt on another member may also have succeeded.
                let key = self.keys.commit(head.revision);
                let range = RangeRequest::from_key(&key).encode_to_vec();
                let response = self.bulk.call(Rpc::Range, &range, CALL_TIMEOUT).await?;
                let stored =
                    RangeResponse::decode(response)?.value().map(decode_commit).transpose()?;
                let is_applied = stored.is_some_and(|commit| commit.head == head);
                return Ok(if is_applied {
                    WriteOutcome::Made
                } else {
                    WriteOutcome::Refused(status.advice())
                });
            }
            response => response?,
        };
        let outcome = TxnResponse::decode(response)?;
        if outcome.succeeded {
            return Ok(WriteOutcome::Made);
        }
        let stored = outcome.value(1).map(decode_commit).transpose()?;
        if stored.is_some_and(|commit| commit.head == head) {
            return Ok(WriteOutcome::Made);
        }
        Ok(WriteOutcome::Conflict(outcome.value(0).map(decode_head).transpose()?))
    }

    /// Executes a transaction on the condition that `publication` is still the current one.
    async fn transact_in_publication(
        &self,
        publication: CommitId,
        write: impl FnOnce(&mut Transaction),
    ) -> Result<WriteOutcome, CallError> {
        let mut transaction = Transaction::default();
        transaction.if_value(&self.keys.publication, &publication.0);
        write(&mut transaction);
        transaction.else_get(&self.keys.head);
        let response = match self.bulk.call(Rpc::Txn, &transaction.encode(), BULK_TIMEOUT).await {
            Err(CallError::Refused(status)) => {
                return Ok(WriteOutcome::Refused(status.advice()));
            }
            response => response?,
        };
        let outcome = TxnResponse::decode(response)?;
        if outcome.succeeded {
            return Ok(WriteOutcome::Made);
        }
        Ok(WriteOutcome::Conflict(outcome.value(0).map(decode_head).transpose()?))
    }

    /// Deletes all commits and records, as long as `publication` is the current one.
    async fn delete_all(&self, publication: CommitId) -> Result<WriteOutcome, CallError> {
        let (first, end) = self.keys.all("commit");
        let mut outcome =
            self.transact_in_publication(publication, |txn| txn.delete_range(&first, &end)).await?;
        for kind in (0..=u8::MAX).map(Kind) {
            let (first, end) = self.keys.records(kind, &(0..=u128::MAX));
            let range = RangeRequest { count_only: true, ..RangeRequest::from_range(&first, &end) };
            let response = self.bulk.call(Rpc::Range, &range.encode_to_vec(), BULK_TIMEOUT).await?;
            let mut remaining = RangeResponse::decode(response)?.count;
            let mut ids = 0..=u128::MAX;
            while remaining > 0 && outcome == WriteOutcome::Made {
                // Delete in batches, because a deletion blocks etcd.
                let batch = id_prefix(&ids, remaining, 10_000);
                let (first, end) = self.keys.records(kind, &batch);
                outcome = self
                    .transact_in_publication(publication, |txn| txn.delete_range(&first, &end))
                    .await?;
                let Some(next) = batch.end().checked_add(1) else { break };
                ids = next..=u128::MAX;
                remaining = remaining.saturating_sub(10_000).max(1);
            }
        }
        Ok(outcome)
    }

    /// Reads `records` with their tags and groups at `base`. If the head is not `base` or a record
    /// is missing, returns the outcome of the commit instead.
    async fn read_resealed(
        &self,
        base: Head,
        next: Head,
        records: &[(Kind, RecordId)],
    ) -> Result<Result<Vec<ArchivedRecord>, WriteOutcome>, CallError> {
        if records.is_empty() {
            return Ok(Ok(Vec::new()));
        }
        let mut transaction = Transaction::default();
        transaction.if_value(&self.keys.head, &encode_head(base));
        for (kind, id) in records {
            transaction.get(&self.keys.record(*kind, *id));
        }
        transaction.else_get(&self.keys.head);
        transaction.else_get(&self.keys.commit(next.revision));
        let response = self.bulk.call(Rpc::Txn, &transaction.encode(), BULK_TIMEOUT).await?;
        let outcome = TxnResponse::decode(response)?;
        if !outcome.succeeded {
            let stored = outcome.value(1).map(decode_commit).transpose()?;
            return Ok(Err(if stored.is_some_and(|commit| commit.head == next) {
                WriteOutcome::Made
            } else {
                WriteOutcome::Conflict(outcome.value(0).map(decode_head).transpose()?)
            }));
        }
        let values: Vec<_> = outcome.ranges().filter_map(RangeResponse::value).collect();
        if values.len() < records.len() {
            return Ok(Err(WriteOutcome::missing_resealed_record()));
        }
        Ok(Ok(values.into_iter().map(decode_record).collect::<Result<_, _>>()?))
    }

    /// Adds the record changes of a commit to `transaction`. Returns an outcome if the commit is
    /// already decided.
    async fn write_changes(
        &self,
        commit: &Commit,
        transaction: &mut Transaction,
    ) -> Result<Option<WriteOutcome>, CallError> {
        let Content::Changes(changes) = &commit.content else {
            let (first, end) = self.keys.all("record");
            transaction.delete_range(&first, &end);
            return Ok(None);
        };
        let mut resealed = Vec::new();
        for ((kind, id), state) in last_changes(changes, commit.head.revision) {
            let key = self.keys.record(kind, id);
            match state {
                FinalState::Written(record) => transaction.put(&key, &encode_record(&record)),
                FinalState::Deleted => transaction.delete(&key),
                FinalState::Resealed(sealed) => resealed.push(((kind, id), sealed)),
            }
        }
        let records: Vec<_> = resealed.iter().map(|(record, _)| *record).collect();
        let before = match self.read_resealed(commit.base(), commit.head, &records).await? {
            Ok(before) => before,
            Err(outcome) => return Ok(Some(outcome)),
        };
        for (mut record, ((kind, id), sealed)) in before.into_iter().zip(resealed) {
            record.version = commit.head.revision;
            record.sealed = sealed;
            transaction.put(&self.keys.record(kind, id), &encode_record(&record));
        }
        Ok(None)
    }

    /// Sends the records of one kind as of an etcd revision. Returns `false` if the receiver is
    /// gone.
    async fn send_kind(
        &self,
        kind: Kind,
        revision: u64,
        pages: &mpsc::Sender<Vec<ArchivedRecord>>,
    ) -> Result<bool, CallError> {
        let mut limit = 64;
        let mut remaining = 0;
        // etcd scans the whole range even if the request has a limit. The first response gives the
        // total count, so later requests can cover just enough ids to fill a page.
        let mut ids = 0..=u128::MAX;
        let mut requested = ids.clone();
        loop {
            let (first, end) = self.keys.records(kind, &requested);
            let range = RangeRequest { limit, revision, ..RangeRequest::from_range(&first, &end) };
            let response = self.bulk.call(Rpc::Range, &range.encode_to_vec(), BULK_TIMEOUT).await?;
            let page_len = response.len() as u64;
            let page = RangeResponse::decode(response)?;
            let count = page.entries.len() as u64;
            let records = page.entries.iter().map(|entry| decode_record(&entry.value));
            let records: Vec<ArchivedRecord> = records.collect::<Result<_, _>>()?;
            remaining = if remaining == 0 { page.count } else { remaining }.saturating_sub(count);
            let last = records.last().map(|record| u128::from_be_bytes(record.id.0));
            if count > 0 {
                limit = (PAGE_SIZE * count / page_len).clamp(1, 8192);
                if pages.send(records).await.is_err() {
                    return Ok(false);
                }
            } else {
                // The ids are not uniformly distributed, so widen the range.
                remaining /= 2;
            }
            let last_covered =
                if page.more { last.unwrap_or(*requested.end()) } else { *requested.end() };
            let Some(next) = last_covered.checked_add(1) else { return Ok(true) };
            ids = next..=*ids.end();
            requested = id_prefix(&ids, remaining, limit);
        }
    }
}

impl SharedStore for Etcd {
    async fn look(&self) -> Result<PollResult, Unreachable> {
        let started_at = Instant::now();
        let result = self.poll_verified().await;
        self.control.timeouts().record(result.is_ok(), started_at.elapsed());
        result
    }

    fn identity(&self) -> String {
        format!("etcd {:x} {}", self.control.cluster_id(), self.keys.head)
    }

    async fn cluster_id(&self) -> Result<Option<[u8; 16]>, Unreachable> {
        let key = self.keys.record(CLUSTER_RECORD.0, CLUSTER_RECORD.1);
        let range = RangeRequest::from_key(&key).encode_to_vec();
        let response = self.control.call(Rpc::Range, &range, CALL_TIMEOUT).await?;
        let page = RangeResponse::decode(response).map_err(CallError::from)?;
        let record = page.value().map(decode_record).transpose().map_err(CallError::from)?;
        Ok(record.and_then(|record| cluster_id(&record.sealed)))
    }

    async fn count(&self) -> Result<Option<(Head, u64)>, Unreachable> {
        let (first, end) = self.keys.all("record");
        let mut transaction = Transaction::default();
        transaction.get(&self.keys.head);
        transaction.count(&first, &end);
        let response = self.bulk.call(Rpc::Txn, &transaction.encode(), BULK_TIMEOUT).await?;
        let outcome = TxnResponse::decode(response).map_err(CallError::from)?;
        let head = outcome.value(0).map(decode_head).transpose().map_err(CallError::from)?;
        Ok(head.zip(outcome.ranges().nth(1).map(|records| records.count)))
    }

    async fn probe_write(&self) -> Result<(), WriteFault> {
        Ok(self.try_write().await?)
    }

    async fn commits(&self, after: Revision, last: Revision) -> Result<Vec<Commit>, Unreachable> {
        let end = self.keys.commit(last.next());
        let mut commits: Vec<Commit> = Vec::new();
        let mut next = after.next();
        let mut bytes = 0;
        let mut limit = 16;
        while next <= last && bytes < MAX_COMMITS_SIZE {
            let first = self.keys.commit(next);
            let range =
                RangeRequest { limit, ..RangeRequest::from_range(&first, &end) }.encode_to_vec();
            // A few commits are a regular update, which needs low latency.
            let is_update = last.0 - after.0 <= limit;
            let (channel, time_limit) =
                if is_update { (&self.control, CALL_TIMEOUT) } else { (&self.bulk, BULK_TIMEOUT) };
            let response = channel.call(Rpc::Range, &range, time_limit).await?;
            let page_len = response.len() as u64;
            let page = RangeResponse::decode(response).map_err(CallError::from)?;
            for entry in &page.entries {
                let commit = decode_commit(&entry.value).map_err(CallError::from)?;
                // Commits were pruned since the last page was read.
                if !commits.is_empty() && commit.head.revision != next {
                    return Ok(commits);
                }
                next = commit.head.revision.next();
                commits.push(commit);
            }
            if !page.more {
                break;
            }
            bytes += page_len;
            limit = (PAGE_SIZE * commits.len() as u64 / bytes).clamp(1, 512);
        }
        Ok(commits)
    }

    async fn commit(&self, commit: &Commit) -> Result<WriteOutcome, Unreachable> {
        let mut transaction = Transaction::default();
        transaction.if_value(&self.keys.head, &encode_head(commit.base()));
        transaction.put(&self.keys.head, &encode_head(commit.head));
        transaction.put(&self.keys.commit(commit.head.revision), &commit.encode());
        if let Some(old) = commit.head.revision.0.checked_sub(RETAINED_COMMITS) {
            transaction.delete(&self.keys.commit(Revision(old)));
        }
        if let Some(outcome) = self.write_changes(commit, &mut transaction).await? {
            return Ok(outcome);
        }
        let changes = transaction.changes();
        let bytes = transaction.len();
        if changes > MAX_CHANGES || bytes > MAX_TRANSACTION_SIZE {
            return Ok(WriteOutcome::Refused(format!(
                "the commit is too large for etcd: {changes} changes and {bytes} bytes; the \
                 limits are {MAX_CHANGES} and {MAX_TRANSACTION_SIZE}"
            )));
        }
        Ok(self.transact_commit(transaction, commit.head).await?)
    }

    async fn write_machine(
        &self,
        before: Option<&Machine>,
        machine: &Machine,
    ) -> Result<bool, Unreachable> {
        let key = self.keys.machine(machine.number);
        let value = encode_machine(machine);
        let mut transaction = Transaction::default();
        match before {
            Some(before) => transaction.if_value(&key, &encode_machine(before)),
            None => transaction.if_absent(&key),
        }
        transaction.put(&key, &value);
        transaction.else_get(&key);
        let response = self.transact(transaction).await?;
        let outcome = TxnResponse::decode(response).map_err(CallError::from)?;
        Ok(outcome.succeeded || outcome.value(0) == Some(&value))
    }

    async fn remove_machine(&self, number: u16) -> Result<(), Unreachable> {
        let mut transaction = Transaction::default();
        transaction.delete(&self.keys.machine(number));
        self.transact(transaction).await?;
        Ok(())
    }

    async fn records(
        &self,
        pages: mpsc::Sender<Vec<ArchivedRecord>>,
    ) -> Result<Option<Commit>, Unreachable> {
        let head = RangeRequest::from_key(&self.keys.head).encode_to_vec();
        let response = self.bulk.call(Rpc::Range, &head, CALL_TIMEOUT).await?;
        let page = RangeResponse::decode(response).map_err(CallError::from)?;
        let Some(head) = page.value() else { return Ok(None) };
        let last = self.keys.commit(decode_head(head).map_err(CallError::from)?.revision);
        let revision = page.header.revision;
        let last = RangeRequest { revision, ..RangeRequest::from_key(&last) }.encode_to_vec();
        let response = self.bulk.call(Rpc::Range, &last, BULK_TIMEOUT).await?;
        let page = RangeResponse::decode(response).map_err(CallError::from)?;
        let last = page.value().map(decode_commit).transpose().map_err(CallError::from)?;
        let last = last.ok_or_else(|| Unreachable("etcd lacks the last commit".to_owned()))?;
        for kind in (0..=u8::MAX).map(Kind) {
            if !self.send_kind(kind, revision, &pages).await? {
                break;
            }
        }
        Ok(Some(last))
    }

    async fn begin_publication(&self, publication: CommitId) -> Result<WriteOutcome, Unreachable> {
        let mut transaction = Transaction::default();
        transaction.if_absent(&self.keys.head);
        transaction.put(&self.keys.publication, &publication.0);
        transaction.else_get(&self.keys.head);
        let response = match self.transact(transaction).await {
            Err(CallError::Refused(status)) => {
                return Ok(WriteOutcome::Refused(status.advice()));
            }
            response => response?,
        };
        let outcome = TxnResponse::decode(response).map_err(CallError::from)?;
        if outcome.succeeded {
            return Ok(self.delete_all(publication).await?);
        }
        let head = outcome.value(0).map(decode_head).transpose().map_err(CallError::from)?;
        Ok(WriteOutcome::Conflict(head))
    }

    async fn publish(
        &self,
        publication: CommitId,
        records: &[ArchivedRecord],
    ) -> Result<WriteOutcome, Unreachable> {
        let mut rest = records.iter().peekable();
        while rest.peek().is_some() {
            let outcome = self.transact_in_publication(publication, |transaction| {
                while transaction.len() < PAGE_SIZE as usize
                    && transaction.changes() < MAX_CHANGES
                    && let Some(record) = rest.next()
                {
                    let key = self.keys.record(record.kind, record.id);
                    transaction.put(&key, &encode_record(record));
                }
            });
            let outcome = outcome.await?;
            if outcome != WriteOutcome::Made {
                return Ok(outcome);
            }
        }
        Ok(WriteOutcome::Made)
    }

    async fn end_publication(
        &self,
        publication: CommitId,
        commit: &Commit,
    ) -> Result<WriteOutcome, Unreachable> {
        let mut transaction = Transaction::default();
        transaction.if_value(&self.keys.publication, &publication.0);
        transaction.delete(&self.keys.publication);
        transaction.put(&self.keys.head, &encode_head(commit.head));
        transaction.put(&self.keys.commit(commit.head.revision), &commit.encode());
        Ok(self.transact_commit(transaction, commit.head).await?)
    }

    async fn clear(&self, head: Head) -> Result<WriteOutcome, Unreachable> {
        // Delete the remaining keys as if they were left by an aborted publication, with the last
        // commit's id as the publication id.
        let publication = head.id;
        let (first, end) = self.keys.all("machine");
        let mut transaction = Transaction::default();
        transaction.if_value(&self.keys.head, &encode_head(head));
        transaction.delete(&self.keys.head);
        transaction.delete_range(&first, &end);
        transaction.put(&self.keys.publication, &publication.0);
        transaction.else_get(&self.keys.head);
        let response = match self.transact(transaction).await {
            Err(CallError::Refused(status)) => {
                return Ok(WriteOutcome::Refused(status.advice()));
            }
            response => response?,
        };
        let outcome = TxnResponse::decode(response).map_err(CallError::from)?;
        if let Some(other) = outcome.value(0) {
            return Ok(WriteOutcome::Conflict(Some(decode_head(other).map_err(CallError::from)?)));
        }
        // If another publication has begun, it deletes the remaining keys itself.
        if self.delete_all(publication).await? == WriteOutcome::Made {
            self.transact_in_publication(publication, |txn| txn.delete(&self.keys.publication))
                .await?;
        }
        Ok(WriteOutcome::Made)
    }
}

impl Status {
    /// Returns the message with advice for the operator.
    fn advice(&self) -> String {
        let message = &self.message;
        match self.kind() {
            StatusKind::Full => {
                "etcd is full and rejects writes: raise --quota-backend-bytes or run etcdctl \
                 compact and defrag, then run etcdctl alarm disarm"
                    .to_owned()
            }
            StatusKind::PermissionDenied => {
                format!("{message}: grant this machine's etcd role readwrite on the prefix /hsm/")
            }
            StatusKind::Limit => {
                format!("{message}: start each member with {}", REQUIRED_FLAGS.join(" "))
            }
            StatusKind::Compacted | StatusKind::Other => message.clone(),
        }
    }
}

impl From<CallError> for Unreachable {
    fn from(error: CallError) -> Self {
        Self(match error {
            CallError::Unanswered(reason) | CallError::OtherCluster(reason) => reason,
            CallError::Refused(status) => format!("etcd refuses: {}", status.advice()),
        })
    }
}

/// Returns a prefix of `ids` that holds about `count` of the `remaining` records, given that ids
/// are uniformly random.
fn id_prefix(ids: &RangeInclusive<u128>, remaining: u64, count: u64) -> RangeInclusive<u128> {
    let parts = u128::from(remaining / count.max(1) + 1);
    *ids.start()..=*ids.start() + (*ids.end() - *ids.start()) / parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_settings_are_rejected_before_connecting() {
        let cluster = "web".parse().unwrap();
        assert_eq!(Etcd::new(&cluster, &[], None).err(), Some(EtcdConfigError::NoEndpoint));
        let endpoint: Endpoint = "https://localhost".parse().unwrap();
        let error = Etcd::new(&cluster, std::slice::from_ref(&endpoint), None).err();
        assert_eq!(error, Some(EtcdConfigError::NoTls(endpoint)));
    }

    #[test]
    fn id_prefixes_stay_within_the_range() {
        assert_eq!(id_prefix(&(0..=u128::MAX), 5, 10), 0..=u128::MAX);
        assert_eq!(id_prefix(&(0..=99), 30, 10), 0..=24);
        assert_eq!(id_prefix(&(99..=99), 1000, 10), 99..=99);
    }
}
