//! Rewrites the headers of forwarded messages (RFC 9110, section 7.6).
//!
//! Hop-by-hop headers are removed. `Forwarded`, `X-Forwarded-*` and `X-Real-IP` are replaced with
//! the proxy's own values: a peer's claims about the client address are trusted only if the peer is
//! a configured load balancer. [Loops](loops) are detected without `Via`, because some upstreams
//! (nginx) don't compress responses to requests that have it.

mod forgery;
mod forwarding;
mod identity;
mod load_balancers;
pub(crate) mod loops;
mod request_head;
#[cfg(test)]
mod tests;

use http::header::{
    CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, EXPECT, Entry, HOST, HeaderName, HeaderValue,
    TE, TRANSFER_ENCODING, UPGRADE,
};
use http::{HeaderMap, StatusCode};

use crate::header_name::FoldedName;
use crate::http::respond::ForwardError;

pub(crate) use forgery::{ClaimedAddresses, ForgeryFilter};
pub(crate) use forwarding::{ForwardedHeaders, Forwarding};
pub(crate) use identity::IdentityHeaders;
pub(crate) use load_balancers::LoadBalancers;
pub(crate) use request_head::RequestHead;

pub(crate) const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub(crate) const X_FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");

/// The maximum length of a request's `Connection` headers in bytes.
const MAX_CONNECTION_LEN: usize = 512;

/// The number of elements of a list header that are read, including empty ones.
const MAX_TOKENS: usize = 1024;

const CHUNKED: HeaderValue = HeaderValue::from_static("chunked");
pub(crate) const WEBSOCKET: HeaderValue = HeaderValue::from_static("websocket");

/// How a request's body is framed on the way upstream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Framing {
    /// `Content-Length` as the client sent it, or no body with a method that expects none.
    AsSent,
    /// No body with a method that expects one (RFC 9110, section 8.6).
    Empty,
    /// A body of unknown length.
    Chunked,
}

/// The result of the one scan of a request's header names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Names {
    /// Only `Connection` and `Content-Length` have a meaning for the proxy, if they are present.
    Ordinary,
    Any,
}

/// Like `contains_key`, and cheaper for a constant standard name.
#[inline(always)]
#[expect(clippy::needless_pass_by_value, reason = "a constant is then compared as one")]
pub(crate) fn has(headers: &HeaderMap, name: HeaderName) -> bool {
    headers.keys().any(|other| *other == name)
}

/// Appends a header to an HTTP/1 head. The types of the `http` crate can't contain line breaks.
#[inline]
pub(crate) fn append_line(head: &mut Vec<u8>, name: &HeaderName, value: &HeaderValue) {
    head.extend_from_slice(name.as_str().as_bytes());
    head.extend_from_slice(b": ");
    head.extend_from_slice(value.as_bytes());
    head.extend_from_slice(b"\r\n");
}

/// Applies [`check_framing`] and [`check_connection`]. Most HTTP/2 requests have none of their
/// headers, and one scan costs less than three lookups.
pub(crate) fn check_request(headers: &HeaderMap) -> Result<(), ForwardError> {
    for name in headers.keys() {
        if name == CONNECTION {
            check_connection(headers)?;
        } else if name == CONTENT_LENGTH || name == TRANSFER_ENCODING {
            check_framing(headers)?;
        }
    }
    Ok(())
}

/// Rejects requests whose framing another server could interpret differently (RFC 9112, section
/// 6.3; RFC 9113, section 8.2.2).
///
/// For HTTP/1, hyper and the connection's inspector reject such requests earlier; this check is
/// defence in depth.
fn check_framing(headers: &HeaderMap) -> Result<(), ForwardError> {
    let mut lengths = headers.get_all(CONTENT_LENGTH).iter();
    let length = lengths.next();
    if lengths.next().is_some() {
        return Err(ForwardError::BadRequest("more than one Content-Length header"));
    }
    if length.is_some_and(|length| !is_number(length)) {
        return Err(ForwardError::BadRequest("Content-Length is not a number"));
    }
    let mut codings = headers.get_all(TRANSFER_ENCODING).iter();
    match (codings.next(), codings.next(), length) {
        (None, _, _) => Ok(()),
        (Some(coding), None, None) if coding.as_bytes().eq_ignore_ascii_case(b"chunked") => Ok(()),
        (Some(_), None, Some(_)) => {
            Err(ForwardError::BadRequest("both Content-Length and Transfer-Encoding"))
        }
        _ => Err(ForwardError::BadRequest("Transfer-Encoding is not chunked")),
    }
}

