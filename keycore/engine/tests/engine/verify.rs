//! A bounded search for sequences of operations that reveal a key, make a TLS key sign something
//! else, avoid a quorum, or certify an outside key by ACME. `docs/internals/security-claims.md`
//! describes it, and `docs/threat-model.md` lists the exceptions.
//!
//! Each [scenario](scenarios) sets up a real engine. A [`Search`] then sends the [`moves`], which
//! encode no attack: they offer every key and byte string that the searcher has to every operation.
//! [`knowledge`] records what follows from the replies.
//!
//! `HSM_TEST_SCENARIO=NAME` runs one scenario.

mod calibration;
mod cluster;
mod coverage;
mod knowledge;
mod moves;
mod offline;
mod scenarios;
mod search;

use std::collections::{BTreeSet, VecDeque};

use hsm_hosts::sample_or_full;
use keycore_store::simulation::Random;

use self::cluster::Cluster;
use self::knowledge::Violation;
use self::scenarios::SCENARIOS;
use self::search::{Order, Search};

const THREAT_MODEL: &str = include_str!("../../../../docs/threat-model.md");

/// Number of accepted requests in a random sequence.
const RANDOM_LEN: usize = 10;

#[test]
#[ignore = "slow"]
#[expect(clippy::disallowed_methods, reason = "the test reads the environment, not the engine")]
fn no_sequence_of_operations_breaks_a_rule() {
    let seed: u64 = std::env::var("HSM_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    let only = std::env::var("HSM_TEST_SCENARIO").ok();
    let (depth, sequences) = sample_or_full((3, 1), (4, 20));
    println!(
        "bounded search, seed {seed}: in each scenario, all moves to depth {depth}, \
         and {sequences} random sequences of up to {RANDOM_LEN} accepted requests"
    );
    let cluster = Cluster::new();
    let mut seeds = Random::new(seed);
    let mut effective = BTreeSet::new();
    let mut total = 0;
    for scenario in SCENARIOS {
        let name = scenario.name;
        let random: Vec<_> = (0..sequences).map(|_| seeds.below(usize::MAX) as u64).collect();
        if only.as_ref().is_some_and(|only| only != name) {
            continue;
        }
        let expected = exceptions().find(|(scenario, _)| *scenario == name).map(|(_, rule)| rule);
        let random = random.into_iter().map(|seed| Order::Random(Random::new(seed)));
        let mut found = None;
        let mut requests = 0;
        let mut accepted = 0;
        let mut orders: VecDeque<_> = [Order::Forward].into_iter().chain(random).collect();
        while let Some(order) = orders.pop_front() {
            let is_forward = matches!(order, Order::Forward);
            let mut search = Search::new(&cluster, scenario.searcher, order, expected);
            (scenario.set_up)(&mut search);
            // The first use of such a key fixes its unwrap family, so each family must go first.
            if is_forward && search.known.keys.iter().any(|key| key.is_rsa_unwrapping()) {
                orders.push_front(Order::Backward);
            }
            match search.is_random() {
                true => moves::walk(&mut search, RANDOM_LEN),
                false => moves::exhaust(&mut search, depth),
            }
            for (violation, steps) in search.known.findings {
                assert!(Some(violation) == expected, "{name}: {violation:?}, seed {seed}\n{steps}");
                found.get_or_insert(steps);
            }
            effective.extend(search.effective);
            requests += search.requests;
            accepted += search.accepted;
        }
        println!("{name}: {requests} requests, {accepted} accepted");
        if let Some(expected) = expected {
            let steps = found.unwrap_or_else(|| panic!("{name}: the exception was not found"));
            println!("  the documented exception ({expected:?}):\n{steps}");
        }
        total += requests;
    }
    assert!(total > 0, "no scenario is named {only:?}");
    println!("{total} requests, and no finding other than the documented exceptions");
    if only.is_none() {
        // A move that is always refused as invalid tests nothing.
        assert_eq!(effective, coverage::moves().collect());
    }
}

#[test]
fn every_exception_names_a_scenario() {
    assert!(exceptions().count() > 0);
    for (name, _) in exceptions() {
        assert!(SCENARIOS.iter().any(|scenario| scenario.name == name), "{name}");
        assert_eq!(exceptions().filter(|(other, _)| *other == name).count(), 1, "{name}");
    }
}

/// Returns the documented exceptions: a scenario, and the rule that does not hold in it.
fn exceptions() -> impl Iterator<Item = (&'static str, Violation)> {
    let (_, table) = THREAT_MODEL.split_once("| scenario | a key's user can | if |\n").unwrap();
    table.lines().skip(1).map_while(|line| line.strip_prefix("| `")).map(|row| {
        let (name, rest) = row.split_once("` | ").unwrap();
        let violation = match rest.split_once(" | ").unwrap().0 {
            "learn a key" => Violation::KeyLearned,
            "misuse a TLS key" => Violation::TlsKeyMisused,
            "certify an outside key" => Violation::OutsideKeyCertified,
            "avoid a quorum" => Violation::QuorumAvoided,
            other => panic!("{other:?} is not a violation"),
        };
        (name, violation)
    })
}
