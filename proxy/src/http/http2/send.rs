//! Writes a body to an HTTP/2 stream.

use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::{Reason, SendStream};
use hyper::body::{Body, Frame};

use crate::http::body::BodyError;
use crate::http::headers;

/// A body and the stream that it is written to.
pub(crate) struct BodyWriter<B> {
    body: B,
    stream: SendStream<Bytes>,
    /// A chunk that is waiting for flow control capacity.
    next: Option<Bytes>,
}

impl<B: Body<Data = Bytes, Error = BodyError> + Unpin> BodyWriter<B> {
    pub(crate) fn new(body: B, stream: SendStream<Bytes>) -> Self {
        Self { body, stream, next: None }
    }

    pub(crate) fn body(&self) -> &B {
        &self.body
    }

    pub(crate) fn body_mut(&mut self) -> &mut B {
        &mut self.body
    }

    /// Whether a chunk is waiting for flow control capacity.
    pub(crate) fn is_blocked(&self) -> bool {
        self.next.is_some()
    }

    /// Writes the whole body. Calls `on_chunk` for each chunk that h2 accepts.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        mut on_chunk: impl FnMut(&B),
    ) -> Poll<Result<(), h2::Error>> {
        loop {
            if let Some(data) =
                self.next.take_if(|data| data.is_empty() || self.stream.capacity() > 0)
            {
                let is_last = self.body.is_end_stream();
                on_chunk(&self.body);
                self.stream.send_data(data, is_last)?;
                if is_last {
                    return Poll::Ready(Ok(()));
                }
            }
            let progress = match self.next {
                Some(_) => self.poll_window(cx)?.map(|()| false),
                None => self.poll_body(cx)?,
            };
            match progress {
                Poll::Ready(true) => return Poll::Ready(Ok(())),
                Poll::Ready(false) => {}
                Poll::Pending => {
                    return Poll::Ready(Err(ready!(self.stream.poll_reset(cx))?.into()));
                }
            }
        }
    }

    fn poll_window(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        match self.stream.poll_capacity(cx) {
            Poll::Ready(Some(capacity)) => Poll::Ready(capacity.map(drop)),
            Poll::Ready(None) => Poll::Ready(Err(Reason::CANCEL.into())),
            Poll::Pending => Poll::Pending,
        }
    }

    /// Polls the next frame of the body. Returns whether the body is complete.
    fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, h2::Error>> {
        Poll::Ready(match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            None => self.stream.send_data(Bytes::new(), true).map(|()| true),
            Some(Err(error)) => Err(self.reset(reason_of(&error))),
            Some(Ok(frame)) => match frame.into_data().map_err(Frame::into_trailers) {
                Ok(data) => {
                    // Reserve capacity only for data that is available. A reservation for data that
                    // never arrives could starve all other streams.
                    self.stream.reserve_capacity(1);
                    self.next = Some(data);
                    Ok(false)
                }
                Err(Ok(mut trailers)) => {
                    headers::prepare_trailers(&mut trailers);
                    let sent = if trailers.is_empty() {
                        self.stream.send_data(Bytes::new(), true)
                    } else {
                        self.stream.send_trailers(trailers)
                    };
                    sent.map(|()| true)
                }
                Err(Err(_unknown)) => Ok(false),
            },
        })
    }

    pub(crate) fn reset(&mut self, reason: Reason) -> h2::Error {
        self.stream.send_reset(reason);
        reason.into()
    }
}

/// Returns the reason with which the body's sender reset its stream, to pass it on.
fn reason_of(error: &BodyError) -> Reason {
    std::iter::successors(error.source(), |cause| (*cause).source())
        .find_map(|cause| cause.downcast_ref::<h2::Error>()?.reason())
        // Some peers take this for the end of the body.
        .filter(|&reason| reason != Reason::NO_ERROR)
        .unwrap_or(Reason::INTERNAL_ERROR)
}
