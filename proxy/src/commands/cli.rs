//! The command line of `hsm-proxy`.

use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;
use std::sync::Arc;

use clap::{Parser, Subcommand};
use time::OffsetDateTime;

use crate::commands::dev::{self, DevError, DevOptions};
use crate::commands::service::Service;
use crate::commands::target::{Target, TargetError};
use crate::commands::{
    DEFAULT_CONFIG, accept, acme, admin_client, certificates, check, drill, explain, renew, tips,
};
use crate::config::{Config, UpstreamUrl};
use crate::import::{self, ImportError};
use crate::process::proxy::Proxy;
use crate::process::reload::{WatchedConfig, admin_address, request_reload};
use crate::process::upgrade::Inherited;
use crate::signing::engine_keys::EngineKeys;

/// Exit code for an invalid configuration or command line (`EX_USAGE` in `sysexits.h`).
const EX_USAGE: u8 = 64;

/// Terminates TLS with keys that only the HSM engines hold.
#[derive(Debug, Parser)]
#[command(name = "hsm-proxy", version, arg_required_else_help = true)]
#[command(after_help = "Example:
  hsm-proxy dev

The manual is in docs/ of the sources, or in /usr/share/doc/hsm-tools/docs.")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Serve local HTTPS, with engines, cluster, users, keys, certificates and proxy in one
    /// directory.
    ///
    /// The first run creates them and later runs reuse them. Everything stops when this process
    /// exits. While it runs, check, explain, ready, reload and drill work in the same directory.
    /// See docs/dev.md.
    #[command(after_help = "Examples:
  hsm-proxy dev --to :3000
  hsm-proxy dev --config hsm-proxy.toml")]
    Dev(Dev),
    /// Serve until SIGTERM or SIGINT.
    ///
    /// Exits with 64, before binding any port, if the configuration is invalid, and with 1 if
    /// serving fails.
    #[command(after_help = "Example:
  hsm-proxy run --config hsm-proxy.toml")]
    Run(Run),
    /// Check the configuration, and verify each site's key against its certificate with a test
    /// signature.
    ///
    /// Changes nothing, and can run while the proxy is running. Warns about unreachable upstreams,
    /// certificates that expire soon, and files that other users can modify. Exits with 64 if the
    /// configuration is invalid, with 1 if a site would not work or the proxy would not start, and
    /// with 0 if there are only warnings. The findings of the running proxy are warnings.
    #[command(after_help = "Examples:
  hsm-proxy check
  hsm-proxy check --syntax-only --config new.toml")]
    Check(Check),
    /// Have the running proxy load its configuration now, and wait for the outcome.
    ///
    /// Exits with 1 if no proxy runs, the configuration is rejected, a changed setting needs a
    /// restart, or a site's files can't be used. A pending ACME order is no error.
    Reload(Service),
    /// Request /readyz from the running proxy, as the health check of a container without curl.
    ///
    /// Needs proxy.admin-listen. Exits with 1 unless the proxy is ready.
    Ready(Service),
    /// List each site's certificate, with its issuer, its expiry and its next renewal.
    ///
    /// Exits with 1 if a certificate can't be read, or the running proxy serves another
    /// configuration than the one on disk. Exits with 64 if that is invalid and no proxy runs.
    Certificates(certificates::Options),
    /// Show the site, the routes, the checks and the destination of a request.
    ///
    /// Reads the configuration and the files that it names, and sends no request. While the running
    /// proxy serves an earlier version of either, it gives the answer. Assumes that the request
    /// passes rate limits and forward-auth. Exits with 64 if the configuration is invalid and no
    /// proxy runs, and with 0 whatever the answer is.
    #[command(after_help = "Example:
  hsm-proxy explain https://www.example.org/admin/users --client 192.0.2.7")]
    Explain(explain::Options),
    /// Have the running proxy order a new ACME certificate now, and wait for the outcome.
    ///
    /// The current certificate is served meanwhile. Exits with 64 if the configuration is invalid
    /// and no proxy runs, and with 1 unless every site has a new certificate.
    Renew(renew::Options),
    /// Let the proxy serve a replacement certificate that it expects clients to refuse.
    ///
    /// Applies for 24 hours, to all sites with the same change. Exits with 64 if the configuration
    /// is invalid and no proxy runs, and with 1 if the proxy has refused no such change.
    Accept(accept::Options),
    /// Show or restrict the ACME account, or revoke a certificate.
    ///
    /// Needs the engines and the CA, but no running proxy. Exits with 64 if the configuration or
    /// the certificate's file is invalid, and with 1 if the command fails.
    #[command(subcommand)]
    Acme(acme::Command),
    /// Print the JSON Schema of the configuration, for editors.
    Schema,
    /// Translate the configuration of another server.
    #[command(subcommand)]
    Import(import::Source),
    /// Kill or freeze an engine of a running proxy, and measure full handshakes before, during and
    /// after the failure.
    ///
    /// Asks for confirmation first. A frozen engine is resumed when this command exits, unless the
    /// command is killed with SIGKILL. Requires permission to signal the engine: run it as root or
    /// as the engine's user. Exits with 64 on a usage error, and with 1 if clients were affected or
    /// the drill could not run.
    #[command(after_help = "Examples:
  hsm-proxy drill --freeze 0 --for 10s
  hsm-proxy drill --state-dir .hsm-dev --kill 0 --request /health --yes")]
    Drill(Box<drill::Options>),
    #[command(flatten)]
    Manual(keycore_service::manual::Manual),
}

