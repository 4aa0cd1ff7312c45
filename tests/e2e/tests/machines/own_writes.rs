//! Random changes and reads through each frontend, on machines that lag, and with failovers.
//!
//! Each client changes only its own objects, so a read must return exactly what its last change has
//! left. `HSM_TEST_SEED` selects another sequence.

use std::process::Command;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use hsm_e2e::writers::Rng;
use hsm_e2e::{run, sample_or_full, wait};
use hsm_hosts::{Cluster, Machine};
use rustix::process::{Pid, Signal, kill_process};

use crate::fixture::{self, with_one_etcd};
use crate::frontends::{Failure, Gateway, all_addresses, open_library};

mod clients;

use clients::{Client, CommandLine, Kms, Pkcs11, Proxy, Transit};

/// How long a lagging link is paused at a time. That is longer than a client needs for a failover,
/// and too short for the machine to count as cut off.
const PAUSE: Duration = Duration::from_millis(300);

/// How long it runs between two pauses, so that changes at its own machine complete.
const RUN: Duration = Duration::from_millis(100);

/// The proxy's changes are whole ACME orders, so it takes part only in every such round.
const PROXY_INTERVAL: usize = 4;

/// Resets the calling host's connections to the machines in the set `lost`.
const FIREWALL: &str = "table ip failover {
    set lost { type ipv4_addr; }
    chain output {
        type filter hook output priority 0;
        ip daddr @lost meta l4proto tcp reject with tcp reset
    }
}";

#[test]
#[ignore = "needs privileged, etcd, nftables, iproute2, pebble"]
fn no_read_is_older_than_the_clients_last_change() {
    let seed = std::env::var("HSM_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    let cluster = fixture::start(with_one_etcd(3));
    let host = cluster.client_host();
    host.enter_network();
    nft(FIREWALL);
    let engines = all_addresses(&cluster);
    let gateway = Gateway::start(&cluster, host, &engines);
    let library = open_library(&cluster, &engines, "");
    let mut clients: [(&str, &mut dyn Client); 5] = [
        ("Transit", &mut Transit::new(&gateway)),
        ("KMS", &mut Kms::new(&gateway)),
        ("PKCS#11", &mut Pkcs11::new(&library)),
        ("hsm", &mut CommandLine::log_in(host, &engines)),
        ("proxy", &mut Proxy::start(&cluster, &engines)),
    ];

    let mut rng = Rng::seeded(seed);
    let mut wrong = Vec::new();
    for round in 0..sample_or_full(4, 100) {
        for (name, client) in &mut clients {
            if *name == "proxy" && round % PROXY_INTERVAL != 0 {
                continue;
            }
            println!("round {round}, {name}");
            // Retries after an outage must not alter the later steps.
            let mut step_rng = Rng::seeded(rng.below(u64::MAX));
            if let Err(answer) = step(&cluster, *client, &mut step_rng) {
                wrong.push(format!("round {round}, {name}: {answer}"));
            }
        }
    }
    assert!(wrong.is_empty(), "seed {seed}:\n{}", wrong.join("\n"));
}

#[test]
#[ignore = "variant of own_writes::a_cut_off_machine_refuses_only; \
            needs privileged, etcd, nftables, iproute2"]
fn a_machine_that_is_cut_off_refuses_a_session_whose_change_it_lacks() {
    let cluster = fixture::start(with_one_etcd(2));
    let host = cluster.client_host();
    let hsm = |machine: u8, line: &str| {
        host.hsm(&format!("--engine {} {line}", cluster.machine(machine).addresses()[0]))
    };
    host.hsm_as("web", &format!("--engine {} login", cluster.machine(1).addresses()[0])).success();
    hsm(1, "key generate-symmetric aes --label own-write").success();
    assert!(hsm(2, "key list").success().contains("own-write"));

    cluster.machine(2).stop_link();
    assert!(hsm(2, "key list").success().contains("own-write"), "it has the last change");
    hsm(1, "key delete own-write --yes").success();
    let refused = hsm(2, "key list");
    assert!(refused.stderr.contains("may lack this client's last change"), "{refused:?}");
    hsm(2, "cluster info").success();

    cluster.machine(2).start_link();
    wait::eventually("the machine catches up", || hsm(2, "key list").code == Some(0));
    assert!(!hsm(2, "key list").success().contains("own-write"));
}

/// Makes a change while one machine lags, may cause a failover, and reads. Returns the first wrong
/// answer.
fn step(cluster: &Cluster, client: &mut dyn Client, rng: &mut Rng) -> Result<(), String> {
    let fault = rng.below(8);
    let mut machines: Vec<_> = cluster.machines().iter().collect();
    let lagging = machines.remove(rng.below(3) as usize);
    let link = Pid::from_raw(lagging.process("link").unwrap()).unwrap();
    thread::scope(|scope| {
        let (changing, has_changed) = mpsc::channel();
        kill_process(link, Signal::STOP).unwrap();
        scope.spawn(move || lag(link, &has_changed));
        until_answered(|| client.change(rng))?;
        drop(changing);
        match fault {
            0..=4 => disconnect(&machines),
            5 => kill_engines(machines[0]),
            _ => {}
        }
        // A pool sends each of these to another engine.
        let read = (0..3).try_for_each(|_| until_answered(|| client.read(rng)));
        nft("flush set ip failover lost");
        read
    })
}

/// Keeps a link paused most of the time, until shortly after the sender has been dropped.
fn lag(link: Pid, has_changed: &Receiver<()>) {
    while has_changed.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
        kill_process(link, Signal::CONT).unwrap();
        let _may_have_changed = has_changed.recv_timeout(RUN);
        kill_process(link, Signal::STOP).unwrap();
    }
    thread::sleep(PAUSE);
    kill_process(link, Signal::CONT).unwrap();
}

/// Makes the clients fail over to the remaining machine.
fn disconnect(machines: &[&Machine]) {
    let addresses: Vec<_> = machines.iter().map(|machine| machine.address().to_string()).collect();
    nft(&format!("add element ip failover lost {{ {} }}", addresses.join(", ")));
}

/// Kills both replicas. The supervisor restarts them.
fn kill_engines(machine: &Machine) {
    for replica in ["run/engine-0", "run/engine-1"] {
        machine.signal(replica, "KILL");
    }
}

/// Repeats a call while the client reports an outage.
fn until_answered(mut call: impl FnMut() -> Result<(), Failure>) -> Result<(), String> {
    wait::until("the client answers", wait::DEFAULT_TIMEOUT, || match call() {
        Ok(()) => Some(Ok(())),
        Err(Failure::Answered(answer)) => Some(Err(answer)),
        Err(Failure::Unavailable(reason)) => {
            println!("unavailable: {reason}");
            None
        }
    })
}

fn nft(command: &str) {
    run(Command::new(hsm_e2e::tool::require("nft")).arg(command)).success();
}
