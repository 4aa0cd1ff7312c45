//! Encryptions and decryptions per CPU-second, of the gateway with two engines and of OpenBao.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use rustix::process::Pid;
use serde::{Deserialize, Serialize};

use super::openbao::OpenBao;
use super::{Settings, report};
use crate::bench::cores::cpu_time;
use crate::bench::interval::Interval;
use crate::bench::results::median;
use xtask::error::Error;

/// The engines write audit records after replying. This wait includes that work in the CPU time.
const AUDIT_FLUSH_TIME: Duration = Duration::from_millis(200);

/// The throughput of one server for one operation.
#[derive(Serialize)]
pub(super) struct Throughput {
    server: &'static str,
    operation: &'static str,
    /// One for each round.
    per_cpu_second: Vec<f64>,
}

impl Throughput {
    /// Compares within each round, where both servers ran under the same conditions.
    fn ratios_to(&self, other: &Self) -> Vec<f64> {
        self.per_cpu_second.iter().zip(&other.per_cpu_second).map(|(a, b)| a / b).collect()
    }
}

pub(super) fn measure(
    settings: &Settings<'_>,
    bao: &Path,
    operations: &[&'static str],
) -> Result<Vec<Throughput>, Error> {
    if operations.is_empty() {
        return Ok(Vec::new());
    }
    let (mut stack, _) = settings.start("throughput", 2)?;
    let [token, access_key] = ["transit", "kms"].map(|api| stack.cluster.access_key(api));
    let token = token?;
    let access_key = access_key?;
    let unaudited = OpenBao::start(settings, bao, false)?;
    let audited = OpenBao::start(settings, bao, true)?;
    let peers = {
        // The proxy is idle, but the engines are its descendants.
        let address = stack.address;
        let roots = [stack.gateway.pid(), stack.proxy.pid()];
        let ours =
            |name, api, access_key| Peer { name, api, address, access_key, roots: roots.into() };
        [
            ours("hsm-kms, Transit, audited", "transit", &*token),
            ours("hsm-kms, KMS, audited", "kms", &*access_key),
            Peer::openbao("OpenBao, no audit device", &unaudited),
            Peer::openbao("OpenBao, file audit device", &audited),
        ]
    };
    let results = operations.iter().map(|&operation| {
        peers.each_ref().map(|peer| Throughput {
            server: peer.name,
            operation,
            per_cpu_second: vec![],
        })
    });
    let mut results: Vec<_> = results.collect();
    for round in 1..=settings.bench.rounds {
        for (series, peer) in
            results.iter_mut().flat_map(|per_server| per_server.iter_mut().zip(&peers))
        {
            let Throughput { server, operation, per_cpu_second } = series;
            let rate = peer.per_cpu_second(settings, operation)?;
            println!("round {round}  {operation}  {server:<28} {rate:>8.0} per CPU-second");
            per_cpu_second.push(rate);
        }
    }
    stack.check()?;
    println!(
        "\n32 bytes a request, plain HTTP/1.1, medians of the rounds\n\n\
         | operation | server | per CPU-second | to OpenBao (goal 4) | to OpenBao with audit |\n\
         |---|---|---|---|---|"
    );
    for per_server @ [.., unaudited, audited] in &results {
        for series @ Throughput { server, operation, per_cpu_second } in per_server {
            let rate = median(per_cpu_second.clone());
            let [unaudited, audited] = [unaudited, audited].map(|other| {
                let ratios = series.ratios_to(other);
                let interval = Interval::of_median(ratios.clone());
                format!("{:.2} ({interval})", median(ratios))
            });
            println!("| {operation} | {server} | {rate:.0} | {unaudited} | {audited} |");
        }
    }
    Ok(results.into_iter().flatten().collect())
}

struct Peer<'a> {
    name: &'static str,
    api: &'static str,
    address: SocketAddr,
    access_key: &'a Path,
    /// The server's top-level processes. Their descendants' CPU time is counted too.
    roots: Vec<Pid>,
}

impl<'a> Peer<'a> {
    fn openbao(name: &'static str, OpenBao { server, address, access_key }: &'a OpenBao) -> Self {
        Self { name, api: "transit", address: *address, access_key, roots: vec![server.pid()] }
    }

    fn per_cpu_second(&self, settings: &Settings<'_>, operation: &str) -> Result<f64, Error> {
        let mut client = settings.client(self.api, self.address, self.access_key);
        client.arg(format!("--connections={}", settings.bench.concurrency_or_default()));
        client.args(["--only", operation]);
        let mut client = settings.start_client(client)?;
        let total_cpu_time =
            || self.roots.iter().copied().map(cpu_time).sum::<Result<Duration, _>>();
        let before = total_cpu_time()?;
        client.send_line("begin")?;
        let Report { requests, failed, reasons } = report(&mut client)?;
        if failed > 0.0 {
            let name = self.name.to_owned();
            let reasons = format!("{reasons:?}");
            return Err(Error::FailedRound { name, failed, reasons });
        }
        std::thread::sleep(AUDIT_FLUSH_TIME);
        let elapsed_cpu = total_cpu_time()?.saturating_sub(before);
        client.send_line("verify")?;
        client.read_line()?;
        Ok(requests / elapsed_cpu.as_secs_f64())
    }
}

#[derive(Deserialize)]
struct Report {
    requests: f64,
    failed: f64,
    reasons: BTreeMap<String, u64>,
}