#[derive(Debug, clap::Args)]
struct Run {
    /// Configuration file; see docs/configuration.md.
    #[arg(long, value_name = "FILE", default_value = DEFAULT_CONFIG)]
    config: PathBuf,
    /// The configuration to request from the controller; see docs/internals/control.md [default:
    /// default].
    #[arg(long, value_name = "ID")]
    control_id: Option<String>,
}

#[derive(Debug, clap::Args)]
struct Check {
    #[command(flatten)]
    service: Service,
    /// Only parse and validate the configuration, and print its warnings. Reads no certificate and
    /// opens no connection.
    #[arg(long)]
    syntax_only: bool,
    /// Only check that the running proxy could load the configuration and all its files. Contacts
    /// no engine, upstream or CA, and fails if there is no site. The systemd unit runs this.
    #[arg(long, conflicts_with = "syntax_only")]
    for_reload: bool,
    /// Only warn if an ACME site's certificate is missing, expired or revoked, because the proxy
    /// retries failed orders. All other errors still fail the check.
    #[arg(long, conflicts_with_all = ["syntax_only", "for_reload"])]
    allow_failed_orders: bool,
    /// Print the findings as JSON; see docs/monitoring.md.
    #[arg(long)]
    json: bool,
}

impl Check {
    fn run(&self) -> ExitCode {
        let mut outcome = match self.collect() {
            Ok(outcome) => outcome,
            Err(error) => {
                let code = fail(&*error, EX_USAGE);
                // --syntax-only would read a draft as the user of --as, so the tip would not help.
                if !self.syntax_only && self.service.lacks_permission(&*error) {
                    self.print_sudo_tip();
                }
                return code;
            }
        };
        if self.allow_failed_orders {
            outcome.allow_failed_orders();
        }
        let text = if self.json { outcome.to_json() } else { outcome.to_text() };
        // If the write fails, the exit code still gives the result.
        let _ = write!(std::io::stdout(), "{text}");
        if outcome.is_good() {
            return ExitCode::SUCCESS;
        }
        self.print_sudo_tip();
        ExitCode::FAILURE
    }

    fn print_sudo_tip(&self) {
        if let Some(tip) = self.service.sudo_tip() {
            let _ = writeln!(std::io::stderr(), "tip: {tip}");
        }
    }

    fn collect(&self) -> Result<check::Outcome, Box<dyn std::error::Error>> {
        if self.syntax_only {
            return Ok(check::check_syntax(&self.service.enter_offline()?.read()?.0));
        }
        let draft = self.service.read_draft();
        let mut target = self.service.enter()?;
        let file = target.file();
        let draft = draft.as_deref().map(String::as_str);
        let draft = draft.filter(|_| std::fs::File::open(&file).is_err());
        let config = match draft {
            Some(text) => Config::load_text(&file, text)?,
            None => target.load()?,
        };
        let keys = EngineKeys::from_settings(&config.hsm, config.timeouts.sign)?;
        let mut outcome = if self.for_reload {
            check::check_reload(&config, draft, &keys)
        } else {
            check::check_all(&config, &file, draft, &keys, OffsetDateTime::now_utc())
        };
        if draft.is_some() {
            check::note_unreadable_draft(&mut outcome, &file);
        }
        if let Target::Dev(instance) = &target {
            check::accept_own_user(&mut outcome, &config, &instance.file());
        }
        Ok(outcome)
    }
}

