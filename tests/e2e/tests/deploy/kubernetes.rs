//! A Kubernetes cluster for one test. The API server and controllers are real. This module
//! simulates a node: kubelet, DNS, Services and network policies.

mod pod;
mod traffic;
mod volume;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hsm_hosts::Network;
use serde_json::{Value, json};

use crate::json::{items, text};
use crate::workstation::Workstation;
use pod::Pod;

const CORE: &str = "/api/v1/namespaces/default";
const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";

/// Runs a test in a new cluster. It fails if any container fails.
pub(crate) fn with_cluster(test: impl FnOnce(&Workstation) + Send) {
    let folder = tempfile::tempdir().unwrap();
    let network = Network::create();
    let operator = Workstation::boot(&network, folder.path());
    operator.serve("kubernetes", "serve_kubernetes");
    operator.until(&format!("api {CORE}/serviceaccounts/default"));
    let has_passed = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let test = scope.spawn(|| {
            test(&operator);
            has_passed.store(true, Ordering::Relaxed);
        });
        let mut node = Node::new(&network, &operator);
        while !test.is_finished() {
            node.sync_pods();
            node.route();
            std::thread::sleep(Duration::from_millis(700));
        }
        // Containers show their logs when a panic drops them.
        assert!(has_passed.load(Ordering::Relaxed), "the test has failed");
    });
}

struct Node<'a> {
    network: &'a Network,
    operator: &'a Workstation,
    pods: BTreeMap<String, Pod>,
    /// Addresses are never reused, so a recreated pod gets a new one.
    last_host: u8,
    /// The addresses of the pods, and whether they were ready, when traffic was last routed.
    routed: Vec<(String, bool)>,
}

impl<'a> Node<'a> {
    const fn new(network: &'a Network, operator: &'a Workstation) -> Self {
        Self { network, operator, pods: BTreeMap::new(), last_host: 1, routed: Vec::new() }
    }

    fn sync_pods(&mut self) {
        let desired = read(self.operator, &format!("{CORE}/pods"));
        let (deleted, desired): (Vec<_>, Vec<_>) = items(&desired["items"])
            .iter()
            .partition(|pod| pod["metadata"]["deletionTimestamp"].is_string());
        self.pods
            .retain(|_, pod| desired.iter().any(|manifest| pod.is(manifest)) || !pod.terminate());
        for manifest in deleted.iter().filter(|pod| pod["status"]["phase"] != "Succeeded") {
            self.report("pods", manifest, &json!({ "phase": "Failed" }));
        }
        // Pods are not bound to a node here, so Kubernetes does not wait for them to terminate.
        let is_any_terminating =
            self.pods.values().any(|pod| !desired.iter().any(|manifest| pod.is(manifest)));
        for manifest in desired {
            let name = text(&manifest["metadata"]["name"]);
            if let Some(pod) = self.pods.get_mut(name) {
                if let Some(status) = pod.is(manifest).then(|| pod.advance()).flatten() {
                    self.report("pods", manifest, &status);
                }
            } else if !is_any_terminating
                && let Some(volumes) = volume::all(self.operator, manifest)
            {
                self.last_host += 1;
                let pod = Pod::new(manifest, volumes, self.operator, self.network, self.last_host);
                self.pods.insert(name.to_owned(), pod);
            }
        }
    }

    fn route(&mut self) {
        let pods: Vec<_> = self.pods.values().collect();
        let current: Vec<_> = pods.iter().map(|pod| (pod.address.clone(), pod.is_ready)).collect();
        if current == self.routed {
            return;
        }
        let services = read(self.operator, &format!("{CORE}/services"));
        let services = items(&services["items"]);
        traffic::apply_policies(items(&read(self.operator, POLICIES)["items"]), &pods);
        traffic::publish_names(self.operator, services, &pods);
        traffic::balance(self.operator, services, &pods);
        for service in services.iter().filter(|service| service["spec"]["type"] == "LoadBalancer") {
            let ingress = json!([{ "ip": service["spec"]["clusterIP"] }]);
            self.report("services", service, &json!({ "loadBalancer": { "ingress": ingress } }));
        }
        self.routed = current;
    }

    fn report(&self, kind: &str, object: &Value, status: &Value) {
        let patch = json!({ "metadata": { "uid": object["metadata"]["uid"] }, "status": status });
        let _may_be_deleted = self.operator.attempt(&format!(
            "api {CORE}/{kind}/{}/status -X PATCH -d '{patch}' \
             -H 'Content-Type: application/merge-patch+json'",
            text(&object["metadata"]["name"])
        ));
    }
}

impl Drop for Node<'_> {
    fn drop(&mut self) {
        self.operator.give_up();
    }
}

fn read(operator: &Workstation, path: &str) -> Value {
    operator.attempt(&format!("api {path}")).json()
}
