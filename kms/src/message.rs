//! Requests and responses, as the three APIs see them.

use std::time::Duration;

use bytes::Bytes;
use hsm_kms_records::Uuid;
use http::request::Parts;
use http::{HeaderValue, StatusCode, header};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use serde_json::Value;

use crate::error::{Kind, Result};

/// Longest body of a request to the KMS and XKS APIs. It is read before its signature is checked.
pub(crate) const MAX_SIGNED_BODY: usize = 256 * 1024;

const BODY_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) type Response = http::Response<Full<Bytes>>;

pub(crate) struct Request {
    pub(crate) id: Uuid,
    pub(crate) head: Parts,
}

impl Request {
    /// The text of a header field that is there exactly once.
    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        let mut values = self.head.headers.get_all(name).iter();
        let first = values.next().filter(|_| values.next().is_none())?;
        str::from_utf8(first.as_bytes()).ok()
    }
}

pub(crate) async fn read_body(body: Incoming, limit: usize) -> Result<Bytes> {
    match tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, limit).collect()).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            Err(Kind::TooLarge.because(format!("A request's body has at most {limit} bytes.")))
        }
        _ => Err(Kind::Invalid.because("The body of the request did not arrive whole.")),
    }
}

pub(crate) fn respond(status: StatusCode, content_type: &'static str, body: Bytes) -> Response {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    // A proxy in front must not compress plaintext: its length would tell about its content.
    let caching = HeaderValue::from_static("no-store, no-transform");
    response.headers_mut().insert(header::CACHE_CONTROL, caching);
    response
}

pub(crate) fn json_bytes(value: &Value) -> Bytes {
    serde_json::to_vec(value).unwrap_or_default().into()
}