#[derive(Debug, clap::Args)]
struct Dev {
    /// Serve the sites of this file, and reload it when it changes. Its engines, listeners,
    /// certificates and log files are replaced with local ones; its upstreams are not.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["to", "keep_header_case"])]
    config: Option<PathBuf>,
    /// Upstream, as :3000, localhost:3000 or a URL. By default, the proxy serves a page that shows
    /// which engine signed the handshake.
    #[arg(long, value_name = "URL", value_parser = upstream)]
    to: Option<UpstreamUrl>,
    /// Address to listen on; port 0 selects a free port.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8443", value_parser = address)]
    listen: SocketAddr,
    /// State directory. Nothing is written outside it.
    #[arg(long, value_name = "DIRECTORY", default_value = dev::DEFAULT_STATE_DIR)]
    state_dir: PathBuf,
    /// How many engines to run.
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = 2,
        value_parser = clap::value_parser!(u16).range(1..=16)
    )]
    replicas: u16,
    /// Preserve the case of header names, for a server or client that depends on it.
    #[arg(long, requires = "to")]
    keep_header_case: bool,
}

/// Parses a URL, or the short forms `host:port` and `:port`, which use HTTP.
fn upstream(text: &str) -> Result<UpstreamUrl, <UpstreamUrl as FromStr>::Err> {
    let is_port = |port: &str| !port.is_empty() && port.bytes().all(|it| it.is_ascii_digit());
    match text.rsplit_once(':') {
        Some(("", port)) if is_port(port) => format!("http://localhost:{port}").parse(),
        Some((host, port)) if is_port(port) && !host.contains('/') => {
            format!("http://{text}").parse()
        }
        _ => text.parse(),
    }
}

fn address(text: &str) -> Result<SocketAddr, InvalidAddress> {
    text.parse().map_err(|_| InvalidAddress)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("write an IP address and a port, like 127.0.0.1:8443 or [::1]:8443")]
struct InvalidAddress;

/// Runs the program with the arguments of the process. `--version` prints `version`.
pub fn main(version: &'static str) -> ExitCode {
    let arguments: Arguments = match keycore_service::manual::try_parse_with_version(version) {
        Ok(arguments) => arguments,
        Err(error) => {
            let error = tips::with_tip(error);
            // There is nowhere to report a failed write.
            let _ = error.print();
            return if error.use_stderr() { ExitCode::from(EX_USAGE) } else { ExitCode::SUCCESS };
        }
    };
    start_logging(match arguments.command {
        Command::Dev(_) => dev::LOG_FILTER,
        Command::Check(_) | Command::Drill(_) | Command::Renew(_) | Command::Accept(_) => "warn",
        Command::Acme(_)
        | Command::Ready(_)
        | Command::Explain(_)
        | Command::Reload(_)
        | Command::Certificates(_) => "error",
        Command::Run(_) | Command::Schema | Command::Import(_) | Command::Manual(_) => "info",
    });
    match arguments.command {
        Command::Run(options) => {
            keycore_service::log::start_writer();
            let code = run(&options.config, options.control_id);
            keycore_service::log::flush();
            code
        }
        Command::Check(check) => check.run(),
        Command::Reload(service) => run_reload(&service),
        Command::Ready(service) => run_ready(&service).unwrap_or_else(|error| fail(&*error, 1)),
        Command::Certificates(options) => {
            certificates::run(&options).unwrap_or_else(|error| fail(&*error, EX_USAGE))
        }
        Command::Explain(options) => explain::run(&options)
            .map_or_else(|error| fail(&*error, EX_USAGE), |()| ExitCode::SUCCESS),
        Command::Drill(options) => run_drill(&options),
        Command::Accept(options) => {
            accept::run(&options).unwrap_or_else(|error| fail(&*error, EX_USAGE))
        }
        Command::Renew(options) => {
            renew::run(&options).unwrap_or_else(|error| fail(&*error, EX_USAGE))
        }
        Command::Acme(command) => {
            acme::run(command).unwrap_or_else(|error| fail(&*error, EX_USAGE))
        }
        Command::Manual(manual) => manual.run::<Arguments>(),
        Command::Import(source) => import::run(&source, import::PARSERS).unwrap_or_else(|error| {
            fail(&error, if matches!(error, ImportError::Input(_)) { EX_USAGE } else { 1 })
        }),
        Command::Schema => {
            // There is nowhere to report a failed write.
            let _ = write!(std::io::stdout(), "{}", Config::json_schema());
            ExitCode::SUCCESS
        }
        Command::Dev(Dev { config, to, listen, state_dir, replicas, keep_header_case }) => {
            let options = DevOptions { config, to, listen, state_dir, replicas, keep_header_case };
            match dev::run(&options) {
                Ok(()) => ExitCode::SUCCESS,
                Err(error @ (DevError::Config(_) | DevError::NotAFile(_))) => {
                    fail(&error, EX_USAGE)
                }
                Err(error) => fail(&error, 1),
            }
        }
    }
}

