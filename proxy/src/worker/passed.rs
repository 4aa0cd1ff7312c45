//! Passes a connection on to another server without TLS termination.

use std::sync::Arc;
use std::time::Duration;

use time::OffsetDateTime;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::{Serving, Worker};
use crate::forward::relay::{Moved, RelayTimeouts, relay};
use crate::http::respond::Failure;
use crate::metrics::Passed;
use crate::observe::access_log::PassedEntry;
use crate::peers::proxy_protocol::{Ends, header_of};
use crate::sites::passthrough::Passthrough;
use crate::upstream::{Addresses, Stream, connect_to};

/// How long the addresses of a server's host name are used before it is looked up again.
const RESOLVE: Duration = Duration::from_secs(10);

/// A connection that is about to be passed on.
pub(super) struct ToPass {
    pub(super) client: TcpStream,
    /// The bytes that were read from the client: its ClientHello.
    pub(super) first_bytes: Vec<u8>,
    pub(super) sni: Option<Arc<str>>,
    pub(super) to: Arc<Passthrough>,
}

/// Counts and logs a connection when it has ended, for whatever reason.
struct Record<'a> {
    serving: &'a Serving,
    worker: &'a Worker,
    to: &'a Passthrough,
    client: Ends,
    sni: &'a str,
    start: Instant,
    received: OffsetDateTime,
    moved: Moved,
    passed: Passed,
}

impl Worker {
    pub(super) async fn pass(&self, connection: ToPass, ends: Ends, serving: &Serving) {
        let ToPass { client, first_bytes, sni, to } = connection;
        let sni = sni.as_deref().unwrap_or_default();
        let mut record = Record {
            serving,
            worker: self,
            to: &to,
            client: ends,
            sni,
            start: Instant::now(),
            received: OffsetDateTime::now_utc(),
            moved: Moved::default(),
            passed: Passed::Unreachable,
        };
        let timeouts = &serving.generation.timeouts;
        let connected =
            timeout(timeouts.upstream_connect, reach(&to, ends, sni, &first_bytes, serving)).await;
        let server = match connected
            .unwrap_or(Err(Failure::ConnectTimeout(timeouts.upstream_connect)))
        {
            Ok(server) => server,
            Err(error) => {
                if let Some(held_back) = self.shared.log_throttles.passthroughs.pass() {
                    let passthrough = &*to.name;
                    let to = &to.to;
                    tracing::warn!(passthrough, %to, %error, held_back, "connection not passed on");
                }
                return;
            }
        };
        record.moved.from_client.set(first_bytes.len() as u64);
        record.passed = Passed::Broken;
        drop(first_bytes);
        let relay_timeouts = RelayTimeouts {
            idle: timeouts.idle,
            drain: timeouts.drain,
            retired: serving.retired.clone(),
        };
        match relay(client, server, relay_timeouts, &record.moved).await {
            Ok(()) => record.passed = Passed::Ok,
            Err(error) => {
                tracing::debug!(client = %ends.client, %error, "passed connection ended early");
            }
        }
    }
}

/// Connects to the server, and sends it everything that the client has sent.
async fn reach(
    to: &Arc<Passthrough>,
    ends: Ends,
    sni: &str,
    first_bytes: &[u8],
    serving: &Serving,
) -> Result<Stream, Failure> {
    let header = if to.sends_proxy_header {
        header_of(ends, Some(sni), None).map_err(Failure::Unreachable)?
    } else {
        Vec::new()
    };
    let addresses = serving.addresses_of(to);
    let (mut server, _) = connect_to(to.to.place(), &addresses, &header).await?;
    server.write_all(first_bytes).await.map_err(Failure::Unreachable)?;
    Ok(server)
}

impl Serving {
    /// Returns this worker's list of the server's addresses.
    fn addresses_of(&self, to: &Arc<Passthrough>) -> std::rc::Rc<Addresses> {
        let mut known = self.addresses.borrow_mut();
        let new = || std::rc::Rc::new(Addresses::new(RESOLVE));
        // The generation keeps all passthroughs, so their addresses in memory are unique.
        std::rc::Rc::clone(known.entry(Arc::as_ptr(to)).or_insert_with(new))
    }
}

impl Drop for Record<'_> {
    fn drop(&mut self) {
        let from_client = self.moved.from_client.get();
        let to_client = self.moved.to_client.get();
        self.worker.shared.metrics.passthroughs.count(self.passed, from_client, to_client);
        self.serving.recorder.passed(&PassedEntry {
            received: self.received,
            took: self.start.elapsed(),
            client: self.client.client.ip(),
            passthrough: &self.to.name,
            sni: self.sni,
            upstream: &self.to.to,
            result: self.passed.label(),
            from_client,
            to_client,
        });
    }
}
