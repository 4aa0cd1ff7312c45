//! Measures the tail latency of handshakes: compared with nginx at the same rate, and at 70 % of
//! the maximum rate while engines are frozen, killed or overloaded.

use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Signal, kill_process};
use serde::Serialize;

use super::client::{Client, LoadResult};
use super::interval::Interval;
use super::peers::{Cluster, Kind, Peer, Settings};
use super::results::{median, round};
use super::scenario::{HANDSHAKES, Scenario};
use xtask::error::Error;
use xtask::process::Server;

/// Fraction of the proxy's maximum rate at which faults are injected.
const FAULT_LOAD_FRACTION: f64 = 0.7;

/// Fraction of nginx's highest rate at which both are compared.
const NGINX_LOAD_FRACTION: f64 = 0.6;

/// Duration of each load, in seconds. A fault begins after three seconds, and a freeze lasts five.
const SECONDS: u16 = 10;
const FAULT_DELAY: Duration = Duration::from_secs(3);
const FREEZE_DURATION: Duration = Duration::from_secs(5);

/// The other user, whose signatures overload an engine.
const FLOOD_USER: &str = "flood";
const FLOOD_KEY: &str = "rsa4096";
const FLOOD_IN_FLIGHT: &str = "64";

/// Latencies in milliseconds, for each round.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Tail {
    rounds: Vec<Round>,
}

#[derive(Debug, Serialize)]
struct Round {
    ours_per_second: f64,
    nginx_per_second: f64,
    ours_p99_ms: f64,
    ours_at_nginx_rate_p99_ms: f64,
    nginx_p99_ms: f64,
    ours_p999_ms: f64,
    frozen_p999_ms: f64,
    killed_p999_ms: f64,
    flooded_p99_ms: f64,
}

