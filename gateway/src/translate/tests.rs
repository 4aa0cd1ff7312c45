mod gateways;
mod hostile;
mod isolation;
mod rules;
mod tls;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hsm_proxy::{Config, Explainer};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::condition::items;
use super::{
    Backend, CaBundle, Cache, CertificateStates, GatewayConfig, Kind, Objects, Proxies,
    StatusUpdate, Translation, endpoints, translate,
};
use crate::api::Name;

const CONTROLLER: &str = "hsm-proxy.example/test";
const NOW: &str = "2030-01-01T00:00:00Z";

/// A class, the Gateway `app/gw` with a listener for all hosts and namespaces, and two Services.
struct Cluster {
    objects: Objects,
    /// The objects as JSON, with their statuses.
    stored: BTreeMap<(String, Name), Value>,
    certificates: CertificateStates,
    proxies: BTreeMap<Name, Proxies>,
    cache: Cache,
}

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self {
            objects: Objects::default(),
            stored: BTreeMap::new(),
            certificates: CertificateStates::default(),
            proxies: BTreeMap::new(),
            cache: Cache::default(),
        };
        cluster.apply("GatewayClass", "/hsm", &format!("controllerName: {CONTROLLER}"));
        cluster.listeners(
            "- {name: web, port: 80, protocol: HTTP, allowedRoutes: {namespaces: {from: All}}}",
        );
        for service in ["app/a", "app/b"] {
            cluster.apply("Service", service, "ports: [{name: main, port: 80}]");
        }
        cluster
    }

    fn listeners(&mut self, listeners: &str) {
        let spec = json!({ "gatewayClassName": "hsm", "listeners": yaml(listeners) });
        self.apply_json("Gateway", "app/gw", spec);
    }

    /// Applies a route, whose parent is `app/gw` unless `spec` has others.
    fn route(&mut self, kind: &str, id: &str, spec: &str) {
        let mut spec = yaml(spec);
        if spec["parentRefs"].is_null() {
            spec["parentRefs"] = json!([{ "namespace": "app", "name": "gw" }]);
        }
        self.apply_json(kind, id, spec);
    }

    fn apply(&mut self, kind: &str, id: &str, spec: &str) {
        self.apply_json(kind, id, yaml(spec));
    }

    /// Creates an object, younger than all others, or changes its `spec`.
    fn apply_json(&mut self, kind: &str, id: &str, spec: Value) {
        let name = name(id);
        let metadata = json!({
            "namespace": name.namespace,
            "name": name.name,
            "generation": 0,
            "creationTimestamp": format!("{}-01-01T00:00:00Z", 2000 + self.stored.len()),
        });
        let key = (kind.to_owned(), name);
        self.stored.entry(key).or_insert(json!({ "kind": kind, "metadata": metadata }));
        self.edit(kind, id, |object| {
            let generation = &mut object["metadata"]["generation"];
            *generation = (generation.as_i64().unwrap() + 1).into();
            object["spec"] = spec;
        });
    }

    fn edit(&mut self, kind: &str, id: &str, edit: impl FnOnce(&mut Value)) {
        fn store<T: DeserializeOwned>(map: &mut BTreeMap<Name, Arc<T>>, id: &str, object: &Value) {
            map.insert(name(id), Arc::new(T::deserialize(object).unwrap()));
        }

        let object = self.stored.get_mut(&(kind.to_owned(), name(id))).unwrap();
        edit(object);
        match kind {
            "GatewayClass" => store(&mut self.objects.classes, id, object),
            "Gateway" => store(&mut self.objects.gateways, id, object),
            "HTTPRoute" => store(&mut self.objects.http_routes, id, object),
            "GRPCRoute" => store(&mut self.objects.grpc_routes, id, object),
            "ReferenceGrant" => store(&mut self.objects.grants, id, object),
            "BackendTLSPolicy" => store(&mut self.objects.policies, id, object),
            "Namespace" => store(&mut self.objects.namespaces, id, object),
            _ => store(&mut self.objects.services, id, object),
        }
    }

    /// Stores a new CA in a ConfigMap, and returns it.
    fn ca(&mut self, id: &str) -> String {
        let pem = rcgen::generate_simple_self_signed([]).unwrap().cert.pem();
        self.objects.ca_bundles.insert(name(id), CaBundle::from_pem(&pem).map(Arc::new));
        pem
    }

    fn router(&mut self) -> Router {
        let config = self.reconcile();
        let explainer = Explainer::parse(&config.text).unwrap();
        Router { explainer, upstreams: tables(&config, "upstream"), config }
    }

    fn translate(&mut self) -> Translation {
        translate(&self.objects, CONTROLLER, &self.certificates, &mut self.cache)
    }

    /// Translates, stores the statuses, and checks that they are then up to date. Returns the
    /// configuration of `app/gw`, which the proxy must accept.
    fn reconcile(&mut self) -> GatewayConfig {
        let mut translation = self.translate();
        for update in translation.statuses(&self.objects, &self.proxies, NOW) {
            let StatusUpdate { kind, name, status, .. } = update;
            let id = format!("{}/{}", name.namespace, name.name);
            self.edit(kind.name(), &id, |object| object["status"] = status);
        }
        assert_eq!(translation.statuses(&self.objects, &self.proxies, "later"), []);
        let config = translation.gateways.remove(&name("app/gw")).unwrap();
        if let Err(error) = Config::parse(&config.text) {
            panic!("{error}\n{}", config.text);
        }
        config
    }

    /// Reconciles, and returns the `[[route]]` tables.
    fn tables(&mut self) -> Vec<Value> {
        tables(&self.reconcile(), "route")
    }

    fn status(&self, kind: &str, id: &str) -> &Value {
        &self.stored[&(kind.to_owned(), name(id))]["status"]
    }

    fn gateway(&self) -> &Value {
        self.status("Gateway", "app/gw")
    }

    fn listener(&self, index: usize) -> &Value {
        &self.gateway()["listeners"][index]
    }

    /// Returns the status of an HTTPRoute for its first parent.
    fn parent(&self, id: &str) -> &Value {
        &self.status("HTTPRoute", id)["parents"][0]
    }
}

