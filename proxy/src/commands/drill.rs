//! `hsm-proxy drill`: kills or freezes an engine of a running proxy and reports the effect on
//! clients.
//!
//! This process acts as the clients: it makes full handshakes with the proxy's listener before,
//! during and after the failure. `hsm-loadtest` generates the load, sends the signals and evaluates
//! the result.

mod engines;
mod report;
mod signature_counts;

use std::io::{self, BufRead, IsTerminal, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use hsm_loadtest::{
    Drill, DrillArgs, DrillError, Load, LoadError, LoadLimit, ReplicaError, Report, TargetError,
    format_duration,
};

use super::admin_client::reachable;
use super::target::Selection;
use crate::certs::renewed;
use crate::config::{Config, HostPattern, SiteSettings};
use engines::ChosenEngine;
pub(crate) use report::DrillReport;
use report::{EngineReport, Phase};
use signature_counts::SignatureCounts;

/// Minimum time allowed for a killed engine to restart.
const MIN_RESTART_TIMEOUT: Duration = Duration::from_secs(10);

/// Options of `hsm-proxy drill`.
#[derive(Debug, clap::Args)]
#[command(
    mut_arg("kill", |arg| arg.help("Kill engine N with SIGKILL. N is its index in [hsm] engines")),
    mut_arg("at", |arg| arg.default_value("300ms").help(
        "When to kill or freeze the engine: a time or a percentage of the load with the failure"
    )),
    mut_arg("frozen", |arg| arg.default_value("10s").help(
        "How long the engine stays frozen, or how long the load continues after it is killed"
    )),
    mut_arg("duration", |arg| arg.help("Duration of the load with the failure")),
    mut_arg("around", |arg| arg.default_value("3s")),
    mut_arg("rate", |arg| arg.default_value("50")),
    mut_arg("concurrency", |arg| arg.help(
        "Maximum number of concurrent handshakes [default: as many as --rate needs]"
    )),
    mut_arg("max_latency", |arg| arg.help(
        "Maximum allowed handshake latency [default: 1s more than the worst before the fault, or \
         twice that latency]"
    )),
    mut_arg("max_restart", |arg| arg.help(
        "Maximum time for a killed engine to serve again [default: 10s, or --for if that is longer, \
         plus 20 times the worst latency before the kill]"
    )),
    mut_arg("server_name", |arg| arg.help(
        "Server name to request [default: the first configured host that is not a wildcard]"
    )),
    mut_arg("connect", |arg| arg.help("The proxy: host:port [default: the site's address]")),
    mut_arg("ca", |arg| arg.help("PEM file of the certificates to trust [default: the site's]")),
)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(super) selection: Selection,
    #[command(flatten)]
    pub(crate) drill: DrillArgs,
}

/// An error that prevents a drill from running. Failed handshakes during the drill are part of the
/// report instead.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("there is no engine {requested}: the configuration has {}", .known.join(", "))]
    NoEngine { requested: u16, known: Vec<String> },
    #[error("there is no engine: no socket engine-*.sock in {}", .0.display())]
    NoSockets(PathBuf),
    #[error("engine {0} is on another machine ({1}): run the drill there")]
    RemoteEngine(u16, String),
    #[error("no [[site]] matches {0} and has a certificate")]
    NoSite(String),
    #[error("every [[site]] host is a wildcard or has no certificate: specify a name with --site")]
    OnlyWildcards,
    #[error("site {0} has no certificate file to verify the handshakes with; pass --ca")]
    NoCertificate(String),
    #[error("[proxy] listen has no address with a fixed port")]
    NoAddress,
    #[error("can't ask for confirmation; pass --yes to run the drill without it")]
    NoTerminal,
    #[error("not confirmed; nothing was done")]
    NotConfirmed,
    #[error("there is no failover, so nothing was done: {0}")]
    NoFailover(String),
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error(transparent)]
    Engine(#[from] ReplicaError),
    #[error(
        "before the drill, {failed} of {total} handshakes failed ({reasons}); fix that first, \
         nothing was done"
    )]
    BaselineFailed { failed: u64, total: u64, reasons: String },
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Drill(#[from] DrillError),
    #[error("can't start the async runtime: {0}")]
    Runtime(io::Error),
}

impl Error {
    /// Whether the error is in the command line or the configuration.
    pub(crate) fn is_usage(&self) -> bool {
        !matches!(
            self,
            Self::Engine(_)
                | Self::BaselineFailed { .. }
                | Self::Load(_)
                | Self::Drill(_)
                | Self::Runtime(_)
                | Self::NotConfirmed
                | Self::NoFailover(_)
        )
    }
}

