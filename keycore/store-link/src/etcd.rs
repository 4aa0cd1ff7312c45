//! etcd as the shared store.
//!
//! Every change is one transaction that compares the head, or the entry that it replaces, with what
//! the caller knows. So each can be sent again after a lost answer, also to another member: it is
//! made once at most, and where a condition is not met, etcd shows whether that is because it was
//! made before. No leases, locks or watches are used.

mod channel;
mod endpoint;
mod identity;
mod layout;
mod messages;
mod protobuf;
mod inspect;

use core::ops::RangeInclusive;
use core::time::Duration;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use keycore_link::{
    ArchivedRecord, CLUSTER_RECORD, Commit, CommitId, Content, Head, Kind, Machine, RecordId,
    Revision, cluster_id,
};
use rustls::ClientConfig;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

pub use self::endpoint::{Endpoint, InvalidEndpoint};

use self::channel::{Call, Channel, Failure, OTHER_CLUSTER, Status};
use self::layout::{
    Keys, decode_commit, decode_head, decode_machine, decode_record, encode_head, encode_machine,
    encode_record,
};
use self::messages::{Found, Outcome, Range, Transaction};
use crate::cluster_name::ClusterName;
use crate::credentials::Tls;
use crate::last_changes::{After, last_changes};
use crate::shared::{Decided, KEPT_COMMITS, Look, SharedStore, Unreachable};

/// Time limit for a look.
const LOOK: Duration = Duration::from_secs(1);

/// A member that leaves a look unanswered for so long is given up.
const SILENCE: Duration = Duration::from_millis(300);

/// The same for other calls; longer ones get more.
const PATIENCE: Duration = Duration::from_secs(1);

/// The same where etcd reads or deletes many keys.
const LONG_PATIENCE: Duration = Duration::from_secs(10);

/// How often all endpoints are compared while the one in use lacks the cluster.
const IDENTIFY_INTERVAL: Duration = Duration::from_secs(2);

/// Most changes of a transaction. etcd needs `--max-txn-ops`.
const MOST_CHANGES: usize = 9_000;

/// Longest transaction in bytes. etcd adds a little before it compares with `--max-request-bytes`.
const LONGEST_TRANSACTION: usize = (8 << 20) - 1024;

/// Longer transactions go over a connection of their own, so that no look waits behind them.
const LONG: usize = 64 << 10;

/// A page of records or commits has about so many bytes.
const PAGE: u64 = 1 << 20;

/// So many bytes of commits are enough for one answer.
const ENOUGH_COMMITS: u64 = 4 << 20;

/// The flags that etcd needs, for messages.
const FLAGS: [&str; 2] = ["--max-txn-ops=10000", "--max-request-bytes=8388608"];

/// A cluster in etcd.
pub struct Etcd {
    keys: Keys,
    /// For what is short.
    quick: Channel,
    /// For what is long. Connected when it is needed.
    bulk: Channel,
    /// When the endpoints were last compared, and with which result.
    identified: Mutex<Option<(Instant, Result<(), Unreachable>)>>,
}

/// etcd can't be used as it is configured here.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EtcdConfigError {
    /// There is no endpoint.
    #[error("no etcd endpoint is configured")]
    NoEndpoint,
    /// An endpoint wants TLS.
    #[error("{0} needs a CA to verify its certificate, and none is given")]
    NoTls(Endpoint),
}

/// etcd can't be used as it was started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LimitsError {
    /// It refuses transactions that clusters need.
    #[error("etcd refuses large transactions: start each member with {0}")]
    TooLow(String),
    /// It did not answer.
    #[error(transparent)]
    Unreachable(#[from] Unreachable),
}

