//! Tests of the dispatcher with a simulated clock and device.

use std::sync::mpsc;

use keycore_wire::{KeyAlgorithm, SignMechanism};

use super::*;
use crate::device::restart_limits::PERIOD;

/// The defaults of the configuration.
const TIMEOUTS: Timeouts = Timeouts {
    call: Duration::from_secs(2),
    max_wait: Duration::from_secs(1),
    restart_wait: Duration::from_secs(2),
    start: Duration::from_secs(30),
    generate: Duration::from_mins(2),
    probe_interval: Duration::from_secs(10),
};

type Pending = mpsc::Receiver<Result<Reply, Failure>>;

struct Simulation {
    dispatcher: Dispatcher,
    now: Instant,
    /// The calls that have been sent to the child, and not yet taken by the test.
    sent: VecDeque<(u64, Arc<Call>)>,
}

impl Simulation {
    fn new(sessions: u16) -> Self {
        let now = Instant::now();
        let dispatcher = Dispatcher::new(TIMEOUTS, sessions, now);
        let mut simulation = Self { dispatcher, now, sent: VecDeque::new() };
        simulation.start_child();
        simulation
    }

    fn update(&mut self, change: impl FnOnce(&mut Dispatcher, Instant)) {
        change(&mut self.dispatcher, self.now);
        let output = self.dispatcher.take_output();
        self.sent.extend(output.calls);
        output
            .answers
            .into_iter()
            .for_each(|(respond, result)| respond(result, &mut Batch::default()));
    }

    fn start_child(&mut self) {
        let info = self.dispatcher.info().clone();
        self.update(|dispatcher, now| dispatcher.child_ready(info, now));
    }

    fn exit_child(&mut self) {
        self.sent.clear();
        self.update(|dispatcher, now| dispatcher.child_exited("exited".into(), now));
    }

    fn advance(&mut self, millis: u64) {
        self.now += Duration::from_millis(millis);
        self.update(Dispatcher::tick);
    }

    fn submit(&mut self, call: Call) -> Pending {
        let (sender, receiver) = mpsc::channel();
        let respond: Responder = Box::new(move |result, _| drop(sender.send(result)));
        self.update(|dispatcher, now| dispatcher.submit(call, respond, now));
        receiver
    }

    fn sign(&mut self, message: u64) -> Pending {
        self.sign_with(key(), message)
    }

    fn sign_with(&mut self, key: KeyReference, message: u64) -> Pending {
        self.submit(Call::Sign(SignRequest {
            key,
            algorithm: KeyAlgorithm::P256,
            mechanism: SignMechanism::best(KeyAlgorithm::P256),
            prehashed: false,
            data: message.to_be_bytes().into(),
        }))
    }

    /// Finishes the oldest call.
    fn finish(&mut self, result: Result<Reply, Fault>) {
        let (id, _) = self.sent.pop_front().unwrap();
        self.update(|dispatcher, now| dispatcher.finished(id, result, now));
    }

    fn succeed(&mut self) {
        self.finish(Ok(Reply::Signature(vec![1])));
    }

    /// Finishes calls until none is left. Those with [`key`] get `fault`, and the others succeed.
    fn finish_all(&mut self, fault: &Fault) {
        while let Some((_, call)) = self.sent.front() {
            match signing_key(call) == Some(&key()) {
                true => self.finish(Err(fault.clone())),
                false => self.succeed(),
            }
        }
    }

    /// Lets a successor take over if one is wanted, and returns whether it was.
    fn switch_child(&mut self) -> bool {
        let is_wanted = self.dispatcher.successor_reason().is_some();
        if is_wanted {
            self.sent.clear();
            let info = self.dispatcher.info().clone();
            self.update(|dispatcher, now| dispatcher.successor_ready(info, now));
        }
        is_wanted
    }

    /// Offers a signature every `interval` milliseconds for 24 s, to a device that needs `latency`
    /// for each and works on `parallel` at once.
    fn run_load(&mut self, interval: u64, latency: u64, parallel: usize) -> Load {
        let mut load = Load::default();
        let mut waiting = Vec::new();
        let mut finishing = VecDeque::new();
        for time in 0..24_000 {
            while finishing.pop_front_if(|end| *end <= time).is_some() {
                self.succeed();
            }
            if time % interval == 0 {
                waiting.push((time, self.sign(time)));
            }
            finishing.resize(self.sent.len().min(parallel), time + latency);
            waiting.retain(|(start, pending)| {
                match pending.try_recv() {
                    Ok(Ok(_)) => load.signed += 1,
                    Ok(Err(Failure::Busy(_))) => load.refusal_times.push(time - start),
                    Ok(Err(other)) => panic!("{other}"),
                    Err(_) => return true,
                }
                false
            });
            self.advance(1);
            assert_eq!(self.dispatcher.restart_reason(), None);
        }
        load
    }
}

