//! Generated objects of two tenants, and the answers that the proxy's own router gives for them.

use proptest::collection::vec;
use proptest::prelude::{ProptestConfig, Strategy, prop_assert, prop_assert_eq, proptest};
use proptest::sample::select;

use super::{Cluster, Router};

/// The objects of a namespace: kind, name and `spec`.
type Tenant = Vec<(&'static str, &'static str, String)>;

const LISTENERS: &str = "
- {name: any, port: 80, protocol: HTTP, allowedRoutes: &all {namespaces: {from: All}}}
- {name: wild, port: 80, protocol: HTTP, hostname: '*.shop.test', allowedRoutes: *all}";

const HOSTS: [&str; 3] = ["shop.test", "www.shop.test", "blog.test"];

/// Generates texts in which each `§` of `template` is replaced by one of the next list.
fn text(
    template: &'static str,
    lists: &[&'static [&'static str]],
) -> impl Strategy<Value = String> + use<> {
    let choices: Vec<_> = lists.iter().map(|&list| select(list)).collect();
    choices.prop_map(move |parts| {
        parts.iter().fold(template.to_owned(), |text, part| text.replacen('§', part, 1))
    })
}

fn tenant(hosts: &'static [&'static str]) -> impl Strategy<Value = Tenant> {
    let route = |matches: &'static [&'static str]| {
        let backends = &["a", "a", "b", "gone", "a, namespace: app", "a, namespace: other"];
        let extras = &[
            "name: r",
            "name: r",
            "timeouts: {backendRequest: 1s}",
            "filters: [{type: URLRewrite, urlRewrite: {hostname: shop.test}}]",
            "filters: [{type: RequestMirror}]",
            "filters: unreadable",
        ];
        let template =
            "{hostnames: [§], rules: [{matches: [§], backendRefs: [{port: 80, name: §}], §}]}";
        vec(text(template, &[hosts, matches, backends, extras]), 1..=2)
    };
    let http = route(&[
        "",
        "",
        "{path: {value: /s}}",
        "{path: {type: Exact, value: /s/m}}",
        "{path: {type: RegularExpression, value: '.*'}}",
    ]);
    let grpc = route(&["", "{method: {service: s}}", "{method: {method: m}}"]);
    let protocols = &["http", "http", "grpc", "ws", "https", "smtp"];
    let service = text("ports: [{name: main, port: 80, appProtocol: §}]", &[protocols]);
    let targets = &[
        "a",
        "a, sectionName: main",
        "a, sectionName: typo",
        "b",
        "[unreadable]",
        "a, namespace: app",
    ];
    let validations = &[
        "caCertificateRefs: [{name: ca}]",
        "caCertificateRefs: [{name: ca}, {name: gone}]",
        "caCertificateRefs: [{name: gone}]",
        "caCertificateRefs: unreadable",
        "wellKnownCACertificates: System",
        "wellKnownCACertificates: System, subjectAltNames: [{type: URI, uri: '\"://'}]",
    ];
    let policy =
        text("{targetRefs: [{name: §}], validation: {hostname: a, §}}", &[targets, validations]);
    let grant = text(
        "{from: [{group: gateway.networking.k8s.io, kind: §, namespace: other}], \
         to: [{kind: Service}]}",
        &[&["HTTPRoute", "GRPCRoute"]],
    );
    (http, grpc, vec(service, 2), vec(policy, 0..=2), vec(grant, 0..=1)).prop_map(|specs| {
        let kinds = ["HTTPRoute", "GRPCRoute", "Service", "BackendTLSPolicy", "ReferenceGrant"];
        let lists = kinds.into_iter().zip(<[Vec<String>; 5]>::from(specs));
        let objects = lists.flat_map(|(kind, specs)| {
            ["a", "b"].into_iter().zip(specs).map(move |(name, spec)| (kind, name, spec))
        });
        objects.collect()
    })
}

/// Reconciles the objects of the tenants, oldest first.
fn cluster(tenants: &[(&str, &Tenant)]) -> (Cluster, Router) {
    let mut cluster = Cluster::new();
    cluster.listeners(LISTENERS);
    for (namespace, objects) in tenants {
        cluster.ca(&format!("{namespace}/ca"));
        for (kind, name, spec) in *objects {
            let apply = if kind.ends_with("Route") { Cluster::route } else { Cluster::apply };
            apply(&mut cluster, kind, &format!("{namespace}/{name}"), spec);
        }
    }
    let router = cluster.router();
    (cluster, router)
}

