//! The procedures of docs/machines.md: machines join, leave and are cut off, and the shared store
//! is lost or rolled back.

use std::path::Path;

use hsm_e2e::page::{self, Step};
use hsm_e2e::{OpensslAuthority, wait};
use hsm_hosts::{Cluster, ClusterOptions, CommandOutput, Machine, Partition};
use serde_json::Value;

use crate::fixture::{self, with_one_etcd};

/// Retries a command until it succeeds, because etcd may time out on a busy machine.
#[track_caller]
fn eventually(mut command: impl FnMut() -> CommandOutput) -> String {
    let mut stdout = String::new();
    wait::eventually("the command succeeds", || {
        let output = command();
        eprint!("{}", output.stderr);
        stdout = output.stdout;
        output.code == Some(0)
    });
    stdout
}

#[track_caller]
fn create_key(machine: &Machine, label: &str) {
    let line = format!("key generate-asymmetric-pair ec --curve p256 --label {label} --usage sign");
    eventually(|| {
        machine.hsm_as("web", &line);
        machine.hsm_as("web", &format!("key info {label}"))
    });
}

/// Whether a machine lists a key. Waits until it lets a user log in.
#[track_caller]
fn has_key(machine: &Machine, label: &str) -> bool {
    eventually(|| machine.hsm_as("web", "key list")).contains(label)
}

#[track_caller]
fn await_problem(machine: &Machine, expected: &str) {
    wait::eventually(expected, || machine.status()["trouble"].to_string().contains(expected));
}

/// Stops etcd, runs a shell command on its data, and restarts it.
fn with_etcd_stopped(cluster: &Cluster, line: &str) {
    cluster.stop_etcd();
    cluster.machine(1).run(line);
    cluster.start_etcd();
}

#[test]
#[ignore = "needs privileged, etcd, nftables, iproute2"]
fn a_cluster_migrates_to_another_machine_and_back_to_a_local_store() {
    let cluster = fixture::boot(with_one_etcd(3));
    let [first, second, third] = [1, 2, 3].map(|host| cluster.machine(host));
    cluster.start_etcd();
    cluster.bootstrap();
    first.publish();
    second.join();
    create_key(second, "made-on-second");
    wait::eventually("`leave --last` is refused while other machines remain", || {
        second.store("leave --last").stderr.contains("other machines remain")
    });

    // The number of a machine that has left is not reused while the store has its anchors.
    second.stop_engines();
    second.start_engines();
    eventually(|| second.store("leave"));
    // `own` means that the machine uses only its local store again.
    assert_eq!(second.status()["standing"], "own");
    third.join();
    assert_eq!(third.status()["machine"], 2);
    wait::eventually("the machine is shown as one that has left", || {
        third.hsm_as("alice", "cluster info").stdout.contains("machine 1 (host-2) has left")
    });
    eventually(|| third.hsm_as("alice", "cluster forget 1 --yes"));
    second.join();
    assert_eq!(second.status()["machine"], 1);

    eventually(|| first.store("leave"));
    eventually(|| second.store("leave"));
    eventually(|| third.store("leave --last"));
    let remaining =
        eventually(|| cluster.etcd().control(first, &[1], &["get", "--prefix", "/hsm/"]));
    assert_eq!(remaining, "");
    cluster.stop_etcd();
    third.stop_link();
    create_key(third, "made-alone");
    third.stop_engines();
    third.configure_engines("");
    third.start_engines();
    assert!(["www", "made-on-second", "made-alone"].iter().all(|label| has_key(third, label)));
    third.hsm_as("alice", "audit verify --live --dir state/audit").success();
}

#[test]
#[ignore = "variant of recovery::republishing_a_lost_store; \
            needs privileged, etcd, nftables, iproute2"]
