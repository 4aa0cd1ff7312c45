//! Simulates the kernel's queue of one worker, with SYN retransmissions, a round trip and a CPU
//! quota, and compares [`Backlog`] with simpler rules. Times are in milliseconds.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use super::{BACKLOG, BATCH, Backlog, Totals};

/// The worker may use 10 ms of every 100 ms.
const QUOTA: f64 = 10.0;
const QUOTA_PERIOD: u64 = 100;
const HANDSHAKE_COST: f64 = 0.36;
/// The cost of a client that has left before it is accepted.
const DEPARTED_COST: f64 = HANDSHAKE_COST / 4.0;
/// Handshakes per second.
const CAPACITY: f64 = QUOTA / HANDSHAKE_COST * 10.0;

#[derive(Debug, Clone, Copy)]
enum Rule {
    Fixed(u32),
    /// The length is this many seconds of the worker's capacity.
    Rate(f64),
    Adaptive,
}

#[derive(Clone)]
struct Scenario {
    round_trip: u64,
    /// Clients that wait for five seconds, and then connect again.
    patient: u64,
    disturbance: Disturbance,
    during: Range<u64>,
}

#[derive(Clone, Copy)]
enum Disturbance {
    /// This many more clients connect in a loop, and all leave at its end.
    Burst(u64),
    /// Clients that wait for three seconds arrive at this multiple of the capacity.
    Flood(f64),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Patient,
    Burst,
    Flood,
}

struct Client {
    kind: Kind,
    deadline: u64,
    is_done: bool,
}

#[derive(Clone, Copy)]
enum Event {
    Connect(Kind),
    /// A client's SYN arrives, after this many earlier ones.
    Syn(usize, u32),
    /// Its ClientHello arrives, and is repeated after this time if the queue is full.
    Hello(usize, u64),
    Served(usize),
    Timeout(usize),
    /// The worker notices that a client has left during its handshake.
    Departure,
}

#[derive(Debug, Default)]
struct Outcome {
    patient_lost: u32,
    /// Those of them that were lost more than ten seconds after the disturbance.
    lost_late: u32,
    /// The share of the capacity that was served in the last third of the disturbance.
    goodput: f64,
}

struct Simulation {
    scenario: Scenario,
    rule: Rule,
    backlog: Backlog,
    events: BTreeMap<u64, Vec<Event>>,
    clients: Vec<Client>,
    queue: VecDeque<usize>,
    totals: Totals,
    outcome: Outcome,
}

impl Simulation {
    fn run(scenario: &Scenario, rule: Rule) -> Outcome {
        let start = Instant::now();
        let mut simulation = Self {
            scenario: scenario.clone(),
            rule,
            backlog: Backlog::new(start),
            events: BTreeMap::new(),
            clients: Vec::new(),
            queue: VecDeque::new(),
            totals: Totals::default(),
            outcome: Outcome::default(),
        };
        simulation.schedule_arrivals();
        let mut quota = 0.0_f64;
        for now in 0..scenario.during.end + 25_000 {
            while let Some(events) = simulation.events.remove(&now) {
                events.into_iter().for_each(|event| simulation.handle(event, now));
            }
            if now % QUOTA_PERIOD == 0 {
                quota = QUOTA + quota.min(0.0);
            }
            let floor = (quota - 1.0).max(0.0);
            while quota > floor {
                let Some(cost) = simulation.accept(now) else { break };
                quota -= cost;
                if simulation.totals.accepted.is_multiple_of(BATCH.into()) {
                    let queued = || simulation.queue.len() as u32;
                    let now = start + Duration::from_millis(now);
                    simulation.backlog.update(simulation.totals, queued, now);
                }
            }
        }
        simulation.outcome
    }

    fn schedule_arrivals(&mut self) {
        let Scenario { patient, disturbance, during, .. } = self.scenario.clone();
        (0..patient).for_each(|number| self.at(number % 100, Event::Connect(Kind::Patient)));
        let (kind, count, span) = match disturbance {
            Disturbance::Burst(count) => (Kind::Burst, count, 100),
            Disturbance::Flood(factor) => {
                let span = during.end - during.start;
                (Kind::Flood, (factor * CAPACITY * span as f64 / 1000.0) as u64, span)
            }
        };
        for number in 0..count {
            self.at(during.start + number * span / count, Event::Connect(kind));
        }
    }

    fn at(&mut self, time: u64, event: Event) {
        self.events.entry(time).or_default().push(event);
    }

    fn is_full(&self) -> bool {
        let length = match self.rule {
            Rule::Fixed(length) => length,
            Rule::Rate(seconds) => (CAPACITY * seconds) as u32,
            Rule::Adaptive => self.backlog.length,
        };
        self.queue.len() > length as usize
    }

