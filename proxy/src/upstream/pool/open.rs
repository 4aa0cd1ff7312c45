//! Gets a connection for a request that found none in the pool.

use std::cell::Cell;
use std::convert::Infallible;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use http::Request;
use tokio::sync::{Mutex, OwnedSemaphorePermit};
use tokio::time::{Instant, sleep, timeout};

use super::Pool;
use crate::config::UpstreamProtocol;
use crate::http::body::RequestBody;
use crate::http::respond::ForwardError;
use crate::peers::connection::ClientConnection;
use crate::upstream::Settings;
use crate::upstream::connect::Connection;
use crate::upstream::login::Login;
use crate::upstream::sharing::Demand;

/// How often the HTTP/2 connections are checked while requests wait at the connection limit.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The kind of connection that a request needs.
#[derive(Clone, Copy)]
enum Need {
    Http1,
    /// Either version of HTTP.
    Any(Demand),
    /// A connection that is bound to the client from the start.
    Login {
        only_http1: bool,
    },
}

impl Pool {
    /// Opens a connection that is bound to `client` for a login. It uses HTTP/1.1 if possible,
    /// because servers support connection-based authentication only there.
    pub(in crate::upstream) async fn open_for_login(
        self: &Rc<Self>,
        settings: &Settings,
        client: &Rc<ClientConnection>,
        only_http1: bool,
    ) -> Result<Connection, ForwardError> {
        if self.server.url.protocol() == UpstreamProtocol::Negotiated {
            match self.obtain(settings, client, Need::Login { only_http1: true }).await {
                Err(ForwardError::NoUpgrade) if !only_http1 => {}
                opened => return opened,
            }
        }
        self.obtain(settings, client, Need::Login { only_http1 }).await
    }

    /// Opens a connection for `client` as soon as the limits allow it. The result may also be a
    /// connection that another request has opened or used.
    pub(in crate::upstream) async fn open(
        self: &Rc<Self>,
        settings: &Settings,
        client: &Rc<ClientConnection>,
        request: &Request<RequestBody>,
        only_http1: bool,
    ) -> Result<Connection, ForwardError> {
        if only_http1 || self.server.url.protocol() == UpstreamProtocol::Http1 {
            return self.obtain(settings, client, Need::Http1).await;
        }
        let demand = Demand::new(client, request);
        loop {
            if self.speaks_http2.get() && self.avoids_http2(demand) {
                match self.obtain(settings, client, Need::Http1).await {
                    Ok(connection) if connection.is_confirmed() => return Ok(connection),
                    Ok(_) | Err(ForwardError::NoUpgrade) => self.lacks_http1.set(true),
                    Err(failure) => return Err(failure),
                }
            }
            let connection = self.open_any(settings, client, demand).await?;
            // The first connection reveals the server's protocol and its header limit.
            if !(connection.is_http2() && self.speaks_http2.get() && self.avoids_http2(demand)) {
                return Ok(connection);
            }
        }
    }

    /// Opens a connection in the server's preferred protocol. Requests that could share it open one
    /// at a time.
    async fn open_any(
        self: &Rc<Self>,
        settings: &Settings,
        client: &Rc<ClientConnection>,
        demand: Demand,
    ) -> Result<Connection, ForwardError> {
        if !self.speaks_http2.get() {
            return self.obtain(settings, client, Need::Any(demand)).await;
        }
        let is_alone = self.max_idle == 0
            || demand.exceeds(self.header_limit.get())
            || (demand.is_upload() && !self.is_crowded());
        let connect_lock = if is_alone { Rc::default() } else { self.connect_lock(client) };
        let _guard = match connect_lock.try_lock() {
            Ok(connect_lock) => connect_lock,
            Err(_) => {
                let _waiting = self.register_waiter()?;
                let limit = self.queue_timeout(settings);
                let connect_lock = timeout(limit, connect_lock.lock()).await;
                connect_lock.map_err(|_| match self.opening.get() {
                    1.. if limit >= settings.connect => ForwardError::ConnectTimeout(limit),
                    // The lock's holder waits at the limit, which is not the server's fault.
                    _ => ForwardError::ConnectionLimit(limit),
                })?
            }
        };
        match self.take_shared(demand, |connection| is_free_for(connection, client)) {
            Some(connection) => Ok(connection),
            None => self.obtain(settings, client, Need::Any(demand)).await,
        }
    }

    fn queue_timeout(&self, settings: &Settings) -> Duration {
        self.server.options.queue_timeout.unwrap_or(settings.connect)
    }

    fn connect_lock(&self, client: &Rc<ClientConnection>) -> Rc<Mutex<()>> {
        let key = if self.server.options.sends_proxy_header || !self.is_crowded() {
            Rc::as_ptr(client)
        } else {
            std::ptr::null()
        };
        let mut locks = self.connect_lock.borrow_mut();
        if let Some(connect_lock) = locks.get(&key).and_then(Weak::upgrade) {
            return connect_lock;
        }
        locks.retain(|_, connect_lock| connect_lock.strong_count() > 0);
        let connect_lock = Rc::default();
        locks.insert(key, Rc::downgrade(&connect_lock));
        connect_lock
    }

