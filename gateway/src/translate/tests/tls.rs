//! BackendTLSPolicies, client certificates, and the options for certificates.

use std::sync::Arc;
use std::time::Duration;

use keycore_wire::KeyAlgorithm;
use serde_json::{Value, json};

use super::{CONTROLLER, Cluster, column, condition, items, name, tables, yaml};
use crate::translate::{
    CaBundle, CaError, CertificateNeed, CertificateState, LastValid, ca_needs, certificate_needs,
};

const CA: &str = "hostname: a.example, caCertificateRefs: [{name: ca}]";
const SYSTEM: &str = "hostname: a.example, wellKnownCACertificates: System";

impl Cluster {
    /// Adds a route to the Service `a`, and the CA `ca`.
    fn with_backend() -> Self {
        let mut cluster = Self::new();
        cluster.route("HTTPRoute", "app/r", "rules: [{backendRefs: [{name: a, port: 80}]}]");
        cluster.ca("app/ca");
        cluster
    }

    fn policy(&mut self, id: &str, target: &str, validation: &str) {
        let spec = format!("{{targetRefs: [{{{target}}}], validation: {{{validation}}}}}");
        self.apply("BackendTLSPolicy", id, &spec);
    }

    fn ancestor(&self, id: &str) -> &Value {
        &self.status("BackendTLSPolicy", id)["ancestors"][0]
    }

    /// Replaces the listeners by one without a host name. `options` lack their prefix.
    fn tls_options(&mut self, options: &str) {
        let options = yaml(&format!("{{{options}}}"));
        let options = options.as_object().unwrap().iter();
        let options = options.map(|(key, it)| (format!("hsm-proxy.example/{key}"), it.clone()));
        let tls = json!({ "options": options.collect::<Value>() });
        self.listeners(&format!("- {{name: a, port: 443, protocol: HTTPS, tls: {tls}}}"));
    }

    fn needs(&self) -> Vec<CertificateNeed> {
        certificate_needs(&self.objects, CONTROLLER).into_keys().collect()
    }
}

#[test]
fn a_policy_gives_both_kinds_of_route_tls_with_its_names_and_current_ca() {
    let mut cluster = Cluster::with_backend();
    cluster.route("GRPCRoute", "app/r", "rules: [{backendRefs: [{name: a, port: 80}]}]");
    let names = "[{type: Hostname, hostname: '*.b.example'}, {type: URI, uri: 'spiffe://c/d'}]";
    cluster.policy("app/p", "name: a", &format!("{CA}, subjectAltNames: {names}"));
    assert_eq!(ca_needs(&cluster.objects, CONTROLLER), [name("app/ca")].into());
    let before = cluster.reconcile();
    let rotated = cluster.ca("app/ca");
    let config = cluster.reconcile();
    assert_ne!(config.version, before.version);
    assert_eq!(config.files.len(), 1);
    let upstreams = tables(&config, "upstream");
    for scheme in ["https", "https+http2"] {
        let servers = json!([format!("{scheme}://p80.a.app.endpoints.invalid")]);
        let upstream = upstreams.iter().find(|it| it["servers"] == servers).unwrap();
        assert_eq!(upstream["tls-name"], "a.example");
        assert_eq!(upstream["tls-verify-names"], json!(["*.b.example", "spiffe://c/d"]));
        assert_eq!(config.files[upstream["tls-ca"].as_str().unwrap()], rotated);
    }
    assert_eq!(cluster.ancestor("app/p")["ancestorRef"]["name"], "gw");
    assert_eq!(condition(cluster.ancestor("app/p"), "Accepted"), "True Accepted");

    cluster.policy("app/p", "name: b", CA);
    assert!(cluster.reconcile().files.is_empty());
    assert_eq!(cluster.status("BackendTLSPolicy", "app/p")["ancestors"], json!([]));
}

