//! Compares the proxy with nginx on generated configurations.
//!
//! If the import's exit code is 0, each difference needs a rule in `generated/rules.toml`.
//! Otherwise the proxy must not admit a request that nginx refuses, unless nginx answers it
//! differently without the directives that the report names.
//!
//! `HSM_TEST_SEED` selects the first configuration, and `HSM_TEST_COUNT` their number.

mod grammar;
mod servers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use serde_json::Value;

use super::generator::{Generator, Vocabulary};
use super::rules::{Comparison, Rules};
use crate::testbed::{Random, Request, Testbed, read_toml};
use grammar::{Grammar, Uncovered, without_lines};
use servers::{Fixture, LISTENERS, Server};

const REQUESTS_PER_CONFIGURATION: usize = 40;

/// From this many configurations on, those that nginx accepts must cover all directives.
const COVERING_COUNT: u64 = 5000;

/// How many examples of one kind of difference a failure shows.
const MAX_EXAMPLES: usize = 3;

/// The results of all configurations.
#[derive(Default)]
struct Results {
    exit_codes: BTreeMap<i32, u64>,
    /// For each kind of difference, an example from each configuration, by its seed.
    findings: BTreeMap<String, BTreeMap<u64, String>>,
    /// The outcomes in configurations with exit code 0.
    outcomes: BTreeMap<String, u64>,
}

/// One configuration.
struct Trial<'a> {
    fixture: &'a Fixture<'a>,
    rules: &'a Rules,
    results: &'a Mutex<Results>,
    seed: u64,
    text: &'a str,
}

#[test]
fn the_grammar_has_every_translated_directive_and_variable() {
    let grammar = Grammar::load();
    let mut uncovered = Uncovered::all();
    assert!(["location proxy_pass", "$args"].iter().all(|it| uncovered.0.contains(*it)));
    for seed in 0..COVERING_COUNT {
        uncovered.remove(&grammar.generate(seed));
        if uncovered.0.is_empty() {
            return;
        }
    }
    panic!("grammar.txt lacks {:?}", uncovered.0);
}

#[test]
#[ignore = "variant of imported_configurations_behave_like_nginx; \
            needs nginx, nginx-modules, nginx-stream"]
fn the_verdict_holds_for_generated_configurations() {
    let number = |name, default| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    let count = number("HSM_TEST_COUNT", 30);
    let [next_seed, started] = [number("HSM_TEST_SEED", 0), 0].map(AtomicU64::new);
    let grammar = Grammar::load();
    let vocabulary: Vocabulary = read_toml("differential/generated/requests.toml");
    let rules: Rules = read_toml("differential/generated/rules.toml");
    let testbed = Testbed::start();
    let results = Mutex::default();
    let uncovered = Mutex::new(Uncovered::all());
    let work = || {
        let fixture = Fixture::new(&testbed, &vocabulary);
        while started.fetch_add(1, Relaxed) < count {
            let mut attempts = (0..50).map(|_| next_seed.fetch_add(1, Relaxed)).map(|seed| {
                let text = grammar.generate(seed);
                fixture.start_nginx(&text).map(|nginx| (seed, text, nginx))
            });
            let (seed, text, nginx) = attempts.find_map(Result::ok).expect("nginx accepts none");
            uncovered.lock().unwrap().remove(&text);
            let trial =
                Trial { fixture: &fixture, rules: &rules, results: &results, seed, text: &text };
            if let Err(error) = trial.run(nginx, &vocabulary) {
                trial.report("the import or the start fails".to_owned(), error);
            }
        }
    };
    std::thread::scope(|scope| {
        (0..number("HSM_TEST_THREADS", 1)).for_each(|_| drop(scope.spawn(work)));
    });

    let Results { exit_codes, findings, outcomes } = results.into_inner().unwrap();
    for (kind, examples) in &findings {
        println!("== {kind}: {} configurations", examples.len());
        examples.values().take(MAX_EXAMPLES).for_each(|example| println!("{example}"));
    }
    let failed: BTreeSet<_> = findings.values().flat_map(BTreeMap::keys).collect();
    failed
        .iter()
        .take(MAX_EXAMPLES)
        .for_each(|seed| println!("{seed}:\n{}", grammar.generate(**seed)));
    println!(
        "{count} configurations, by exit code: {exit_codes:?}; with findings: {}",
        failed.len()
    );
    println!("outcomes with exit code 0: {outcomes:?}");
    assert!(failed.is_empty(), "{} kinds of findings", findings.len());
    assert!(count < 30 || 2 * exit_codes[&0] >= count, "the importer reports too much");
    let uncovered = uncovered.into_inner().unwrap().0;
    assert!(count < COVERING_COUNT || uncovered.is_empty(), "nginx rejects {uncovered:?}");
}

