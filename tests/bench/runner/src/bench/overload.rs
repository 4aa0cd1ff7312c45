//! Measures servers that are offered more handshakes than they can serve, and the choice between a
//! fast and a slow engine. Each row is one load on one newly started server.

mod container;
mod core_speed;
mod flood;
mod patient;
mod row;
mod slow_engine;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use hsm_hosts::{DelayRelay, namespaces};
use serde_json::json;

use super::client::Client;
use super::cores::{Cores, descendants};
use super::goal::Goal;
use super::peers::{Cluster, Peer, Settings, Testbed};
use super::results::{now, write_json};
use super::scenario::{Driver, REQUESTS, Scenario, Site};
use super::{Bench, machine, select};
use container::Container;
use row::Row;
use xtask::error::Error;
use xtask::tools;

const LOADS: [(&str, Load); 13] = [
    ("rsa-1x", Load::Rsa { site: Site::Rsa4096, factor: 1.0 }),
    ("rsa-2x", Load::Rsa { site: Site::Rsa4096, factor: 2.0 }),
    ("rsa-5x", Load::Rsa { site: Site::Rsa4096, factor: 5.0 }),
    ("rsa-5x-retry", Load::Retry { factor: 5.0 }),
    ("rsa3072-2x", Load::Rsa { site: Site::Rsa3072, factor: 2.0 }),
    ("p256-2x", Load::P256 { factor: 2.0 }),
    ("p256-5x", Load::P256 { factor: 5.0 }),
    ("p256-quota", Load::Container { factor: 2.3 }),
    ("burst", Load::Burst),
    ("wrk", Load::Wrk),
    ("slow-30ms", Load::SlowEngine { delay: Duration::from_millis(30), rate: 200 }),
    ("slow-200ms", Load::SlowEngine { delay: Duration::from_millis(200), rate: 30 }),
    ("distant", Load::DistantEngine { delay: Duration::from_millis(200) }),
];

const SERVERS: [(&str, Server); 6] = [
    ("hsm-proxy", Server::Ours { workers: 1 }),
    ("hsm-proxy-64", Server::Ours { workers: 64 }),
    ("nginx", Server::Nginx { is_limited: false }),
    ("nginx-limited", Server::Nginx { is_limited: true }),
    ("haproxy", Server::Haproxy { is_limited: false }),
    ("haproxy-limited", Server::Haproxy { is_limited: true }),
];

/// The scenario of [`patient`], which takes minutes and therefore runs only on request.
const PATIENT: &str = "patient";

/// Threads that compete with a P-256 server for its core. At the server's full speed, the client
/// would lack the CPU time and the ports for an overload. A fast machine gets more threads.
const MIN_BUSY_THREADS: usize = 5;

/// More threads would make the server wait too long for its turn on the core.
const MAX_BUSY_THREADS: usize = 20;

/// How often an invalid row is measured. A row that misses its goal is not repeated.
const MAX_ATTEMPTS: usize = 4;

/// Like OpenSSL 3.0, these clients send a key share only for X25519, and the proxy prefers P-384.
const RETRY_GROUPS: &str = "x25519,secp384r1";

#[derive(Clone, Copy)]
enum Load {
    Rsa {
        site: Site,
        factor: f64,
    },
    /// RSA-4096, for clients that get a HelloRetryRequest.
    Retry {
        factor: f64,
    },
    P256 {
        factor: f64,
    },
    Container {
        factor: f64,
    },
    Burst,
    Wrk,
    SlowEngine {
        delay: Duration,
        rate: u32,
    },
    DistantEngine {
        delay: Duration,
    },
}

#[derive(Clone, Copy)]
enum Server {
    Ours { workers: u16 },
    Nginx { is_limited: bool },
    Haproxy { is_limited: bool },
}

pub(super) fn run(bench: &Bench, programs: &Path, root: &Path, cores: &Cores) -> Result<(), Error> {
    let names = LOADS.iter().map(|it| it.0).chain(SERVERS.map(|it| it.0)).chain([PATIENT]);
    select(names.map(|name| (name, ())).collect(), &bench.scenario)?;
    if bench.scenario.iter().any(|name| name == PATIENT) {
        patient::run(bench, programs, root, cores)?;
        if bench.scenario.len() == 1 {
            return Ok(());
        }
    }
    let mut testbed = Testbed::new(programs, cores)?;
    testbed.add_rsa4096()?;
    std::sync::LazyLock::force(&core_speed::KEY);
    let mut rows = Vec::new();
    let outcome = named_or_all(&LOADS, &bench.scenario).try_for_each(|(load_name, load)| {
        if matches!(load, Load::Container { .. }) && !namespaces::can_create() {
            println!("not measured: {load_name}, which needs root and network namespaces");
            return Ok(());
        }
        for (server_name, server) in named_or_all(&SERVERS, &bench.scenario) {
            for attempt in (1..=MAX_ATTEMPTS).filter(|_| load.includes(server)) {
                let directory = tempfile::tempdir_in(testbed.settings().scratch)?;
                let settings = Settings { scratch: directory.path(), ..testbed.settings() };
                let client = Client::new(programs, settings.scratch, 1, cores)?;
                let mut row = Row::new(load_name, server_name);
                let trial = Trial {
                    bench,
                    settings,
                    client: &client,
                    server,
                    groups: "x25519",
                    container: None,
                };
                trial.measure(load, &mut row)?;
                if !matches!(server, Server::Ours { .. }) {
                    row.remove_goals();
                }
                println!("{row}");
                if row.invalid.is_none() || attempt == MAX_ATTEMPTS {
                    rows.push(row);
                    break;
                }
            }
        }
        Ok(())
    });
    println!("{}", row::summary(&rows));
    let report = json!({ "timestamp": now(), "machine": machine::describe(root), "rows": rows });
    // Write the rows so far even if one has failed.
    write_json(&bench.report_directory(root), "overload", &report).and(outcome)
}

