//! The product on one host: etcd, the link, two engines and a proxy.

use std::net::Ipv4Addr;
use std::ops::Deref;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use crate::engines::{EngineDirectory, Unseal};
use crate::etcd::Etcd;
use crate::file::write_private;
use crate::host::Host;
use crate::program::{CommandOutput, run};
use crate::{delay, wait};

/// Password of all users. Not a secret: the cluster is unreachable from outside this machine.
pub const PASSWORD: &str = "correct horse battery";
/// The name in the cluster's certificate.
pub const TLS_NAME: &str = "engines.hsm.test";
/// The site that proxies serve on port 443. Its upstream is the proxy's own admin listener, with
/// pages like `/metrics`.
pub const SITE: &str = "www.hsm.test";

/// Ports of the engines.
const PORTS: [u16; 2] = [2223, 2224];

/// A [`Host`] with `engine.toml`, `link.toml` and `proxy.toml`, in the zone `zone-NUMBER`.
///
/// Its programs are named `etcd`, `link`, `engines` and `proxy`, for [`Host::log`] and
/// [`Host::signal`]. Starting a running program does nothing. Methods panic on failure, except
/// those that return a [`CommandOutput`]. A `line` is split into arguments at spaces.
#[derive(Debug)]
pub struct Machine {
    host: Host,
    settings: Arc<SharedSettings>,
}

/// Settings shared by all machines of a cluster.
#[derive(Debug)]
pub(crate) struct SharedSettings {
    pub(crate) programs: PathBuf,
    pub(crate) directory: PathBuf,
    pub(crate) etcd: Etcd,
    pub(crate) round_trip: Duration,
}

impl Machine {
    pub(crate) fn install(host: Host, settings: Arc<SharedSettings>, stale_for: &str) -> Self {
        let machine = Self { host, settings };
        machine.configure_engines(&format!("[cluster]\nstale-for = {stale_for:?}\n"));
        machine.configure_link(&machine.etcd_table());
        machine.configure_proxy(&machine.sockets().map(|path| path.display().to_string()), "");
        if machine.has_etcd() && !machine.settings.round_trip.is_zero() {
            for port in [2379, 2380] {
                delay::relay(&machine, port, machine.settings.round_trip);
            }
        }
        machine
    }

    /// Writes `engine.toml`. It ends with `extra`, which may contain the `[cluster]` table.
    pub fn configure_engines(&self, extra: &str) {
        let text = format!(
            "listen-tcp = {:?}\nzone = \"zone-{}\"\n{extra}",
            PORTS.map(|port| format!("{}:{port}", self.address())),
            self.number(),
        );
        let unseal = self.settings.directory.join("unseal");
        self.engines().configure(Unseal::File(&unseal), &text).expect("the file is written");
    }

    /// Writes `link.toml`. It ends with `extra`, which must contain the shared store's table.
    pub fn configure_link(&self, extra: &str) {
        self.write("link.toml", &format!("socket-dir = {:?}\n{extra}", self.path("run")));
    }

    /// Returns the `[etcd]` table. The local member comes first, because the link tries it first.
    pub fn etcd_table(&self) -> String {
        let etcd = &self.settings.etcd;
        let mut endpoints = etcd.endpoints();
        if self.has_etcd() {
            endpoints.rotate_left(usize::from(self.number()) - 1);
        }
        let [ca, certificate, key] =
            ["ca.crt", "client.crt", "client.key"].map(|name| etcd.file(name));
        format!(
            "[etcd]\nendpoints = {endpoints:?}\nca = {ca:?}\ncertificate = {certificate:?}\n\
             key = {key:?}\n"
        )
    }