/// The ratio of two latencies of the same round, and its goal.
pub(crate) struct TailRatio {
    pub(crate) description: &'static str,
    pub(crate) goal: f64,
    pub(crate) median: f64,
    pub(crate) interval: Interval,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl Tail {
    /// Measures with the servers that are running.
    pub(crate) fn measure(
        settings: &Settings<'_>,
        client: &Client<'_>,
        peers: &mut [Peer],
        rounds: u16,
        seconds: u16,
    ) -> Result<Self, Error> {
        let scenario = &HANDSHAKES[0];
        let cluster = Cluster::from_settings(settings);
        cluster.add_user(FLOOD_USER)?;
        cluster.as_user(
            FLOOD_USER,
            &[
                "key",
                "generate-asymmetric-pair",
                "rsa",
                "--modulus-size-bits",
                "4096",
                "--label",
                FLOOD_KEY,
                "--usage",
                "tls-server",
            ],
        )?;
        let mut tail = Self::default();
        for number in 1..=rounds {
            let saturation = |peers: &mut [Peer], kind| {
                Ok::<_, Error>(
                    client.measure(scenario, find_peer(peers, kind)?, seconds)?.per_second,
                )
            };
            let ours = saturation(peers, Kind::Ours)?;
            let nginx = saturation(peers, Kind::Nginx)?;
            let mut run_at_fixed_rate = |kind| {
                let peer = find_peer(peers, kind)?;
                client
                    .start_at_rate(scenario, peer, nginx * NGINX_LOAD_FRACTION, SECONDS)?
                    .finish(peer)
            };
            let nginx_result = run_at_fixed_rate(Kind::Nginx)?;
            let our_result = run_at_fixed_rate(Kind::Ours)?;
            let mut run_with_fault = |fault: &dyn Fn() -> Result<(), Error>| {
                load_with_fault(
                    client,
                    scenario,
                    find_peer(peers, Kind::Ours)?,
                    ours * FAULT_LOAD_FRACTION,
                    fault,
                )
            };
            let baseline = run_with_fault(&|| Ok(()))?;
            let frozen = run_with_fault(&|| freeze(&cluster))?;
            let killed = run_with_fault(&|| {
                Ok(kill_process(cluster.replica(0)?, Signal::KILL).map_err(std::io::Error::from)?)
            })?;
            let flood = flood(settings, &cluster)?;
            let flooded = run_with_fault(&|| Ok(()))?;
            drop(flood);
            let quantile_ms = |result: &LoadResult, select: fn(&super::results::Latency) -> f64| {
                result.latency.as_ref().map_or(0.0, select)
            };
            let result = Round {
                ours_per_second: ours,
                nginx_per_second: nginx,
                ours_p99_ms: quantile_ms(&baseline, |latency| latency.p99_ms),
                ours_at_nginx_rate_p99_ms: quantile_ms(&our_result, |latency| latency.p99_ms),
                nginx_p99_ms: quantile_ms(&nginx_result, |latency| latency.p99_ms),
                ours_p999_ms: quantile_ms(&baseline, |latency| latency.p999_ms),
                frozen_p999_ms: quantile_ms(&frozen, |latency| latency.p999_ms),
                killed_p999_ms: quantile_ms(&killed, |latency| latency.p999_ms),
                flooded_p99_ms: quantile_ms(&flooded, |latency| latency.p99_ms),
            };
            println!(
                "round {number}  p99 {:.2} ms (nginx {:.2}), p99.9 {:.2} ms; frozen {:.2}, killed \
                 {:.2}; flooded p99 {:.2}",
                result.ours_at_nginx_rate_p99_ms,
                result.nginx_p99_ms,
                result.ours_p999_ms,
                result.frozen_p999_ms,
                result.killed_p999_ms,
                result.flooded_p99_ms
            );
            tail.rounds.push(result);
        }
        Ok(tail)
    }

    pub(crate) fn ratios(&self) -> Vec<TailRatio> {
        let ratio = |description, goal, select: fn(&Round) -> f64| {
            let per_round: Vec<f64> =
                self.rounds.iter().map(select).filter(|ratio| ratio.is_finite()).collect();
            let min = per_round.iter().copied().fold(f64::INFINITY, f64::min);
            let max = per_round.iter().copied().fold(0.0, f64::max);
            TailRatio {
                description,
                goal,
                interval: Interval::of_median(per_round.clone()),
                median: round(median(per_round), 3),
                min: round(min, 3),
                max: round(max, 3),
            }
        };
        vec![
            ratio("p99 at 60 % of nginx's highest rate, of nginx's", 1.0, |round| {
                round.ours_at_nginx_rate_p99_ms / round.nginx_p99_ms
            }),
            ratio(
                "p99.9 with one of two engines frozen for 5 s, of the undisturbed",
                2.0,
                |round| round.frozen_p999_ms / round.ours_p999_ms,
            ),
            ratio("p99.9 with one of two engines killed, of the undisturbed", 2.0, |round| {
                round.killed_p999_ms / round.ours_p999_ms
            }),
            ratio(
                "p99 while another user floods an engine with RSA-4096, of the undisturbed",
                3.0,
                |round| round.flooded_p99_ms / round.ours_p99_ms,
            ),
        ]
    }

    /// Formats a table for the terminal.
    pub(crate) fn table(&self) -> String {
        let line = |ratio: TailRatio| {
            let TailRatio { description, goal, median, interval, .. } = ratio;
            let verdict = if median <= goal { "is met" } else { "is NOT met" };
            format!(
                "{median:.2} {description} ({interval}): the goal of at most {goal:.2} {verdict}\n"
            )
        };
        self.ratios().into_iter().map(line).collect()
    }
}

pub(super) fn find_peer(peers: &mut [Peer], kind: Kind) -> Result<&mut Peer, Error> {
    peers.iter_mut().find(|peer| peer.kind() == kind).ok_or(Error::MissingTool("nginx"))
}

/// Runs a load, and injects the fault after [`FAULT_DELAY`].
fn load_with_fault(
    client: &Client<'_>,
    scenario: &Scenario,
    peer: &mut Peer,
    rate: f64,
    fault: &dyn Fn() -> Result<(), Error>,
) -> Result<LoadResult, Error> {
    let load = client.start_at_rate(scenario, peer, rate, SECONDS)?;
    std::thread::sleep(FAULT_DELAY);
    let injected = fault();
    let result = load.finish(peer)?;
    injected.map(|()| result)
}

/// Stops engine 0 for [`FREEZE_DURATION`].
fn freeze(cluster: &Cluster) -> Result<(), Error> {
    let engine = cluster.replica(0)?;
    kill_process(engine, Signal::STOP).map_err(std::io::Error::from)?;
    std::thread::sleep(FREEZE_DURATION);
    kill_process(engine, Signal::CONT).map_err(std::io::Error::from)?;
    Ok(())
}

/// Keeps RSA-4096 signatures in flight at engine 0 until dropped.
fn flood(settings: &Settings<'_>, cluster: &Cluster) -> Result<Server, Error> {
    let mut command = Command::new(settings.programs.join("hsm-bench-signatures"));
    command.args([
        "load",
        "--algorithm",
        "rsa4096",
        "--in-flight",
        FLOOD_IN_FLIGHT,
        "--user",
        FLOOD_USER,
    ]);
    command.arg("--seconds").arg("600").arg("--socket").arg(cluster.socket(0));
    command.arg("--token").arg(settings.scratch.join("flood-token")).stdin(Stdio::null());
    settings
        .cores
        .pinned_to_client_core(|| Server::start(command, &settings.scratch.join("flood.log")))
}
