//! Spares a busy task the polls of futures that are rarely ready.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// Polls a future only after it has asked for that. It belongs to the task that created it.
pub(crate) struct WakeGate {
    is_open: AtomicBool,
    task: Waker,
}

impl WakeGate {
    pub(crate) async fn new() -> Arc<Self> {
        let task = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        Arc::new(Self { is_open: AtomicBool::new(true), task })
    }

    /// Polls `future` if it is new or was woken. Another future may follow one that is ready.
    #[inline]
    pub(crate) fn poll<F: Future>(self: &Arc<Self>, future: Pin<&mut F>) -> Poll<F::Output> {
        if !self.is_open.swap(false, Ordering::Acquire) {
            return Poll::Pending;
        }
        let polled = future.poll(&mut Context::from_waker(&Arc::clone(self).into()));
        self.is_open.fetch_or(polled.is_ready(), Ordering::Relaxed);
        polled
    }
}

impl Wake for WakeGate {
    fn wake(self: Arc<Self>) {
        self.is_open.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}
