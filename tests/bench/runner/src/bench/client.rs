//! Runs the load generators against one server, and combines their reports with its CPU time.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use hsm_hosts::tool::find;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::application::{POST_LEN, POST_PATH, POST_TYPE, PRIORITY_HEADER, REQUEST_HEADERS};
use super::cores::{Cores, cpu_time};
use super::origin::{EVENT_LEN, EVENTS_PER_SECOND};
use super::peers::Peer;
use super::results::{Latency, Measurement};
use super::scenario::{Driver, HANDSHAKES, HYBRID_GROUP, Protocol, Requests, Scenario, Site, Unit};
use xtask::error::Error;
use xtask::process::{HelperProgram, report_of};

/// Seconds of load before the measurement, to warm up caches, allocators and engine connections.
const WARM_UP_SECONDS: u16 = 1;

/// hsm-loadtest verifies one signature in this many handshakes. If it verified all, it couldn't
/// saturate the fastest server, which would then sleep and wake up for each message. Servers can't
/// know which handshake is verified.
const VERIFY_ONE_IN: u32 = 16;

/// Maximum number of concurrent handshakes in an open loop. Further ones are delayed, and the delay
/// counts towards their latency.
const MAX_OPEN_LOOP_CONCURRENCY: &str = "1000";

/// The same limit for an overload. It exceeds the default of `limits.signature-queue`.
pub(super) const MAX_OVERLOAD_CONCURRENCY: &str = "15000";

/// Makes wrk print its results as one line of JSON.
const WRK_SUMMARY: &str = r#"done = function(s, l, r)
  local e = s.errors
  io.write(string.format(
    '{"requests":%d,"bytes":%d,"seconds":%f,"failed":%d,"p50":%f,"p90":%f,"p99":%f,"p999":%f}\n',
    s.requests, s.bytes, s.duration / 1e6, e.connect + e.read + e.write + e.status + e.timeout,
    l:percentile(50) / 1e3, l:percentile(90) / 1e3,
    l:percentile(99) / 1e3, l:percentile(99.9) / 1e3))
end
"#;

/// Makes wrk send POSTs if the script has arguments: their share, path, media type and length.
const WRK_POSTS: &str = r#"init = function(args)
  if not args[1] then return end
  local share, get = tonumber(args[1]), wrk.format()
  wrk.headers["Content-Type"] = args[3]
  local post = wrk.format("POST", args[2], nil, string.rep("x", tonumber(args[4])))
  request = function() return math.random() < share and post or get end
end
"#;

/// wrk has no option for the key exchange, and counts its own handshakes as latency. With the
/// system's settings it may offer a slow group, which some servers accept and others don't.
const WRK_OPENSSL_CONFIG: &str = "openssl_conf = init\n[init]\nssl_conf = ssl\n\
    [ssl]\nsystem_default = client\n[client]\nGroups = X25519:P-256\n";

/// The load generators. They run on the client core.
pub(crate) struct Client<'a> {
    loadtest: PathBuf,
    clients: PathBuf,
    wrk_script: PathBuf,
    wrk_config: PathBuf,
    scratch: PathBuf,
    concurrency: u16,
    cores: &'a Cores,
}

/// The result of a load, as reported by the client.
#[derive(Debug, Clone)]
pub(crate) struct LoadResult {
    /// The number of handshakes, requests or megabytes, depending on the scenario's unit.
    pub(crate) completed: f64,
    pub(crate) seconds: f64,
    /// `None` for clients that print no percentiles.
    pub(crate) latency: Option<Latency>,
}

/// The report of hsm-loadtest on a load in which handshakes may fail.
#[derive(Deserialize, Serialize)]
pub(crate) struct HandshakeReport {
    pub(crate) failed: f64,
    pub(crate) failures: BTreeMap<String, f64>,
    pub(crate) latency_ms: Percentiles,
    pub(crate) slowest_failure_ms: f64,
    pub(crate) timeline: Vec<Second>,
}

#[derive(Deserialize, Serialize)]
pub(crate) struct Percentiles {
    pub(crate) p50: f64,
    pub(crate) p99: f64,
    pub(crate) max: f64,
}

/// The handshakes that finished in one second.
#[derive(Deserialize, Serialize)]
pub(crate) struct Second {
    pub(crate) handshakes: f64,
    failed: f64,
    worst_ms: f64,
}

