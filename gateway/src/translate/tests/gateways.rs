//! Classes, Gateways, listeners, and the attachment of routes.

use serde_json::json;

use super::{CONTROLLER, Cluster, column, condition, find, items, name, tables, yaml};
use crate::translate::{CertificateNeed, CertificateState, Issuer, Proxies, certificate_needs};

#[test]
fn only_the_classes_of_this_controller_are_served() {
    let mut cluster = Cluster::new();
    cluster.apply("GatewayClass", "/other", "controllerName: other.example/x");
    cluster.apply("Gateway", "app/other", "gatewayClassName: other");
    cluster.route("HTTPRoute", "app/r", "parentRefs: [{name: other}, {name: gw, kind: Service}]");
    assert!(cluster.tables().is_empty());
    assert_eq!(cluster.translate().gateways.len(), 1);
    assert!(cluster.status("GatewayClass", "/other").is_null());
    assert!(cluster.status("Gateway", "app/other").is_null());
    assert!(cluster.status("HTTPRoute", "app/r").is_null());
    let class = cluster.status("GatewayClass", "/hsm");
    assert_eq!(condition(class, "Accepted"), "True Accepted");
    assert!(items(&class["supportedFeatures"]).iter().is_sorted_by_key(|it| it["name"].as_str()));

    cluster.edit("GatewayClass", "/hsm", |class| class["spec"]["parametersRef"] = json!({}));
    assert!(cluster.reconcile().ports.is_empty());
    for status in [cluster.status("GatewayClass", "/hsm"), cluster.gateway()] {
        assert_eq!(condition(status, "Accepted"), "False InvalidParameters");
    }
}

#[test]
fn a_gateway_with_unsupported_settings_serves_nothing() {
    for (key, value, reason) in [
        ("addresses", "[{type: Hostname, value: lb.example}]", "UnsupportedAddress"),
        ("infrastructure", "parametersRef: {name: x}", "InvalidParameters"),
        ("listeners", "[{name: x, port: 53, protocol: UDP}]", "ListenersNotValid"),
    ] {
        let mut cluster = Cluster::new();
        cluster.edit("Gateway", "app/gw", |gateway| gateway["spec"][key] = yaml(value));
        assert!(tables(&cluster.reconcile(), "site").is_empty());
        assert_eq!(condition(cluster.gateway(), "Accepted"), format!("False {reason}"));
        assert_eq!(condition(cluster.gateway(), "Programmed"), "False Invalid");
    }
}

#[test]
fn programmed_means_that_all_proxies_use_the_configuration() {
    let mut cluster = Cluster::new();
    let version = cluster.reconcile().version;
    let version = version.as_str();
    for (serving, addresses, error, expected) in [
        (vec![], vec!["192.0.2.1"], None, "False Pending"),
        (vec![version, "old"], vec!["192.0.2.1"], None, "False Pending"),
        (vec!["old"], vec!["192.0.2.1"], Some("rejected"), "False Invalid"),
        (vec![version], vec![], None, "False AddressNotAssigned"),
        (vec![version], vec!["192.0.2.1", "lb.example"], None, "True Programmed"),
    ] {
        let proxies = Proxies {
            serving: serving.into_iter().map(String::from).collect(),
            addresses: addresses.into_iter().map(String::from).collect(),
            error: error.map(String::from),
        };
        cluster.proxies.insert(name("app/gw"), proxies);
        cluster.reconcile();
        assert_eq!(condition(cluster.gateway(), "Programmed"), expected);
    }
    assert_eq!(condition(cluster.listener(0), "Programmed"), "True Programmed");
    let addresses = items(&cluster.gateway()["addresses"]);
    assert_eq!(column(addresses, "type"), json!(["IPAddress", "Hostname"]));
}

