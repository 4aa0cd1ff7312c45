//! Holds the data of a response until its turn.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use hyper::body::{Body, Frame};

use super::order::{Class, SendOrder, Sender};
use super::{PRIORITY, Priority};
use crate::forward::buffering::response::is_allowed as may_be_buffered;
use crate::forward::response_body::ResponseBody;
use crate::http::body::{Backlog, BodyError};
use crate::pace::{MIN_CHUNK, SMALL_CHUNK};

/// A response that must be complete within this time does not wait for more urgent ones.
const SHORT_TIMEOUT: Duration = Duration::from_mins(5);

type Item = Option<Result<Frame<Bytes>, BodyError>>;

/// A response body that yields its data in the connection's [`SendOrder`].
///
/// While it waits, it reads ahead as far as its [`Backlog`] allows. So it holds its upstream
/// connection and its compressor no longer than if the data waited in h2 or quinn.
pub(in crate::forward) struct ScheduledBody {
    pub(in crate::forward) inner: ResponseBody,
    /// The writer must make it [leave](Sender::leave) when flow control blocks the stream.
    pub(in crate::forward) sender: Sender,
    chunks: VecDeque<Bytes>,
    /// The trailers or error that follow `chunks`.
    end: Option<Box<Result<Frame<Bytes>, BodyError>>>,
    /// Whether `inner` has yielded its last frame.
    is_read: bool,
    /// Whether the source had no data before the next chunk, or has just started.
    has_paused: bool,
}

impl ScheduledBody {
    /// Wraps the body of the stream `id`, given the response's headers and the request's priority.
    #[inline]
    pub(in crate::forward) fn new(
        inner: ResponseBody,
        headers: &HeaderMap,
        priority: Option<Priority>,
        order: SendOrder,
        id: u64,
    ) -> Self {
        let class = priority.map_or(Class::Unordered, |it| classify(it, &inner, headers));
        let sender = Sender::new(order, id, class);
        Self { inner, sender, chunks: VecDeque::new(), end: None, is_read: false, has_paused: true }
    }

    /// Whether it waits for the client's connection, and not for its source.
    pub(in crate::forward) fn is_blocked(&self) -> bool {
        self.sender.is_queued() || self.inner.backlog().is_some_and(Backlog::is_full)
    }

    fn poll_scheduled(&mut self, cx: &mut Context<'_>) -> Poll<Item> {
        let credit = self.sender.credit();
        // Waiting responses fill the connection's backlog, which must not limit the one that sends.
        let min_space =
            (credit > 0 && self.sender.is_queued()).then(|| credit.clamp(MIN_CHUNK, SMALL_CHUNK));
        while !self.is_read && (credit == 0 || self.chunks.is_empty()) {
            let Poll::Ready(item) = self.poll_inner(cx, min_space) else { break };
            match item {
                Some(Ok(frame)) if frame.is_data() => {
                    let data = frame.into_data().unwrap_or_default();
                    if (1..=credit).contains(&data.len()) {
                        self.sender.take(data.len());
                        return self.send(data);
                    }
                    self.chunks.extend(Some(data).filter(|it| !it.is_empty()));
                }
                end => {
                    self.end = end.map(Box::new);
                    self.is_read = true;
                }
            }
        }
        let Some(mut chunk) = self.chunks.pop_front() else {
            if self.is_read {
                self.sender.leave();
                if matches!(self.end.as_deref(), Some(Err(_))) && !self.has_paused {
                    // The error resets the stream, so let the connection send the last data first.
                    self.has_paused = true;
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                return Poll::Ready(self.end.take().map(|end| *end));
            }
            self.has_paused = credit > 0 || !self.inner.backlog().is_some_and(Backlog::is_full);
            if self.has_paused {
                self.sender.leave();
            } else {
                self.sender.wait(cx);
            }
            return Poll::Pending;
        };
        if std::mem::take(&mut self.has_paused) && self.sender.take_message(chunk.len()) {
            return self.send(chunk);
        }
        let piece = chunk.split_to(self.sender.take(chunk.len()));
        if !chunk.is_empty() {
            self.chunks.push_front(chunk);
        }
        if piece.is_empty() {
            self.sender.wait(cx);
            return Poll::Pending;
        }
        self.send(piece)
    }

    fn poll_inner(&mut self, cx: &mut Context<'_>, min_space: Option<usize>) -> Poll<Item> {
        let item = self.inner.poll_next(cx, min_space);
        self.is_read = item.is_ready() && self.inner.is_end_stream();
        item
    }

    fn send(&mut self, data: Bytes) -> Poll<Item> {
        self.has_paused = false;
        if self.sender.is_queued() && self.is_end_stream() {
            self.sender.leave();
        }
        Poll::Ready(Some(Ok(Frame::data(data))))
    }
}

impl Body for ScheduledBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Item> {
        if self.sender.order.is_enabled() {
            self.poll_scheduled(cx)
        } else {
            self.poll_inner(cx, None)
        }
    }

    fn is_end_stream(&self) -> bool {
        self.chunks.is_empty() && self.end.is_none() && self.is_read
    }
}

fn classify(priority: Priority, body: &ResponseBody, headers: &HeaderMap) -> Class {
    // A small body is neither a download nor a stream. A search costs less than the lookups.
    let is_plain = body.backlog().is_none() && headers.keys().all(|name| *name != PRIORITY);
    let priority = if is_plain { priority } else { priority.with_response(headers) };
    let is_stream = !is_plain && !may_be_buffered(headers);
    if is_stream || body.timeout().is_some_and(|it| it <= SHORT_TIMEOUT) {
        Class::TimeCritical(priority)
    } else {
        Class::Ordered(priority)
    }
}
