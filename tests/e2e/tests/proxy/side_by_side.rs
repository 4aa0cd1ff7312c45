//! Sends the same requests, ordinary and hostile, to this proxy, nginx and HAProxy. Each has an
//! upstream of its own that records the requests it gets.
//!
//! `docs/http-behaviour.md` has the table of the results. The test fails if this proxy behaves
//! differently from the table. The manual test `write_the_table` tests all three and updates it.

mod cases;
mod client;
mod fronts;
mod recorder;
mod table;

use cases::{Case, cases};
use client::Client;
use recorder::Recorder;

/// How a proxy has handled a request: the status codes for the client, and the requests that
/// reached the upstream.
fn outcomes(client: &Client, recorder: &Recorder, cases: &[Case]) -> Vec<String> {
    let mut outcomes = Vec::new();
    for case in cases {
        let statuses = client.send(&case.bytes());
        let seen = recorder.take();
        let response = if statuses.is_empty() { "closed".to_owned() } else { statuses.join(", ") };
        let seen = if seen.is_empty() { String::new() } else { format!(": {}", seen.join("; ")) };
        outcomes.push(response + &seen);
    }
    outcomes
}

#[test]
fn the_documented_table_matches_the_observed_behaviour() {
    let cases = cases();
    assert!(cases.len() >= 60, "{}", cases.len());
    let recorder = Recorder::start();
    let proxy = fronts::hsm_proxy(&recorder);
    let ours = outcomes(&proxy.client, &recorder, &cases);

    let table = table::read();
    assert_eq!(
        table.len(),
        cases.len(),
        "the table is out of date; to update it: cargo xtask test --manual write_the_table"
    );
    for ((case, seen), row) in cases.iter().zip(&ours).zip(&table) {
        assert_eq!(
            (case.name, seen.as_str()),
            (row.name.as_str(), row.ours.as_str()),
            "{:?}",
            case.raw
        );
    }
}

#[test]
#[ignore = "manual: rewrites docs/http-behaviour.md; needs nginx, haproxy"]
fn write_the_table() {
    let cases = cases();
    let recorder = Recorder::start();
    let [ours, nginx, haproxy] = [fronts::hsm_proxy, fronts::nginx, fronts::haproxy]
        .map(|start| start(&recorder))
        .map(|proxy| outcomes(&proxy.client, &recorder, &cases));
    table::write(&cases, &ours, &nginx, &haproxy);
}
