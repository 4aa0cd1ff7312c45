//! The fiber's contract: it suspends, wakes, completes, panics and is dropped like any other
//! future.

#![allow(clippy::unwrap_used, reason = "a test")]

mod handshake;
mod wipe;

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use handshake_fiber::{Fiber, NotInFiber, StackPool, in_fiber, wait};
use tokio::sync::oneshot;
use tokio::task::LocalSet;

/// A synchronous callback, which can't use `await`.
fn callback<T>(receiver: oneshot::Receiver<T>) -> T {
    wait(receiver).unwrap().unwrap()
}

fn poll_once<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

/// Counts how often it is woken.
#[derive(Default)]
struct WakeCounter(AtomicUsize);

impl Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn wait_outside_a_fiber_returns_the_future() {
    assert!(!in_fiber());
    let NotInFiber(future) = wait(async { 7 }).unwrap_err();
    assert_eq!(poll_once(pin!(future)), Poll::Ready(7));
}

#[test]
fn a_future_that_is_ready_never_suspends() {
    let stacks = StackPool::new(4);
    let fiber = Fiber::new(&stacks, async { (in_fiber(), wait(async { 7 }).unwrap()) }).unwrap();
    assert_eq!(poll_once(pin!(fiber)), Poll::Ready((true, 7)));
    assert!(!in_fiber());
    assert_eq!(stacks.idle(), 1, "the stack is returned to the pool");
}

#[test]
fn results_larger_than_a_register_pass_between_the_stacks() {
    let stacks = StackPool::new(1);
    let fiber = Fiber::new(&stacks, async { [7u8; 8000] }).unwrap();
    assert_eq!(poll_once(pin!(fiber)), Poll::Ready([7; 8000]));
}

#[tokio::test]
async fn a_thousand_fibers_wait_interleaved_and_each_gets_its_own_answer() {
    let stacks = StackPool::new(1000);
    let sum = Rc::new(Cell::new(0));
    LocalSet::new()
        .run_until(async {
            let mut senders = Vec::new();
            let mut tasks = Vec::new();
            for i in 0..1000u32 {
                let (first_sender, first) = oneshot::channel();
                let (second_sender, second) = oneshot::channel();
                senders.push((i, first_sender, second_sender));
                let sum = Rc::clone(&sum);
                let fiber = Fiber::new(&stacks, async move {
                    let first = callback(first);
                    tokio::task::yield_now().await; // the other way to be pending
                    sum.set(sum.get() + first + callback(second));
                });
                tasks.push(tokio::task::spawn_local(fiber.unwrap()));
            }
            tokio::task::yield_now().await; // all of them are suspended now
            for (i, first, second) in senders.into_iter().rev() {
                second.send(1000 * i).unwrap();
                if i % 7 == 0 {
                    tokio::task::yield_now().await;
                }
                first.send(i).unwrap();
            }
            for task in tasks {
                task.await.unwrap();
            }
        })
        .await;
    assert_eq!(sum.get(), (0..1000).map(|i| 1001 * i).sum());
    assert_eq!(stacks.idle(), 1000);
}

#[test]
fn ten_thousand_suspended_fibers_are_dropped_and_share_one_stack() {
    struct DropCounter(Rc<Cell<usize>>);
    impl Drop for DropCounter {
        fn drop(&mut self) {
            assert!(!in_fiber(), "a destructor of a dropped fiber can't wait");
            self.0.set(self.0.get() + 1);
        }
    }

    let stacks = StackPool::new(8);
    let dropped = Rc::new(Cell::new(0));
    for _ in 0..10_000 {
        let in_the_future = DropCounter(Rc::clone(&dropped));
        let on_the_stack = Rc::clone(&dropped);
        let mut fiber = Fiber::new(&stacks, async move {
            let _in_the_future = in_the_future;
            let callback = move || {
                let _on_the_stack = DropCounter(on_the_stack);
                wait(std::future::pending::<()>()).is_ok()
            };
            callback();
            unreachable!("nothing wakes it");
        })
        .unwrap();
        assert!(poll_once(Pin::new(&mut fiber)).is_pending());
        assert_eq!(stacks.idle(), 0);
        drop(fiber);
        assert_eq!(stacks.idle(), 1);
    }
    assert_eq!(dropped.get(), 20_000);
}

