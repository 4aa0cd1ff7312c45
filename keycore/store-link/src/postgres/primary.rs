//! Finds the primary among the hosts, and keeps connections to it.

use core::cell::{Cell, RefCell};
use core::cmp::Reverse;
use core::time::Duration;
use std::sync::Arc;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::error::CallError;
use super::host::Host;
use super::session::{Login, Session, Timeline};
use super::stream::Server;
use crate::resolver::Resolver;
use crate::shared::Unreachable;

/// A connection that was idle for this long is closed, because a firewall may have dropped it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// Once a primary has answered, how long to wait for another host with a newer timeline.
const GRACE_PERIOD: Duration = Duration::from_millis(200);

/// A connection pool for whichever host currently accepts writes.
pub(super) struct PrimaryPool {
    pub(super) hosts: Vec<Host>,
    /// One for each host; `None` for a Unix socket.
    resolvers: Vec<Option<Resolver>>,
    pub(super) login: Arc<Login>,
    /// Idle connections, and when each was last used.
    idle: RefCell<Vec<(Session, Instant)>>,
    /// The newest timeline that any server has reported.
    newest: Cell<Option<Timeline>>,
    /// The system identifier of the server that answered last, or 0.
    pub(super) system_id: Cell<i64>,
}

impl PrimaryPool {
    pub(super) fn new(hosts: Vec<Host>, login: Login) -> Self {
        let resolver = |host: &Host| match host {
            Host::Tcp { host, port } => Some(Resolver::new(host, *port)),
            Host::Unix(_) => None,
        };
        Self {
            resolvers: hosts.iter().map(resolver).collect(),
            hosts,
            login: Arc::new(login),
            idle: RefCell::default(),
            newest: Cell::new(None),
            system_id: Cell::new(0),
        }
    }

    /// Returns every address of every host, and the reasons why some hosts have none. With `wait`,
    /// slow lookups are awaited.
    pub(super) async fn servers(&self, wait: bool) -> (Vec<Server>, Vec<String>) {
        let mut servers = Vec::new();
        let mut failures = Vec::new();
        for (host, resolver) in self.hosts.iter().zip(&self.resolvers) {
            let server = |address| Server { host: host.clone(), address };
            let Some(resolver) = resolver else {
                servers.push(server(None));
                continue;
            };
            match if wait { resolver.wait().await } else { resolver.addresses().await } {
                Ok(addresses) => servers.extend(addresses.into_iter().map(Some).map(server)),
                Err(error) => failures.push(format!("{host}: {error}")),
            }
        }
        (servers, failures)
    }

    /// Runs `work` with exclusive use of a connection. If it fails or is cancelled, the connection
    /// is closed, so that no call inherits an unfinished transaction.
    pub(super) async fn call<T>(
        &self,
        work: impl AsyncFnOnce(&Session) -> Result<T, CallError>,
    ) -> Result<T, Unreachable> {
        let session = match self.take_idle() {
            Some(session) => session,
            None => self.connect_to_primary().await?,
        };
        self.system_id.set(session.timeline.map_or(0, |timeline| timeline.system));
        let outcome = work(&session).await;
        match outcome.and_then(|response| self.check_timeline(&session).map(|()| response)) {
            Ok(response) => {
                self.idle.borrow_mut().push((session, Instant::now()));
                Ok(response)
            }
            Err(error) => {
                // The idle connections go to the same server, and each would cost another timeout.
                self.idle.borrow_mut().clear();
                Err(Unreachable(format!("{}: {error}", session.host)))
            }
        }
    }

    fn take_idle(&self) -> Option<Session> {
        let mut idle = self.idle.borrow_mut();
        idle.retain(|(session, last_used)| {
            last_used.elapsed() < IDLE_TIMEOUT
                && !session.is_closed()
                && self.check_timeline(session).is_ok()
        });
        idle.pop().map(|(session, _)| session)
    }

    /// Tests whether any primary accepts a new connection. Does not affect which one is used.
    pub(super) async fn try_connect(&self) -> Result<(), Unreachable> {
        let (servers, mut reasons) = self.servers(false).await;
        let mut attempts = JoinSet::new();
        for server in servers {
            let login = Arc::clone(&self.login);
            attempts.spawn(async move { (Session::open(&server, &login).await, server.host) });
        }
        while let Some(joined) = attempts.join_next().await {
            match joined {
                Ok((Ok(_), _)) => return Ok(()),
                Ok((Err(error), host)) => reasons.push(format!("{host}: {error}")),
                // The panic hook has already logged a panic.
                Err(_) => {}
            }
        }
        reasons.sort();
        reasons.dedup();
        Err(Unreachable(reasons.join("; ")))
    }

    /// Connects to all hosts concurrently, so that a dead one causes little delay.
    async fn connect_to_primary(&self) -> Result<Session, Unreachable> {
        let mut attempts = JoinSet::new();
        let (servers, mut reasons) = self.servers(false).await;
        for (index, server) in servers.iter().cloned().enumerate() {
            let login = Arc::clone(&self.login);
            attempts.spawn(async move { (index, Session::open(&server, &login).await) });
        }
        let mut primaries = Vec::new();
        loop {
            // Each attempt has its own time limit.
            let time_limit = if primaries.is_empty() { Duration::MAX } else { GRACE_PERIOD };
            let Ok(Some(joined)) = timeout(time_limit, attempts.join_next()).await else { break };
            // The panic hook has already logged a panic.
            let Ok((index, opened)) = joined else { continue };
            match opened.and_then(|session| self.check_timeline(&session).map(|()| session)) {
                Ok(session) => {
                    self.newest.set(session.timeline.or(self.newest.get()));
                    primaries.push((index, session));
                }
                Err(error) => reasons.push(format!("{}: {error}", servers[index].host)),
            }
        }
        reasons.sort();
        reasons.dedup();
        let best = primaries.into_iter().max_by_key(|(index, session)| {
            (session.timeline.map(|timeline| timeline.number), Reverse(*index))
        });
        best.map(|(_, session)| session).ok_or_else(|| Unreachable(reasons.join("; ")))
    }

    /// Rejects a replaced primary. Without a synchronous standby, it would keep accepting writes.
    fn check_timeline(&self, session: &Session) -> Result<(), CallError> {
        match (session.timeline, self.newest.get()) {
            (Some(current), Some(newest))
                if current.system == newest.system && current.number < newest.number =>
            {
                Err(CallError::OldPrimary { current: current.number, newest: newest.number })
            }
            _ => Ok(()),
        }
    }
}
