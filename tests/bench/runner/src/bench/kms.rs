//! `cargo xtask bench kms`: compares the throughput of hsm-kms per CPU-second with OpenBao's, and
//! measures XKS latency while engines fail.
//!
//! All servers are on one core and the client on another. Stores and logs are in the system's
//! temporary directory.

mod openbao;
mod outage;
mod throughput;

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use hsm_hosts::address;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::cores::{Cores, check_cpu_time_accounting, version_of};
use super::results::{now, write_json};
use super::{Bench, machine, select};
use xtask::cargo::Workspace;
use xtask::error::Error;
use xtask::kms_stack::{KmsStack, SOCKET};
use xtask::process::HelperProgram;
use xtask::tools::pypi;

/// The scenario of [`outage`]. The others are the operations of [`throughput`].
const XKS: &str = "xks";

pub(super) fn run(
    bench: &Bench,
    programs: &Path,
    workspace: &Workspace,
    cores: &Cores,
) -> Result<(), Error> {
    let scenarios = ["encrypt", "decrypt", XKS].map(|name| (name, name));
    let mut operations = select(scenarios.into(), &bench.scenario)?;
    let has_xks = operations.contains(&XKS);
    operations.retain(|name| *name != XKS);
    check_cpu_time_accounting()?;
    let bao = pypi::kms::programs(workspace.target())?.join("bao");
    let scratch = tempfile::Builder::new().prefix("hsm-bench-").tempdir()?;
    let settings = Settings { bench, programs, cores, scratch: scratch.path() };
    let timestamp = now();
    let version = version_of(&bao, "version");
    println!("comparing with {version}");
    let throughput = throughput::measure(&settings, &bao, &operations)?;
    let outage = if has_xks { outage::measure(&settings)? } else { Vec::new() };
    let results = json!({
        "when": timestamp,
        "machine": machine::describe(workspace.root()),
        "openbao": version,
        "seconds": bench.seconds,
        "concurrency": bench.concurrency_or_default(),
        "xks-rate": bench.rate,
        "throughput": throughput,
        "outage": outage,
    });
    let name = format!("kms-{}", timestamp.replace([':', '-'], ""));
    write_json(&bench.report_directory(workspace.root()), &name, &results)
}

struct Settings<'a> {
    bench: &'a Bench,
    programs: &'a Path,
    cores: &'a Cores,
    scratch: &'a Path,
}

impl Settings<'_> {
    /// Starts engines, a gateway, and a proxy in front of it. Also returns the proxy's address.
    fn start(&self, name: &str, engines: u16) -> Result<(KmsStack, SocketAddr), Error> {
        let state = self.scratch.join(name);
        let proxy = address::reserve()?;
        let options = [
            format!("--replicas={engines}"),
            format!("--listen={proxy}"),
            format!("--to=unix:{}", state.join(SOCKET).display()),
        ];
        let any_port = SocketAddr::new(proxy.ip(), 0);
        let start = || KmsStack::start(self.programs, &state, &options, any_port);
        Ok((self.cores.pinned_to_server_core(start)?, proxy))
    }

    fn client(&self, api: &str, address: SocketAddr, access_key: &Path) -> Command {
        let mut client = Command::new(self.programs.join("hsm-bench-clients"));
        client.args(["kms", "--api", api, "--key", "dev", "--access-key"]).arg(access_key);
        client.arg(format!("--connect={address}"));
        client.arg(format!("--seconds={}", self.bench.seconds));
        client
    }

    /// Starts a client and waits until its connections are warm. The load begins when the client
    /// receives a line.
    fn start_client(&self, client: Command) -> Result<HelperProgram, Error> {
        let mut client = self.cores.pinned_to_client_core(|| HelperProgram::start(client))?;
        client.read_line()?;
        Ok(client)
    }
}

fn report<T: DeserializeOwned>(client: &mut HelperProgram) -> Result<T, Error> {
    serde_json::from_value(client.report()?).map_err(|error| Error::LoadReport(error.to_string()))
}
