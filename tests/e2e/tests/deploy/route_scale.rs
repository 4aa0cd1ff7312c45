//! Measures how soon a new route serves, and memory, beside Traefik. `gateway/scale.py` has the
//! method.

use std::env;

use hsm_e2e::tool;

use crate::gateway::fixture::with_gateway;

#[test]
#[ignore = "manual: a measurement; \
            needs privileged, containerd, kubernetes, etcd, iproute2, nftables, python3, traefik"]
fn new_routes_beside_traefik() {
    let has_crds = env::var_os("HSM_E2E_GATEWAY_CRDS").is_some();
    assert!(has_crds, "Traefik needs the official CRDs: set HSM_E2E_GATEWAY_CRDS");
    // Traefik needs the dynamic loader, but `ldd` lists that only for programs with libraries.
    let traefik = [tool::from_environment("traefik", "traefik"), "/bin/true".into()];
    with_gateway("", |operator, node| {
        node.import_stand_in("localhost/traefik:1", &traefik);
        operator
            .sh("kubectl create secret tls traefik --cert other/tls/ca.crt --key other/tls/ca.key
             kubectl create --filename \"$TESTS/gateway/scale.yaml\"");
        for count in [200, 2000] {
            let run = |command| {
                operator.sh(&format!("python3 \"$TESTS/gateway/scale.py\" {count} {command}"))
            };
            run("create");
            println!("{}", run("hsm"));
            println!("{}", run("traefik"));
        }
    });
}