/// Crates that log peer-triggered events without rate limiting. The proxy logs the important ones
/// itself, with a rate limit.
const NOISY_CRATES: [&str; 5] = ["rustls", "tokio_rustls", "h2", "hyper", "quinn_proto"];

/// Starts logging to stderr, filtered by `RUST_LOG` or else by `default`.
fn start_logging(default: &str) {
    let filter = std::env::var("RUST_LOG")
        .ok()
        .filter(|requested| !requested.is_empty())
        .map(|requested| log_filter(&requested))
        .filter(|filter| keycore_service::log::is_valid_filter(filter));
    keycore_service::log::init_with_targets(&filter.unwrap_or_else(|| log_filter(default)));
}

/// Extends `requested` to restrict [`NOISY_CRATES`] to errors, unless it names them or sets the
/// global level to `debug` or `trace`.
fn log_filter(requested: &str) -> String {
    let wants_all = |directive: &str| {
        let level = directive.trim();
        level.eq_ignore_ascii_case("debug") || level.eq_ignore_ascii_case("trace")
    };
    let mut filter = requested.to_owned();
    if !requested.split(',').any(wants_all) {
        let is_named = |library: &str| {
            requested.split(',').any(|directive| {
                let target = directive.trim().split(['=', ':', '[']).next();
                target == Some(library)
            })
        };
        for library in NOISY_CRATES.into_iter().filter(|library| !is_named(library)) {
            filter.push_str(&format!(",{library}=error"));
        }
    }
    filter
}

fn run(file: &Path, control_id: Option<String>) -> ExitCode {
    crate::process::lock_down();
    let watched = WatchedConfig::new(file.to_owned()).with_answer(super::answer);
    let (config, keys) = match with_keys(Config::load(file).map_err(TargetError::Config)) {
        Ok(loaded) => loaded,
        Err(code) => return code,
    };
    if control_id.is_some() && config.control.is_none() {
        let error = format!("--control-id needs a [control] table in {}", file.display());
        return fail(&std::io::Error::other(error), EX_USAGE);
    }
    let inherited = match Inherited::from_environment() {
        Ok(inherited) => inherited,
        Err(error) => return fail(&error, 1),
    };
    let builder = Proxy::builder(config, Arc::new(keys)).control_id(control_id);
    match builder.config_file(watched).inherit(inherited).bind() {
        Ok(proxy) => match proxy.run(|| ()) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(&error, 1),
        },
        Err(error) if error.is_configuration() => fail(&error, EX_USAGE),
        Err(error) => fail(&error, 1),
    }
}