    /// Writes `proxy.toml`. It ends with the table `[hsm]`, and then `extra`.
    pub fn configure_proxy(&self, engines: &[String], extra: &str) {
        let [www, password, ca, certificate, key] =
            ["www.crt", "password", "ca.crt", "client.crt", "client.key"]
                .map(|name| self.settings.directory.join(name));
        let address = self.address();
        let text = format!(
            "[proxy]\nlisten = [\"{address}:443\"]\nworkers = 1\n\
             admin-listen = \"127.0.0.1:9443\"\nadmin-hosts = [{SITE:?}]\n\n\
             [limits]\nexempt = [\"10.77.0.0/24\"]\n\n\
             [[site]]\nhost = {SITE:?}\ncert = {www:?}\nto = \"http://127.0.0.1:9443\"\n\n\
             [hsm]\nengines = {engines:?}\nuser = \"web\"\npassword-file = {password:?}\n\
             tls-ca = {ca:?}\ntls-certificate = {certificate:?}\ntls-key = {key:?}\n\
             tls-name = {TLS_NAME:?}\n{extra}"
        );
        self.write("proxy.toml", &text);
    }

    /// Writes `proxy.toml` with the local engines and a `members-file`. After a reboot, such a
    /// proxy can log in at other machines before its local engines reach the shared store.
    pub fn enable_members_file(&self) {
        let extra = format!("members-file = {:?}\n", self.path("members.json"));
        self.configure_proxy(&self.sockets().map(|path| path.display().to_string()), &extra);
    }

    /// Writes a file in the host's directory that only its owner can read.
    pub fn write(&self, name: &str, text: &str) {
        write_private(&self.path(name), text);
    }

    /// The engines' Unix sockets. This process can connect to them even during a partition.
    pub fn sockets(&self) -> [PathBuf; 2] {
        [0, 1].map(|index| self.engines().replica(index).socket())
    }

    /// The `tcp://` addresses of its engines.
    pub fn addresses(&self) -> [String; 2] {
        PORTS.map(|port| format!("tcp://{}:{port}", self.address()))
    }

    /// Returns whether this host has an etcd member.
    pub fn has_etcd(&self) -> bool {
        usize::from(self.number()) <= self.settings.etcd.endpoints().len()
    }

    /// Starts its member of etcd, if it has one. Does not wait for it.
    pub fn start_etcd(&self) {
        if self.has_etcd() && !self.is_running("etcd") {
            let is_relayed = !self.settings.round_trip.is_zero();
            let listen = if is_relayed { Ipv4Addr::LOCALHOST } else { self.address() };
            self.settings.etcd.start_at(self, listen);
        }
    }

    /// Kills its member of etcd.
    pub fn stop_etcd(&self) {
        self.stop("etcd", "KILL");
    }

    /// Starts the link. Does not wait for it.
    pub fn start_link(&self) {
        self.serve("link", "hsm-store-link", "link.toml");
    }

    /// Stops the link.
    pub fn stop_link(&self) {
        self.stop("link", "TERM");
    }

    /// Starts the engines, and waits until both listen.
    #[track_caller]
    pub fn start_engines(&self) {
        self.serve("engines", "hsm-engine", "engine.toml");
        wait::eventually("the engines listen", || {
            assert!(self.is_running("engines"), "{}", self.log("engines"));
            ["run/engine-0", "run/engine-1"].iter().all(|replica| self.is_running(replica))
                && (0..2).all(|index| self.engines().replica(index).is_listening())
        });
    }

    /// Stops the engines.
    pub fn stop_engines(&self) {
        self.stop("engines", "TERM");
    }

    /// Starts the proxy, and waits until it serves a request.
    #[track_caller]
    pub fn start_proxy(&self) {
        self.spawn_proxy();
        wait::eventually("the proxy serves", || {
            assert!(self.is_running("proxy"), "{}", self.log("proxy"));
            self.curl(self, "/").code == Some(0)
        });
    }

    /// Starts the proxy. Does not wait for it.
    pub fn spawn_proxy(&self) {
        self.serve("proxy", "hsm-proxy", "proxy.toml");
    }

    /// Stops the proxy.
    pub fn stop_proxy(&self) {
        self.stop("proxy", "TERM");
    }

    /// Restarts etcd, engines and link, as after [`Host::kill`]. Does not wait until the engines
    /// reach the shared store.
    #[track_caller]
    pub fn restart(&self) {
        self.start_etcd();
        self.start_engines();
        self.start_link();
    }

