//! Clients on three machines make, use and delete the key of one label at the same time, while
//! commits are lost, late and repeated and machines are cut off. What they saw must fit one order.
//!
//! `HSM_HISTORIES` sets how many histories are checked.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hsm_history::{Event, Model, Verdict};
use keycore_store::simulation::{Bug, Cut, Faults, Random};
use keycore_wire::{
    Attributes, DeleteKey, FindKey, KeyAlgorithm, KeyId, KeySelector, Refusal, RefusalCode,
};

use super::cluster::{Cluster, STALE_FOR};
use super::{MOMENT, clients, sign};
use crate::harness::{Client, generate};

/// Histories of one cluster, whose start takes longer than several of them.
const OF_A_CLUSTER: u64 = 100;

/// In a round, each client makes one request.
const ROUNDS: usize = 5;

/// What a client saw.
#[derive(Debug, Clone, Copy)]
enum Saw {
    /// It made the key; without an answer it does not know the id.
    Made(Option<KeyId>),
    Deleted(KeyId),
    /// There is this key, or some key.
    There(Option<KeyId>),
    /// There is not this key, or none at all.
    Missing(Option<KeyId>),
}

/// The key that has the label.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Key {
    Absent,
    /// No client has seen its id yet.
    Unseen,
    Is(KeyId),
}

struct OneLabel;

impl Model for OneLabel {
    type State = Key;
    type Operation = Saw;

    fn apply(&self, &key: &Key, saw: &Saw) -> Option<Key> {
        let may_be = |id| key == Key::Unseen || key == Key::Is(id);
        match *saw {
            Saw::Made(id) => (key == Key::Absent).then_some(id.map_or(Key::Unseen, Key::Is)),
            Saw::Deleted(id) => may_be(id).then_some(Key::Absent),
            Saw::There(Some(id)) => may_be(id).then_some(Key::Is(id)),
            Saw::There(None) => (key != Key::Absent).then_some(key),
            Saw::Missing(Some(id)) => (key != Key::Is(id)).then_some(key),
            Saw::Missing(None) => (key == Key::Absent).then_some(key),
        }
    }
}

#[derive(Clone, Copy)]
enum Ask {
    Make,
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
    /// Orders what happens while the simulated time stands still.
    ticks: AtomicU64,
    events: Mutex<Vec<Event<Saw>>>,
}

impl History<'_> {
    /// Makes a request, and notes what it shows.
    fn ask(&self, client: &mut Client, ask: Ask, is_cut: bool) {
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap();
        let now = self.cluster.network.now();
        let tick = || nanos(now) + self.ticks.fetch_add(1, Ordering::SeqCst);
        let (asked, newest) = (tick(), *self.newest.lock().unwrap());
        let (answer, change, about) = match (ask, newest) {
            (Ask::Make, _) | (Ask::Delete, None) => {
                let made =
                    client.call(&generate(KeyAlgorithm::P256, Attributes::SIGN, &self.label));
                (made.map(|key| Saw::Made(Some(key.id))), Some(Saw::Made(None)), None)
            }
            (Ask::Delete, Some(key)) => {
                let deleted = Saw::Deleted(key);
                (client.call(&DeleteKey { key }).map(|_| deleted), Some(deleted), newest)
            }
            (Ask::Sign, Some(key)) => {
                (client.call(&sign(key)).map(|_| Saw::There(newest)), None, newest)
            }
            (Ask::Find | Ask::Sign, _) => {
                let key = KeySelector::Label(self.label.parse().unwrap());
                (client.call(&FindKey { key }).map(|key| Saw::There(Some(key.id))), None, None)
            }
        };
        let (operation, ended) = match answer {
            Ok(saw) => (saw, Some(tick())),
            Err(Refusal { code, detail }) => match code {
                RefusalCode::AlreadyExists => (Saw::There(None), Some(tick())),
                RefusalCode::NotFound => (Saw::Missing(about), Some(tick())),
                RefusalCode::StoreUnavailable if detail.contains("may have been made") => {
                    (change.unwrap(), None)
                }
                // These promise that nothing was done.
                RefusalCode::StoreUnavailable | RefusalCode::ReadOnly | RefusalCode::CutOff => {
                    return;
                }
                RefusalCode::Overloaded => return,
                _ => panic!("{code:?}: {detail}"),
            },
        };
        // How old an answer may be. The last news came at the beginning of the round.
        let began = match operation {
            _ if change.is_some() => asked,
            _ if is_cut => nanos(now - STALE_FOR),
            Saw::There(_) => nanos(now),
            _ => asked,
        };
        if let Saw::Made(Some(key)) | Saw::There(Some(key)) = operation {
            *self.newest.lock().unwrap() = Some(key);
        }
        self.events.lock().unwrap().push(Event { began, ended, operation });
    }

    fn run(&self, clients: &mut [Client], random: &mut Random) {
        let cluster = self.cluster;
        cluster.network.set_faults(Faults::MANY);
        let (victim, mut is_cut) = (random.below(3), false);
        for _ in 0..ROUNDS {
            if random.percent(30) {
                is_cut = !is_cut;
                cluster.machines[victim].cut(if is_cut { Cut::Everything } else { Cut::Nothing });
            }
            cluster.pass([MOMENT, STALE_FOR * 2 / 3][random.below(2)]);
            let tasks = clients.iter_mut().enumerate().map(|(machine, client)| {
                let ask = [Ask::Make, Ask::Delete, Ask::Sign, Ask::Find][random.below(4)];
                Box::new(move || self.ask(client, ask, is_cut && machine == victim)) as _
            });
            cluster.network.at_once(tasks.collect());
        }
        cluster.network.settle();
        cluster.pass(MOMENT);
        clients.iter_mut().for_each(|client| self.ask(client, Ask::Find, false));
    }
}

