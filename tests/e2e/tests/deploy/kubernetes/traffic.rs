//! Pod networking: DNS names, Services and network policies.

use std::fmt::Write as _;
use std::fs::File;
use std::io::Write as _;

use serde_json::Value;

use super::pod::Pod;
use crate::json::{items, text};
use crate::workstation::Workstation;

pub(super) fn publish_names(operator: &Workstation, services: &[Value], pods: &[&Pod]) {
    let mut hosts = format!("127.0.0.1 localhost\n{} web.default.svc\n", operator.address());
    for service in services {
        let name = text(&service["metadata"]["name"]);
        let spec = &service["spec"];
        if spec["clusterIP"] != "None" {
            let public = if spec["type"] == "LoadBalancer" { "www.example.org" } else { "" };
            _ = writeln!(hosts, "{} {name}.default.svc {public}", text(&spec["clusterIP"]));
        }
        for pod in endpoints(spec, pods).filter(|pod| pod.manifest["spec"]["subdomain"] == name) {
            let host = text(&pod.manifest["spec"]["hostname"]);
            _ = writeln!(hosts, "{} {host}.{name}.default.svc.cluster.local", pod.address);
        }
    }
    // Overwrite in place with a fixed length: the file is bind-mounted, and must never be empty.
    let mut file = File::options().write(true).open(operator.path("hosts")).unwrap();
    file.write_all(format!("{hosts:\n<2048}").as_bytes()).unwrap();
}

/// Sends the operator's connections to the ready pods of each Service in turn.
pub(super) fn balance(operator: &Workstation, services: &[Value], pods: &[&Pod]) {
    let mut rules = String::new();
    for spec in
        services.iter().map(|service| &service["spec"]).filter(|spec| spec["clusterIP"] != "None")
    {
        let pods: Vec<_> = endpoints(spec, pods).collect();
        for port in items(&spec["ports"]) {
            for (index, pod) in pods.iter().enumerate() {
                _ = writeln!(
                    rules,
                    "ip daddr {} tcp dport {} numgen inc mod {} 0 dnat to {}:{}",
                    text(&spec["clusterIP"]),
                    port["port"],
                    pods.len() - index,
                    pod.address,
                    pod.port(&port["targetPort"]),
                );
            }
        }
    }
    let chain = format!("chain out {{ type nat hook output priority -100\n{rules}}}");
    operator
        .namespaces()
        .in_network(&["nft", &format!("flush ruleset; table ip t {{ {chain}\n}}")]);
}

pub(super) fn apply_policies(policies: &[Value], pods: &[&Pod]) {
    let directions =
        [("Ingress", "from", "input", "iif", "saddr"), ("Egress", "to", "output", "oif", "daddr")];
    for pod in pods {
        let mut table = "flush ruleset; table ip t {\n".to_owned();
        for (direction, peers, hook, interface, address) in directions {
            let applies = |spec: &&Value| {
                pod.has_labels(&spec["podSelector"]["matchLabels"])
                    && items(&spec["policyTypes"]).iter().any(|kind| kind == direction)
            };
            let matching: Vec<_> =
                policies.iter().map(|policy| &policy["spec"]).filter(applies).collect();
            _ = writeln!(table, "chain {peers}_peers {{ type filter hook {hook} priority 0");
            _ = writeln!(table, "{interface} lo accept; ct state established,related accept");
            for rule in matching.iter().flat_map(|spec| items(&spec[direction.to_lowercase()])) {
                for peer in addresses(items(&rule[peers]), pods) {
                    for port in items(&rule["ports"]) {
                        let kind = text(&port["protocol"]).to_lowercase();
                        let port = &port["port"];
                        _ = writeln!(table, "ip {address} {peer} {kind} dport {port} accept");
                    }
                }
            }
            table += if matching.is_empty() { "}\n" } else { "drop\n}\n" };
        }
        pod.namespaces.in_network(&["nft", &(table + "}")]);
    }
}

fn addresses<'a>(peers: &[Value], pods: &[&'a Pod]) -> Vec<&'a str> {
    if peers.is_empty() {
        return vec!["0.0.0.0/0"];
    }
    let is_peer =
        |pod: &Pod| peers.iter().any(|peer| pod.has_labels(&peer["podSelector"]["matchLabels"]));
    pods.iter().filter(|pod| is_peer(pod)).map(|pod| pod.address.as_str()).collect()
}

fn endpoints<'a>(service: &'a Value, pods: &'a [&'a Pod]) -> impl Iterator<Item = &'a Pod> {
    let includes_unready = service["publishNotReadyAddresses"] == true;
    let selected = pods.iter().copied().filter(|pod| pod.has_labels(&service["selector"]));
    selected.filter(move |pod| pod.is_ready || includes_unready)
}
