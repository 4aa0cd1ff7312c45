//! The lingering close of a client's connection.
//!
//! A closed socket answers input with a reset, which discards the data that the client has not
//! received (RFC 9112, section 9.6). So input is discarded until that can do no harm. The
//! connection's timeouts still apply meanwhile.

use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use super::activity::Activity;
use super::client_stream::BoxedStream;
use crate::http::body::{DISCARD_IDLE_TIMEOUT, MAX_DISCARD_TIME};
use crate::peers::send_queue::SendQueue;

/// How long to wait for input from a client that may still be sending.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long an HTTP/2 client may take to process a delivered response before it gets the FIN. Jetty
/// fails the streams that it has not completed by then.
const PROCESSING_TIME: Duration = Duration::from_secs(1);

/// How many bytes from an HTTP/2 client can prolong the wait. This gives it time to read without
/// letting a flood continue.
const MAX_HTTP2_BYTES: usize = 256 * 1024;

/// The maximum number of reads before yielding to other connections.
const MAX_READS_PER_POLL: usize = 16;

/// The state of a connection that has written all its responses.
pub(super) struct Linger {
    until: Until,
    discarded: usize,
    /// The end of the wait for more input.
    deadline: Instant,
    timer: Option<Pin<Box<Sleep>>>,
}

/// The event that ends the wait, unless the client closes first.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Until {
    /// The client has acknowledged all responses.
    Delivered,
    /// In addition, it has stopped sending. Many clients read only after their upload.
    Silent,
    /// [`PROCESSING_TIME`] has passed since the delivery.
    Processed,
    /// None, because an HTTP/2 client sends frames for as long as it reads.
    Closed,
    /// The client has had time to read the error for which its HTTP/2 connection was closed.
    ErrorRead,
}

impl Linger {
    pub(super) fn new(until: Until) -> Self {
        Self { until, discarded: 0, deadline: Instant::now() + LINGER_TIMEOUT, timer: None }
    }

    /// Ready when the wait has ended.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        io: &mut BoxedStream,
        activity: &Activity,
    ) -> Poll<()> {
        if self.poll_discard(cx, io, activity).is_ready() {
            return Poll::Ready(());
        }
        while self.timer.as_mut().is_none_or(|timer| timer.as_mut().poll(cx).is_ready()) {
            let has_expired = self.deadline <= Instant::now();
            let is_done = match self.until {
                Until::Delivered => activity.delivery().is_complete,
                Until::Silent => has_expired && activity.delivery().is_complete,
                Until::Processed => {
                    let delivery = activity.delivery();
                    delivery.is_complete && delivery.last_progress.elapsed() >= PROCESSING_TIME
                }
                Until::Closed => break,
                Until::ErrorRead => has_expired,
            };
            if is_done {
                return Poll::Ready(());
            }
            self.timer = Some(Box::pin(sleep(SendQueue::POLL_INTERVAL)));
        }
        Poll::Pending
    }

    /// Ready at the end of the input.
    fn poll_discard(
        &mut self,
        cx: &mut Context<'_>,
        io: &mut BoxedStream,
        activity: &Activity,
    ) -> Poll<()> {
        let mut sink = [const { MaybeUninit::uninit() }; 8192];
        for _ in 0..MAX_READS_PER_POLL {
            let mut buffer = ReadBuf::uninit(&mut sink);
            let read = ready!(Pin::new(&mut *io).poll_read(cx, &mut buffer));
            if read.is_err() || buffer.filled().is_empty() {
                return Poll::Ready(());
            }
            self.discarded = self.discarded.saturating_add(buffer.filled().len());
            match self.until {
                Until::Silent => self.deadline = Instant::now() + DISCARD_IDLE_TIMEOUT,
                // Frames are no longer parsed, so pings look like credit. They must not hide a
                // stall, or keep the connection open indefinitely.
                Until::Closed
                    if self.discarded <= MAX_HTTP2_BYTES
                        && self.deadline.elapsed() < MAX_DISCARD_TIME
                        && activity.delivery().is_complete =>
                {
                    activity.record_read();
                    activity.record_credit();
                }
                Until::ErrorRead if self.discarded > MAX_HTTP2_BYTES => return Poll::Ready(()),
                _ => {}
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}
