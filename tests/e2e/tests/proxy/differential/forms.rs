//! Compares the proxy with nginx on one request for each branch of the supported forms of `if`,
//! `map`, `rewrite` and `try_files`.

use super::pair::Pair;
use crate::testbed::{self, Observation, Request, Testbed, read_toml};

/// The starts of the names of the fields that are compared.
const FIELDS: [&str; 7] = [
    "outcome",
    "header.access-control-",
    "header.cache-control",
    "header.location",
    "header.x-test",
    "upstream.header.x-test",
    "upstream.target",
];

#[test]
#[ignore = "needs nginx"]
fn imported_conditions_and_rewrites_behave_like_nginx() {
    let text = std::fs::read_to_string(testbed::source_path("differential/forms.conf")).unwrap();
    let testbed = Testbed::start();
    let mut pair = Pair::start(&testbed, &read_toml("differential/requests.toml"), &text);
    let mut failures = Vec::new();
    let lines: Vec<_> = text.lines().filter_map(|it| it.trim().strip_prefix("#> ")).collect();
    assert!(lines.len() > 50);
    for line in lines {
        let mut parts = line.split(" | ");
        let outcome = parts.next().unwrap();
        let words: Vec<_> = parts.next().unwrap().split(' ').collect();
        let mut request = match words[..] {
            [target] => Request::new("GET", "localhost", target),
            [method, target] => Request::new(method, "localhost", target),
            [method, host, target] => Request::new(method, host, target),
            _ => panic!("{line}"),
        };
        request.headers = parts.map(str::to_owned).collect();
        let [nginx, ours] = pair.observe(&request);
        if nginx.get("outcome") != outcome || summary(&nginx) != summary(&ours) {
            failures.push(format!("{line}\n  {:?}\n  {:?}", summary(&nginx), summary(&ours)));
        }
    }
    assert!(failures.is_empty(), "nginx, then the proxy:\n{}", failures.join("\n"));
}

fn summary(observation: &Observation) -> Vec<String> {
    let is_local = observation.get("outcome") == "200";
    let is_compared = |name: &str| {
        FIELDS.iter().any(|start| name.starts_with(start)) || (is_local && name == "body")
    };
    // The proxy's own errors have `Cache-Control: no-store`.
    let fields =
        observation.fields.iter().filter(|(name, it)| is_compared(name) && *it != "no-store");
    // nginx makes redirects absolute.
    let fields = fields.map(|(name, it)| (name, it.trim_start_matches("https://localhost:PORT")));
    fields.map(|(name, value)| format!("{name}: {value}")).collect()
}