impl Etcd {
    /// Connects at the first call. `tls` is for endpoints with `https`.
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
        let quick = Channel::new(endpoints, tls);
        let bulk = quick.another();
        Ok(Self { keys: Keys::of(cluster), quick, bulk, identified: Mutex::default() })
    }

    /// Tries transactions that are as large as a cluster's largest commits, and change nothing. To
    /// be called once, at the start.
    ///
    /// # Errors
    ///
    /// [`LimitsError`], which names the flags that etcd lacks.
    pub async fn check_limits(&self) -> Result<(), LimitsError> {
        let mut many = Transaction::default();
        for _ in 0..MOST_CHANGES {
            many.if_absent("-");
        }
        let mut long = Transaction::default();
        long.if_value("-", &vec![0; LONGEST_TRANSACTION]);
        let mut missing = Vec::new();
        for (transaction, flag) in [many, long].into_iter().zip(FLAGS) {
            match self.bulk.call(Call::Txn, &transaction.encode(), LONG_PATIENCE).await {
                Err(Failure::Refused(status)) if status.is_limit() => missing.push(flag),
                // A full etcd refuses this, too, and does so later with a better reason.
                Ok(_) | Err(Failure::Refused(_)) => {}
                Err(failure) => return Err(Unreachable::from(failure).into()),
            }
        }
        if missing.is_empty() { Ok(()) } else { Err(LimitsError::TooLow(missing.join(" "))) }
    }

    /// Compares all endpoints, and pins the etcd cluster that they stand for.
    async fn identify(&self) -> Result<(), Unreachable> {
        let identified = || self.identified.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((at, result)) = &*identified()
            && at.elapsed() < IDENTIFY_INTERVAL
            && self.quick.cluster_id() != 0
        {
            return result.clone();
        }
        let probes = identity::probe(&self.quick, &self.keys.head, SILENCE, false).await;
        let chosen = identity::choose(&probes, self.quick.cluster_id());
        let result = chosen.map(|id| self.quick.pin(id)).map_err(Unreachable);
        *identified() = Some((Instant::now(), result.clone()));
        result
    }

    /// Reads the head and the machines from the right etcd cluster.
    async fn identified_look(&self) -> Result<Look, Unreachable> {
        let pinned = self.quick.cluster_id();
        if pinned == 0 {
            self.identify().await?;
            return self.read_look().await;
        }
        let look = self.read_look().await;
        let is_in_doubt = match &look {
            Ok(look) => look.head.is_none(),
            Err(Unreachable(why)) => why.contains(OTHER_CLUSTER),
        };
        if is_in_doubt {
            self.identify().await?;
        }
        if self.quick.cluster_id() == pinned { look } else { self.read_look().await }
    }

    async fn read_look(&self) -> Result<Look, Unreachable> {
        let (_, end) = self.keys.all("machine");
        let range = Range { first: &self.keys.head, end: Some(&end), ..Range::default() }.encode();
        let limit = self.quick.slowdown().scale(LOOK);
        let answer = timeout(limit, self.quick.call(Call::Range, &range, SILENCE)).await.map_err(
            |_| Unreachable(format!("etcd did not answer within {} s", limit.as_secs())),
        )??;
        let mut look = Look { head: None, machines: Vec::new() };
        for entry in Found::decode(&answer).map_err(Failure::from)?.entries {
            if entry.key == self.keys.head.as_bytes() {
                look.head = Some(decode_head(entry.value).map_err(Failure::from)?);
            } else if let Ok(machine) = decode_machine(entry.value) {
                // One that a newer version wrote must not stop the others.
                look.machines.push(machine);
            }
        }
        look.machines.sort_by_key(|machine| machine.number);
        Ok(look)
    }

    /// Makes a transaction.
    async fn transact(&self, transaction: Transaction) -> Result<Bytes, Failure> {
        let message = transaction.encode();
        let channel = if message.len() < LONG { &self.quick } else { &self.bulk };
        // A second for each 4 MiB, which a slow network needs.
        let more = Duration::from_millis(message.len() as u64 >> 12);
        channel.call(Call::Txn, &message, PATIENCE + more).await
    }

    /// Makes a transaction that makes a commit. Where a condition is not met, it reads the head and
    /// the commit of that number.
    async fn decide(&self, mut transaction: Transaction, head: Head) -> Result<Decided, Failure> {
        transaction.otherwise_get(&self.keys.head);
        transaction.otherwise_get(&self.keys.commit(head.revision));
        let answer = match self.transact(transaction).await {
            Err(Failure::Refused(status)) => {
                // etcd may make the transaction that fills it, and still answer that it is full. Or
                // an earlier try, at another member, was made.
                let key = self.keys.commit(head.revision);
                let range = Range { first: &key, ..Range::default() }.encode();
                let answer = self.bulk.call(Call::Range, &range, PATIENCE).await?;
                let there = Found::decode(&answer)?.value().map(decode_commit).transpose()?;
                let is_made = there.is_some_and(|commit| commit.head == head);
                return Ok(if is_made { Decided::Made } else { Decided::Refused(status.advice()) });
            }
            answer => answer?,
        };
        let outcome = Outcome::decode(&answer)?;
        if outcome.met {
            return Ok(Decided::Made);
        }
        let there = outcome.value(1).map(decode_commit).transpose()?;
        if there.is_some_and(|commit| commit.head == head) {
            return Ok(Decided::Made);
        }
        Ok(Decided::Conflict(outcome.value(0).map(decode_head).transpose()?))
    }

    /// Makes a transaction that wants this publication to go on.
    async fn publish_by(
        &self,
        publication: CommitId,
        write: impl FnOnce(&mut Transaction),
    ) -> Result<Decided, Failure> {
        let mut transaction = Transaction::default();
        transaction.if_value(&self.keys.publication, &publication.0);
        write(&mut transaction);
        transaction.otherwise_get(&self.keys.head);
        let answer = match self.bulk.call(Call::Txn, &transaction.encode(), LONG_PATIENCE).await {
            Err(Failure::Refused(status)) => {
                return Ok(Decided::Refused(status.advice()));
            }
            answer => answer?,
        };
        let outcome = Outcome::decode(&answer)?;
        if outcome.met {
            return Ok(Decided::Made);
        }
        Ok(Decided::Conflict(outcome.value(0).map(decode_head).transpose()?))
    }

    /// Deletes all commits and records, while this publication goes on.
    async fn sweep(&self, publication: CommitId) -> Result<Decided, Failure> {
        let (first, end) = self.keys.all("commit");
        let mut decided =
            self.publish_by(publication, |sweep| sweep.delete_range(&first, &end)).await?;
        for kind in (0..=u8::MAX).map(Kind) {
            let (first, end) = self.keys.records(kind, &(0..=u128::MAX));
            let range =
                Range { first: &first, end: Some(&end), count_only: true, ..Range::default() };
            let answer = self.bulk.call(Call::Range, &range.encode(), LONG_PATIENCE).await?;
            let mut left = Found::decode(&answer)?.count;
            let mut ids = 0..=u128::MAX;
            while left > 0 && decided == Decided::Made {
                // Bounded, because etcd does nothing else meanwhile.
                let part = part(&ids, left, 10_000);
                let (first, end) = self.keys.records(kind, &part);
                decided =
                    self.publish_by(publication, |sweep| sweep.delete_range(&first, &end)).await?;
                let Some(next) = part.end().checked_add(1) else { break };
                ids = next..=u128::MAX;
                left = left.saturating_sub(10_000).max(1);
            }
        }
        Ok(decided)
    }

    /// The records with the tags and groups that they have at `base`; or the decision, if the store
    /// does not end there.
    async fn resealed(
        &self,
        base: Head,
        next: Head,
        records: &[(Kind, RecordId)],
    ) -> Result<Result<Vec<ArchivedRecord>, Decided>, Failure> {
        if records.is_empty() {
            return Ok(Ok(Vec::new()));
        }
        let mut transaction = Transaction::default();
        transaction.if_value(&self.keys.head, &encode_head(base));
        for (kind, id) in records {
            transaction.get(&self.keys.record(*kind, *id));
        }
        transaction.otherwise_get(&self.keys.head);
        transaction.otherwise_get(&self.keys.commit(next.revision));
        let answer = self.bulk.call(Call::Txn, &transaction.encode(), LONG_PATIENCE).await?;
        let outcome = Outcome::decode(&answer)?;
        if !outcome.met {
            let there = outcome.value(1).map(decode_commit).transpose()?;
            return Ok(Err(if there.is_some_and(|commit| commit.head == next) {
                Decided::Made
            } else {
                Decided::Conflict(outcome.value(0).map(decode_head).transpose()?)
            }));
        }
        let found: Vec<_> = outcome.found.iter().filter_map(Found::value).collect();
        if found.len() < records.len() {
            return Ok(Err(Decided::lacks_resealed()));
        }
        Ok(Ok(found.into_iter().map(decode_record).collect::<Result<_, _>>()?))
    }

    /// Writes what a commit changes, besides the head.
    async fn write_changes(
        &self,
        commit: &Commit,
        transaction: &mut Transaction,
    ) -> Result<Option<Decided>, Failure> {
        let Content::Changes(changes) = &commit.content else {
            let (first, end) = self.keys.all("record");
            transaction.delete_range(&first, &end);
            return Ok(None);
        };
        let mut resealed = Vec::new();
        for ((kind, id), after) in last_changes(changes, commit.head.revision) {
            let key = self.keys.record(kind, id);
            match after {
                After::Written(record) => transaction.put(&key, &encode_record(&record)),
                After::Deleted => transaction.delete(&key),
                After::Resealed(sealed) => resealed.push(((kind, id), sealed)),
            }
        }
        let records: Vec<_> = resealed.iter().map(|(record, _)| *record).collect();
        let before = match self.resealed(commit.base(), commit.head, &records).await? {
            Ok(before) => before,
            Err(decided) => return Ok(Some(decided)),
        };
        for (mut record, ((kind, id), sealed)) in before.into_iter().zip(resealed) {
            record.version = commit.head.revision;
            record.sealed = sealed;
            transaction.put(&self.keys.record(kind, id), &encode_record(&record));
        }
        Ok(None)
    }

    /// Sends the records of one kind, as they were at a revision of etcd. Returns false if nobody
    /// receives them.
    async fn send_kind(
        &self,
        kind: Kind,
        revision: u64,
        pages: &mpsc::Sender<Vec<ArchivedRecord>>,
    ) -> Result<bool, Failure> {
        let mut limit = 64;
        let mut left = 0;
        // etcd walks over a whole range before it answers with a part. So after the first answer,
        // which tells how many there are, only so many ids are asked for as fit a page.
        let mut ids = 0..=u128::MAX;
        let mut asked = ids.clone();
        loop {
            let (first, end) = self.keys.records(kind, &asked);
            let range =
                Range { first: &first, end: Some(&end), limit, revision, ..Range::default() };
            let answer = self.bulk.call(Call::Range, &range.encode(), LONG_PATIENCE).await?;
            let found = Found::decode(&answer)?;
            let count = found.entries.len() as u64;
            let records = found.entries.iter().map(|entry| decode_record(entry.value));
            let records: Vec<ArchivedRecord> = records.collect::<Result<_, _>>()?;
            left = if left == 0 { found.count } else { left }.saturating_sub(count);
            let last = records.last().map(|record| u128::from_be_bytes(record.id.0));
            if count > 0 {
                limit = (PAGE * count / answer.len() as u64).clamp(1, 8192);
                if pages.send(records).await.is_err() {
                    return Ok(false);
                }
            } else {
                // Ids are not as random as they should be: ask for more of them.
                left /= 2;
            }
            let done = if found.more { last.unwrap_or(*asked.end()) } else { *asked.end() };
            let Some(next) = done.checked_add(1) else { return Ok(true) };
            ids = next..=*ids.end();
            asked = part(&ids, left, limit);
        }
    }
}