/// Rejects a `Connection` header so long that removing the headers it lists would be costly.
fn check_connection(headers: &HeaderMap) -> Result<(), ForwardError> {
    if headers.get_all(CONNECTION).iter().map(HeaderValue::len).sum::<usize>() > MAX_CONNECTION_LEN
    {
        return Err(ForwardError::BadRequest("Connection is longer than 512 bytes"));
    }
    Ok(())
}

/// Prepares a request's headers for the upstream, except for its [`ForwardedHeaders`].
fn prepare_request(headers: &mut HeaderMap, names: Names, framing: Framing, websocket: bool) {
    let mut trailers = false;
    if names != Names::Ordinary || !remove_keep_alive(headers) {
        trailers = accepts_trailers(headers);
        remove_where(headers, |name| is_reserved(FoldedName::new(name)) && name != CONTENT_LENGTH);
    }
    match framing {
        Framing::AsSent => {}
        Framing::Empty => drop(headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"))),
        Framing::Chunked => drop(headers.insert(TRANSFER_ENCODING, CHUNKED)),
    }
    if websocket {
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(UPGRADE, WEBSOCKET);
    } else if trailers {
        headers.insert(CONNECTION, HeaderValue::from_static("te"));
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    join_cookies(headers);
}

/// Removes `Connection` if it names no other header. Returns whether the request now has none.
fn remove_keep_alive(headers: &mut HeaderMap) -> bool {
    if has(headers, CONNECTION)
        && let Entry::Occupied(entry) = headers.entry(CONNECTION)
    {
        if entry.iter().any(|value| value != "keep-alive") {
            return false;
        }
        entry.remove();
    }
    true
}

/// Prepares trailers for forwarding. Some recipients treat trailers as headers, so trailers that
/// frame, route, authenticate or describe the message are removed (RFC 9110, section 6.5.1).
pub(crate) fn prepare_trailers(trailers: &mut HeaderMap) {
    const NOT_IN_TRAILERS: [&str; 10] = [
        "authorization",
        "cache-control",
        "content-encoding",
        "content-range",
        "content-type",
        "cookie",
        "expect",
        "host",
        "range",
        "trailer",
    ];
    remove_where(trailers, |name| {
        let name = FoldedName::new(name);
        is_reserved(name) || name.is_any(&NOT_IN_TRAILERS)
    });
    trim_values(trailers);
}

/// Prepares an upstream's response headers for the client.
///
/// Returns the body length if hyper does not know it. This happens with the obsolete transfer
/// coding `identity`, which means no encoding. hyper treats it as an unknown coding and reads the
/// body until the connection closes.
///
/// # Errors
///
/// [`ForwardError::UpstreamProtocol`] if the body has a transfer coding that this proxy can't
/// decode.
pub(crate) fn prepare_response(
    headers: &mut HeaderMap,
    length: Option<u64>,
    status: StatusCode,
) -> Result<Option<u64>, ForwardError> {
    let mut identity_length = None;
    if has(headers, TRANSFER_ENCODING)
        && let Some(coding) = headers.get(TRANSFER_ENCODING)
    {
        let is_only = headers.get_all(TRANSFER_ENCODING).iter().nth(1).is_none();
        let is = |name: &[u8]| is_only && coding.as_bytes().eq_ignore_ascii_case(name);
        if is(b"identity") {
            let mut lengths = headers.get_all(CONTENT_LENGTH).iter();
            identity_length = lengths
                .next()
                .filter(|single| length.is_none() && lengths.next().is_none() && is_number(single))
                .and_then(|length| length.to_str().ok()?.parse().ok());
        } else if length == Some(0) || is(b"chunked") {
            // A response without a body, as to a HEAD request, may name any coding.
            // `Transfer-Encoding` overrides `Content-Length` (RFC 9112, section 6.3). A
            // contradicting length must not reach the client.
            headers.remove(CONTENT_LENGTH);
        } else {
            return Err(ForwardError::UpstreamProtocol(
                "its response has an unknown transfer coding",
            ));
        }
    }
    let mut lengths = headers.get_all(CONTENT_LENGTH).iter();
    if lengths.next().is_some_and(|first| !is_number(first) || lengths.next().is_some()) {
        // The body's own length would be wrong in a response to HEAD, and in a 304.
        match length.and(repeated_length(headers)) {
            Some(length) => drop(headers.insert(CONTENT_LENGTH, HeaderValue::from(length))),
            None => drop(headers.remove(CONTENT_LENGTH)),
        }
    }
    let upgrade = match status {
        StatusCode::SWITCHING_PROTOCOLS => Some(WEBSOCKET),
        // This status must name the protocols (RFC 9110, section 15.5.22).
        StatusCode::UPGRADE_REQUIRED if headers.contains_key(UPGRADE) => {
            HeaderValue::try_from(joined(headers, &UPGRADE)).ok()
        }
        _ => None,
    };
    remove_where(headers, |name| !is_common(name) && is_hop_by_hop(FoldedName::new(name)));
    if let Some(protocols) = upgrade {
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(UPGRADE, protocols);
    }
    Ok(identity_length)
}

/// Returns the value of a `Content-Length` list with equal members (RFC 9110, section 8.6).
fn repeated_length(headers: &HeaderMap) -> Option<u64> {
    let values = headers.get_all(CONTENT_LENGTH).iter();
    let members = values.flat_map(|value| value.to_str().unwrap_or_default().split(','));
    let mut lengths = members.map(|member| member.trim().parse().ok());
    let first = lengths.next()?;
    first.filter(|_| lengths.all(|length| length == first))
}

/// Removes the headers that only HTTP/1 may have (RFC 9113, section 8.2.2).
pub(crate) fn remove_connection_headers(headers: &mut HeaderMap) {
    remove_where(headers, |name| !is_common(name) && is_connection_specific(name));
}

/// Whether this is a connection-specific header, which only HTTP/1 allows. Callers must handle the
/// exception for `TE: trailers`.
pub(crate) fn is_connection_specific(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "connection" | "keep-alive" | "proxy-connection" | "te" | "transfer-encoding" | "upgrade"
    )
}

/// Returns the value of `Content-Length`.
pub(crate) fn content_length(headers: &HeaderMap) -> Option<u64> {
    parse_number(headers.get(CONTENT_LENGTH)?.as_bytes())
}

/// Copies each value into its own allocation before it is sent over HTTP/2.
///
/// Each value refers to the buffer that its message was read into, which is 8 KiB or more. The
/// HPACK table retains up to 4 KiB of recently sent headers (RFC 7541, section 2.3.2), and would
/// otherwise keep all their buffers alive.
pub(crate) fn detach(headers: &mut HeaderMap) {
    for value in headers.values_mut() {
        // This can't fail: the bytes come from a valid value.
        let Ok(mut copy) = HeaderValue::from_bytes(value.as_bytes()) else { continue };
        copy.set_sensitive(value.is_sensitive());
        *value = copy;
    }
}

/// Whether the client asks for a WebSocket (RFC 6455). Other protocols are not offered to
/// upstreams: requests over `h2c` would bypass the rules of this proxy.
pub(crate) fn wants_websocket(headers: &HeaderMap) -> bool {
    headers
        .get(UPGRADE)
        .is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
        && tokens(headers, CONNECTION).any(|token| token.eq_ignore_ascii_case("upgrade"))
}

/// Returns the protocol that the client wants to switch to (RFC 9110, section 7.8). `None` if it
/// names several.
pub(crate) fn requested_protocol(headers: &HeaderMap) -> Option<&HeaderValue> {
    let mut protocols = headers.get_all(UPGRADE).iter();
    let protocol = protocols.next().filter(|_| protocols.next().is_none())?;
    tokens(headers, CONNECTION)
        .any(|token| token.eq_ignore_ascii_case("upgrade"))
        .then_some(protocol)
}

/// Whether an upstream has switched to this protocol.
pub(crate) fn has_switched_to(headers: &HeaderMap, protocol: &HeaderValue) -> bool {
    headers
        .get(UPGRADE)
        .is_some_and(|chosen| chosen.as_bytes().eq_ignore_ascii_case(protocol.as_bytes()))
}

/// Whether the client waits for `100 Continue` before it sends its body (RFC 9110, section 10.1.1).
pub(crate) fn expects_continue(headers: &HeaderMap) -> bool {
    headers
        .get(EXPECT)
        .is_some_and(|expected| expected.as_bytes().eq_ignore_ascii_case(b"100-continue"))
}

/// Whether this is a gRPC message. gRPC-Web is different: it has its trailers in the body.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    kind.strip_prefix(b"application/grpc").is_some_and(|rest| !rest.starts_with(b"-"))
}

