//! Handshakes with upstream servers. The key of a client certificate is in the engines, like those
//! of the sites.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;

use handshake_fiber::{Fiber, StackPool};

use crate::next_poll::next_poll;

/// Maximum number of fiber stacks that a worker caches for upstream handshakes.
const MAX_CACHED_STACKS: usize = 8;

thread_local! {
    static POOL: StackPool = StackPool::new(MAX_CACHED_STACKS);
}

tokio::task_local! {
    /// The upstream server of the current handshake.
    static SERVER: Rc<str>;
}

/// Returns the upstream server of the current handshake, for the engines' audit log; `None` outside
/// of such a handshake.
pub(crate) fn current_server() -> Option<Rc<str>> {
    SERVER.try_with(Rc::clone).ok()
}

/// Drives a handshake. Each step runs in a fiber, so that it can wait for an engine's signature,
/// and leaves its secrets on a stack that is wiped. No stack is held while the server answers.
pub(crate) async fn in_fibers<F: Future + 'static>(
    mut handshake: Pin<Box<F>>,
    server: Rc<str>,
) -> io::Result<F::Output> {
    loop {
        let step = async move {
            let polled = poll_fn(|cx| Poll::Ready(handshake.as_mut().poll(cx))).await;
            (handshake, polled)
        };
        let fiber = POOL.with(|stacks| Fiber::new(stacks, step))?;
        let (unfinished, polled) = SERVER.scope(Rc::clone(&server), fiber).await;
        if let Poll::Ready(output) = polled {
            return Ok(output);
        }
        handshake = unfinished;
        next_poll().await;
    }
}
