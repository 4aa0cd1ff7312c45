//! Tests connection setup with an upstream, for the `check` command.

use std::io::{self, Write};
use std::net::TcpStream;
use std::sync::Arc;

use rustls::ClientConnection;
use rustls::sign::CertifiedKey;

use super::stream::is_refusal;
use super::tls::ClientTls;
use crate::config::{
    KeyExchangeGroup, ProxyProtocol, UpstreamProtocol, UpstreamScheme, UpstreamSettings,
};
use crate::file_loader::FileLoader;
use crate::outgoing::trust::TrustError;
use crate::peers::postgres;
use crate::peers::proxy_protocol::local_header;

/// Tests the PROXY header and TLS settings of an upstream. It needs no worker.
#[derive(Clone)]
pub(crate) struct UpstreamProbe {
    tls: Option<Arc<ClientTls>>,
    sends_proxy_header: bool,
}

impl UpstreamProbe {
    /// Creates a probe for the servers of `settings`. It sends a PROXY header if one is configured,
    /// and uses TLS for `https://` servers. `groups` is `tls.groups`.
    ///
    /// # Errors
    ///
    /// [`TrustError`] if there are no trust anchors.
    pub(crate) fn from_settings(
        settings: &UpstreamSettings,
        groups: &[KeyExchangeGroup],
        client_cert: Option<Arc<CertifiedKey>>,
    ) -> Result<Self, TrustError> {
        // Without a request, the name in the certificate may be unknown.
        let is_secure = !settings.tls_name_follows_host()
            && settings.servers.iter().any(|server| server.scheme() == UpstreamScheme::Https);
        let tls = is_secure
            .then(|| ClientTls::new(settings, groups, client_cert, &FileLoader::default()))
            .transpose()?;
        Ok(Self {
            tls: tls.map(Arc::new),
            sends_proxy_header: settings.proxy_protocol == Some(ProxyProtocol::V2),
        })
    }

    /// Probes a server whose URL has this `host`, `scheme` and `protocol`. Blocks for as long as
    /// the stream's timeouts allow.
    ///
    /// # Errors
    ///
    /// Why a request would not reach the server.
    pub(crate) fn run(
        &self,
        host: &str,
        scheme: UpstreamScheme,
        protocol: UpstreamProtocol,
        mut stream: TcpStream,
    ) -> io::Result<()> {
        if self.sends_proxy_header {
            stream.write_all(&local_header()?)?;
        }
        let Some(tls) = self.tls.as_ref().filter(|_| scheme == UpstreamScheme::Https) else {
            return Ok(());
        };
        if protocol == UpstreamProtocol::Postgresql {
            postgres::request_tls_blocking(&mut stream)?;
        }
        let (config, name) = tls.for_host(host, protocol)?;
        let mut connection = ClientConnection::new(config, name).map_err(io::Error::other)?;
        while connection.is_handshaking() {
            connection.complete_io(&mut stream).map_err(|error| tls.with_advice(error))?;
        }
        connection.send_close_notify();
        // A server that has refused may be gone already.
        let _ = connection.complete_io(&mut stream);
        // With TLS 1.3, the refusal follows the handshake.
        let _ = connection.read_tls(&mut stream);
        match connection.process_new_packets().map_err(io::Error::other) {
            Err(error) if is_refusal(&error) => Err(error),
            _ => Ok(()),
        }
    }
}
