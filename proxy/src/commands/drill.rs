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
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use hsm_loadtest::{
    Drill, DrillError, Fault, Load, LoadError, LoadLimit, ReplicaError, Report, Target,
    TargetError, TargetOptions, Trigger, format_duration,
};

use crate::config::{Config, HostPattern, SiteSettings};
use engines::ChosenEngine;
pub(crate) use report::DrillReport;
use report::{EngineReport, Phase};
use signature_counts::SignatureCounts;

/// How long the load runs before the engine is killed or frozen.
const WARM_UP: Duration = Duration::from_millis(300);

/// Minimum time allowed for a killed engine to restart.
const MIN_RESTART_TIMEOUT: Duration = Duration::from_secs(10);

/// Options of `hsm-proxy drill`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("disturbance").required(true))]
pub(crate) struct Options {
    /// Configuration file of the running proxy.
    #[arg(long, value_name = "FILE", default_value = super::DEFAULT_CONFIG)]
    pub(crate) config: PathBuf,
    /// Kill engine N with SIGKILL. N is its zero-based index in [hsm] engines.
    #[arg(long, value_name = "N", group = "disturbance")]
    kill: Option<u16>,
    /// Freeze engine N with SIGSTOP, then resume it.
    #[arg(long, visible_alias = "stop", value_name = "N", group = "disturbance")]
    freeze: Option<u16>,
    /// How long the engine stays frozen, or how long the load continues after it is killed.
    #[arg(
        long = "for",
        value_name = "TIME",
        default_value = "10s",
        value_parser = hsm_loadtest::parse_duration
    )]
    time: Duration,
    /// Duration of the load before and after the failure.
    #[arg(
        long,
        value_name = "TIME",
        default_value = "3s",
        value_parser = hsm_loadtest::parse_duration
    )]
    around: Duration,
    /// Handshakes started per second.
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = 50,
        value_parser = clap::value_parser!(u32).range(1..=10_000)
    )]
    rate: u32,
    /// Maximum allowed handshake latency.
    #[arg(
        long,
        value_name = "TIME",
        default_value = "1s",
        value_parser = hsm_loadtest::parse_duration
    )]
    max_latency: Duration,
    /// Maximum time for a killed engine to serve again [default: 10s, or --for if that is longer].
    #[arg(long, value_name = "TIME", value_parser = hsm_loadtest::parse_duration)]
    max_restart: Option<Duration>,
    /// Number of rounds. The drill stops after the first that fails.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    pub(crate) rounds: u32,
    /// Pause between two rounds.
    #[arg(
        long,
        value_name = "TIME",
        default_value = "500ms",
        value_parser = hsm_loadtest::parse_duration
    )]
    pause: Duration,
    /// Server name to request [default: the first configured host that is not a wildcard].
    #[arg(long, visible_alias = "server-name", value_name = "HOST")]
    site: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// Report as JSON.
    #[arg(long)]
    pub(crate) json: bool,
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
    #[error("site {0} has no certificate file to verify the handshakes with")]
    NoCertificate(String),
    #[error("[proxy] listen has no address with a fixed port")]
    NoAddress,
    #[error("can't ask for confirmation; pass --yes to run the drill without it")]
    NoTerminal,
    #[error("not confirmed; nothing was done")]
    NotConfirmed,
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
        )
    }
}

/// Kills or freezes the engine under load and reports the effect on clients. `round` counts from 0.
///
/// # Errors
///
/// Returns an [`Error`] if the drill can't run. A frozen engine is always resumed, unless this
/// process is killed with SIGKILL.
pub(crate) fn run(options: &Options, config: &Config, round: u32) -> Result<DrillReport, Error> {
    let engine = ChosenEngine::find(options.kill.or(options.freeze).unwrap_or(0), &config.hsm)?;
    let site = site(options.site.as_deref(), &config.sites)?;
    let listeners = config.proxy.listen.iter().copied().filter(|it| site.listens_on(*it));
    let address = address_of(&listeners.collect::<Vec<_>>())?;
    let load = Load {
        target: target(address, config, site)?,
        extent: LoadLimit::Duration(options.around),
        rate: Some(f64::from(options.rate)),
        // A frozen engine may stall all handshakes while new ones keep starting.
        concurrency: u16::try_from(options.rate.saturating_mul(2))
            .unwrap_or(u16::MAX)
            .clamp(16, 2_000),
        threads: 1,
        timeout: Duration::from_secs(10),
    };
    let process = engine.replica.process()?.pid();
    if round > 0 {
        std::thread::sleep(options.pause);
    } else if !options.yes {
        confirm(&engine, process, options, address)?;
    }
    let admin = config.proxy.admin_listen.map(reachable);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(Error::Runtime)?;
    runtime.block_on(async {
        let start = SignatureCounts::fetch(admin);
        let before = run_load(&load, "before:  ").await?;
        if before.failed > 0 || before.handshakes == 0 {
            let reasons: Vec<_> = before.examples.values().cloned().collect();
            let total = before.failed + before.handshakes;
            return Err(Error::BaselineFailed {
                failed: before.failed,
                total,
                reasons: reasons.join("; "),
            });
        }
        let after_baseline = SignatureCounts::fetch(admin);
        let drill = Drill {
            replica: engine.replica.clone(),
            number: engine.number,
            disturbance: match options.kill {
                Some(_) => Fault::Kill,
                None => Fault::Stop(options.time),
            },
            at: Trigger::After(WARM_UP),
            load: Load { extent: LoadLimit::Duration(WARM_UP + options.time), ..load.clone() },
            rounds: 1,
            pause: Duration::ZERO,
            max_latency: options.max_latency,
            baseline: false,
            max_restart: options.max_restart.unwrap_or(options.time.max(MIN_RESTART_TIMEOUT)),
        };
        let mut outcome = drill.run(|_| ()).await?;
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

fn reachable(address: SocketAddr) -> SocketAddr {
    let ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, address.port())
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

/// Returns the load target. Clients trust the site's own certificates, so no CA file is needed.
fn target(address: SocketAddr, config: &Config, site: &SiteSettings) -> Result<Target, Error> {
    let name = host(site).ok_or(Error::OnlyWildcards)?;
    let files = config.certificate_files(site);
    let (certificate, others) =
        files.split_first().ok_or_else(|| Error::NoCertificate(name.to_owned()))?;
    let options = TargetOptions {
        connect: address.to_string(),
        ca: certificate.clone(),
        server_name: name.to_owned(),
        numbers: None,
        skip: 0,
        version: None,
        key_exchange: None,
        resume: false,
        request: false,
        verify_one_in: NonZeroU32::MIN,
    };
    Ok(Target::with_other_cas(&options, others)?)
}

/// Asks for confirmation at the terminal.
fn confirm(
    engine: &ChosenEngine,
    process: i32,
    options: &Options,
    address: SocketAddr,
) -> Result<(), Error> {
    if !io::stdin().is_terminal() {
        return Err(Error::NoTerminal);
    }
    let action = match options.kill {
        Some(_) => "killed".to_owned(),
        None => format!("frozen for {}", format_duration(options.time)),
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
        options.rate
    );
    if engine.total <= 1 {
        let _ = writeln!(out, "It is the only engine: full handshakes will FAIL while it is down.");
    }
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
        assert_eq!((first.name.as_str(), first.total), ("/run/a.sock", 2));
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
