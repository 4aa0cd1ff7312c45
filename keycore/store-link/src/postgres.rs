//! PostgreSQL as the shared store.
//!
//! Every change compares the head, or the entry that it replaces, with the caller's expected value.
//! It can therefore be resent after a lost response, even to a new primary.
//!
//! A read alone proves nothing. A replaced primary still answers reads, and a commit whose wait for
//! the standby was cancelled is visible although the standby lacks it. Each transaction that reads
//! the head therefore also writes, so that it completes only once the standby has everything that
//! it read.

mod error;
mod host;
mod inspect;
mod primary;
mod probe;
mod rows;
mod session;
mod statements;
mod stream;

use core::cell::Cell;
use core::time::Duration;
use std::path::PathBuf;

use keycore_link::{
    ArchivedRecord, CLUSTER_RECORD, Commit, CommitId, Content, Head, Machine, Revision, cluster_id,
};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout};
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

pub use self::host::{Host, InvalidHost};

use self::error::CallError;
use self::primary::PrimaryPool;
use self::rows::{Changes, Records, bigint};
use self::session::{Login, Parameter, Session};
use crate::adaptive_timeout::AdaptiveTimeout;
use crate::cluster_name::ClusterName;
use crate::credentials::{Password, Tls};
use crate::shared::{
    PollResult, RETAINED_COMMITS, SharedStore, Unreachable, WriteFault, WriteOutcome,
};
use crate::stored_value::encode;
use crate::tls::{TlsError, TlsFiles};

/// Timeout for a poll.
const POLL_TIMEOUT: Duration = Duration::from_millis(1500);

/// Timeout for other statements. Large commits get more.
const STATEMENT_TIMEOUT: Duration = Duration::from_millis(2500);

/// Timeout for statements that read or write megabytes.
const BULK_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout for statements that sort or delete all records.
const FULL_SCAN_TIMEOUT: Duration = Duration::from_mins(3);

/// Maximum number of concurrent calls, excluding polls and probes. Each has its own connection.
const MAX_CONCURRENT_CALLS: usize = 4;

/// Target size of a page of records, in bytes.
const PAGE_SIZE: usize = 1 << 20;

/// A cluster in PostgreSQL.
pub struct Postgres {
    cluster: String,
    primary: PrimaryPool,
    permits: Semaphore,
    /// When the user's password expires, in seconds since 1970, as last read.
    password_expiry: Cell<Option<i64>>,
}

/// This machine's login settings for PostgreSQL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Account {
    /// The database with the tables.
    pub database: String,
    /// The role that logs in.
    pub user: String,
    /// A file with its password, readable by its owner only.
    pub password_file: Option<PathBuf>,
    /// If set, every TCP connection uses TLS.
    pub tls: Option<TlsFiles>,
}

impl Postgres {
    /// Reads the account's files. The first call connects and creates any missing tables.
    ///
    /// # Errors
    ///
    /// [`TlsError`] if a file can't be used.
    pub fn new(cluster: &ClusterName, hosts: &[Host], account: Account) -> Result<Self, TlsError> {
        let login = Login {
            database: account.database,
            user: account.user,
            password: account.password_file.map(Password::from_file).transpose()?,
            tls: account.tls.map(Tls::from_files).transpose()?,
            timeouts: AdaptiveTimeout::default(),
        };
        let primary = PrimaryPool::new(hosts.to_vec(), login);
        Ok(Self {
            cluster: cluster.to_string(),
            primary,
            permits: Semaphore::new(MAX_CONCURRENT_CALLS),
            password_expiry: Cell::new(None),
        })
    }

