//! A blocking HTTP/1.1 connection, with or without TLS.

use std::error::Error;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use keycore_files::{Kind, MAX_CERTIFICATE_FILE};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio_rustls::TlsConnector;

use crate::failure::Fault;

/// The size limit of a response in bytes.
const MAX_RESPONSE: usize = 64 << 10;

type AnyError = Box<dyn Error + Send + Sync>;

/// The address of a server.
#[derive(Clone)]
pub(super) struct Endpoint {
    authority: String,
    host: String,
    port: u16,
    tls: Option<TlsConnector>,
    timeout: Option<Duration>,
}

impl Endpoint {
    /// `ca` is a file with the trusted certificates, which replace the system's.
    pub(super) fn new(url: &str, ca: Option<&str>) -> Result<Self, Fault> {
        let invalid =
            || Fault::Device("an AWS endpoint in [env] must be http(s)://HOST[:PORT]".into());
        let uri: Uri = url.parse().map_err(|_| invalid())?;
        let authority = uri.authority().filter(|authority| !authority.as_str().contains('@'));
        let (authority, tls, default_port) = match (authority, uri.scheme_str(), uri.path()) {
            (Some(authority), Some("https"), "/") => (authority, Some(tls_connector(ca)?), 443),
            (Some(authority), Some("http"), "/") => (authority, None, 80),
            _ => return Err(invalid()),
        };
        Ok(Self {
            authority: authority.to_string(),
            host: authority.host().trim_matches(['[', ']']).to_owned(),
            port: authority.port_u16().unwrap_or(default_port),
            tls,
            timeout: None,
        })
    }

    /// Limits each request. Otherwise only the parent process enforces a deadline.
    pub(super) fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Returns the value of the `Host` header.
    pub(super) fn authority(&self) -> &str {
        &self.authority
    }

    /// Returns whether no network carries the requests in plain text.
    pub(super) fn is_confidential(&self) -> bool {
        let is_loopback = self.host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
        self.tls.is_some() || is_loopback || self.host == "localhost"
    }

    async fn connect(&self) -> Result<SendRequest<Full<Bytes>>, AnyError> {
        let stream = TcpStream::connect((self.host.as_str(), self.port)).await?;
        stream.set_nodelay(true)?;
        match &self.tls {
            Some(tls) => {
                handshake(tls.connect(ServerName::try_from(self.host.clone())?, stream).await?)
                    .await
            }
            None => handshake(stream).await,
        }
    }
}

/// Connects on demand, and keeps the connection for the next request.
pub(super) struct Connection {
    endpoint: Endpoint,
    idle: Option<SendRequest<Full<Bytes>>>,
    runtime: Runtime,
}

impl Connection {
    pub(super) fn new(endpoint: Endpoint) -> Result<Self, Fault> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime =
            runtime.map_err(|error| Fault::Device(format!("can't start I/O: {error}")))?;
        Ok(Self { endpoint, idle: None, runtime })
    }

    /// Sends a request. If a reused connection fails, it is sent again on a new one.
    #[expect(clippy::needless_pass_by_value, reason = "callers have no further use for the body")]
    pub(super) fn send(
        &mut self,
        method: &Method,
        path: &str,
        headers: &[(&str, String)],
        body: Bytes,
    ) -> Result<(StatusCode, Bytes), Fault> {
        let Self { endpoint, idle, runtime } = self;
        let request = || {
            let builder = Request::builder().method(method).uri(path);
            let builder =
                headers.iter().fold(builder, |builder, (name, value)| builder.header(*name, value));
            builder.body(Full::new(body.clone()))
        };
        let attempts = async {
            if let Some(mut sender) = idle.take()
                && let Ok(response) = exchange(&mut sender, request()?).await
            {
                *idle = Some(sender);
                return Ok(response);
            }
            let mut sender = endpoint.connect().await?;
            let response = exchange(&mut sender, request()?).await?;
            *idle = Some(sender);
            Ok::<_, AnyError>(response)
        };
        let result = runtime.block_on(async {
            match endpoint.timeout {
                Some(timeout) => tokio::time::timeout(timeout, attempts).await?,
                None => attempts.await,
            }
        });
        result
            .map_err(|error| Fault::Device(format!("can't reach {}: {error}", endpoint.authority)))
    }
}

async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<SendRequest<Full<Bytes>>, AnyError> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender)
}

async fn exchange(
    sender: &mut SendRequest<Full<Bytes>>,
    request: Request<Full<Bytes>>,
) -> Result<(StatusCode, Bytes), AnyError> {
    sender.ready().await?;
    let (head, body) = sender.send_request(request).await?.into_parts();
    Ok((head.status, Limited::new(body, MAX_RESPONSE).collect().await?.to_bytes()))
}

fn tls_connector(ca: Option<&str>) -> Result<TlsConnector, Fault> {
    let certificates = match ca {
        Some(path) => read_certificates(path)
            .map_err(|error| Fault::Device(format!("AWS_CA_BUNDLE: {path}: {error}")))?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    let mut roots = RootCertStore::empty();
    if let (0, _) = roots.add_parsable_certificates(certificates) {
        let reason = "no certificate authority is trusted: install ca-certificates, or set \
                      AWS_CA_BUNDLE in [env]";
        return Err(Fault::Device(reason.into()));
    }
    let config = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    Ok(Arc::new(config).into())
}

fn read_certificates(path: &str) -> Result<Vec<CertificateDer<'static>>, AnyError> {
    let pem = keycore_files::read(path, MAX_CERTIFICATE_FILE)?;
    let blocks = keycore_files::pem_of_kind(&pem, Kind::Certificate)?;
    Ok(blocks.iter().map(|der| der.to_vec().into()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only parses: nothing connects.
    #[test]
    fn plain_http_is_confidential_only_on_loopback() {
        let parse = |url| Endpoint::new(url, None).ok().map(|endpoint| endpoint.is_confidential());
        assert_eq!(parse("http://127.0.0.1:1"), Some(true));
        assert_eq!(parse("http://[::1]:1/"), Some(true));
        assert_eq!(parse("http://kms.invalid"), Some(false));
        for url in ["127.0.0.1:1", "ftp://127.0.0.1", "http://127.0.0.1/path", "http://a@127.0.0.1"]
        {
            assert_eq!(parse(url), None, "{url}");
        }
    }
}