#[test]
fn destructors_run_on_the_stack_of_the_fiber() {
    struct StackProbe(Rc<Cell<usize>>);
    impl Drop for StackProbe {
        fn drop(&mut self) {
            let local = 0u8;
            self.0.set((&raw const local).addr());
        }
    }
    let stacks = StackPool::new(1);
    let inside = Rc::new(Cell::new(0));
    let at_drop = Rc::new(Cell::new(0));
    let inside_clone = Rc::clone(&inside);
    let at_drop_clone = Rc::clone(&at_drop);
    let mut fiber = Fiber::new(&stacks, async move {
        let _probe = StackProbe(at_drop_clone);
        let local = 0u8;
        inside_clone.set((&raw const local).addr());
        let _ = wait(std::future::pending::<()>());
    })
    .unwrap();
    assert!(poll_once(Pin::new(&mut fiber)).is_pending());
    drop(fiber);
    assert!(inside.get().abs_diff(at_drop.get()) < StackPool::STACK_SIZE);
}

#[test]
fn a_fiber_that_never_ran_releases_its_stack_and_future() {
    let stacks = StackPool::new(1);
    let tracked = Rc::new(());
    let inside = Rc::clone(&tracked);
    drop(Fiber::new(&stacks, async move { drop(inside) }).unwrap());
    assert_eq!((Rc::strong_count(&tracked), stacks.idle()), (1, 1));
}

#[test]
fn a_panic_propagates_to_the_poller_and_releases_the_stack() {
    let stacks = StackPool::new(1);
    let mut fiber = Fiber::new(&stacks, async {
        let mut polls = 0;
        let twice = poll_fn(|_| {
            polls += 1;
            if polls == 2 { Poll::Ready(()) } else { Poll::Pending }
        });
        wait(twice).unwrap();
        std::panic::panic_any("boom");
    })
    .unwrap();
    assert!(poll_once(Pin::new(&mut fiber)).is_pending());
    let payload = catch_unwind(AssertUnwindSafe(|| poll_once(Pin::new(&mut fiber)))).unwrap_err();
    assert_eq!(payload.downcast_ref::<&str>(), Some(&"boom"));
    assert!(!in_fiber(), "the fiber context is restored after a panic");
    drop(fiber);
    assert_eq!(stacks.idle(), 1);
}