    fn cluster(&self) -> Parameter<'_> {
        (&self.cluster, Type::TEXT)
    }

    /// Runs `work` on the primary, subject to the concurrency limit.
    async fn call<T>(
        &self,
        work: impl AsyncFn(&Session) -> Result<T, CallError>,
    ) -> Result<T, Unreachable> {
        let busy = |_| {
            Unreachable(format!("{MAX_CONCURRENT_CALLS} earlier calls still wait for PostgreSQL"))
        };
        let _permit = timeout(STATEMENT_TIMEOUT, self.permits.acquire()).await.map_err(busy)?;
        self.call_unlimited(work).await
    }

    /// Runs `work` on the primary. If the tables are missing, creates them and retries.
    async fn call_unlimited<T>(
        &self,
        work: impl AsyncFn(&Session) -> Result<T, CallError>,
    ) -> Result<T, Unreachable> {
        let with_tables = async |session: &Session| match work(session).await {
            Err(error) if error.is(&SqlState::UNDEFINED_TABLE) => {
                session.roll_back(STATEMENT_TIMEOUT).await?;
                session.run(statements::CREATE, STATEMENT_TIMEOUT).await?;
                work(session).await
            }
            outcome => outcome,
        };
        self.primary.call(with_tables).await
    }

    /// Runs a write, and maps a refusal by PostgreSQL to [`WriteOutcome::Refused`].
    async fn write(
        &self,
        change: impl AsyncFn(&Session) -> Result<WriteOutcome, CallError>,
    ) -> Result<WriteOutcome, Unreachable> {
        self.call(async |session| match change(session).await {
            Err(error) if error.is_refusal() => {
                session.roll_back(STATEMENT_TIMEOUT).await?;
                Ok(WriteOutcome::Refused(format!("PostgreSQL refuses: {error}")))
            }
            outcome => outcome,
        })
        .await
    }

    /// Determines why the condition of a write failed: either `commit` was already applied, or
    /// there is a conflict.
    async fn resolve_conflict(
        &self,
        session: &Session,
        commit: Option<Head>,
    ) -> Result<WriteOutcome, CallError> {
        let (revision, id) = commit.map(|head| (bigint(head.revision), head.id.0.to_vec())).unzip();
        let parameters = [self.cluster(), (&revision, Type::INT8), (&id, Type::BYTEA)];
        let row = session.row(statements::OUTCOME, &parameters, STATEMENT_TIMEOUT).await?;
        Ok(if row.try_get(2)? {
            WriteOutcome::Made
        } else {
            WriteOutcome::Conflict(rows::head(&row)?)
        })
    }

    /// Runs `statement` on the head, and deletes all commits and records if it returns a row.
    async fn delete_all_if(
        &self,
        statement: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<WriteOutcome, Unreachable> {
        self.write(async |session| {
            // Two statements, so that the second sees all that was written before the head was
            // locked.
            session.begin("BEGIN", STATEMENT_TIMEOUT).await?;
            if session.rows(statement, parameters, STATEMENT_TIMEOUT).await?.is_empty() {
                session.roll_back(STATEMENT_TIMEOUT).await?;
                return self.resolve_conflict(session, None).await;
            }
            session.rows(statements::DELETE_ALL, &[self.cluster()], FULL_SCAN_TIMEOUT).await?;
            session.commit(BULK_TIMEOUT).await?;
            Ok(WriteOutcome::Made)
        })
        .await
    }

    /// Sends all records, stopping early if the receiver is gone.
    async fn send_records(
        &self,
        session: &Session,
        pages: &mpsc::Sender<Vec<ArchivedRecord>>,
    ) -> Result<(), CallError> {
        session.rows(statements::OPEN_RECORDS, &[self.cluster()], STATEMENT_TIMEOUT).await?;
        loop {
            let batch = session.rows(statements::NEXT_RECORDS, &[], FULL_SCAN_TIMEOUT).await?;
            if batch.is_empty() {
                return Ok(());
            }
            let mut rest = batch.iter();
            while let Some(page) = next_page(&mut rest)? {
                if pages.send(page).await.is_err() {
                    return Ok(());
                }
            }
        }
    }
}

impl SharedStore for Postgres {
    async fn look(&self) -> Result<PollResult, Unreachable> {
        let started_at = Instant::now();
        let result = self.call_unlimited(async |session| {
            rows::poll_result(
                &session.row(statements::POLL, &[self.cluster()], POLL_TIMEOUT).await?,
            )
        });
        let result = result.await;
        self.primary.login.timeouts.record(result.is_ok(), started_at.elapsed());
        result
    }

