//! Receives a request's whole body before the upstream is contacted.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http::header::{CONTENT_LENGTH, EXPECT, TRAILER};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, SizeHint};

use crate::forward::Client;
use crate::http::body::{BodyError, ClientBody, RequestBody, StoredBody};
use crate::http::headers::RequestHead;
use crate::http::respond::ForwardError;
use crate::spool::{Spool, SpoolFull};
use crate::uploads::send_limit;
use crate::upstream::ServerGroup;

/// A body that was received in full.
struct BufferedBody {
    spool: Spool,
    /// The bytes that follow the spool's file.
    tail: Option<Bytes>,
    length: u64,
    remaining: u64,
}

/// Whether a request may be buffered. gRPC calls are not buffered, because they may wait for a
/// response before they end their body. This exception applies only to upstreams that may use
/// HTTP/2, so a client can't bypass buffering for an HTTP/1 upstream by sending gRPC's
/// `Content-Type`.
pub(in crate::forward) fn is_allowed(headers: &HeaderMap, upstream: &ServerGroup) -> bool {
    !(super::is_grpc(headers) && upstream.may_use_http2())
}

/// Receives `body`, and returns a replacement of known length. Changes `head` to match it.
/// `limit` is `body-bytes`, or `u64::MAX` if that is not set. Trailers are dropped.
pub(in crate::forward) async fn buffer(
    client: &Client,
    head: &mut RequestHead,
    body: ClientBody,
    stall: Duration,
    limit: u64,
) -> Result<ClientBody, ForwardError> {
    let storage = &client.forwarder.request_spools;
    let default_limit = client.forwarder.limits.buffer_body_bytes as u64;
    let max = if limit == u64::MAX { default_limit } else { limit }.min(storage.max_len());
    let too_large =
        || if max == limit { ForwardError::BodyTooLarge } else { ForwardError::TooLargeToBuffer };
    if body.size_hint().lower() > max {
        return Err(too_large());
    }
    // The first poll of the body sends `100 Continue`.
    let (mut body, progress) = RequestBody::streaming(body, stall, max, None);
    let mut spool = Spool::new(storage, max);
    let mut length = 0;
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| match progress.failure() {
            Some(ForwardError::BodyTooLarge) => too_large(),
            failure => failure.unwrap_or(ForwardError::ClientGone),
        })?;
        let Some(data) = frame.data_ref() else { continue };
        length += data.len() as u64;
        spool.push(data).map_err(|SpoolFull| ForwardError::BufferFull)?;
        poll_fn(|cx| spool.poll_flush(cx)).await.map_err(|_| ForwardError::BufferFull)?;
    }
    head.remove(&EXPECT);
    head.remove(&TRAILER);
    head.set(CONTENT_LENGTH, length.into());
    let tail = spool.take_tail();
    Ok(ClientBody::from_buffer(BufferedBody { spool, tail, length, remaining: length }))
}

/// Receives a body that is not forwarded, so that its framing and its length are checked.
pub(in crate::forward) async fn discard(
    body: ClientBody,
    stall: Duration,
    limit: u64,
) -> Result<(), ForwardError> {
    let (mut body, progress) = RequestBody::streaming(body, stall, limit, None);
    while let Some(frame) = body.frame().await {
        frame.map_err(|_| progress.failure().unwrap_or(ForwardError::ClientGone))?;
    }
    Ok(())
}

impl StoredBody for BufferedBody {
    fn rewind(&mut self) {
        self.spool.rewind_file();
        self.remaining = self.length;
    }
}

impl Body for BufferedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let chunk = ready!(self.spool.poll_pop(cx, send_limit())).map_err(BodyError::File)?;
        let chunk = chunk.or_else(|| self.tail.clone().filter(|_| self.remaining > 0));
        self.remaining -= chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
        Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining)
    }
}
