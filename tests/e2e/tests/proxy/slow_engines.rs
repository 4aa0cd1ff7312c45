//! Engine choice and overload, with real engines whose replies are delayed by relays.
//!
//! A busy machine can add tens of milliseconds to any engine, so smaller delays and throughput are
//! left to `cargo xtask bench overload`.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use hsm_bench_clients::http3;
use hsm_e2e::{Stack, StandaloneProxy, binary, run, wait};
use hsm_hosts::DelayRelay;
use serde_json::Value;
use tokio::task::JoinSet;

const DELAY: Duration = Duration::from_millis(400);

/// The handshakes over which a share is measured.
const BATCH: u64 = 100;

#[test]
fn a_slow_engine_is_avoided_and_reported_until_it_recovers() {
    let setup = Setup::start(2, "");
    let is_shared = || setup.batch(2).iter().all(|&answers| answers >= BATCH / 4);
    wait::eventually("equal engines share the load", is_shared);

    setup.relays[0].set_delay(DELAY);
    wait::eventually("the slow engine is avoided and reported", || {
        let answers = setup.batch(2);
        answers[0] < BATCH / 20 && setup.is_reported(0) && !setup.is_reported(1)
    });

    setup.relays[0].set_delay(Duration::ZERO);
    wait::eventually("the engine is used again", || is_shared() && !setup.is_reported(0));
}

#[test]
fn a_distant_engine_that_is_the_only_one_serves_every_handshake() {
    let setup = Setup::start(1, "");
    setup.relays[0].set_delay(DELAY);
    assert!(setup.batch(32)[0] >= BATCH);
    assert!(!setup.is_reported(0));
}

#[test]
#[ignore = "slow"]
fn queued_quic_clients_are_served_if_they_wait_and_cost_no_signature_if_they_vanish() {
    let setup = Setup::start(1, "[limits]\nsignatures-per-site = 1");
    setup.relays[0].set_delay(DELAY);
    let connect = |count| {
        let tls = http3::tls_config_with_ca(&setup.stack.ca()).unwrap();
        let client = http3::Client::new(setup.proxy.tls, tls).unwrap();
        let mut visitors = JoinSet::new();
        for client in std::iter::repeat_n(client, count) {
            visitors.spawn(async move { client.connect("localhost").await?.get("/").await });
        }
        visitors
    };
    // The last one waits for ten seconds, and repeats its hello three times.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let outcomes = runtime.block_on(async { connect(25).join_all().await });
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");

    let queued = || {
        let metrics = setup.proxy.page("/metrics");
        let value = metrics.lines().find_map(|it| it.strip_prefix("hsm_proxy_signing_queue "));
        value.unwrap().parse::<u64>().unwrap()
    };
    let before = setup.answers()[0];
    let _visitors = runtime.block_on(async { connect(200) });
    wait::eventually("the clients are queued", || queued() >= 150);
    // Without their runtime, they send nothing more.
    drop(runtime);
    wait::eventually("the queue is empty", || queued() == 0);
    let signatures = setup.answers()[0] - before;
    assert!(signatures < 100, "{signatures}");
}

struct Setup {
    proxy: StandaloneProxy,
    relays: Vec<DelayRelay>,
    sockets: Vec<PathBuf>,
    stack: Stack,
}

impl Setup {
    fn start(engines: u16, tables: &str) -> Self {
        let stack = Stack::start();
        let start_relay = |index| {
            let socket = stack.state_dir().join(format!("relay-{index}.sock"));
            (DelayRelay::start(&socket, &stack.engine_socket(index)).unwrap(), socket)
        };
        let (relays, sockets): (_, Vec<_>) = (0..engines).map(start_relay).unzip();
        let mut proxy = StandaloneProxy::new(stack.state_dir());
        proxy.http3 = true;
        proxy.start(&sockets, &stack.password_file("web"), &(proxy.site("localhost") + tables));
        Self { proxy, relays, sockets, stack }
    }

    /// Makes handshakes, which must all succeed. Returns the number of answers of each engine.
    /// On a busy machine, a high `concurrency` makes every engine slow.
    fn batch(&self, concurrency: u16) -> Vec<u64> {
        let before = self.answers();
        run(Command::new(binary("hsm-loadtest"))
            .args(["handshakes", "--connect", &self.proxy.tls.to_string(), "--timeout", "60s"])
            .args(["--count", &BATCH.to_string(), "--rate", "50"])
            .args(["--concurrency", &concurrency.to_string(), "--ca"])
            .arg(self.stack.ca()))
        .success();
        self.answers().iter().zip(before).map(|(after, before)| after - before).collect()
    }

    fn answers(&self) -> Vec<u64> {
        let metrics = self.proxy.page("/metrics");
        let count = |socket| {
            let prefix = format!("hsm_proxy_engine_answers_total{{engine={socket:?}}} ");
            metrics.lines().find_map(|line| line.strip_prefix(&prefix)?.parse::<u64>().ok())
        };
        self.sockets.iter().map(|socket| count(socket).expect(&metrics)).collect()
    }

    fn is_reported(&self, engine: usize) -> bool {
        let page: Value = serde_json::from_str(&self.proxy.page("/readyz")).unwrap();
        let socket = self.sockets[engine].to_str().unwrap();
        page["findings"].as_array().unwrap().iter().any(|finding| {
            finding["kind"] == "engine-slow" && finding["subject"].to_string().contains(socket)
        })
    }
}
