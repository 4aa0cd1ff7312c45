//! The Gateway API on a real node. `gateway/steps.sh` has the steps, so they can be edited without
//! a build.
//!
//! `HSM_E2E_GATEWAY_CRDS` names a directory with the official CRDs. Without it, the tests install
//! CRDs that have no schema, and so neither defaults nor validation.

mod certificates;
pub(crate) mod fixture;

use hsm_e2e::{Node, tool, wait};

use crate::kubernetes::with_node;
use crate::workstation::{Workstation, page_commands};
use fixture::{apply, await_gateway, install_crds, step};

const PAGE: &str = include_str!("../../../../docs/gateway.md");

/// Adds the controller to a release that serves deploy/site.yaml, uses it, and uninstalls both.
pub(crate) fn serve_two_tenants(operator: &Workstation) {
    let python = tool::python(&["grpc"]);
    let python = python.display();
    operator.serve("backends", &format!("exec {python} \"$TESTS/gateway/backends.py\" serve"));
    for name in [
        "enable_the_controller",
        "create_the_gateway",
        "check_routing",
        "check_https",
        &format!("check_grpc {python}"),
        "check_status",
        "check_isolation",
        "check_changes",
        "check_rights",
        "uninstall",
    ] {
        step(operator, name);
    }
}

#[test]
#[ignore = "manual: cargo xtask images --check; \
            needs privileged, containerd, kubernetes, etcd, iproute2, nftables, python3, pebble"]
fn no_request_fails_while_routes_and_pods_change_and_the_api_server_restarts() {
    let images = ["hsm-engine", "hsm-tools", "hsm-proxy", "hsm-gateway", "etcd"];
    with_node(&images, |operator, node| {
        install_crds(operator);
        operator.serve("acme", "serve_acme");
        operator.until("trust_acme");
        let install = page_commands("gateway.md", "## Install");
        operator.sh(&format!(
            "{} --namespace default --values \"$TESTS/gateway/load.yaml\" \
                 --set-file gateway.proxy.files.authority=other/etcd/ca.crt",
            install.trim_end(),
        ));
        step(operator, "create_backend_pods");
        apply(operator, documented_objects());
        let address = await_gateway(operator, "default", "www");
        assert_eq!(address, Node::LOAD_BALANCER.to_string(), "the address of www.example.org");
        operator.until("visit --connect-timeout 3 | grep -x 'a page'");

        // `assert_no_downtime` opens a connection for each request. These clients reuse theirs.
        operator.serve("reuse", ". \"$TESTS/gateway/steps.sh\"; reuse_connections");
        for name in [
            "change_routes",
            "roll_backends",
            "roll_proxies",
            "delete_an_engine_pod",
            "restart_the_controller",
        ] {
            operator.assert_no_downtime(name, || step(operator, name));
        }
        operator.assert_no_downtime("restart the API server", || {
            let controller = operator.sh("kubectl get pods --selector \
                 app.kubernetes.io/component=gateway --output 'jsonpath={.items[0].status.podIP}'");
            // The network policy admits only the node to this port.
            let readyz = format!("curl --silent --include http://{controller}:9443/readyz");
            node.without_api_server(|| {
                wait::eventually("the controller reports the outage", || {
                    node.run(&readyz).stdout.starts_with("HTTP/1.1 503")
                });
            });
            step(operator, "change_routes");
        });
        step(operator, "check_reused_connections");
    });
}

/// The Gateway and the route of docs/gateway.md.
fn documented_objects() -> &'static str {
    let (_, rest) = PAGE.split_once("```yaml\n").unwrap();
    rest.split_once("```").unwrap().0
}