#[test]
fn a_policy_that_cannot_be_met_gives_an_error() {
    let no_ca = "False NoValidCACertificate";
    let resolved = "True ResolvedRefs";
    let ca = |reference| CA.replace("name: ca", reference);
    for (target, validation, expected) in [
        ("name: a", ca("name: gone"), [no_ca, "False InvalidCACertificateRef"]),
        ("name: a", ca("name: ../secrets/s"), [no_ca, "False InvalidCACertificateRef"]),
        ("name: a", ca("name: ca, kind: Secret"), [no_ca, "False InvalidKind"]),
        ("name: a", SYSTEM.replace("System", "a.example/b"), ["False Invalid", resolved]),
        ("name: a", SYSTEM.replace("a.example", "$host"), ["False Invalid", resolved]),
        ("name: a", "hostname: [unreadable]".into(), ["False Invalid", resolved]),
        ("name: [unreadable]", CA.into(), ["False Invalid", resolved]),
        ("name: a, group: v1", CA.into(), ["False Invalid", resolved]),
        ("name: a, group: gateway.networking.k8s.io", CA.into(), ["False Invalid", resolved]),
        ("name: a, kind: service", CA.into(), ["False Invalid", resolved]),
        ("name: a, group: core, kind: Servcie", CA.into(), ["False Invalid", resolved]),
        ("name: a, sectionName: typo", CA.into(), ["False TargetNotFound", resolved]),
    ] {
        let mut cluster = Cluster::with_backend();
        cluster.policy("app/p", target, &validation);
        assert_eq!(column(&cluster.tables(), "to"), json!(["respond:500"]), "{validation}");
        let status =
            ["Accepted", "ResolvedRefs"].map(|it| condition(cluster.ancestor("app/p"), it));
        assert_eq!(status, expected, "{validation}");
        assert_eq!(condition(cluster.parent("app/r"), "ResolvedRefs"), "False UnsupportedProtocol");
        assert!(ca_needs(&cluster.objects, CONTROLLER).iter().all(|it| !it.name.contains('/')));
    }
}

#[test]
fn a_policy_accepts_the_group_core_and_ignores_other_vendors() {
    for (target, scheme) in [
        ("group: core, kind: Service", "https"),
        ("group: serving.knative.dev, kind: Service", "http"),
        ("group: multicluster.x-k8s.io, kind: ServiceImport", "http"),
    ] {
        let mut cluster = Cluster::with_backend();
        cluster.policy("app/p", &format!("name: a, {target}"), CA);
        assert!(cluster.reconcile().text.contains(&format!("{scheme}://p80.a.app.")), "{target}");
    }
}

#[test]
fn the_policy_for_a_port_wins_and_then_the_oldest() {
    let mut cluster = Cluster::with_backend();
    for (policy, target, winner, accepted) in [
        ("z", "name: a", "z", "True Accepted"),
        ("y", "name: a", "z", "False Conflicted"),
        ("x", "name: a, sectionName: main", "x", "True Accepted"),
        ("w", "name: a, sectionName: main", "x", "False Conflicted"),
    ] {
        let id = format!("app/{policy}");
        cluster.policy(&id, target, &SYSTEM.replace("a.example", policy));
        assert_eq!(column(&tables(&cluster.reconcile(), "upstream"), "tls-name"), json!([winner]));
        assert_eq!(condition(cluster.ancestor(&id), "Accepted"), accepted);
    }
}

#[test]
fn a_namespace_is_limited_in_the_number_and_size_of_its_cas() {
    let mut cluster = Cluster::with_backend();
    cluster.policy("app/p", "name: a", CA);
    let pem = cluster.ca("greedy/ca");
    let large = CaBundle::from_pem(&pem.repeat(500_000 / pem.len()));
    cluster.objects.ca_bundles.insert(name("greedy/ca"), large.map(Into::into));
    for index in 0..100 {
        // Each number of copies is another file.
        let references = format!("{}{{name: c{index}}}", "{name: ca}, ".repeat(index % 8 + 1));
        let id = format!("greedy/s{index}");
        cluster.policy(&id, &format!("name: s{index}"), &CA.replace("{name: ca}", &references));
        cluster.apply("Service", &id, "ports: [{port: 80}]");
        let spec = format!("rules: [{{backendRefs: [{{name: s{index}, port: 80}}]}}]");
        cluster.route("HTTPRoute", &id, &spec);
    }
    assert_eq!(ca_needs(&cluster.objects, CONTROLLER).len(), 64 + 1);
    assert!(cluster.reconcile().files.values().map(String::len).sum::<usize>() < 16 << 20);
    assert_eq!(condition(cluster.parent("greedy/s7"), "Accepted"), "False UnsupportedValue");
    assert_eq!(condition(cluster.parent("app/r"), "Accepted"), "True Accepted");
}

