//! Starts the engines, the proxy or a link, through systemd or else as a background process.

use std::fmt::Display;
use std::fs::{File, TryLockError};
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::{Duration, Instant};

use keycore_service::proxy_output::HANDSHAKE_FAILED;
use keycore_wire::DeviceName;
use rustix::process::{Resource, Rlimit, setrlimit};
use rustix::thread::{CapabilitySet, capability_is_in_bounding_set};

use super::paths::{ENGINE_CONFIGURATION, PROXY_CONFIGURATION};
use super::program::{command, has_systemd, query, run};
use super::{files, units};
use crate::account::Account;
use crate::error::CliError;
use crate::setup::context::Context;

/// The initial and the maximum interval between probes of a starting service.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(50);
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// How many lines of its log are shown when a service fails.
const LOG_LINES: usize = 10;

/// How much of the end of a log file is searched for those lines, in bytes.
const MAX_LOG_TAIL: u64 = 256 * 1024;

pub(crate) const LOGROTATE_DIRECTORY: &str = "/etc/logrotate.d";

/// A service whose executable and user have the same name.
pub(crate) struct Service<'a> {
    pub(crate) program: PathBuf,
    pub(crate) account: &'a Account,
    pub(crate) configuration: PathBuf,
    /// The name of the unit and of the log: the user's, with `@INSTANCE` for a template unit.
    name: String,
    unit: &'static str,
    needs_low_ports: bool,
}

impl<'a> Service<'a> {
    pub(crate) fn engine(program: PathBuf, account: &'a Account) -> Self {
        let configuration = ENGINE_CONFIGURATION.into();
        let unit = include_str!("../../../../docs/systemd/hsm-engine.service");
        let name = account.name.to_owned();
        Self { program, account, configuration, name, unit, needs_low_ports: false }
    }

    pub(crate) fn proxy(program: PathBuf, account: &'a Account) -> Self {
        let configuration = PROXY_CONFIGURATION.into();
        let unit = include_str!("../../../../docs/systemd/hsm-proxy.service");
        let name = account.name.to_owned();
        Self { program, account, configuration, name, unit, needs_low_ports: true }
    }

    pub(crate) fn device_link(
        program: PathBuf,
        account: &'a Account,
        device: &DeviceName,
        configuration: PathBuf,
    ) -> Self {
        let unit = include_str!("../../../../docs/systemd/hsm-device-link@.service");
        let name = format!("{}@{device}", account.name);
        Self { program, account, configuration, name, unit, needs_low_ports: false }
    }

    pub(crate) fn store_link(
        program: PathBuf,
        account: &'a Account,
        configuration: PathBuf,
    ) -> Self {
        let unit = include_str!("../../../../docs/systemd/hsm-store-link.service");
        let name = account.name.to_owned();
        Self { program, account, configuration, name, unit, needs_low_ports: false }
    }

    /// Only systemd can start this service, whose unit finds the program by itself.
    pub(crate) fn etcd(account: &'a Account, configuration: PathBuf) -> Self {
        let unit = include_str!("../../../../docs/systemd/hsm-etcd.service");
        let name = account.name.to_owned();
        Self { program: "etcd".into(), account, configuration, name, unit, needs_low_ports: false }
    }

    /// Returns whether systemd, or else an earlier run of setup, has started the service.
    pub(crate) fn is_started(&self) -> bool {
        if has_systemd() {
            return is_active(&self.name);
        }
        // The process holds the lock on its log.
        self.open_log().is_ok_and(|log| matches!(log.try_lock(), Err(TryLockError::WouldBlock)))
    }