    fn handle(&mut self, event: Event, now: u64) {
        let Scenario { round_trip, during, .. } = self.scenario.clone();
        match event {
            Event::Connect(Kind::Burst) if now >= during.end => {}
            Event::Connect(kind) => {
                let deadline = match kind {
                    Kind::Patient => now + 5000,
                    Kind::Burst => during.end,
                    Kind::Flood => now + 3000,
                };
                let id = self.clients.len();
                self.clients.push(Client { kind, deadline, is_done: false });
                self.at(now + round_trip / 2, Event::Syn(id, 0));
                self.at(deadline, Event::Timeout(id));
            }
            Event::Syn(id, _) | Event::Hello(id, _) | Event::Served(id) | Event::Timeout(id)
                if self.clients[id].is_done => {}
            // Linux repeats a SYN every second at first, with a coarse timer.
            Event::Syn(id, sent) if self.is_full() => {
                let delay = (1000 << sent.saturating_sub(4)) + id as u64 % 30;
                self.at(now + delay, Event::Syn(id, sent + 1));
            }
            Event::Syn(id, _) => self.at(now + round_trip, Event::Hello(id, 200 + round_trip)),
            Event::Hello(id, delay) if self.is_full() => {
                self.at(now + delay, Event::Hello(id, 2 * delay));
            }
            Event::Hello(id, _) => self.queue.push_back(id),
            Event::Served(id) => {
                let third = (during.end - during.start) / 3;
                if (during.end - third..during.end).contains(&now) {
                    self.outcome.goodput += 1000.0 / (CAPACITY * third as f64);
                }
                self.finish(id, now + round_trip);
            }
            Event::Timeout(id) => {
                if self.clients[id].kind == Kind::Patient {
                    self.outcome.patient_lost += 1;
                    self.outcome.lost_late += u32::from(now > during.end + 10_000);
                }
                self.finish(id, now);
            }
            Event::Departure => self.totals.departed += 1,
        }
    }

    fn finish(&mut self, id: usize, now: u64) {
        self.clients[id].is_done = true;
        let kind = self.clients[id].kind;
        if kind != Kind::Flood {
            self.at(now + 1, Event::Connect(kind));
        }
    }

    /// Serves the next client of the queue, and returns the CPU time.
    fn accept(&mut self, now: u64) -> Option<f64> {
        let Some(id) = self.queue.pop_front() else {
            self.backlog.on_empty();
            return None;
        };
        self.totals.accepted += 1;
        if self.clients[id].is_done {
            self.totals.departed += 1;
            return Some(DEPARTED_COST);
        }
        // The signature takes a few milliseconds.
        let served_at = now + 3 + self.scenario.round_trip / 2;
        if served_at < self.clients[id].deadline {
            self.at(served_at, Event::Served(id));
        } else {
            self.at(now + self.scenario.round_trip + 1, Event::Departure);
        }
        Some(HANDSHAKE_COST)
    }
}

fn burst(round_trip: u64) -> Scenario {
    Scenario { round_trip, patient: 800, disturbance: Disturbance::Burst(800), during: 5000..8000 }
}

fn flood(factor: f64, round_trip: u64) -> Scenario {
    Scenario { round_trip, patient: 0, disturbance: Disturbance::Flood(factor), during: 0..24_000 }
}

/// Returns a flood of this duration among patient clients.
fn mixed(seconds: u64) -> Scenario {
    Scenario { patient: 800, during: 5000..5000 + 1000 * seconds, ..flood(3.0, 0) }
}

/// Returns whether a rule loses no patient client to a burst, and keeps 85% in a flood. A short
/// flood must cost no more of them than with nginx's rule, and none may be lost long after any.
fn passes(rule: Rule) -> bool {
    let bursts = [burst(0), burst(80)].map(|it| Simulation::run(&it, rule).patient_lost);
    let floods = [flood(2.0, 0), flood(5.0, 0), flood(2.3, 80), flood(5.0, 80)]
        .map(|it| Simulation::run(&it, rule).goodput);
    let [short, long] = [3, 15].map(|seconds| Simulation::run(&mixed(seconds), rule));
    let losses = [&short, &long].map(|it| (it.patient_lost, it.lost_late));
    println!("{rule:?}: bursts {bursts:?}, floods {floods:.2?}, both {losses:?}");
    bursts == [0, 0]
        && floods.iter().all(|&goodput| goodput >= 0.85)
        && short.lost_late + long.lost_late == 0
        && short.patient_lost <= Simulation::run(&mixed(3), Rule::Fixed(BACKLOG)).patient_lost
}

#[test]
fn only_an_adaptive_length_serves_both_bursts_and_floods() {
    for rule in [Rule::Fixed(BACKLOG), Rule::Fixed(511), Rule::Rate(0.4), Rule::Rate(3.0)] {
        assert!(!passes(rule), "{rule:?} is simpler, and would do");
    }
    assert!(passes(Rule::Adaptive));
}