#[test]
fn bundles_count_once_and_displace_only_the_largest_that_do_not_fit() {
    for (is_shared, expected) in [(true, 12), (false, 8)] {
        let mut cluster = Cluster::with_backend();
        let pem = cluster.ca("app/ca");
        let large = Arc::new(CaBundle::from_pem(&pem.repeat(250_000 / pem.len())).unwrap());
        let references = "{name: large}, ".repeat(7) + if is_shared { "" } else { "{name: ca}" };
        let validation = format!("hostname: a.example, caCertificateRefs: [{references}]");
        for tenant in 0..12 {
            cluster
                .objects
                .ca_bundles
                .insert(name(&format!("t{tenant}/large")), Ok(Arc::clone(&large)));
            cluster.ca(&format!("t{tenant}/ca"));
            let id = format!("t{tenant}/a");
            cluster.apply("Service", &id, "ports: [{port: 80}]");
            cluster.policy(&id, "name: a", &validation);
            cluster.route("HTTPRoute", &id, "rules: [{backendRefs: [{name: a, port: 80}]}]");
        }
        cluster.policy("app/p", "name: a", CA);
        assert_eq!(cluster.reconcile().backends.len(), expected + 1);
        assert_eq!(condition(cluster.parent("app/r"), "Accepted"), "True Accepted");
    }
}

#[test]
fn only_well_formed_certificates_of_a_bundle_reach_the_proxies() {
    let ca = rcgen::generate_simple_self_signed([]).unwrap();
    let key = ca.signing_key.serialize_pem();
    let plain = CaBundle::from_pem(&ca.cert.pem()).unwrap();
    assert_eq!(CaBundle::from_pem(&(ca.cert.pem() + &key)), Ok(plain));
    assert_eq!(CaBundle::from_pem(&key), Err(CaError::NoCertificates));
    let mislabeled = key.replace("PRIVATE KEY", "CERTIFICATE");
    assert_eq!(CaBundle::from_pem(&mislabeled), Err(CaError::Invalid));
}

#[test]
fn all_sites_of_a_validated_port_require_a_certificate_even_without_a_ca() {
    let mut cluster = Cluster::with_backend();
    cluster.listeners(
        "
- {name: a, port: 443, protocol: HTTPS, tls: &t {options: {hsm-proxy.example/certificate: cluster}}}
- {name: b, port: 443, protocol: HTTPS, hostname: b.example, tls: {certificateRefs: [{name: s}]}}
- {name: exempt, port: 444, protocol: HTTPS, tls: *t}
- {name: plain, port: 80, protocol: HTTP}",
    );
    let pem = cluster.ca("app/ca");
    cluster.ca("far/ca");
    for (references, resolved, trusted) in [
        ("{name: ca}", "True ResolvedRefs", pem.as_str()),
        ("{name: gone}, {name: ca}", "False InvalidCACertificateRef", pem.as_str()),
        ("{name: ca, namespace: far}", "False RefNotPermitted", ""),
        ("{name: ca, kind: Secret}", "False InvalidCACertificateKind", ""),
    ] {
        let default = format!("{{validation: {{caCertificateRefs: [{references}]}}}}");
        let tls = format!("frontend: {{default: {default}, perPort: [{{port: 444, tls: {{}}}}]}}");
        cluster.edit("Gateway", "app/gw", |gateway| gateway["spec"]["tls"] = yaml(&tls));
        let config = cluster.reconcile();
        let sites = tables(&config, "site");
        assert_eq!(column(&sites, "client-auth"), json!(["require", "require", null, null]));
        assert_eq!(config.files[sites[0]["client-ca"].as_str().unwrap()], trusted);
        assert_eq!(condition(cluster.listener(0), "ResolvedRefs"), resolved);
        let accepted = condition(cluster.listener(0), "Accepted");
        assert_eq!(accepted == "False NoValidCACertificate", trusted.is_empty());
        assert!(!ca_needs(&cluster.objects, CONTROLLER).contains(&name("far/ca")));
    }
    for listener in &items(&cluster.gateway()["listeners"])[..2] {
        assert_eq!(condition(listener, "OverlappingTLSConfig"), "True OverlappingHostnames");
    }
}

