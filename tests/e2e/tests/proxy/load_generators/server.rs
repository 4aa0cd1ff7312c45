//! Runs the proxy or nginx for one load. Both answer every request themselves.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use hsm_e2e::{Program, address, run, tool, wait};
use hsm_hosts::{CpuQuota, DelayRelay};
use rustix::process::{Signal, kill_process};
use tempfile::TempDir;

use super::cell::Key;
use super::engines::Engines;
use crate::testbed::matrix;

/// A running server. Dropping this kills it.
pub(super) struct Server<'a> {
    program: Program,
    address: SocketAddr,
    /// `None` for nginx.
    engines: Option<&'a Engines>,
    directory: TempDir,
}

impl<'a> Server<'a> {
    /// Starts a proxy with the default settings.
    pub(super) fn proxy(engines: &'a Engines, key: Key, quota: &CpuQuota) -> Self {
        let command = quota.wrap(&Command::new(matrix::programs().join("hsm-proxy")));
        let directory = tempfile::tempdir().unwrap();
        Self::start_proxy(command, directory, engines, &engines.sockets(), key, "")
    }

    /// Starts a proxy that requests `slots` signatures at a time, which each take `delay`.
    pub(super) fn proxy_with_delay(
        engines: &'a Engines,
        key: Key,
        slots: u32,
        delay: Duration,
    ) -> Self {
        let command = Command::new(matrix::programs().join("hsm-proxy"));
        let directory = tempfile::tempdir().unwrap();
        let sockets = engines.sockets().map(|engine| {
            let socket = directory.path().join(engine.file_name().unwrap());
            DelayRelay::start(&socket, &engine).unwrap().set_delay(delay);
            socket
        });
        let limits = format!("[limits]\nsignatures-per-site = {slots}\n");
        Self::start_proxy(command, directory, engines, &sockets, key, &limits)
    }

    /// Starts nginx with the proxy's key, and with its versions of TLS and HTTP.
    pub(super) fn nginx(engines: &Engines, key: Key, quota: &CpuQuota) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let [address] = address::free();
        let http = format!(
            "server {{ listen {address} ssl http2; ssl_protocols TLSv1.2 TLSv1.3;\n\
             ssl_certificate {:?}; ssl_certificate_key {:?}; return 200 hello; }}",
            engines.certificate(key),
            engines.key_file(key),
        );
        let program = hsm_e2e::nginx(&tool::require("nginx"), directory.path(), &http, address);
        quota.add(program.pid());
        Self { program, address, engines: None, directory }
    }

    fn start_proxy(
        mut command: Command,
        directory: TempDir,
        engines: &'a Engines,
        sockets: &[PathBuf],
        key: Key,
        tables: &str,
    ) -> Self {
        let [address, admin] = address::free();
        // ab notices a missing response only by the length of its body.
        let text = format!(
            "[proxy]\nlisten = ['{address}']\nredirect-listen = []\nadmin-listen = '{admin}'\n\
             [hsm]\nengines = {sockets:?}\nuser = 'web'\npassword-file = {:?}\n\
             [[site]]\nhost = 'localhost'\ncert = {:?}\nto = 'respond:200'\nbody = 'hello'\n\
             {tables}",
            engines.password_file(),
            engines.certificate(key),
        );
        let config = directory.path().join("proxy.toml");
        fs::write(&config, text).unwrap();
        let log = File::create(directory.path().join("log")).unwrap();
        let program = Program::start(command.args(["run", "--config"]).arg(config).stderr(log));
        let server = Self { program, address, engines: Some(engines), directory };
        let curl = tool::require("curl");
        wait::eventually("the proxy has logged in to all engines", || {
            assert!(wait::is_running(server.program.pid().as_raw_pid()), "{}", server.log());
            engines_up(&curl, admin) == sockets.len()
        });
        server
    }

    pub(super) fn url(&self) -> String {
        format!("https://localhost:{}/", self.address.port())
    }

    /// Returns the proxy's log. That of nginx goes to the test's standard error.
    pub(super) fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }

    /// Stops all processes of the server for this time.
    pub(super) fn pause(&self, duration: Duration) {
        let mut pids = vec![self.program.pid()];
        if let Some(engines) = self.engines {
            pids.extend(engines.pids());
        }
        // No failure may leave the other processes stopped.
        let stopped = pids.iter().try_for_each(|&pid| kill_process(pid, Signal::STOP));
        std::thread::sleep(duration);
        for &pid in pids.iter().rev() {
            let _ = kill_process(pid, Signal::CONT);
        }
        stopped.expect("the server is running");
    }
}

fn engines_up(curl: &Path, admin: SocketAddr) -> usize {
    let page = run(Command::new(curl).args(["--silent", &format!("http://{admin}/readyz")]));
    page.stdout.matches("\"up\":true").count()
}
