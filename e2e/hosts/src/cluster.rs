//! One cluster on several hosts, set up by the commands that a user would run.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use crate::engines::User;
use crate::etcd::Etcd;
use crate::file::write_private;
use crate::host::Host;
use crate::machine::{Machine, PASSWORD, SITE, Setting, TLS_NAME};
use crate::network::Network;
use crate::openssl_authority::OpensslAuthority;

/// Number of the host without engines.
const VISITOR: u8 = 100;

/// Lines of each log that a failed test shows.
const LAST_LINES: usize = 25;

/// The hosts of a cluster. Dropping this ends them and removes their files.
///
/// [`Cluster::boot`] starts no program. [`Cluster::start`] does all the rest; whoever wants another
/// order or other files calls its steps.
#[derive(Debug)]
pub struct Cluster {
    machines: Vec<Machine>,
    visitor: Machine,
    network: Network,
    setting: Arc<Setting>,
    // Last, because fields are dropped in order: the processes must end first.
    directory: TempDir,
}

/// The shape of a cluster.
#[derive(Debug, Clone, Copy)]
pub struct ClusterOptions {
    /// Number of hosts for engines. They are numbered from 1.
    pub machines: u8,
    /// So many of them, the first ones, have a member of etcd. With 0, write each `link.toml`.
    pub etcd_members: u8,
    /// `stale-for` of the engines.
    pub stale_for: &'static str,
    /// What is added to each round trip to another host's member of etcd.
    pub round_trip: Duration,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self { machines: 3, etcd_members: 3, stale_for: "1h", round_trip: Duration::ZERO }
    }
}

impl Cluster {
    /// Boots the hosts and writes their files. `programs` is the directory of the binaries.
    ///
    /// # Panics
    ///
    /// If that fails, as all methods do.
    pub fn boot(programs: &Path, options: ClusterOptions) -> Self {
        let directory = tempfile::Builder::new().prefix("hsm-hosts-").tempdir();
        let directory = directory.expect("a temporary directory");
        let root = directory.path();
        write_private(&root.join("password"), PASSWORD);
        write_private(&root.join("unseal"), "the unseal secret of a cluster for trials");
        let setting = Arc::new(Setting {
            programs: programs.canonicalize().expect("the directory of the programs"),
            directory: root.to_owned(),
            etcd: Etcd::prepare(&root.join("etcd"), options.etcd_members),
            round_trip: options.round_trip,
        });
        let network = Network::create();
        let install = |number| {
            let host = Host::boot(&network, number, &root.join(format!("host-{number}")));
            Machine::install(host, Arc::clone(&setting), options.stale_for)
        };
        let (machines, visitor) = ((1..=options.machines).map(install).collect(), install(VISITOR));
        Self { machines, visitor, network, setting, directory }
    }

    /// Makes the cluster on host 1, publishes it, and has all others join. Starts no proxy.
    pub fn start(&self) {
        self.start_etcd();
        self.bootstrap();
        self.machine(1).publish();
        self.machines[1..].iter().for_each(Machine::join);
    }

    /// Starts all members of etcd, and waits until they answer.
    pub fn start_etcd(&self) {
        let members = || self.machines.iter().filter(|machine| machine.has_etcd());
        members().for_each(Machine::start_etcd);
        members().for_each(|machine| self.etcd().await_member(machine));
    }

    /// Kills all members of etcd. Their data stay, in the directory `etcd` of each host.
    pub fn stop_etcd(&self) {
        self.machines.iter().for_each(Machine::stop_etcd);
    }

    /// Starts the engines of host 1 and makes a cluster in their own store: its certificate for
    /// [`TLS_NAME`], the admin `alice`, the crypto user `web`, and the key `www` of [`SITE`].
    pub fn bootstrap(&self) {
        let first = self.machine(1);
        first.start_engines();
        first.hsm("cluster init").success();
        let authority = OpensslAuthority::create(Path::new("openssl"), self.directory.path());
        let certify = |name| authority.sign(name, "serverAuth", &["-copy_extensions", "copy"]);
        authority.issue("client", "DNS:client", "clientAuth");
        first.hsm(&format!("cluster csr --dns {TLS_NAME} --out ../cluster.csr")).success();
        certify("cluster");
        let files = "--signed-certificate ../cluster.crt --trust-anchor ../ca.crt";
        first.hsm(&format!("cluster set-certificate {files}")).success();
        let [alice, web] = ["alice", "web"].map(|name| User::new(name, "../password"));
        for arguments in alice.activate(&[web]) {
            first.hsm(&arguments.join(" ")).success();
        }
        let key = "key generate-asymmetric-pair ec --curve p256 --label www --usage tls-server";
        first.hsm_as("web", key).success();
        first.hsm_as("web", &format!("cert csr --key www --dns {SITE} --out ../www.csr")).success();
        certify("www");
    }

    /// The machine on a host, from 1. Engines count machines from 0, in the order of joining.
    pub fn machine(&self, host: u8) -> &Machine {
        &self.machines[usize::from(host) - 1]
    }

    /// All machines.
    pub fn machines(&self) -> &[Machine] {
        &self.machines
    }

    /// One more host, for clients, or for a proxy without engines beside it.
    pub const fn client_host(&self) -> &Machine {
        &self.visitor
    }

    /// The network between the hosts.
    pub const fn network(&self) -> &Network {
        &self.network
    }

    /// The shared store.
    pub fn etcd(&self) -> &Etcd {
        &self.setting.etcd
    }

    /// A file that all hosts have, as `../NAME`: `password`, `unseal`, and once the cluster is
    /// [founded](Self::bootstrap), `ca.crt`, `client.crt`, `client.key` and `www.crt`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}

impl Drop for Cluster {
    /// After a panic, shows the end of the logs. With `HSM_KEEP_HOSTS` set, the files stay then.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for machine in self.machines.iter().chain([&self.visitor]) {
            for name in ["engines", "link", "proxy"] {
                let log = machine.log(name);
                for line in log.lines().skip(log.lines().count().saturating_sub(LAST_LINES)) {
                    eprintln!("host {} {name}: {line}", machine.number());
                }
            }
        }
        if std::env::var_os("HSM_KEEP_HOSTS").is_some() {
            self.directory.disable_cleanup(true);
            eprintln!("the hosts' files stay in {}", self.directory.path().display());
        }
    }
}
