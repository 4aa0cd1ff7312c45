//! HTTP/3 with real processes: third-party clients, large bodies, a lossy network, engine failures,
//! reloads and upgrades.

mod foreign;
pub(crate) mod relay;
mod transfers;
mod uploads;

use std::net::{Ipv6Addr, SocketAddr, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use hsm_bench_clients::http3::{self, Load, Plan, Tally};
use hsm_e2e::{Browser, Orphan, ProxyProcess, Stack, Upstream, run, tool, wait};
use rustix::process::Signal;

const PAGE: &str = "<body><script>document.body.append('by ' + \
                    performance.getEntriesByType('navigation')[0].nextHopProtocol)</script>";

/// A proxy with HTTP/3 on both loopback addresses, with its engines and its upstream.
struct Site {
    proxy: ProxyProcess,
    stack: Stack,
    directory: tempfile::TempDir,
    _upstream: Option<Upstream>,
}

impl Site {
    /// `extra_config` is added to the configuration.
    fn start(extra_config: &str) -> Self {
        let upstream = Upstream::with_page(PAGE);
        let site = Self::in_front_of(&upstream.url(), extra_config);
        Self { _upstream: Some(upstream), ..site }
    }

    fn in_front_of(url: &str, extra_config: &str) -> Self {
        let stack = Stack::start();
        let directory = tempfile::tempdir().unwrap();
        let proxy = ProxyProcess::start_with(&stack, directory.path(), url, |text, address| {
            let both = format!("\"{address}\", \"[::1]:{}\"]\nhttp3 = true", address.port());
            text.replace(&format!("\"{address}\"]"), &both) + extra_config
        });
        let site = Self { proxy, stack, directory, _upstream: None };
        site.await_engines();
        site
    }

    /// Waits until handshakes succeed. The proxy reports readiness before its workers have
    /// connected to the engines, and any worker may accept a connection.
    fn await_engines(&self) {
        let tls = Arc::new(self.tls());
        let handshake = || {
            let name = "localhost".try_into().unwrap();
            let mut client = rustls::ClientConnection::new(Arc::clone(&tls), name).unwrap();
            client.complete_io(&mut TcpStream::connect(self.proxy.address).unwrap()).is_ok()
        };
        wait::eventually("the workers can sign", || (0..16).all(|_| handshake()));
    }

    fn addresses(&self) -> [SocketAddr; 2] {
        [self.proxy.address, (Ipv6Addr::LOCALHOST, self.proxy.address.port()).into()]
    }

    fn tls(&self) -> rustls::ClientConfig {
        http3::tls_config_with_ca(&self.stack.ca()).unwrap()
    }

    /// Loads `/` in Chromium over HTTP/3 from this port, and returns the document.
    fn browse(&self, port: u16) -> String {
        let browser = Browser::find();
        let openssl = tool::require("openssl");
        let script = "$0 x509 -in localhost.pem -pubkey -noout | $0 pkey -pubin -outform der | \
                      $0 dgst -sha256 -binary | $0 base64";
        let mut hash = Command::new("sh");
        hash.args(["-c", script]).arg(openssl).current_dir(&self.directory);
        let trusted =
            format!("--ignore-certificate-errors-spki-list={}", run(&mut hash).success().trim());
        // Chromium follows Alt-Svc only for certificates of public authorities.
        let forced = format!("--origin-to-force-quic-on=localhost:{port}");
        let only_loopback = "--host-resolver-rules=MAP localhost 127.0.0.1, MAP * ~NOTFOUND";
        let arguments = ["--dump-dom", &forced, &trusted, only_loopback];
        browser.load("800,600", &format!("https://localhost:{port}/"), &arguments).success()
    }

    fn load(&self, plan: Plan) -> Load {
        Load::start(self.proxy.address, &self.tls(), plan).unwrap()
    }
}

/// Waits until the counter selected by `count` has grown by `more`, and asserts that nothing fails.
#[track_caller]
fn await_progress(load: &Load, more: u64, count: fn(&Tally) -> u64) {
    let target = count(&load.tally()) + more;
    wait::until("clients are served", Duration::from_secs(60), || {
        let tally = load.tally();
        assert_eq!(tally.failure, None, "{tally:?}");
        (count(&tally) >= target).then_some(())
    });
}

#[track_caller]
fn end(load: Load) -> Tally {
    let tally = load.end();
    println!("{tally:?}");
    assert_eq!(tally.failed, 0, "{tally:?}");
    tally
}

#[test]
fn an_engine_that_is_frozen_or_killed_costs_no_handshake() {
    let site = Site::start("");
    let load = site.load(Plan { path: "/", connections: 16, streams: 1, rounds: 1 });
    let handshakes = || await_progress(&load, 200, |tally| tally.connections);
    handshakes();
    let frozen = Orphan(site.stack.signal_engine(0, Signal::STOP));
    handshakes();
    frozen.signal(Signal::CONT);
    handshakes();
    site.stack.signal_engine(1, Signal::KILL);
    handshakes();
    end(load);
}

#[test]
#[ignore = "slow"]
fn reloads_and_upgrades_drain_connections_gracefully() {
    let mut site = Site::start("");
    let long_lived = site.load(Plan { path: "/", connections: 8, streams: 4, rounds: u64::MAX });
    let short_lived = site.load(Plan { path: "/", connections: 4, streams: 1, rounds: 1 });
    let await_served = || {
        await_progress(&long_lived, 200, |tally| tally.requests);
        await_progress(&short_lived, 20, |tally| tally.connections);
    };
    await_served();
    site.proxy.program().signal(Signal::USR2);
    let mut serving = Orphan(site.proxy.successor());
    assert_eq!(site.proxy.program().wait(Duration::from_secs(30)), Some(0));
    // Upgrade more often than there are socket sets, so that each set is reused.
    for _ in 0..4 {
        for _ in 0..2 {
            await_served();
            serving.signal(Signal::HUP);
            assert_eq!(site.proxy.await_reload(), "READY=1\nSTATUS=reloaded");
        }
        await_served();
        serving.signal(Signal::USR2);
        std::mem::replace(&mut serving, Orphan(site.proxy.successor())).await_exit();
    }
    await_served();
    end(short_lived);
    let tally = end(long_lived);
    assert!(tally.drained >= 5 * 8, "{tally:?}");
    assert!(tally.connections <= tally.drained + 8, "{tally:?}");
}
