//! Sends the same requests, ordinary and hostile, to this proxy, nginx and HAProxy. Each has an
//! upstream of its own that records the requests it gets.
//!
//! `docs/http-behaviour.md` has the table of the results. The test fails if this proxy behaves
//! differently from the table. With `HSM_WRITE_DOCS=1` it tests all three and writes the table
//! again.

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
        let answer = client.send(&case.bytes());
        let seen = recorder.take();
        let got = if answer.is_empty() { "closed".to_owned() } else { answer.join(", ") };
        let seen = if seen.is_empty() { String::new() } else { format!(": {}", seen.join("; ")) };
        outcomes.push(got + &seen);
    }
    outcomes
}

#[test]
fn the_table_of_behaviours_is_what_is_seen() {
    let cases = cases();
    assert!(cases.len() >= 60, "{}", cases.len());
    let recorder = Recorder::start();
    let proxy = fronts::hsm_proxy(&recorder);
    let here = outcomes(&proxy.client, &recorder, &cases);

    if std::env::var_os("HSM_WRITE_DOCS").is_none() {
        let table = table::read();
        assert_eq!(
            table.len(),
            cases.len(),
            "the table has other rows; write it anew with HSM_WRITE_DOCS=1"
        );
        for ((case, seen), row) in cases.iter().zip(&here).zip(&table) {
            assert_eq!(
                (case.name, seen.as_str()),
                (row.name.as_str(), row.here.as_str()),
                "{:?}",
                case.raw
            );
        }
        return;
    }
    let (nginx, haproxy) = (fronts::nginx(&recorder), fronts::haproxy(&recorder));
    let (nginx, haproxy) =
        (outcomes(&nginx.client, &recorder, &cases), outcomes(&haproxy.client, &recorder, &cases));
    table::write(&cases, &here, &nginx, &haproxy);
}
