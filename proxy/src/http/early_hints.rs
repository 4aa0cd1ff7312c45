//! Selects the part of a `103 Early Hints` response (RFC 8297) that clients get.

use http::header::{CONTENT_SECURITY_POLICY, LINK, REFERRER_POLICY};
use http::{HeaderMap, HeaderValue, StatusCode};

/// The most hints for one request. Some versions of Go's client fail after five interim responses,
/// and one may be `100 Continue`.
pub(crate) const MAX_HINTS: usize = 4;

/// The most bytes of headers in one hint. A larger one could exceed a client's limit, which would
/// fail the whole request.
const MAX_HINT_LEN: usize = 8 * 1024;

/// HPACK and QPACK count this for each header, in addition to its name and value.
const HEADER_OVERHEAD: usize = 32;

/// Returns the headers to forward of an interim response, or `None` if it is no usable hint.
///
/// An oversized hint is dropped whole, because its links must not lose the policies that govern
/// their requests.
pub(crate) fn select(status: StatusCode, headers: &HeaderMap) -> Option<HeaderMap> {
    if status != StatusCode::EARLY_HINTS || !headers.contains_key(LINK) {
        return None;
    }
    let mut hint = HeaderMap::new();
    let mut len = 0;
    for name in [LINK, CONTENT_SECURITY_POLICY, REFERRER_POLICY] {
        for value in headers.get_all(&name) {
            len += name.as_str().len() + value.len() + HEADER_OVERHEAD;
            if len > MAX_HINT_LEN {
                return None;
            }
            // Copied, because the value may keep a whole read buffer alive.
            hint.append(&name, HeaderValue::from_bytes(value.as_bytes().trim_ascii()).ok()?);
        }
    }
    Some(hint)
}