impl<'a> Client<'a> {
    /// `programs` contains the clients; `scratch` is for temporary files.
    pub(crate) fn new(
        programs: &Path,
        scratch: &Path,
        concurrency: u16,
        cores: &'a Cores,
    ) -> Result<Self, Error> {
        let wrk_script = scratch.join("summary.lua");
        std::fs::write(&wrk_script, [WRK_POSTS, WRK_SUMMARY].concat())
            .map_err(Error::file(&wrk_script))?;
        let wrk_config = scratch.join("wrk-openssl.cnf");
        std::fs::write(&wrk_config, WRK_OPENSSL_CONFIG).map_err(Error::file(&wrk_config))?;
        let [loadtest, clients] =
            ["hsm-loadtest", "hsm-bench-clients"].map(|name| programs.join(name));
        Ok(Self {
            loadtest,
            clients,
            wrk_script,
            wrk_config,
            scratch: scratch.to_owned(),
            concurrency,
            cores,
        })
    }

    pub(crate) fn warm_up(&self, scenario: &Scenario, peer: &mut Peer) -> Result<(), Error> {
        self.run_load(scenario, peer, WARM_UP_SECONDS).map(|_report| ())
    }

    pub(crate) fn measure(
        &self,
        scenario: &Scenario,
        peer: &mut Peer,
        seconds: u16,
    ) -> Result<Measurement, Error> {
        if let Driver::Events { .. } = scenario.driver {
            let count = events_in(scenario, seconds);
            let (result, [before, after]) =
                self.receive_events(scenario, peer, count, || peer.cpu_times())?;
            return Ok(Measurement::between(&result, &before, &after));
        }
        let before = peer.cpu_times()?;
        let result = self.run_load(scenario, peer, seconds)?;
        let after = peer.cpu_times()?;
        peer.check()?;
        Ok(Measurement::between(&result, &before, &after))
    }

    /// Receives `count` events, and calls `sample` before and after them, while all connections
    /// are open.
    pub(crate) fn receive_events<T>(
        &self,
        scenario: &Scenario,
        peer: &Peer,
        count: u32,
        sample: impl Fn() -> Result<T, Error>,
    ) -> Result<(LoadResult, [T; 2]), Error> {
        let mut command = self.browser_command("events", scenario, peer);
        command.arg(format!("--bytes={}", count * EVENT_LEN));
        let mut client = self.cores.pinned_to_client_core(|| HelperProgram::start(command))?;
        client.read_line()?;
        let before = sample()?;
        let report = client.report()?;
        let after = sample()?;
        let completed = f64::from(count);
        // A server that collects events would do less work, and deliver them late.
        if number(&report, "parts")? < completed * 0.75 {
            return Err(Error::LoadReport(format!("{} has delayed events", peer.name())));
        }
        let result = LoadResult { completed, seconds: number(&report, "seconds")?, latency: None };
        Ok((result, [before, after]))
    }

    /// Makes visits until `limit`, an option of `hsm-bench-clients visits`.
    pub(crate) fn visit(
        &self,
        scenario: &Scenario,
        peer: &Peer,
        limit: &str,
    ) -> Result<LoadResult, Error> {
        let mut command = self.browser_command("visits", scenario, peer);
        command.arg(limit);
        let report = self.cores.pinned_to_client_core(|| report_of(command))?;
        let completed = match scenario.unit {
            Unit::Megabytes => number(&report, "bytes")? / 1e6,
            _ => number(&report, "visits")?,
        };
        Ok(LoadResult { completed, seconds: number(&report, "seconds")?, latency: None })
    }

    fn browser_command(&self, subcommand: &str, scenario: &Scenario, peer: &Peer) -> Command {
        let mut command = Command::new(&self.clients);
        command.args([subcommand, "--path", scenario.path(), "--ca"]).arg(peer.ca());
        command.arg(format!("--connect={}", peer.address()));
        command.args(["--host", scenario.site.host()]);
        let (protocol, at_once) = match scenario.driver {
            Driver::Visits { protocol, hybrid, at_once, interval_ms, .. } => {
                command.arg(format!("--interval-ms={interval_ms}"));
                command.args(hybrid.then_some("--hybrid"));
                (protocol, at_once)
            }
            Driver::Events { protocol, connections } => (protocol, connections),
            _ => (Protocol::Http1, scenario.connections()),
        };
        command.arg(format!("--protocol={protocol:?}").to_lowercase());
        command.arg(format!("--at-once={at_once}"));
        let priority = (protocol != Protocol::Http1).then_some(PRIORITY_HEADER);
        command.args(REQUEST_HEADERS.into_iter().chain(priority).map(|it| format!("-H{it}")));
        command
    }

