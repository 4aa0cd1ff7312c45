//! Reads an upload that has no reserved credit, so that it blocks no other stream.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::pace::MIN_CHUNK;
use crate::spool::SpoolStorage;
use crate::uploads::{ReadAhead, SPILL_DELAY, SPILL_RETRY_DELAY};

/// The bytes that were taken from quinn before the reader wanted them. `E` is the stream's error.
pub(super) struct Overflow<E> {
    state: RefCell<State<E>>,
    /// Notified when the reader has emptied the queue.
    emptied: Notify,
}

struct State<E> {
    bytes: ReadAhead,
    /// How the stream has ended, after `bytes`.
    end: Option<Result<(), E>>,
    reader: Option<Waker>,
}

impl<E: Clone + From<io::ErrorKind>> Overflow<E> {
    pub(super) fn new() -> Self {
        let state = State { bytes: ReadAhead::default(), end: None, reader: None };
        Self { state: RefCell::new(state), emptied: Notify::new() }
    }

    /// Whether the reader may continue with the stream itself.
    pub(super) fn is_idle(&self) -> bool {
        let state = self.state.borrow();
        state.bytes.is_empty() && state.end.is_none()
    }

    pub(super) fn end(&self) -> Option<Result<(), E>> {
        self.state.borrow().end.clone()
    }

    /// Appends the result of a read from the stream.
    pub(super) fn push(&self, read: Result<Option<Bytes>, E>) {
        let state = &mut *self.state.borrow_mut();
        match read {
            Ok(Some(data)) => state.bytes.push(&data),
            // quinn reports a reset only once, and the end after that.
            end if state.end.is_none() => state.end = Some(end.map(drop)),
            _ => {}
        }
        if let Some(reader) = state.reader.take() {
            reader.wake();
        }
    }

    pub(super) fn poll_read(&self, cx: &Context<'_>) -> Poll<Result<Option<Bytes>, E>> {
        let state = &mut *self.state.borrow_mut();
        let popped = ready!(state.bytes.poll_pop(&mut Context::from_waker(cx.waker())));
        let chunk = popped.map_err(|error| error.kind())?;
        if state.bytes.is_empty() {
            self.emptied.notify_waiters();
        }
        match (chunk, &state.end) {
            (Some(chunk), _) => Poll::Ready(Ok(Some(chunk))),
            (None, Some(end)) => Poll::Ready(end.clone().map(|()| None)),
            (None, None) => {
                state.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    /// Reads the stream to its end, and moves to a file what the reader does not take. Without
    /// space for that, the upload waits, and holds the connection's credit.
    pub(super) async fn fill(
        &self,
        storage: &Rc<SpoolStorage>,
        mut poll_stream: impl FnMut(&Context<'_>) -> Poll<Result<Option<Bytes>, E>>,
    ) {
        while self.end().is_none() {
            self.push(poll_fn(|cx| poll_stream(cx)).await);
            let mut delay = SPILL_DELAY;
            while self.state.borrow().bytes.spillable_len() >= MIN_CHUNK / 2 {
                let has_emptied = timeout(delay, self.emptied.notified()).await.is_ok();
                if !has_emptied && self.state.borrow_mut().bytes.start_spill(storage) {
                    poll_fn(|cx| self.state.borrow_mut().bytes.poll_spill(cx)).await;
                }
                delay = SPILL_RETRY_DELAY;
            }
        }
    }
}
