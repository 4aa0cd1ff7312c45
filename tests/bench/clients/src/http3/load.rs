//! A closed-loop HTTP/3 load on its own thread.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use h3::error::{Code, StreamError};
use rustls::ClientConfig;
use tokio::task::JoinSet;

use super::{Client, Connection, Error};

/// The parameters of a [`Load`]. The host is always `localhost`.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// The request path.
    pub path: &'static str,
    /// Concurrent connections.
    pub connections: usize,
    /// Concurrent requests per connection.
    pub streams: usize,
    /// How many times each concurrent request is repeated before the connection is replaced.
    pub rounds: u64,
}

/// The results of a [`Load`].
#[derive(Debug, Clone, Default)]
pub struct Tally {
    /// Handshakes.
    pub connections: u64,
    /// Complete responses with status 200.
    pub requests: u64,
    /// Connections that the server closed gracefully with `GOAWAY`.
    pub drained: u64,
    /// Handshakes and requests that failed in any other way.
    pub failed: u64,
    /// The error of the first failure.
    pub failure: Option<String>,
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    tally: Mutex<Tally>,
}

/// A running load, which continues until [`Load::end`].
#[derive(Debug)]
pub struct Load {
    shared: Arc<Shared>,
    thread: JoinHandle<()>,
}

impl Load {
    /// Starts the clients.
    ///
    /// # Errors
    ///
    /// Fails if a socket or the runtime can't be created.
    pub fn start(server: SocketAddr, tls: &ClientConfig, plan: Plan) -> Result<Self, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let shared = Arc::new(Shared::default());
        let mut clients = JoinSet::new();
        let entered = runtime.enter();
        for _ in 0..plan.connections {
            clients.spawn(run_client(Client::new(server, tls.clone())?, plan, Arc::clone(&shared)));
        }
        drop(entered);
        let thread = std::thread::spawn(move || drop(runtime.block_on(clients.join_all())));
        Ok(Self { shared, thread })
    }

    /// Returns the results so far.
    pub fn tally(&self) -> Tally {
        self.shared.tally().clone()
    }

    /// Stops the load, waits for requests in progress, and returns the results.
    pub fn end(self) -> Tally {
        self.shared.stop.store(true, Relaxed);
        if self.thread.join().is_err() {
            self.shared.failed(&"a client has panicked".into());
        }
        self.shared.tally().clone()
    }
}

impl Shared {
    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn failed(&self, error: &Error) {
        let mut tally = self.tally();
        tally.failed += 1;
        tally.failure.get_or_insert_with(|| format!("{error:?}"));
    }
}

async fn run_client(client: Client, plan: Plan, shared: Arc<Shared>) {
    while !shared.stop.load(Relaxed) {
        let connection = match client.connect("localhost").await {
            Ok(connection) => connection,
            Err(error) => {
                shared.failed(&error);
                continue;
            }
        };
        shared.tally().connections += 1;
        let stream = |_| send_requests(connection.clone(), plan, Arc::clone(&shared));
        let drained = (0..plan.streams).map(stream).collect::<JoinSet<_>>().join_all().await;
        shared.tally().drained += u64::from(drained.contains(&true));
    }
}

/// Sends requests one after the other. Returns whether the server is draining the connection.
async fn send_requests(connection: Connection, plan: Plan, shared: Arc<Shared>) -> bool {
    for _ in (0..plan.rounds).take_while(|_| !shared.stop.load(Relaxed)) {
        let Err(error) = connection.get(plan.path).await else {
            shared.tally().requests += 1;
            continue;
        };
        // Both mean that the server has not processed the request (RFC 9114, section 5.2).
        return match error.downcast_ref() {
            Some(
                StreamError::RemoteClosing { .. }
                | StreamError::RemoteTerminate { code: Code::H3_REQUEST_REJECTED, .. },
            ) => true,
            _ => {
                shared.failed(&error);
                false
            }
        };
    }
    false
}
