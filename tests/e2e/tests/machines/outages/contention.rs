//! One client per engine concurrently creates, deletes and looks up keys with a shared label.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use hsm_e2e::wait::{self, DEFAULT_TIMEOUT};
use hsm_e2e::writers::{Rng, is_outage, random_idempotency_key};
use hsm_history::{Event, Verdict};
use hsm_hosts::{Cluster, Machine};
use keycore_client::Identity;
use keycore_client::blocking::Client;
use keycore_wire::{
    Attributes, DeleteKey, FindKey, GenerateKey, KeyAlgorithm, KeyId, KeyLabel, KeySelector,
    KeyTemplate, Refusal, RefusalCode,
};

use super::connection::Connection;
use super::label::{self, Step};
use crate::fixture;

/// All clients send at multiples of this interval, so that their requests race. In microseconds.
const TICK_MICROS: u64 = 400_000;
/// How long each label is used. This bounds the checker's work however long the test runs.
const EPOCH_MICROS: u64 = 6 * TICK_MICROS;

/// The state that the contending clients share. Time is divided into epochs, each with its own
/// label.
pub(super) struct Contention {
    started_at: Instant,
    identity: Arc<Identity>,
    /// The history of each epoch's label.
    histories: Mutex<BTreeMap<u64, Vec<Event<Step>>>>,
    /// Acknowledged changes, by host.
    changes: BTreeMap<u8, AtomicUsize>,
}

/// The result of a request.
enum Outcome {
    Answered(Step),
    /// The step may take effect at any later time, or never. `None` if it certainly has no effect.
    Indeterminate(Option<Step>),
}

impl Contention {
    pub(super) fn new(cluster: &Cluster) -> Self {
        let identity = Identity::from_file("web".parse().unwrap(), &cluster.path("password"));
        let identity = identity.unwrap();
        let mut client =
            Client::connect(&fixture::endpoints(cluster.machine(1)), DEFAULT_TIMEOUT).unwrap();
        wait::eventually("web logs in", || client.login(&identity).is_ok());
        let changes =
            cluster.machines().iter().map(|machine| (machine.number(), 0.into())).collect();
        Self { started_at: Instant::now(), identity, histories: Mutex::default(), changes }
    }

    /// Runs the client of one engine until `stop` is set.
    pub(super) fn run_client(&self, machine: &Machine, index: usize, stop: &AtomicBool) {
        let mut rng = Rng::new();
        let mut connection = None;
        let mut last_change = 0;
        while !stop.load(Ordering::Relaxed) {
            // The jitter lets the slower machines win sometimes.
            let pause = TICK_MICROS - self.now() % TICK_MICROS + rng.below(20_000);
            std::thread::sleep(Duration::from_micros(pause));
            let Some(engine) = &mut connection else {
                let token = self.identity.token().unwrap();
                connection = Connection::open(&machine.sockets()[index], token);
                continue;
            };
            let epoch = self.now() / EPOCH_MICROS;
            let newest_key = self.newest_key(epoch);
            let invoked_at = self.now();
            let outcome = match (rng.below(5), newest_key) {
                (0, _) => find(engine, epoch),
                (1 | 2, Some(key)) => delete(engine, key),
                _ => create_key(engine, epoch, &mut rng),
            };
            let completed_at = Some(self.now());
            let event = match outcome {
                // A lookup may be stale, but not older than the last change by the same engine.
                Outcome::Answered(operation @ Step::Found(_)) => {
                    Event { invoked_at: last_change, completed_at, operation }
                }
                Outcome::Answered(operation) => {
                    if matches!(operation, Step::Created(_) | Step::Deleted(_)) {
                        last_change = invoked_at;
                        self.changes[&machine.number()].fetch_add(1, Ordering::Relaxed);
                    }
                    Event { invoked_at, completed_at, operation }
                }
                Outcome::Indeterminate(step) => {
                    connection = None;
                    let Some(operation) = step else { continue };
                    Event { invoked_at, completed_at: None, operation }
                }
            };
            self.histories.lock().unwrap().entry(epoch).or_default().push(event);
        }
    }