    /// Starts the service unless it `is_running`, and waits until `probe` succeeds.
    pub(crate) fn ensure<T, E: Display>(
        &self,
        is_running: bool,
        context: &Context,
        probe: impl Fn() -> Result<T, E>,
    ) -> Result<T, CliError> {
        let name = &self.name;
        let is_active = is_active(name);
        let is_running = is_running || is_active;
        if is_active {
            // It may have been started manually.
            units::enable(name, context)?;
        } else if !is_running && has_systemd() {
            self.start_unit(context)?;
        } else if !has_systemd() {
            self.ensure_log_rotation(context)?;
        }
        let ready = self.poll(!is_running && !has_systemd(), context.timeout, probe)?;
        if is_running {
            context.kept(format_args!("service {name} (already running)"));
        } else {
            context.created(format_args!("service {name} (started; log: {})", self.log_location()));
        }
        Ok(ready)
    }

    /// Waits until `probe` succeeds. After a timeout, the error shows the end of the log.
    pub(crate) fn wait_until<T, E: Display>(
        &self,
        timeout: Duration,
        probe: impl Fn() -> Result<T, E>,
    ) -> Result<T, CliError> {
        self.poll(false, timeout, probe)
    }

    fn poll<T, E: Display>(
        &self,
        needs_process: bool,
        timeout: Duration,
        probe: impl Fn() -> Result<T, E>,
    ) -> Result<T, CliError> {
        let name = &self.name;
        let deadline = Instant::now() + timeout;
        let mut interval = MIN_PROBE_INTERVAL;
        let mut process = None;
        loop {
            if needs_process && process.is_none() {
                process = self.start_process()?;
            }
            let reason = match probe() {
                Ok(ready) => return Ok(ready),
                Err(reason) => reason,
            };
            if let Some(Ok(Some(status))) = process.as_mut().map(Child::try_wait) {
                return Err(self.failed(CliError::REFUSED, &format!("{name} has exited: {status}")));
            }
            if Instant::now() >= deadline {
                let problem = format!("{name} is not ready after {timeout:?}: {reason}");
                return Err(self.failed(CliError::TEMPORARY, &problem));
            }
            std::thread::sleep(interval);
            interval = MAX_PROBE_INTERVAL.min(2 * interval);
        }
    }

    fn start_unit(&self, context: &Context) -> Result<(), CliError> {
        let unit = format!("{}.service", self.name);
        units::install(&unit, &with_program(self.unit, self.account.name, &self.program), context)?;
        // After several consecutive failures, systemd refuses to start the unit again.
        let _ = query("systemctl", &["reset-failed", &unit]);
        // Some versions of systemd don't report a failed start for `enable --now`.
        for verb in ["enable", "start"] {
            run(command("systemctl").args([verb, &unit]), "")
                .map_err(|failure| self.failed(CliError::REFUSED, &failure.to_string()))?;
        }
        Ok(())
    }

    /// Starts the service as in "Without systemd" in `docs/operations.md`. Returns `None` while a
    /// process from an earlier run, which has inherited the lock on the log, is still starting or
    /// exiting.
    fn start_process(&self) -> Result<Option<Child>, CliError> {
        let path = PathBuf::from(self.log_location());
        let log = self.open_log()?;
        if matches!(log.try_lock(), Err(TryLockError::WouldBlock)) {
            return Ok(None);
        }
        // Root in a container may be unable to raise limits. The services log limits that are too
        // low.
        let _ = setrlimit(Resource::Memlock, Rlimit { current: None, maximum: None });
        if keycore_files::raise_open_files(65_536) < 65_536 {
            let files = Some(65_536);
            let _ = setrlimit(Resource::Nofile, Rlimit { current: files, maximum: files });
        }
        let mut start = command("setsid");
        start.args(self.account.setpriv_arguments());
        if self.needs_low_ports
            && capability_is_in_bounding_set(CapabilitySet::NET_BIND_SERVICE) == Ok(true)
        {
            start.args(["--inh-caps=+net_bind_service", "--ambient-caps=+net_bind_service"]);
        }
        start.arg(&self.program).args(["run", "--config"]).arg(&self.configuration);
        start.stdout(log.try_clone().map_err(files::unwritable(&path))?).stderr(log);
        start.spawn().map(Some).map_err(|error| {
            CliError::setup(
                CliError::READ,
                format!("can't run setsid: {error}"),
                "install util-linux",
            )
        })
    }

