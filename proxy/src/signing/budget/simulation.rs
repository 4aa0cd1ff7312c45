//! Simulates clients and an engine around the signing budget, with a paused clock.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;

use tokio::task::{JoinSet, LocalSet};
use tokio::time::{sleep, sleep_until};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// A proxy with the limits of 64 workers, and an engine that signs in order of arrival.
struct Simulation {
    budget: Arc<SigningBudget>,
    start: Instant,
    /// Signatures per second.
    capacity: u32,
    round_trip: Duration,
    busy_until: Cell<Instant>,
}

#[derive(Debug, Clone, Copy)]
enum Client {
    Patient,
    /// Closes its connection after so many seconds.
    Tcp(u32),
    /// Leaves silently after three seconds.
    Quic,
}

/// The time after which a client was served, or else was refused or left.
type Outcome = Result<Duration, Duration>;

impl Simulation {
    fn run(capacity: u32, round_trip: Duration, test: impl AsyncFnOnce(&Rc<Self>)) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        LocalSet::new().block_on(&runtime, async {
            let start = Instant::now();
            let budget = SigningBudget::new(Arc::default());
            let it =
                Rc::new(Self { budget, start, capacity, round_trip, busy_until: start.into() });
            test(&it).await;
            assert!(it.budget.schedule().is_empty());
        });
    }

    async fn handshake(&self, site: &str, client: Client) -> Outcome {
        let start = Instant::now();
        let limits = Limits { signatures: 2048, signatures_per_site: 1024, ..Limits::default() };
        let [tcp, quic] = [BudgetLimits::new, BudgetLimits::for_quic]
            .map(|new| new(&limits, &Timeouts::default(), start));
        let (limits, closes_after, leaves_after) = match client {
            Client::Patient => (tcp, 10, 10),
            Client::Tcp(seconds) => (tcp, seconds, seconds),
            Client::Quic => (quic, 10, 3),
        };
        let slot = timeout_at(start + closes_after * SECOND, self.budget.acquire(site, limits));
        let Ok(Ok(mut slot)) = slot.await else { return Err(start.elapsed()) };
        let signing_starts = self.busy_until.get().max(Instant::now());
        let queued = signing_starts - Instant::now();
        slot.sample =
            Some(Sample { queued, latency: queued + SECOND / self.capacity + self.round_trip });
        self.busy_until.set(signing_starts + SECOND / self.capacity);
        sleep_until(self.busy_until.get() + self.round_trip).await;
        let time = start.elapsed();
        if time >= closes_after * SECOND {
            self.budget.on_client_left(site, slot.wait);
        }
        if time < leaves_after * SECOND { Ok(time) } else { Err(time) }
    }

    /// Spreads `count` clients evenly over a period and some sites.
    async fn offer(
        self: &Rc<Self>,
        count: u32,
        client: Client,
        seconds: Range<u32>,
        sites: Range<u32>,
    ) -> Vec<Outcome> {
        let mut clients = JoinSet::new();
        for (index, site) in (0..count).zip(sites.cycle()) {
            let offset = SECOND * (seconds.end - seconds.start) * index / count;
            let arrival = self.start + SECOND * seconds.start + offset;
            let this = Rc::clone(self);
            clients.spawn_local(async move {
                sleep_until(arrival).await;
                this.handshake(&site.to_string(), client).await
            });
        }
        clients.join_all().await
    }
}