/// Kills or freezes the engine under load and reports the effect on clients. `round` counts from 0.
///
/// # Errors
///
/// Returns an [`Error`] if the drill can't run. A frozen engine is always resumed, unless this
/// process is killed with SIGKILL. Then its supervisor replaces it.
pub(crate) fn run(options: &DrillArgs, config: &Config, round: u32) -> Result<DrillReport, Error> {
    let engine = ChosenEngine::find(options.engine(), &config.hsm)?;
    let site = site(options.load.server_name.as_deref(), &config.sites)?;
    let max_latency = options.max_latency.unwrap_or(Duration::from_secs(1));
    let drill = Drill { rounds: 1, max_latency, ..plan(options.clone(), &engine, config, site)? };
    let address = drill.load.target.address();
    let around = LoadLimit::Duration(options.around.unwrap_or_default());
    let load = Load { extent: around, ..drill.load.clone() };
    let process = engine.replica.process()?.pid();
    if round > 0 {
        std::thread::sleep(options.pause);
    } else if !options.yes {
        confirm(&engine, process, options, address)?;
    }
    let admin = config.proxy.admin_listen;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(Error::Runtime)?;
    runtime.block_on(async {
        let start = SignatureCounts::fetch(admin);
        let before = run_load(&load, "before:  ").await?;
        if before.failed > 0 || before.handshakes == 0 {
            let mut reasons: Vec<_> = before.examples.values().cloned().collect();
            reasons.extend(before.generator_limits);
            let total = before.failed + before.handshakes;
            return Err(Error::BaselineFailed {
                failed: before.failed,
                total,
                reasons: reasons.join("; "),
            });
        }
        let after_baseline = SignatureCounts::fetch(admin);
        engine.check_failover(config)?;
        let mut outcome = options.run(&drill, Some(&before), |_| ()).await?;
        let Some(round) = outcome.rounds.pop() else { return Err(DrillError::Interrupted.into()) };
        let after_drill = SignatureCounts::fetch(admin);
        let after = run_load(&load, "after:   ").await?;
        let end = SignatureCounts::fetch(admin);
        let mut problems = round.problems.clone();
        if after.failed > 0 {
            problems.push(format!("{} handshakes failed afterwards", after.failed));
        }
        Ok(DrillReport {
            passed: problems.is_empty(),
            engine: EngineReport::new(&engine, process, options.kill.is_some(), &round),
            address: address.to_string(),
            site: host(site).unwrap_or_default().to_owned(),
            before: Phase::new(&before, start.delta_to(&after_baseline)),
            during: Phase::new(&round.load, after_baseline.delta_to(&after_drill)),
            after: Phase::new(&after, after_drill.delta_to(&end)),
            problems,
        })
    })
}

async fn run_load(load: &Load, title: &str) -> Result<Report, LoadError> {
    let started = Instant::now();
    let mut running = load.clone().start()?;
    running.finished_with_progress(title).await?;
    Ok(Report::new(load, started.elapsed(), running.tally()))
}

/// Returns the first listen address with a fixed port, replacing a wildcard IP with loopback.
fn address_of(listen: &[SocketAddr]) -> Result<SocketAddr, Error> {
    listen
        .iter()
        .copied()
        .find(|address| address.port() != 0)
        .map(reachable)
        .ok_or(Error::NoAddress)
}

fn host(site: &SiteSettings) -> Option<&str> {
    site.host
        .iter()
        .find(|host| host.wildcard_suffix().is_none() && !host.is_any())
        // The drill sends HTTPS requests.
        .filter(|_| site.stream.is_none() && site.has_tls())
        .map(HostPattern::as_str)
}

fn site<'a>(requested: Option<&str>, sites: &'a [SiteSettings]) -> Result<&'a SiteSettings, Error> {
    match requested {
        Some(requested) => {
            let requested = requested.to_ascii_lowercase();
            let matching =
                sites.iter().find(|site| site.host.iter().any(|host| host.as_str() == requested));
            matching.filter(|site| host(site).is_some()).ok_or(Error::NoSite(requested))
        }
        None => sites.iter().find(|site| host(site).is_some()).ok_or(Error::OnlyWildcards),
    }
}