/// Whether two header names are the same to some upstreams; see [`FoldedName`].
pub(crate) fn is_same_name(one: &HeaderName, other: &HeaderName) -> bool {
    FoldedName::new(one) == FoldedName::new(other)
}

/// Removes a header in [every spelling](is_same_name).
pub(crate) fn remove_all_spellings(headers: &mut HeaderMap, name: &HeaderName) {
    let name = FoldedName::new(name);
    remove_matching(headers, |other| FoldedName::new(other) == name);
}

/// Joins all values of a header (RFC 9110, section 5.3).
pub(crate) fn joined(headers: &HeaderMap, name: &HeaderName) -> Vec<u8> {
    let values: Vec<&[u8]> = headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
    values.join(if name == COOKIE { &b"; "[..] } else { b", " })
}

/// Whether a message has `Connection: close`.
pub(crate) fn closes_connection(headers: &HeaderMap) -> bool {
    has(headers, CONNECTION)
        && tokens(headers, CONNECTION).any(|token| token.eq_ignore_ascii_case("close"))
}

/// Whether there are more than `max` headers. Cookies count as one, because HTTP/2 and HTTP/3
/// clients send each in a header of its own.
pub(crate) fn exceeds_count(headers: &HeaderMap, max: usize) -> bool {
    headers.len() > max && headers.len() - headers.get_all(COOKIE).iter().skip(1).count() > max
}

