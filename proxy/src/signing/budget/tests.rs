//! Tests of the signing budget, with a paused clock.

use std::collections::VecDeque;
use std::future::{Future, pending};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use super::schedule::SHORT_QUEUE;
use super::*;

fn limits(slots: usize, per_site: usize, waiting: usize) -> BudgetLimits {
    BudgetLimits { slots, per_site, waiting, total_waiting: 10_000 }
}

type Acquire<'a> = Pin<Box<dyn Future<Output = Result<Slot, NoSlot>> + 'a>>;

/// Polls the future once.
fn poll(acquire: &mut Acquire<'_>) -> Option<Result<Slot, NoSlot>> {
    match acquire.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result),
        Poll::Pending => None,
    }
}

/// Requests a slot. Returns the result if it is ready, and otherwise the pending future.
fn request<'a>(
    budget: &'a Arc<SigningBudget>,
    site: &'a str,
    limits: BudgetLimits,
) -> Result<Result<Slot, NoSlot>, Acquire<'a>> {
    let mut acquire: Acquire<'a> =
        Box::pin(tokio::task::unconstrained(budget.acquire(site, limits, pending())));
    match poll(&mut acquire) {
        Some(result) => Ok(result),
        None => Err(acquire),
    }
}

fn budget() -> Arc<SigningBudget> {
    SigningBudget::new(Arc::default())
}

#[tokio::test(start_paused = true)]
async fn a_site_gets_its_share_and_no_more() {
    let budget = budget();
    let limits = limits(4, 3, 4);
    let slots: Vec<_> =
        (0..3).map(|_| request(&budget, "a", limits).ok().unwrap().unwrap()).collect();
    assert!(budget.try_acquire("a", limits).is_none(), "the site has three slots");
    let other = request(&budget, "b", limits).ok().unwrap().unwrap();
    assert!(budget.try_acquire("c", limits).is_none(), "all four slots are in use");
    drop(other);
    assert!(budget.try_acquire("c", limits).is_some());
    drop(slots);
    assert!(budget.schedule().is_empty(), "no site state remains");
}

#[tokio::test(start_paused = true)]
async fn sites_are_served_round_robin_during_a_flood() {
    let budget = budget();
    let limits = limits(1, 1, 100);
    let mut running = request(&budget, "flooded", limits).ok().unwrap().unwrap();
    let mut flood: VecDeque<_> =
        (0..50).map(|_| request(&budget, "flooded", limits).err().unwrap()).collect();
    let mut others: VecDeque<_> = ["b", "c", "b"]
        .into_iter()
        .map(|site| (site, request(&budget, site, limits).err().unwrap()))
        .collect();
    assert_eq!(budget.metrics.signing_queue.waiting(), 53);
    for expected in ["flooded", "b", "c", "flooded", "b", "flooded", "flooded"] {
        drop(running);
        running = if expected == "flooded" {
            poll(&mut flood.pop_front().unwrap()).expect("its turn").unwrap()
        } else {
            let index = others.iter().position(|(site, _)| *site == expected).unwrap();
            poll(&mut others.remove(index).unwrap().1).expect("its turn").unwrap()
        };
    }
    assert!(flood.iter_mut().all(|waiting| poll(waiting).is_none()));
    drop(flood);
    drop(running);
    assert!(budget.schedule().is_empty());
    assert_eq!(budget.metrics.signing_queue.waiting(), 0);
}

#[tokio::test(start_paused = true)]
async fn full_queue_rejects_and_cancelled_waiters_free_space() {
    let budget = budget();
    let limits = limits(2, 1, 2);
    let running = request(&budget, "a", limits).ok().unwrap().unwrap();
    let first = request(&budget, "a", limits).err().unwrap();
    let mut second = request(&budget, "a", limits).err().unwrap();
    assert_eq!(request(&budget, "a", limits).ok().unwrap().err(), Some(NoSlot::QueueFull));
    assert!(request(&budget, "b", limits).ok().unwrap().is_ok(), "another site is unaffected");
    drop(first);
    let third = request(&budget, "a", limits).err().unwrap();
    drop(running);
    let running = poll(&mut second).expect("the remaining waiter gets the slot").unwrap();
    // Dropping a waiter and then the slot leaves no state behind.
    drop(third);
    drop(running);
    assert!(budget.schedule().is_empty());
    assert!(request(&budget, "a", limits).ok().unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_small_window_refuses_nothing_that_the_settings_admit() {
    let budget = budget();
    let all: Vec<_> = (0..50).map(|_| request(&budget, "a", limits(64, 30, 2))).collect();
    assert_eq!(all.iter().filter(|it| !matches!(it, Ok(Err(NoSlot::QueueFull)))).count(), 32);
}

#[tokio::test(start_paused = true)]
async fn a_slot_that_its_waiter_never_takes_is_released() {
    let budget = budget();
    let [running, waiting] = [(); 2].map(|()| request(&budget, "a", limits(1, 1, 5)));
    drop(running);
    drop(waiting);
    assert!(budget.schedule().is_empty());
}

#[tokio::test(start_paused = true)]
async fn only_clients_that_leave_start_an_overload() {
    let budget = budget();
    let limits = limits(1, 1, 10);
    let mut running = request(&budget, "a", limits).ok().unwrap().unwrap();
    let mut queue = VecDeque::new();
    // The queue stands and is full for ten seconds.
    for _ in 0..100 {
        queue.extend(std::iter::from_fn(|| request(&budget, "a", limits).err()));
        tokio::time::sleep(TARGET_WAIT).await;
        drop(running);
        running = poll(&mut queue.pop_front().unwrap()).expect("its turn").unwrap();
    }
    // The proxy cancels these handshakes.
    queue.truncate(5);
    assert_eq!(budget.metrics.shortages.findings(), []);
    for _ in 0..3 {
        let departure = async {
            tokio::time::sleep(TARGET_WAIT).await;
            Instant::now()
        };
        assert_eq!(budget.acquire("a", limits, departure).await.err(), Some(NoSlot::ClientLeft));
    }
    assert_eq!(budget.metrics.shortages.findings().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn flooded_sites_together_leave_connections_for_others() {
    let budget = budget();
    let limits = Limits { connections: 1000, signatures: 1, ..Limits::default() };
    let limits = BudgetLimits::new(&limits);
    let _running = budget.acquire("a", limits, pending()).await.unwrap();
    let queued = ["a", "b", "c"].map(|site| {
        (0..1000).filter_map(|_| request(&budget, site, limits).err()).collect::<Vec<_>>()
    });
    assert_eq!(queued.each_ref().map(Vec::len), [500, SHORT_QUEUE, SHORT_QUEUE]);
}

#[test]
fn a_queue_leaves_fibers_for_other_sites() {
    let limits = Limits::default();
    let [tcp, quic] = [BudgetLimits::new, BudgetLimits::for_quic].map(|new| new(&limits).waiting);
    assert_eq!((tcp, quic), (10_000, 1000));
}