#[derive(Default)]
struct Load {
    signed: usize,
    /// How long each refused request has waited, in milliseconds.
    refusal_times: Vec<u64>,
}

fn key() -> KeyReference {
    KeyReference { id: vec![1], label: String::new() }
}

fn other_key() -> KeyReference {
    KeyReference { id: vec![2], label: String::new() }
}

/// Returns `None` if the call has not been answered.
fn outcome(pending: &Pending) -> Option<Result<(), Failure>> {
    pending.try_recv().ok().map(|result| result.map(drop))
}

fn unavailable(reason: &str) -> Option<Result<(), Failure>> {
    Some(Err(Failure::Unavailable(reason.into())))
}

#[test]
fn an_overloaded_device_signs_at_its_full_rate_and_refuses_the_rest_early() {
    for (interval, latency) in [(333, 1000), (33, 100), (100, 400)] {
        let load = Simulation::new(8).run_load(interval, latency, 1);
        assert_eq!(load.signed as u64, 24_000 / latency - 1, "{latency} ms");
        let late = load.refusal_times.iter().filter(|&&time| time > 0).count();
        assert!(late * 10 < load.refusal_times.len(), "{latency} ms: {:?}", load.refusal_times);
    }
}

#[test]
fn a_parallel_device_gets_all_its_sessions() {
    let load = Simulation::new(32).run_load(1, 25, 32);
    assert!(load.signed > 23_900 && load.refusal_times.is_empty(), "{}", load.signed);
}

#[test]
fn signatures_are_shared_while_pending_and_for_five_seconds() {
    let mut simulation = Simulation::new(8);
    let merged = [simulation.sign(1), simulation.sign(1)];
    simulation.succeed();
    assert_eq!(merged.each_ref().map(outcome), [Some(Ok(())), Some(Ok(()))]);
    simulation.advance(4999);
    assert_eq!(outcome(&simulation.sign(1)), Some(Ok(())));
    assert!(simulation.sent.is_empty());
    simulation.advance(1);
    assert_eq!(outcome(&simulation.sign(1)), None);
}

#[test]
fn requests_wait_for_a_new_child_only_at_the_start_of_an_outage() {
    let mut simulation = Simulation::new(8);
    let hung = simulation.sign(1);
    simulation.advance(2000);
    assert_eq!(simulation.dispatcher.restart_reason(), Some("the device did not answer within 2s"));
    simulation.advance(1000);
    simulation.exit_child();
    let late = simulation.sign(2);
    simulation.advance(999);
    assert_eq!(
        (outcome(&hung), simulation.dispatcher.status(simulation.now).problem),
        (None, None)
    );
    simulation.advance(1);
    for pending in [hung, late, simulation.sign(3)] {
        assert_eq!(outcome(&pending), unavailable("exited"));
    }
    simulation.start_child();
    assert_eq!(
        (simulation.sent.len(), simulation.dispatcher.status(simulation.now).problem),
        (0, None)
    );
}

#[test]
fn the_time_without_a_child_does_not_count_as_waiting() {
    let mut simulation = Simulation::new(1);
    let pending = [simulation.sign(1), simulation.sign(2)];
    simulation.exit_child();
    simulation.advance(1900);
    simulation.start_child();
    for pending in pending {
        simulation.advance(50);
        simulation.succeed();
        assert_eq!(outcome(&pending), Some(Ok(())));
    }
}

#[test]
fn a_slow_key_generation_is_not_interrupted_for_the_signatures_behind_it() {
    let mut simulation = Simulation::new(8);
    let generated =
        simulation.submit(Call::Generate { key: key(), algorithm: KeyAlgorithm::Rsa4096 });
    let blocked = simulation.sign(1);
    simulation.advance(60_000);
    assert!(matches!(outcome(&blocked), Some(Err(Failure::Busy(_)))));
    simulation.finish(Ok(Reply::Done));
    assert_eq!(outcome(&generated), Some(Ok(())));
    simulation.advance(1999);
    assert_eq!(simulation.dispatcher.restart_reason(), None);
    simulation.advance(1);
    assert!(simulation.dispatcher.restart_reason().is_some());
}

#[test]
fn a_throttled_device_gets_fewer_calls_until_it_recovers() {
    let mut simulation = Simulation::new(8);
    let mut message = 0;
    let mut calls_in_a_second = |simulation: &mut Simulation, is_throttled: bool| {
        let mut calls = 0;
        for _ in 0..1000 {
            message += 1;
            simulation.sign(message);
            simulation.advance(1);
            while !simulation.sent.is_empty() {
                calls += 1;
                let busy = Failure::Busy("throttled".into()).into();
                simulation.finish(if is_throttled { Err(busy) } else { Ok(Reply::Done) });
            }
        }
        calls
    };
    assert_eq!(calls_in_a_second(&mut simulation, false), 1000);
    assert!(calls_in_a_second(&mut simulation, true) < 20);
    assert_eq!(simulation.dispatcher.restart_reason(), None);
    let recovery: Vec<_> = (0..15).map(|_| calls_in_a_second(&mut simulation, false)).collect();
    assert_eq!(recovery.last(), Some(&1000), "{recovery:?}");
}

