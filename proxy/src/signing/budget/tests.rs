//! Tests of the signing budget, with a paused clock.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use tokio::sync::Mutex;
use tokio::time::{interval, sleep};

use super::*;

const MAX_WAIT: Duration = Duration::from_secs(9);

fn limits(slots: usize, per_site: usize, waiting: usize) -> BudgetLimits {
    BudgetLimits {
        slots,
        per_site,
        waiting,
        total_waiting: 10_000,
        start_by: Instant::now() + MAX_WAIT,
    }
}

type Acquire<'a> = Pin<Box<dyn Future<Output = Result<Slot, QueueFull>> + 'a>>;

/// Polls the future once.
fn poll(acquire: &mut Acquire<'_>) -> Option<Result<Slot, QueueFull>> {
    match acquire.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result),
        Poll::Pending => None,
    }
}

/// Requests a slot. Returns the result if it is ready, and otherwise the pending future.
fn request<'a>(
    budget: &'a SigningBudget,
    site: &'a str,
    limits: BudgetLimits,
) -> Result<Result<Slot, QueueFull>, Acquire<'a>> {
    let mut acquire: Acquire<'a> = Box::pin(budget.acquire(site, limits));
    match poll(&mut acquire) {
        Some(result) => Ok(result),
        None => Err(acquire),
    }
}

fn budget(workers: usize) -> SigningBudget {
    SigningBudget::new(workers, Arc::default())
}

#[tokio::test(start_paused = true)]
async fn a_site_gets_its_share_and_no_more() {
    let budget = budget(2);
    let limits = limits(8, 6, 4);
    let slots: Vec<_> =
        (0..3).map(|_| request(&budget, "a", limits).ok().unwrap().unwrap()).collect();
    assert!(
        budget.try_acquire("a", limits).is_none(),
        "this worker has three of the site's six slots"
    );
    let other = request(&budget, "b", limits).ok().unwrap().unwrap();
    assert!(budget.try_acquire("c", limits).is_none(), "all four slots of this worker are in use");
    drop(other);
    assert!(budget.try_acquire("c", limits).is_some());
    drop(slots);
    assert!(budget.slots.borrow().sites.is_empty(), "no site state remains");
}

#[tokio::test(start_paused = true)]
async fn sites_are_served_round_robin_during_a_flood() {
    let budget = budget(1);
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
    assert!(budget.slots.borrow().sites.is_empty() && budget.slots.borrow().rotation.is_empty());
    assert_eq!(budget.metrics.signing_queue.waiting(), 0);
}

#[tokio::test(start_paused = true)]
async fn full_queue_rejects_and_cancelled_waiters_free_space() {
    let budget = budget(1);
    let limits = limits(2, 1, 2);
    let running = request(&budget, "a", limits).ok().unwrap().unwrap();
    let first = request(&budget, "a", limits).err().unwrap();
    let mut second = request(&budget, "a", limits).err().unwrap();
    assert_eq!(request(&budget, "a", limits).ok().unwrap().err(), Some(QueueFull));
    assert!(request(&budget, "b", limits).ok().unwrap().is_ok(), "another site is unaffected");
    drop(first);
    let third = request(&budget, "a", limits).err().unwrap();
    drop(running);
    let running = poll(&mut second).expect("the remaining waiter gets the slot").unwrap();
    // Dropping a waiter and then the slot leaves no state behind.
    drop(third);
    drop(running);
    assert!(budget.slots.borrow().sites.is_empty());
    assert!(request(&budget, "a", limits).ok().unwrap().is_ok());
}

/// Offers handshakes at a rate per second to a site that signs 100 per second. Returns the time
/// after which each got its signature, or was refused.
async fn offer(rate: u32, seconds: u32) -> Vec<Result<Duration, Duration>> {
    let budget = Rc::new(budget(1));
    let signer = Rc::new(Mutex::new(interval(Duration::from_millis(10))));
    let handshakes = (0..rate * seconds).map(|index| {
        let signer = Rc::clone(&signer);
        let budget = Rc::clone(&budget);
        tokio::task::spawn_local(async move {
            sleep(Duration::from_secs(1) * index / rate).await;
            let start = Instant::now();
            let slot = budget.acquire("a", limits(128, 128, 10_000)).await;
            let _slot = slot.map_err(|QueueFull| start.elapsed())?;
            signer.lock().await.tick().await;
            Ok(start.elapsed())
        })
    });
    let all = async {
        let mut outcomes = Vec::new();
        for handshake in handshakes.collect::<Vec<_>>() {
            outcomes.push(handshake.await.unwrap());
        }
        outcomes
    };
    tokio::task::LocalSet::new().run_until(all).await
}

#[tokio::test(start_paused = true)]
async fn a_burst_that_fits_into_the_timeout_is_not_refused() {
    let outcomes = offer(200, 8).await;
    let longest = outcomes.into_iter().map(Result::unwrap).max().unwrap();
    assert!(longest > Duration::from_millis(7900), "{longest:?}");
}

#[tokio::test(start_paused = true)]
async fn sustained_overload_is_refused_on_arrival() {
    let outcomes = offer(300, 30).await;
    let count = |is: fn(&Result<Duration, Duration>) -> bool| {
        outcomes.iter().filter(|outcome| is(outcome)).count()
    };
    let served = count(Result::is_ok);
    assert!(served >= 3850, "100 per second during the load and the last wait: {served}");
    let timeout = Timeouts::default().handshake;
    assert!(outcomes.iter().flatten().all(|time| *time < timeout), "no signature is wasted");
    let late = count(|outcome| outcome.is_err_and(|waited| !waited.is_zero()));
    assert!(late <= served / 50, "{late} were refused only after waiting");
}

#[tokio::test(start_paused = true)]
async fn the_wait_ends_before_the_handshake_timeout() {
    let budget = budget(1);
    let _running = budget.acquire("a", limits(1, 1, 5)).await.unwrap();
    let start = Instant::now();
    assert_eq!(budget.acquire("a", limits(1, 1, 5)).await.err(), Some(QueueFull));
    assert_eq!(start.elapsed(), MAX_WAIT);
}

#[tokio::test(start_paused = true)]
async fn flooded_sites_together_leave_connections_for_others() {
    let budget = budget(1);
    let limits = Limits { connections: 1000, signatures: 1, ..Limits::default() };
    let limits = BudgetLimits::new(&limits, &Timeouts::default(), Instant::now());
    let _running = budget.acquire("a", limits).await.unwrap();
    let queued = ["a", "b", "c"].map(|site| {
        (0..1000).filter_map(|_| request(&budget, site, limits).err()).collect::<Vec<_>>()
    });
    assert_eq!(queued.each_ref().map(Vec::len), [500, SHORT_QUEUE, SHORT_QUEUE]);
}

#[test]
fn a_queue_leaves_fibers_for_other_sites() {
    let limits = Limits::default();
    let [tcp, quic] = [BudgetLimits::new, BudgetLimits::for_quic]
        .map(|new| new(&limits, &Timeouts::default(), Instant::now()).waiting);
    assert_eq!((tcp, quic), (10_000, 1000));
}
