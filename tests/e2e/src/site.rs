//! Two engine replicas, and the directory in which an administrator runs commands against them.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use hsm_hosts::engines::{EngineDirectory, Replica, UNSEAL_KEY, Unseal, User};
use keycore_client::blocking::Client;
use keycore_client::{Endpoint, Identity};
use keycore_wire::{Attributes, GenerateKey, IdempotencyKey, KeyAlgorithm, KeyTemplate};
use rustix::process::Signal;
use serde_json::Value;

use crate::logins::Logins;
use crate::{
    Arguments, CommandOutput, OpensslAuthority, Program, address, binaries, binary, run, wait,
    write_private,
};

/// A generous timeout for operations that take milliseconds on an idle machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The exit code of `hsm` if the user is not logged in, or lacks a permission.
const NOT_PERMITTED: i32 = 77;

/// Settings of the engines.
#[derive(Debug, Clone, Copy)]
pub struct InstallationOptions<'a> {
    /// Parent of their directory; `None` for the system's temporary directory.
    pub parent: Option<&'a Path>,
    /// Content of their unseal file; `None` if custodians unseal them.
    pub unseal: Option<&'a str>,
    /// Whether each engine also has a TCP port.
    pub ports: bool,
    /// Additional lines for their configuration.
    pub configuration: &'a str,
}

impl Default for InstallationOptions<'_> {
    fn default() -> Self {
        Self { parent: None, unseal: Some(UNSEAL_KEY), ports: false, configuration: "" }
    }
}

/// Two replicas of an empty cluster.
///
/// The passwords of the users are in files with the users' names: `alice`, `web`, `ca`.
#[derive(Debug)]
pub struct Installation {
    // Declared before the directory, because fields are dropped in order: the processes must exit
    // first.
    engines: Program,
    directory: tempfile::TempDir,
    ports: Option<[SocketAddr; 2]>,
    logins: Logins,
}

impl Installation {
    /// Starts the engines and waits until they listen.
    ///
    /// # Panics
    ///
    /// On timeout.
    pub fn start(options: InstallationOptions<'_>) -> Self {
        let directory = options
            .parent
            .map_or_else(tempfile::tempdir, tempfile::tempdir_in)
            .expect("a writable directory");
        let root = directory.path();
        for user in ["alice", "web", "ca"] {
            write_private(&root.join(user), &format!("the password of {user}\n"));
        }
        let mut settings = "replicas = 2\n".to_owned();
        // The configuration needs fixed ports.
        let ports = options.ports.then(address::free);
        if let Some([first, second]) = ports {
            settings += &format!("listen-tcp = [\"{first}\", \"{second}\"]\n");
        }
        settings += options.configuration;
        let engines = EngineDirectory::new(root);
        let written = match options.unseal {
            Some(secret) => engines.prepare(secret, &settings),
            None => engines.configure(Unseal::Custodians, &settings),
        };
        written.expect("the engines' files are written");
        Self { engines: run_engines(root), directory, ports, logins: Logins::new() }
    }

    /// Restarts the engines and waits until they listen.
    ///
    /// # Panics
    ///
    /// On timeout.
    pub fn start_engines(&mut self) {
        self.engines = run_engines(self.directory.path());
        // The store may have been replaced, so the next commands must prove the passwords.
        self.logins = Logins::new();
    }

    /// Sends a signal to the supervisor, and waits until it has exited.
    ///
    /// # Panics
    ///
    /// On timeout.
    pub fn stop_engines(&mut self, signal: Signal) {
        self.engines.signal(signal);
        self.engines.wait(TIMEOUT);
    }

    /// Returns the path of a file in the site's directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The socket of a replica.
    pub fn socket(&self, replica: u16) -> PathBuf {
        self.replica(replica).socket()
    }

    /// The sockets of both replicas.
    pub fn endpoints(&self) -> [Endpoint; 2] {
        [0, 1].map(|replica| Endpoint::Unix(self.socket(replica)))
    }

