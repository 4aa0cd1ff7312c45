//! Sets up a cluster of three machines with the real programs.

use hsm_e2e::wait;
use hsm_hosts::ClusterOptions;
use keycore_wire::{ListKeys, MAX_PAGE};

use crate::fixture;

#[test]
#[ignore = "variant of outages::any_one_host_may_fail; needs privileged, etcd, nftables, iproute2"]
fn machines_that_have_joined_serve_the_keys_of_the_first() {
    let cluster = fixture::start(ClusterOptions::default());
    for (number, machine) in cluster.machines().iter().enumerate() {
        assert_eq!(machine.status()["machine"], number);
        let list = ListKeys { after: None, limit: MAX_PAGE };
        assert_eq!(fixture::client(machine, "web").call(&list).unwrap().keys.len(), 1);
    }

    cluster.machine(1).kill();
    let client_host = cluster.client_host();
    client_host.configure_proxy(&cluster.machine(3).addresses(), "");
    client_host.start_proxy();
    let metrics = cluster.machine(2).curl(client_host, "/metrics").success();
    assert!(metrics.contains("hsm_proxy_engine_up"), "{metrics}");

    cluster.machine(1).restart();
    let line = format!("--engine {} key info www", cluster.machine(1).addresses()[0]);
    wait::eventually("the first machine serves again", || {
        client_host.hsm_as("web", &line).code == Some(0)
    });
}
