//! The task that wakes the pool when something is due.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, ready};
use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until};

use super::dispatch::Dispatch;

/// A turn of the executor that takes this long counts as a stall.
const STALL: Duration = Duration::from_millis(10);

/// Runs the pool's only timer, which all calls share.
pub(super) async fn run(dispatch: Rc<RefCell<Dispatch>>) {
    let mut sleep = pin!(sleep_until(Instant::now()));
    loop {
        poll_fn(|cx| {
            let mut dispatch = dispatch.borrow_mut();
            dispatch.set_timer_waker(cx.waker());
            let Some(deadline) = dispatch.timer_deadline() else { return Poll::Pending };
            if sleep.deadline() != deadline {
                sleep.as_mut().reset(deadline);
            }
            ready!(sleep.as_mut().poll(cx));
            Poll::Ready(())
        })
        .await;
        // If this thread was stalled, replies may be waiting in the sockets. Read them before they
        // count as late, and once more if the thread stalls just then.
        let before = Instant::now();
        yield_now().await;
        if before.elapsed() >= STALL {
            yield_now().await;
        }
        dispatch.borrow_mut().tick(Instant::now());
    }
}
