//! Request and response handling shared by HTTP/2 and HTTP/3 streams.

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

/// Signals when `100 Continue` should be sent to a client that expects it.
#[derive(Default)]
pub(super) struct Continue(Option<oneshot::Receiver<()>>);

impl Continue {
    /// Wraps the body of a request with these headers. If the request expects `100 Continue`, the
    /// signal fires when the body is first polled.
    pub(super) fn wrap(
        body: impl Body<Data = Bytes, Error = BodyError> + 'static,
        headers: &HeaderMap,
    ) -> (ClientBody, Self) {
        let (sender, receiver) = headers::expects_continue(headers).then(oneshot::channel).unzip();
        (ClientBody::from_stream(body, sender), Self(receiver))
    }

    /// Yields the interim response when it is due, at most once.
    pub(super) fn poll_due(&mut self, cx: &mut Context<'_>) -> Poll<Response<()>> {
        let Some(receiver) = &mut self.0 else { return Poll::Pending };
        let is_wanted = std::task::ready!(Pin::new(receiver).poll(cx)).is_ok();
        self.0 = None;
        if !is_wanted {
            return Poll::Pending;
        }
        let mut response = Response::new(());
        *response.status_mut() = StatusCode::CONTINUE;
        Poll::Ready(response)
    }
}

/// Returns the request's `Content-Length`.
pub(super) fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// Splits a response into its final head and its body, if it has one. `is_head` is whether the
/// request method was HEAD.
pub(super) fn split(
    response: Response<ResponseBody>,
    is_head: bool,
) -> (Response<()>, Option<ResponseBody>) {
    let (mut head, body) = response.into_parts();
    headers::remove_connection_headers(&mut head.headers);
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