/// The proxy's routing for a configuration.
struct Router {
    config: GatewayConfig,
    explainer: Explainer,
    upstreams: Vec<Value>,
}

impl Router {
    /// Returns the URL of the backend and its path, or else the status.
    fn answer(&self, url: &str, headers: &[(&str, &str)]) -> String {
        let request = http::Request::post(url);
        let request = headers.iter().fold(request, |it, &(name, value)| it.header(name, value));
        let report = self.explainer.explain(request.body(()).unwrap(), [192, 0, 2, 1].into());
        let lines = report.lines().filter(|it| it.starts_with("to ") || it.starts_with("answer "));
        self.upstreams.iter().fold(lines.collect(), |text: String, it| {
            text.replace(it["name"].as_str().unwrap(), it["servers"][0].as_str().unwrap())
        })
    }
}

fn name(id: &str) -> Name {
    let (namespace, name) = id.split_once('/').unwrap();
    Name::new(namespace, name)
}

fn yaml(text: &str) -> Value {
    serde_saphyr::from_str(text).unwrap()
}

fn tables(config: &GatewayConfig, table: &str) -> Vec<Value> {
    items(&toml::from_str::<Value>(&config.text).unwrap()[table]).to_vec()
}

/// Returns one key of all tables.
fn column(tables: &[Value], key: &str) -> Value {
    tables.iter().map(|table| table[key].clone()).collect()
}

fn find<'a>(status: &'a Value, kind: &str) -> &'a Value {
    let conditions = items(&status["conditions"]);
    conditions.iter().find(|condition| condition["type"] == kind).unwrap_or(&Value::Null)
}

/// Returns the status and reason of a condition, as in `False Pending`.
fn condition(status: &Value, kind: &str) -> String {
    let parts = ["status", "reason"].map(|key| find(status, kind)[key].as_str().unwrap_or("-"));
    parts.join(" ")
}

#[test]
fn statuses_keep_times_and_the_entries_of_other_controllers() {
    let mut cluster = Cluster::new();
    cluster.route("HTTPRoute", "app/r", "rules: [{backendRefs: [{name: c, port: 80}]}]");
    cluster.reconcile();
    let foreign = json!({ "controllerName": "other.example/x", "parentRef": { "name": "x" } });
    cluster.edit("HTTPRoute", "app/r", |route| {
        let parents = route["status"]["parents"].as_array_mut().unwrap();
        parents[0]["conditions"].as_array_mut().unwrap().push(json!({ "type": "a.example/B" }));
        parents.push(foreign.clone());
    });
    let outdated = cluster.translate();
    assert_eq!(outdated.statuses(&cluster.objects, &cluster.proxies, "later"), []);

    cluster.route("HTTPRoute", "app/r", "rules: [{backendRefs: [{name: a, port: 80}]}]");
    assert_eq!(outdated.statuses(&cluster.objects, &cluster.proxies, "later"), []);
    let updates = cluster.translate().statuses(&cluster.objects, &cluster.proxies, "later");
    let [StatusUpdate { kind: Kind::HttpRoute, status, .. }] = &updates[..] else { panic!() };
    let conditions = items(&status["parents"][0]["conditions"]);
    assert_eq!(column(conditions, "type"), json!(["Accepted", "ResolvedRefs", "a.example/B"]));
    assert_eq!(column(conditions, "lastTransitionTime"), json!([NOW, "later", null]));
    assert_eq!(column(conditions, "observedGeneration"), json!([2, 2, null]));
    assert_eq!(status["parents"][1], foreign);

    cluster.route("HTTPRoute", "app/r", "parentRefs: [{name: x}]");
    cluster.reconcile();
    assert_eq!(cluster.status("HTTPRoute", "app/r")["parents"], json!([foreign]));
}

