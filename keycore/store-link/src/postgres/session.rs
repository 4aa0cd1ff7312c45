//! One connection to a server that accepts writes.

use core::future::poll_fn;
use core::sync::atomic::{AtomicBool, Ordering};
use core::time::Duration;
use std::io;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::Severity;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{AsyncMessage, Client, NoTls, Row};

use super::error::CallError;
use super::host::Host;
use super::stream::{Server, Stream};
use crate::adaptive_timeout::AdaptiveTimeout;
use crate::credentials::{Password, Tls};
use crate::printable::printable;

/// Timeout for connecting, including the TLS handshake and login.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Session settings that the statements rely on, regardless of the server's defaults. The timeouts
/// and keepalives clean up after a machine that dies. None of them cancels a wait for the standby.
const SETTINGS: &str = "
    SET client_min_messages = warning;
    SET default_transaction_isolation = 'read committed';
    SET statement_timeout = 0;
    SET lock_timeout = '2s';
    SET idle_in_transaction_session_timeout = '10s';
    SET tcp_keepalives_idle = 20;
    SET tcp_keepalives_interval = 5;
    SET tcp_keepalives_count = 4;
    SET jit = off";

/// Whether the server is read-only, and whether writes of this user hang.
///
/// A server process that waits for the standby does not notice that its client has gone. If each
/// new connection wrote again, such processes would soon exhaust `max_connections`.
const STATE: &str = "
    SELECT current_setting('transaction_read_only')::bool,
           EXISTS (SELECT FROM pg_stat_activity
                   WHERE usename = session_user AND wait_event = 'SyncRep'
                     AND query_start < clock_timestamp() - interval '1 s')";

const TIMELINE: &str = "
    SELECT system_identifier, left(pg_walfile_name(pg_current_wal_lsn()), 8)
    FROM pg_control_system()";

/// A statement parameter. Giving its type saves the round trip for preparing the statement.
pub(super) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

/// A connection. Dropping it closes the socket, and never cancels what the server is doing.
pub(super) struct Session {
    pub(super) host: Host,
    /// `None` if the server does not reveal it.
    pub(super) timeline: Option<Timeline>,
    client: Client,
    in_transaction: AtomicBool,
    /// The last warning of the server.
    warning: watch::Receiver<String>,
    task: JoinHandle<()>,
}

/// The settings for opening a session.
pub(super) struct Login {
    pub(super) database: String,
    pub(super) user: String,
    pub(super) password: Option<Password>,
    pub(super) tls: Option<Tls>,
    pub(super) timeouts: AdaptiveTimeout,
}

/// A server's position in the history of failovers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Timeline {
    /// The system identifier, which a primary shares with its standbys.
    pub(super) system: i64,
    /// The timeline id, which increases with each promotion.
    pub(super) number: u32,
}

impl Session {
    /// Connects, and fails unless the server accepts writes.
    pub(super) async fn open(server: &Server, login: &Login) -> Result<Self, CallError> {
        let limit = login.timeouts.scale(CONNECT_TIMEOUT);
        let open = async {
            let mut session = Self::start(server, login, SETTINGS).await?;
            let state = session.row(STATE, &[], CONNECT_TIMEOUT).await?;
            if state.try_get(0)? {
                return Err(CallError::ReadOnly);
            }
            if state.try_get(1)? {
                return Err(CallError::WaitsForStandby);
            }
            session.timeline = session.read_timeline().await?;
            Ok(session)
        };
        timeout(limit, open).await.map_err(|_| CallError::TimedOut(limit))?
    }

    /// Whether a pooler lets connections share server processes, as PgBouncer's transaction mode
    /// does. Changes no setting, since other clients of the pool would inherit it.
    pub(super) async fn is_multiplexed(server: &Server, login: &Login) -> Result<bool, CallError> {
        let limit = login.timeouts.scale(CONNECT_TIMEOUT);
        let open = async || {
            timeout(limit, Self::start(server, login, "SELECT 1"))
                .await
                .map_err(|_| CallError::TimedOut(limit))?
        };
        let sessions = [open().await?, open().await?];
        let mut pids: Vec<i32> = Vec::new();
        for session in sessions.iter().cycle().take(8) {
            pids.push(session.row("SELECT pg_backend_pid()", &[], limit).await?.try_get(0)?);
        }
        Ok(pids[0] == pids[1] || pids.chunks(2).any(|pair| pair != &pids[..2]))
    }

    /// Logs in, and runs the first statements. Warnings up to their response, such as those about
    /// collations or an expiring password, concern no commit and are discarded.
    async fn start(server: &Server, login: &Login, statements: &str) -> Result<Self, CallError> {
        let mut session = Self::log_in(server, login).await?;
        session.client.batch_execute(statements).await?;
        session.warning.mark_unchanged();
        Ok(session)
    }

