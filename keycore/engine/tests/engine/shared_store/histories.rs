//! Clients on three machines concurrently create, use and delete keys that all have the same label,
//! while commits are lost, delayed and duplicated and machines are cut off. The results must be
//! linearizable.
//!
//! `HSM_HISTORIES` sets how many histories are checked.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hsm_history::{Event, Model, Verdict};
use keycore_store::simulation::{Bug, Faults, Partition, Random};
use keycore_wire::{
    Attributes, DeleteKey, FindKey, KeyAlgorithm, KeyId, KeySelector, Refusal, RefusalCode,
};

use super::cluster::{Cluster, STALE_FOR};
use super::{POLL_INTERVAL, clients, sign};
use crate::harness::{Client, generate};

/// Histories share a cluster, because starting one takes longer than running several of them.
const HISTORIES_PER_CLUSTER: u64 = 100;

/// In a round, each client makes one request.
const ROUNDS: usize = 5;

/// The result that a client observed.
#[derive(Debug, Clone, Copy)]
enum Observation {
    /// The key was created. Without a reply, its id is unknown.
    Created(Option<KeyId>),
    Deleted(KeyId),
    /// This key exists; with `None`, some key exists.
    Present(Option<KeyId>),
    /// This key does not exist; with `None`, no key exists.
    Missing(Option<KeyId>),
}

/// The key that has the label.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Key {
    Absent,
    /// No client has seen its id yet.
    UnknownId,
    Is(KeyId),
}

struct OneLabel;

impl Model for OneLabel {
    type State = Key;
    type Operation = Observation;

    fn apply(&self, &key: &Key, observation: &Observation) -> Option<Key> {
        let could_be = |id| key == Key::UnknownId || key == Key::Is(id);
        match *observation {
            Observation::Created(id) => {
                (key == Key::Absent).then_some(id.map_or(Key::UnknownId, Key::Is))
            }
            Observation::Deleted(id) => could_be(id).then_some(Key::Absent),
            Observation::Present(Some(id)) => could_be(id).then_some(Key::Is(id)),
            Observation::Present(None) => (key != Key::Absent).then_some(key),
            Observation::Missing(Some(id)) => (key != Key::Is(id)).then_some(key),
            Observation::Missing(None) => (key == Key::Absent).then_some(key),
        }
    }
}

#[derive(Clone, Copy)]
enum Action {
    Create,
    Delete,
    Sign,
    Find,
}

/// The history of one label.
struct History<'a> {
    cluster: &'a Cluster,
    label: String,
    /// The key that a client has seen last.
    newest: Mutex<Option<KeyId>>,
    /// Orders events that have the same simulated time.
    ticks: AtomicU64,
    events: Mutex<Vec<Event<Observation>>>,
}

impl History<'_> {
    /// Sends a request, and records the result.
    fn send(&self, client: &mut Client, action: Action, is_partitioned: bool) {
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap();
        let now = self.cluster.network.now();
        let tick = || nanos(now) + self.ticks.fetch_add(1, Ordering::SeqCst);
        let sent_at = tick();
        let newest = *self.newest.lock().unwrap();
        let (answer, possible_change, target) = match (action, newest) {
            (Action::Create, _) | (Action::Delete, None) => {
                let created =
                    client.call(&generate(KeyAlgorithm::P256, Attributes::SIGN, &self.label));
                (
                    created.map(|key| Observation::Created(Some(key.id))),
                    Some(Observation::Created(None)),
                    None,
                )
            }
            (Action::Delete, Some(key)) => {
                let deleted = Observation::Deleted(key);
                (client.call(&DeleteKey { key }).map(|_| deleted), Some(deleted), newest)
            }
            (Action::Sign, Some(key)) => {
                (client.call(&sign(key)).map(|_| Observation::Present(newest)), None, newest)
            }
            (Action::Find | Action::Sign, _) => {
                let key = KeySelector::Label(self.label.parse().unwrap());
                (
                    client.call(&FindKey { key }).map(|key| Observation::Present(Some(key.id))),
                    None,
                    None,
                )
            }
        };
        let (operation, completed_at) = match answer {
            Ok(observation) => (observation, Some(tick())),
            Err(Refusal { code, detail }) => match code {
                RefusalCode::AlreadyExists => (Observation::Present(None), Some(tick())),
                RefusalCode::NotFound => (Observation::Missing(target), Some(tick())),
                RefusalCode::StoreUnavailable if detail.contains("may have been made") => {
                    (possible_change.unwrap(), None)
                }
                // These refusals guarantee that nothing was changed.
                RefusalCode::StoreUnavailable | RefusalCode::ReadOnly | RefusalCode::CutOff => {
                    return;
                }
                RefusalCode::Overloaded => return,
                _ => panic!("{code:?}: {detail}"),
            },
        };
        // Allow for stale reads. The last updates arrived at the start of the round.
        let invoked_at = match operation {
            _ if possible_change.is_some() => sent_at,
            _ if is_partitioned => nanos(now - STALE_FOR),
            Observation::Present(_) => nanos(now),
            _ => sent_at,
        };
        if let Observation::Created(Some(key)) | Observation::Present(Some(key)) = operation {
            *self.newest.lock().unwrap() = Some(key);
        }
        self.events.lock().unwrap().push(Event { invoked_at, completed_at, operation });
    }

    fn run(&self, clients: &mut [Client], random: &mut Random) {
        let cluster = self.cluster;
        cluster.network.set_faults(Faults::MANY);
        let partitioned_machine = random.below(3);
        let mut is_partitioned = false;
        for _ in 0..ROUNDS {
            if random.percent(30) {
                is_partitioned = !is_partitioned;
                cluster.machines[partitioned_machine].partition(if is_partitioned {
                    Partition::Full
                } else {
                    Partition::None
                });
            }
            cluster.advance([POLL_INTERVAL, STALE_FOR * 2 / 3][random.below(2)]);
            let tasks = clients.iter_mut().enumerate().map(|(machine, client)| {
                let action =
                    [Action::Create, Action::Delete, Action::Sign, Action::Find][random.below(4)];
                Box::new(move || {
                    self.send(client, action, is_partitioned && machine == partitioned_machine);
                }) as _
            });
            cluster.network.run_concurrently(tasks.collect());
        }
        cluster.network.settle();
        cluster.advance(POLL_INTERVAL);
        clients.iter_mut().for_each(|client| self.send(client, Action::Find, false));
    }
}