#[test]
fn an_unreadable_route_is_not_accepted() {
    let mut cluster = Cluster::new();
    cluster.route("HTTPRoute", "app/bad", "rules: 7");
    cluster.route("HTTPRoute", "app/good", "rules: [{}]");
    assert_eq!(cluster.tables().len(), 1);
    assert_eq!(condition(cluster.parent("app/bad"), "Accepted"), "False UnsupportedValue");
}

#[test]
fn an_unreadable_gateway_keeps_its_addresses_and_the_statuses_of_its_routes() {
    let mut cluster = Cluster::new();
    cluster.route("HTTPRoute", "app/r", "rules: [{}]");
    cluster.proxies.entry(name("app/gw")).or_default().addresses.push("192.0.2.1".to_owned());
    cluster.edit("Gateway", "app/gw", |it| it["metadata"]["deletionTimestamp"] = "never".into());
    assert_eq!(cluster.tables().len(), 1);

    cluster.listeners("- {name: web, port: eighty}");
    let translation = cluster.translate();
    assert!(translation.gateways.is_empty());
    assert_eq!(translation.unreadable, [name("app/gw")].into());
    let updates = translation.statuses(&cluster.objects, &BTreeMap::new(), NOW);
    let [StatusUpdate { kind: Kind::Gateway, status, .. }] = &updates[..] else { panic!() };
    assert_eq!(condition(status, "Accepted"), "False Invalid");
    assert_eq!(status["addresses"][0]["value"], "192.0.2.1");
}

#[test]
fn endpoints_are_ready_or_else_draining_and_never_local() {
    let slice = |id: &str, rest: &str| -> EndpointSlice {
        let Name { namespace, name } = name(id);
        let mut slice = yaml(rest);
        slice["metadata"] =
            json!({ "namespace": namespace, "labels": { "kubernetes.io/service-name": name } });
        serde_json::from_value(slice).unwrap()
    };
    let ready = "
addressType: IPv4
ports: [{name: other, port: 1}, {name: main, port: 3000}]
endpoints:
- {addresses: [10.0.0.2]}
- {addresses: [10.0.0.1], conditions: {ready: true}}
- {addresses: [10.0.0.3], conditions: {ready: false}}
- {addresses: [10.0.0.4], conditions: {ready: false, serving: true, terminating: true}}
- {addresses: [127.0.0.2]}
- {addresses: [169.254.1.1]}
- {addresses: [0.0.0.0]}";
    let draining = "
addressType: IPv6
ports: [{name: main, port: 3001}]
endpoints:
- {addresses: ['fd00::1'], conditions: {ready: false, serving: true, terminating: true}}
- {addresses: ['fd00::2'], conditions: {ready: false, serving: false, terminating: true}}
- {addresses: ['::ffff:127.0.0.1']}
- {addresses: ['fe80::1']}";
    let slices = [("app/a", ready), ("app/a", ready), ("app/b", draining), ("other/c", ready)];
    let slices = slices.map(|(id, rest)| slice(id, rest));
    let backend = |id| Backend { service: name(id), port: 80, port_name: "main".to_owned() };
    let backends = BTreeSet::from(["app/a", "app/b", "app/c"].map(backend));
    assert_eq!(
        json!(endpoints(&backends, slices.iter())),
        json!({
            "p80.a.app.endpoints.invalid": ["10.0.0.1:3000", "10.0.0.2:3000"],
            "p80.b.app.endpoints.invalid": ["[fd00::1]:3001"],
            "p80.c.app.endpoints.invalid": [],
        })
    );
}

#[test]
#[ignore = "manual: a measurement"]
fn measure_translation() {
    for count in [200, 2000] {
        let mut cluster = Cluster::new();
        for index in 0..count {
            let spec = format!(
                "{{hostnames: [h{index}.example], rules: [{{backendRefs: [{{name: a, port: 80}}], \
                 matches: [{{path: {{value: /p{index}}}}}]}}]}}"
            );
            cluster.route("HTTPRoute", &format!("app/r{index}"), &spec);
        }
        let start = std::time::Instant::now();
        cluster.translate();
        let cold = start.elapsed();
        let translation = cluster.translate();
        let warm = start.elapsed() - cold;
        translation.statuses(&cluster.objects, &cluster.proxies, NOW);
        let statuses = start.elapsed() - cold - warm;
        println!("{count} routes: {cold:?}, with the cache {warm:?}, statuses {statuses:?}");
    }
}
