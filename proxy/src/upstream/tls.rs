//! TLS to upstreams. Their certificates are always verified.

use std::io;
use std::path::Path;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::sign::CertifiedKey;
use rustls::{AlertDescription, ClientConfig};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::config::{KeyExchangeGroup, TlsName, UpstreamProtocol, UpstreamSettings};
use crate::file_loader::{FileLoader, Role};
use crate::http::authority::without_brackets;
use crate::outgoing::trust::{
    ServerVerifier, TrustError, anchors, no_anchors_error, parse_anchors, with_advice,
};
use crate::peers::socket::Socket;
use crate::peers::transport::received_alert;
use crate::signing::upstream_handshake;

/// How many sessions are kept for resumption with one server.
const MAX_SESSIONS: usize = 32;

/// The TLS settings for the servers of one upstream.
#[derive(Clone)]
pub(super) struct ClientTls {
    /// Negotiates HTTP/2 if the server supports it.
    negotiating: Arc<ClientConfig>,
    /// Offers only HTTP/1.1.
    http1: Arc<ClientConfig>,
    /// Offers only HTTP/2.
    http2: Arc<ClientConfig>,
    /// Offers no protocol, for streams.
    opaque: Arc<ClientConfig>,
    /// The name in SNI and, unless others are expected, in the server's certificate. If absent, the
    /// host of the URL.
    name: Option<ServerName<'static>>,
    /// The hash of the settings, to compare them.
    fingerprint: [u8; 32],
}

/// Loads an upstream's client certificate, given the upstream's name and the certificate file.
pub(crate) type ClientCertLoader<'a, 'b> =
    &'a mut (dyn FnMut(&str, &Path) -> Result<Arc<CertifiedKey>, TrustError> + 'b);

impl ClientTls {
    /// Trusts the anchors in `tls-ca`, or those of the system. `client_cert` is the client
    /// certificate for the servers, if they need one. `groups` are offered before the others.
    pub(super) fn new(
        settings: &UpstreamSettings,
        groups: &[KeyExchangeGroup],
        client_cert: Option<Arc<CertifiedKey>>,
        files: &FileLoader<'_>,
    ) -> Result<Self, TrustError> {
        let ca = settings.tls_ca.as_deref();
        let name = settings.tls_name.as_ref();
        let anchors = load_anchors(ca, files)?.to_vec();
        Self::from_anchors(anchors, name, &settings.tls_verify_names, groups, client_cert)?
            .ok_or_else(|| no_anchors_error(ca))
    }

    /// Returns `None` if none of the certificates can be used as a trust anchor.
    fn from_anchors(
        mut anchors: Vec<CertificateDer<'static>>,
        name: Option<&TlsName>,
        verified: &[TlsName],
        groups: &[KeyExchangeGroup],
        client_cert: Option<Arc<CertifiedKey>>,
    ) -> Result<Option<Self>, TrustError> {
        // The order in which a directory lists the anchors does not matter.
        anchors.sort_unstable_by(|one, other| one.as_ref().cmp(other.as_ref()));
        let mut fingerprint = format!("{name:?}{verified:?}{groups:?}").into_bytes();
        anchors
            .iter()
            .for_each(|anchor| fingerprint.extend_from_slice(digest(&SHA256, anchor).as_ref()));
        let Some(verifier) = ServerVerifier::with_names(&anchors, name, verified)? else {
            return Ok(None);
        };
        if let Some(client_cert) = &client_cert {
            fingerprint.push(0);
            for certificate in &client_cert.cert {
                fingerprint.extend_from_slice(digest(&SHA256, certificate).as_ref());
            }
        }
        let mut config = verifier.client_config(client_cert, groups)?;
        config.resumption = Resumption::in_memory_sessions(MAX_SESSIONS);
        let opaque = Arc::new(config.clone());
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let http1 = Arc::new(config.clone());
        config.alpn_protocols = vec![b"h2".to_vec()];
        let http2 = Arc::new(config.clone());
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let mut hash = [0; 32];
        hash.copy_from_slice(digest(&SHA256, &fingerprint).as_ref());
        Ok(Some(Self {
            negotiating: Arc::new(config),
            http1,
            http2,
            opaque,
            name: name.and_then(TlsName::server_name).cloned(),
            fingerprint: hash,
        }))
    }

    /// Returns the same settings for another name.
    pub(super) fn with_name(&self, name: ServerName<'static>) -> Self {
        Self { name: Some(name), ..self.clone() }
    }

