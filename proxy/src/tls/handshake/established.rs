//! From a finished handshake to a connection that can be served.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use rustls::crypto::SupportedKxGroup;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CommonState, HandshakeKind, ServerConnection};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_rustls::server::TlsStream;

use super::{Accepted, Gate, HandshakeError};
use crate::certs::client_auth::ClientCertificates;
use crate::challenges::ACME_TLS;
use crate::peers::client_identity::ClientIdentity;
use crate::peers::connection::{Handshake, Protocol};

/// A finished handshake.
pub(crate) struct Established<IO> {
    /// On the heap, since each future that it is moved through would otherwise keep room for a
    /// copy.
    pub(crate) stream: Box<TlsStream<Gate<IO>>>,
    pub(crate) sni: Option<Arc<str>>,
    pub(crate) protocol: Protocol,
    pub(crate) handshake: Handshake,
    pub(crate) identity: Option<ClientIdentity>,
}

/// Returns the connection of a finished handshake. It ends here if the client is an authority that
/// has seen the answer to its challenge, or if the client's certificate is no longer accepted.
pub(super) async fn establish<IO>(
    mut stream: Box<TlsStream<Gate<IO>>>,
    sni: Option<Arc<str>>,
    clients: Option<&ClientCertificates>,
    signed_by: Option<Arc<str>>,
) -> Result<Accepted<IO>, HandshakeError>
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let (gate, connection) = stream.get_mut();
    gate.handshake_is_over();
    // The gate withholds the ticket, to send it with the next write. That write comes soon if a
    // request came with the client's Finished, or if HTTP/2 begins with SETTINGS. Otherwise the
    // ticket goes out now. A client whose kernel collects small writes (Nagle's algorithm) sends
    // its request only when its Finished is acknowledged, which the kernel here would do 40 ms
    // later.
    if connection.wants_read() && protocol(connection) == Protocol::Http1 {
        // What the socket does not take now is sent before the next write.
        let _ = poll_fn(|cx| Poll::Ready(gate.poll_let_go(cx))).await;
    }
    if stream.get_ref().1.alpn_protocol() == Some(ACME_TLS) {
        // The authority has seen the certificate, so it does not matter whether this arrives.
        let _ = stream.shutdown().await;
        return Ok(Accepted::Authority);
    }
    let connection = stream.get_ref().1;
    let is_resumed = connection.handshake_kind() == Some(HandshakeKind::Resumed);
    if let Some(clients) = clients.filter(|_| is_resumed) {
        still_good(clients, connection.peer_certificates()).map_err(HandshakeError::Tls)?;
    }
    let identity = clients.map(|_| ClientIdentity::from_chain(connection.peer_certificates()));
    let (protocol, handshake) = (protocol(connection), facts(connection, signed_by));
    Ok(Accepted::Client(Box::new(Established { stream, sni, protocol, handshake, identity })))
}

/// Whether the client's certificate is still accepted. A resumed session takes it from its ticket,
/// and rustls does not verify it again. Meanwhile it may have expired, and so may a revocation
/// list.
pub(super) fn still_good(
    clients: &ClientCertificates,
    certificates: Option<&[CertificateDer<'_>]>,
) -> Result<(), rustls::Error> {
    let Some([own, intermediates @ ..]) = certificates else { return Ok(()) };
    clients.verifier().verify_client_cert(own, intermediates, UnixTime::now()).map(drop)
}

fn protocol(connection: &ServerConnection) -> Protocol {
    match connection.alpn_protocol() {
        Some(b"h2") => Protocol::Http2,
        _ => Protocol::Http1,
    }
}

pub(super) fn facts(connection: &CommonState, signed_by: Option<Arc<str>>) -> Handshake {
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