impl Load {
    fn includes(self, server: Server) -> bool {
        match (self, server) {
            // Many workers would take the core back from the busy threads. Under a quota, the
            // proxy starts only one by default.
            (Self::P256 { .. } | Self::Container { .. }, Server::Ours { workers }) => workers == 1,
            (Self::Rsa { .. } | Self::P256 { .. } | Self::Container { .. }, _)
            | (_, Server::Ours { .. }) => true,
            _ => false,
        }
    }
}

/// The server, directory and client of one row.
struct Trial<'a> {
    bench: &'a Bench,
    settings: Settings<'a>,
    client: &'a Client<'a>,
    server: Server,
    /// The key exchange groups of a flood's clients.
    groups: &'static str,
    container: Option<&'a Container>,
}

impl Trial<'_> {
    fn measure(&self, load: Load, row: &mut Row) -> Result<(), Error> {
        let cluster = Cluster::from_settings(&self.settings);
        let relayed = self.settings.scratch.join("relay.sock");
        let start_relay = || {
            let start = || Ok(DelayRelay::start(&relayed, &cluster.socket(0))?);
            self.settings.cores.pinned_to_client_core(start)
        };
        let settings = Settings { valgrind: None, ..self.settings };
        match load {
            Load::Rsa { site, factor } => self.flood(settings, site, factor, row),
            Load::Retry { factor } => {
                let trial = Trial { groups: RETRY_GROUPS, settings: settings.clone(), ..*self };
                trial.flood(settings, Site::Rsa4096, factor, row)
            }
            Load::P256 { factor } => self.flood(settings, Site::P256, factor, row),
            Load::Container { factor } => {
                tools::require_program("nft", "nftables")?;
                tools::require_program("ip", "iproute2")?;
                let container = Container::create(settings.scratch, settings.cores)?;
                let trial =
                    Trial { settings: settings.clone(), container: Some(&container), ..*self };
                // The thread can't return to this machine's network.
                let flood = || trial.flood(settings, Site::P256, factor, row);
                std::thread::scope(|scope| scope.spawn(flood).join()).expect("no panic")
            }
            Load::DistantEngine { delay } => {
                start_relay()?.set_delay(delay);
                let settings = Settings { engine_sockets: Some(&[relayed]), ..settings };
                self.flood(settings, Site::Rsa4096, 2.0, row)
            }
            Load::SlowEngine { delay, rate } => {
                let relay = start_relay()?;
                // The other engine has a relay too, so that both are equal without the delay.
                let sockets = [relayed, settings.scratch.join("other.sock")];
                let start = || Ok(DelayRelay::start(&sockets[1], &cluster.socket(1))?);
                settings.cores.pinned_to_client_core(start)?;
                let peer = self.start(Settings { engine_sockets: Some(&sockets), ..settings })?;
                let offer = |seconds: u16| {
                    let options = format!("--rate {rate} --duration {seconds}s");
                    self.client.offer(&peer, Site::P256, &options)?.report()
                };
                slow_engine::measure(&cluster, &sockets, &relay, delay, offer, row)
            }
            Load::Burst => {
                let count = (2.0 * self.capacity(Site::Rsa4096, 0)?.0).ceil();
                let peer = self.start(settings)?;
                let options = format!("--count {count} --concurrency {count}");
                let report = self.client.offer(&peer, Site::Rsa4096, &options)?.report()?;
                row.add("clients", count);
                row.add("slowest ms", report.latency_ms.max);
                row.judge("lost", report.failed, Goal::AtMost(0.0));
                Ok(())
            }
            Load::Wrk => {
                let mut peer = self.start(settings)?;
                let handshakes = || cluster.proxy_metric("handshakes_total{result=\"full\"}");
                let before = handshakes()?;
                let driver = Driver::Wrk { path: "/small", connections: 1000 };
                let scenario = Scenario { driver, ..REQUESTS[0] };
                let failed = match self.client.measure(&scenario, &mut peer, 3) {
                    Err(Error::FailedRound { failed, .. }) => failed,
                    other => other.map(|_| 0.0)?,
                };
                row.judge("errors", failed, Goal::AtMost(0.0));
                // wrk reports no error for a connection that is never served.
                row.judge("handshakes", handshakes()? - before, Goal::AtLeast(1000.0));
                Ok(())
            }
        }
    }

    fn flood(
        &self,
        mut settings: Settings<'_>,
        site: Site,
        factor: f64,
        row: &mut Row,
    ) -> Result<(), Error> {
        let needs_busy_threads = site == Site::P256 && self.container.is_none();
        let mut busy_threads = if needs_busy_threads { MIN_BUSY_THREADS } else { 0 };
        let (mut capacity, mut speed) = self.capacity(site, busy_threads)?;
        if needs_busy_threads {
            while factor * capacity > flood::MAX_RATE && busy_threads < MAX_BUSY_THREADS {
                busy_threads += MIN_BUSY_THREADS;
                (capacity, speed) = self.capacity(site, busy_threads)?;
            }
            row.add("busy threads", busy_threads as f64);
        }
        if let Server::Nginx { is_limited: true } | Server::Haproxy { is_limited: true } =
            self.server
        {
            settings.admitted_rate = Some(capacity as u32);
        }
        let mut peer = self.start(settings)?;
        if let Some(container) = self.container {
            container.add_round_trip();
        }
        let flood = flood::Flood {
            site,
            groups: self.groups,
            capacity,
            speed,
            factor,
            seconds: self.bench.seconds,
        };
        self.with_cpu_limit(&peer, busy_threads, || {
            flood.measure(self.client, &peer, self.settings.cores, row)
        })?;
        if matches!(self.server, Server::Ours { .. }) && self.container.is_none() {
            // The last client has just left, three seconds after the flood.
            let queue = Cluster::from_settings(&self.settings).proxy_metric("signing_queue")?;
            row.judge("queue afterwards", queue, Goal::AtMost(0.0));
        }
        peer.check()
    }

    /// Measures handshakes per second in a closed loop, on an instance without limits or relays.
    ///
    /// Also returns the [speed of the core](core_speed) during that time.
    fn capacity(&self, site: Site, busy_threads: usize) -> Result<(f64, f64), Error> {
        let directory = tempfile::tempdir_in(self.settings.scratch)?;
        let scratch = directory.path();
        // What further workers cost on one core must count against their goodput.
        let proxy_workers = Some(1);
        let peer =
            self.start(Settings { scratch, proxy_workers, valgrind: None, ..self.settings })?;
        // Enough to keep the server busy, but too few to count as an overload.
        let concurrency = if site == Site::Rsa4096 { 8 } else { 64 };
        let offer =
            |limit| self.client.offer(&peer, site, &format!("{limit} --concurrency {concurrency}"));
        offer("--duration 1s")?.finish(&peer)?;
        self.with_cpu_limit(&peer, busy_threads, || {
            let load = offer("--duration 3s")?;
            let speed = core_speed::measure(self.settings.cores, Duration::from_secs(3))?;
            let load = load.finish(&peer)?;
            Ok((load.completed / load.seconds, speed))
        })
    }

    /// Starts the server, and waits until it signs.
    fn start(&self, settings: Settings<'_>) -> Result<Peer, Error> {
        let start = |mut settings: Settings<'_>| match self.server {
            Server::Ours { workers } => {
                settings.proxy_workers.get_or_insert(workers);
                Peer::ours(&settings)
            }
            Server::Nginx { .. } => Peer::nginx(&settings),
            Server::Haproxy { .. } => Peer::haproxy(&settings, self.bench.haproxy.as_deref()),
        };
        let peer = match self.container {
            Some(container) => container.start(settings, start)?,
            None => start(settings)?,
        };
        self.client.offer(&peer, Site::P256, "--count 1")?.finish(&peer)?;
        Ok(peer)
    }

    /// Runs `work`, while the process that terminates TLS shares its core with `busy_threads`, or
    /// has the container's quota.
    fn with_cpu_limit<T>(
        &self,
        peer: &Peer,
        busy_threads: usize,
        work: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        match self.container {
            Some(container) => container.limit(peer)?,
            None if busy_threads == 0 => return work(),
            None => {}
        }
        let cores = self.settings.cores;
        for (_, supervisor) in peer.programs().skip(1) {
            descendants(supervisor)?.into_iter().try_for_each(|it| cores.move_to_client(it))?;
        }
        let is_done = AtomicBool::new(false);
        let spin = || {
            while !is_done.load(Relaxed) {
                std::hint::spin_loop();
            }
        };
        std::thread::scope(|scope| {
            let start = || {
                for _ in 0..busy_threads {
                    scope.spawn(spin);
                }
                Ok(())
            };
            let result = cores.pinned_to_server_core(start).and_then(|()| work());
            is_done.store(true, Relaxed);
            result
        })
    }
}

/// Returns the items that are among `names`, or all if none is.
fn named_or_all<T: Copy>(
    items: &[(&'static str, T)],
    names: &[String],
) -> impl Iterator<Item = (&'static str, T)> {
    let is_named = |item: &(&str, T)| names.iter().any(|name| name == item.0);
    items.iter().copied().filter(move |item| is_named(item) || !items.iter().any(is_named))
}
