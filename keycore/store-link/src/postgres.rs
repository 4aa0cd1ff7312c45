//! PostgreSQL as the shared store.
//!
//! Every change compares the head, or the entry that it replaces, with what the caller knows. So
//! each can be sent again after a lost answer, also to a new primary.
//!
//! A read alone proves nothing. A primary that was replaced still answers reads, and a commit whose
//! wait for the standby was cancelled is visible though the standby lacks it. So each transaction
//! that reads the head also writes: its answer comes only once the standby has all that it saw.

mod error;
mod host;
mod primary;
mod rows;
mod session;
mod statements;
mod stream;
mod inspect;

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

use self::error::Failure;
use self::primary::Primary;
use self::rows::{Changes, Records, bigint};
use self::session::{Login, Parameter, Session};
use crate::cluster_name::ClusterName;
use crate::credentials::{Password, Tls};
use crate::shared::{Decided, KEPT_COMMITS, Look, SharedStore, Unreachable};
use crate::adaptive_timeout::Slowdown;
use crate::stored_value::encode;
use crate::tls::{TlsError, TlsFiles};

/// Time limit for a look.
const LOOK: Duration = Duration::from_millis(1500);

/// The same for other statements; long commits get more.
const PATIENCE: Duration = Duration::from_millis(2500);

/// The same where megabytes are read or written.
const LONG_PATIENCE: Duration = Duration::from_secs(20);

/// The same where all records are sorted or deleted.
const LONGEST_PATIENCE: Duration = Duration::from_mins(3);

/// Most calls at the same time besides looks. Each has a connection.
const CALLS: usize = 4;

/// A page of records has about so many bytes.
const PAGE: usize = 1 << 20;

/// A cluster in PostgreSQL.
pub struct Postgres {
    cluster: String,
    primary: Primary,
    turns: Semaphore,
}

/// How PostgreSQL knows this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Account {
    /// The database with the tables.
    pub database: String,
    /// The role that logs in.
    pub user: String,
    /// A file with its password, readable by its owner only.
    pub password_file: Option<PathBuf>,
    /// With these, every connection by TCP has TLS.
    pub tls: Option<TlsFiles>,
}

impl Postgres {
    /// Reads the files of the account. Connects at the first call, which also makes missing tables.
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
            slowdown: Slowdown::default(),
        };
        let primary = Primary::new(hosts.to_vec(), login);
        Ok(Self { cluster: cluster.to_string(), primary, turns: Semaphore::new(CALLS) })
    }

    fn cluster(&self) -> Parameter<'_> {
        (&self.cluster, Type::TEXT)
    }

    /// Does work on the primary, once it is its turn.
    async fn call<T>(
        &self,
        work: impl AsyncFn(&Session) -> Result<T, Failure>,
    ) -> Result<T, Unreachable> {
        let busy = |_| Unreachable(format!("{CALLS} earlier calls still wait for PostgreSQL"));
        let _turn = timeout(PATIENCE, self.turns.acquire()).await.map_err(busy)?;
        self.call_at_once(work).await
    }

    /// Does work on the primary. If the tables are missing, makes them and begins again.
    async fn call_at_once<T>(
        &self,
        work: impl AsyncFn(&Session) -> Result<T, Failure>,
    ) -> Result<T, Unreachable> {
        let with_tables = async |session: &Session| match work(session).await {
            Err(failure) if failure.is(&SqlState::UNDEFINED_TABLE) => {
                session.roll_back(PATIENCE).await?;
                session.run(statements::CREATE, PATIENCE).await?;
                work(session).await
            }
            outcome => outcome,
        };
        self.primary.call(with_tables).await
    }

    /// Makes a change that PostgreSQL may refuse.
    async fn decide(
        &self,
        change: impl AsyncFn(&Session) -> Result<Decided, Failure>,
    ) -> Result<Decided, Unreachable> {
        self.call(async |session| match change(session).await {
            Err(failure) if failure.is_refusal() => {
                session.roll_back(PATIENCE).await?;
                Ok(Decided::Refused(format!("PostgreSQL refuses: {failure}")))
            }
            decided => decided,
        })
        .await
    }

    /// Why the condition of a change was not met: `commit` was made before, or there is a conflict.
    async fn outcome(&self, session: &Session, commit: Option<Head>) -> Result<Decided, Failure> {
        let (revision, id) = commit.map(|head| (bigint(head.revision), head.id.0.to_vec())).unzip();
        let parameters = [self.cluster(), (&revision, Type::INT8), (&id, Type::BYTEA)];
        let row = session.row(statements::OUTCOME, &parameters, PATIENCE).await?;
        Ok(if row.try_get(2)? { Decided::Made } else { Decided::Conflict(rows::head(&row)?) })
    }

    /// Deletes all commits and records, if a statement on the head gives a row.
    async fn sweep_if(
        &self,
        statement: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Decided, Unreachable> {
        self.decide(async |session| {
            // Two statements, so that the second sees all that was written before the head was
            // locked.
            session.begin("BEGIN", PATIENCE).await?;
            if session.rows(statement, parameters, PATIENCE).await?.is_empty() {
                session.roll_back(PATIENCE).await?;
                return self.outcome(session, None).await;
            }
            session.rows(statements::SWEEP, &[self.cluster()], LONGEST_PATIENCE).await?;
            session.commit(LONG_PATIENCE).await?;
            Ok(Decided::Made)
        })
        .await
    }

    /// Sends all records, or as many as are received.
    async fn send_records(
        &self,
        session: &Session,
        pages: &mpsc::Sender<Vec<ArchivedRecord>>,
    ) -> Result<(), Failure> {
        session.rows(statements::OPEN_RECORDS, &[self.cluster()], PATIENCE).await?;
        loop {
            let found = session.rows(statements::NEXT_RECORDS, &[], LONGEST_PATIENCE).await?;
            if found.is_empty() {
                return Ok(());
            }
            let mut rest = found.iter();
            while let Some(page) = next_page(&mut rest)? {
                if pages.send(page).await.is_err() {
                    return Ok(());
                }
            }
        }
    }
}