    /// Starts wrk or h2load. [`requests`] reads their report.
    pub(crate) fn start_requests(
        &self,
        scenario: &Scenario,
        peer: &Peer,
        seconds: u64,
    ) -> Result<Load, Error> {
        self.start(self.requests_command(scenario, peer, seconds)?)
    }

    /// Returns the p99 of handshakes or requests that are offered at a fixed rate.
    pub(crate) fn p99_ms_at_rate(
        &self,
        scenario: &Scenario,
        peer: &mut Peer,
        rate: f64,
        seconds: u16,
    ) -> Result<f64, Error> {
        let missing = || Error::LoadReport("the latencies are missing".to_owned());
        if scenario.unit == Unit::Handshakes {
            let result = self.start_at_rate(scenario, peer, rate, seconds)?.finish(peer)?;
            return Ok(result.latency.ok_or_else(missing)?.p99_ms);
        }
        let log = tempfile::NamedTempFile::new_in(&self.scratch)?;
        let connections = scenario.connections();
        let mut command = h2load_command(scenario, peer, &self.scratch)?;
        command.args([
            "--warm-up-time=300ms",
            &format!("-D{seconds}"),
            &format!("-c{connections}"),
        ]);
        command.arg(format!("--rps={}", rate / f64::from(connections)));
        command.arg("--log-file").arg(log.path());
        h2load_result(peer, &self.output(command)?, seconds.into())?;
        let text = std::fs::read_to_string(&log).map_err(Error::file(log.path()))?;
        let mut micros: Vec<u32> =
            text.lines().filter_map(|line| line.split('\t').nth(2)?.parse().ok()).collect();
        micros.sort_unstable();
        Ok(f64::from(*micros.get(micros.len() * 99 / 100).ok_or_else(missing)?) / 1e3)
    }

    /// Starts an open-loop load: handshakes begin at a fixed rate, regardless of the responses.
    pub(crate) fn start_at_rate(
        &self,
        scenario: &Scenario,
        peer: &mut Peer,
        rate: f64,
        seconds: u16,
    ) -> Result<Load, Error> {
        let mut command = self.loadtest(scenario, peer, seconds)?;
        command.args(["--rate", &format!("{rate:.0}"), "--concurrency", MAX_OPEN_LOOP_CONCURRENCY]);
        self.start(command)
    }

    /// Starts full handshakes with TLS 1.3 and X25519. `options` are those of hsm-loadtest.
    pub(crate) fn offer(&self, peer: &Peer, site: Site, options: &str) -> Result<Load, Error> {
        self.offer_with_groups(peer, site, "x25519", options)
    }

    /// Like [`Self::offer`], with these key exchange groups.
    pub(crate) fn offer_with_groups(
        &self,
        peer: &Peer,
        site: Site,
        group: &'static str,
        options: &str,
    ) -> Result<Load, Error> {
        let driver = Driver::Handshakes { tls: "1.3", group, resume: false };
        let scenario = Scenario { site, driver, ..HANDSHAKES[0] };
        let mut command = self.loadtest_without_limit(&scenario, peer)?;
        command.args(options.split(' '));
        self.start(command)
    }

    fn start(&self, mut command: Command) -> Result<Load, Error> {
        let program = command.get_program().to_string_lossy().into_owned();
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let child = self.cores.pinned_to_client_core(|| {
            command.spawn().map_err(|source| Error::Start { program, source })
        })?;
        Ok(Load { child: Some(child) })
    }

    /// Offers handshakes at a fixed rate, and waits for the last one. Returns the result of those
    /// that succeeded, and the number of the others.
    pub(crate) fn overload(
        &self,
        scenario: &Scenario,
        peer: &mut Peer,
        rate: f64,
        seconds: u16,
    ) -> Result<(LoadResult, f64), Error> {
        let mut command = self.loadtest(scenario, peer, seconds)?;
        command.args(["--rate", &format!("{rate:.0}"), "--concurrency", MAX_OVERLOAD_CONCURRENCY]);
        let report = parse_report(&self.output(command)?)?;
        peer.check()?;
        Ok((completed_handshakes(&report)?, number(&report, "failed")?))
    }

