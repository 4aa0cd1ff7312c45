//! Reads a response from the upstream as fast as it arrives, while the client reads at its own
//! pace.
//!
//! The client gets each byte as soon as it can accept it. When the spool is full, the upstream
//! waits until the client has emptied it.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use hyper::body::{Frame, SizeHint};
use tokio::task::JoinHandle;

use crate::boxed::spawn_local;
use crate::forward::Forwarder;
use crate::http::body::{BodyError, StallTimer};
use crate::pace::MIN_CHUNK;
use crate::spool::Spool;

type Item = Result<Frame<Bytes>, BodyError>;

/// A response body that a separate task reads ahead.
pub(crate) struct BufferedResponse {
    queue: Rc<RefCell<Queue>>,
    remaining: Option<u64>,
    task: JoinHandle<()>,
}

/// The part of the body that the client has not read yet: `first`, then `spool`, then `last`.
struct Queue {
    /// A chunk that arrived while the queue was empty. A fast client needs no copies.
    first: Option<Bytes>,
    spool: Spool,
    /// The trailers or the error that ended the body.
    last: Option<Item>,
    is_complete: bool,
    /// The size of the chunks that the client accepts.
    limit: usize,
    /// Waits for more of the body.
    reader: Option<Waker>,
    /// Waits until the queue is empty.
    writer: Option<Waker>,
}

/// Whether a response may be buffered. Streams have no end, so buffering would free nothing.
pub(in crate::forward) fn is_allowed(headers: &HeaderMap) -> bool {
    let is_declined = headers
        .get("x-accel-buffering")
        .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"no"));
    !(is_declined
        || super::is_grpc(headers)
        || super::has_content_type(headers, "text/event-stream"))
}

impl BufferedResponse {
    /// Starts to read a body of this `length` with `poll_source`.
    pub(in crate::forward) fn new(
        forwarder: &Forwarder,
        length: Option<u64>,
        stall: Duration,
        mut poll_source: impl FnMut(&mut Context<'_>, &mut StallTimer, usize) -> Poll<Option<Item>>
        + 'static,
    ) -> Self {
        let queue = Rc::new(RefCell::new(Queue {
            first: None,
            spool: Spool::new(
                &forwarder.response_spools,
                forwarder.limits.buffer_body_bytes as u64,
            ),
            last: None,
            is_complete: false,
            limit: MIN_CHUNK,
            reader: None,
            writer: None,
        }));
        let shared = Rc::clone(&queue);
        let task = spawn_local(async move {
            let mut stall = StallTimer::new(stall);
            let mut remaining = length.unwrap_or(0);
            let last = loop {
                let limit = shared.borrow().limit;
                let item = poll_fn(|cx| poll_source(cx, &mut stall, limit)).await;
                match item.map(|item| item.map(Frame::into_data)) {
                    Some(Ok(Ok(data))) => {
                        remaining = remaining.saturating_sub(data.len() as u64);
                        if let Err(error) = append(&shared, data, remaining).await {
                            break Some(Err(BodyError::File(error)));
                        }
                    }
                    Some(Ok(Err(trailers))) => break Some(Ok(trailers)),
                    Some(Err(error)) => break Some(Err(error)),
                    None => break None,
                }
            };
            let mut queue = shared.borrow_mut();
            queue.last = last;
            queue.is_complete = true;
            wake(&mut queue.reader);
        });
        Self { queue, remaining: length, task }
    }

    pub(in crate::forward) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        limit: usize,
    ) -> Poll<Option<Item>> {
        let mut queue = self.queue.borrow_mut();
        queue.limit = limit.max(MIN_CHUNK);
        let chunk = match queue.first.take() {
            Some(first) => Some(first),
            None => ready!(queue.spool.poll_pop(cx, limit)).map_err(BodyError::File)?,
        };
        if queue.is_empty() {
            wake(&mut queue.writer);
        }
        match chunk {
            Some(chunk) => {
                self.remaining = self.remaining.map(|left| left.saturating_sub(chunk.len() as u64));
                Poll::Ready(Some(Ok(Frame::data(chunk))))
            }
            None if queue.is_complete => Poll::Ready(queue.last.take()),
            None => {
                queue.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    pub(in crate::forward) fn is_end(&self) -> bool {
        let queue = self.queue.borrow();
        queue.is_complete && queue.is_empty() && queue.last.is_none()
    }

    pub(in crate::forward) fn size_hint(&self) -> SizeHint {
        self.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

impl Drop for BufferedResponse {
    fn drop(&mut self) {
        // This closes the upstream connection if its response is incomplete.
        self.task.abort();
    }
}

impl Queue {
    fn is_empty(&self) -> bool {
        self.first.is_none() && self.spool.is_empty()
    }

    fn poll_empty(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.is_empty() {
            return Poll::Ready(());
        }
        self.writer = Some(cx.waker().clone());
        Poll::Pending
    }
}

async fn append(queue: &RefCell<Queue>, data: Bytes, remaining: u64) -> std::io::Result<()> {
    let is_empty = queue.borrow().is_empty();
    if !is_empty && queue.borrow_mut().spool.push_part(&data, remaining).is_ok() {
        poll_fn(|cx| queue.borrow_mut().spool.poll_flush(cx)).await?;
    } else {
        poll_fn(|cx| queue.borrow_mut().poll_empty(cx)).await;
        queue.borrow_mut().spool.release_file();
        queue.borrow_mut().first = Some(data);
    }
    wake(&mut queue.borrow_mut().reader);
    Ok(())
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}