impl SharedStore for Postgres {
    async fn look(&self) -> Result<Look, Unreachable> {
        let began = Instant::now();
        let look = self.call_at_once(async |session| {
            rows::look(&session.row(statements::LOOK, &[self.cluster()], LOOK).await?)
        });
        let look = look.await;
        self.primary.login.slowdown.record(look.is_ok(), began.elapsed());
        look
    }

    fn identity(&self) -> String {
        let (system, database) = (self.primary.system.get(), &self.primary.login.database);
        format!("postgres {system} {database} {}", self.cluster)
    }

    async fn cluster_id(&self) -> Result<Option<[u8; 16]>, Unreachable> {
        let key = rows::key(CLUSTER_RECORD.0, CLUSTER_RECORD.1);
        let parameters = [self.cluster(), (&key, Type::BYTEA)];
        self.call(async |session| {
            let found = session.rows(statements::RECORD, &parameters, PATIENCE).await?;
            let record = found.first().map(rows::record).transpose()?;
            Ok(record.and_then(|record| cluster_id(&record.sealed)))
        })
        .await
    }

    async fn count(&self) -> Result<Option<(Head, u64)>, Unreachable> {
        self.call(async |session| {
            let found = session.rows(statements::COUNT, &[self.cluster()], LONG_PATIENCE).await?;
            let Some(row) = found.first() else { return Ok(None) };
            Ok(rows::head(row)?.zip(u64::try_from(row.try_get::<_, i64>(2)?).ok()))
        })
        .await
    }

    async fn commits(&self, after: Revision, last: Revision) -> Result<Vec<Commit>, Unreachable> {
        let [after, last] = [after, last].map(bigint);
        let parameters = [self.cluster(), (&after, Type::INT8), (&last, Type::INT8)];
        self.call(async |session| {
            let found = session.rows(statements::COMMITS, &parameters, LONG_PATIENCE).await?;
            found.iter().map(rows::commit).collect()
        })
        .await
    }

    async fn commit(&self, commit: &Commit) -> Result<Decided, Unreachable> {
        let (revision, kept) = (bigint(commit.head.revision), KEPT_COMMITS.cast_signed());
        let (id, before) = (&commit.head.id.0[..], &commit.before.0[..]);
        let (content, changes) = (commit.encode(), Changes::of(commit));
        let mut parameters = vec![
            self.cluster(),
            (&revision, Type::INT8),
            (&id, Type::BYTEA),
            (&before, Type::BYTEA),
            (&content, Type::BYTEA),
            (&kept, Type::INT8),
        ];
        parameters.extend(changes.parameters());
        let patience = match commit.content {
            // A second for each 2 MiB, which are sent twice.
            Content::Changes(_) => PATIENCE + Duration::from_millis(content.len() as u64 >> 11),
            Content::Erasure => LONGEST_PATIENCE,
        };
        self.decide(async |session| {
            let row = session.row(statements::COMMIT, &parameters, patience).await?;
            match (row.try_get(0)?, row.try_get(1)?) {
                (true, _) => Ok(Decided::Made),
                (false, true) => Ok(Decided::lacks_resealed()),
                (false, false) => self.outcome(session, Some(commit.head)).await,
            }
        })
        .await
    }