impl SharedStore for Etcd {
    async fn look(&self) -> Result<Look, Unreachable> {
        let began = Instant::now();
        let look = self.identified_look().await;
        self.quick.slowdown().record(look.is_ok(), began.elapsed());
        look
    }

    fn identity(&self) -> String {
        format!("etcd {:x} {}", self.quick.cluster_id(), self.keys.head)
    }

    async fn cluster_id(&self) -> Result<Option<[u8; 16]>, Unreachable> {
        let key = self.keys.record(CLUSTER_RECORD.0, CLUSTER_RECORD.1);
        let range = Range { first: &key, ..Range::default() }.encode();
        let answer = self.quick.call(Call::Range, &range, PATIENCE).await?;
        let found = Found::decode(&answer).map_err(Failure::from)?;
        let record = found.value().map(decode_record).transpose().map_err(Failure::from)?;
        Ok(record.and_then(|record| cluster_id(&record.sealed)))
    }

    async fn count(&self) -> Result<Option<(Head, u64)>, Unreachable> {
        let (first, end) = self.keys.all("record");
        let mut transaction = Transaction::default();
        transaction.get(&self.keys.head);
        transaction.count(&first, &end);
        let answer = self.bulk.call(Call::Txn, &transaction.encode(), LONG_PATIENCE).await?;
        let outcome = Outcome::decode(&answer).map_err(Failure::from)?;
        let head = outcome.value(0).map(decode_head).transpose().map_err(Failure::from)?;
        Ok(head.zip(outcome.found.get(1).map(|records| records.count)))
    }