    fn run_load(
        &self,
        scenario: &Scenario,
        peer: &mut Peer,
        seconds: u16,
    ) -> Result<LoadResult, Error> {
        peer.check()?;
        match scenario.driver {
            Driver::Handshakes { .. } | Driver::Connections => {
                let mut command = self.loadtest(scenario, peer, seconds)?;
                command.args(["--concurrency", &self.concurrency.to_string()]);
                let report = self.output(command)?;
                let result = handshakes(peer, &report)?;
                if let Driver::Handshakes { group, .. } = scenario.driver {
                    check_group(peer, &parse_report(&report)?, group)?;
                }
                Ok(result)
            }
            Driver::Wrk { .. }
            | Driver::PlainWrk { .. }
            | Driver::H2load { .. }
            | Driver::Browser { .. } => {
                let text = self.output(self.requests_command(scenario, peer, seconds.into())?)?;
                requests(scenario, peer, &text, seconds.into())
            }
            Driver::Visits { .. } => self.visit(scenario, peer, &format!("--seconds={seconds}")),
            Driver::Events { .. } => {
                Ok(self.receive_events(scenario, peer, events_in(scenario, seconds), || Ok(()))?.0)
            }
            Driver::Http3 { connections, streams, rounds } => {
                let mut command = Command::new(&self.clients);
                command.arg("http3").arg("--ca").arg(peer.ca()).args([
                    format!("--connect={}", peer.address()),
                    format!("--seconds={seconds}"),
                    format!("--connections={connections}"),
                    format!("--streams={streams}"),
                    format!("--rounds={rounds}"),
                ]);
                let text = self.output(command)?;
                let report = serde_json::from_str(&text).map_err(|_| Error::LoadReport(text))?;
                reject_failures(peer, number(&report, "failed")?, &report["failure"].to_string())?;
                let completed = number(&report, "requests")?;
                Ok(LoadResult { completed, seconds: f64::from(seconds), latency: None })
            }
        }
    }

    /// Returns the hsm-loadtest command. All servers get the same TLS version and key exchange
    /// group.
    fn loadtest(&self, scenario: &Scenario, peer: &Peer, seconds: u16) -> Result<Command, Error> {
        let mut command = self.loadtest_without_limit(scenario, peer)?;
        command.args(["--duration", &format!("{seconds}s")]);
        Ok(command)
    }

    fn loadtest_without_limit(&self, scenario: &Scenario, peer: &Peer) -> Result<Command, Error> {
        let (tls, group, option) = match scenario.driver {
            Driver::Handshakes { tls, group, resume } => (tls, group, resume.then_some("--resume")),
            Driver::Connections => ("1.3", "x25519", Some("--request")),
            _ => return Err(Error::LoadReport(format!("{} has no handshakes", scenario.name))),
        };
        let mut command = Command::new(&self.loadtest);
        command
            .args(["handshakes", "--json", "-", "--tls", tls])
            .args(["--connect", &peer.address().to_string(), "--server-name", scenario.site.host()])
            .args(["--verify-one-in", &VERIFY_ONE_IN.to_string()])
            .arg("--ca")
            .arg(peer.ca());
        // A client that computed X25519 would be slower than the fastest server.
        match group {
            "x25519" => command.arg("--insecure-key-share"),
            HYBRID_GROUP => command.args(["--insecure-key-share", "--key-exchange", group]),
            _ => command.args(["--key-exchange", group]),
        };
        command.args(option);
        Ok(command)
    }

    fn requests_command(
        &self,
        scenario: &Scenario,
        peer: &Peer,
        seconds: u64,
    ) -> Result<Command, Error> {
        let connections = format!("-c{}", scenario.connections());
        if scenario.http2_streams().is_some() {
            let mut command = h2load_command(scenario, peer, &self.scratch)?;
            command.args([connections, format!("-D{seconds}")]);
            return Ok(command);
        }
        let mut command = Command::new(find("wrk").ok_or(Error::MissingTool("wrk"))?);
        command.args(["-t1", &connections, &format!("-d{seconds}s"), "--timeout", "30s", "-s"]);
        command.arg(&self.wrk_script).args(request_arguments(scenario, peer));
        command.env("OPENSSL_CONF", &self.wrk_config);
        let post_share = match scenario.driver {
            Driver::Browser { requests: Requests::Post, .. } => "1",
            Driver::Browser { requests: Requests::Mixed, .. } => "0.2",
            _ => return Ok(command),
        };
        command.args([post_share, POST_PATH, POST_TYPE, &POST_LEN.to_string()]);
        Ok(command)
    }