/// Removes white space around values. HTTP/1 parsers do the same, and HTTP/2 and HTTP/3 don't allow
/// it (RFC 9113, section 8.2.1).
pub(crate) fn trim_values(headers: &mut HeaderMap) {
    for value in headers.values_mut() {
        // A value has no other control characters than tabs.
        if let [0..=b' ', ..] | [.., 0..=b' '] = value.as_bytes()
            && let Ok(mut trimmed) = HeaderValue::from_bytes(value.as_bytes().trim_ascii())
        {
            trimmed.set_sensitive(value.is_sensitive());
            *value = trimmed;
        }
    }
}

fn accepts_trailers(headers: &HeaderMap) -> bool {
    headers.contains_key(TE)
        && tokens(headers, TE).any(|token| token.eq_ignore_ascii_case("trailers"))
}

fn remove_matching(headers: &mut HeaderMap, is_removed: impl Fn(&HeaderName) -> bool) {
    if !headers.keys().any(&is_removed) {
        return;
    }
    let removed: Vec<_> = headers.keys().filter(|name| is_removed(name)).cloned().collect();
    for name in removed {
        headers.remove(name);
    }
}

/// Removes the headers for which `is_removed` returns true, and those that `Connection` names.
/// `is_removed` must return true for `Connection`.
fn remove_where(headers: &mut HeaderMap, is_removed: impl Fn(&HeaderName) -> bool) {
    if !headers.keys().any(&is_removed) {
        return;
    }
    let mut removed: Vec<HeaderName> =
        headers.keys().filter(|name| is_removed(name)).cloned().collect();
    if removed.contains(&CONNECTION) {
        // A client must not remove the headers that frame or route the message.
        removed.extend(
            tokens(headers, CONNECTION)
                // The usual token names a header that all callers remove anyway.
                .filter(|token| !token.eq_ignore_ascii_case("keep-alive"))
                .filter_map(|token| HeaderName::from_bytes(token.as_bytes()).ok())
                .filter(|name| *name != HOST && *name != CONTENT_LENGTH),
        );
    }
    for name in removed {
        headers.remove(name);
    }
}

