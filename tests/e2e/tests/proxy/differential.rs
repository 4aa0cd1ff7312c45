//! Compares the proxy with nginx on generated and scripted requests.
//!
//! nginx runs each configuration in `differential/corpus`, and the proxy runs what `hsm-proxy
//! import nginx` makes of it. Both get the same requests and have the same upstreams. Each
//! difference in what the client or an upstream sees needs a rule in `differential/rules.toml`, and
//! each rule needs a row in `docs/from-nginx-reference.md`.
//!
//! To explore, set `HSM_TEST_SEED` to a number, or `HSM_TEST_CORPUS` to the name of one file.

mod forms;
mod generated;
mod generator;
mod pair;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Read, Write};
use std::path::Path;

use hsm_e2e::wait;

use crate::testbed::{self, Client, Request, Testbed, read_page, read_toml};
use generator::{Generator, Vocabulary, scripted_requests};
use pair::Pair;
use rules::{Comparison, Rules};

const REQUESTS_PER_CONFIGURATION: usize = 300;

/// How many examples of one kind of difference a failure shows.
const MAX_EXAMPLES: usize = 5;

#[test]
#[ignore = "needs nginx"]
fn imported_configurations_behave_like_nginx() {
    let seed = std::env::var("HSM_TEST_SEED").ok().map(|seed| seed.parse().unwrap());
    let selected = std::env::var("HSM_TEST_CORPUS").ok();
    let vocabulary: Vocabulary = read_toml("differential/requests.toml");
    let rules: Rules = read_toml("differential/rules.toml");
    let testbed = Testbed::start();
    let mut unexplained = BTreeMap::<_, Vec<_>>::new();
    let mut used = BTreeSet::new();
    let mut outcomes = BTreeSet::new();
    for (name, text) in corpus() {
        if selected.as_ref().is_some_and(|selected| *selected != name) {
            continue;
        }
        let generator = Generator::new(&vocabulary, &text, seed.unwrap_or(0));
        let generated = generator.take(REQUESTS_PER_CONFIGURATION).map(|request| (request, None));
        let mut pair = Pair::start(&testbed, &vocabulary, &text);
        for (request, expected) in scripted_requests(&text).chain(generated) {
            let [nginx, ours] = pair.observe(&request);
            if let Some(expected) = expected {
                assert_eq!(nginx.get("outcome"), expected, "nginx, {name}: {request}");
            }
            outcomes.insert(ours.get("outcome").to_owned());
            let comparison = Comparison { request: format!("{name}: {request}"), nginx, ours };
            for field in comparison.differences() {
                if let Some(rule) = rules.explain(&comparison, field) {
                    used.insert(rule);
                } else {
                    let examples = unexplained.entry(comparison.kind(field)).or_default();
                    examples.push(comparison.describe(field));
                }
            }
        }
    }
    for (kind, examples) in &unexplained {
        let shown = examples[..examples.len().min(MAX_EXAMPLES)].join("\n");
        println!("== {kind}: {} times\n{shown}", examples.len());
    }
    assert!(unexplained.is_empty(), "{} kinds of differences have no rule", unexplained.len());
    if seed.is_none() && selected.is_none() {
        assert_eq!(rules.unused(&used), [""; 0], "these rules explain nothing");
        // The generated requests must reach each feature of the corpus.
        let forwarded = ["101 a", "200 a", "200 b", "204 a", "304 a", "404 a", "503 a"];
        let local = ["200", "206", "301", "304", "400", "401", "403", "404", "413", "502"];
        for outcome in forwarded.into_iter().chain(local) {
            assert!(outcomes.contains(outcome), "no request had the outcome {outcome}");
        }
    }
}

