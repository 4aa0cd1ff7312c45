//! Responses whose status rules out content (RFC 9110, sections 6.4.1, 8.6 and 15.3.6).
//!
//! Some servers send a length or a body with them anyway. HTTP/1 clients tolerate that, but HTTP/2
//! and HTTP/3 clients treat the response as malformed.

use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http::{HeaderValue, Response};

use super::response_body::Source;

/// Removes the body and its length if the status allows no content.
pub(super) fn enforce(response: &mut Response<Source>) {
    match response.status().as_u16() {
        100..200 | 204 | 304 => drop(response.headers_mut().remove(CONTENT_LENGTH)),
        // In HTTP/1, this status does not imply the length.
        205 => drop(response.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from_static("0"))),
        _ => return,
    }
    *response.body_mut() = Source::local(Bytes::new());
}
