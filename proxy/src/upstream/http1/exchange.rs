//! A direct exchange, without the body of its response.

use std::cell::Cell;
use std::mem::{self, MaybeUninit};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use http::{HeaderMap, Request};
use tokio::io::{AsyncRead, ReadBuf};

use super::head::{self, Head, HeadReader};
use super::upload::{BrokenBody, Upload};
use crate::http::body::RequestBody;
use crate::http::headers::ForwardedHeaders;
use crate::http::upstream_error::UpstreamError;
use crate::pace::MIN_CHUNK;
use crate::upstream::no_response::NoResponse;
use crate::upstream::stream::{Resettable, Stream};

thread_local! {
    /// The buffer of the last request head that was sent. Unlike a new one, it is in the cache.
    static SPARE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The state of a connection's current direct exchange.
#[derive(Default)]
pub(super) struct Exchange {
    /// The request, until the response begins. That of a long upload is dropped earlier.
    request: Option<Box<Request<RequestBody>>>,
    forwarded: Option<Rc<ForwardedHeaders>>,
    is_queued: bool,
    has_body: bool,
    /// Whether the request has `Connection: close`.
    closes: bool,
    upload: Option<Upload>,
    write_error: Option<std::io::Error>,
    /// Set from the first write until the head of the response is complete.
    reader: Option<HeadReader>,
    /// The Early Hints that the request's task has yet to take. It takes them before the response.
    pub(super) hints: Vec<HeaderMap>,
}

impl Exchange {
    pub(super) fn queue(
        &mut self,
        request: Box<Request<RequestBody>>,
        forwarded: Option<Rc<ForwardedHeaders>>,
    ) {
        self.forwarded = forwarded;
        self.has_body = !request.body().is_empty();
        self.request = Some(request);
        self.is_queued = true;
    }

    /// Whether a request waits for its first write.
    pub(super) fn is_queued(&self) -> bool {
        self.is_queued
    }

    pub(super) fn is_uploading(&self) -> bool {
        self.upload.is_some()
    }

    /// Whether the request leaves the connection usable.
    pub(super) fn allows_reuse(&self) -> bool {
        !self.closes && self.write_error.is_none()
    }

    /// Writes the request and reads the head of its response. Returns the head once, with the bytes
    /// that follow it. The upload may continue, and fail, after that.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut Resettable,
    ) -> Poll<Result<(Head, BytesMut), UpstreamError>> {
        if self.is_queued {
            self.start(cx, stream)?;
        } else {
            self.write(cx, stream.inner(), &[])?;
        }
        let Some(reader) = &mut self.reader else { return Poll::Pending };
        loop {
            // A buffer on the stack is in the processor's cache, unlike one for each connection.
            let mut space = [MaybeUninit::uninit(); MIN_CHUNK];
            let mut read = ReadBuf::uninit(&mut space);
            let polled = Pin::new(stream.inner()).poll_read(cx, &mut read);
            if read.filled().is_empty() {
                if let Some(error) =
                    self.write_error.as_mut().filter(|_| polled.is_ready() || !self.has_body)
                {
                    return Poll::Ready(Err(mem::replace(error, error.kind().into()).into()));
                }
                ready!(polled)?;
                return Poll::Ready(Err(UpstreamError::Closed));
            }
            if let Some(head) = reader.push(read.filled(), &mut self.request, &mut self.hints)? {
                self.reader = None;
                return Poll::Ready(Ok(head));
            }
        }
    }

    /// Ends the exchange after an error, and returns the request if it may be sent again.
    #[cold]
    pub(super) fn abort(&mut self, error: UpstreamError) -> NoResponse {
        let Self { request, is_queued, has_body, write_error, reader, .. } = mem::take(self);
        let has_partial_head = reader.is_some_and(|reader| reader.has_begun());
        let is_truncated = write_error.is_some()
            && !has_partial_head
            && !matches!(error, UpstreamError::Protocol(_));
        let failure = match request.filter(|_| is_queued || !has_body) {
            Some(request) if is_queued || is_truncated => NoResponse::unsent(error, request),
            Some(request) => NoResponse::sent(error, request),
            None => error.into(),
        };
        NoResponse { has_partial_head, ..failure }
    }

    fn start(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut Resettable,
    ) -> Result<(), UpstreamError> {
        let Some(request) = &mut self.request else { return Ok(()) };
        if self.has_body || !request.method().is_idempotent() {
            stream.check_open()?;
        }
        self.is_queued = false;
        self.reader = Some(HeadReader::new(request.method()));
        self.upload = Some(Upload::new(mem::replace(request.body_mut(), RequestBody::empty())));
        let mut head = SPARE_BUFFER.take();
        head.clear();
        let forwarded = self.forwarded.take();
        self.closes = head::encode(
            request,
            forwarded.as_deref().map_or(&[], ForwardedHeaders::lines),
            &mut head,
        );
        let written = self.write(cx, stream.inner(), &head);
        SPARE_BUFFER.set(head);
        if self.has_body && self.is_uploading() {
            self.request = None;
        }
        written
    }

    fn write(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut Stream,
        head: &[u8],
    ) -> Result<(), UpstreamError> {
        let Some(upload) = &mut self.upload else { return Ok(()) };
        if let Poll::Ready(written) = upload.poll_write(cx, stream, head, &mut self.write_error) {
            self.upload = None;
            // The body's `Progress` has the cause.
            written.map_err(|BrokenBody| UpstreamError::Closed)?;
        }
        Ok(())
    }
}
