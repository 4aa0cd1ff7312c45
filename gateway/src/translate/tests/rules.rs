//! Matches, filters and backends.

use serde_json::{Value, json};

use super::{Cluster, column, condition, find, yaml};

const A: &str = "http://p80.a.app.endpoints.invalid";
const B: &str = "http://p80.b.app.endpoints.invalid";

/// Returns the only table of a rule that has the backend `a`, without the keys that name its site.
fn table(kind: &str, rule: &str) -> Value {
    let mut cluster = Cluster::new();
    let spec = format!("rules: [{{backendRefs: [{{name: a, port: 80}}], {rule}}}]");
    cluster.route(kind, "app/r", &spec.replace('\n', " "));
    let [mut table] = <[Value; 1]>::try_from(cluster.tables()).unwrap();
    table.as_object_mut().unwrap().retain(|key, _| key != "site" && key != "listen");
    table
}

#[test]
fn matches_are_sorted_by_precedence_then_age_then_name() {
    let mut cluster = Cluster::new();
    let ordered = [
        "path: {type: Exact, value: /e}",
        "path: {type: RegularExpression, value: /r.*}",
        "path: {value: /long}",
        "path: {value: /m}, method: GET",
        "path: {value: /h}, headers: [{name: a, value: x}, {name: b, value: x}]",
        "path: {value: /d}, headers: [{name: a, value: x}, {name: A, value: x}]",
        "path: {value: /q}, queryParams: [{name: a, value: x}, {name: A, value: x}]",
        "path: {value: /s/}",
    ];
    for (index, matched) in ordered.iter().enumerate().rev() {
        let spec = format!("rules: [{{matches: [{{{matched}}}]}}]");
        cluster.route("HTTPRoute", &format!("app/r{index}"), &spec);
    }
    for (id, path) in [("b/young", "/3"), ("a/z", "/2"), ("a-b/z", "/1")] {
        let spec = format!("rules: [{{matches: [{{path: {{value: {path}}}}}]}}]");
        cluster.route("HTTPRoute", id, &spec);
        cluster.edit("HTTPRoute", id, |it| it["metadata"]["creationTimestamp"] = super::NOW.into());
    }
    assert_eq!(
        column(&cluster.tables(), "path"),
        json!(["/e", null, "/long", "/m", "/h", "/d", "/q", "/s", "/1", "/2", "/3"])
    );
}

#[test]
fn values_match_literally_and_expressions_match_whole_values() {
    let matched = table(
        "HTTPRoute",
        "matches: [{path: {type: Exact, value: /a%20b}, method: POST,
         headers: [{name: X-A, value: 'not a.b'}, {name: b, type: RegularExpression, value: '.*'}],
         queryParams: [{name: Q, type: RegularExpression, value: '^a|b$'}]}]",
    );
    let expected = json!({
        "path": "/a b",
        "match": "exact",
        "methods": ["POST"],
        "match-headers": [r"x-a: ^not a\.b$", "b: ^(?:.*)$", "b: ."],
        "match-query": ["Q: ^(?:a|b)$"],
        "to": A,
    });
    assert_eq!(matched, expected);
}

#[test]
fn grpc_methods_become_paths() {
    for (method, expected) in [
        ("service: .a.B", "path: /a.B"),
        ("service: a.B, method: C", "{path: /a.B/C, match: exact}"),
        ("method: C", "pattern: '^/(?:[^/]+)/C$'"),
        ("type: RegularExpression, service: '^a|b$'", "pattern: '^/(?:a|b)/(?:[^/]+)$'"),
    ] {
        let mut expected = yaml(expected);
        expected["to"] = A.replace("http", "h2c").into();
        expected["stall"] = "1h".into();
        assert_eq!(table("GRPCRoute", &format!("matches: [{{method: {{{method}}}}}]")), expected);
    }
    let mut cluster = Cluster::new();
    cluster.route("GRPCRoute", "app/r", "rules: [{backendRefs: [{name: c, port: 80}]}]");
    assert_eq!(cluster.tables()[0]["to"], "respond:503");
}

