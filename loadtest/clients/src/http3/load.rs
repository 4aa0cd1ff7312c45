//! Requests without a pause, on a thread of their own.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use h3::error::{Code, StreamError};
use rustls::ClientConfig;
use tokio::task::JoinSet;

use super::{Client, Connection, Error};

/// What a [`Load`] does, for the site `localhost`.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// What is requested.
    pub path: &'static str,
    /// Connections at a time.
    pub connections: usize,
    /// Requests at a time on each.
    pub streams: usize,
    /// How many times these are repeated before the connection is replaced.
    pub rounds: u64,
}

/// What a [`Load`] has done.
#[derive(Debug, Clone, Default)]
pub struct Tally {
    /// Handshakes.
    pub connections: u64,
    /// Whole responses with the status 200.
    pub requests: u64,
    /// Connections that the server has ended in order, by `GOAWAY`.
    pub drained: u64,
    /// Handshakes and requests that failed in any other way.
    pub failed: u64,
    /// Why the first of them did.
    pub failure: Option<String>,
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    tally: Mutex<Tally>,
}

/// Clients that go on until they are ended.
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
    /// If there is no socket or no thread for them.
    pub fn start(server: SocketAddr, tls: &ClientConfig, plan: Plan) -> Result<Self, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (shared, mut clients) = (Arc::new(Shared::default()), JoinSet::new());
        let entered = runtime.enter();
        for _ in 0..plan.connections {
            clients.spawn(visit(Client::new(server, tls.clone())?, plan, Arc::clone(&shared)));
        }
        drop(entered);
        let thread = std::thread::spawn(move || drop(runtime.block_on(clients.join_all())));
        Ok(Self { shared, thread })
    }

    /// What they have done so far.
    pub fn tally(&self) -> Tally {
        self.shared.tally().clone()
    }

    /// Waits for the requests that have begun.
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

async fn visit(client: Client, plan: Plan, shared: Arc<Shared>) {
    while !shared.stop.load(Relaxed) {
        let connection = match client.connect("localhost").await {
            Ok(connection) => connection,
            Err(error) => {
                shared.failed(&error);
                continue;
            }
        };
        shared.tally().connections += 1;
        let stream = |_| ask(connection.clone(), plan, Arc::clone(&shared));
        let drained = (0..plan.streams).map(stream).collect::<JoinSet<_>>().join_all().await;
        shared.tally().drained += u64::from(drained.contains(&true));
    }
}

/// Returns whether the server has asked for another connection.
async fn ask(connection: Connection, plan: Plan, shared: Arc<Shared>) -> bool {
    for _ in (0..plan.rounds).take_while(|_| !shared.stop.load(Relaxed)) {
        let Err(error) = connection.get(plan.path).await else {
            shared.tally().requests += 1;
            continue;
        };
        // Both say that the server has not looked at the request (RFC 9114, section 5.2).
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
