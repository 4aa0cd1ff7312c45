//! Forwards PostgreSQL's `CancelRequest`, which arrives without TLS on a connection of its own.

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;

use tokio::net::TcpStream;

use super::Record;
use crate::metrics::StreamResult;
use crate::peers::connection::ClientConnection;
use crate::peers::postgres::PreambleError;
use crate::peers::proxy_protocol::Endpoints;
use crate::sites::{Site, Sites, Upstream};
use crate::tls::handshake::HandshakeError;
use crate::upstream::RelayedClient;
use crate::worker::{Worker, WorkerGeneration};

/// A request that a stream has admitted.
pub(in crate::worker) struct CancelRequest {
    client: TcpStream,
    packet: Vec<u8>,
    site: Arc<Site>,
}

impl CancelRequest {
    /// Assigns a request to the only PostgreSQL stream in the table of its listener.
    ///
    /// # Errors
    ///
    /// If there are several, since one stream's servers must not learn another's keys, or if the
    /// stream does not admit `address` or has had too many requests.
    pub(in crate::worker) fn new(
        client: TcpStream,
        packet: Vec<u8>,
        sites: &Sites,
        address: IpAddr,
    ) -> Result<Self, HandshakeError> {
        let site = sites.only_postgresql().ok_or(PreambleError::AmbiguousCancel)?;
        if let Some(stream) = site.stream.as_ref().filter(|_| !site.allows(address)) {
            stream.counters.denied();
            return Err(HandshakeError::Denied);
        }
        if let Some(stream) = site.stream.as_ref().filter(|it| it.cancels.take().is_err()) {
            stream.counters.limited();
            return Err(PreambleError::TooManyCancels.into());
        }
        Ok(Self { client, packet, site: Arc::clone(site) })
    }
}

impl Worker {
    /// Sends the request to all servers of its stream. Those without the session ignore it.
    pub(in crate::worker) async fn forward_cancel(
        &self,
        CancelRequest { client, packet, site }: CancelRequest,
        endpoints: Endpoints,
        serving: Rc<WorkerGeneration>,
    ) {
        let (Some(stream), Upstream::Http(upstream)) = (&site.stream, &site.upstream) else {
            return;
        };
        let connection = ClientConnection::plain(endpoints.client, endpoints.server);
        let mut record = Record::new(self, stream, &connection);
        let relayed = RelayedClient {
            connection: &connection,
            alpn: None,
            sends_proxy_header: stream.options.proxy_protocol.is_some(),
        };
        record.transferred.from_client.set(packet.len() as u64);
        let upstreams = serving.settings.forwarder.upstreams();
        if upstreams.broadcast(upstream, relayed, packet.into()).await {
            record.result = StreamResult::Ok;
        }
        // Only now: libpq then sends its next query, which a late request would cancel instead.
        drop(client);
    }
}