    async fn write_machine(
        &self,
        before: Option<&Machine>,
        machine: &Machine,
    ) -> Result<bool, Unreachable> {
        let (number, entry, before) =
            (i32::from(machine.number), encode(machine), before.map(encode));
        let mut parameters = vec![self.cluster(), (&number, Type::INT4), (&entry, Type::BYTEA)];
        let mut statement = statements::ADD_MACHINE;
        if let Some(before) = &before {
            statement = statements::REPLACE_MACHINE;
            parameters.push((before, Type::BYTEA));
        }
        let written =
            self.call(async |session| session.rows(statement, &parameters, PATIENCE).await);
        Ok(!written.await?.is_empty())
    }

    async fn remove_machine(&self, number: u16) -> Result<(), Unreachable> {
        let number = i32::from(number);
        let parameters = [self.cluster(), (&number, Type::INT4)];
        self.call(async |session| {
            session.rows(statements::REMOVE_MACHINE, &parameters, PATIENCE).await.map(drop)
        })
        .await
    }

    async fn records(
        &self,
        pages: mpsc::Sender<Vec<ArchivedRecord>>,
    ) -> Result<Option<Commit>, Unreachable> {
        self.call(async |session| {
            session.begin(statements::BEGIN_COPY, PATIENCE).await?;
            let last =
                session.rows(statements::LAST_COMMIT, &[self.cluster()], LONG_PATIENCE).await?;
            let last = last.first().map(rows::commit).transpose()?;
            if last.is_some() {
                self.send_records(session, &pages).await?;
            }
            session.run(statements::WRITE, LONG_PATIENCE).await?;
            session.commit(LONG_PATIENCE).await?;
            Ok(last)
        })
        .await
    }

    async fn begin_publication(&self, publication: CommitId) -> Result<Decided, Unreachable> {
        let publication = &publication.0[..];
        let parameters = [self.cluster(), (&publication, Type::BYTEA)];
        self.sweep_if(statements::BEGIN_PUBLICATION, &parameters).await
    }

    async fn publish(
        &self,
        publication: CommitId,
        records: &[ArchivedRecord],
    ) -> Result<Decided, Unreachable> {
        let publication = &publication.0[..];
        let mut columns = Records::default();
        for record in records {
            columns.push(record);
        }
        let mut parameters = vec![self.cluster(), (&publication, Type::BYTEA)];
        parameters.extend(columns.parameters());
        self.decide(async |session| {
            let own = session.rows(statements::PUBLISH, &parameters, LONG_PATIENCE).await?;
            if own.is_empty() { self.outcome(session, None).await } else { Ok(Decided::Made) }
        })
        .await
    }

    async fn end_publication(
        &self,
        publication: CommitId,
        commit: &Commit,
    ) -> Result<Decided, Unreachable> {
        let (publication, id) = (&publication.0[..], &commit.head.id.0[..]);
        let (revision, content) = (bigint(commit.head.revision), commit.encode());
        let parameters = [
            self.cluster(),
            (&publication, Type::BYTEA),
            (&revision, Type::INT8),
            (&id, Type::BYTEA),
            (&content, Type::BYTEA),
        ];
        self.decide(async |session| {
            let own = session.rows(statements::END_PUBLICATION, &parameters, LONG_PATIENCE).await?;
            if own.is_empty() {
                return self.outcome(session, Some(commit.head)).await;
            }
            Ok(Decided::Made)
        })
        .await
    }

    async fn clear(&self, head: Head) -> Result<Decided, Unreachable> {
        let (revision, id) = (bigint(head.revision), &head.id.0[..]);
        let parameters = [self.cluster(), (&revision, Type::INT8), (&id, Type::BYTEA)];
        Ok(match self.sweep_if(statements::REMOVE_HEAD, &parameters).await? {
            // An earlier call has removed it.
            Decided::Conflict(None) => Decided::Made,
            decided => decided,
        })
    }
}

/// The records of the next rows, about [`PAGE`] bytes; `None` after the last.
fn next_page<'a>(
    rest: &mut impl Iterator<Item = &'a Row>,
) -> Result<Option<Vec<ArchivedRecord>>, Failure> {
    let (mut page, mut bytes) = (Vec::new(), 0);
    while bytes < PAGE
        && let Some(row) = rest.next()
    {
        let record = rows::record(row)?;
        bytes += record.sealed.len();
        page.push(record);
    }
    Ok((!page.is_empty()).then_some(page))
}
