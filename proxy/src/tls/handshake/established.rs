//! Turns a finished handshake into a connection that can be served.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use rustls::crypto::SupportedKxGroup;
use rustls::{CommonState, HandshakeKind, ProtocolVersion, ServerConnection};
use tokio::io::AsyncWriteExt;
use tokio_rustls::server::TlsStream;

use super::{Accepted, HandshakeError, HandshakeIo};
use crate::challenges::ACME_TLS;
use crate::peers::client_identity::ClientIdentity;
use crate::peers::connection::{Handshake, Protocol};
use crate::peers::socket::Socket;
use crate::signing::in_progress::InProgress;
use crate::sites::Site;

/// A finished handshake.
pub(crate) struct Established<IO> {
    /// Boxed, since each future that it is moved through would otherwise reserve space for a copy.
    pub(crate) stream: Box<TlsStream<HandshakeIo<IO>>>,
    pub(crate) sni: Option<Arc<str>>,
    pub(crate) ja4: Option<Arc<str>>,
    pub(crate) protocol: Protocol,
    pub(crate) handshake: Handshake,
    pub(crate) identity: Option<ClientIdentity>,
    /// The stream that the client has connected to; `None` for a site.
    pub(crate) stream_site: Option<Arc<Site>>,
}

/// Returns the connection of a finished handshake. Closes it instead if it is a TLS-ALPN-01
/// validation, or if the client's certificate is not admitted.
pub(super) async fn establish(
    mut stream: Box<TlsStream<HandshakeIo<Socket>>>,
    sni: Option<Arc<str>>,
    ja4: Option<Arc<str>>,
    site: &Arc<Site>,
    progress: &InProgress,
) -> Result<Accepted<Socket>, HandshakeError> {
    let client_auth = site.policy.client_certificates.as_ref();
    let stream_site = site.stream.is_some().then(|| Arc::clone(site));
    let (handshake_io, connection) = stream.get_mut();
    handshake_io.finish_handshake();
    // The wrapper buffers the session ticket, to send it with the next write. That write comes soon
    // if a request arrived with the client's Finished, or if HTTP/2 starts with SETTINGS. Otherwise
    // the ticket is sent now: a client that uses Nagle's algorithm holds back its request until its
    // Finished is acknowledged, and a delayed ACK would take 40 ms.
    if stream_site.is_some() {
        // A client that only sends would reset its connection by closing it with an unread ticket,
        // and lose its own last bytes. So the ticket waits for the server's first bytes.
        if connection.wants_read() {
            handshake_io.get_ref().acknowledge();
        }
    } else if connection.wants_read() && protocol(connection) == Protocol::Http1 {
        let is_tls13 = connection.protocol_version() == Some(ProtocolVersion::TLSv1_3);
        if is_tls13 && !handshake_io.has_withheld() {
            handshake_io.get_ref().acknowledge();
        }
        // Bytes that the socket does not accept now are sent before the next write.
        let _ = poll_fn(|cx| Poll::Ready(handshake_io.poll_release(cx))).await;
    }
    if stream.get_ref().1.alpn_protocol() == Some(ACME_TLS) {
        // The CA has seen the certificate, so a failed shutdown does not matter.
        let _ = stream.shutdown().await;
        return Ok(Accepted::AcmeValidation);
    }
    let connection = stream.get_ref().1;
    let admitted = client_auth.map(|it| it.admit(connection.peer_certificates(), progress));
    let admitted = admitted.transpose().map_err(HandshakeError::Tls)?;
    let identity = admitted.as_ref().map(ClientIdentity::from_chain);
    let protocol = protocol(connection);
    let handshake = handshake_details(connection, progress.take_signer());
    Ok(Accepted::Client(Box::new(Established {
        stream,
        sni,
        ja4,
        protocol,
        handshake,
        identity,
        stream_site,
    })))
}

fn protocol(connection: &ServerConnection) -> Protocol {
    match connection.alpn_protocol() {
        Some(b"h2") => Protocol::Http2,
        _ => Protocol::Http1,
    }
}

pub(super) fn handshake_details(
    connection: &CommonState,
    signed_by: Option<Arc<str>>,
) -> Handshake {
    let suite = connection.negotiated_cipher_suite().map(|suite| suite.suite());
    let group = connection.negotiated_key_exchange_group().map(SupportedKxGroup::name);
    Handshake {
        version: connection
            .protocol_version()
            .and_then(|version| version.as_str())
            .map_or("", version_name),
        cipher_suite: suite.and_then(|suite| suite.as_str()).unwrap_or_default(),
        group: group.and_then(|group| group.as_str()).unwrap_or_default(),
        resumed: connection.handshake_kind() == Some(HandshakeKind::Resumed),
        signed_by,
    }
}

/// Returns the name of a version as OpenSSL and nginx write it.
fn version_name(name: &'static str) -> &'static str {
    match name {
        "TLSv1_2" => "TLSv1.2",
        "TLSv1_3" => "TLSv1.3",
        other => other,
    }
}