#[test]
fn invalid_listeners_leave_the_others_working() {
    let mut cluster = Cluster::new();
    cluster.listeners(
        "
- {name: ok, port: 80, protocol: HTTP, hostname: '*.example.org',
   allowedRoutes: {kinds: [{kind: TCPRoute}, {kind: HTTPRoute}]}}
- {name: tcp, port: 80, protocol: TCP}
- {name: admin, port: 9443, protocol: HTTP}
- {name: plain, port: 81, protocol: HTTP}
- {name: tls, port: 81, protocol: HTTPS}
- {name: twin1, port: 82, protocol: HTTP}
- {name: twin2, port: 82, protocol: HTTP}
- {name: address, port: 83, protocol: HTTP, hostname: 192.0.2.1}
- {name: mutual, port: 443, protocol: HTTPS,
   tls: &t {options: {hsm-proxy.example/certificate: cluster}}}
- {name: exempt, port: 444, protocol: HTTPS, tls: *t}",
    );
    cluster.edit("Gateway", "app/gw", |gateway| {
        gateway["spec"]["tls"] =
            yaml("frontend: {default: {validation: {mode: Any}}, perPort: [{port: 444, tls: {}}]}");
    });
    let config = cluster.reconcile();
    assert_eq!(config.ports, [80, 444].into());
    let sites = tables(&config, "site");
    assert_eq!(column(&sites, "host"), json!(["**.example.org", "*", "*"]));
    assert_eq!(column(&sites, "cert"), json!([null, "cluster", null]));
    assert_eq!(condition(cluster.gateway(), "Accepted"), "True ListenersNotValid");
    let accepted = (0..10).map(|index| condition(cluster.listener(index), "Accepted"));
    assert_eq!(
        accepted.collect::<Vec<_>>().join(", "),
        "True Accepted, False UnsupportedProtocol, False PortUnavailable, False ProtocolConflict, \
         False ProtocolConflict, False HostnameConflict, False HostnameConflict, \
         False UnsupportedValue, False UnsupportedValue, True Accepted"
    );
    assert_eq!(condition(cluster.listener(3), "Conflicted"), "True ProtocolConflict");
    assert_eq!(condition(cluster.listener(0), "ResolvedRefs"), "False InvalidRouteKinds");
    assert_eq!(column(items(&cluster.listener(0)["supportedKinds"]), "kind"), json!(["HTTPRoute"]));
    assert_eq!(cluster.listener(1)["supportedKinds"], json!([]));
}

#[test]
fn a_secret_needs_a_grant_and_its_listener_serves_once_it_is_imported() {
    let mut cluster = Cluster::new();
    cluster.listeners(
        "
- {name: a, port: 443, protocol: HTTPS, tls: {certificateRefs: [{namespace: vault, name: s}]}}
- {name: b, port: 444, protocol: HTTPS, tls: {certificateRefs: [{kind: ConfigMap, name: s}]}}",
    );
    cluster.route("HTTPRoute", "app/r", "rules: [{}]");
    let grant = "
from: [{group: gateway.networking.k8s.io, kind: Gateway, namespace: app}]
to: [{group: '', kind: Secret, name: s}]";
    cluster.apply("ReferenceGrant", "vault2/g", grant);
    for (right, wrong) in [
        ("k8s.io", "example"),
        ("kind: Gateway", "kind: HTTPRoute"),
        ("namespace: app", "namespace: ap"),
        ("''", "apps"),
        ("Secret", "Service"),
        ("name: s", "name: t"),
    ] {
        cluster.apply("ReferenceGrant", "vault/g", &grant.replace(right, wrong));
        cluster.reconcile();
        assert_eq!(condition(cluster.listener(0), "ResolvedRefs"), "False RefNotPermitted");
        assert!(certificate_needs(&cluster.objects, CONTROLLER).is_empty());
    }
    assert_eq!(condition(cluster.listener(1), "ResolvedRefs"), "False InvalidCertificateRef");

    cluster.apply("ReferenceGrant", "vault/g", grant);
    let need = CertificateNeed::Secret(name("vault/s"));
    assert_eq!(
        certificate_needs(&cluster.objects, CONTROLLER),
        [(need.clone(), ["app/gw/a".to_owned()].into())].into()
    );
    assert!(cluster.tables().is_empty());
    assert_eq!(condition(cluster.listener(0), "ResolvedRefs"), "Unknown Pending");
    cluster.certificates.needs.insert(need.clone(), CertificateState::Failed("no key".into()));
    assert!(cluster.tables().is_empty());
    assert_eq!(condition(cluster.listener(0), "ResolvedRefs"), "False InvalidCertificateRef");
    assert_eq!(cluster.listener(0)["attachedRoutes"], 1);

    let versions = ["first", "renewed"].map(|chain| {
        let state = CertificateState::Ready { chain_pem: chain.into(), note: Some("note".into()) };
        cluster.certificates.needs.insert(need.clone(), state);
        let config = cluster.reconcile();
        assert_eq!(config.files[tables(&config, "site")[0]["cert"].as_str().unwrap()], chain);
        assert_eq!(column(&tables(&config, "route"), "listen"), json!(["0.0.0.0:443"]));
        config.version
    });
    assert_ne!(versions[0], versions[1]);
    assert_eq!(find(cluster.listener(0), "ResolvedRefs")["message"], "note");
}

