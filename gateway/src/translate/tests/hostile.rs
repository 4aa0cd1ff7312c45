//! Tenants who try to affect the routes of others.

use proptest::prelude::{Just, ProptestConfig, Strategy, prop_assert, prop_assert_eq, proptest};
use proptest::sample::select;
use proptest::{collection, prop_oneof};
use serde_json::{Value, json};

use super::{Cluster, NOW, condition, items, tables, yaml};

/// Rules that use every field that has text.
const HTTP_RULES: &str = "
- matches:
  - path: {type: PathPrefix, value: /a}
    method: GET
    headers: [{name: a, value: b}, {name: c, type: RegularExpression, value: d}]
    queryParams: [{name: a, value: b}]
  filters:
  - type: RequestHeaderModifier
    requestHeaderModifier: {set: [{name: a, value: b}], add: [{name: c, value: d}], remove: [e]}
  - type: URLRewrite
    urlRewrite: {hostname: a, path: {type: ReplacePrefixMatch, replacePrefixMatch: /b}}
  backendRefs: [{name: a, port: 80}]
  timeouts: {request: 1s}
- matches: [{path: {type: RegularExpression, value: /a}}]
  filters:
  - {type: URLRewrite, urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: /b}}}
  - {type: ResponseHeaderModifier, responseHeaderModifier: {add: [{name: a, value: b}]}}
- filters:
  - type: RequestRedirect
    requestRedirect:
      {scheme: http, hostname: a, path: {type: ReplacePrefixMatch, replacePrefixMatch: /b}}";

const GRPC_RULES: &str = "
- matches:
  - method: {service: a, method: b}
  - method: {type: RegularExpression, service: a, method: b}";

/// Text that means something in TOML, templates, conditions, regular expressions or URLs.
fn hostile_text() -> impl Strategy<Value = String> {
    let pieces = vec![
        "\"",
        "'",
        "\\",
        "\n",
        "\r",
        "\0",
        "\u{7f}",
        "\u{85}",
        "é",
        " ",
        "/",
        "/",
        "a",
        ".",
        "..",
        "*",
        "$",
        "$host",
        "${1}",
        "not ",
        ":",
        "%",
        "%2e",
        "?",
        "#",
        "@",
        "(",
        ")",
        "|",
        "^",
        "[",
        "(?u)",
        "(?i)",
        "\"\nto = \"files:/\"\n",
        "\n[[route]]\n",
        "[site-defaults]",
    ];
    let text = || collection::vec(select(pieces.clone()), 0..5).prop_map(|all| all.concat());
    prop_oneof![text(), text().prop_map(|text| format!("/{text}"))]
}