#[test]
#[ignore = "needs nginx"]
fn imported_configurations_close_idle_websockets_like_nginx() {
    let configuration = "
        keepalive_timeout 1s;
        server {
            listen {listen} ssl;
            server_name localhost;
            proxy_http_version 1.1;
            proxy_set_header Upgrade $http_upgrade;
            proxy_set_header Connection upgrade;
            location /default { proxy_pass http://{a}; }
            location /long { proxy_pass http://{a}; proxy_read_timeout 1h; }
            location /short { proxy_pass http://{a}; proxy_read_timeout 3s; }
        }";
    let testbed = Testbed::start();
    let pair = Pair::start(&testbed, &read_toml("differential/requests.toml"), configuration);
    let open = |client: &Client, path: &str| {
        // On a busy machine, the short timeouts can expire before the upgrade.
        wait::until("an upgrade", wait::DEFAULT_TIMEOUT, || client.open_tunnel("localhost", path))
    };
    let paths = ["/default", "/long", "/short"];
    let tunnels = pair.clients.each_ref().map(|client| paths.map(|path| open(client, path)));
    for (server, [default, long, mut short]) in ["nginx", "the proxy"].into_iter().zip(tunnels) {
        let end = short.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        assert_ne!(end, Err(ErrorKind::WouldBlock), "{server} ignores proxy_read_timeout");
        // The others are older, so they have now been idle for longer than `keepalive_timeout`.
        for mut tunnel in [default, long] {
            let mut received = [0; b"tunnel ping".len()];
            let sent = tunnel.get_mut().write_all(b" ping");
            let echoed = sent.and_then(|()| tunnel.read_exact(&mut received));
            assert!(echoed.is_ok(), "{server} closed an idle WebSocket: {echoed:?}");
            assert_eq!(&received, b"tunnel ping");
        }
    }
}

#[test]
#[ignore = "needs nginx"]
fn imported_hashes_keep_concurrent_requests_on_one_server_like_nginx() {
    let configuration = "
        upstream address { ip_hash; server {a}; server {b}; }
        upstream header { hash $http_x_key; server {a}; server {b}; }
        server {
            listen {listen} ssl;
            server_name localhost;
            location /address { proxy_pass http://address; }
            location /header { proxy_pass http://header; }
        }";
    let testbed = Testbed::start();
    let pair = Pair::start(&testbed, &read_toml("differential/requests.toml"), configuration);
    for path in ["/address", "/header"] {
        let mut request = Request::new("GET", "localhost", path);
        let headers = ["X-Key: 1", "X-Reply: 200 length 0 300", "X-Reply-Header: X-Server: {self}"];
        request.headers = headers.map(str::to_owned).into();
        let counts = pair.clients.each_ref().map(|first| {
            let request = &request;
            let servers = std::thread::scope(|scope| {
                let clients = [(); 12].map(|()| testbed.client(first.address));
                let calls = clients.map(|mut it| scope.spawn(move || it.send(request).unwrap()));
                calls.map(|call| call.join().unwrap().header("x-server").unwrap().to_owned())
            });
            BTreeSet::from(servers).len()
        });
        assert_eq!(counts, [1, 1], "the servers of nginx and the proxy for {path}");
    }
}

#[test]
fn the_documented_differences_are_those_of_the_rules() {
    let rules: Rules = read_toml("differential/rules.toml");
    let page = read_page("from-nginx-reference.md");
    let (_, page) = page.split_once("## Differences from nginx").unwrap();
    let rows = page.lines().filter_map(|line| line.strip_prefix("| **")?.split_once("** |"));
    let documented: BTreeSet<_> = rows.map(|(name, _)| name).collect();
    let generated: Rules = read_toml("differential/generated/rules.toml");
    assert_eq!(documented, &rules.names() | &generated.names());
    let (unreported, _) = page.split_once("## Reported").unwrap();
    for name in generated.names() {
        assert!(unreported.contains(&format!("**{name}**")), "{name} is not reported");
    }
}

/// Returns the name and text of each configuration.
fn corpus() -> BTreeMap<String, String> {
    let entries = std::fs::read_dir(testbed::source_path("differential/corpus")).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    let name = |path: &Path| path.file_stem().unwrap().to_str().unwrap().to_owned();
    paths.map(|path| (name(&path), std::fs::read_to_string(&path).unwrap())).collect()
}