#[test]
fn only_recently_throttled_signatures_slow_down_signing() {
    for is_signature in [false, true] {
        signing_is_fast_after_throttling(is_signature);
    }
}

fn signing_is_fast_after_throttling(is_signature: bool) {
    let mut simulation = Simulation::new(8);
    for message in 0..12 {
        match is_signature {
            true => simulation.sign(message),
            false => {
                simulation.submit(Call::Generate { key: key(), algorithm: KeyAlgorithm::P256 })
            }
        };
        while simulation.sent.is_empty() {
            simulation.advance(10);
        }
        simulation.finish(Err(Failure::Busy("throttled".into()).into()));
    }
    simulation.advance(if is_signature { 9000 } else { 0 });
    let pending: Vec<_> = (100..112).map(|message| simulation.sign(message)).collect();
    for _ in &pending {
        simulation.succeed();
    }
    assert!(pending.iter().all(|pending| outcome(pending) == Some(Ok(()))));
}

#[test]
fn a_wrong_missing_or_failing_key_causes_few_restarts() {
    let mut simulation = Simulation::new(8);
    let failed = Fault::Device("failed".into());
    let restarts = [(); 4].map(|()| {
        for _burst in 0..3 {
            simulation.update(|dispatcher, now| dispatcher.wrong_signature(key(), now));
        }
        simulation.advance(1);
        simulation.finish_all(&failed);
        simulation.switch_child()
    });
    assert_eq!(restarts, [true, true, true, false]);

    for (fault, expected) in [
        (Fault::KeyNotVisible("gone".into()), Failure::NotFound("gone".into())),
        (failed, Failure::Unavailable("failed".into())),
    ] {
        simulation.now += PERIOD;
        let restarts = [(); 4].map(|()| {
            let pending = simulation.sign(1);
            simulation.finish_all(&fault);
            let restarts = simulation.switch_child();
            simulation.finish_all(&fault);
            assert_eq!(outcome(&pending), Some(Err(expected.clone())));
            restarts
        });
        assert_eq!(restarts, [true, true, true, false]);
    }
    assert_eq!(simulation.dispatcher.restart_reason(), None);
}

#[test]
fn a_key_that_waits_for_a_successor_leaves_half_the_sessions_to_others() {
    let mut simulation = Simulation::new(8);
    simulation.sign_with(other_key(), 0);
    simulation.succeed();
    let pending: Vec<_> = (0..8).map(|message| simulation.sign(message)).collect();
    let failed = Fault::Device("failed".into());
    simulation.finish_all(&failed);
    assert_eq!(pending.iter().filter_map(outcome).count(), 4);
    simulation.advance(2000);
    simulation.finish_all(&failed);
    assert_eq!(pending.iter().filter_map(outcome).count(), 4);
    assert_eq!(simulation.dispatcher.restart_reason(), None);
}

#[test]
fn a_signature_that_hangs_while_other_keys_sign_stops_no_child() {
    let mut simulation = Simulation::new(8);
    simulation.sign_with(other_key(), 0);
    simulation.succeed();
    let hung = simulation.sign(1);
    for attempt in 1..=2 {
        simulation.sent.retain(|(_, call)| signing_key(call) != Some(&key()));
        simulation.advance(1);
        simulation.sign_with(other_key(), attempt);
        simulation.finish_all(&Fault::Device(String::new()));
        simulation.advance(1999);
        simulation.finish_all(&Fault::Device(String::new()));
        assert_eq!(simulation.dispatcher.restart_reason(), None);
        assert!(simulation.switch_child());
    }
    assert_eq!(outcome(&hung), unavailable("the device did not answer within 2s"));
    assert_eq!(outcome(&simulation.sign(2)), unavailable(QUARANTINED));
    simulation.finish_all(&Fault::Device(String::new()));
    simulation.now += PERIOD;
    let pending = simulation.sign(3);
    simulation.succeed();
    assert_eq!(outcome(&pending), Some(Ok(())));
}

#[test]
fn a_child_that_signed_wrongly_fills_no_cache() {
    let mut simulation = Simulation::new(8);
    simulation.sign(1);
    simulation.update(|dispatcher, now| dispatcher.wrong_signature(key(), now));
    simulation.succeed();
    assert_eq!(outcome(&simulation.sign(1)), None);
}

#[test]
fn the_queue_is_bounded_during_an_outage() {
    let mut simulation = Simulation::new(8);
    simulation.exit_child();
    let pending: Vec<_> = (0..=MAX_JOBS as u64).map(|message| simulation.sign(message)).collect();
    assert_eq!(pending.iter().filter_map(outcome).count(), 1);
}