    async fn commits(&self, after: Revision, last: Revision) -> Result<Vec<Commit>, Unreachable> {
        let end = self.keys.commit(last.next());
        let mut commits: Vec<Commit> = Vec::new();
        let (mut next, mut bytes, mut limit) = (after.next(), 0, 16);
        while next <= last && bytes < ENOUGH_COMMITS {
            let first = self.keys.commit(next);
            let range =
                Range { first: &first, end: Some(&end), limit, ..Range::default() }.encode();
            // Few are news, which are in a hurry.
            let is_news = last.0 - after.0 <= limit;
            let (channel, patience) =
                if is_news { (&self.quick, PATIENCE) } else { (&self.bulk, LONG_PATIENCE) };
            let answer = channel.call(Call::Range, &range, patience).await?;
            let found = Found::decode(&answer).map_err(Failure::from)?;
            for entry in &found.entries {
                let commit = decode_commit(entry.value).map_err(Failure::from)?;
                // Some were removed since the last page was read.
                if !commits.is_empty() && commit.head.revision != next {
                    return Ok(commits);
                }
                next = commit.head.revision.next();
                commits.push(commit);
            }
            if !found.more {
                break;
            }
            bytes += answer.len() as u64;
            limit = (PAGE * commits.len() as u64 / bytes).clamp(1, 512);
        }
        Ok(commits)
    }