fn a_lost_shared_store_is_republished_from_any_machine() {
    let cluster = fixture::start(with_one_etcd(2));
    let [first, second] = [1, 2].map(|host| cluster.machine(host));
    first.start_proxy();
    create_key(second, "made-before");
    let page = |path| first.curl(first, path).stdout;
    let seconds_left = || {
        let metrics = page("/metrics");
        let mut series =
            metrics.lines().filter(|line| line.starts_with("hsm_proxy_engine_signs_for"));
        series.next()?.rsplit(' ').next()?.parse::<u32>().ok()
    };
    wait::eventually("the gauge is full", || seconds_left() >= Some(3598));
    wait::eventually("no problem is reported", || page("/readyz").contains("\"problems\":[]"));
    cluster.stop_etcd();
    wait::eventually("the gauge counts down", || {
        seconds_left().is_some_and(|remaining| remaining < 3597)
    });
    for path in ["/readyz", "/status.json"] {
        wait::eventually(path, || page(path).contains("signing stops in 3"));
    }
    assert!(
        page("/metrics")
            .lines()
            .any(|line| { line.starts_with("hsm_proxy_engine_store_up") && line.ends_with(" 0") })
    );
    assert_eq!(first.store("status").code, Some(69));

    // Only a machine with the latest changes may publish, and each machine commits audit anchors at
    // any time. So give the second machine a change that the first one can't have.
    first.stop_link();
    cluster.start_etcd();
    create_key(second, "made-last");
    with_etcd_stopped(&cluster, "rm -r etcd");
    first.start_link();
    await_problem(first, "has lost this cluster");
    await_problem(second, "has lost this cluster");
    second.curl(first, "/").success();
    assert!(second.store("leave").stderr.contains("may have records that no other has"));

    second.publish();
    assert!(has_key(first, "made-before") && has_key(first, "made-last"));
    create_key(first, "made-after");
    assert!(has_key(second, "made-after"));
}

#[test]
#[ignore = "variant of operators::restores_neither_lose_keys; \
            needs privileged, etcd, nftables, iproute2"]
fn a_rolled_back_shared_store_is_repaired_or_the_operator_chooses() {
    let cluster = fixture::start(with_one_etcd(2));
    let [first, second] = [1, 2].map(|host| cluster.machine(host));
    let lose_change = |label| {
        first.stop_link();
        with_etcd_stopped(&cluster, "cp -a etcd snapshot");
        create_key(second, label);
        cluster.stop_etcd();
        first.run("rm -r etcd && mv snapshot etcd");
    };

    // The machine that has the lost change reconnects first.
    lose_change("given-back");
    cluster.start_etcd();
    second.await_store();
    first.start_link();
    assert!(has_key(first, "given-back"));

    // The other machine reconnects first, and makes a change.
    lose_change("given-up");
    second.stop_link();
    cluster.start_etcd();
    first.start_link();
    create_key(first, "in-its-place");
    second.start_link();
    await_problem(second, "have diverged");
    wait::eventually("clients get advice", || {
        second.hsm_as("web", "key list").stderr.contains("hsm-engine store follow")
    });
    wait::eventually("`store follow` lists the changes that would be lost", || {
        second.store("follow").stdout.contains("changes are only on this machine")
    });
    let has_diverged = second.status()["parted"].take();
    assert_eq!(has_diverged, true);
    assert_ne!(second.store("join").code, Some(0));
    wait::eventually("the other machine sees that it applies no changes", || {
        let info = first.hsm_as("alice", "cluster info").stdout;
        info.contains(" parted ") && info.contains("has diverged from the shared store")
    });

    let followed = eventually(|| second.store("follow --yes"));
    assert!(followed.contains("changes are only on this machine"), "{followed}");
    second.await_store();
    assert!(has_key(second, "in-its-place") && !has_key(second, "given-up"));
    wait::eventually("the problem has cleared", || second.status()["trouble"] == Value::Null);
}

#[test]
#[ignore = "needs privileged, etcd, nftables, iproute2"]
fn a_partitioned_machine_signs_across_restarts_until_stale_for_expires() {
    let cluster = fixture::start(with_one_etcd(2));
    let [first, isolated] = [1, 2].map(|host| cluster.machine(host));
    eventually(|| isolated.hsm_as("alice", "user set-peer-uid web --peer-uid 0"));
    isolated.start_proxy();
    cluster.network().cut(2, Partition::BothWays);
    eventually(|| first.hsm_as("web", "key delete www --yes"));

    isolated.stop_engines();
    isolated.start_engines();
    eventually(|| isolated.curl(isolated, "/"));
    let by_uid = |line| isolated.hsm(&format!("--user web --peer {line}"));
    by_uid("key info www").success();
    for refused in [by_uid("key delete www --yes"), isolated.hsm_as("web", "key list")] {
        assert!(refused.stderr.contains("changes nothing and checks no password"), "{refused:?}");
    }

    // `stale-for` counts from the last contact, regardless of when the engines were started.
    isolated.stop_engines();
    isolated.configure_engines("[cluster]\nstale-for = \"30s\"\n");
    isolated.start_engines();
    for engine in ["run/engine-0.sock", "run/engine-1.sock"] {
        let line = format!("--engine {engine} --user web --peer key info www");
        wait::eventually("the engine stops", || isolated.hsm(&line).stderr.contains("(stale-for)"));
    }
    assert_ne!(isolated.curl(isolated, "/").code, Some(0));

    cluster.network().heal();
    assert!(!has_key(isolated, "www"));
}