    /// Returns the settings and the server name for a handshake. `host` is the host in the server's
    /// URL.
    pub(super) fn for_host(
        &self,
        host: &str,
        protocol: UpstreamProtocol,
    ) -> io::Result<(Arc<ClientConfig>, ServerName<'static>)> {
        let name = match &self.name {
            Some(name) => name.clone(),
            None => {
                ServerName::try_from(without_brackets(host).to_owned()).map_err(io::Error::other)?
            }
        };
        let config = match protocol {
            UpstreamProtocol::Http1 => &self.http1,
            UpstreamProtocol::Http2 => &self.http2,
            UpstreamProtocol::Negotiated => &self.negotiating,
            UpstreamProtocol::Opaque | UpstreamProtocol::Postgresql => &self.opaque,
        };
        Ok((Arc::clone(config), name))
    }

    /// Adds the likely cause to the error of a handshake.
    pub(super) fn with_advice(&self, error: io::Error) -> io::Error {
        let has_client_cert = self.opaque.client_auth_cert_resolver.has_certs();
        if has_client_cert && received_alert(&error) == Some(AlertDescription::ProtocolVersion) {
            return io::Error::other(
                "client-cert requires TLS 1.3, which the server lacks; a Gateway's \
                 clientCertificateRef sets it for all of its TLS backends",
            );
        }
        with_advice(error)
    }

    /// Performs the handshake with a server. `host` is the host in its URL. `alpn` is offered
    /// instead of `protocol`.
    pub(super) async fn connect(
        &self,
        host: &str,
        stream: TcpStream,
        protocol: UpstreamProtocol,
        alpn: Option<&[u8]>,
    ) -> io::Result<TlsStream<Socket>> {
        let (config, name) = self.for_host(host, protocol)?;
        let offer = alpn.map_or_else(|| config.alpn_protocols.clone(), |id| vec![id.to_vec()]);
        let stream = Socket::for_tls(stream);
        // `connect` already generates the key shares, so it must be called inside the future.
        let handshake =
            async move { TlsConnector::from(config).with_alpn(offer).connect(name, stream).await };
        upstream_handshake::in_fibers(Box::pin(handshake), host.into()).await?
    }
}

impl PartialEq for ClientTls {
    fn eq(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint
    }
}

/// Loads the anchors in the file `ca`, or the system's. At least one of them is usable.
fn load_anchors(
    ca: Option<&Path>,
    files: &FileLoader<'_>,
) -> Result<Arc<[CertificateDer<'static>]>, TrustError> {
    let usable = |anchors: Vec<CertificateDer<'static>>| {
        ServerVerifier::new(&anchors)?
            .map(|_| Arc::from(anchors))
            .ok_or_else(|| no_anchors_error(ca))
    };
    if let Some(path) = ca {
        let parse = |text| usable(parse_anchors(path, text)?);
        return Ok(files.load_anchors(Role::Restriction, path, parse)?);
    }
    // Not a real path, since the location depends on the system.
    let store = Path::new("the system's trust store");
    let failed = |source| TrustError::File { path: store.to_owned(), source };
    let parse = |anchors: io::Result<Result<_, TrustError>>| usable(anchors.map_err(failed)??);
    Ok(files.load(Role::Other, store, |_| Ok(anchors(None)), parse)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equality_depends_on_anchors_and_name_but_not_order() {
        let [one, other] = ["one.test", "other.test"].map(|name| {
            let generated = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
            generated.cert.der().clone()
        });
        let parsed: TlsName = serde_json::from_str("\"a.test\"").unwrap();
        let name = || Some(parsed.clone());
        let from_anchors = |anchors: &[&CertificateDer<'static>], name: Option<TlsName>| {
            let anchors = anchors.iter().map(|&anchor| anchor.clone()).collect();
            ClientTls::from_anchors(anchors, name.as_ref(), &[], &[], None).unwrap().unwrap()
        };
        let before = from_anchors(&[&one, &other], None);
        assert!(before == from_anchors(&[&other, &one], None));
        assert!(before != from_anchors(&[&one], None), "an anchor was removed");
        assert!(before != from_anchors(&[&one, &other], name()));
        assert!(from_anchors(&[&one], name()) == from_anchors(&[&one], name()));
        assert!(
            ClientTls::from_anchors(vec![CertificateDer::from(vec![1])], None, &[], &[], None)
                .unwrap()
                .is_none()
        );
    }
}
