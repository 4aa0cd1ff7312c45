//! Buffers bodies, so that slow clients don't occupy an upstream.

pub(super) mod request;
pub(super) mod response;

use http::HeaderMap;
use http::header::CONTENT_TYPE;

/// Whether the message's `Content-Type` starts with `prefix`.
fn has_content_type(headers: &HeaderMap, prefix: &str) -> bool {
    let start = headers.get(CONTENT_TYPE).and_then(|value| value.as_bytes().get(..prefix.len()));
    start.is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}

fn is_grpc(headers: &HeaderMap) -> bool {
    has_content_type(headers, "application/grpc")
}