/// Completes the options from the configuration. Clients trust the site's own certificates, so no
/// CA file is needed.
fn plan(
    mut options: DrillArgs,
    engine: &ChosenEngine,
    config: &Config,
    site: &SiteSettings,
) -> Result<Drill, Error> {
    let name = host(site).ok_or(Error::OnlyWildcards)?;
    options.load.server_name = Some(name.to_owned());
    if options.connect.is_none() {
        let listeners = config.proxy.listen.iter().copied().filter(|it| site.listens_on(*it));
        options.connect = Some(address_of(&listeners.collect::<Vec<_>>())?.to_string());
    }
    let duration = options.duration_with(options.frozen);
    options.load.duration.get_or_insert(duration);
    options.max_restart.get_or_insert(options.frozen.max(MIN_RESTART_TIMEOUT));
    // A site with an interim certificate has no file yet.
    let mut files = renewed::certificate_files(config, site);
    files.retain(|file| file.try_exists().unwrap_or(true));
    let (certificate, others) = (files.split_first())
        .or(options.ca.as_ref().map(|ca| (ca, &[][..])))
        .ok_or_else(|| Error::NoCertificate(name.to_owned()))?;
    Ok(options.to_drill(engine.replica.clone(), certificate, others)?)
}

/// Asks for confirmation at the terminal.
fn confirm(
    engine: &ChosenEngine,
    process: i32,
    options: &DrillArgs,
    address: SocketAddr,
) -> Result<(), Error> {
    if !io::stdin().is_terminal() {
        return Err(Error::NoTerminal);
    }
    let action = match options.kill {
        Some(_) => "killed".to_owned(),
        None => format!("frozen for {}", format_duration(options.frozen)),
    };
    let mut out = io::stderr().lock();
    // Write errors are ignored: nothing happens without a confirmation.
    let _ = writeln!(
        out,
        "Engine {} ({}, process {process}) will be {action}.",
        engine.number, engine.name
    );
    let _ = writeln!(
        out,
        "It serves the proxy at {address}; the drill adds {} handshakes per second.",
        options.load.rate.unwrap_or_default()
    );
    let _ = write!(out, "Type yes to continue: ");
    let _ = out.flush();
    let mut answer = String::new();
    match io::stdin().lock().read_line(&mut answer) {
        Ok(_) if answer.trim() == "yes" => Ok(()),
        _ => Err(Error::NotConfirmed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(hsm: &str) -> Config {
        Config::parse(&format!(
            "[proxy]\nlisten = [\"0.0.0.0:0\", \"[::]:443\"]\n[hsm]\n{hsm}\n\
             [[site]]\nhost = \"*.example.org\"\ncert = \"w.pem\"\nto = \"http://127.0.0.1:1\"\n\
             [[site]]\nhost = [\"*.example.net\", \"a.example\"]\ncert = \"a.pem\"\n\
             to = \"http://127.0.0.1:1\"\n"
        ))
        .unwrap()
    }

    #[test]
    fn engines_are_selected_by_index_and_remote_ones_rejected() {
        let config = config("engines = [\"/run/a.sock\", \"tcp://hsm.example\"]");
        let first = ChosenEngine::find(0, &config.hsm).unwrap();
        assert_eq!(first.name, "/run/a.sock");
        let remote = ChosenEngine::find(1, &config.hsm).err().unwrap();
        assert!(matches!(remote, Error::RemoteEngine(1, _)), "{remote}");
        let none = ChosenEngine::find(2, &config.hsm).err().unwrap().to_string();
        assert!(none.contains("there is no engine 2") && none.contains("0: /run/a.sock"), "{none}");
    }

    #[test]
    fn the_target_is_a_listen_address_and_a_configured_host() {
        let config = config("");
        assert_eq!(address_of(&config.proxy.listen).unwrap(), "[::1]:443".parse().unwrap());
        assert!(matches!(address_of(&config.proxy.listen[..1]), Err(Error::NoAddress)));
        assert_eq!(host(site(None, &config.sites).unwrap()), Some("a.example"));
        assert_eq!(host(site(Some("A.example"), &config.sites).unwrap()), Some("a.example"));
        assert!(matches!(site(Some("b.example"), &config.sites), Err(Error::NoSite(_))));
        assert!(matches!(site(None, &config.sites[..1]), Err(Error::OnlyWildcards)));

        let mut sites = config.sites;
        sites[1].cert = crate::config::CertificateSource::None;
        assert!(matches!(site(Some("a.example"), &sites), Err(Error::NoSite(_))));
    }
}