#[test]
#[ignore = "variant of key_cluster::the_guide_grows; needs privileged, etcd, nftables, iproute2"]
fn after_the_documented_replacement_the_cluster_survives_another_loss() {
    let cluster = fixture::boot(ClusterOptions { machines: 4, ..ClusterOptions::default() });
    let [first, second, lost, new] = [1, 2, 3, 4].map(|host| cluster.machine(host));
    cluster.start_etcd();
    cluster.bootstrap();
    first.publish();
    [second, lost].into_iter().for_each(Machine::join);
    first.start_proxy();
    let member = format!("the etcd member https://{}:2379 does not answer", lost.address());
    let await_warnings = |expected: [bool; 2]| {
        let is_as_expected =
            |text: &str| ["machine 2 is silent", &member].map(|it| text.contains(it)) == expected;
        wait::eventually("the proxy reports it", || {
            is_as_expected(&first.run("curl -s 127.0.0.1:9443/readyz"))
        });
        wait::eventually("the commands report it", || {
            is_as_expected(&first.store("status").stdout)
                && is_as_expected(&first.hsm("cluster info").stdout)
        });
    };
    lost.kill();
    await_warnings([true, true]);

    let certificates = cluster.path("etcd");
    let names = format!("IP:{}", new.address());
    OpensslAuthority::open(Path::new("openssl"), &certificates).issue(
        "member-4",
        &names,
        "serverAuth,clientAuth",
    );
    let localize = |text: &str, machine: &Machine| {
        text.replace("/etc/etcd/member", &format!("../etcd/member-{}", machine.number()))
            .replace("/etc/etcd/", "../etcd/")
            .replace(".pem", ".crt")
            .replace("/var/lib/etcd/hsm", "etcd")
            .replace("192.0.2.7", &first.address().to_string())
            .replace("192.0.2.10", &new.address().to_string())
            .replace("10.0.0.1", &new.address().to_string())
    };
    let mut exports = String::new();
    let mut output = String::new();
    for step in
        page::steps(&[include_str!("../../../../docs/machines.md")], "### Replace a lost machine")
    {
        let Step::Command(line) = step else { continue };
        let line = localize(&line, first);
        if let Some(line) = line.strip_prefix("hsm --user admin ") {
            eventually(|| first.hsm_as("alice", &line.replace(" N", " 2 --yes")));
            await_warnings([false, true]);
        } else if line.starts_with("export ") {
            exports += &format!("{line}; ");
        } else {
            let id =
                output.lines().find(|it| it.contains("host-3")).and_then(|it| it.split(',').next());
            let line = line.replace("ID", id.unwrap_or_default());
            output = first.run(&format!("{exports}until {line}; do sleep 1; done"));
        }
    }
    let members = output.lines().find_map(|it| it.strip_prefix("ETCD_INITIAL_CLUSTER=")).unwrap();
    let steps = page::steps(&[include_str!("../../../../docs/shared-stores.md")], "### Members");
    let settings = steps.iter().find_map(|step| match step {
        Step::File { path, text, .. } if path == "/etc/default/etcd" => Some(text),
        _ => None,
    });
    let settings = localize(settings.unwrap(), new).replace("\\\n", "");
    let mut flags = vec!["--initial-cluster-state=existing".to_owned()];
    for line in settings.lines() {
        let (name, value) = line.strip_prefix("ETCD_").unwrap().split_once('=').unwrap();
        let value = match name {
            "NAME" => "etcd-4",
            "INITIAL_CLUSTER" => members.trim_matches('"'),
            _ => value,
        };
        flags.push(format!("--{}={value}", name.to_lowercase().replace('_', "-")));
    }
    new.start("etcd", Path::new("etcd"), &flags);
    cluster.etcd().await_member(new);
    let [old_address, address] = [lost, new].map(|it| it.address().to_string());
    for machine in [first, second, new] {
        machine.configure_link(&machine.etcd_table().replace(&old_address, &address));
    }
    for machine in [first, second] {
        machine.stop_link();
        machine.start_link();
    }
    new.join();
    await_warnings([false, false]);

    second.kill();
    create_key(new, "after-two-losses");
    assert!(has_key(first, "after-two-losses"));
    new.start_proxy();
    eventually(|| new.curl(first, "/"));
}