    /// Configures logrotate for the log file. The service never reopens it, hence `copytruncate`.
    fn ensure_log_rotation(&self, context: &Context) -> Result<(), CliError> {
        let log = self.log_location();
        warn_without_logrotate(&log, context);
        let path = Path::new(LOGROTATE_DIRECTORY).join(format!("{}-setup", self.name));
        files::ensure(&path, files::PUBLIC, context, || {
            let rules = "su root root\nsize 10M\nrotate 5\ncopytruncate\ncompress\nmissingok";
            Ok(format!("{log} {{\n    {}\n}}\n", rules.replace('\n', "\n    ")))
        })
    }

    fn open_log(&self) -> Result<File, CliError> {
        self.account.owners().open_append(Path::new(&self.log_location()), 0o640)
    }

    fn log_tail(&self) -> Option<String> {
        let mut log = self.open_log().ok()?;
        let start = log.metadata().ok()?.len().saturating_sub(MAX_LOG_TAIL);
        log.seek(SeekFrom::Start(start)).ok()?;
        let mut bytes = Vec::new();
        log.take(MAX_LOG_TAIL).read_to_end(&mut bytes).ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }

    pub(crate) fn log_location(&self) -> String {
        let name = &self.name;
        if has_systemd() { format!("journalctl -u {name}") } else { format!("/var/log/{name}.log") }
    }

    /// Returns the end of the service's log.
    fn recent_log(&self) -> Option<String> {
        if has_systemd() {
            query("journalctl", &["--unit", &self.name, "--output=cat", "--lines=1000"])
        } else {
            self.log_tail()
        }
    }

    /// Returns an error that includes the last lines of the service's log.
    fn failed(&self, exit: u8, problem: &str) -> CliError {
        let log = self.recent_log();
        // Omit the failed probe handshakes, which would crowd out the cause.
        let lines = log.iter().flat_map(|log| log.lines());
        let lines: Vec<_> = lines.filter(|line| !line.contains(HANDSHAKE_FAILED)).collect();
        let end = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n");
        let advice = format!(
            "see {} and {}, then run this command again",
            self.log_location(),
            self.configuration.display()
        );
        CliError::setup(exit, format!("{problem}\n{end}").trim_end(), advice)
    }
}

pub(crate) fn warn_without_logrotate(log: &str, context: &Context) {
    if query("logrotate", &["--version"]).is_none() {
        context.warn(format_args!("{log} grows without limit until logrotate is installed"));
    }
}

/// Returns whether a systemd unit is active.
pub(crate) fn is_active(unit: &str) -> bool {
    has_systemd() && query("systemctl", &["is-active", unit]).is_some()
}

/// Rewrites a unit's `Exec` lines to run `program` instead of the packaged executable `name`.
pub(crate) fn with_program(unit: &str, name: &str, program: &Path) -> String {
    let escaped = program.display().to_string().replace('%', "%%");
    let rewritten = |line: &str| {
        let (key, command) = line.split_once('=').filter(|(key, _)| key.starts_with("Exec"))?;
        let (shipped, arguments) = command.split_once(' ')?;
        Path::new(shipped).ends_with(name).then(|| format!("{key}=\"{escaped}\" {arguments}"))
    };
    unit.split_inclusive('\n').map(|line| rewritten(line).unwrap_or_else(|| line.into())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_services_own_program_is_replaced() {
        let unit = "ExecStart=/usr/bin/a run /etc/a\nExecReload=/bin/kill 1\nUser=a\n";
        assert_eq!(
            with_program(unit, "a", Path::new("/opt/100% new/a")),
            "ExecStart=\"/opt/100%% new/a\" run /etc/a\nExecReload=/bin/kill 1\nUser=a\n"
        );
    }
}