    fn output(&self, mut command: Command) -> Result<String, Error> {
        command.stdin(Stdio::null()).stderr(Stdio::null());
        let program = command.get_program().to_string_lossy().into_owned();
        let output = self.cores.pinned_to_client_core(|| {
            command.output().map_err(|source| Error::Start { program: program.clone(), source })
        })?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if text.trim().is_empty() {
            return Err(Error::LoadReport(format!(
                "{program} printed nothing; it exited with {}",
                output.status
            )));
        }
        Ok(text)
    }
}

/// A load that is running. Dropping it stops the load.
pub(crate) struct Load {
    child: Option<Child>,
}

impl Load {
    pub(crate) fn signal(&self, signal: Signal) -> Result<(), Error> {
        let Some(child) = &self.child else { return Ok(()) };
        Ok(kill_process(Pid::from_child(child), signal).map_err(std::io::Error::from)?)
    }

    /// Returns the CPU time of the client's running threads.
    pub(crate) fn cpu_time(&self) -> Result<Duration, Error> {
        self.child.as_ref().map_or(Ok(Duration::ZERO), |child| cpu_time(Pid::from_child(child)))
    }

    /// Parses the [`Self::output`] of hsm-loadtest.
    pub(crate) fn report(self) -> Result<HandshakeReport, Error> {
        serde_json::from_str(&self.output()?).map_err(|error| Error::LoadReport(error.to_string()))
    }

    /// Waits until the load has finished.
    pub(crate) fn finish(self, peer: &Peer) -> Result<LoadResult, Error> {
        handshakes(peer, &self.output()?)
    }