#[test]
fn goodput_holds_during_an_overload_and_latency_recovers() {
    let cases = [
        (Client::Tcp(3), 1, 70),
        (Client::Tcp(1), 1, 70),
        (Client::Quic, 1, 70),
        (Client::Patient, 1, 70),
        (Client::Tcp(3), 5000, 70),
        (Client::Tcp(3), 1, 5),
    ];
    for case @ (client, sites, capacity) in cases {
        for factor in [2, 5] {
            Simulation::run(capacity, Duration::ZERO, async |it| {
                let rate = capacity * factor;
                let (_, steady, after) = tokio::join!(
                    it.offer(rate * 20, client, 0..20, 0..sites),
                    it.offer(rate * 10, client, 20..30, 0..sites),
                    it.offer(5, client, 32..37, 0..sites),
                );
                let served = steady.iter().flatten().count();
                assert!(served >= capacity as usize * 9, "{case:?}, {factor}: {served}");
                let slowest = steady.iter().filter_map(|it| it.err()).max().unwrap();
                assert!(slowest < SECOND, "{case:?}, {factor}: refused after {slowest:?}");
                let is_quick = |it: &Outcome| it.is_ok_and(|time| time < 2 * SECOND / capacity);
                assert!(after.iter().all(is_quick), "{case:?}, {factor}: {after:?}");
            });
        }
    }
}

#[test]
fn a_slight_overload_causes_no_outage() {
    Simulation::run(100, Duration::ZERO, async |it| {
        let outcomes = it.offer(6120, Client::Tcp(1), 0..60, 0..1).await;
        let served = outcomes.iter().flatten().count();
        assert!(served >= 5900, "{served}");
    });
}

#[test]
fn a_flood_costs_another_site_neither_its_clients_nor_its_burst() {
    Simulation::run(100, Duration::ZERO, async |it| {
        let (_, light, burst) = tokio::join!(
            it.offer(10_000, Client::Tcp(3), 0..20, 0..1),
            it.offer(100, Client::Tcp(1), 0..20, 1..2),
            it.offer(50, Client::Patient, 10..10, 2..3),
        );
        assert!(light.iter().chain(&burst).all(Result::is_ok), "{light:?} {burst:?}");
    });
}

#[test]
fn a_burst_that_fits_into_the_timeout_is_not_refused() {
    for (count, client, seconds) in
        [(200, Client::Tcp(3), 0), (200, Client::Quic, 0), (1600, Client::Patient, 8)]
    {
        Simulation::run(100, Duration::ZERO, async |it| {
            assert!(it.offer(count, client, 0..seconds, 0..1).await.iter().all(Result::is_ok));
        });
    }
}

#[test]
fn impatient_clients_do_not_cost_a_burst_its_patient_ones() {
    Simulation::run(100, Duration::ZERO, async |it| {
        let (burst, _) = tokio::join!(
            it.offer(600, Client::Patient, 0..0, 0..1),
            it.offer(80, Client::Tcp(1), 0..8, 0..1),
        );
        assert!(burst.iter().all(Result::is_ok));
    });
}

#[test]
fn a_pause_of_the_engines_is_no_overload() {
    Simulation::run(1000, Duration::ZERO, async |it| {
        it.busy_until.set(it.start + 4 * SECOND);
        let (patient, _) = tokio::join!(
            it.offer(800, Client::Patient, 0..8, 0..1),
            it.offer(80, Client::Tcp(1), 0..8, 0..1),
        );
        assert!(patient.iter().all(Result::is_ok));
    });
}

#[test]
fn a_fixed_number_of_patient_clients_loses_nothing() {
    Simulation::run(145, Duration::ZERO, async |it| {
        let mut clients = JoinSet::new();
        for it in std::iter::repeat_n(Rc::clone(it), 1000) {
            clients.spawn_local(async move {
                for _ in 0..4 {
                    it.handshake("0", Client::Patient).await.unwrap();
                    sleep(SECOND / 1000).await;
                }
            });
        }
        let (_, impatient) =
            tokio::join!(clients.join_all(), it.offer(20, Client::Tcp(1), 1..21, 0..1));
        assert!(impatient.iter().all(Result::is_err));
    });
}

#[test]
fn a_distant_engine_is_used_to_its_capacity() {
    Simulation::run(500, SECOND * 6 / 10, async |it| {
        let (_, steady) = tokio::join!(
            it.offer(10_000, Client::Tcp(3), 0..10, 0..1),
            it.offer(10_000, Client::Tcp(3), 10..20, 0..1),
        );
        let served = steady.iter().flatten().count();
        assert!(served >= 4750, "{served}");
    });
}