#[test]
fn the_client_certificate_comes_from_a_permitted_secret_or_an_issuer() {
    let invalid = "False InvalidClientCertificateRef";
    for (reference, resolved) in [
        ("name: s", "True ResolvedRefs"),
        ("group: cert-manager.io, kind: ClusterIssuer, name: i", "True ResolvedRefs"),
        ("name: s, namespace: far", "False RefNotPermitted"),
        ("group: cert-manager.io, kind: Issuer, name: i, namespace: far", invalid),
        ("group: a.example, kind: Secret, name: s", invalid),
        ("kind: ConfigMap, name: s", invalid),
    ] {
        let mut cluster = Cluster::with_backend();
        cluster.policy("app/p", "name: a", CA);
        let tls = yaml(&format!("backend: {{clientCertificateRef: {{{reference}}}}}"));
        cluster.edit("Gateway", "app/gw", |gateway| gateway["spec"]["tls"] = tls);
        for need in cluster.needs() {
            let state = CertificateState::Ready { chain_pem: "chain".into(), note: None };
            cluster.certificates.needs.insert(need, state);
        }
        let config = cluster.reconcile();
        assert_eq!(condition(cluster.gateway(), "ResolvedRefs"), resolved);
        let upstream = &tables(&config, "upstream")[0];
        let chain = upstream["client-cert"].as_str().map(|file| config.files[file].as_str());
        assert_eq!(chain, Some(if resolved.starts_with("True") { "chain" } else { "" }));
    }
}

#[test]
fn options_select_an_external_issuer_and_the_names_key_and_duration() {
    let mut cluster = Cluster::new();
    let valid = "certificate: Pca.aws.example/i, names: 'b.example, *.a.example,b.example', \
                 key-type: rsa-2048, duration: 720h";
    cluster.tls_options(valid);
    let [CertificateNeed::Issuer { hosts, issuer, .. }] = &cluster.needs()[..] else { panic!() };
    assert_eq!(*hosts, ["b.example", "*.a.example"]);
    assert_eq!([&issuer.group, &issuer.kind, &issuer.name], ["aws.example", "Pca", "i"]);
    assert_eq!(issuer.key, Some(KeyAlgorithm::Rsa2048));
    assert_eq!(issuer.duration, Some(Duration::from_hours(720)));
    // The proxy would claim the issuer's challenges with `cert = "cluster"`.
    let config = cluster.reconcile();
    assert_eq!(config.files[tables(&config, "site")[0]["cert"].as_str().unwrap()], "");

    for (right, wrong) in [
        (".aws.example", ""),
        ("Pca.aws.example/i", "acme"),
        ("*.a", "A"),
        ("rsa-2048", "aes-256"),
        ("720h", "30d"),
        ("720h", "1m"),
    ] {
        cluster.tls_options(&valid.replace(right, wrong));
        cluster.reconcile();
        assert_eq!(condition(cluster.listener(0), "Accepted"), "False UnsupportedValue", "{wrong}");
    }
}

#[test]
fn the_status_reports_a_previous_certificate_only_for_its_names() {
    let mut cluster = Cluster::with_backend();
    let names = vec!["www.a.example".to_owned()];
    let last = LastValid { chain_pem: Some("old".into()), names, secret: None };
    cluster.certificates.last_valid.insert("app/gw/a".into(), vec![last]);
    for (options, kind, expected, is_kept) in [
        ("Issuer/i, names: www.a.example", "ResolvedRefs", "True ResolvedRefs", true),
        ("Issuer/i, names: '*.example'", "ResolvedRefs", "True ResolvedRefs", true),
        ("Issuer/i, names: b.example", "ResolvedRefs", "Unknown Pending", false),
        ("Isuer/i", "Accepted", "False UnsupportedValue", true),
    ] {
        cluster.tls_options(&format!("certificate: {options}"));
        assert_eq!(cluster.tables().len(), usize::from(is_kept), "{options}");
        assert_eq!(condition(cluster.listener(0), kind), expected);
        assert_eq!(cluster.listener(0).to_string().contains("is still in use"), is_kept);
    }
}
