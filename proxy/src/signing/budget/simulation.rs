//! Simulates clients and an engine around the signing budget, with a paused clock.

use std::cell::Cell;
use std::future::pending;
use std::ops::Range;
use std::rc::Rc;

use proptest::prelude::*;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{sleep, sleep_until};

use super::*;
use crate::quic::Presence;

const SECOND: Duration = Duration::from_secs(1);

/// A proxy with the limits of 64 workers, and an engine that signs in order of arrival.
struct Simulation {
    budget: Arc<SigningBudget>,
    start: Instant,
    /// Signatures per second.
    capacity: u32,
    round_trip: Duration,
    busy_until: Cell<Instant>,
    /// Signatures fail until this time, because the engine restarts.
    down_until: Cell<Instant>,
    queue_limit: Cell<usize>,
}

#[derive(Debug, Clone, Copy)]
enum Client {
    /// Closes its connection after so many seconds.
    Tcp(u32),
    /// Repeats its hello as RFC 9002 requires, and leaves silently after so many seconds.
    Quic(u32),
}

const PATIENT: Client = Client::Tcp(3600);

#[derive(Debug, PartialEq)]
enum Failure {
    Refused,
    Left,
}

/// The time after which a client was served.
type Outcome = Result<Duration, Failure>;

impl Simulation {
    fn run(capacity: u32, round_trip: Duration, test: impl AsyncFnOnce(&Rc<Self>)) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        LocalSet::new().block_on(&runtime, async {
            let start = Instant::now();
            let budget = SigningBudget::new(Arc::default());
            let it = Rc::new(Self {
                budget,
                start,
                capacity,
                round_trip,
                busy_until: start.into(),
                down_until: start.into(),
                queue_limit: Limits::default().signature_queue.into(),
            });
            test(&it).await;
            // The proxy notices late that a QUIC client has left.
            sleep(SECOND * 100).await;
            assert!(it.budget.schedule().is_empty());
        });
    }

    async fn handshake(self: &Rc<Self>, site: &str, client: Client) -> Outcome {
        let (Client::Tcp(seconds) | Client::Quic(seconds)) = client;
        let start = Instant::now();
        let leaves_at = start + seconds * SECOND;
        let this = Rc::clone(self);
        let site = site.to_owned();
        // The proxy's side continues after the client has left.
        let proxy = tokio::task::spawn_local(async move {
            match client {
                Client::Tcp(_) => {
                    let departure = async || {
                        sleep_until(leaves_at).await;
                        Instant::now()
                    };
                    this.sign(&site, BudgetLimits::new, leaves_at, departure).await
                }
                Client::Quic(_) => {
                    let presence = Presence::new();
                    let departure = async || presence.departure().await;
                    tokio::select! {
                        biased;
                        () = retransmit(&presence, leaves_at) => unreachable!(),
                        it = this.sign(&site, BudgetLimits::for_quic, leaves_at, departure) => it,
                    }
                }
            }
        });
        tokio::select! {
            biased;
            () = sleep_until(leaves_at) => Err(Failure::Left),
            result = proxy => result.unwrap().map(|()| start.elapsed()),
        }
    }

    async fn sign(
        &self,
        site: &str,
        new_limits: fn(&Limits) -> BudgetLimits,
        leaves_at: Instant,
        departure: impl AsyncFn() -> Instant,
    ) -> Result<(), Failure> {
        let limits = new_limits(&Limits {
            signatures: 2048,
            signatures_per_site: 1024,
            signature_queue: self.queue_limit.get(),
            ..Limits::default()
        });
        let slot = self.budget.acquire(site, limits, departure()).await;
        let mut slot = slot.map_err(|_| Failure::Refused)?;
        if Instant::now() < self.down_until.get() {
            sleep(SECOND / 2).await;
            return Err(Failure::Refused);
        }
        let signing_starts = self.busy_until.get().max(Instant::now());
        let queued = signing_starts - Instant::now();
        slot.sample =
            Some(Sample { queued, latency: queued + SECOND / self.capacity + self.round_trip });
        self.busy_until.set(signing_starts + SECOND / self.capacity);
        sleep_until(self.busy_until.get() + self.round_trip).await;
        let wait = slot.wait;
        drop(slot);
        if let Some(wait) = wait
            && leaves_at <= Instant::now()
        {
            self.budget.on_client_left(site, wait, departure().await);
        }
        Ok(())
    }

    /// Runs `count` clients that connect again at once, like those of a load generator. Returns the
    /// start and the outcome of each handshake.
    async fn closed_loop(
        self: &Rc<Self>,
        count: u32,
        client: Client,
        seconds: Range<u32>,
    ) -> Vec<(Instant, Outcome)> {
        sleep_until(self.start + SECOND * seconds.start).await;
        let end = self.start + SECOND * seconds.end;
        let mut clients = JoinSet::new();
        for index in 0..count {
            let this = Rc::clone(self);
            // Equal round trips would keep the clients in step with the engine.
            let round_trip = SECOND * (30 + index * 37 % 100) / 1000;
            clients.spawn_local(async move {
                let mut outcomes = Vec::new();
                while let start = Instant::now()
                    && start < end
                {
                    outcomes.push((start, this.handshake("0", client).await));
                    sleep(round_trip).await;
                }
                outcomes
            });
        }
        clients.join_all().await.into_iter().flatten().collect()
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

/// Repeats a QUIC client's hello until it leaves. Never returns.
async fn retransmit(presence: &Presence, leaves_at: Instant) {
    let mut interval = SECOND;
    while Instant::now() + interval < leaves_at {
        sleep(interval).await;
        presence.on_datagram();
        interval *= 2;
    }
    pending::<()>().await;
}

#[derive(Debug, Clone, Copy)]
enum Disturbance {
    /// Impatient clients, at this multiple of the capacity.
    Flood(Client, u32),
    /// So many clients that leave after a second or three, and retry at once.
    Retries(Client, u32),
    /// The engine signs nothing.
    Pause,
    /// The engine's signatures fail.
    Restart,
    /// The queue has no space.
    FullQueue,
}

impl Disturbance {
    fn any() -> impl Strategy<Value = Self> {
        let impatient =
            || prop_oneof![Just(Client::Tcp(1)), Just(Client::Tcp(3)), Just(Client::Quic(3))];
        prop_oneof![
            (impatient(), 1..=5u32).prop_map(|(client, factor)| Self::Flood(client, factor)),
            (impatient(), 10..200u32).prop_map(|(client, count)| Self::Retries(client, count)),
            Just(Self::Pause),
            Just(Self::Restart),
            Just(Self::FullQueue),
        ]
    }

    async fn run(self, it: Rc<Simulation>, seconds: Range<u32>) {
        let end = it.start + SECOND * seconds.end;
        sleep_until(it.start + SECOND * seconds.start).await;
        match self {
            Self::Flood(client, factor) => {
                let count = it.capacity * factor * (seconds.end - seconds.start);
                it.offer(count, client, seconds, 0..1).await;
            }
            Self::Retries(client, count) => drop(it.closed_loop(count, client, seconds).await),
            Self::Pause => it.busy_until.set(it.busy_until.get().max(end)),
            Self::Restart => it.down_until.set(it.down_until.get().max(end)),
            Self::FullQueue => {
                // Slots that the window withholds extend the queue, so a flood must fill it too.
                it.queue_limit.set(0);
                tokio::join!(
                    it.offer(1100, Client::Tcp(3), seconds.start..seconds.start, 0..1),
                    async {
                        sleep_until(end).await;
                        it.queue_limit.set(Limits::default().signature_queue);
                    }
                );
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::with_cases(32)
    })]

    /// Undisturbed, the load test's clients wait for a share of their timeout, so none fails.
    #[test]
    fn an_overload_ends_with_its_cause(
        capacity in 10..20u32,
        timeout in prop::sample::select(vec![2, 3, 5, 20]),
        percent in 20..=95u32,
        is_quic in any::<bool>(),
        is_endless in prop::bool::weighted(0.25),
        disturbances in prop::collection::vec((Disturbance::any(), 0..10u32, 1..=20u32), 1..=3),
    ) {
        Simulation::run(capacity, Duration::ZERO, async |it| {
            // QUIC clients that have left stay in the queue for a while, and need spare capacity.
            let percent = if is_quic { percent * 3 / 4 } else { percent };
            let seconds = if is_endless { 3600 } else { timeout };
            let client = if is_quic { Client::Quic(seconds) } else { Client::Tcp(seconds) };
            let mut tasks = JoinSet::new();
            let mut last_second = 0;
            for (disturbance, start, seconds) in disturbances {
                tasks.spawn_local(disturbance.run(Rc::clone(it), start..start + seconds));
                last_second = last_second.max(start + seconds);
            }
            let (outcomes, _) = tokio::join!(
                it.closed_loop(capacity * timeout * percent / 100, client, 0..last_second + 70),
                tasks.join_all(),
            );
            // The last impatient QUIC client is known to have left after five seconds.
            let ended = it.start + SECOND * (last_second + 5);
            // A client that was queued until then may time out, and so may its successor.
            let drained = ended + SECOND * 40;
            assert!(outcomes.iter().any(|(start, _)| *start > drained));
            for (start, outcome) in outcomes {
                let time = start - it.start;
                assert!(start < ended || outcome != Err(Failure::Refused), "refused at {time:?}");
                assert!(start < drained || outcome.is_ok(), "left at {time:?}");
            }
        });
    }
}

#[test]
fn goodput_holds_during_an_overload_and_latency_recovers() {
    let cases = [
        (Client::Tcp(3), 1, 20),
        (Client::Tcp(1), 1, 20),
        (Client::Tcp(10), 1, 20),
        (Client::Quic(3), 1, 70),
        (Client::Quic(5), 1, 20),
        (Client::Tcp(3), 5000, 70),
        (Client::Tcp(3), 1, 5),
        (Client::Tcp(3), 1, 2),
    ];
    for case @ (client, sites, capacity) in cases {
        for factor in [2, 5] {
            Simulation::run(capacity, Duration::ZERO, async |it| {
                let rate = capacity * factor;
                let (_, steady, _, after) = tokio::join!(
                    it.offer(rate * 25, client, 0..25, 0..sites),
                    it.offer(rate * 10, client, 25..35, 0..sites),
                    it.offer(rate * 2, client, 35..37, 0..sites),
                    it.offer(5, client, 49..54, 0..sites),
                );
                let served = steady.iter().flatten().count();
                assert!(served >= capacity as usize * 9, "{case:?}, {factor}: {served}");
                let is_quick =
                    |it: &Outcome| matches!(it, Ok(time) if *time < 2 * SECOND / capacity);
                assert!(after.iter().all(is_quick), "{case:?}, {factor}: {after:?}");
            });
        }
    }
}

#[test]
fn a_lasting_flood_delays_patient_clients_only_briefly() {
    for flood in [Client::Tcp(3), Client::Quic(3)] {
        Simulation::run(10, Duration::ZERO, async |it| {
            let (_, patient) = tokio::join!(
                it.offer(50 * 60, flood, 0..60, 0..1),
                it.offer(2 * 40, Client::Tcp(8), 15..55, 0..1),
            );
            assert!(patient.iter().all(Result::is_ok), "{flood:?}: {patient:?}");
        });
    }
}

#[test]
fn clients_that_never_leave_do_not_lock_out_the_others() {
    Simulation::run(20, Duration::ZERO, async |it| {
        let (patient, visitors) = tokio::join!(
            it.closed_loop(1000, PATIENT, 0..60),
            it.offer(5 * 40, Client::Tcp(5), 20..60, 0..1),
        );
        assert!(patient.iter().all(|(_, outcome)| outcome.is_ok()));
        let served = visitors.iter().flatten().count();
        assert!(served >= visitors.len() / 4, "{served}");
    });
}

/// Serving the newest client first would make all others time out: 25 a second.
#[test]
fn a_load_test_beyond_its_timeout_loses_only_the_excess() {
    Simulation::run(20, Duration::ZERO, async |it| {
        let outcomes = it.closed_loop(500, Client::Tcp(20), 0..200).await;
        let failed = outcomes.iter().filter(|(_, outcome)| outcome.is_err()).count();
        assert!(failed <= 200 * 8, "{failed}");
    });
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
            it.offer(50, Client::Tcp(10), 10..10, 2..3),
        );
        assert!(light.iter().chain(&burst).all(Result::is_ok), "{light:?} {burst:?}");
    });
}

