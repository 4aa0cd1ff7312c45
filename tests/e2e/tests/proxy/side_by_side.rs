//! Sends the same requests, ordinary and hostile, to this proxy, nginx and HAProxy. Each has an
//! upstream of its own that records the requests it gets.
//!
//! `docs/internals/http-comparison.md` has the table of the results. The test fails if this proxy
//! behaves differently from the table. The manual test `write_the_table` tests all three and
//! updates it.

mod cases;
mod client;
mod fronts;
mod recorder;
mod table;

use cases::{Case, cases};
use client::Client;
use recorder::Recorder;

/// How a proxy has handled a request: the status codes for the client, and the requests that
/// reached the upstream. `may_wait` tells for which cases silence is a possible result.
fn outcomes(
    client: &Client,
    recorder: &Recorder,
    cases: &[Case],
    may_wait: impl Fn(usize) -> bool,
) -> Vec<String> {
    let mut outcomes = Vec::new();
    for (index, case) in cases.iter().enumerate() {
        let statuses = client.send(&case.bytes(), may_wait(index));
        outcomes.push(describe(statuses, recorder.take()));
    }
    outcomes
}

/// Formats an outcome. The follow-up request is left out if it was served after the case's own,
/// and "only" marks that it did not reach the upstream.
fn describe(mut statuses: Vec<String>, mut seen: Vec<String>) -> String {
    let has_follow_up = seen.last().is_some_and(|request| request == "GET /after");
    if has_follow_up && seen.len() > 1 && statuses.last().is_some_and(|status| status == "200") {
        statuses.pop();
        seen.pop();
    }
    let response = if statuses.is_empty() { "closed".to_owned() } else { statuses.join(", ") };
    if seen.is_empty() {
        return response;
    }
    format!("{response} ({}{})", if has_follow_up { "" } else { "only " }, seen.join("; "))
}

#[test]
fn the_documented_table_matches_the_observed_behaviour() {
    let cases = cases();
    assert!(cases.len() >= 60, "{}", cases.len());
    let recorder = Recorder::start();
    let proxy = fronts::hsm_proxy(&recorder);
    let table = table::read();
    assert_eq!(
        table.len(),
        cases.len(),
        "the table is out of date; to update it: cargo xtask test --manual write_the_table"
    );
    let may_wait = |index: usize| table[cases[index].name].contains("waits");
    let ours = outcomes(&proxy.client, &recorder, &cases, may_wait);
    for (case, seen) in cases.iter().zip(&ours) {
        assert_eq!(*seen, table[case.name], "{}: {:?}", case.name, case.raw);
    }
}

#[test]
#[ignore = "manual: rewrites docs/internals/http-comparison.md; needs nginx, haproxy"]
fn write_the_table() {
    let cases = cases();
    let recorder = Recorder::start();
    let [ours, nginx, haproxy] = [fronts::hsm_proxy, fronts::nginx, fronts::haproxy]
        .map(|start| start(&recorder))
        .map(|proxy| outcomes(&proxy.client, &recorder, &cases, |_| true));
    table::write(&cases, &ours, &nginx, &haproxy);
}
