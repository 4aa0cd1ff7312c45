//! A Gateway with real cert-manager, and under load from clients that never retry.
//! `gateway/adoption.sh` and `gateway/moves.sh` have the steps.
//!
//! No package has the programs, so these variables name them:
//!
//! * `HSM_E2E_CERT_MANAGER`: a directory with cert-manager's `controller`, `acmesolver` and `crds`.
//! * `HSM_E2E_ECHO_BASIC`: the Gateway API's program `echo-basic`.
//! * `HSM_E2E_GATEWAY_CRDS`: a directory with the Gateway API's standard CRDs.

use crate::gateway::fixture::install_crds;
use crate::kubernetes::with_node;
use crate::workstation::{TESTS, page_commands};

const SCRIPTS: &str = ". \"$TESTS/gateway/steps.sh\"; . \"$TESTS/gateway/adoption.sh\"; \
                       . \"$TESTS/gateway/moves.sh\"";

#[test]
#[ignore = "manual: see the module's variables; \
            needs privileged, containerd, kubernetes, etcd, iproute2, nftables, python3, pebble"]
fn cert_manager_issues_by_http_01_and_no_move_or_rollout_fails_a_request() {
    let [cert_manager, echo, _] =
        ["HSM_E2E_CERT_MANAGER", "HSM_E2E_ECHO_BASIC", "HSM_E2E_GATEWAY_CRDS"]
            .map(|name| std::env::var(name).expect(name));
    with_node(&["hsm-engine", "hsm-tools", "hsm-proxy", "hsm-gateway"], |operator, node| {
        node.import_stand_in("localhost/echo:1", &[echo.into()]);
        node.run(&format!(
            "COMMAND_FIELD=Entrypoint sh '{TESTS}/../../src/runtime/image.sh' \"$PWD/solver.tar\" \
                 localhost/acmesolver:1 65535 acmesolver '{cert_manager}/acmesolver'
             ctr --namespace k8s.io images import solver.tar"
        ))
        .success();
        install_crds(operator);
        operator.sh(&format!("{SCRIPTS}; install_cert_manager '{cert_manager}'"));
        operator.serve("cert-manager", &format!("{SCRIPTS}; serve_cert_manager '{cert_manager}'"));
        // Each order must pass its own challenge.
        operator.serve("acme", "export PEBBLE_AUTHZREUSE=0; serve_acme");
        operator.until("trust_acme");
        let install = page_commands("gateway.md", "## Install");
        operator.sh(&format!("{SCRIPTS}; with_test_values {install}"));

        let run = |call: &str| {
            let output = operator.sh(&format!("{SCRIPTS}; {call}"));
            println!("{call}: {}", output.lines().last().unwrap_or_default());
        };
        run("issue_into_a_secret");
        for name in [
            "move_to_a_keyless_certificate",
            "move_to_an_issuer_that_is_late",
            "move_to_the_proxies_own_acme",
            "move_between_all_sources",
        ] {
            operator.assert_no_downtime(name, || run(name));
        }
        for call in [
            "encrypt_the_backend",
            "under_load roll_the_proxies",
            "under_load delete_the_leader_during_a_rollout",
            "under_load rotate_the_backend_ca",
            "refuse_bad_settings",
            "scale_by_hand",
            "report_a_stalled_rollout",
            "request_an_address",
            "uninstall_with_a_pending_request",
        ] {
            run(call);
        }
    });
}