#[test]
fn invalid_backends_get_their_share_as_errors() {
    let mut cluster = Cluster::new();
    let spec = "
rules:
- backendRefs:
  - {name: a, port: 80, weight: 2}
  - {name: missing, port: 80}
  - {name: b, port: 80}
  - {name: a, port: 80, weight: 0}
- backendRefs: [{name: a, port: 80, weight: 0}]";
    cluster.route("HTTPRoute", "app/r", spec);
    let tables = cluster.tables();
    assert_eq!(column(&tables, "to"), json!([A, "respond:500", B, "respond:500"]));
    assert_eq!(column(&tables, "share"), json!([0.5, 0.5, null, null]));
    assert_eq!(condition(cluster.parent("app/r"), "Accepted"), "True Accepted");
    assert_eq!(cluster.reconcile().backends.len(), 2);
}

#[test]
fn backends_are_permitted_services_with_a_supported_port() {
    let mut cluster = Cluster::new();
    cluster.apply("Service", "app/external", "{type: ExternalName, ports: [{port: 80}]}");
    let ports = "
ports:
- {port: 1, protocol: UDP}
- {port: 2, appProtocol: https}
- {port: 3, appProtocol: kubernetes.io/h2c}
- {port: 4, appProtocol: kubernetes.io/ws}
- {port: 5, appProtocol: tcp}
- {port: 6, appProtocol: http2}";
    cluster.apply("Service", "far/s", ports);
    cluster.apply("Service", "private/s", ports);
    let grant = "
from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: app}]
to: [{group: '', kind: Service}]";
    cluster.apply("ReferenceGrant", "far/g", grant);
    for (backend, expected) in [
        ("name: missing, port: 80", Err("BackendNotFound")),
        ("name: a, port: 80, group: example.org", Err("InvalidKind")),
        ("name: external, port: 80", Err("InvalidKind")),
        ("namespace: private, name: s, port: 3", Err("RefNotPermitted")),
        ("namespace: far, name: s, port: 1", Err("BackendNotFound")),
        ("namespace: far, name: s, port: 2", Err("UnsupportedProtocol")),
        ("namespace: far, name: s, port: 3", Ok("h2c://p3.s.far.endpoints.invalid")),
        ("namespace: far, name: s, port: 4", Ok("http://p4.s.far.endpoints.invalid")),
        ("namespace: far, name: s, port: 5", Ok("http://p5.s.far.endpoints.invalid")),
        ("namespace: far, name: s, port: 6", Ok("h2c://p6.s.far.endpoints.invalid")),
    ] {
        cluster.route("HTTPRoute", "app/r", &format!("rules: [{{backendRefs: [{{{backend}}}]}}]"));
        assert_eq!(cluster.tables()[0]["to"], expected.unwrap_or("respond:500"));
        let reason = expected.err().unwrap_or("ResolvedRefs");
        assert_eq!(find(cluster.parent("app/r"), "ResolvedRefs")["reason"], reason, "{backend}");
    }
}

#[test]
fn header_filters_of_a_backend_follow_those_of_its_rule() {
    let mut cluster = Cluster::new();
    let spec = "
rules:
- filters:
  - type: RequestHeaderModifier
    requestHeaderModifier:
      set: [{name: Set, value: $host}, {name: SET, value: ignored}]
      add: [{name: Add, value: one}, {name: Gone, value: x}]
  - {type: ResponseHeaderModifier, responseHeaderModifier: {set: [{name: Vary, value: x}]}}
  backendRefs:
  - name: a
    port: 80
    filters:
    - type: RequestHeaderModifier
      requestHeaderModifier: {add: [{name: add, value: two}], remove: [gone]}";
    cluster.route("HTTPRoute", "app/r", spec);
    let table = &cluster.tables()[0];
    assert_eq!(table["add-request-headers"], json!(["set: ${dollar}host"]));
    assert_eq!(table["append-request-headers"], json!(["add: one", "add: two"]));
    assert_eq!(table["remove-request-headers"], json!(["gone", "set"]));
    assert_eq!(table["add-headers"], json!(["vary: x"]));
    assert_eq!(table["remove-headers"], json!(["vary"]));
}