    /// Waits until the load has finished, and returns its report even if handshakes have failed.
    pub(crate) fn output(mut self) -> Result<String, Error> {
        let child = self
            .child
            .take()
            .ok_or_else(|| Error::LoadReport("the load has already finished".to_owned()))?;
        Ok(String::from_utf8_lossy(&child.wait_with_output()?.stdout).into_owned())
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn events_in(scenario: &Scenario, seconds: u16) -> u32 {
    u32::from(scenario.connections()) * u32::from(seconds) * EVENTS_PER_SECOND
}

/// Reads the report of hsm-loadtest.
fn handshakes(peer: &Peer, text: &str) -> Result<LoadResult, Error> {
    let report = parse_report(text)?;
    reject_failures(peer, number(&report, "failed")?, &report["failures"].to_string())?;
    completed_handshakes(&report)
}

/// Rejects a round with another key exchange group than the scenario's.
fn check_group(peer: &Peer, report: &Value, expected: &'static str) -> Result<(), Error> {
    let negotiated = report["negotiated"][2].as_str().unwrap_or("no group");
    if negotiated.eq_ignore_ascii_case(expected) {
        return Ok(());
    }
    Err(Error::WrongGroup { name: peer.name(), negotiated: negotiated.to_owned(), expected })
}

fn parse_report(text: &str) -> Result<Value, Error> {
    serde_json::from_str(text).map_err(|error| Error::LoadReport(error.to_string()))
}

fn completed_handshakes(report: &Value) -> Result<LoadResult, Error> {
    let latency = &report["latency_ms"];
    Ok(LoadResult {
        completed: number(report, "handshakes")?,
        seconds: number(report, "seconds")?,
        latency: Some(Latency {
            p50_ms: number(latency, "p50")?,
            p90_ms: number(latency, "p90")?,
            p99_ms: number(latency, "p99")?,
            p999_ms: number(latency, "p999")?,
        }),
    })
}

/// Returns the headers and the URL, as arguments of wrk, h2load and curl.
pub(super) fn request_arguments(scenario: &Scenario, peer: &Peer) -> Vec<String> {
    let scheme = if scenario.is_plain() { "http" } else { "https" };
    let port = peer.address().port();
    let url = format!("{scheme}://{}:{port}{}", scenario.site.host(), scenario.path());
    let priority = scenario.http2_streams().map(|_| PRIORITY_HEADER);
    let headers = REQUEST_HEADERS.into_iter().chain(priority).filter(|_| scenario.is_browser());
    headers.map(|header| format!("-H{header}")).chain([url]).collect()
}

/// Returns an h2load command for one connection. h2load can't mix GETs and POSTs.
pub(super) fn h2load_command(
    scenario: &Scenario,
    peer: &Peer,
    scratch: &Path,
) -> Result<Command, Error> {
    let mut command = Command::new(find("h2load").ok_or(Error::MissingTool("nghttp2-client"))?);
    match scenario.http2_streams() {
        Some(streams) => command.arg(format!("-m{streams}")),
        None => command.arg("--h1"),
    };
    if matches!(scenario.driver, Driver::Browser { requests: Requests::Post, .. }) {
        let body = scratch.join("post");
        std::fs::write(&body, [b'x'; POST_LEN]).map_err(Error::file(&body))?;
        command.arg(format!("-HContent-Type: {POST_TYPE}")).arg("-d").arg(body);
    }
    command.args(request_arguments(scenario, peer));
    Ok(command)
}

/// Reads the report of wrk or h2load. Fails if a request has failed.
pub(super) fn requests(
    scenario: &Scenario,
    peer: &Peer,
    text: &str,
    seconds: f64,
) -> Result<LoadResult, Error> {
    if scenario.http2_streams().is_some() {
        return h2load_result(peer, text, seconds);
    }
    let line = text.lines().find(|line| line.starts_with('{')).unwrap_or_default();
    let report: Value = serde_json::from_str(line)
        .map_err(|error| Error::LoadReport(format!("{error}: {text}")))?;
    reject_failures(peer, number(&report, "failed")?, text)?;
    Ok(LoadResult {
        completed: match scenario.unit {
            Unit::Megabytes => number(&report, "bytes")? / 1e6,
            _ => number(&report, "requests")?,
        },
        seconds: number(&report, "seconds")?,
        latency: Some(Latency {
            p50_ms: number(&report, "p50")?,
            p90_ms: number(&report, "p90")?,
            p99_ms: number(&report, "p99")?,
            p999_ms: number(&report, "p999")?,
        }),
    })
}

fn h2load_result(peer: &Peer, text: &str, seconds: f64) -> Result<LoadResult, Error> {
    let report = h2load(text).ok_or_else(|| Error::LoadReport(text.to_owned()))?;
    reject_failures(peer, report.failed, "h2load gives no details")?;
    Ok(LoadResult { completed: report.succeeded, seconds, latency: None })
}

fn number(value: &Value, name: &str) -> Result<f64, Error> {
    value[name].as_f64().ok_or_else(|| Error::LoadReport(format!("{name} is missing")))
}

/// Rejects a round in which anything failed.
fn reject_failures(peer: &Peer, failed: f64, reasons: &str) -> Result<(), Error> {
    if failed > 0.0 {
        let name = peer.name().to_owned();
        let reasons = reasons.to_owned();
        return Err(Error::FailedRound { name, failed, reasons });
    }
    Ok(())
}

struct H2load {
    succeeded: f64,
    failed: f64,
}

/// `requests: 1000 total, 1000 started, 1000 done, 1000 succeeded, 0 failed, 0 errored, 0 timeout`
fn h2load(text: &str) -> Option<H2load> {
    let line = text.lines().find_map(|line| line.strip_prefix("requests: "))?;
    let count = |label: &str| {
        line.split(", ").find_map(|part| part.strip_suffix(label)?.trim().parse::<f64>().ok())
    };
    Some(H2load {
        succeeded: count("succeeded")?,
        failed: count("failed")? + count("errored")? + count("timeout")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn h2load_output_is_parsed() {
        let text = "finished in 5.00s, 1 req/s\nrequests: 12 total, 12 started, 11 done, 10 \
                    succeeded, 1 failed, 0 errored, 1 timeout\nstatus codes: 10 2xx\n";
        let report = h2load(text).unwrap();
        assert_eq!((report.succeeded, report.failed), (10.0, 2.0));
        assert!(h2load("nothing").is_none());
    }
}