/// Whether this is one of the most frequent headers, none of which is [reserved](is_reserved).
/// Standard names are compared as numbers.
#[inline]
fn is_common(name: &HeaderName) -> bool {
    use http::header as h;

    matches!(
        *name,
        h::ACCEPT
            | h::ACCEPT_ENCODING
            | h::ACCEPT_LANGUAGE
            | h::ACCEPT_RANGES
            | h::CACHE_CONTROL
            | CONTENT_TYPE
            | COOKIE
            | h::DATE
            | h::ETAG
            | HOST
            | h::LAST_MODIFIED
            | h::ORIGIN
            | h::REFERER
            | h::REFERRER_POLICY
            | h::SERVER
            | h::STRICT_TRANSPORT_SECURITY
            | h::UPGRADE_INSECURE_REQUESTS
            | h::USER_AGENT
            | h::VARY
            | h::X_CONTENT_TYPE_OPTIONS
            | h::X_FRAME_OPTIONS
    )
}

#[inline]
fn is_hop_by_hop(name: FoldedName<'_>) -> bool {
    name.is_any(&[
        "connection",
        "http2-settings",
        "keep-alive",
        "proxy-authenticate",
        "proxy-authentication-info",
        "proxy-authorization",
        "proxy-connection",
        "te",
        "transfer-encoding",
        "upgrade",
    ])
}

/// Whether an upstream must get this header only from the proxy. CGI turns `Proxy` into the
/// variable `HTTP_PROXY` (CVE-2016-5385).
#[inline]
fn is_reserved(name: FoldedName<'_>) -> bool {
    is_hop_by_hop(name)
        || name.is_any(&["content-length", "proxy"])
        || name.is_forwarding_header()
        || name.is_certificate_header()
}

/// Joins the cookies, which HTTP/2 may split over several headers, to the single header of HTTP/1.1
/// (RFC 9113, section 8.2.3).
fn join_cookies(headers: &mut HeaderMap) {
    let has_repeated_names = headers.len() > headers.keys_len();
    if !has_repeated_names || headers.get_all(COOKIE).iter().nth(1).is_none() {
        return;
    }
    let mut joined = Vec::new();
    for cookie in headers.get_all(COOKIE) {
        if !joined.is_empty() {
            joined.extend_from_slice(b"; ");
        }
        joined.extend_from_slice(cookie.as_bytes());
    }
    // This can't fail: the parts were valid header values.
    if let Ok(joined) = HeaderValue::from_maybe_shared(bytes::Bytes::from(joined)) {
        headers.insert(COOKIE, joined);
    }
}

/// Returns the elements of a list header (RFC 9110, section 5.6.1), up to [`MAX_TOKENS`].
pub(crate) fn tokens(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    headers
        .get_all(name)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .take(MAX_TOKENS)
        .map(str::trim)
        .filter(|token| !token.is_empty())
}

fn is_number(value: &HeaderValue) -> bool {
    parse_number(value.as_bytes()).is_some()
}

/// Parses decimal digits. A server that lets a larger number overflow could confuse a body with the
/// next request.
pub(crate) fn parse_number(digits: &[u8]) -> Option<u64> {
    let append = |number: u64, &digit| {
        number.checked_mul(10)?.checked_add(char::from(digit).to_digit(10)?.into())
    };
    digits.iter().try_fold(0, append).filter(|_| !digits.is_empty())
}
