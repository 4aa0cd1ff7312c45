//! Encodes request heads, and parses response heads (RFC 9112).

use std::mem::MaybeUninit;

use bytes::BytesMut;
use http::header::{CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version};
use hyper::ext::ReasonPhrase;

use super::decode::Decoder;
use crate::http::body::RequestBody;
use crate::http::early_hints::{self, MAX_HINTS};
use crate::http::headers::loops::{CDN_LOOP, FIRST_PASS_LINE};
use crate::http::headers::{append_line, closes_connection, has, parse_number, tokens};
use crate::http::upstream_error::UpstreamError;
use crate::upstream::head::diagnose;
use crate::upstream::{BUFFER_SIZE, MAX_HEADERS, interim};

pub(super) const TOO_LARGE: &str = "its response head has more than 256 headers or 128 KiB";

/// Appends the head of a request that is not chunked, and whose target is in origin or asterisk
/// form. `more_lines` are further headers. Returns whether it has `Connection: close`.
pub(super) fn encode<B>(request: &Request<B>, more_lines: &[u8], head: &mut Vec<u8>) -> bool {
    let uri = request.uri();
    head.extend_from_slice(request.method().as_str().as_bytes());
    head.push(b' ');
    head.extend_from_slice(uri.path().as_bytes());
    if let Some(query) = uri.query() {
        head.push(b'?');
        head.extend_from_slice(query.as_bytes());
    }
    head.extend_from_slice(b" HTTP/1.1\r\n");
    let mut is_first_pass = true;
    let mut has_connection = false;
    for (name, value) in request.headers() {
        match *name {
            TRANSFER_ENCODING => continue,
            CONNECTION => has_connection = true,
            _ => is_first_pass &= name != CDN_LOOP,
        }
        append_line(head, name, value);
    }
    head.extend_from_slice(more_lines);
    if is_first_pass {
        head.extend_from_slice(FIRST_PASS_LINE);
    }
    head.extend_from_slice(b"\r\n");
    has_connection && closes_connection(request.headers())
}

/// The head of a final response.
pub(super) struct Head {
    pub(super) response: Response<()>,
    pub(super) decoder: Decoder,
    pub(super) is_keep_alive: bool,
}

/// Collects the bytes of a response until its final head is complete.
pub(super) struct HeadReader {
    /// The start of a head that did not arrive in one read.
    partial: Vec<u8>,
    interim_responses: usize,
    is_head_request: bool,
}

impl HeadReader {
    pub(super) fn new(method: &Method) -> Self {
        Self { partial: Vec::new(), interim_responses: 0, is_head_request: method == Method::HEAD }
    }

    /// Whether a part of a head has arrived.
    pub(super) fn has_begun(&self) -> bool {
        !self.partial.is_empty()
    }

    /// Adds bytes. Once the head is complete, returns it with the bytes that follow it. A final
    /// response takes `request`, to reuse its header map. Early Hints are added to `hints`.
    pub(super) fn push(
        &mut self,
        new: &[u8],
        request: &mut Option<Box<Request<RequestBody>>>,
        hints: &mut Vec<HeaderMap>,
    ) -> Result<Option<(Head, BytesMut)>, UpstreamError> {
        let before = self.partial.len();
        let mut rest = new;
        if before > 0 {
            self.partial.extend_from_slice(new);
            rest = &self.partial;
        }
        // Parsing after each read would take quadratic time.
        if before == 0 || has_empty_line(&rest[before.saturating_sub(2)..]) {
            while let Some((response, length)) = parse(rest, request)? {
                rest = &rest[length..];
                let status = response.status();
                if !status.is_informational() || status == StatusCode::SWITCHING_PROTOCOLS {
                    return Ok(Some((Head::new(response, self.is_head_request)?, rest.into())));
                }
                self.interim_responses += 1;
                interim::check_count(self.interim_responses)?;
                if hints.len() < MAX_HINTS {
                    hints.extend(early_hints::select(status, response.headers()));
                }
            }
        }
        let unparsed = rest.len();
        if unparsed >= BUFFER_SIZE {
            return Err(UpstreamError::Protocol(TOO_LARGE));
        }
        if before == 0 {
            self.partial = new[new.len() - unparsed..].to_vec();
        } else {
            self.partial.drain(..self.partial.len() - unparsed);
        }
        Ok(None)
    }
}