fn answers(router: &Router, host: &str) -> [String; 3] {
    [("/", "text/html"), ("/s/m", "text/html"), ("/t/n", "application/grpc")].map(|(path, kind)| {
        router.answer(&format!("http://{host}{path}"), &[("content-type", kind)])
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn tenants_keep_their_answers_and_backends_with_a_policy_get_no_plain_text(
        app in tenant(&["shop.test", "www.shop.test", "shop.test, '*.shop.test'"]),
        other in tenant(&["", "'*.test'", "blog.test", "blog.test", "a.shop.test", "shop.test"]),
        is_older: bool,
    ) {
        let mut tenants = [("app", &app), ("other", &other)];
        let (alone, before) = cluster(&tenants[..1]);
        tenants.rotate_left(usize::from(is_older));
        let (shared, after) = cluster(&tenants);

        let claims =
            |host: &str| other.iter().any(|it| it.2.contains(&format!("hostnames: [{host}]")));
        for host in HOSTS[..2].iter().filter(|host| !claims(host)) {
            for (before, after) in answers(&before, host).iter().zip(&answers(&after, host)) {
                // A wildcard also claims the host, but only gets what no backend of `app` would.
                if before.contains("://") || !(claims("") || claims("'*.test'")) {
                    prop_assert_eq!(before, after, "{}", host);
                }
            }
        }
        for (kind, name, _) in app.iter().filter(|it| it.0.ends_with("Route")) {
            let id = format!("app/{name}");
            prop_assert_eq!(alone.status(kind, &id), shared.status(kind, &id));
        }

        let all: Vec<_> = HOSTS.iter().flat_map(|host| answers(&after, host)).collect();
        for (namespace, objects) in tenants {
            for (_, _, spec) in objects.iter().filter(|it| it.0 == "BackendTLSPolicy") {
                let target = &super::yaml(spec)["targetRefs"][0];
                if target["namespace"].as_str().is_some_and(|it| it != namespace) {
                    continue;
                }
                // An unreadable name stands for all Services.
                let service = target["name"].as_str().unwrap_or_default();
                let backend = format!("{service}.{namespace}.endpoints.invalid");
                for text in all.iter().map(String::as_str).chain(after.config.text.lines()) {
                    prop_assert!(!text.contains(&backend) || text.contains("https"), "{}", text);
                }
            }
        }
    }
}

#[test]
fn both_kinds_of_route_share_a_host() {
    for kinds in
        [[("HTTPRoute", "a"), ("GRPCRoute", "b")], [("GRPCRoute", "b"), ("HTTPRoute", "a")]]
    {
        let mut cluster = Cluster::new();
        for (kind, backend) in kinds {
            let spec = format!("rules: [{{backendRefs: [{{name: {backend}, port: 80}}]}}]");
            cluster.route(kind, "app/r", &spec);
        }
        let [page, _, call] = answers(&cluster.router(), "shop.test");
        assert!(page.contains("http://p80.a.") && call.contains("h2c://p80.b."), "{page} {call}");
    }
}

#[test]
fn neither_a_route_without_names_nor_an_invalid_one_displaces_another_tenant() {
    let invalid = "{hostnames: [shop.test], rules: [{filters: [{type: RequestMirror}]}]}";
    for kind in ["HTTPRoute", "GRPCRoute"] {
        for spec in ["rules: [{}]", "hostnames: ['*.test']", invalid] {
            let mut cluster = Cluster::new();
            cluster.listeners(&LISTENERS.replace("*.shop", "shop"));
            cluster.route(kind, "other/older", spec);
            cluster.route(kind, "other/valid", "rules: [{}]");
            let own = "{hostnames: [shop.test], rules: [{backendRefs: [{name: a, port: 80}]}]}";
            cluster.route("HTTPRoute", "app/r", own);
            for answer in answers(&cluster.router(), "shop.test") {
                assert!(answer.contains("http://p80.a.app."), "{kind} {spec}: {answer}");
            }
        }
    }
}

#[test]
fn an_invalid_listener_keeps_its_names_from_a_wildcard_listener() {
    let mut cluster = Cluster::new();
    cluster.listeners(&LISTENERS.replace("*all", "{namespaces: {from: Typo}}"));
    cluster.route("HTTPRoute", "app/r", "rules: [{backendRefs: [{name: a, port: 80}]}]");
    let router = cluster.router();
    assert!(router.answer("http://blog.test/", &[]).contains("http://p80.a."));
    assert!(router.answer("http://www.shop.test/", &[]).contains("404"));
}
