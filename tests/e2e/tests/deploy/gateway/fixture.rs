//! A node with the Gateway API's CRDs and the chart's controller.

use std::time::Instant;
use std::{env, fs};

use hsm_e2e::Node;

use crate::kubernetes::with_node;
use crate::workstation::Workstation;

/// Runs a test with the GatewayClass `hsm`, one engine pod, and one proxy for each Gateway.
/// `options` are passed to `helm install`.
pub(crate) fn with_gateway(options: &str, test: impl FnOnce(&Workstation, &Node)) {
    with_node(&["hsm-engine", "hsm-tools", "hsm-proxy", "hsm-gateway"], |operator, node| {
        install_crds(operator);
        operator.sh(&format!(
            "helm install hsm deploy/chart --wait --timeout 10m \
                 --set image.registry=registry.example.org/hsm,engine.store=volume \
                 --set gateway.enabled=true,gateway.proxy.replicas=1 {options}"
        ));
        test(operator, node);
    });
}

pub(crate) fn install_crds(operator: &Workstation) {
    match env::var("HSM_E2E_GATEWAY_CRDS") {
        Ok(directory) => drop(operator.sh(&format!("kubectl create --filename '{directory}'"))),
        Err(_) => step(operator, "create_schemaless_crds"),
    }
    operator.sh("kubectl wait --for condition=Established --timeout 5m crd --all");
}

/// Creates or updates objects.
#[track_caller]
pub(super) fn apply(operator: &Workstation, yaml: &str) {
    fs::write(operator.path("objects.yaml"), yaml).unwrap();
    operator.sh("kubectl apply --filename objects.yaml");
}

/// Waits until a Gateway is programmed, and returns its address.
#[track_caller]
pub(super) fn await_gateway(operator: &Workstation, namespace: &str, name: &str) -> String {
    operator.sh(&format!(". \"$TESTS/gateway/steps.sh\"; await_gateway {namespace} {name}"))
}

/// Calls a function of `steps.sh`.
#[track_caller]
pub(super) fn step(operator: &Workstation, call: &str) {
    let start = Instant::now();
    let output = operator.sh(&format!(". \"$TESTS/gateway/steps.sh\"; {call}"));
    let last = output.lines().last().unwrap_or_default();
    println!("{call}: {} s; {last}", start.elapsed().as_secs());
}