/// Checks the histories of one cluster. Returns their events, or a description of the violation.
fn check(seed: u64, bug: Option<Bug>) -> Result<Vec<Event<Observation>>, String> {
    let cluster = &Cluster::active(seed);
    let mut clients = clients(cluster);
    let mut random = Random::new(seed);
    let mut all = Vec::new();
    if let Some(bug) = bug {
        cluster.network.inject_bug(bug);
    }
    for number in 0..HISTORIES_PER_CLUSTER {
        let (newest, ticks, events) = Default::default();
        let history = History { cluster, label: format!("key-{number}"), newest, ticks, events };
        history.run(&mut clients, &mut random);
        let events = history.events.into_inner().unwrap();
        if hsm_history::check(&OneLabel, Key::Absent, &events, 1_000_000) != Verdict::Linearizable {
            return Err(format!("history {number} is not linearizable: {events:#?}"));
        }
        if let Some(problem) = cluster.links.iter().find_map(|link| link.link().trouble()) {
            return Err(format!("after history {number}, {problem}"));
        }
        all.extend(events);
    }
    let first = cluster.machines[0].records();
    if cluster.machines.iter().any(|machine| machine.records() != first) {
        return Err("the copies differ".to_owned());
    }
    Ok(all)
}

#[test]
#[ignore = "slow"]
#[expect(clippy::disallowed_methods, reason = "the test reads the environment, not the engine")]
fn client_histories_are_linearizable() {
    let default = hsm_hosts::sample_or_full(200, 500);
    let histories = std::env::var("HSM_HISTORIES").map_or(default, |text| text.parse().unwrap());
    let mut answered = 0;
    let mut unanswered = 0;
    let mut deleted = 0;
    for seed in 0..u64::div_ceil(histories, HISTORIES_PER_CLUSTER) {
        for event in
            check(seed, None).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"))
        {
            *if event.completed_at.is_some() { &mut answered } else { &mut unanswered } += 1;
            deleted += u64::from(matches!(event.operation, Observation::Deleted(_)));
        }
    }
    println!("{histories} histories: {answered} answers, {unanswered} changes without one");
    // Histories in which nothing happens would be trivially linearizable.
    assert!(answered > 10 * histories && unanswered > histories / 20 && deleted > histories / 2);
}

#[test]
fn each_injected_bug_is_detected() {
    for bug in [
        Bug::TimeoutReportedAsFailure,
        Bug::ConflictWithoutIdCheck,
        Bug::AcknowledgedEarly,
        Bug::StaleCopyReportedAsCurrent,
        Bug::OutOfOrder,
    ] {
        let violation = (0..5).find_map(|seed| check(seed, Some(bug)).err());
        let violation = violation.unwrap_or_else(|| panic!("{bug:?} was not caught"));
        println!("{bug:?}: {}", violation.split(':').next().unwrap());
    }
}
