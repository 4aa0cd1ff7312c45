//! Compares the proxy with nginx on generated requests.
//!
//! nginx runs each configuration in `differential/corpus`, and the proxy runs what `hsm-proxy
//! import nginx` makes of it. Both get the same requests and have the same upstreams. Each
//! difference in what the client or an upstream sees needs a rule in `differential/rules.toml`, and
//! each rule needs a row in `docs/nginx-differences.md`.
//!
//! To explore, set `HSM_TEST_SEED` to a number, or `HSM_TEST_CORPUS` to the name of one file.

mod generator;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use hsm_e2e::{address, binary, run, tool};

use crate::testbed::{
    self, Echo, Observation, Request, Role, Testbed, USERS, Version, read_page, read_toml,
};
use generator::{Generator, Vocabulary};
use rules::{Comparison, Rules};

const REQUESTS_PER_CONFIGURATION: usize = 300;

/// How many examples of one kind of difference a failure shows.
const MAX_EXAMPLES: usize = 5;

#[test]
#[ignore = "needs nginx"]
fn imported_configurations_behave_like_nginx() {
    let nginx = tool::require("nginx");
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
        let requests = generator.take(REQUESTS_PER_CONFIGURATION);
        for (request, nginx, ours) in observe(&testbed, &nginx, &vocabulary, &text, requests) {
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
fn the_documented_differences_are_those_of_the_rules() {
    let rules: Rules = read_toml("differential/rules.toml");
    let page = read_page("nginx-differences.md");
    let rows = page.lines().filter_map(|line| line.strip_prefix("| **")?.split_once("** |"));
    let documented: BTreeSet<_> = rows.map(|(name, _)| name).collect();
    assert_eq!(documented, rules.names());
}

/// Returns the name and text of each configuration.
fn corpus() -> BTreeMap<String, String> {
    let entries = std::fs::read_dir(testbed::source_path("differential/corpus")).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    let name = |path: &Path| path.file_stem().unwrap().to_str().unwrap().to_owned();
    paths.map(|path| (name(&path), std::fs::read_to_string(&path).unwrap())).collect()
}

/// Runs one configuration, and returns each request with the observations of nginx and the proxy.
fn observe(
    testbed: &Testbed,
    nginx: &Path,
    vocabulary: &Vocabulary,
    template: &str,
    requests: impl Iterator<Item = Request>,
) -> Vec<(Request, Observation, Observation)> {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    testbed::write_files(directory, &vocabulary.files);
    for (link, target) in &vocabulary.links {
        std::os::unix::fs::symlink(target, directory.join(link)).unwrap();
    }
    std::fs::write(directory.join("users"), USERS).unwrap();
    let servers = [("a", Role::Application), ("b", Role::Application), ("auth", Role::AuthService)]
        .map(|(name, role)| Echo::start(name, role));
    let [listen, closed] = address::free();
    let mut http = template
        .replace("{listen}", &listen.to_string())
        .replace("{closed}", &closed.to_string())
        .replace("{dir}", directory.to_str().unwrap());
    for server in &servers {
        http = http.replace(&format!("{{{}}}", server.name), &server.address.to_string());
    }
    let [certificate, key] = [&testbed.certificate, &testbed.key].map(|path| path.display());
    let http = format!("ssl_certificate {certificate}; ssl_certificate_key {key};\n{http}");
    let _nginx = hsm_e2e::nginx(nginx, directory, &http, listen);

    let file = directory.join("nginx.conf");
    let imported = run(Command::new(binary("hsm-proxy")).args(["import", "nginx"]).arg(file));
    // With any other code, a part of the configuration is refused or missing.
    assert!(matches!(imported.code, Some(0 | 2)), "{}\n{template}", imported.stderr);
    let mut config = imported.stdout.parse().unwrap();
    testbed::set(&mut config, "proxy", "http3", true);
    let proxy = testbed.proxy(directory, config);

    let [mut nginx, mut ours] = [listen, proxy.address].map(|address| testbed.client(address));
    let observe = |request: Request| {
        let mut for_nginx = request.clone();
        if request.version == Version::Http3 {
            for_nginx.version = Version::Http2;
        }
        let nginx = Observation::new(&mut nginx, &servers, &for_nginx);
        let ours = Observation::new(&mut ours, &servers, &request);
        (request, nginx, ours)
    };
    requests.map(observe).collect()
}
