//! Three machines with two proxies. While any one link, machine or proxy is down, sites are added,
//! renewed and removed on every running proxy, and no handshake fails.

use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use hsm_e2e::{Authority, AuthorityOptions, AuthorityTools, PostgresServer, wait};
use hsm_hosts::{Cluster, ClusterOptions, Machine};

use super::{configure, served};
use crate::fixture;

/// The hosts that run a proxy as well as engines.
const PROXIES: [u8; 2] = [1, 2];

/// The pause between two handshakes with a proxy. Each one starts curl.
const LOAD_PAUSE: Duration = Duration::from_millis(400);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    LinkStopped,
    /// Unlike a stopped link, this is noticed only after a timeout.
    LinkFrozen,
    MachineKilled,
    ProxyKilled,
}

#[test]
#[ignore = "variant of sites::any_proxy_answers_challenges; \
            needs privileged, etcd, nftables, iproute2, pebble"]
fn sites_change_during_failures_on_etcd() {
    on_etcd(&[(Fault::LinkStopped, 2), (Fault::MachineKilled, 1)]);
}

#[test]
#[ignore = "manual: takes several minutes; needs privileged, etcd, nftables, iproute2, pebble"]
fn sites_change_during_every_failure_on_etcd() {
    on_etcd(&all_faults());
}

#[test]
#[ignore = "manual: takes several minutes; needs privileged, etcd, nftables, iproute2, pebble, \
            postgresql"]
fn sites_change_during_every_failure_on_postgres() {
    on_postgres(&all_faults());
}

fn all_faults() -> Vec<(Fault, u8)> {
    [Fault::LinkStopped, Fault::LinkFrozen, Fault::MachineKilled, Fault::ProxyKilled]
        .into_iter()
        .flat_map(|fault| [1, 2, 3].map(|host| (fault, host)))
        .filter(|(fault, host)| *fault != Fault::ProxyKilled || PROXIES.contains(host))
        .collect()
}

/// Each machine has a member of etcd, which dies with it.
fn on_etcd(faults: &[(Fault, u8)]) {
    Scenario::start(&fixture::start(ClusterOptions::default())).run(faults);
}

/// The database runs outside the machines.
fn on_postgres(faults: &[(Fault, u8)]) {
    let server = PostgresServer::primary();
    let cluster = fixture::boot(ClusterOptions { etcd_members: 0, ..ClusterOptions::default() });
    for machine in cluster.machines() {
        machine.configure_link(&format!("[postgres]\nhosts = [{:?}]\n", server.socket()));
    }
    cluster.start();
    Scenario::start(&cluster).run(faults);
}

struct Scenario<'a> {
    cluster: &'a Cluster,
    authority: Authority,
    root: PathBuf,
}

impl<'a> Scenario<'a> {
    fn start(cluster: &'a Cluster) -> Self {
        let client_host = cluster.client_host();
        client_host.enter_network();
        let options = AuthorityOptions {
            http_port: 80,
            tls_port: 443,
            lifetime: 3600,
            bad_nonces: 0,
            max_validation_delay: 0,
        };
        let tools = AuthorityTools::find();
        let mut authority =
            Authority::prepare_at(client_host.address(), tools, &cluster.path(""), options);
        authority.start();
        for proxy in PROXIES.map(|host| cluster.machine(host)) {
            configure(proxy, &authority.settings());
            proxy.start_proxy();
        }
        // The commands use these sessions, which saves a password hash for each.
        for admin in [1, 3].map(|host| cluster.machine(host)) {
            wait::eventually("the login succeeds", || admin.hsm_as("web", "login").code == Some(0));
        }
        Self { cluster, root: authority.root(), authority }
    }

