//! Upgrades a release of 0.8.0, and replaces its keys under load. The old programs must still be
//! in their checkout; `tests/engines/earlier_release.rs` says how to build them.

use std::path::PathBuf;

use hsm_e2e::Node;

use super::{FIRST, INSTALL, UPGRADE, WEB, await_site, trust_private_ca};
use crate::gateway::fixture::install_crds;
use crate::internal_certificates::{PREPARATION, Steps, old_keys, publish_function};
use crate::kubernetes::with_node;
use crate::workstation::{Workstation, page_commands};

#[test]
#[ignore = "manual: set HSM_OLD_BIN_DIR to the programs of 0.8.0; \
            needs privileged, containerd, kubernetes, etcd, iproute2, nftables, python3"]
fn a_chart_of_the_previous_release_is_upgraded_and_its_keys_replaced() {
    let images = ["hsm-engine", "hsm-tools", "hsm-proxy", "hsm-gateway", "etcd"];
    with_node(&images, |operator, node| {
        install_crds(operator);
        install_previous_release(operator, node);
        let secrets = || {
            let names = "hsm-unseal hsm-passwords hsm-tls hsm-etcd";
            operator.sh(&format!("kubectl get secrets {names} -o jsonpath='{{.items[*].data}}'"))
        };
        let old_secrets = secrets();
        operator.assert_no_downtime("upgraded", || {
            let gateway = "gateway.enabled=true,gateway.proxy.replicas=1";
            operator.sh(&format!("{UPGRADE} --set image.tag=,{gateway}"));
        });
        assert!(secrets() == old_secrets, "the upgrade has changed a Secret");
        operator.sh("echo '{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway,
                 metadata: {name: edge}, spec: {gatewayClassName: hsm,
                 listeners: [{name: http, protocol: HTTP, port: 80}]}}' | kubectl create -f -
             . \"$TESTS/gateway/steps.sh\"; await_gateway default edge");
        assert_eq!(report(operator), "");

        operator.assert_no_downtime("certificates replaced", || replace(operator, node));
        let new_secrets = secrets();
        assert!(new_secrets != old_secrets, "no certificate was replaced");
        operator.assert_no_downtime("the site's key replaced", || {
            operator.sh(&format!(
                "{FIRST} {WEB} key set-attribute www --label www-old
                 {UPGRADE} --set privateCa.serial=2"
            ));
        });
        assert!(secrets() == new_secrets, "the upgrade has changed a Secret");
        assert_eq!(operator.sh("kubectl get secret hsm-tls -o jsonpath={.immutable}"), "true");
        assert_eq!(report(operator), "");
    });
}

fn install_previous_release(operator: &Workstation, node: &Node) {
    let old = PathBuf::from(std::env::var_os("HSM_OLD_BIN_DIR").expect("$HSM_OLD_BIN_DIR"));
    for (image, programs) in [
        ("hsm-engine", &["hsm", "hsm-engine", "hsm-store-link"][..]),
        ("hsm-tools", &["hsm"]),
        ("hsm-proxy", &["hsm-proxy"]),
    ] {
        let programs: Vec<_> = programs.iter().map(|name| old.join(name)).collect();
        node.import_stand_in(&format!("registry.example.org/hsm/{image}:old"), &programs);
    }
    let install = INSTALL.replace("deploy/chart", &format!("{}/../../deploy/chart", old.display()));
    operator.sh(&format!(
        "{install} --wait --timeout 10m \
             --set image.tag=old,engine.replicas=2,engine.minReadySeconds=10,proxy.replicas=1"
    ));
    trust_private_ca(operator);
    await_site(operator);
}

/// Follows docs/kubernetes.md. Each rollout waits for the Gateway's proxy, which is ready only once
/// it and the controller have accepted each other's certificates.
fn replace(operator: &Workstation, node: &Node) {
    let commands = page_commands("kubernetes.md", PREPARATION);
    let (make_mutable, preparation) = commands.split_once('\n').unwrap();
    let steps = Steps::read("/tmp");
    let in_pod = |lines: String| {
        operator.sh(&format!("kubectl exec -i hsm-engine-0 -- sh -e <<'END'\n{lines}\nEND"));
    };
    operator.sh(make_mutable);
    node.restart_kubelet();
    operator.until(&format!("{FIRST} true"));
    operator.sh("kubectl rollout status statefulset,deployment");
    operator.sh(preparation);
    in_pod(format!("cd /tmp/new\n{}", steps.add_anchor));
    for round in &steps.rounds {
        println!("{round}");
        operator.sh(&format!("{}\n{round}", publish_function(preparation)));
    }
    in_pod(format!("cd /tmp\n{}", steps.drop_anchor));
}

/// Returns the old keys that the checks name in an engine pod and in the newest proxy pod.
fn report(operator: &Workstation) -> String {
    old_keys(&operator.sh("pod='kubectl exec hsm-engine-1'
         $pod -c engine -- hsm-engine check --config /run/hsm-engine/engine.toml
         $pod -c link -- hsm-store-link check --config /etc/hsm/link.toml
         proxy=$(kubectl get pods -l app.kubernetes.io/component=proxy -o name \
             --sort-by .metadata.creationTimestamp | tail -1)
         kubectl exec $proxy -- hsm-proxy check --config /etc/hsm/proxy.toml"))
}
