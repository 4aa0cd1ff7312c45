//! Writes a body to an HTTP/2 stream.

use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::{Reason, SendStream};
use hyper::body::{Body, Frame};

use crate::http::body::BodyError;
use crate::http::headers;
use crate::http::http2_frames::MAX_FRAME_SIZE;

/// Tomcat counts shorter DATA frames as abuse, and may close the connection after two of them.
const MIN_FRAME_LEN: usize = 1024;

/// A body and the stream that it is written to.
pub(crate) struct BodyWriter<B> {
    body: B,
    stream: SendStream<Bytes>,
    /// A chunk that is waiting for flow control capacity.
    next: Option<Bytes>,
    avoids_short_frames: bool,
    has_yielded: bool,
}

impl<B: Body<Data = Bytes, Error = BodyError> + Unpin> BodyWriter<B> {
    pub(crate) fn new(body: B, stream: SendStream<Bytes>) -> Self {
        Self { body, stream, next: None, avoids_short_frames: false, has_yielded: false }
    }

    /// Creates a writer that joins a short chunk to the next one, if that has arrived. Otherwise a
    /// window of 65,535 bytes would leave one byte of every fourth chunk for its own frame.
    pub(crate) fn with_joined_chunks(body: B, stream: SendStream<Bytes>) -> Self {
        Self { avoids_short_frames: true, ..Self::new(body, stream) }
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
            // After a yield, only another poll restarts the body's timers.
            let mut short = self.next.take_if(|_| self.has_yielded);
            while let Some(mut data) =
                self.next.take_if(|data| data.is_empty() || self.stream.capacity() > 0)
            {
                if self.avoids_short_frames {
                    if data.len() < MIN_FRAME_LEN && !self.body.is_end_stream() {
                        // A slice would keep its whole chunk in the backlog.
                        short = Some(Bytes::copy_from_slice(&data));
                        break;
                    }
                    let rest = data.split_off(sendable_len(data.len(), self.stream.capacity()));
                    self.next = Some(rest).filter(|it| !it.is_empty());
                }
                let is_last = self.next.is_none() && self.body.is_end_stream();
                on_chunk(&self.body);
                self.stream.send_data(data, is_last)?;
                if is_last {
                    return Poll::Ready(Ok(()));
                }
            }
            let progress = match self.next {
                Some(_) => self.poll_window(cx)?.map(|()| false),
                None => self.poll_body(cx, short)?,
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

    /// Polls the frame that follows the unsent `short` chunk. Returns whether the body is complete.
    fn poll_body(
        &mut self,
        cx: &mut Context<'_>,
        short: Option<Bytes>,
    ) -> Poll<Result<bool, h2::Error>> {
        let mut polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Some(short) = short {
            self.has_yielded = polled.is_pending() && !self.has_yielded;
            match &polled {
                // hyper reads the next chunk only in its own turn.
                _ if self.has_yielded => {
                    self.next = Some(short);
                    cx.waker().wake_by_ref();
                }
                Poll::Ready(Some(Ok(frame))) if let Some(data) = frame.data_ref() => {
                    polled = Poll::Ready(Some(Ok(Frame::data([&short[..], data].concat().into()))));
                }
                Poll::Ready(None) => {
                    return Poll::Ready(self.stream.send_data(short, true).map(|()| true));
                }
                _ => self.stream.send_data(short, false)?,
            }
        }
        Poll::Ready(match ready!(polled) {
            None => self.stream.send_data(Bytes::new(), true).map(|()| true),
            Some(Err(error)) => Err(self.reset(reason_of(&error))),
            Some(Ok(frame)) => match frame.into_data().map_err(Frame::into_trailers) {
                Ok(data) => {
                    // Reserve capacity only for data that is available. A reservation for data that
                    // never arrives could starve all other streams.
                    self.stream.reserve_capacity(if self.avoids_short_frames {
                        data.len()
                    } else {
                        1
                    });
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

/// Returns how much of a chunk to pass to h2 now, so that h2 splits no short frame off it.
fn sendable_len(len: usize, capacity: usize) -> usize {
    let len = len.min(capacity);
    let is_last_short = (1..MIN_FRAME_LEN).contains(&(len % MAX_FRAME_SIZE as usize));
    if len > MIN_FRAME_LEN && is_last_short { len - MIN_FRAME_LEN } else { len }
}

/// Returns the reason with which the body's sender reset its stream, to pass it on.
fn reason_of(error: &BodyError) -> Reason {
    std::iter::successors(error.source(), |cause| (*cause).source())
        .find_map(|cause| cause.downcast_ref::<h2::Error>()?.reason())
        // Some peers take this for the end of the body.
        .filter(|&reason| reason != Reason::NO_ERROR)
        .unwrap_or(Reason::INTERNAL_ERROR)
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    /// Yields its data in chunks of one length. Like hyper, it is pending once before each.
    struct Chunks {
        data: Bytes,
        len: usize,
        is_ready: bool,
    }

    impl Body for Chunks {
        type Data = Bytes;
        type Error = BodyError;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
            self.is_ready = !self.is_ready;
            if !self.is_ready {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let len = self.len.min(self.data.len());
            Poll::Ready((len > 0).then(|| Ok(Frame::data(self.data.split_to(len)))))
        }
    }

    /// Returns the DATA frames that a server with this window receives.
    async fn upload(body: Chunks, window: u32) -> Vec<Bytes> {
        let (client, server) = tokio::io::duplex(1 << 20);
        let (mut sender, connection) = h2::client::handshake(client).await.unwrap();
        tokio::spawn(connection);
        let server = h2::server::Builder::new()
            .initial_window_size(window)
            .data_frame_budget(usize::MAX)
            .handshake::<_, Bytes>(server);
        let mut connection = server.await.unwrap();
        let request = http::Request::post("https://a/").body(()).unwrap();
        let (_response, stream) = sender.send_request(request, false).unwrap();
        let (request, _reply) = connection.accept().await.unwrap().unwrap();
        tokio::spawn(poll_fn(move |cx| connection.poll_closed(cx)));
        let mut writer = BodyWriter::with_joined_chunks(body, stream);
        tokio::spawn(poll_fn(move |cx| writer.poll(cx, |_| {})));
        let mut body = request.into_body();
        let mut frames = Vec::new();
        while let Some(data) = body.data().await.transpose().unwrap() {
            body.flow_control().release_capacity(data.len()).unwrap();
            frames.push(data);
        }
        frames
    }

    #[tokio::test]
    async fn an_upload_has_no_successive_short_frames_and_fits_any_window() {
        let content: Bytes = (0..300_000).map(|it| (it % 251) as u8).collect();
        for len in [100, 16_383, 16_384, 16_385, 65_536] {
            for window in [700, 16_385, 65_535] {
                let body = Chunks { data: content.clone(), len, is_ready: true };
                let frames = upload(body, window).await;
                assert!(frames.concat() == content, "{len} {window}");
                let lengths: Vec<_> = frames.iter().rev().skip(1).map(Bytes::len).collect();
                let has_pair = lengths.windows(2).any(|it| it[0] + it[1] < MIN_FRAME_LEN);
                assert!(window < 65_535 || !has_pair, "{len}: {lengths:?}");
            }
        }
    }
}