#[test]
fn redirects_default_to_the_scheme_and_port_of_each_listener() {
    let mut cluster = Cluster::new();
    cluster.listeners(
        "
- {name: a, port: 8080, protocol: HTTP}
- {name: b, port: 443, protocol: HTTPS, tls: {options: {hsm-proxy.example/certificate: cluster}}}",
    );
    for (redirect, origins) in [
        ("hostname: a.example", ["302:http://a.example:8080", "302:https://a.example"]),
        ("scheme: https, statusCode: 308", ["308:https://${host}"; 2]),
        ("port: 80", ["302:http://${host}", "302:https://${host}:80"]),
    ] {
        let filter = format!("{{type: RequestRedirect, requestRedirect: {{{redirect}}}}}");
        cluster.route("HTTPRoute", "app/r", &format!("rules: [{{filters: [{filter}]}}]"));
        let expected = origins.map(|origin| format!("redirect-{origin}${{request_uri}}"));
        assert_eq!(column(&cluster.tables(), "to"), json!(expected));
    }
}

#[test]
fn paths_are_replaced_in_rewrites_and_redirects() {
    let prefix = |path| format!("{{type: ReplacePrefixMatch, replacePrefixMatch: '{path}'}}");
    let full = "{type: ReplaceFullPath, replaceFullPath: '/$uri?a%20%'}".to_owned();
    for (path, key, value, target) in [
        (prefix("/new/"), "rewrite", "/new", "/new${1}"),
        (prefix(""), "rewrite", "/", "/${1}"),
        (full, "rewrite-uri", "/%24uri%3Fa%20%25", "/%24uri%3Fa%20%25"),
    ] {
        let filtered = |kind: &str, field: &str| {
            let filter =
                format!("{{type: {kind}, {field}: {{hostname: b.example, path: {path}}}}}");
            table(
                "HTTPRoute",
                &format!("matches: [{{path: {{value: /a.b/}}}}], filters: [{filter}]"),
            )
        };
        let rewrite = filtered("URLRewrite", "urlRewrite");
        assert_eq!(
            rewrite,
            json!({"path": "/a.b", "host-header": "b.example", key: value, "to": A})
        );
        let redirect = filtered("RequestRedirect", "requestRedirect");
        let to = format!("redirect-302:http://b.example{target}${{is_args}}${{args}}");
        assert_eq!(redirect["to"], to);
        assert_eq!(redirect["pattern"] == r"^/a\.b(/.*)?$", key == "rewrite");
    }
}

#[test]
fn the_shorter_timeout_limits_the_exchange() {
    for (timeouts, expected) in [
        ("request: 1m5s20ms, backendRequest: 0s", Some("65020ms")),
        ("request: 2s, backendRequest: 1s", Some("1000ms")),
        ("request: 0s", None),
    ] {
        let table = table("HTTPRoute", &format!("timeouts: {{{timeouts}}}"));
        assert_eq!(table["exchange-timeout"].as_str(), expected);
        assert_eq!(table["upstream-response"], expected.unwrap_or("31536000000ms"));
    }
}

#[test]
fn headers_that_the_proxy_manages_become_its_own_settings() {
    let table = table(
        "HTTPRoute",
        "matches: [{headers: [{name: X-Forwarded-Proto, value: http}]}],
         filters: [{type: RequestHeaderModifier, requestHeaderModifier:
           {set: [{name: Host, value: 'b:81'}, {name: Connection, value: Keep-Alive}]}}]",
    );
    assert_eq!(table, json!({"path": "/", "scheme": "http", "host-header": "b:81", "to": A}));
}

