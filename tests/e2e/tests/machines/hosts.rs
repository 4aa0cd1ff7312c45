//! Tests of the simulated hosts, which the other tests here depend on.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use hsm_e2e::{Program, tool, wait};
use hsm_hosts::{Etcd, Host, Network, Partition};

const PUT: [&str; 4] = ["--command-timeout=1s", "put", "/key", "value"];

/// Three hosts with etcd.
fn boot(directory: &Path) -> (Network, Vec<Host>, Etcd) {
    tool::require_all(["etcd", "etcdctl", "nft", "ip", "openssl"]);
    tool::require_privileged();
    let network = Network::create();
    let etcd = Etcd::prepare(&directory.join("etcd"), 3);
    let hosts: Vec<_> = (1..=3)
        .map(|number| Host::boot(&network, number, &directory.join(format!("host-{number}"))))
        .collect();
    hosts.iter().for_each(|host| etcd.start(host));
    hosts.iter().for_each(|host| etcd.await_member(host));
    (network, hosts, etcd)
}

#[test]
#[ignore = "needs privileged, etcd, nftables, iproute2, procps"]
fn hosts_can_be_killed_frozen_and_partitioned() {
    let directory = tempfile::tempdir().unwrap();
    let (network, hosts, etcd) = boot(directory.path());
    let can_write = |host: &Host| etcd.control(host, &[host.number()], &PUT).code == Some(0);
    for cut in [Partition::BothWays, Partition::Sent, Partition::Received] {
        network.cut(1, cut);
        assert!(!can_write(&hosts[0]), "{cut:?}");
        etcd.await_member(&hosts[1]);
        wait::eventually("the others write", || can_write(&hosts[1]));
        network.heal();
        etcd.await_member(&hosts[0]);
    }

    hosts[2].freeze();
    assert!(!can_write(&hosts[2]));
    etcd.await_member(&hosts[1]);
    hosts[2].thaw();
    etcd.await_member(&hosts[2]);

    let etcds = |host: &Host| host.run("ps -C etcd -o pid= || true").lines().count();
    assert_eq!(etcds(&hosts[0]), 1, "{}", hosts[0].log("etcd"));
    hosts[0].kill();
    assert_eq!(etcds(&hosts[0]), 0);
    etcd.await_member(&hosts[1]);
    etcd.start(&hosts[0]);
    etcd.await_member(&hosts[0]);
    assert_eq!(hosts[1].run("hostname").trim(), "host-2");
}

#[test]
#[ignore = "needs privileged, nftables, iproute2"]
fn hosts_exit_with_the_process_that_booted_them() {
    tool::require_all(["nft", "ip"]);
    tool::require_privileged();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "hosts::owner_process", "--ignored", "--nocapture"]);
    let mut owner = Program::start(command.stdout(Stdio::piped()));
    let output = BufReader::new(owner.child().stdout.take().unwrap());
    let pid = output.lines().map_while(Result::ok).find_map(|line| {
        line.rsplit("the host's sleep: ").next().and_then(|pid| pid.parse::<i32>().ok())
    });
    let pid = pid.unwrap();
    assert!(wait::is_running(pid));
    drop(owner); // by SIGKILL
    wait::until("the host's processes have exited", Duration::from_secs(10), || {
        (!wait::is_running(pid)).then_some(())
    });
}

/// Boots a host and waits to be killed.
#[test]
#[ignore = "helper"]
fn owner_process() {
    let directory = tempfile::tempdir().unwrap();
    let network = Network::create();
    let host = Host::boot(&network, 1, directory.path());
    host.start("sleep", Path::new("sleep"), &["600".to_owned()]);
    let init_pid = host.namespaces().init_pid();
    let children = format!("/proc/{init_pid}/task/{init_pid}/children");
    let pid = wait::until("the sleep process starts", Duration::from_secs(10), || {
        std::fs::read_to_string(&children).ok()?.split_whitespace().next()?.parse::<i32>().ok()
    });
    println!("the host's sleep: {pid}");
    std::thread::sleep(Duration::from_secs(60));
}