/// Checks the histories of one cluster. Returns their events, or what is wrong.
fn check(seed: u64, bug: Option<Bug>) -> Result<Vec<Event<Saw>>, String> {
    let cluster = &Cluster::active(seed);
    let (mut clients, mut random, mut all) = (clients(cluster), Random::new(seed), Vec::new());
    if let Some(bug) = bug {
        cluster.network.plant(bug);
    }
    for number in 0..OF_A_CLUSTER {
        let (newest, ticks, events) = Default::default();
        let history = History { cluster, label: format!("key-{number}"), newest, ticks, events };
        history.run(&mut clients, &mut random);
        let events = history.events.into_inner().unwrap();
        if hsm_history::check(&OneLabel, Key::Absent, &events, 1_000_000) != Verdict::Linearizable {
            return Err(format!("history {number} fits no order: {events:#?}"));
        }
        if let Some(trouble) = cluster.links.iter().find_map(|link| link.link().trouble()) {
            return Err(format!("after history {number}, {trouble}"));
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
fn what_clients_see_fits_one_order() {
    let histories = std::env::var("HSM_HISTORIES").map_or(500, |text| text.parse().unwrap());
    let (mut answered, mut unanswered, mut deleted) = (0, 0, 0);
    for seed in 0..u64::div_ceil(histories, OF_A_CLUSTER) {
        for event in check(seed, None).unwrap_or_else(|wrong| panic!("seed {seed}: {wrong}")) {
            *if event.ended.is_some() { &mut answered } else { &mut unanswered } += 1;
            deleted += u64::from(matches!(event.operation, Saw::Deleted(_)));
        }
    }
    println!("{histories} histories: {answered} answers, {unanswered} changes without one");
    // Histories in which nothing happens would fit any order.
    assert!(answered > 10 * histories && unanswered > histories / 20 && deleted > histories / 2);
}

#[test]
fn each_planted_bug_is_caught() {
    for bug in [
        Bug::UnknownIsNotMade,
        Bug::ConflictWithoutId,
        Bug::AcknowledgedEarly,
        Bug::SilenceIsContact,
        Bug::OutOfOrder,
    ] {
        let caught = (0..5).find_map(|seed| check(seed, Some(bug)).err());
        let caught = caught.unwrap_or_else(|| panic!("{bug:?} was not caught"));
        println!("{bug:?}: {}", caught.split(':').next().unwrap());
    }
}