    /// Waits until each of these machines has acknowledged another change.
    #[track_caller]
    pub(super) fn await_changes(&self, machines: &[&Machine]) {
        let count = |machine: &&Machine| self.changes[&machine.number()].load(Ordering::Relaxed);
        let before: Vec<_> = machines.iter().map(count).collect();
        wait::eventually("the machines change keys", || {
            machines.iter().map(count).zip(&before).all(|(now, &before)| now > before)
        });
    }

    /// Checks that each label's history is linearizable, including a final lookup on `machine`.
    pub(super) fn check(&self, machine: &Machine) {
        let mut engine = wait::until("the session is resumed", DEFAULT_TIMEOUT, || {
            Connection::open(&machine.sockets()[0], self.identity.token().unwrap())
        });
        let mut histories = self.histories.lock().unwrap();
        let mut violations = 0;
        for (&epoch, history) in &mut *histories {
            let invoked_at = self.now();
            let operation =
                wait::until("an answer", DEFAULT_TIMEOUT, || match find(&mut engine, epoch) {
                    Outcome::Answered(step) => Some(step),
                    Outcome::Indeterminate(_) => None,
                });
            history.push(Event { invoked_at, completed_at: Some(self.now()), operation });
            let verdict = label::check(history);
            if verdict != Verdict::Linearizable {
                violations += 1;
                println!("FAILED: the history of {}: {verdict:?}", epoch_label(epoch));
                history.iter().for_each(|event| println!("{event:?}"));
            }
        }
        let events = || histories.values().flatten();
        println!(
            "{} requests about {} labels, {} without an answer, changes by host {:?}: {violations} \
             histories are not linearizable",
            events().count(),
            histories.len(),
            events().filter(|event| event.completed_at.is_none()).count(),
            self.changes,
        );
        assert_eq!(violations, 0);
    }

    /// Returns the newest key with the epoch's label that any client has seen.
    fn newest_key(&self, epoch: u64) -> Option<KeyId> {
        let histories = self.histories.lock().unwrap();
        histories.get(&epoch)?.iter().rev().find_map(|event| match event.operation {
            Step::Created(key) | Step::Found(key) => key,
            _ => None,
        })
    }

    fn now(&self) -> u64 {
        self.started_at.elapsed().as_micros().try_into().unwrap()
    }
}

fn create_key(engine: &mut Connection, epoch: u64, rng: &mut Rng) -> Outcome {
    let template = KeyTemplate::new(epoch_label(epoch), Attributes::SIGN);
    let idempotency_key = random_idempotency_key(rng);
    let algorithm = KeyAlgorithm::Ed25519;
    let result = engine.call(&GenerateKey { idempotency_key, algorithm, template });
    let on_refusal = (RefusalCode::AlreadyExists, Step::LabelTaken);
    outcome(result, |key| Step::Created(Some(key.id)), on_refusal, Some(Step::Created(None)))
}

fn delete(engine: &mut Connection, key: KeyId) -> Outcome {
    let on_success = Step::Deleted(key);
    let on_refusal = (RefusalCode::NotFound, Step::NotFound(key));
    outcome(engine.call(&DeleteKey { key }), |_| on_success, on_refusal, Some(on_success))
}

fn find(engine: &mut Connection, epoch: u64) -> Outcome {
    let result = engine.call(&FindKey { key: KeySelector::Label(epoch_label(epoch)) });
    outcome(
        result,
        |key| Step::Found(Some(key.id)),
        (RefusalCode::NotFound, Step::Found(None)),
        None,
    )
}

/// Classifies a reply. A refusal that no outage explains fails the test.
#[track_caller]
fn outcome<T>(
    result: Option<Result<T, Refusal>>,
    on_success: impl FnOnce(T) -> Step,
    on_refusal: (RefusalCode, Step),
    possible_step: Option<Step>,
) -> Outcome {
    match result {
        Some(Ok(reply)) => Outcome::Answered(on_success(reply)),
        Some(Err(refusal)) => match refusal.code {
            code if code == on_refusal.0 => Outcome::Answered(on_refusal.1),
            RefusalCode::StoreUnavailable => Outcome::Indeterminate(possible_step),
            // The other refusals guarantee that nothing changed, and the history check verifies
            // that.
            code if is_outage(code) => Outcome::Indeterminate(None),
            _ => panic!("{refusal}"),
        },
        None => Outcome::Indeterminate(possible_step),
    }
}

fn epoch_label(epoch: u64) -> KeyLabel {
    format!("contested-{epoch}").parse().unwrap()
}