    /// Logs in with the password in the file or, if that is rejected, the last accepted one.
    async fn log_in(server: &Server, login: &Login) -> Result<Self, CallError> {
        let Some(file) = &login.password else {
            return Ok(Self::log_in_with(server, login, None).await??);
        };
        let password = file.current().await;
        let error = match Self::log_in_with(server, login, Some(&password)).await? {
            Ok(session) => {
                file.on_accepted(password, true);
                return Ok(session);
            }
            Err(error) => error,
        };
        // Poolers don't use PostgreSQL's code for a wrong password.
        if error.as_db_error().is_some()
            && let Some(previous) = file.accepted().filter(|previous| *previous != password)
            && let Ok(Ok(session)) = Self::log_in_with(server, login, Some(&previous)).await
        {
            file.on_accepted(previous, false);
            return Ok(session);
        }
        Err(error.into())
    }

    /// The outer error is that of the transport, and the inner one that of the login.
    async fn log_in_with(
        server: &Server,
        login: &Login,
        password: Option<&[u8]>,
    ) -> io::Result<Result<Self, tokio_postgres::Error>> {
        let stream = Stream::connect(server, login.tls.as_ref()).await?;
        let mut config = tokio_postgres::Config::new();
        config.dbname(&login.database).user(&login.user).application_name("hsm-store-link");
        if let Some(password) = password {
            config.password(password);
        }
        // `Stream` already handles TLS.
        config.ssl_mode(SslMode::Disable);
        let (client, mut connection) = match config.connect_raw(stream, NoTls).await {
            Ok(connected) => connected,
            Err(error) => return Ok(Err(error)),
        };
        let (warn, warning) = watch::channel(String::new());
        // A warning is recorded here before the response that follows it reaches the caller.
        let task = tokio::spawn(async move {
            while let Some(Ok(message)) = poll_fn(|context| connection.poll_message(context)).await
            {
                if let AsyncMessage::Notice(notice) = message
                    && notice.parsed_severity() == Some(Severity::Warning)
                {
                    warn.send_replace(printable(notice.message()));
                }
            }
        });
        let in_transaction = AtomicBool::new(false);
        Ok(Ok(Self {
            host: server.host.clone(),
            timeline: None,
            client,
            in_transaction,
            warning,
            task,
        }))
    }

    async fn read_timeline(&self) -> Result<Option<Timeline>, CallError> {
        let row = match self.row(TIMELINE, &[], CONNECT_TIMEOUT).await {
            // An administrator or a hosting service may have revoked access to these functions.
            Err(CallError::RolledBack { .. }) => return Ok(None),
            row => row?,
        };
        let number =
            u32::from_str_radix(row.try_get(1)?, 16).map_err(|_| CallError::UnknownValue)?;
        Ok(Some(Timeline { system: row.try_get(0)?, number }))
    }

    pub(super) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Runs a statement. Outside of a transaction, it is committed when this returns.
    pub(super) async fn rows(
        &self,
        statement: &str,
        parameters: &[Parameter<'_>],
        time_limit: Duration,
    ) -> Result<Vec<Row>, CallError> {
        self.await_response(self.client.query_typed(statement, parameters), time_limit).await
    }

    /// Runs a statement that always returns one row.
    pub(super) async fn row(
        &self,
        statement: &str,
        parameters: &[Parameter<'_>],
        time_limit: Duration,
    ) -> Result<Row, CallError> {
        self.rows(statement, parameters, time_limit).await?.pop().ok_or(CallError::UnknownValue)
    }

    /// Runs statements that have no parameters.
    pub(super) async fn run(
        &self,
        statements: &str,
        time_limit: Duration,
    ) -> Result<(), CallError> {
        self.await_response(self.client.batch_execute(statements), time_limit).await
    }

    /// Begins a transaction with these statements.
    pub(super) async fn begin(
        &self,
        statements: &str,
        time_limit: Duration,
    ) -> Result<(), CallError> {
        self.in_transaction.store(true, Ordering::Relaxed);
        self.run(statements, time_limit).await
    }

    pub(super) async fn commit(&self, time_limit: Duration) -> Result<(), CallError> {
        self.in_transaction.store(false, Ordering::Relaxed);
        self.run("COMMIT", time_limit).await
    }

    /// Rolls back the transaction, if there is one. Without one, PostgreSQL would send a warning.
    pub(super) async fn roll_back(&self, time_limit: Duration) -> Result<(), CallError> {
        if self.in_transaction.swap(false, Ordering::Relaxed) {
            self.run("ROLLBACK", time_limit).await?;
        }
        Ok(())
    }

    /// Awaits a response. Any warning counts as a failure, because warning texts are localized and
    /// can't be matched.
    async fn await_response<T>(
        &self,
        call: impl Future<Output = Result<T, tokio_postgres::Error>>,
        time_limit: Duration,
    ) -> Result<T, CallError> {
        let response =
            timeout(time_limit, call).await.map_err(|_| CallError::TimedOut(time_limit))?;
        let warning = self.warning.borrow();
        if warning.has_changed() {
            return Err(CallError::Warning(warning.clone()));
        }
        Ok(response?)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.task.abort();
    }
}