#[test]
fn the_longer_expression_wins_and_paths_keep_their_encoding_and_slashes() {
    let mut cluster = Cluster::new();
    let spec = "
rules:
- matches: [{path: {type: RegularExpression, value: '/api/.*'}}]
- matches: [{path: {type: RegularExpression, value: '/api/my%20files/.*'}}]
  backendRefs: [{name: a, port: 80}]
- matches: [{path: {type: RegularExpression, value: '/projects/[^/]+/x'}}]
  backendRefs: [{name: a, port: 80}]
- matches: [{path: {value: /app}}]
  filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch}}}]
  backendRefs: [{name: a, port: 80}]";
    cluster.route("HTTPRoute", "app/r", spec);
    let router = cluster.router();
    for path in ["/api/my%20files/x", "/projects/a%2Fb/x", "/app/https://example.org/x"] {
        let answer = router.answer(&format!("http://a.example{path}"), &[]);
        assert!(answer.contains(&format!("for {}", path.trim_start_matches("/app"))), "{answer}");
    }
}

#[test]
fn an_unsupported_rule_answers_with_an_error_instead_of_falling_through() {
    for unsupported in [
        "filters: [{type: ExtensionRef}]",
        "filters: [{type: CORS}]",
        "filters: [{type: RequestHeaderModifier, requestHeaderModifier: {remove: [Upgrade]}}]",
        "filters: [{type: RequestRedirect, requestRedirect: {statusCode: 200}}]",
        "filters: [{type: RequestHeaderModifier, requestHeaderModifier: {remove: [Host]}}]",
        "filters: [{type: RequestHeaderModifier, \
         requestHeaderModifier: {add: [{name: X_Client.Cert-Verified, value: SUCCESS}]}}]",
        "timeouts: {idle: 1s}",
        "retry: {attempts: 2}",
    ] {
        let mut cluster = Cluster::new();
        let backend = "backendRefs: [{name: a, port: 80}]";
        let rule = format!("{{matches: [{{path: {{value: /admin}}}}], {backend}, {unsupported}}}");
        cluster.route("HTTPRoute", "app/part", &format!("rules: [{{{backend}}}, {rule}]"));
        cluster.route("HTTPRoute", "app/whole", &format!("rules: [{rule}]"));
        assert_eq!(column(&cluster.tables(), "to"), json!(["respond:500", "respond:500", A]));
        assert_eq!(condition(cluster.parent("app/part"), "Accepted"), "True Accepted");
        let message = find(cluster.parent("app/part"), "PartiallyInvalid")["message"].as_str();
        assert!(message.unwrap().starts_with("Dropped Rule spec.rules[1]: "));
        assert_eq!(condition(cluster.parent("app/whole"), "Accepted"), "False UnsupportedValue");
        assert!(find(cluster.parent("app/whole"), "PartiallyInvalid").is_null());
        assert_eq!(cluster.listener(0)["attachedRoutes"], 1);
    }
}

#[test]
fn matches_that_the_proxy_would_misread_are_dropped() {
    let regex = |value: &str| format!("path: {{type: RegularExpression, value: '{value}'}}");
    for matched in [
        regex("/a)|(/b"),
        regex(r"(?u)/\w"),
        regex(r"(?x)( ?u)/\w"),
        regex(r"/\pL"),
        regex("/(.{100}){100}"),
        "path: {value: /a%2Fb}".to_owned(),
        "path: {value: /a/../b}".to_owned(),
        "method: not GET".to_owned(),
        "headers: [{name: not a, value: x}]".to_owned(),
        "headers: [{name: X-Forwarded-For, value: x}]".to_owned(),
        "queryParams: [{name: '*', value: x}]".to_owned(),
    ] {
        let mut cluster = Cluster::new();
        cluster.route("HTTPRoute", "app/r", &format!("rules: [{{matches: [{{{matched}}}]}}]"));
        assert!(cluster.tables().is_empty(), "{matched}");
        assert_eq!(condition(cluster.parent("app/r"), "Accepted"), "False UnsupportedValue");
    }
}
