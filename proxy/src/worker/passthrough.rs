//! Relays a connection to another server without TLS termination.

use std::cell::Cell;
use std::future::pending;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use time::OffsetDateTime;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use super::{Worker, WorkerGeneration};
use crate::forward::relay::{Cause, Ending, Relay, Transferred, close_after_delivery};
use crate::http::respond::ForwardError;
use crate::metrics::PassthroughResult;
use crate::observe::access_log::{RelayEntry, RelayKind};
use crate::pause;
use crate::peers::proxy_protocol::{Endpoints, encode_header};
use crate::sites::passthrough::Passthrough;
use crate::upstream::{HandshakeWatch, Stream};

/// A connection that is about to be passed through.
pub(super) struct PassthroughConnection {
    pub(super) client: TcpStream,
    /// The bytes that were read from the client: its ClientHello.
    pub(super) first_bytes: Vec<u8>,
    pub(super) sni: Option<Arc<str>>,
    pub(super) to: Arc<Passthrough>,
}

/// Counts and logs a connection when it has ended, for whatever reason.
struct Record<'a> {
    worker: &'a Worker,
    to: &'a Passthrough,
    client: Endpoints,
    sni: &'a str,
    start: Instant,
    received: OffsetDateTime,
    transferred: Transferred,
    result: PassthroughResult,
    ending: Option<Ending>,
}

impl Worker {
    pub(super) async fn pass_through(
        &self,
        connection: PassthroughConnection,
        endpoints: Endpoints,
        serving: Rc<WorkerGeneration>,
    ) {
        let PassthroughConnection { mut client, first_bytes, sni, to } = connection;
        let sni = sni.as_deref().unwrap_or_default();
        let mut record = Record {
            worker: self,
            to: &to,
            client: endpoints,
            sni,
            start: Instant::now(),
            received: OffsetDateTime::now_utc(),
            transferred: Transferred::default(),
            result: PassthroughResult::Unreachable,
            ending: None,
        };
        let timeouts = &serving.generation.timeouts;
        let connected = pause::timeout(
            timeouts.upstream_connect,
            pin!(connect(&to, endpoints, sni, &first_bytes, &serving)),
        )
        .await;
        let mut server = match connected
            .unwrap_or(Err(ForwardError::ConnectTimeout(timeouts.upstream_connect)))
        {
            Ok(server) => server,
            Err(error) => {
                if let Some(suppressed) = self.shared.log_throttles.passthroughs.admit() {
                    let passthrough = &*to.name;
                    let to = &to.to;
                    tracing::warn!(passthrough, %to, %error, held_back = suppressed,
                        "passthrough failed");
                }
                record.ending = Some(Ending::unreachable(&error));
                return;
            }
        };
        let hello_len = first_bytes.len() as u64;
        record.transferred.from_client.set(hello_len);
        record.result = PassthroughResult::Broken;
        drop(first_bytes);
        // The end if the worker exits first.
        record.ending = Some(Ending::by_proxy(Cause::Drain));
        let stall = timeouts.stall;
        let relay = Relay::new(timeouts.idle, stall);
        let addresses = serving.generation.upstreams.passthrough(&to.to);
        let watch = Cell::new(addresses.map(|addresses| HandshakeWatch {
            server: Arc::downgrade(addresses),
            host: &to.name,
            sends_proxy_header: to.sends_proxy_header,
        }));
        let Transferred { from_client, to_client } = &record.transferred;
        let report_handshake = || {
            if let Some(watch) = watch.take() {
                watch.report(from_client.get() - hello_len, to_client.get());
            }
        };
        let timer = pin!(async {
            // Boxed, so that an idle connection does not keep its space.
            Box::pin(sleep(HandshakeWatch::TIMEOUT)).await;
            report_handshake();
            pending().await
        });
        // The connection may outlive many configurations, and needs none of them.
        drop(serving);
        let sides = (&mut client, &mut server);
        let ending = relay.run(sides, &record.transferred, timer, |_, _| {}).await;
        report_handshake();
        let ending = record.ending.insert(ending);
        if ending.is_complete() {
            record.result = PassthroughResult::Ok;
        } else if ending.awaits_delivery() {
            Box::pin(close_after_delivery(client, server, stall)).await;
        }
    }
}

/// Connects to the server, and sends it everything that the client has sent.
async fn connect(
    to: &Arc<Passthrough>,
    endpoints: Endpoints,
    sni: &str,
    first_bytes: &[u8],
    serving: &WorkerGeneration,
) -> Result<Stream, ForwardError> {
    let header = if to.sends_proxy_header {
        encode_header(endpoints, Some(sni), None).map_err(ForwardError::Unreachable)?
    } else {
        Vec::new()
    };
    let addresses = serving.generation.upstreams.passthrough(&to.to);
    let mut server = addresses.ok_or(ForwardError::NoServer)?.connect_any().await?;
    server.write_all(&header).await.map_err(ForwardError::Unreachable)?;
    server.write_all(first_bytes).await.map_err(ForwardError::Unreachable)?;
    Ok(server)
}

impl Drop for Record<'_> {
    fn drop(&mut self) {
        let from_client = self.transferred.from_client.get();
        let to_client = self.transferred.to_client.get();
        self.worker.shared.metrics.passthroughs.count(self.result, from_client, to_client);
        self.worker.record_relayed(&RelayEntry {
            kind: RelayKind::Passthrough,
            received: self.received,
            duration: self.start.elapsed(),
            client: self.client.client.ip(),
            name: &self.to.name,
            sni: self.sni,
            signature: None,
            resumed: None,
            certificate: None,
            ending: self.ending.as_ref().map(Ending::for_log),
            upstream: Some(&self.to.to),
            result: self.result.label(),
            from_client,
            to_client,
        });
    }
}