impl Head {
    /// Determines the length of the body (RFC 9112, section 6.3).
    fn new(response: Response<()>, is_head_request: bool) -> Result<Self, UpstreamError> {
        let headers = response.headers();
        let status = response.status().as_u16();
        let is_http10 = response.version() == Version::HTTP_10;
        let decoder = if is_head_request || matches!(status, 101 | 204 | 304) {
            Decoder::Length(0)
        } else if has(headers, TRANSFER_ENCODING)
            && let Some(coding) = headers.get_all(TRANSFER_ENCODING).iter().next_back()
        {
            if is_http10 {
                return Err(UpstreamError::Protocol("its HTTP/1.0 response has a transfer coding"));
            }
            let last = coding.to_str().unwrap_or_default().rsplit(',').next().unwrap_or_default();
            if last.trim().eq_ignore_ascii_case("chunked") {
                Decoder::ChunkSize
            } else {
                Decoder::UntilClosed
            }
        } else {
            content_length(headers)?.map_or(Decoder::UntilClosed, Decoder::Length)
        };
        let asks_to_keep =
            || tokens(headers, CONNECTION).any(|token| token.eq_ignore_ascii_case("keep-alive"));
        let is_keep_alive =
            status != 101 && !closes_connection(headers) && (!is_http10 || asks_to_keep());
        Ok(Self { response, decoder, is_keep_alive })
    }
}

/// Parses one head, and returns it with its length. `None` if it is incomplete.
fn parse(
    bytes: &[u8],
    request: &mut Option<Box<Request<RequestBody>>>,
) -> Result<Option<(Response<()>, usize)>, UpstreamError> {
    let invalid = || UpstreamError::Protocol(diagnose(bytes));
    let mut headers = [MaybeUninit::uninit(); MAX_HEADERS];
    let mut parsed = httparse::Response::new(&mut []);
    let parser = httparse::ParserConfig::default();
    let length = match parser.parse_response_with_uninit_headers(&mut parsed, bytes, &mut headers) {
        Ok(httparse::Status::Partial) => return Ok(None),
        Ok(httparse::Status::Complete(length)) if length <= BUFFER_SIZE => length,
        Ok(_) | Err(httparse::Error::TooManyHeaders) => {
            return Err(UpstreamError::Protocol(TOO_LARGE));
        }
        Err(_) => return Err(invalid()),
    };
    let status = StatusCode::from_u16(parsed.code.unwrap_or(0)).map_err(|_| invalid())?;
    let mut response = Response::new(());
    *response.status_mut() = status;
    let is_http11 = parsed.version == Some(1);
    if !is_http11 {
        *response.version_mut() = Version::HTTP_10;
    }
    // Many servers send this header, which has no effect in HTTP/1.1 and is never forwarded.
    let is_redundant = |header: &httparse::Header<'_>| {
        is_http11 && header.value == b"keep-alive" && header.name.eq_ignore_ascii_case("connection")
    };
    let headers = parsed.headers.iter().filter(|header| !is_redundant(header));
    if let Some(mut request) = request.take_if(|_| !status.is_informational()) {
        std::mem::swap(request.headers_mut(), response.headers_mut());
        response.headers_mut().clear();
    }
    response.headers_mut().reserve(parsed.headers.len());
    append_parsed(response.headers_mut(), headers).ok_or_else(invalid)?;
    if parsed.reason != status.canonical_reason()
        && let Ok(reason) = ReasonPhrase::try_from(parsed.reason.unwrap_or_default().as_bytes())
    {
        response.extensions_mut().insert(reason);
    }
    Ok(Some((response, length)))
}

/// Copies parsed headers. Returns `None` if one is invalid.
pub(super) fn append_parsed<'a>(
    headers: &mut HeaderMap,
    parsed: impl Iterator<Item = &'a httparse::Header<'a>>,
) -> Option<()> {
    for header in parsed {
        let name = HeaderName::from_bytes(header.name.as_bytes()).ok()?;
        headers.append(name, HeaderValue::from_bytes(header.value).ok()?);
    }
    Some(())
}

/// Returns the value of `Content-Length`, which may be repeated (RFC 9110, section 8.6).
fn content_length(headers: &HeaderMap) -> Result<Option<u64>, UpstreamError> {
    let mut length = None;
    for value in headers.get_all(CONTENT_LENGTH) {
        for digits in value.as_bytes().split(|&byte| byte == b',') {
            let number = parse_number(digits.trim_ascii());
            if number.is_none() || length.is_some_and(|length| Some(length) != number) {
                return Err(UpstreamError::Protocol("its response has an invalid Content-Length"));
            }
            length = number;
        }
    }
    Ok(length)
}

/// Whether these bytes contain an empty line that follows another line.
pub(super) fn has_empty_line(bytes: &[u8]) -> bool {
    memchr::memchr_iter(b'\n', bytes)
        .any(|end| matches!(bytes[end + 1..], [b'\n', ..] | [b'\r', b'\n', ..]))
}