#[test]
fn a_fiber_is_dropped_while_its_thread_panics() {
    let stacks = StackPool::new(1);
    let tracked = Rc::new(());
    let inside = Rc::clone(&tracked);
    let mut fiber = Fiber::new(&stacks, async move {
        let _inside = inside;
        let _ = wait(std::future::pending::<()>());
    })
    .unwrap();
    assert!(poll_once(Pin::new(&mut fiber)).is_pending());
    let outcome = catch_unwind(AssertUnwindSafe(move || {
        let _fiber = fiber;
        std::panic::panic_any("elsewhere");
    }));
    assert_eq!(outcome.unwrap_err().downcast_ref::<&str>(), Some(&"elsewhere"));
    assert_eq!((Rc::strong_count(&tracked), stacks.idle()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_timeout_cancels_a_fiber_that_waits() {
    let stacks = StackPool::new(1);
    let (sender, receiver) = oneshot::channel::<()>();
    let fiber = Fiber::new(&stacks, async move { callback(receiver) }).unwrap();
    tokio::time::timeout(Duration::from_secs(5), fiber).await.unwrap_err();
    assert!(sender.is_closed(), "the future that it waited for is gone");
    assert_eq!(stacks.idle(), 1);
}

#[tokio::test(start_paused = true)]
async fn timers_work_inside() {
    let stacks = StackPool::new(1);
    let fiber = Fiber::new(&stacks, async {
        let sleep = tokio::time::sleep(Duration::from_secs(3));
        wait(sleep).unwrap();
        tokio::time::sleep(Duration::from_secs(3)).await;
    });
    let start = tokio::time::Instant::now();
    fiber.unwrap().await;
    assert!(start.elapsed() >= Duration::from_secs(6));
}

#[test]
fn the_latest_task_is_woken_even_if_it_changed_in_the_middle_of_a_poll() {
    let stacks = StackPool::new(1);
    let (answer, receiver) = oneshot::channel::<()>();
    let (done, mut outer) = oneshot::channel::<()>();
    // The future registers the waker of the poll first, and then waits within the same poll.
    let mut receiver = Some(receiver);
    let fiber = Fiber::new(
        &stacks,
        poll_fn(move |context| {
            let outcome = Pin::new(&mut outer).poll(context);
            if let Some(receiver) = receiver.take() {
                callback(receiver);
            }
            outcome.map(Result::unwrap)
        }),
    );
    let mut fiber = pin!(fiber.unwrap());
    let old = Arc::new(WakeCounter::default());
    let new = Arc::new(WakeCounter::default());
    let old_waker = Waker::from(Arc::clone(&old));
    let new_waker = Waker::from(Arc::clone(&new));

    assert!(fiber.as_mut().poll(&mut Context::from_waker(&old_waker)).is_pending());
    answer.send(()).unwrap();
    assert_eq!(old.0.load(Ordering::Relaxed), 1);
    assert!(fiber.as_mut().poll(&mut Context::from_waker(&new_waker)).is_pending());
    done.send(()).unwrap();
    assert_eq!((old.0.load(Ordering::Relaxed), new.0.load(Ordering::Relaxed)), (1, 1));
    assert!(fiber.as_mut().poll(&mut Context::from_waker(&new_waker)).is_ready());
}

#[test]
fn a_nested_fiber_suspends_only_itself() {
    let stacks = StackPool::new(2);
    let inner_stacks = stacks.clone();
    let (inner_answer, inner_receiver) = oneshot::channel();
    let (outer_answer, outer_receiver) = oneshot::channel();
    let log = Rc::new(RefCell::new(Vec::new()));
    let entries = Rc::clone(&log);
    let mut fiber = Fiber::new(&stacks, async move {
        let inner_entries = Rc::clone(&entries);
        let inner = Fiber::new(&inner_stacks, async move {
            inner_entries.borrow_mut().push("inner waits");
            callback::<()>(inner_receiver);
            inner_entries.borrow_mut().push("inner done");
        });
        inner.unwrap().await;
        // The inner fiber has ended, and the outer one is the current one again.
        callback::<()>(outer_receiver);
        entries.borrow_mut().push("outer done");
    })
    .unwrap();
    assert!(poll_once(Pin::new(&mut fiber)).is_pending());
    outer_answer.send(()).unwrap();
    assert!(poll_once(Pin::new(&mut fiber)).is_pending());
    inner_answer.send(()).unwrap();
    assert!(poll_once(Pin::new(&mut fiber)).is_ready());
    assert_eq!(*log.borrow(), ["inner waits", "inner done", "outer done"]);
}

#[test]
fn a_suspended_fiber_is_dropped_by_another_one() {
    let stacks = StackPool::new(2);
    let mut victim = Fiber::new(&stacks, async {
        struct WaitOnDrop;
        impl Drop for WaitOnDrop {
            fn drop(&mut self) {
                // If this were allowed, it would suspend the wrong fiber.
                assert!(wait(std::future::pending::<()>()).is_err());
            }
        }
        let _guard = WaitOnDrop;
        let _ = wait(std::future::pending::<()>());
    })
    .unwrap();
    assert!(poll_once(Pin::new(&mut victim)).is_pending());
    let fiber = Fiber::new(&stacks, async move {
        drop(victim);
        in_fiber()
    });
    assert_eq!(poll_once(pin!(fiber.unwrap())), Poll::Ready(true));
    assert_eq!(stacks.idle(), 2);
}

#[test]
fn a_destructor_cannot_wait_during_a_panic() {
    let mut fiber = Fiber::new(&StackPool::new(1), async {
        struct WaitOnDrop;
        impl Drop for WaitOnDrop {
            fn drop(&mut self) {
                let _ = wait(std::future::pending::<()>());
            }
        }
        let _guard = WaitOnDrop;
        panic!("on purpose");
    })
    .unwrap();
    let polled = catch_unwind(AssertUnwindSafe(|| poll_once(Pin::new(&mut fiber)).is_pending()));
    assert!(polled.is_err(), "a fiber must not suspend while it panics");
}

#[test]
fn the_pool_limits_its_idle_stacks() {
    let stacks = StackPool::new(2);
    let fibers: Vec<_> = (0..5).map(|_| Fiber::new(&stacks, async {}).unwrap()).collect();
    drop(fibers);
    assert_eq!(stacks.idle(), 2);
}