#[test]
fn the_tls_option_selects_the_source_of_the_certificate() {
    let host = || "*.example.org".to_owned();
    let issuer = |kind: &str| {
        let group = "cert-manager.io".to_owned();
        let issuer =
            Issuer { group, kind: kind.into(), name: "i".into(), key: None, duration: None };
        Some(CertificateNeed::Issuer { gateway: name("app/gw"), hosts: vec![host()], issuer })
    };
    for (option, need, accepted) in [
        ("acme", Some(CertificateNeed::Acme { namespace: "app".into(), host: host() }), true),
        ("Issuer/i", issuer("Issuer"), true),
        ("ClusterIssuer/i", issuer("ClusterIssuer"), true),
        ("cluster", Some(CertificateNeed::Cluster { gateway: name("app/gw"), host: host() }), true),
        ("Issuer/../i", None, false),
        ("/etc/passwd", None, false),
    ] {
        let mut cluster = Cluster::new();
        cluster.listeners(&format!(
            "- {{name: a, port: 443, protocol: HTTPS, hostname: '*.example.org', \
             tls: {{options: {{hsm-proxy.example/certificate: {option}}}}}}}"
        ));
        assert_eq!(certificate_needs(&cluster.objects, CONTROLLER).into_keys().next(), need);
        assert_eq!(cluster.reconcile().ports.len(), usize::from(accepted), "{option}");
    }
}

#[test]
fn routes_attach_by_section_port_namespace_and_hostname() {
    let mut cluster = Cluster::new();
    cluster.listeners(
        "
- {name: exact, port: 80, protocol: HTTP, hostname: www.example.org}
- {name: wild, port: 8080, protocol: HTTP, hostname: '*.example.org',
   allowedRoutes: {namespaces: {from: Selector, selector: {matchLabels: {team: web}}}}}",
    );
    cluster.apply("Namespace", "/web", "{}");
    cluster.edit("Namespace", "/web", |it| it["metadata"]["labels"] = json!({ "team": "web" }));
    let routes = [
        ("app/twice", "parentRefs: [{name: gw}, {name: gw, port: 80}]", "True Accepted"),
        ("app/wide", "hostnames: ['*.org']", "True Accepted"),
        ("web/deep", "hostnames: [a.b.example.org, example.org, a.example]", "True Accepted"),
        ("web/apex", "hostnames: [example.org, anexample.org]", "False NoMatchingListenerHostname"),
        ("web/number", "hostnames: [example.1]", "False UnsupportedValue"),
        ("other/r", "hostnames: []", "False NotAllowedByListeners"),
        ("app/name", "parentRefs: [{name: gw, sectionName: x}]", "False NoMatchingParent"),
        (
            "app/p",
            "parentRefs: [{name: gw, sectionName: wild, port: 80}]",
            "False NoMatchingParent",
        ),
    ];
    for (id, spec, _) in routes {
        cluster.route("HTTPRoute", id, spec);
    }
    assert_eq!(column(&cluster.tables(), "hosts"), json!([null, ["**.org"], ["a.b.example.org"]]));
    for (id, _, accepted) in routes {
        assert_eq!(condition(cluster.parent(id), "Accepted"), accepted, "{id}");
        assert_eq!(condition(cluster.parent(id), "ResolvedRefs"), "True ResolvedRefs");
    }
    assert_eq!(items(&cluster.status("HTTPRoute", "app/twice")["parents"]).len(), 2);
    assert_eq!(column(items(&cluster.gateway()["listeners"]), "attachedRoutes"), json!([2, 1]));
}

#[test]
fn a_gateway_is_programmed_once_it_has_the_addresses_that_it_requests() {
    let mut cluster = Cluster::new();
    let serving = [cluster.reconcile().version].into();
    let addresses = vec!["192.0.2.1".to_owned()];
    cluster.proxies.insert(name("app/gw"), Proxies { serving, addresses, error: None });
    for (addresses, requested, expected) in [
        ("[{type: IPAddress}]", "", "True Programmed"),
        ("[{value: 192.0.2.1}]", "192.0.2.1", "True Programmed"),
        ("[{value: 192.0.2.2}]", "192.0.2.2", "False AddressNotUsable"),
        ("[{value: 192.0.2.1}, {value: 192.0.2.2}]", "192.0.2.1", "False AddressNotUsable"),
    ] {
        cluster.edit("Gateway", "app/gw", |it| it["spec"]["addresses"] = yaml(addresses));
        assert_eq!(cluster.reconcile().address, requested.parse().ok());
        assert_eq!(condition(cluster.gateway(), "Programmed"), expected);
    }
}