    fn identity(&self) -> String {
        let system = self.primary.system_id.get();
        let database = &self.primary.login.database;
        format!("postgres {system} {database} {}", self.cluster)
    }

    async fn cluster_id(&self) -> Result<Option<[u8; 16]>, Unreachable> {
        let key = rows::key(CLUSTER_RECORD.0, CLUSTER_RECORD.1);
        let parameters = [self.cluster(), (&key, Type::BYTEA)];
        self.call(async |session| {
            let selected = session.rows(statements::RECORD, &parameters, STATEMENT_TIMEOUT).await?;
            let record = selected.first().map(rows::record).transpose()?;
            Ok(record.and_then(|record| cluster_id(&record.sealed)))
        })
        .await
    }

    async fn count(&self) -> Result<Option<(Head, u64)>, Unreachable> {
        self.call(async |session| {
            let selected = session.rows(statements::COUNT, &[self.cluster()], BULK_TIMEOUT).await?;
            let Some(row) = selected.first() else { return Ok(None) };
            Ok(rows::head(row)?.zip(u64::try_from(row.try_get::<_, i64>(2)?).ok()))
        })
        .await
    }

    async fn probe_write(&self) -> Result<(), WriteFault> {
        self.call_unlimited(async |session| self.probe(session).await).await?.map_or(Ok(()), Err)
    }

    async fn commits(&self, after: Revision, last: Revision) -> Result<Vec<Commit>, Unreachable> {
        let [after, last] = [after, last].map(bigint);
        let parameters = [self.cluster(), (&after, Type::INT8), (&last, Type::INT8)];
        self.call(async |session| {
            let selected = session.rows(statements::COMMITS, &parameters, BULK_TIMEOUT).await?;
            selected.iter().map(rows::commit).collect()
        })
        .await
    }

    async fn commit(&self, commit: &Commit) -> Result<WriteOutcome, Unreachable> {
        let revision = bigint(commit.head.revision);
        let retained = RETAINED_COMMITS.cast_signed();
        let id = &commit.head.id.0[..];
        let before = &commit.before.0[..];
        let content = commit.encode();
        let changes = Changes::from_commit(commit);
        let mut parameters = vec![
            self.cluster(),
            (&revision, Type::INT8),
            (&id, Type::BYTEA),
            (&before, Type::BYTEA),
            (&content, Type::BYTEA),
            (&retained, Type::INT8),
        ];
        parameters.extend(changes.parameters());
        let time_limit = match commit.content {
            // Add one second per 2 MiB, because the content is sent twice.
            Content::Changes(_) => {
                STATEMENT_TIMEOUT + Duration::from_millis(content.len() as u64 >> 11)
            }
            Content::Erasure => FULL_SCAN_TIMEOUT,
        };
        self.write(async |session| {
            let row = session.row(statements::COMMIT, &parameters, time_limit).await?;
            match (row.try_get(0)?, row.try_get(1)?) {
                (true, _) => Ok(WriteOutcome::Made),
                (false, true) => Ok(WriteOutcome::missing_resealed_record()),
                (false, false) => self.resolve_conflict(session, Some(commit.head)).await,
            }
        })
        .await
    }

    async fn write_machine(
        &self,
        before: Option<&Machine>,
        machine: &Machine,
    ) -> Result<bool, Unreachable> {
        let number = i32::from(machine.number);
        let entry = encode(machine);
        let before = before.map(encode);
        let mut parameters = vec![self.cluster(), (&number, Type::INT4), (&entry, Type::BYTEA)];
        let mut statement = statements::ADD_MACHINE;
        if let Some(before) = &before {
            statement = statements::REPLACE_MACHINE;
            parameters.push((before, Type::BYTEA));
        }
        let written = self
            .call(async |session| session.rows(statement, &parameters, STATEMENT_TIMEOUT).await);
        Ok(!written.await?.is_empty())
    }

