//! A real Kubernetes node with the chart's images, and an operator who uses it.

use std::time::Duration;

use hsm_e2e::{Node, tool};
use hsm_hosts::Network;
use serde_json::Value;

use crate::json::text;
use crate::workstation::Workstation;

const VALUES: &str = include_str!("../../../../deploy/chart/values.yaml");

/// The chart's images. `etcd` is a stand-in with the local program.
const IMAGES: [&str; 5] = ["hsm-engine", "hsm-tools", "hsm-proxy", "hsm-kms", "etcd"];

/// Runs a test in a new cluster without a DNS cache. It fails if any container fails.
pub(crate) fn with_cluster(test: impl FnOnce(&Workstation)) {
    run_test(&IMAGES, Duration::ZERO, |operator, _| test(operator));
}

/// Like [`with_cluster`], with the DNS cache that `engine.minReadySeconds` allows for.
pub(crate) fn with_dns_cache(test: impl FnOnce(&Workstation)) {
    run_test(&IMAGES, Duration::from_secs(30), |operator, _| test(operator));
}

/// Like [`with_cluster`], with only some images, because each takes seconds to import.
pub(crate) fn with_node(images: &[&str], test: impl FnOnce(&Workstation, &Node)) {
    run_test(images, Duration::ZERO, test);
}

fn run_test(images: &[&str], dns_cache: Duration, test: impl FnOnce(&Workstation, &Node)) {
    let folder = tempfile::tempdir().unwrap();
    let network = Network::create();
    let node = Node::boot(&network, 2, dns_cache);
    for &image in images {
        if image == "etcd" {
            let values: Value = serde_saphyr::from_str(VALUES).unwrap();
            node.import_stand_in(text(&values["etcd"]["image"]), &[tool::require("etcd")]);
        } else {
            node.import(image, "registry.example.org/hsm");
        }
    }

    let programs = ["kubernetes", "containerd"].map(|name| tool::from_environment(name, ""));
    let operator = Workstation::boot(&network, folder.path(), &programs);
    operator.sh(&format!(
        "ip route replace 10.0.0.0/8 via {gateway}
         echo {balancer} www.example.org >>hosts
         install -D -m 600 '{kubeconfig}' .kube/config
         kubectl create --filename \"$TESTS/kubernetes/upstream.yaml\"",
        gateway = node.address(),
        balancer = Node::LOAD_BALANCER,
        kubeconfig = node.kubeconfig().display(),
    ));
    test(&operator, &node);
    node.assert_no_container_failed();
}