#[test]
fn a_burst_that_fits_into_the_timeout_is_not_refused() {
    for (count, client, seconds) in [
        (200, Client::Tcp(3), 0),
        (200, Client::Quic(3), 0),
        (900, Client::Quic(10), 0),
        (1600, Client::Tcp(10), 8),
    ] {
        Simulation::run(100, Duration::ZERO, async |it| {
            assert!(it.offer(count, client, 0..seconds, 0..1).await.iter().all(Result::is_ok));
        });
    }
}

#[test]
fn impatient_clients_do_not_cost_a_burst_its_patient_ones() {
    Simulation::run(100, Duration::ZERO, async |it| {
        let (burst, _) = tokio::join!(
            it.offer(600, Client::Tcp(10), 0..0, 0..1),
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
            it.offer(800, Client::Tcp(10), 0..8, 0..1),
            it.offer(80, Client::Tcp(1), 0..8, 0..1),
        );
        assert!(patient.iter().all(Result::is_ok));
    });
}

#[test]
fn a_fixed_number_of_patient_clients_loses_nothing() {
    Simulation::run(145, Duration::ZERO, async |it| {
        let (patient, impatient) = tokio::join!(
            it.closed_loop(1000, Client::Tcp(10), 0..28),
            it.offer(20, Client::Tcp(1), 1..21, 0..1),
        );
        assert!(patient.iter().all(|(_, outcome)| outcome.is_ok()));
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
