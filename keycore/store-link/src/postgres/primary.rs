//! Finds the primary among the hosts, and keeps connections to it.

use core::cell::{Cell, RefCell};
use core::cmp::Reverse;
use core::time::Duration;
use std::sync::Arc;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::error::Failure;
use super::host::Host;
use super::session::{Login, Session, Timeline};
use super::stream::Server;
use crate::resolver::Resolver;
use crate::shared::Unreachable;

/// A connection that was unused for so long is closed: a firewall may have forgotten it.
const IDLE: Duration = Duration::from_secs(20);

/// Once a primary has answered, another host has so long to show that it is a newer one.
const GRACE: Duration = Duration::from_millis(200);

/// The server that takes writes, whichever of the hosts that is.
pub(super) struct Primary {
    pub(super) hosts: Vec<Host>,
    /// One for each host; `None` for a Unix socket.
    resolvers: Vec<Option<Resolver>>,
    pub(super) login: Arc<Login>,
    /// Connections without a call, and since when.
    idle: RefCell<Vec<(Session, Instant)>>,
    /// The newest timeline that a server has shown.
    newest: Cell<Option<Timeline>>,
    /// The system identifier of the server that answered last, or 0.
    pub(super) system: Cell<i64>,
}

impl Primary {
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
            system: Cell::new(0),
        }
    }

    /// Returns every address of every host, and the reasons why some hosts have none. With `wait`,
    /// slow lookups are awaited.
    pub(super) async fn servers(&self, wait: bool) -> (Vec<Server>, Vec<String>) {
        let (mut servers, mut failures) = (Vec::new(), Vec::new());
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

    /// Lends `work` a connection that nobody else uses. If the work fails or is dropped, the
    /// connection is closed, so no call meets what another has left unfinished.
    pub(super) async fn call<T>(
        &self,
        work: impl AsyncFnOnce(&Session) -> Result<T, Failure>,
    ) -> Result<T, Unreachable> {
        let session = match self.warm() {
            Some(session) => session,
            None => self.find().await?,
        };
        self.system.set(session.timeline.map_or(0, |timeline| timeline.system));
        let outcome = work(&session).await;
        match outcome.and_then(|answer| self.check_not_old(&session).map(|()| answer)) {
            Ok(answer) => {
                self.idle.borrow_mut().push((session, Instant::now()));
                Ok(answer)
            }
            Err(failure) => {
                // They lead to the same server, and each would cost another timeout.
                self.idle.borrow_mut().clear();
                Err(Unreachable(format!("{}: {failure}", session.host)))
            }
        }
    }

    fn warm(&self) -> Option<Session> {
        let mut idle = self.idle.borrow_mut();
        idle.retain(|(session, since)| {
            since.elapsed() < IDLE && !session.is_closed() && self.check_not_old(session).is_ok()
        });
        idle.pop().map(|(session, _)| session)
    }

    /// Asks all hosts at the same time, so that a dead one delays nothing for long.
    async fn find(&self) -> Result<Session, Unreachable> {
        let mut attempts = JoinSet::new();
        let (servers, mut reasons) = self.servers(false).await;
        for (index, server) in servers.iter().cloned().enumerate() {
            let login = Arc::clone(&self.login);
            attempts.spawn(async move { (index, Session::open(&server, &login).await) });
        }
        let mut found = Vec::new();
        loop {
            // Each attempt has its own time limit.
            let patience = if found.is_empty() { Duration::MAX } else { GRACE };
            let Ok(Some(ended)) = timeout(patience, attempts.join_next()).await else { break };
            // A panic has been logged.
            let Ok((index, opened)) = ended else { continue };
            match opened.and_then(|session| self.check_not_old(&session).map(|()| session)) {
                Ok(session) => {
                    self.newest.set(session.timeline.or(self.newest.get()));
                    found.push((index, session));
                }
                Err(failure) => reasons.push(format!("{}: {failure}", servers[index].host)),
            }
        }
        reasons.sort();
        reasons.dedup();
        let best = found.into_iter().max_by_key(|(index, session)| {
            (session.timeline.map(|timeline| timeline.number), Reverse(*index))
        });
        best.map(|(_, session)| session).ok_or_else(|| Unreachable(reasons.join("; ")))
    }

    /// Without a synchronous standby, a primary that was replaced goes on taking writes.
    fn check_not_old(&self, session: &Session) -> Result<(), Failure> {
        match (session.timeline, self.newest.get()) {
            (Some(own), Some(newest))
                if own.system == newest.system && own.number < newest.number =>
            {
                Err(Failure::OldPrimary { own: own.number, newest: newest.number })
            }
            _ => Ok(()),
        }
    }
}