impl Trial<'_> {
    fn run(&self, mut nginx: Server, vocabulary: &Vocabulary) -> Result<(), String> {
        let Self { fixture, rules, seed, .. } = *self;
        let (code, json) = fixture.import()?;
        *self.results.lock().unwrap().exit_codes.entry(code).or_default() += 1;
        if json["sites"].as_array().unwrap().iter().all(|it| it["hosts"] == Value::Array(vec![])) {
            return Ok(());
        }
        let mut proxy = fixture.start_proxy(json["configuration"].as_str().unwrap())?;
        let mut bypasses = Vec::new();
        for (listener, request) in self.requests(vocabulary) {
            let [mut nginx, ours] =
                [&mut nginx, &mut proxy].map(|server| fixture.observe(server, listener, &request));
            nginx.fields.insert("configuration".into(), self.text.into());
            let is_named = self.names(LISTENERS[listener], &request.host);
            nginx.fields.insert("host".into(), if is_named { "named" } else { "unknown" }.into());
            let description = format!("{seed}{}: {request}", LISTENERS[listener]);
            let comparison = Comparison { request: description, nginx, ours };
            let fields = comparison.differences().into_iter();
            let fields: Vec<_> =
                fields.filter(|it| rules.explain(&comparison, it).is_none()).collect();
            if code == 0 {
                for field in fields {
                    self.report(comparison.kind(field), comparison.describe(field));
                }
                let outcome = comparison.nginx.get("outcome").to_owned();
                *self.results.lock().unwrap().outcomes.entry(outcome).or_default() += 1;
            } else if fields == ["outcome"] && comparison.admits_more() {
                bypasses.push((listener, request, comparison));
            }
        }
        drop((nginx, proxy));
        self.report_unnamed(bypasses, &json);
        Ok(())
    }

    /// Whether a server on a listener is meant for a host.
    fn names(&self, listener: &str, host: &str) -> bool {
        let mut servers = self.text.split("\n  server {").filter(|it| it.contains(listener));
        servers.any(|server| {
            let is_pattern = server.contains("server_name *") || server.contains("server_name ~");
            let names = server.lines().find(|line| line.contains("server_name ")).unwrap_or(host);
            names.contains(host) || (is_pattern && host.ends_with(".org"))
        })
    }

    /// Returns the requests, each with the index of its listener.
    fn requests(&self, vocabulary: &Vocabulary) -> Vec<(usize, Request)> {
        let listeners: Vec<_> = (0..3).filter(|&it| self.text.contains(LISTENERS[it])).collect();
        let mut random = Random(self.seed);
        let mut requests = Vec::new();
        // nginx hangs if a block inherits this directive without its `proxy_set_header`.
        let count = |text| self.text.matches(text).count();
        let announces_missing_bodies = count("request_body off") > count("location = /auth")
            && count("proxy_set_header") > count("proxy_set_header Content-Length");
        let generator = Generator::new(vocabulary, self.text, self.seed);
        for (index, mut request) in generator.take(REQUESTS_PER_CONFIGURATION).enumerate() {
            let listener = *random.pick(&listeners);
            if LISTENERS[listener] == "{stream}" {
                "s.example.org".clone_into(&mut request.host);
            }
            if announces_missing_bodies {
                (request.body, request.is_chunked) = (None, false);
                request.headers.retain(|header| !header.starts_with("Expect"));
            }
            // nginx answers 400 if this one is repeated.
            let mut count = 0;
            request.headers.retain(|header| {
                count += usize::from(header.starts_with("Authorization"));
                count < 2 || !header.starts_with("Authorization")
            });
            // It is the key of all rate limits, so that one request does not affect the next.
            request.headers.push(format!("X-Run: {index}"));
            let copies = 1 + usize::from(self.text.contains("limit_req zone"));
            requests.extend(vec![(listener, request); copies]);
        }
        requests
    }

    /// Reports the `bypasses` whose refusal involves none of the directives that the report names.
    fn report_unnamed(&self, mut bypasses: Vec<(usize, Request, Comparison)>, json: &Value) {
        let notes = json["notes"].as_array().unwrap().iter();
        let notes =
            notes.filter(|note| matches!(note["severity"].as_str(), Some("ignored" | "changed")));
        let notes = notes.filter(|note| note["file"].as_str().unwrap().ends_with("nginx.conf"));
        let lines = notes.filter_map(|note| usize::try_from(note["line"].as_u64()?).ok());
        let lines = Vec::from_iter(lines.collect::<BTreeSet<_>>());
        for lines in lines.chunks(1).chain([&lines[..]]) {
            if !bypasses.is_empty()
                && let Ok(mut nginx) = self.fixture.start_nginx(&without_lines(self.text, lines))
            {
                bypasses.retain(|(listener, request, before)| {
                    let is_limited = before.nginx.get("log").contains("limiting requests");
                    let sent = (0..=usize::from(is_limited))
                        .map(|_| self.fixture.observe(&mut nginx, *listener, request));
                    let after = sent.collect::<Vec<_>>().pop().unwrap();
                    after.get("outcome") == before.nginx.get("outcome")
                });
            }
        }
        for (.., comparison) in bypasses {
            let kind = format!("not in the report: {}", comparison.kind("outcome"));
            self.report(kind, comparison.describe("outcome"));
        }
    }

    fn report(&self, kind: String, example: String) {
        let mut results = self.results.lock().unwrap();
        results.findings.entry(kind).or_default().entry(self.seed).or_insert(example);
    }
}
