//! Runs one load generator. It keeps its default timeouts, so it reports what its users would see.

use std::fs::{self, File};
use std::io;
use std::process::{Command, Stdio};
use std::time::Duration;

use hsm_e2e::{Program, tool, wait};
use tempfile::TempDir;

use super::cell::{Cell, Connections, Tool};
use crate::testbed::source_path;

/// h2load counts the requests of failed connections only if their number is fixed.
const H2LOAD_REQUESTS: &str = "10000";

/// More sockets than a generator has when idle, and fewer than the smallest load has.
const MIN_SOCKETS: usize = 50;

/// Longer than any load and the timeouts of its last requests.
const EXIT_TIMEOUT: Duration = Duration::from_secs(200);

/// A running load generator. Dropping this kills it.
pub(super) struct Generator {
    program: Program,
    directory: TempDir,
}

impl Generator {
    /// Starts the cell's tool. h2load ignores `duration`.
    pub(super) fn start(cell: &Cell, url: &str, duration: Duration) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let output = File::create(directory.path().join("output")).unwrap();
        let errors = File::create(directory.path().join("errors")).unwrap();
        let mut command = command(cell, url, duration.as_secs());
        let program = Program::start(command.stdin(Stdio::null()).stdout(output).stderr(errors));
        Self { program, directory }
    }

    /// Waits until its clients are connecting. k6 takes seconds to create them.
    pub(super) fn await_clients(&mut self) -> io::Result<()> {
        wait::until("the load begins", wait::DEFAULT_TIMEOUT, || {
            if self.has_clients() { Some(Ok(())) } else { self.check_running().err().map(Err) }
        })
    }

    pub(super) fn check_running(&mut self) -> io::Result<()> {
        match self.program.child().try_wait()? {
            None => Ok(()),
            Some(status) => Err(self.error(&format!("the load has ended too early ({status})"))),
        }
    }

    /// Waits until it exits, and returns its standard output.
    pub(super) fn finish(mut self) -> io::Result<String> {
        match self.program.wait(EXIT_TIMEOUT) {
            Some(0) => Ok(self.read("output")),
            code => Err(self.error(&format!("the load generator exited with {code:?}"))),
        }
    }

    fn has_clients(&self) -> bool {
        let descriptors = fs::read_dir(format!("/proc/{}/fd", self.program.pid().as_raw_pid()));
        let descriptors = descriptors.into_iter().flatten().flatten();
        let targets = descriptors.filter_map(|entry| fs::read_link(entry.path()).ok());
        let sockets = targets.filter(|target| target.to_string_lossy().starts_with("socket:"));
        sockets.take(MIN_SOCKETS).count() == MIN_SOCKETS
    }

    fn error(&self, problem: &str) -> io::Error {
        let output = tail(&self.read("output"), 15);
        io::Error::other(format!("{problem}\n{output}\n{}", tail(&self.read("errors"), 5)))
    }

    fn read(&self, name: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.directory.path().join(name)).unwrap()).into_owned()
    }
}

/// Returns the last lines that are not empty, indented.
pub(super) fn tail(text: &str, count: usize) -> String {
    let lines: Vec<_> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    format!("    {}", lines[lines.len().saturating_sub(count)..].join("\n    "))
}

fn command(cell: &Cell, url: &str, seconds: u64) -> Command {
    let name = cell.tool.name();
    let mut command = Command::new(match cell.tool {
        Tool::K6 | Tool::Oha => tool::from_environment(name, name),
        Tool::Ab | Tool::H2load | Tool::Hey | Tool::Wrk => tool::require(name),
    });
    let clients = cell.clients;
    let options = match cell.tool {
        // Without `-r`, ab exits at the first error. `-t` alone also limits it to 50,000 requests.
        Tool::Ab => format!("-q -d -r -c {clients} -t {seconds} -n 2000000"),
        // h2load ignores the groups in `openssl.cnf`, and P-384 would overload it.
        Tool::H2load => format!("--h1 --groups=X25519 -c {clients} -n {H2LOAD_REQUESTS}"),
        // Without `-host`, hey sends the port as part of the server name.
        Tool::Hey => format!("-host localhost -c {clients} -z {seconds}s"),
        // The empty address disables the REST API, which has a fixed port.
        Tool::K6 => format!(
            "run --quiet --no-usage-report --address= --insecure-skip-tls-verify \
             --vus {clients} --duration {seconds}s"
        ),
        // Without `-w`, oha counts the requests that are running at the end as errors.
        Tool::Oha => {
            format!("--no-tui --output-format json --insecure --ipv4 -c {clients} -z {seconds}s -w")
        }
        // wrk's timeout aborts no request. It only counts slow responses as errors.
        Tool::Wrk => format!("-t 1 -c {clients} -d {seconds}s --timeout 60s"),
    };
    command.args(options.split(' '));
    command.env("OPENSSL_CONF", source_path("load_generators/openssl.cnf"));
    match (cell.tool, cell.connections) {
        (Tool::Ab, Connections::KeepAlive) => command.arg("-k"),
        (Tool::Hey, Connections::Close) => command.arg("-disable-keepalive"),
        (Tool::K6, Connections::Close) => command.arg("--no-connection-reuse"),
        (Tool::Oha, Connections::Close) => command.arg("--disable-keepalive"),
        (Tool::Wrk, Connections::Close) => command.args(["-H", "Connection: close"]),
        _ => &mut command,
    };
    match cell.tool {
        Tool::K6 => command.env("URL", url).arg(source_path("load_generators/k6.js")),
        Tool::Wrk => command.arg("-s").arg(source_path("load_generators/wrk.lua")).arg(url),
        Tool::Ab | Tool::H2load | Tool::Hey | Tool::Oha => command.arg(url),
    };
    command
}
