//! The proxy's settings for its own requests, which use `keycore-http` with one connection each.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::header::HeaderValue;
use http::{Request, Response};
use http_body_util::Full;
pub(crate) use keycore_http::{connect, send};
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::outgoing::trust::{TrustError, verifier, with_advice};

/// The proxy's name in `User-Agent`.
pub(crate) const AGENT: HeaderValue =
    HeaderValue::from_static(concat!("hsm-proxy/", env!("CARGO_PKG_VERSION")));

/// The maximum time that a server may ask for by `Retry-After`.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(7 * 24 * 3600);

/// Returns a TLS configuration for HTTP/1.1 that trusts the anchors in the file `ca`, or the
/// system's.
///
/// # Errors
///
/// Fails if there are no trust anchors.
pub(crate) fn tls_config(ca: Option<&Path>) -> Result<Arc<ClientConfig>, TrustError> {
    let mut config = verifier(ca)?.client_config(None, &[])?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Connects to `host`, and [sends](send) one request. The caller must apply a timeout.
///
/// # Errors
///
/// Returns connection, TLS and HTTP errors.
pub(crate) async fn exchange(
    tls: Option<&Arc<ClientConfig>>,
    host: &str,
    port: u16,
    request: Request<Full<Bytes>>,
    max_len: usize,
) -> io::Result<Response<Bytes>> {
    let stream = connect(host, port).await?;
    let Some(tls) = tls else { return send(stream, request, max_len).await };
    send(handshake(tls, host, stream).await?, request, max_len).await
}

pub(crate) async fn handshake(
    tls: &Arc<ClientConfig>,
    host: &str,
    stream: TcpStream,
) -> io::Result<TlsStream<TcpStream>> {
    keycore_http::start_tls(tls, host, stream).await.map_err(with_advice)
}

/// Parses `Retry-After` (RFC 9110, section 10.2.3): a number of seconds, or an HTTP date.
pub(crate) fn retry_after(text: &str) -> Option<Duration> {
    retry_after_at(text, SystemTime::now())
}

fn retry_after_at(text: &str, now: SystemTime) -> Option<Duration> {
    let delay = match text.trim().parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => httpdate::parse_http_date(text).ok()?.duration_since(now).unwrap_or_default(),
    };
    Some(delay.min(MAX_RETRY_AFTER))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_time_and_bounded() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(784_111_777);
        for (text, seconds) in [
            ("120", Some(120)),
            (" 0 ", Some(0)),
            ("Sun, 06 Nov 1994 08:49:47 GMT", Some(10)),
            ("Sun, 06 Nov 1994 08:49:27 GMT", Some(0)),
            ("99999999999", Some(7 * 24 * 3600)),
            ("soon", None),
            ("-1", None),
            ("", None),
        ] {
            assert_eq!(retry_after_at(text, now), seconds.map(Duration::from_secs), "{text}");
        }
    }
}