    /// Counts a request that waits for a connection.
    ///
    /// # Errors
    ///
    /// [`ForwardError::QueueFull`] if `max-pending` requests are already waiting.
    fn register_waiter(&self) -> Result<Counted<'_>, ForwardError> {
        if self.waiting.get() >= self.server.options.max_pending {
            return Err(ForwardError::QueueFull);
        }
        Ok(Counted::begin(&self.waiting))
    }

    /// Opens a new connection. At the connection limit, waits for a permit or a used connection.
    async fn obtain(
        self: &Rc<Self>,
        settings: &Settings,
        client: &Rc<ClientConnection>,
        need: Need,
    ) -> Result<Connection, ForwardError> {
        let (demand, only_http1) = match need {
            Need::Http1 => (None, true),
            Need::Any(demand) => (Some(demand), false),
            Need::Login { only_http1 } => (None, only_http1),
        };
        // Otherwise this request would close an idle connection, or wait, only to fail.
        if only_http1 && self.server.url.protocol() == UpstreamProtocol::Http2 {
            return Err(ForwardError::NoUpgrade);
        }
        let permit = match self.try_acquire_permit() {
            Some(permit) => permit,
            None => {
                let _waiting = self.register_waiter()?;
                let mut ticket = self.queue.join(client, demand);
                tokio::select! {
                    biased;
                    Ok(connection) = &mut ticket.connection => return Ok(connection),
                    Ok(permit) = Arc::clone(&self.permits).acquire_owned() => permit,
                    () = sleep(self.queue_timeout(settings)) => {
                        return Err(ForwardError::ConnectionLimit(self.queue_timeout(settings)));
                    }
                    never = self.recheck(), if self.speaks_http2.get() => match never {},
                }
            }
        };
        let connection = self.connect(settings, client, permit, only_http1).await?;
        if matches!(need, Need::Login { .. }) {
            // This must be done before the connection is shared.
            self.record_credentials_sent(&connection, client);
        }
        if !only_http1 {
            self.speaks_http2.set(connection.is_http2());
        }
        let Some(sharing) = connection.sharing() else { return Ok(connection) };
        self.header_limit.set(sharing.header_limit());
        let Some(stream) = connection.share(demand.unwrap_or(Demand::for_login(client))) else {
            return Ok(connection);
        };
        if self.max_idle > 0 {
            self.remove_retired();
            self.shared.borrow_mut().push(connection);
            self.start_sweeping();
            self.serve_waiters();
        }
        Ok(stream)
    }

    /// Serves waiting requests periodically. A GOAWAY, SETTINGS or WINDOW_UPDATE frame can make
    /// room for them although no request has ended.
    async fn recheck(&self) -> Infallible {
        let _guard = self.recheck_lock.lock().await;
        loop {
            sleep(RECHECK_INTERVAL).await;
            self.serve_waiters();
        }
    }

    /// Connects to the server and, for HTTP/2, waits for its limits.
    async fn connect(
        &self,
        settings: &Settings,
        client: &Rc<ClientConnection>,
        permit: OwnedSemaphorePermit,
        only_http1: bool,
    ) -> Result<Connection, ForwardError> {
        let _opening = Counted::begin(&self.opening);
        let start = Instant::now();
        let server = &self.server;
        let endpoint = &self.endpoint;
        let connection =
            Connection::open(server, endpoint, settings, Some(client), permit, only_http1).await?;
        connection.established(start, settings.connect).await?;
        Ok(connection)
    }

    /// Acquires a connection permit without waiting. This may close an unused connection.
    fn try_acquire_permit(&self) -> Option<OwnedSemaphorePermit> {
        let try_acquire = || Arc::clone(&self.permits).try_acquire_owned().ok();
        try_acquire().or_else(|| {
            self.evict();
            try_acquire()
        })
    }

    /// Frees a permit if possible: that of a retired connection, or else of the oldest unused
    /// HTTP/1.1 or HTTP/2 one.
    fn evict(&self) {
        if self.remove_retired() {
            return;
        }
        let mut idle = self.idle.borrow_mut();
        let oldest = idle.iter().position(|idle| !idle.connection.has_login(Login::is_in_progress));
        if oldest.and_then(|oldest| idle.remove(oldest)).is_some() {
            return;
        }
        let mut shared = self.shared.borrow_mut();
        let unused = shared.iter().enumerate().filter(|(_, connection)| connection.streams() == 0);
        if let Some((oldest, _)) = unused.min_by_key(|(_, connection)| connection.last_used()) {
            shared.remove(oldest);
        }
    }

    /// Removes the retired HTTP/2 connections, which close with their last stream. Returns whether
    /// there were any.
    fn remove_retired(&self) -> bool {
        let now = Instant::now();
        let mut shared = self.shared.borrow_mut();
        let before = shared.len();
        shared.retain(|connection| !self.release_if_retired(connection, now));
        shared.len() < before
    }

    /// Gives free HTTP/2 streams to waiting requests. The first request that can't use one gets
    /// the permit of an unused connection instead, so that later ones don't starve it.
    pub(super) fn serve_waiters(&self) {
        self.queue.serve(|waiter, earlier| {
            let is_free = |connection: &Connection| is_free_for(connection, &waiter.client);
            let stream = waiter.demand.and_then(|demand| self.take_shared(demand, is_free));
            if stream.is_none() && earlier == 0 && self.permits.available_permits() == 0 {
                self.evict();
            }
            stream
        });
    }

    /// Gives an HTTP/1.1 connection to the request that has waited longest. If that request can't
    /// use it, the connection is closed, and the request gets its permit.
    pub(super) fn hand_over(&self, connection: Connection) {
        self.queue.offer(connection, |waiter, connection| {
            (waiter.demand.is_none() || !self.speaks_http2.get())
                && connection.serves(&waiter.client)
                && connection.is_ready()
        });
    }
}

fn is_free_for(connection: &Connection, client: &Rc<ClientConnection>) -> bool {
    connection.serves(client) && !connection.has_login(Login::is_in_progress)
}

/// Guard that adds one to a count.
pub(in crate::upstream) struct Counted<'a>(&'a Cell<usize>);

impl<'a> Counted<'a> {
    pub(in crate::upstream) fn begin(count: &'a Cell<usize>) -> Self {
        count.set(count.get() + 1);
        Self(count)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}