    fn engines(&self) -> EngineDirectory {
        EngineDirectory::new(&self.path(""))
    }

    fn serve(&self, name: &str, program: &str, file: &str) {
        if !self.is_running(name) {
            let arguments =
                ["run".into(), "--config".into(), self.path(file).display().to_string()];
            self.start(name, &self.settings.programs.join(program), &arguments);
        }
    }

    /// Starts engines and link, publishes the store, and waits until it is reachable.
    #[track_caller]
    pub fn publish(&self) {
        self.attach_store("publish");
    }

    /// Starts engines and link, joins the cluster, and waits until the store is reachable.
    #[track_caller]
    pub fn join(&self) {
        self.attach_store("join");
    }

    #[track_caller]
    fn attach_store(&self, command: &str) {
        self.start_engines();
        self.start_link();
        // On a busy machine etcd may time out. Both commands are safe to retry.
        wait::eventually(&format!("hsm-engine store {command} succeeds"), || {
            let result = self.store(command);
            if result.code != Some(0) {
                eprintln!("host {}: {}", self.number(), result.stderr.trim());
            }
            result.code == Some(0)
        });
        self.await_store();
    }

    /// Waits until `web` can log in at each engine, which requires a commit in the shared store.
    #[track_caller]
    pub fn await_store(&self) {
        for index in [0, 1] {
            let line = format!("--engine run/engine-{index}.sock crypto random --length 1");
            wait::eventually("the engine reaches the shared store", || {
                self.hsm_as("web", &line).code == Some(0)
            });
        }
    }

    /// Runs `hsm-engine store`.
    pub fn store(&self, line: &str) -> CommandOutput {
        run(self
            .command("hsm-engine", &format!("store {line} --config"))
            .arg(self.path("engine.toml")))
    }

    /// Returns the output of `hsm-engine store status --json`.
    #[track_caller]
    pub fn status(&self) -> Value {
        self.store("status --json").json()
    }

    /// Runs `hsm` against this host's engines, unless the line has `--engine`.
    pub fn hsm(&self, line: &str) -> CommandOutput {
        run(&mut self.command("hsm", line))
    }

    /// Like [`Self::hsm`], as a user whose password is [`PASSWORD`].
    pub fn hsm_as(&self, user: &str, line: &str) -> CommandOutput {
        self.hsm(&format!("--user {user} --password-file ../password {line}"))
    }

    /// Requests a path of [`SITE`] from the proxy on the host `proxy`, with curl on this host.
    pub fn curl(&self, proxy: &Host, path: &str) -> CommandOutput {
        let mut curl = self.namespaces().command(&self.path(""), &["curl", "-sS", "-m", "20"]);
        curl.args(["--cacert", "../ca.crt", "--resolve"]);
        run(curl.args([format!("{SITE}:443:{}", proxy.address()), format!("https://{SITE}{path}")]))
    }

    /// Returns a command that runs one of the workspace's programs on the host, in its directory.
    /// The environment lets `hsm` reach all engines. The program is killed after two minutes.
    pub fn command(&self, program: &str, line: &str) -> Command {
        let common = &self.settings.directory;
        let mut command = self.namespaces().command(&self.path(""), &[]);
        for (variable, value) in [
            ("XDG_RUNTIME_DIR", self.path("")),
            ("HSM_ENGINES", self.path("run")),
            ("HSM_TLS_CA", common.join("ca.crt")),
            ("HSM_TLS_CERTIFICATE", common.join("client.crt")),
            ("HSM_TLS_KEY", common.join("client.key")),
            ("HSM_TLS_NAME", TLS_NAME.into()),
        ] {
            command.arg(format!("{variable}={}", value.display()));
        }
        command.arg(self.settings.programs.join(program)).args(line.split_whitespace());
        command
    }
}

impl Deref for Machine {
    type Target = Host;

    fn deref(&self) -> &Host {
        &self.host
    }
}
