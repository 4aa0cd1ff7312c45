//! Handles requests that hyper rejects without calling the service. hyper's built-in error
//! responses have only a status, so they are replaced by responses that explain the problem.

use std::io::IoSlice;

use http::header::HOST;
use http::{HeaderValue, Method, Request, StatusCode, Uri, Version};

use crate::forward::raw_target::{illegal_positions, percent_encode};
use crate::http::respond::closing_response;

/// A request that was refused because its head could not be read.
pub(crate) struct Refusal {
    pub(crate) status: StatusCode,
    pub(crate) reason: &'static str,
    /// The readable part of the request, for the access log.
    pub(crate) request: Request<()>,
}

/// The status lines of hyper's built-in error responses, without the version.
const HYPER_ERRORS: [(&[u8], StatusCode); 3] = [
    (b" 400 Bad Request\r\n", StatusCode::BAD_REQUEST),
    (b" 414 URI Too Long\r\n", StatusCode::URI_TOO_LONG),
    (b" 431 Request Header Fields Too Large\r\n", StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE),
];

/// Upper bound on the length of hyper's built-in error responses.
const MAX_HYPER_ERROR_LEN: usize = 160;

const VERSION_LEN: usize = b"HTTP/1.1".len();

/// Returns the length of the built-in hyper error response at the end of `slices`, or 0 if there is
/// none.
pub(crate) fn hyper_error_response_len(slices: &[IoSlice<'_>]) -> usize {
    let Some(last) = slices.iter().rfind(|slice| !slice.is_empty()) else { return 0 };
    let end = &last[last.len().saturating_sub(MAX_HYPER_ERROR_LEN)..];
    let Some(start) = memchr::memmem::rfind(end, b"HTTP/1.") else { return 0 };
    let response = &end[start..];
    if status_of(response).is_some() && has_only_hyper_headers(response) {
        response.len()
    } else {
        0
    }
}

/// Whether hyper uses this status in its own responses.
pub(crate) fn is_hyper_error_status(status: StatusCode) -> bool {
    HYPER_ERRORS.iter().any(|(_, known)| *known == status)
}

fn status_of(response: &[u8]) -> Option<StatusCode> {
    let rest = response.get(VERSION_LEN..)?;
    HYPER_ERRORS
        .iter()
        .find_map(|(status_line, status)| rest.starts_with(status_line).then_some(*status))
}

fn has_only_hyper_headers(response: &[u8]) -> bool {
    let Some(head) =
        std::str::from_utf8(response).ok().and_then(|text| text.strip_suffix("\r\n\r\n"))
    else {
        return false;
    };
    let is_hyper_header = |field: &str| {
        field == "content-length: 0" || field == "connection: close" || field.starts_with("date: ")
    };
    head.split("\r\n").skip(1).all(is_hyper_header) && head.contains("\r\ncontent-length: 0")
}

impl Refusal {
    /// Describes a rejected request. `input` is hyper's unprocessed input, `violation` is the
    /// error that the proxy's own syntax check (`inspect.rs`) found, and `response` is hyper's
    /// built-in error response.
    pub(crate) fn new(
        input: &[u8],
        violation: Option<&'static str>,
        response: Option<&[u8]>,
    ) -> Self {
        let status = response.and_then(status_of).unwrap_or(StatusCode::BAD_REQUEST);
        let reason = match status {
            StatusCode::URI_TOO_LONG => "the request target is longer than 65,534 bytes",
            StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => {
                "there are more header fields than limits.headers, or they are longer than \
                 limits.header-bytes"
            }
            _ => violation
                .or_else(|| diagnose(input))
                .unwrap_or("the request target is neither a path nor a URL"),
        };
        let mut request = parse_request_line(input);
        request.headers_mut().extend(find_host(input).map(|host| (HOST, host)));
        Self { status, reason, request }
    }

    /// A request whose head did not arrive in time. The client gets no response, since it is still
    /// sending.
    pub(crate) fn timeout() -> Self {
        let reason = "the request head did not arrive within timeouts.header, or within ten \
                      seconds while connections were scarce";
        Self { status: StatusCode::REQUEST_TIMEOUT, reason, request: parse_request_line(b"") }
    }

    /// Returns the response to the client, and the length of its body.
    pub(crate) fn answer(&self) -> (Vec<u8>, usize) {
        let Self { status, reason, .. } = self;
        let text = format!("{status}: {reason}\n");
        (closing_response(*status, &text), text.len())
    }
}

/// Describes what is wrong with the first, possibly incomplete, request head in `input`. Returns
/// `None` if it finds nothing.
fn diagnose(input: &[u8]) -> Option<&'static str> {
    let mut lines =
        input.split(|&byte| byte == b'\n').skip_while(|line| matches!(line, [] | [b'\r']));
    let first = lines.next()?;
    let mut parts = first.strip_suffix(b"\r").unwrap_or(first).split(|&byte| byte == b' ');
    let method = parts.next()?;
    let target = parts.next().unwrap_or_default();
    let version = parts.next();
    if Method::from_bytes(method).is_err() {
        return Some("it does not begin with a method: is it HTTP?");
    }
    if target.iter().any(u8::is_ascii_control) {
        return Some("the request target has control characters");
    }
    if target.is_empty() || parts.next().is_some() {
        return Some("the request line has an extra space: encode it as %20");
    }
    if !matches!(version, Some(b"HTTP/1.1" | b"HTTP/1.0")) {
        return Some("the request line does not end in a supported HTTP version");
    }
    lines.take_while(|line| !matches!(line, [] | [b'\r'])).find_map(|line| {
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        let Some(colon) = memchr::memchr(b':', line) else {
            return Some("a header field has no colon");
        };
        let (name, value) = line.split_at(colon);
        if http::HeaderName::from_bytes(name).is_err() {
            return Some("a header name contains an invalid character, such as a space");
        }
        let is_bad = |byte: &u8| byte.is_ascii_control() && *byte != b'\t';
        value.iter().any(is_bad).then_some("a header field has a control character")
    })
}