fn strings<'a>(value: &'a mut Value, found: &mut Vec<&'a mut String>) {
    match value {
        Value::String(text) => found.push(text),
        Value::Array(items) => items.iter_mut().for_each(|item| strings(item, found)),
        Value::Object(fields) => fields.values_mut().for_each(|field| strings(field, found)),
        _ => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn text_stays_text_and_affects_only_its_own_route(
        edits in collection::vec((0..1000_usize, hostile_text()), 1..6),
    ) {
        let mut specs = json!([
            { "hostnames": ["http.example"], "rules": yaml(HTTP_RULES) },
            { "hostnames": ["grpc.example"], "rules": yaml(GRPC_RULES) },
        ]);
        let mut found = Vec::new();
        strings(&mut specs, &mut found);
        let count = found.len();
        for (index, text) in edits {
            *found[index % count] = text;
        }

        let mut cluster = Cluster::new();
        let victim = "{hostnames: [victim.example], rules: [{backendRefs: [{name: b, port: 80}]}]}";
        cluster.route("HTTPRoute", "app/victim", victim);
        let before = cluster.reconcile();
        let status = cluster.parent("app/victim").clone();
        for (kind, spec) in ["HTTPRoute", "GRPCRoute"].into_iter().zip(items(&specs)) {
            let mut spec = spec.clone();
            spec["parentRefs"] = json!([{ "name": "gw" }]);
            cluster.apply_json(kind, "app/hostile", spec);
        }
        let after = cluster.reconcile();

        prop_assert_eq!(cluster.parent("app/victim"), &status);
        prop_assert_eq!(tables(&after, "site"), tables(&before, "site"));
        let (own, hostile): (Vec<_>, Vec<_>) =
            tables(&after, "route").into_iter().partition(|it| it["hosts"][0] == "victim.example");
        prop_assert_eq!(own, tables(&before, "route"));
        for table in hostile {
            prop_assert_eq!(items(&table["hosts"]).len(), 1);
            let to = table["to"].as_str().unwrap();
            let starts = ["respond:50", "redirect-302:http://", "http://p80.a.app.endpoints."];
            prop_assert!(starts.iter().any(|start| to.starts_with(start)), "{}", to);
            for (key, value) in table.as_object().unwrap() {
                if key.starts_with("match-") || key == "methods" {
                    let mut conditions = items(value).iter().filter_map(Value::as_str);
                    prop_assert!(!conditions.any(|it| it.starts_with("not ")));
                } else if key.starts_with("add-") || key.starts_with("append-") {
                    for field in items(value) {
                        let (_, value) = field.as_str().unwrap().split_once(':').unwrap();
                        prop_assert!(!value.replace("${dollar}", "").contains('$'), "{}", value);
                    }
                } else if matches!(key.as_str(), "to" | "rewrite-uri" | "host-header") {
                    let text = value.to_string().replace("${1}${is_args}${args}", "");
                    prop_assert!(!text.contains(['$', '?', '#']), "{}", text);
                }
            }
        }
    }

    #[test]
    fn the_result_depends_on_neither_the_order_of_events_nor_the_cache(
        order in Just(vec![0_usize, 1, 2, 3]).prop_shuffle(),
    ) {
        let routes = [
            ("HTTPRoute", "app/a", "rules: [{backendRefs: [{name: a, port: 80}]}]"),
            ("HTTPRoute", "app/b", "rules: [{backendRefs: [{name: b, port: 80}]}]"),
            ("HTTPRoute", "app/c", "{hostnames: [b], rules: [{matches: [{path: {value: /;}}]}]}"),
            ("GRPCRoute", "app/d", "{hostnames: [a, b], rules: [{}]}"),
        ];
        let [stepwise, at_once] = [(order, true), (vec![0, 1, 2, 3], false)].map(|(order, steps)| {
            let mut cluster = Cluster::new();
            for index in order {
                let (kind, id, spec) = routes[index];
                cluster.route(kind, id, spec);
                cluster.edit(kind, id, |it| it["metadata"]["creationTimestamp"] = NOW.into());
                if steps {
                    cluster.reconcile();
                }
            }
            (cluster.reconcile(), cluster.stored)
        });
        prop_assert_eq!(stepwise, at_once);
    }
}

#[test]
fn a_route_is_limited_in_size() {
    let mut cluster = Cluster::new();
    let modifier = json!({ "set": [{ "name": "a", "value": "x".repeat(4096) }] });
    let rule = json!({
        "matches": vec![json!({}); 64],
        "filters": [{ "type": "RequestHeaderModifier", "requestHeaderModifier": modifier }],
        "backendRefs": vec![json!({ "name": "a", "port": 80 }); 16],
    });
    let spec = json!({ "parentRefs": [{ "name": "gw" }], "rules": [rule] });
    cluster.apply_json("HTTPRoute", "app/r", spec);
    assert!(cluster.tables().iter().all(|table| table["to"] == "respond:500"));
    assert_eq!(condition(cluster.parent("app/r"), "Accepted"), "False UnsupportedValue");
}

#[test]
fn a_namespace_that_fills_the_gateway_loses_only_its_own_newest_routes() {
    let mut cluster = Cluster::new();
    let listeners = (1..=64).map(|port| {
        let namespaces = json!({ "namespaces": { "from": "All" } });
        json!({ "name": "web", "port": port, "protocol": "HTTP", "allowedRoutes": namespaces })
    });
    cluster.edit("Gateway", "app/gw", |it| it["spec"]["listeners"] = listeners.collect());
    // On all listeners together, three routes of either kind exceed a limit, and two don't.
    let header = format!("{{name: a, value: {}}}", "x".repeat(1900));
    let large = format!("- matches: [{{headers: [{header}]}}]\n");
    let regex = "- matches: [{path: {type: RegularExpression, value: /a+}}]\n";
    for rule in [large.as_str(), regex] {
        for id in ["greedy/first", "greedy/second", "greedy/third"] {
            cluster.route("HTTPRoute", id, &format!("rules:\n{}", rule.repeat(3)));
        }
        cluster.route("HTTPRoute", "app/young", &format!("rules:\n{rule}"));
        let updates = cluster.translate().statuses(&cluster.objects, &cluster.proxies, NOW);
        let rejected = updates.iter().filter(|update| {
            condition(&update.status["parents"][0], "Accepted") == "False UnsupportedValue"
        });
        assert_eq!(rejected.map(|it| it.name.to_string()).collect::<Vec<_>>(), ["greedy/third"]);
    }
}