    async fn commit(&self, commit: &Commit) -> Result<Decided, Unreachable> {
        let mut transaction = Transaction::default();
        transaction.if_value(&self.keys.head, &encode_head(commit.base()));
        transaction.put(&self.keys.head, &encode_head(commit.head));
        transaction.put(&self.keys.commit(commit.head.revision), &commit.encode());
        if let Some(old) = commit.head.revision.0.checked_sub(KEPT_COMMITS) {
            transaction.delete(&self.keys.commit(Revision(old)));
        }
        if let Some(decided) = self.write_changes(commit, &mut transaction).await? {
            return Ok(decided);
        }
        let (changes, bytes) = (transaction.changes(), transaction.len());
        if changes > MOST_CHANGES || bytes > LONGEST_TRANSACTION {
            return Ok(Decided::Refused(format!(
                "the commit is too large for etcd: {changes} changes and {bytes} bytes; the \
                 limits are {MOST_CHANGES} and {LONGEST_TRANSACTION}"
            )));
        }
        Ok(self.decide(transaction, commit.head).await?)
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
        transaction.otherwise_get(&key);
        let answer = self.transact(transaction).await?;
        let outcome = Outcome::decode(&answer).map_err(Failure::from)?;
        Ok(outcome.met || outcome.value(0) == Some(&value))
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
        let head = Range { first: &self.keys.head, ..Range::default() }.encode();
        let answer = self.bulk.call(Call::Range, &head, PATIENCE).await?;
        let found = Found::decode(&answer).map_err(Failure::from)?;
        let Some(head) = found.value() else { return Ok(None) };
        let last = self.keys.commit(decode_head(head).map_err(Failure::from)?.revision);
        let revision = found.revision;
        let last = Range { first: &last, revision, ..Range::default() }.encode();
        let answer = self.bulk.call(Call::Range, &last, LONG_PATIENCE).await?;
        let found = Found::decode(&answer).map_err(Failure::from)?;
        let last = found.value().map(decode_commit).transpose().map_err(Failure::from)?;
        let last = last.ok_or_else(|| Unreachable("etcd lacks the last commit".to_owned()))?;
        for kind in (0..=u8::MAX).map(Kind) {
            if !self.send_kind(kind, revision, &pages).await? {
                break;
            }
        }
        Ok(Some(last))
    }

    async fn begin_publication(&self, publication: CommitId) -> Result<Decided, Unreachable> {
        let mut transaction = Transaction::default();
        transaction.if_absent(&self.keys.head);
        transaction.put(&self.keys.publication, &publication.0);
        transaction.otherwise_get(&self.keys.head);
        let answer = match self.transact(transaction).await {
            Err(Failure::Refused(status)) => {
                return Ok(Decided::Refused(status.advice()));
            }
            answer => answer?,
        };
        let outcome = Outcome::decode(&answer).map_err(Failure::from)?;
        if outcome.met {
            return Ok(self.sweep(publication).await?);
        }
        let head = outcome.value(0).map(decode_head).transpose().map_err(Failure::from)?;
        Ok(Decided::Conflict(head))
    }

