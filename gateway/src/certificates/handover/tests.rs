//! Moves a listener between all sources. The test `gateway_adoption` does so with real programs.

use std::sync::Arc;

use serde_json::{Value, from_value, json};

use super::*;
use crate::translate::{Cache, certificate_needs, translate};

const CONTROLLER: &str = "hsm-proxy.example/test";
const NAMES: [&str; 2] = ["a.example", "b.example"];
const VALID: [&str; 6] = ["Secret/app", "Secret/vault", "Issuer/a", "Issuer/b", "acme", "cluster"];
const INVALID: [&str; 2] = ["Isuer", "Secret/forbidden"];

/// A Gateway with one listener, and the state that the tasks of its certificates would have.
#[derive(Default)]
struct Fixture {
    objects: Objects,
    records: BTreeMap<String, Record>,
    own: States,
    now: i64,
}

impl Fixture {
    fn serving(source: &str) -> Self {
        let mut it = Self::default();
        let class = object(&json!({ "controllerName": CONTROLLER }));
        it.objects.classes.insert(Name::new("", "hsm"), class);
        let from = json!({ "group": crate::api::GROUP, "kind": "Gateway", "namespace": "app" });
        let grant = object(&json!({ "from": [from], "to": [{ "kind": "Secret" }] }));
        it.objects.grants.insert(Name::new("vault", "grant"), grant);
        let route = object(&json!({ "parentRefs": [{ "name": "gw" }], "rules": [{}] }));
        it.objects.http_routes.insert(Name::new("app", "r"), route);
        for need in it.select("https", source) {
            it.issue(&need);
        }
        it
    }

    fn select(&mut self, listener: &str, source: &str) -> Vec<CertificateNeed> {
        let mut tls = json!({ "options": { "hsm-proxy.example/certificate": source } });
        if let Some(namespace) = source.strip_prefix("Secret/") {
            tls = json!({ "certificateRefs": [{ "namespace": namespace, "name": "tls" }] });
        } else if source != "cluster" {
            tls["options"]["hsm-proxy.example/names"] = NAMES.join(",").into();
        }
        let listener = json!({ "name": listener, "port": 443, "protocol": "HTTPS", "tls": tls });
        let gateway = object(&json!({ "gatewayClassName": "hsm", "listeners": [listener] }));
        self.objects.gateways.insert(Name::new("app", "gw"), gateway);
        self.served();
        certificate_needs(&self.objects, CONTROLLER).into_keys().collect()
    }

    /// Returns the entry of `cert` that serves the new certificate.
    fn issue(&mut self, need: &CertificateNeed) -> String {
        let names = match need {
            CertificateNeed::Acme { host, .. } => vec![host.clone()],
            _ => NAMES.map(str::to_owned).to_vec(),
        };
        let pem = rcgen::generate_simple_self_signed(names).unwrap().cert.pem();
        let state = CertificateState::Ready { chain_pem: pem.clone(), note: None };
        self.own.insert(need.clone(), state);
        let record = self.records.get_mut(&describe(need)).unwrap();
        record.chain = (!record.is_cluster()).then(|| pem.clone().try_into().unwrap());
        if record.is_acme() || record.is_cluster() { "cluster".to_owned() } else { pem }
    }

    /// Updates the records' users. Returns the listener's `cert`, if it has its port and its route.
    fn served(&mut self) -> Vec<String> {
        let needs = certificate_needs(&self.objects, CONTROLLER);
        let (handover, states) = Handover::new(&needs, self.own.clone(), &self.records, self.now);
        for record in self.records.values_mut() {
            let old = record.clone();
            record.users.retain(|user| handover.keeps(user, &old, &self.objects, CONTROLLER));
            record.unused_since.get_or_insert(self.now);
        }
        for (need, users) in &needs {
            let record = self.records.entry(describe(need)).or_insert_with(|| Record::new(need));
            record.users.extend(users.iter().cloned());
            record.unused_since = None;
        }
        let translation = translate(&self.objects, CONTROLLER, &states, &mut Cache::default());
        let config = translation.gateways.into_values().next().unwrap_or_default();
        let tables: Value = toml::from_str(&config.text).unwrap();
        if tables["route"].is_null() || config.ports.is_empty() {
            return Vec::new();
        }
        let cert = &tables["site"][0]["cert"];
        let names = [cert, &cert[0], &cert[1]].into_iter().filter_map(Value::as_str);
        names.map(|name| config.files.get(name).map_or(name, String::as_str).to_owned()).collect()
    }

    fn used_records(&self) -> usize {
        self.records.values().filter(|record| !record.users.is_empty()).count()
    }
}

fn object<T: serde::de::DeserializeOwned>(spec: &Value) -> Arc<T> {
    Arc::new(from_value(json!({ "metadata": {}, "spec": spec })).unwrap())
}

#[test]
fn every_move_keeps_the_last_valid_certificate_until_all_names_have_a_new_one() {
    let pairs = VALID.into_iter().flat_map(|from| VALID.map(|to| (from, to)));
    for (from, to) in pairs.filter(|(from, to)| from != to) {
        for detour in INVALID.into_iter().chain(["Issuer/absent", to]) {
            let case = format!("{from}, {detour}, {to}");
            let mut it = Fixture::serving(from);
            let [mut expected] = <[_; 1]>::try_from(it.served()).unwrap();
            let old = expected.clone();
            it.select("https", detour);
            assert!(it.served().contains(&old), "{case}");
            let needs = it.select("https", to);
            for need in &needs {
                for state in [CertificateState::Pending, CertificateState::Failed] {
                    it.own.insert(need.clone(), state(String::new()));
                    let served = it.served();
                    assert!(served.contains(&old), "{case}");
                    // Only with a file do the proxies leave challenges to cert-manager.
                    assert!(!to.contains('/') || served != ["cluster"], "{case}");
                }
                expected = it.issue(need);
            }
            assert_eq!(it.served(), [expected], "{case}");
            let sites = if (from, to) == ("acme", "cluster") { NAMES.len() } else { 0 };
            assert_eq!(it.used_records(), needs.len() + sites, "{case}");
        }
    }
}

#[test]
fn a_certificate_is_kept_only_for_its_own_listener_while_it_is_valid_and_permitted() {
    let changes: [fn(&mut Fixture, &str); 4] = [
        |it, _| it.now = i64::MAX,
        |it, _| it.objects.grants.clear(),
        |it, _| it.objects.classes.clear(),
        |it, source| drop(it.select("other", source)),
    ];
    for source in INVALID.into_iter().chain(["Issuer/absent"]) {
        for (index, change) in changes.iter().enumerate() {
            let mut it = Fixture::serving("Secret/vault");
            it.select("https", source);
            change(&mut it, source);
            assert!(it.served().is_empty(), "{source} {index}");
            assert!(it.records["Secret vault/tls"].users.is_empty(), "{source} {index}");
        }
    }
}

#[test]
fn an_expired_certificate_does_not_replace_a_valid_one() {
    let mut it = Fixture::serving("Issuer/a");
    let old = it.served();
    let need = it.select("https", "Secret/app").remove(0);
    it.issue(&need);
    it.records.get_mut(&describe(&need)).unwrap().chain.as_mut().unwrap().not_after = -1;
    assert_eq!([it.served(), it.served()], [old.clone(), old]);
}