    async fn remove_machine(&self, number: u16) -> Result<(), Unreachable> {
        let number = i32::from(number);
        let parameters = [self.cluster(), (&number, Type::INT4)];
        self.call(async |session| {
            session.rows(statements::REMOVE_MACHINE, &parameters, STATEMENT_TIMEOUT).await.map(drop)
        })
        .await
    }

    async fn records(
        &self,
        pages: mpsc::Sender<Vec<ArchivedRecord>>,
    ) -> Result<Option<Commit>, Unreachable> {
        self.call(async |session| {
            session.begin(statements::BEGIN_COPY, STATEMENT_TIMEOUT).await?;
            let last =
                session.rows(statements::LAST_COMMIT, &[self.cluster()], BULK_TIMEOUT).await?;
            let last = last.first().map(rows::commit).transpose()?;
            if last.is_some() {
                self.send_records(session, &pages).await?;
            }
            session.run(statements::WRITE, BULK_TIMEOUT).await?;
            session.commit(BULK_TIMEOUT).await?;
            Ok(last)
        })
        .await
    }

    async fn begin_publication(&self, publication: CommitId) -> Result<WriteOutcome, Unreachable> {
        let publication = &publication.0[..];
        let parameters = [self.cluster(), (&publication, Type::BYTEA)];
        self.delete_all_if(statements::BEGIN_PUBLICATION, &parameters).await
    }

    async fn publish(
        &self,
        publication: CommitId,
        records: &[ArchivedRecord],
    ) -> Result<WriteOutcome, Unreachable> {
        let publication = &publication.0[..];
        let mut columns = Records::default();
        for record in records {
            columns.push(record);
        }
        let mut parameters = vec![self.cluster(), (&publication, Type::BYTEA)];
        parameters.extend(columns.parameters());
        self.write(async |session| {
            let matched = session.rows(statements::PUBLISH, &parameters, BULK_TIMEOUT).await?;
            if matched.is_empty() {
                self.resolve_conflict(session, None).await
            } else {
                Ok(WriteOutcome::Made)
            }
        })
        .await
    }

    async fn end_publication(
        &self,
        publication: CommitId,
        commit: &Commit,
    ) -> Result<WriteOutcome, Unreachable> {
        let publication = &publication.0[..];
        let id = &commit.head.id.0[..];
        let revision = bigint(commit.head.revision);
        let content = commit.encode();
        let parameters = [
            self.cluster(),
            (&publication, Type::BYTEA),
            (&revision, Type::INT8),
            (&id, Type::BYTEA),
            (&content, Type::BYTEA),
        ];
        self.write(async |session| {
            let matched =
                session.rows(statements::END_PUBLICATION, &parameters, BULK_TIMEOUT).await?;
            if matched.is_empty() {
                return self.resolve_conflict(session, Some(commit.head)).await;
            }
            Ok(WriteOutcome::Made)
        })
        .await
    }

    async fn clear(&self, head: Head) -> Result<WriteOutcome, Unreachable> {
        let revision = bigint(head.revision);
        let id = &head.id.0[..];
        let parameters = [self.cluster(), (&revision, Type::INT8), (&id, Type::BYTEA)];
        Ok(match self.delete_all_if(statements::REMOVE_HEAD, &parameters).await? {
            // An earlier call has removed it.
            WriteOutcome::Conflict(None) => WriteOutcome::Made,
            outcome => outcome,
        })
    }
}

/// The records of the next rows, about [`PAGE_SIZE`] bytes; `None` after the last.
fn next_page<'a>(
    rest: &mut impl Iterator<Item = &'a Row>,
) -> Result<Option<Vec<ArchivedRecord>>, CallError> {
    let mut page = Vec::new();
    let mut bytes = 0;
    while bytes < PAGE_SIZE
        && let Some(row) = rest.next()
    {
        let record = rows::record(row)?;
        bytes += record.sealed.len();
        page.push(record);
    }
    Ok((!page.is_empty()).then_some(page))
}
