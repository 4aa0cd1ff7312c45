//! `hsm-proxy dev` with `hsm-kms` beside it, for `dev --kms` and `bench kms`.

use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use crate::error::Error;
use crate::process::Server;
use crate::tools;

pub(crate) const REGION: &str = "us-east-1";

/// The gateway's Unix socket, below the state directory.
pub const SOCKET: &str = "run/kms.sock";

/// The key of `alias/dev`. Its id is fixed, so that an interrupted first start finds it again.
const KEY: &str = "kms/00000000-0000-4000-8000-000000000001";

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The running programs. Dropping this stops the gateway first, while it still has engines.
pub struct KmsStack {
    pub gateway: Server,
    /// The engines are its descendants.
    pub proxy: Server,
    pub cluster: Cluster,
    /// The gateway's plain HTTP address.
    pub address: SocketAddr,
    /// The proxy's output before `ready_line`.
    pub(crate) banner: String,
    pub(crate) ready_line: String,
}

impl KmsStack {
    /// Starts all programs, and creates `kmsuser` and `alias/dev` on the first start. `options` are
    /// passed to `hsm-proxy dev`.
    pub fn start(
        programs: &Path,
        state: &Path,
        options: &[impl AsRef<OsStr>],
        listen: SocketAddr,
    ) -> Result<Self, Error> {
        let mut gateway = supervised_command(&programs.join("hsm-kms"))?;
        let mut proxy = supervised_command(&programs.join("hsm-proxy"))?;
        proxy.args(["dev", "--state-dir"]).arg(state).args(options);
        let (proxy, banner, ready_line) = start_proxy(proxy)?;

        let state = state.canonicalize().map_err(Error::file(state))?;
        let cluster = Cluster { hsm: programs.join("hsm"), state };
        let config = cluster.path("kms.toml");
        let log = cluster.path("kms.log");
        // Only once, so that later changes to the key and its alias are kept.
        if !config.exists() {
            cluster.provision()?;
        }
        let text = format!(
            "# Written by cargo xtask at every start.\n\
             listen = {}\nregion = \"{REGION}\"\n[hsm]\nengines = {}\n\
             [transit-mounts.sops]\nrsa-usage = \"encrypt\"\nsubstitute-aes = true\n",
            json!([listen, format!("unix:{}", cluster.path(SOCKET).display())]),
            json!([cluster.path("run").to_string_lossy()]),
        );
        fs::write(&config, text).map_err(Error::file(&config))?;
        gateway.args(["run", "--config"]).arg(&config);
        let mut gateway = Server::start(gateway, &log)?;
        let address = || listen_address(&fs::read_to_string(&log).ok()?);
        gateway.await_ready("hsm-kms", &listen, START_TIMEOUT, || address().is_some())?;
        let address = address().unwrap_or(listen);
        Ok(Self { gateway, proxy, cluster, address, banner, ready_line })
    }

    /// Fails if a program has exited.
    pub fn check(&mut self) -> Result<(), Error> {
        for (name, server) in [("hsm-kms", &mut self.gateway), ("hsm-proxy", &mut self.proxy)] {
            if let Some(status) = server.exit_status()? {
                eprintln!("{}", server.log());
                return Err(Error::Failed { what: name.to_owned(), status });
            }
        }
        Ok(())
    }
}

/// The cluster in a state directory of `hsm-proxy dev`.
pub struct Cluster {
    hsm: PathBuf,
    state: PathBuf,
}

impl Cluster {
    pub fn path(&self, name: &str) -> PathBuf {
        self.state.join(name)
    }

    /// Returns a JSON file with the `id` and `secret` of an access key that has full access to this
    /// API. Creates it on first use.
    pub fn access_key(&self, api: &str) -> Result<PathBuf, Error> {
        let path = self.path(&format!("secrets/{api}-access-key.json"));
        if !path.exists() {
            let create = "kms access-key create --name dev --actions * --keys * --for";
            let access_key = self.as_kmsuser(&format!("{create} {api}"))?;
            let mut file = tempfile::NamedTempFile::new_in(self.path("secrets"))?;
            writeln!(file, "{access_key:#}").map_err(Error::file(&path))?;
            file.persist(&path).map_err(|failed| Error::file(&path)(failed.error))?;
        }
        Ok(path)
    }

    /// Runs `hsm` as `kmsuser`, and returns the `data` of its JSON output.
    pub fn as_kmsuser(&self, arguments: &str) -> Result<Value, Error> {
        self.run_hsm(Command::new(&self.hsm).args(["--user", "kmsuser", "--peer"]), arguments)
    }

    fn as_admin(&self, arguments: &str) -> Result<Value, Error> {
        let mut hsm = Command::new(&self.hsm);
        hsm.args(["--user", "admin", "--password-file"]).arg(self.path("secrets/admin-password"));
        self.run_hsm(&mut hsm, arguments)
    }

    fn provision(&self) -> Result<(), Error> {
        let contains_name =
            |list: Value, name: &str| list.to_string().contains(&format!("\"{name}\""));
        if !contains_name(self.as_admin("user list")?, "kmsuser") {
            let uid = rustix::process::geteuid().as_raw();
            self.as_admin(&format!("user create kmsuser --role crypto-user --peer-uid {uid}"))?;
        }
        if !contains_name(self.as_kmsuser("key list")?, KEY) {
            self.as_kmsuser(&format!("key generate-symmetric aes --usage encrypt --label {KEY}"))?;
        }
        self.as_kmsuser(&format!("kms key adopt {KEY} --alias alias/dev")).map(drop)
    }

    fn run_hsm(&self, hsm: &mut Command, arguments: &str) -> Result<Value, Error> {
        hsm.args(["--output", "json", "--engine"]).arg(self.path("run")).args(arguments.split(' '));
        let output = hsm.output().map_err(Error::file(&self.hsm))?;
        if !output.status.success() {
            eprint!("{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
            return Err(Error::Failed { what: format!("hsm {arguments}"), status: output.status });
        }
        let answer: Value = serde_json::from_slice(&output.stdout).map_err(std::io::Error::from)?;
        Ok(answer["data"].clone())
    }
}

/// Returns a command whose process gets SIGTERM when xtask exits for any reason. It has its own
/// process group, so Ctrl-C does not reach it and xtask controls the shutdown order.
fn supervised_command(program: &Path) -> Result<Command, Error> {
    program.metadata().map_err(Error::file(program))?;
    tools::require_program("setpriv", "util-linux")?;
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "TERM", "--"]).arg(program).process_group(0);
    Ok(command)
}

/// Starts the proxy. Also returns its banner and its `ready` line.
fn start_proxy(command: Command) -> Result<(Server, String, String), Error> {
    let (mut proxy, output) = Server::start_piped(command)?;
    let mut output = BufReader::new(output);
    let mut banner = String::new();
    loop {
        let mut line = String::new();
        if output.read_line(&mut line)? == 0 {
            return Err(Error::Failed { what: "hsm-proxy dev".to_owned(), status: proxy.wait()? });
        }
        if line.starts_with("ready") {
            let rest = output.lines().map_while(Result::ok);
            std::thread::spawn(move || rest.for_each(|line| println!("{line}")));
            return Ok((proxy, banner, line));
        }
        banner.push_str(&line);
    }
}

/// Finds the TCP address in the gateway's log.
fn listen_address(log: &str) -> Option<SocketAddr> {
    log.split_once("listening on http://")?.1.split_once('\n')?.0.parse().ok()
}