    /// The TCP addresses of both replicas.
    ///
    /// # Panics
    ///
    /// If the site has no ports.
    #[track_caller]
    pub fn addresses(&self) -> [String; 2] {
        self.ports.expect("ports").map(|address| format!("tcp://localhost:{}", address.port()))
    }

    /// Returns a command that runs in the site's directory.
    pub fn command(&self, program: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.directory.path()).env("XDG_RUNTIME_DIR", self.directory.path());
        command.args(arguments);
        command
    }

    /// Returns an `hsm` command for these replicas.
    pub fn hsm_at(&self, replicas: &[u16], arguments: &(impl Arguments + ?Sized)) -> Command {
        let mut hsm = self.command(&binary("hsm"), &[]);
        for &replica in replicas {
            hsm.arg("--engine").arg(self.socket(replica));
        }
        let arguments = arguments.list();
        // The search for primes takes a random time, and yields the CPU to other programs.
        if arguments.contains(&"rsa") && !arguments.contains(&"--timeout") {
            hsm.args(["--timeout", "5m"]);
        }
        hsm.args(arguments);
        hsm
    }

    /// Runs `hsm` for both replicas.
    pub fn hsm(&self, arguments: &(impl Arguments + ?Sized)) -> CommandOutput {
        run(&mut self.hsm_at(&[0, 1], arguments))
    }

    /// Runs a shell command, such as a line of the manual, in which `hsm` uses these replicas.
    pub fn shell(&self, line: &str) -> CommandOutput {
        let script = format!("PATH=$PROGRAMS:$PATH; {line}");
        let mut shell = self.command(Path::new("sh"), &["-c", &script]);
        run(shell.env("PROGRAMS", binaries()).env("HSM_ENGINES", self.path("run")))
    }

    /// Like [`Self::hsm`], as a user who logs in only once. If the session has ended or does not
    /// suffice, the command is repeated [with the password](Self::with_password).
    pub fn as_user(&self, user: &str, arguments: &(impl Arguments + ?Sized)) -> CommandOutput {
        let login = self.hsm_at(&[0, 1], &User::new(user, user).run(&[]));
        let hsm = self.hsm_at(&[0, 1], &[&["--user", user], &*arguments.list()].concat());
        if let Some(mut hsm) = self.logins.resume(user, hsm, login) {
            let output = run(&mut hsm);
            if output.code != Some(NOT_PERMITTED) {
                return output;
            }
        }
        self.with_password(user, arguments)
    }

    /// Like [`Self::as_user`], with a login for this command alone.
    pub fn with_password(
        &self,
        user: &str,
        arguments: &(impl Arguments + ?Sized),
    ) -> CommandOutput {
        self.hsm(&User::new(user, user).run(&arguments.list()))
    }

    /// Runs `hsm` as a user, and returns the `data` of its JSON output.
    ///
    /// # Panics
    ///
    /// If it fails.
    #[track_caller]
    pub fn json(&self, user: &str, arguments: &(impl Arguments + ?Sized)) -> Value {
        let output =
            self.as_user(user, &[&["--output", "json"], &*arguments.list()].concat()).json();
        assert_eq!(output["error_code"], 0, "{output}");
        output["data"].clone()
    }

    /// Activates an initialized cluster with the admin alice, and creates the crypto users web and
    /// ca.
    ///
    /// # Panics
    ///
    /// If that fails.
    #[track_caller]
    pub fn activate(&self) {
        self.hsm("cluster activate --admin alice --new-password-file alice").success();
        for user in ["web", "ca"] {
            let create =
                format!("user create {user} --role crypto-user --new-password-file {user}");
            self.as_user("alice", &create).success();
        }
    }

    /// Initializes the cluster and [activates](Self::activate) it.
    ///
    /// # Panics
    ///
    /// If that fails.
    #[track_caller]
    pub fn initialize(&self) {
        self.hsm("cluster init").success();
        self.activate();
    }

    /// Creates a CA, and certificates for an initialized cluster and a client, with the commands of
    /// docs/cluster.md. Clients need `ca.crt`, `client.crt` and `client.key`.
    ///
    /// # Panics
    ///
    /// If that fails.
    #[track_caller]
    pub fn certify(&self, openssl: &Path) {
        let directory = self.path("");
        let authority = OpensslAuthority::create(openssl, &directory);
        let request =
            "cluster csr --dns localhost --ip 127.0.0.1 --key-type p384 --out cluster.csr";
        self.hsm(request).success();
        authority.sign("cluster", "serverAuth", &["-copy_extensions", "copy"]);
        let set = ["cluster", "set-certificate", "--signed-certificate", "cluster.crt"];
        self.hsm(&[&set[..], &["--trust-anchor", "ca.crt"]].concat()).success();
        let request =
            ["req", "-new", "-keyout", "client.key", "-out", "client.csr", "-subj", "/CN=proxy-1"];
        let ec = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"];
        run(&mut self.command(openssl, &[&request[..], &ec].concat())).success();
        let private = fs::Permissions::from_mode(0o600);
        fs::set_permissions(self.path("client.key"), private).expect("a key");
        authority.sign("client", "clientAuth", &[]);
    }

    /// Returns a client that is logged in as web.
    ///
    /// # Panics
    ///
    /// If the login fails.
    #[track_caller]
    pub fn client(&self, endpoints: &[Endpoint]) -> Client {
        let mut client = Client::connect(endpoints, TIMEOUT).expect("an engine");
        let web = Identity::from_file("web".parse().expect("a name"), &self.path("web"));
        client.login(&web.expect("a password")).expect("a login");
        client
    }

    /// Creates Ed25519 keys of the user web through one connection, which is faster than running
    /// `hsm` for each.
    ///
    /// # Panics
    ///
    /// If that fails.
    #[track_caller]
    pub fn generate_keys(&self, count: u32) {
        let mut client = self.client(&self.endpoints());
        for n in 0..count {
            let mut key = [0; 16];
            key[..4].copy_from_slice(&n.to_be_bytes());
            let label = format!("many-{n}").parse().expect("a label");
            let algorithm = KeyAlgorithm::Ed25519;
            let template = KeyTemplate::new(label, Attributes::SIGN);
            let generate =
                GenerateKey { idempotency_key: IdempotencyKey(key), algorithm, template };
            client.call(&generate).expect("a key");
        }
    }

    /// Waits until a replica listens, and returns its process id.
    ///
    /// # Panics
    ///
    /// On timeout.
    #[track_caller]
    pub fn pid(&self, replica: u16) -> i32 {
        self.replica(replica).await_running().as_raw_pid()
    }

    /// Kills a replica, which the supervisor then replaces. Returns its process id.
    ///
    /// # Panics
    ///
    /// If it is not running.
    #[track_caller]
    pub fn kill(&self, replica: u16) -> i32 {
        self.replica(replica).signal(Signal::KILL).as_raw_pid()
    }

    /// Waits until the supervisor has replaced a killed replica.
    ///
    /// # Panics
    ///
    /// On timeout.
    #[track_caller]
    pub fn await_replacement(&self, replica: u16, killed: i32) {
        wait::until("the replica is replaced", TIMEOUT, || {
            (self.pid(replica) != killed).then_some(())
        });
    }

    pub(crate) fn replica(&self, index: u16) -> Replica {
        EngineDirectory::new(self.directory.path()).replica(index)
    }
}

fn run_engines(directory: &Path) -> Program {
    let directory = EngineDirectory::new(directory);
    let mut command = directory.run_command(&binaries());
    let engines = Program::start(command.stdin(Stdio::null()).env_remove("CREDENTIALS_DIRECTORY"));
    for index in [0, 1] {
        directory.replica(index).await_running();
    }
    engines
}
