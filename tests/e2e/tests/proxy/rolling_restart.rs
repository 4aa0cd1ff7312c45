//! Restarts all engines one after the other, while clients make new connections all the time.

use std::io::Read;
use std::process::{Command, Stdio};
use std::time::Duration;

use hsm_e2e::{Program, Stack, Upstream, run, tool, wait};
use rustix::process::Signal;

/// How long clients make connections, in seconds.
const SECONDS: &str = "25";

fn metrics(stack: &Stack, curl: &std::path::Path) -> String {
    let status = stack.banner.lines().find_map(|line| line.trim().strip_prefix("status "));
    let url = status.and_then(|line| line.split_whitespace().next()).unwrap();
    run(Command::new(curl).args(["--silent", "--noproxy", "*", &format!("{url}metrics")])).success()
}

/// The value of a metric.
fn metric_value(metrics: &str, what: &str) -> f64 {
    let line = metrics.lines().find_map(|line| line.strip_prefix(what)).unwrap();
    line.trim().parse().unwrap()
}

/// Whether all workers of the proxy use this engine, according to its metrics.
fn is_up(stack: &Stack, curl: &std::path::Path, replica: u16) -> bool {
    let metrics = metrics(stack, curl);
    let mut lines = metrics.lines().filter(|line| line.starts_with("hsm_proxy_engine_up"));
    lines.any(|line| line.contains(&format!("engine-{replica}.sock\"")) && line.ends_with(" 1"))
}

fn output(program: &mut Program) -> String {
    let mut text = String::new();
    program.child().stdout.take().unwrap().read_to_string(&mut text).unwrap();
    text
}

#[test]
#[ignore = "needs h2load, wrk"]
fn engines_are_restarted_in_turn_under_load_and_no_request_fails() {
    let [h2load, wrk, curl] = tool::require_all(["h2load", "wrk", "curl"]);
    // The built-in page closes connections after two idle seconds, and h2load repeats no request.
    let upstream = Upstream::start();
    let stack = Stack::in_front_of(&upstream.url());
    let url = stack.url("/");
    // Twenty new connections per second, each with a full handshake and five requests.
    let mut http2 = Program::start(
        Command::new(h2load)
            .args([
                "-n",
                "2500",
                "-c",
                "500",
                "-r",
                "20",
                "--rate-period=1s",
                "--groups=X25519",
                &url,
            ])
            .stdout(Stdio::piped()),
    );
    // A new connection for each request. Without the delay, wrk would occupy all cores.
    let script = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&script, "function delay() return 50 end").unwrap();
    let mut http1 = Program::start(
        Command::new(wrk)
            .arg("--script")
            .arg(script.path())
            .args([
                "-t",
                "1",
                "-c",
                "4",
                "-d",
                SECONDS,
                "--timeout",
                "20s",
                "-H",
                "Connection: close",
                &url,
            ])
            .stdout(Stdio::piped()),
    );
    for (replica, signal) in
        [(0, Signal::TERM), (1, Signal::TERM), (0, Signal::KILL), (1, Signal::KILL)]
    {
        let before = stack.signal_engine(replica, signal);
        wait::until("the engine is replaced", Duration::from_secs(20), || {
            (stack.engine_pid(replica) != before && is_up(&stack, &curl, replica)).then_some(())
        });
    }
    assert!(http2.child().try_wait().unwrap().is_none(), "the load ended before the restarts did");
    assert!(http1.child().try_wait().unwrap().is_none(), "the load ended before the restarts did");

    let text = output(&mut http2);
    assert!(
        text.contains(
            "requests: 2500 total, 2500 started, 2500 done, 2500 succeeded, 0 failed, 0 errored, 0 \
             timeout"
        ),
        "{text}"
    );
    let text = output(&mut http1);
    assert!(!text.contains("Socket errors") && !text.contains("Non-2xx"), "{text}");
    let requests = text
        .lines()
        .find_map(|line| line.trim().split_once(" requests in ")?.0.parse::<u64>().ok());
    assert!(requests > Some(100), "{text}");

    // The per-stage signature timings add up to the total.
    let metrics = metrics(&stack, &curl);
    let timing = |what: &str, stage: &str| {
        metric_value(&metrics, &format!("hsm_proxy_signature_seconds_{what}{{stage=\"{stage}\"}}"))
    };
    let parts = ["socket", "engine-queue", "engine"];
    let answers = timing("count", "answer");
    for stage in parts {
        assert!(
            answers > 500.0 && timing("count", stage) >= 0.9 * answers,
            "{stage} of {answers}: {metrics}"
        );
    }
    let all = timing("sum", "answer");
    let sum = parts.iter().map(|stage| timing("sum", stage)).sum::<f64>();
    assert!(
        timing("sum", "engine") > 0.0 && (0.5..=1.001).contains(&(sum / all)),
        "{sum} of {all}"
    );
}