/// Returns the `Host` of the first request head in `input`.
fn find_host(input: &[u8]) -> Option<HeaderValue> {
    let lines = input.trim_ascii_start().split(|&byte| byte == b'\n');
    let head = lines.take_while(|line| !line.trim_ascii().is_empty());
    let (_, value) = head
        .filter_map(|line| line.split_at_checked(5))
        .find(|(name, _)| name.eq_ignore_ascii_case(b"host:"))?;
    HeaderValue::from_bytes(value.trim_ascii()).ok()
}

/// Returns the request at the beginning of these bytes, as far as it can be read.
fn parse_request_line(input: &[u8]) -> Request<()> {
    let line = input
        .split(|byte| matches!(byte, b'\r' | b'\n' | 0))
        .find(|line| !line.is_empty())
        .unwrap_or_default();
    let mut parts = line.split(|&byte| byte == b' ');
    let method = parts.next().and_then(|method| Method::from_bytes(method).ok());
    let target = parts.next().and_then(|target| {
        Uri::try_from(percent_encode(target, illegal_positions(target, false, true))).ok()
    });
    let mut request = Request::new(());
    let is_known = method.is_some() && target.is_some();
    *request.version_mut() =
        if line.ends_with(b"HTTP/1.0") { Version::HTTP_10 } else { Version::HTTP_11 };
    // Access logs use `-` for missing values.
    *request.method_mut() =
        method.filter(|_| is_known).or_else(|| Method::from_bytes(b"-").ok()).unwrap_or_default();
    *request.uri_mut() = target.filter(|_| is_known).unwrap_or_else(|| Uri::from_static("*"));
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hyper_error_responses_are_recognized() {
        let built_in = b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 0\r\n\
                    date: Sat, 19 Dec 2026 01:57:48 GMT\r\n\r\n";
        assert_eq!(hyper_error_response_len(&[IoSlice::new(built_in)]), built_in.len());
        let pipelined = [&b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi"[..], built_in].concat();
        assert_eq!(
            hyper_error_response_len(&[
                IoSlice::new(b"x"),
                IoSlice::new(&pipelined),
                IoSlice::new(b"")
            ]),
            built_in.len()
        );
        for other in [
            &b""[..],
            b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n",
            b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\nserver: x\r\n\r\n",
            b"HTTP/1.1 400 Bad Request\r\ncontent-length: 2\r\n\r\nhi",
            b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n",
        ] {
            assert_eq!(
                hyper_error_response_len(&[IoSlice::new(other)]),
                0,
                "{}",
                String::from_utf8_lossy(other)
            );
        }
    }

    #[test]
    fn the_reason_describes_the_error() {
        for (input, part) in [
            ("\x16\x03\x01", "is it HTTP"),
            ("GET /a b HTTP/1.1\r\n\r\n", "%20"),
            ("GET  / HTTP/1.1\r\n\r\n", "%20"),
            ("GET /\r\n\r\n", "HTTP version"),
            ("GET / HTTP/1.2\r\n\r\n", "HTTP version"),
            ("GET /\u{1} HTTP/1.1\r\n\r\n", "control characters"),
            ("\r\nGET / HTTP/1.1\r\nHost: a\r\nX\r\n\r\n", "no colon"),
            ("GET / HTTP/1.1\r\nX : y\r\n\r\n", "a space"),
            ("GET / HTTP/1.1\r\nX: y\0z\r\n\r\n", "a control character"),
            ("GET / HTTP/1.1\r\nHost: a\r\n\r\n", "neither a path nor a URL"),
        ] {
            let refusal = Refusal::new(input.as_bytes(), None, None);
            assert!(refusal.reason.contains(part), "{input:?}: {}", refusal.reason);
            assert_eq!(refusal.status, 400);
        }
        let refusal = Refusal::new(b"GET /?\"<a>\" HTTP/1.0\r\nX", Some("a reason"), None);
        assert_eq!((refusal.reason, refusal.request.method()), ("a reason", &Method::GET));
        assert_eq!(refusal.request.uri(), "/?%22%3Ca%3E%22");
        assert_eq!(Refusal::new(b"\x16\x03\x01", None, None).request.method(), "-");
    }
}
