//! Rejects clients that send no valid ClientHello, such as plain HTTP or obsolete TLS versions.

use std::fmt::Write;
use std::time::Duration;

use http::StatusCode;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::alert::{PROTOCOL_VERSION, alert};
use super::error::HandshakeError;
use super::handshake_io::HandshakeIo;
use crate::http::respond::closing_response;

/// How long to keep reading from a plain HTTP client after the response. Closing the socket while
/// the client is still sending would make it lose the response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of bytes to read and discard during that time.
const MAX_DISCARDED: u64 = 64 * 1024;

/// Maximum length of a request path that is echoed in the response.
const MAX_ECHOED_PATH: usize = 200;

/// Sends the client a more specific rejection than rustls would.
pub(super) async fn reject_client<IO>(
    mut handshake_io: HandshakeIo<IO>,
    error: HandshakeError,
) -> HandshakeError
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let rustls_alert = handshake_io.take_alert();
    let first_bytes = handshake_io.take_first_bytes();
    let mut io = handshake_io.into_inner();
    if is_http(&first_bytes) {
        // A write error is ignored: the connection is being closed anyway.
        let _ = timeout(LINGER_TIMEOUT, answer_http(&mut io, &first_bytes)).await;
        return HandshakeError::PlainHttp;
    }
    let (description, error) = match old_version(&first_bytes) {
        Some(version) => (Some(PROTOCOL_VERSION), HandshakeError::OldVersion(version)),
        None => (rustls_alert, error),
    };
    if let Some(description) = description {
        // A failed write is ignored here, too.
        let _ = io.write_all(&alert(description)).await;
    }
    error
}

/// Whether these bytes begin a request in HTTP/1, or a connection in HTTP/2.
fn is_http(bytes: &[u8]) -> bool {
    let line = bytes.split(|&byte| byte == b'\n').next().unwrap_or_default();
    let method = line.iter().take_while(|byte| byte.is_ascii_uppercase()).count();
    method > 0 && line.get(method) == Some(&b' ') && memchr::memmem::find(line, b" HTTP/").is_some()
}

async fn answer_http<IO>(io: &mut IO, request: &[u8]) -> std::io::Result<()>
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let mut text =
        "400 Bad Request: this port speaks HTTPS, and this request came in plain HTTP.".to_owned();
    if let Some(url) = https_url(request) {
        // Writing to a `String` does not fail.
        let _ = write!(text, " Try {url}");
    }
    text.push('\n');
    io.write_all(&closing_response(StatusCode::BAD_REQUEST, &text)).await?;
    io.shutdown().await?;
    tokio::io::copy(&mut io.take(MAX_DISCARDED), &mut tokio::io::sink()).await.map(drop)
}

/// Returns the HTTPS address for the request, if its host and path have only plain characters.
fn https_url(request: &[u8]) -> Option<String> {
    let mut lines = std::str::from_utf8(request).ok()?.lines();
    let path = lines.next()?.split(' ').nth(1)?.split('?').next()?;
    let host = lines.take_while(|line| !line.is_empty()).find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("host").then(|| value.trim())
    })?;
    let is_host = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte);
    let is_path = |byte: u8| byte.is_ascii_alphanumeric() || b"/.-_~%!$&'()*+,;=:@".contains(&byte);
    if host.is_empty() || host.len() > 255 || !host.bytes().all(is_host) {
        return None;
    }
    let is_plain =
        path.starts_with('/') && path.len() <= MAX_ECHOED_PATH && path.bytes().all(is_path);
    Some(format!("https://{host}{}", if is_plain { path } else { "/" }))
}

/// Returns the highest version that a ClientHello offers, if it is older than TLS 1.2. rustls does
/// not report this: it fails earlier, on the missing extensions of later versions.
fn old_version(bytes: &[u8]) -> Option<&'static str> {
    let version = match bytes {
        // A record with a ClientHello (RFC 5246, sections 6.2.1 and 7.4.1.2).
        [22, 3, _, _, _, 1, _, _, _, major, minor, ..] => (major, minor),
        // The SSL 2.0 format, which some old clients also use to offer later versions (RFC 5246,
        // appendix E.2).
        [length, _, 1, major, minor, ..] if length & 0x80 != 0 => (major, minor),
        _ => return None,
    };
    match version {
        (0, 2) => Some("SSL 2.0"),
        (3, 0) => Some("SSL 3.0"),
        (3, 1) => Some("TLS 1.0"),
        (3, 2) => Some("TLS 1.1"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_is_detected_by_its_request_line() {
        for request in [
            "GET / HTTP/1.1\r\nHost: a\r\n\r\n",
            "POST /x HTTP/1.0\n",
            "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        ] {
            assert!(is_http(request.as_bytes()), "{request}");
        }
        for other in [
            "\x16\x03\x01\x02",
            "EHLO a.example\r\n",
            "GET",
            "get / HTTP/1.1\r\n",
            " / HTTP/1.1\r\n",
            "",
        ] {
            assert!(!is_http(other.as_bytes()), "{other}");
        }
    }

    #[test]
    fn suggested_url_contains_only_safe_characters() {
        for (request, url) in [
            (
                "GET /a/b?c=d HTTP/1.1\r\nX: y\r\nhost: localhost:8443\r\n\r\n",
                Some("https://localhost:8443/a/b"),
            ),
            ("GET /<b> HTTP/1.1\r\nHost: [::1]:8443\r\n\r\n", Some("https://[::1]:8443/")),
            ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", None),
            ("GET / HTTP/1.1\r\nHost: <script>\r\n\r\n", None),
            ("GET / HTTP/1.0\r\n\r\nHost: a\r\n", None),
        ] {
            assert_eq!(https_url(request.as_bytes()).as_deref(), url, "{request}");
        }
    }

    #[test]
    fn old_versions_are_distinguished_from_non_tls() {
        let record = |major, minor| [22, 3, 1, 0, 100, 1, 0, 0, 96, major, minor, 7, 7];
        assert_eq!(old_version(&record(3, 1)), Some("TLS 1.0"));
        assert_eq!(old_version(&record(3, 2)), Some("TLS 1.1"));
        assert_eq!(old_version(&record(3, 3)), None, "TLS 1.2 and later are supported");
        assert_eq!(old_version(&[0x80, 46, 1, 3, 1, 0, 21]), Some("TLS 1.0"));
        assert_eq!(old_version(&[0x80, 46, 1, 0, 2, 0, 21]), Some("SSL 2.0"));
        assert_eq!(old_version(b"GET / HTTP/1.1\r\n\r\n"), None);
    }
}