    fn run(&self, faults: &[(Fault, u8)]) {
        for (round, &(fault, host)) in faults.iter().enumerate() {
            let started = Instant::now();
            let victim = self.cluster.machine(host);
            let kills_proxy = matches!(fault, Fault::MachineKilled | Fault::ProxyKilled);
            let all = PROXIES.map(|host| self.cluster.machine(host));
            all.into_iter().for_each(await_all_engines);
            let proxies: Vec<_> =
                all.into_iter().filter(|proxy| !kills_proxy || proxy.number() != host).collect();
            let client_host = self.cluster.client_host();
            thread::scope(|scope| {
                // Dropping a sender stops its load, also after a panic.
                let start_load = |&proxy: &&'a Machine| {
                    let (stop, stopped) = mpsc::channel();
                    scope.spawn(move || load(client_host, proxy, &stopped));
                    stop
                };
                let _loads: Vec<_> = proxies.iter().map(start_load).collect();
                fault.inject(victim);
                let admin = self.cluster.machine(if host == 3 { 1 } else { 3 });
                self.change_sites(round, admin, &proxies);
                fault.repair(victim);
            });
            println!("{fault:?} on host {host}: {:?}", started.elapsed());
        }
    }

    /// Adds, renews and removes one site for each proxy. The CA validates it at that proxy,
    /// whichever one orders the certificate.
    fn change_sites(&self, round: usize, admin: &Machine, proxies: &[&Machine]) {
        let name = |proxy: &&Machine| {
            let name = format!("round-{round}-at-{}.hsm.test", proxy.number());
            self.authority.set_address(&name, Some(&proxy.address().to_string()));
            name
        };
        let names: Vec<_> = proxies.iter().map(name).collect();
        let pairs = || names.iter().flat_map(|name| proxies.iter().map(move |proxy| (name, proxy)));
        let served = |name: &str, proxy: &Machine| served(proxy, name, &self.root);
        let succeeds = |line: String| admin.hsm(&line).code == Some(0);
        let exists = |name| succeeds(format!("site show {name}"));

        // Commands are repeated, because etcd may be electing a leader.
        for name in &names {
            wait::eventually("the site is added", || {
                succeeds(format!("site add --acme {name}")) || exists(name)
            });
        }
        let mut first = Vec::new();
        for (name, proxy) in pairs() {
            wait::eventually(&format!("proxy {} serves {name}", proxy.number()), || {
                served(name, proxy).map(|certificate| first.push(certificate)).is_some()
            });
        }

        for name in &names {
            wait::eventually("the renewal is requested", || succeeds(format!("site renew {name}")));
        }
        for (name, proxy) in pairs() {
            wait::eventually(&format!("proxy {} has renewed {name}", proxy.number()), || {
                !first.contains(&served(name, proxy).expect("a handshake during the renewal"))
            });
        }

        for name in &names {
            wait::eventually("the site is removed", || {
                succeeds(format!("site remove {name} --yes")) || !exists(name)
            });
        }
        for (name, proxy) in pairs() {
            wait::eventually(&format!("proxy {} has dropped {name}", proxy.number()), || {
                served(name, proxy).is_none()
            });
        }
        // A retry of the order would hide this.
        for log in proxies.iter().map(|proxy| proxy.log("proxy")) {
            assert!(!log.contains("could not validate"), "{log}");
        }
    }
}

impl Fault {
    fn inject(self, victim: &Machine) {
        match self {
            Self::LinkStopped => victim.stop_link(),
            Self::LinkFrozen => victim.signal("link", "STOP"),
            Self::MachineKilled => victim.kill(),
            Self::ProxyKilled => victim.stop("proxy", "KILL"),
        }
    }

    fn repair(self, victim: &Machine) {
        if self == Self::LinkFrozen {
            victim.signal("link", "CONT");
        }
        victim.restart();
        victim.await_store();
        if PROXIES.contains(&victim.number()) {
            victim.start_proxy();
        }
    }
}

/// Makes full handshakes until the sender of `stopped` is dropped.
fn load(client: &Machine, proxy: &Machine, stopped: &Receiver<()>) {
    let mut handshakes = 0;
    while stopped.recv_timeout(LOAD_PAUSE) == Err(RecvTimeoutError::Timeout) {
        let output = client.curl(proxy, "/healthz");
        assert_eq!(output.code, Some(0), "proxy {}: {}", proxy.number(), output.stderr);
        handshakes += 1;
    }
    println!("proxy {}: {handshakes} handshakes, none failed", proxy.number());
    assert!(handshakes > 0);
}

/// Waits until the proxy is connected to both engines of all three machines.
fn await_all_engines(proxy: &Machine) {
    wait::eventually("the proxy uses all engines", || {
        let metrics = proxy.curl(proxy, "/metrics").stdout;
        let is_up = |line: &&str| line.starts_with("hsm_proxy_engine_up{") && line.ends_with(" 1");
        metrics.lines().filter(is_up).count() == 6
    });
}
