//! TLS to upstreams. Their certificates are always verified.

use std::io;
use std::path::Path;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::sign::CertifiedKey;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::http::authority::without_brackets;
use crate::outgoing::trust::{ServerVerifier, TrustError, anchors, none};
use crate::signing::upstream_handshake;

/// How many sessions are kept for resumption with one server.
const SESSIONS: usize = 32;

/// The TLS settings for the servers of one upstream.
pub(super) struct ClientTls {
    /// Negotiates HTTP/2 if the server supports it.
    either: Arc<ClientConfig>,
    /// For requests that HTTP/2 can't carry.
    http1: Arc<ClientConfig>,
    /// The name in SNI and in the server's certificate. If absent, the host of the URL.
    name: Option<ServerName<'static>>,
    /// Whether the servers get a client certificate, whose key is in an engine.
    signs: bool,
    /// The hash of the settings, to compare them.
    source: [u8; 32],
}

/// A function that loads the client certificate for an upstream. It gets the upstream's name and
/// the certificate's file.
pub(crate) type Shown<'a, 'b> =
    &'a mut (dyn FnMut(&str, &Path) -> Result<Arc<CertifiedKey>, TrustError> + 'b);

impl ClientTls {
    /// Trusts the anchors in the file `ca`, or those of the system. `shown` is the client
    /// certificate for the servers, if they need one.
    pub(super) fn new(
        ca: Option<&Path>,
        name: Option<ServerName<'static>>,
        shown: Option<Arc<CertifiedKey>>,
    ) -> Result<Self, TrustError> {
        Self::trusting(anchors(ca)?, name, shown)?.ok_or_else(|| none(ca))
    }

    /// Returns `None` if none of the certificates can be used as a trust anchor.
    fn trusting(
        mut anchors: Vec<CertificateDer<'static>>,
        name: Option<ServerName<'static>>,
        shown: Option<Arc<CertifiedKey>>,
    ) -> Result<Option<Self>, TrustError> {
        // The order in which a directory lists the anchors does not matter.
        anchors.sort_unstable_by(|one, other| one.as_ref().cmp(other.as_ref()));
        let mut source = format!("{name:?}").into_bytes();
        anchors
            .iter()
            .for_each(|anchor| source.extend_from_slice(digest(&SHA256, anchor).as_ref()));
        let Some(verifier) = ServerVerifier::new(&anchors)? else { return Ok(None) };
        let signs = shown.is_some();
        if let Some(shown) = &shown {
            source.push(0);
            for certificate in &shown.cert {
                source.extend_from_slice(digest(&SHA256, certificate).as_ref());
            }
        }
        let mut config = verifier.client_config(shown)?;
        config.resumption = Resumption::in_memory_sessions(SESSIONS);
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let http1 = Arc::new(config.clone());
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let mut hash = [0; 32];
        hash.copy_from_slice(digest(&SHA256, &source).as_ref());
        Ok(Some(Self { either: Arc::new(config), http1, name, signs, source: hash }))
    }

    /// Returns the settings and the server name for a handshake. `host` is the host in the server's
    /// URL.
    pub(super) fn for_host(
        &self,
        host: &str,
    ) -> io::Result<(Arc<ClientConfig>, ServerName<'static>)> {
        let name = match &self.name {
            Some(name) => name.clone(),
            None => {
                ServerName::try_from(without_brackets(host).to_owned()).map_err(io::Error::other)?
            }
        };
        Ok((Arc::clone(&self.either), name))
    }

    /// Makes the handshake with a server. `host` is the host in its URL.
    pub(super) async fn connect(
        &self,
        host: &str,
        stream: TcpStream,
        only_http1: bool,
    ) -> io::Result<TlsStream<TcpStream>> {
        let (either, name) = self.for_host(host)?;
        let config = if only_http1 { Arc::clone(&self.http1) } else { either };
        let handshake = TlsConnector::from(config).connect(name, stream);
        if self.signs {
            upstream_handshake::in_fibers(Box::pin(handshake), host.into()).await?
        } else {
            handshake.await
        }
    }
}

impl PartialEq for ClientTls {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equality_depends_on_anchors_and_name_but_not_order() {
        let [one, other] = ["one.test", "other.test"].map(|name| {
            let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
            made.cert.der().clone()
        });
        let name = || Some(ServerName::try_from("a.test").unwrap());
        let trusting = |anchors: &[&CertificateDer<'static>], name| {
            let anchors = anchors.iter().map(|&anchor| anchor.clone()).collect();
            ClientTls::trusting(anchors, name, None).unwrap().unwrap()
        };
        let before = trusting(&[&one, &other], None);
        assert!(before == trusting(&[&other, &one], None));
        assert!(before != trusting(&[&one], None), "one was taken out of the system's");
        assert!(before != trusting(&[&one, &other], name()));
        assert!(trusting(&[&one], name()) == trusting(&[&one], name()));
        assert!(
            ClientTls::trusting(vec![CertificateDer::from(vec![1])], None, None).unwrap().is_none()
        );
    }
}
