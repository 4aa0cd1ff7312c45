//! The HTTP request and response types shared by the three APIs.

use bytes::Bytes;
use hsm_kms_records::Uuid;
use http::header::{CACHE_CONTROL, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderValue, StatusCode};
use http_body_util::Full;
use serde_json::Value;

pub(crate) type Response = http::Response<Full<Bytes>>;

pub(crate) struct Request {
    pub(crate) id: Uuid,
    pub(crate) head: Parts,
}

impl Request {
    /// Returns the value of a header that occurs exactly once.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let mut values = self.head.headers.get_all(name).iter();
        let first = values.next().filter(|_| values.next().is_none())?;
        str::from_utf8(first.as_bytes()).ok()
    }
}

pub(crate) fn respond(status: StatusCode, content_type: &'static str, body: Bytes) -> Response {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    // A reverse proxy must not compress plaintext: the compressed length would leak information.
    let caching = HeaderValue::from_static("no-store, no-transform");
    response.headers_mut().insert(CACHE_CONTROL, caching);
    response
}

pub(crate) fn json_bytes(value: &Value) -> Bytes {
    serde_json::to_vec(value).unwrap_or_default().into()
}
