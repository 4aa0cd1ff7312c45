//! What requests have in common that are streams of a connection, among others.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::SystemTime;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, DATE, Entry};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use hyper::body::Body;
use tokio::sync::oneshot;

use super::response_body::ResponseBody;
use crate::http::body::{BodyError, ClientBody};
use crate::http::headers;

/// Tells when a client that waits for `100 Continue` is to get it.
#[derive(Default)]
pub(super) struct Continue(Option<oneshot::Receiver<()>>);

impl Continue {
    /// Returns the body of a request with these header fields, and what tells when it is wanted.
    pub(super) fn before(
        body: impl Body<Data = Bytes, Error = BodyError> + 'static,
        fields: &HeaderMap,
    ) -> (ClientBody, Self) {
        let (wanted, told) = headers::expects_continue(fields).then(oneshot::channel).unzip();
        (ClientBody::of_stream(body, wanted), Self(told))
    }

    /// Ready with the interim response, once at most.
    pub(super) fn poll_due(&mut self, cx: &mut Context<'_>) -> Poll<Response<()>> {
        let Some(told) = &mut self.0 else { return Poll::Pending };
        let is_wanted = std::task::ready!(Pin::new(told).poll(cx)).is_ok();
        self.0 = None;
        if !is_wanted {
            return Poll::Pending;
        }
        let mut response = Response::new(());
        *response.status_mut() = StatusCode::CONTINUE;
        Poll::Ready(response)
    }
}

/// The length that a request announces for its body.
pub(super) fn announced_length(fields: &HeaderMap) -> Option<u64> {
    fields.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// Returns the head of a response as it is sent, and its body if it has one. `is_head` is whether
/// the request's method was HEAD.
pub(super) fn split(
    response: Response<ResponseBody>,
    is_head: bool,
) -> (Response<()>, Option<ResponseBody>) {
    let (mut head, body) = response.into_parts();
    headers::remove_connection_fields(&mut head.headers);
    if let Entry::Vacant(date) = head.headers.entry(DATE)
        && let Ok(now) = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now()))
    {
        date.insert(now);
    }
    let body = Some(body).filter(|body| !body.is_end_stream());
    if let Some(length) = body.as_ref().and_then(|body| body.size_hint().exact()) {
        head.headers.entry(CONTENT_LENGTH).or_insert_with(|| length.into());
    }
    (Response::from_parts(head, ()), body.filter(|_| !is_head))
}