    async fn publish(
        &self,
        publication: CommitId,
        records: &[ArchivedRecord],
    ) -> Result<Decided, Unreachable> {
        let mut rest = records.iter().peekable();
        while rest.peek().is_some() {
            let decided = self.publish_by(publication, |transaction| {
                while transaction.len() < PAGE as usize
                    && transaction.changes() < MOST_CHANGES
                    && let Some(record) = rest.next()
                {
                    let key = self.keys.record(record.kind, record.id);
                    transaction.put(&key, &encode_record(record));
                }
            });
            let decided = decided.await?;
            if decided != Decided::Made {
                return Ok(decided);
            }
        }
        Ok(Decided::Made)
    }

    async fn end_publication(
        &self,
        publication: CommitId,
        commit: &Commit,
    ) -> Result<Decided, Unreachable> {
        let mut transaction = Transaction::default();
        transaction.if_value(&self.keys.publication, &publication.0);
        transaction.delete(&self.keys.publication);
        transaction.put(&self.keys.head, &encode_head(commit.head));
        transaction.put(&self.keys.commit(commit.head.revision), &commit.encode());
        Ok(self.decide(transaction, commit.head).await?)
    }

    async fn clear(&self, head: Head) -> Result<Decided, Unreachable> {
        // What is left is removed as what a publication left, under the id of the last commit.
        let publication = head.id;
        let (first, end) = self.keys.all("machine");
        let mut transaction = Transaction::default();
        transaction.if_value(&self.keys.head, &encode_head(head));
        transaction.delete(&self.keys.head);
        transaction.delete_range(&first, &end);
        transaction.put(&self.keys.publication, &publication.0);
        transaction.otherwise_get(&self.keys.head);
        let answer = self.transact(transaction).await?;
        let outcome = Outcome::decode(&answer).map_err(Failure::from)?;
        if let Some(other) = outcome.value(0) {
            return Ok(Decided::Conflict(Some(decode_head(other).map_err(Failure::from)?)));
        }
        // If another publication has begun, that one removes the rest.
        if self.sweep(publication).await? == Decided::Made {
            self.publish_by(publication, |end| end.delete(&self.keys.publication)).await?;
        }
        Ok(Decided::Made)
    }
}

impl Status {
    /// Whether a limit of etcd's configuration is too low.
    fn is_limit(&self) -> bool {
        ["too many operations", "request is too large", "larger than max"]
            .iter()
            .any(|reason| self.message.contains(reason))
    }

    /// Whether etcd has no room. It goes on answering reads.
    fn is_full(&self) -> bool {
        self.message.contains("database space exceeded")
    }

    /// What to do about it.
    fn advice(&self) -> String {
        if self.is_full() {
            "etcd is full and rejects writes: raise --quota-backend-bytes or run etcdctl compact \
             and defrag, then run etcdctl alarm disarm"
                .to_owned()
        } else if self.message.contains("permission denied") {
            let message = &self.message;
            format!("{message}: grant this machine's etcd role readwrite on the prefix /hsm/")
        } else if self.is_limit() {
            format!("{}: start each member with {}", self.message, FLAGS.join(" "))
        } else {
            self.message.clone()
        }
    }
}

impl From<Failure> for Unreachable {
    fn from(failure: Failure) -> Self {
        Self(match failure {
            Failure::Unanswered(reason) => reason,
            Failure::Refused(status) => format!("etcd refuses: {}", status.advice()),
        })
    }
}

/// The first of these ids, so many that about `wanted` of the `left` records have them: ids are
/// random.
fn part(ids: &RangeInclusive<u128>, left: u64, wanted: u64) -> RangeInclusive<u128> {
    let parts = u128::from(left / wanted.max(1) + 1);
    *ids.start()..=*ids.start() + (*ids.end() - *ids.start()) / parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_missing_is_said_before_anything_connects() {
        let cluster = "web".parse().unwrap();
        assert_eq!(Etcd::new(&cluster, &[], None).err(), Some(EtcdConfigError::NoEndpoint));
        let endpoint: Endpoint = "https://localhost".parse().unwrap();
        let error = Etcd::new(&cluster, std::slice::from_ref(&endpoint), None).err();
        assert_eq!(error, Some(EtcdConfigError::NoTls(endpoint)));
    }

    #[test]
    fn parts_cover_all_ids() {
        assert_eq!(part(&(0..=u128::MAX), 5, 10), 0..=u128::MAX);
        assert_eq!(part(&(0..=99), 30, 10), 0..=24);
        assert_eq!(part(&(99..=99), 1000, 10), 99..=99);
    }
}