fn run_drill(options: &drill::Options) -> ExitCode {
    let config = match options.selection.target().and_then(|mut target| target.load()) {
        Ok(config) => config,
        Err(error) => return fail(&error, EX_USAGE),
    };
    let mut reports = String::new();
    for round in 0..options.drill.rounds {
        let report = match drill::run(&options.drill, &config, round) {
            Ok(report) => report,
            Err(error) => return fail(&error, if error.is_usage() { EX_USAGE } else { 1 }),
        };
        let json = serde_json::to_string_pretty(&report).unwrap_or_default() + "\n";
        let text = match options.drill.load.json.as_deref() {
            Some(path) if path == Path::new("-") => json,
            Some(path) => {
                reports += &json;
                if let Err(error) = std::fs::write(path, &reports) {
                    let error = format!("--json {}: {error}", path.display());
                    return fail(&std::io::Error::other(error), 1);
                }
                report.to_string()
            }
            None => report.to_string(),
        };
        // If the write fails, the exit code still gives the result.
        let _ = write!(std::io::stdout(), "{text}");
        if !report.passed {
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}

fn run_reload(service: &Service) -> ExitCode {
    match service.enter().map(|target| {
        request_reload(&target.reload_name(), |warning| {
            drop(writeln!(std::io::stderr(), "warning: {warning}"));
        })
    }) {
        Ok(Ok(())) => {
            // If the write fails, the exit code still gives the result.
            let _ = writeln!(std::io::stdout(), "the proxy uses the configuration");
            ExitCode::SUCCESS
        }
        Ok(Err(error)) => fail(&error, 1),
        Err(error) => fail(&error, EX_USAGE),
    }
}

fn run_ready(service: &Service) -> Result<ExitCode, Box<dyn std::error::Error>> {
    let mut target = service.enter()?;
    // The file may be invalid, or have an address that applies only after a restart.
    let admin = match admin_address(&target.reload_name()) {
        Some(admin) => Some(admin),
        None => target.read()?.0.proxy.admin_listen,
    };
    let admin = admin.ok_or_else(|| {
        format!("set proxy.admin-listen in {}, and restart the proxy", target.file().display())
    })?;
    admin_client::get(admin, "/readyz")
        .map_err(|error| format!("the proxy at {admin} is not ready: {error}"))?;
    // If the write fails, the exit code still gives the result.
    let _ = writeln!(std::io::stdout(), "the proxy is ready");
    Ok(ExitCode::SUCCESS)
}

fn with_keys(loaded: Result<Config, TargetError>) -> Result<(Config, EngineKeys), ExitCode> {
    let config = loaded.map_err(|error| fail(&error, EX_USAGE))?;
    let keys = EngineKeys::from_settings(&config.hsm, config.timeouts.sign);
    let keys = keys.map_err(|error| fail(&error, EX_USAGE))?;
    Ok((config, keys))
}

fn fail(error: &dyn std::error::Error, code: u8) -> ExitCode {
    keycore_service::log::print_error(format_args!("hsm-proxy: {error}"));
    ExitCode::from(code)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn noisy_crates_log_only_errors_unless_requested() {
        let bounded = "rustls=error,tokio_rustls=error,h2=error,hyper=error,quinn_proto=error";
        for requested in ["info", "warn", "hsm_proxy=debug,info"] {
            assert_eq!(log_filter(requested), format!("{requested},{bounded}"));
        }
        for requested in ["debug", "TRACE", "info,hsm_proxy=warn,trace"] {
            assert_eq!(log_filter(requested), requested);
        }
        assert_eq!(
            log_filter("info,h2=debug"),
            "info,h2=debug,rustls=error,tokio_rustls=error,hyper=error,quinn_proto=error"
        );
        assert!(keycore_service::log::is_valid_filter(&log_filter("info")));
    }

    #[test]
    fn common_guesses_get_a_tip() {
        for (line, expected) in [
            ("validate", "hsm-proxy check"),
            ("version", "--version"),
            ("start", "hsm-proxy run"),
            ("status", "hsm-proxy ready"),
            ("run -c a.toml", "--config FILE"),
            ("check a.toml", "--config FILE"),
            ("dev --port 9000", "--listen"),
            ("dev http://127.0.0.1:3000", "--to URL"),
        ] {
            let words = ["hsm-proxy"].into_iter().chain(line.split(' '));
            let text = tips::with_tip(Arguments::try_parse_from(words).unwrap_err()).to_string();
            assert!(text.lines().any(|it| it.contains("tip:") && it.contains(expected)), "{text}");
        }
    }

    #[test]
    fn an_upstream_may_omit_its_scheme_and_its_host() {
        for (text, expected) in [
            (":3000", "http://localhost:3000"),
            ("localhost:3000", "http://localhost:3000"),
            ("[::1]:3000", "http://[::1]:3000"),
            ("h2c://app:3000", "h2c://app:3000"),
            ("unix:/run/app:1", "unix:/run/app:1"),
        ] {
            assert_eq!(upstream(text).unwrap(), expected.parse().unwrap(), "{text}");
        }
        for bad in ["", ":", "3000", ":0", ":65536", "localhost:", "app:3000/a", "ann@app:3000"] {
            assert!(upstream(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn an_address_needs_its_port() {
        assert!(address("[::1]:0").is_ok());
        for bad in ["8443", "localhost", "127.0.0.1", ":8443"] {
            assert_eq!(address(bad), Err(InvalidAddress), "{bad}");
        }
    }

    /// The hook is global, so the panic happens in a second process that runs only this test.
    #[test]
    fn formatted_panic_message_is_withheld() {
        const SECRET: &str = "HSM_TEST_PANIC_SECRET";
        if let Ok(secret) = std::env::var(SECRET) {
            start_logging("info");
            panic!("the password is {secret}");
        }
        // The second filter excludes the hook's own target.
        for filter in ["info", "hsm_proxy=info"] {
            let output = std::process::Command::new(std::env::current_exe().unwrap())
                .args(["--nocapture", "formatted_panic_message_is_withheld"])
                .env(SECRET, "swordfish")
                .env("RUST_LOG", filter)
                .output()
                .unwrap();
            let log = String::from_utf8_lossy(&output.stderr);
            assert!(log.contains("panic: (message withheld)") && log.contains(file!()), "{log}");
            assert!(!log.contains("swordfish"), "{log}");
        }
    }
}
