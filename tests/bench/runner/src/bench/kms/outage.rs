//! XKS at a fixed rate, while two of three engines fail.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::thread::sleep;
use std::time::Duration;

use hsm_hosts::engines::EngineDirectory;
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};

use super::{Settings, report};
use crate::bench::cores::cpu_time;
use xtask::error::Error;

const ENGINES: u16 = 3;

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Round {
    #[serde(skip_deserializing)]
    with_faults: bool,
    requests: u64,
    failed: u64,
    reasons: BTreeMap<String, u64>,
    p50_ms: f64,
    p999_ms: f64,
    #[serde(rename = "most-ms")]
    max_ms: f64,
}

/// The first round has no faults, and shows the machine's baseline latency.
pub(super) fn measure(settings: &Settings<'_>) -> Result<Vec<Round>, Error> {
    let rounds = (0..=settings.bench.rounds).map(|number| round(settings, number));
    let rounds = rounds.collect::<Result<Vec<_>, _>>()?;
    let rate = settings.bench.rate;
    println!(
        "\nXKS through hsm-proxy, {rate} requests a second, {ENGINES} engines\n\n\
         | engines | requests | errors | median | p99.9 (goal 100 ms) | longest (goal 250 ms) |\n\
         |---|---|---|---|---|---|"
    );
    for Round { with_faults, requests, failed, p50_ms, p999_ms, max_ms, .. } in &rounds {
        let engines = if *with_faults { "one frozen, one killed" } else { "all healthy" };
        let times = format!("{p50_ms:.1} ms | {p999_ms:.1} ms | {max_ms:.1} ms");
        println!("| {engines} | {requests} | {failed} | {times} |");
    }
    for (reason, count) in rounds.iter().flat_map(|round| &round.reasons) {
        println!("{count} times: {reason}");
    }
    Ok(rounds)
}

/// Each round has a new cluster, so that it begins with all engines in use.
fn round(settings: &Settings<'_>, number: u16) -> Result<Round, Error> {
    let (mut stack, proxy) = settings.start(&format!("outage-{number}"), ENGINES)?;
    stack.cluster.as_kmsuser("key generate-symmetric aes --usage encrypt --label dev")?;
    let mut client = settings.client("xks", proxy, &stack.cluster.access_key("xks")?);
    // Enough connections for 250 ms of requests. With fewer, requests could queue in the client
    // even if the server meets its goal of 250 ms.
    let rate = settings.bench.rate;
    let connections = settings.bench.rate / 4;
    client.args([format!("--per-second={rate}"), format!("--connections={connections}")]);
    client.arg("--ca").arg(stack.cluster.path("ca.pem"));
    let mut client = settings.start_client(client)?;
    let directory = EngineDirectory::new(&stack.cluster.path(""));
    let mut engines =
        (0..ENGINES).map(|index| directory.replica(index).pid()).collect::<Result<_, _>>()?;

    client.send_line("begin")?;
    let mut frozen = None;
    if number > 0 {
        let third_of_round = Duration::from_secs(settings.bench.seconds.into()) / 3;
        frozen = Some(FreezeGuard::new(take_busiest(&mut engines, third_of_round)?)?);
        // Kill it before the supervisor replaces the frozen one, so that only one engine is left.
        let second = take_busiest(&mut engines, Duration::from_millis(200))?;
        kill_process(second, Signal::KILL).map_err(io::Error::from)?;
    }
    let round = Round { with_faults: frozen.is_some(), ..report(&mut client)? };
    stack.check()?;
    Ok(round)
}

/// Removes and returns the engine that uses the most CPU during `time`. Losing an idle engine would
/// show nothing.
fn take_busiest(engines: &mut Vec<Pid>, time: Duration) -> Result<Pid, Error> {
    let cpu_times = || engines.iter().copied().map(cpu_time).collect::<Result<Vec<_>, _>>();
    let before = cpu_times()?;
    sleep(time);
    let after = cpu_times()?;
    let busiest =
        (0..engines.len()).max_by_key(|index| after[*index].saturating_sub(before[*index]));
    Ok(engines.remove(busiest.unwrap_or_default()))
}

/// A process that is stopped until this is dropped.
struct FreezeGuard(OwnedFd);

impl FreezeGuard {
    fn new(process: Pid) -> io::Result<Self> {
        let process = pidfd_open(process, PidfdFlags::empty())?;
        pidfd_send_signal(&process, Signal::STOP)?;
        Ok(Self(process))
    }
}

impl Drop for FreezeGuard {
    fn drop(&mut self) {
        let _ = pidfd_send_signal(&self.0, Signal::CONT);
    }
}
