//! One cluster on several hosts, set up by the commands that a user would run.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use crate::engines::{UNSEAL_KEY, User};
use crate::etcd::Etcd;
use crate::file::write_private;
use crate::host::Host;
use crate::machine::{Machine, PASSWORD, SITE, SharedSettings, TLS_NAME};
use crate::network::Network;
use crate::openssl_authority::OpensslAuthority;

/// Number of the client host, which runs no engines.
const CLIENT_HOST: u8 = 100;

/// Number of lines from the end of each log that a failed test prints.
const LOG_TAIL_LINES: usize = 25;

/// The hosts of a cluster. Dropping this kills them and removes their files.
///
/// [`Cluster::boot`] starts no program, and [`Cluster::start`] does the rest. A test that needs
/// another order or other files calls the individual steps instead.
#[derive(Debug)]
pub struct Cluster {
    machines: Vec<Machine>,
    client_host: Machine,
    network: Network,
    settings: Arc<SharedSettings>,
    // Declared last, because fields are dropped in order: the processes must exit first.
    directory: TempDir,
}

/// The size and settings of a cluster.
#[derive(Debug, Clone, Copy)]
pub struct ClusterOptions {
    /// Number of hosts for engines. They are numbered from 1.
    pub machines: u8,
    /// Number of hosts, from host 1, that run an etcd member. With 0, the test must write each
    /// `link.toml`.
    pub etcd_members: u8,
    /// `stale-for` of the engines.
    pub stale_for: &'static str,
    /// Latency added to each round trip to another host's etcd member.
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
    /// On any failure. The other methods panic likewise.
    pub fn boot(programs: &Path, options: ClusterOptions) -> Self {
        let directory = tempfile::Builder::new().prefix("hsm-hosts-").tempdir();
        let directory = directory.expect("a temporary directory");
        let root = directory.path();
        write_private(&root.join("password"), PASSWORD);
        write_private(&root.join("unseal"), UNSEAL_KEY);
        let settings = Arc::new(SharedSettings {
            programs: programs.canonicalize().expect("the directory of the programs"),
            directory: root.to_owned(),
            etcd: Etcd::prepare(&root.join("etcd"), options.etcd_members),
            round_trip: options.round_trip,
        });
        let network = Network::create();
        let install = |number| {
            let host = Host::boot(&network, number, &root.join(format!("host-{number}")));
            Machine::install(host, Arc::clone(&settings), options.stale_for)
        };
        let machines = (1..=options.machines).map(install).collect();
        let client_host = install(CLIENT_HOST);
        Self { machines, client_host, network, settings, directory }
    }

    /// Bootstraps the cluster on host 1, publishes it, and joins the other hosts. Starts no proxy.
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

    /// Kills all etcd members. Their data remains in the directory `etcd` of each host.
    pub fn stop_etcd(&self) {
        self.machines.iter().for_each(Machine::stop_etcd);
    }

    /// Starts the engines of host 1 and creates a cluster in their local store, with a certificate
    /// for [`TLS_NAME`], the admin `alice`, the crypto user `web`, and the key `www` for [`SITE`].
    pub fn bootstrap(&self) {
        let first = self.machine(1);
        first.start_engines();
        first.hsm("cluster init").success();
        let authority = OpensslAuthority::create(Path::new("openssl"), self.directory.path());
        let certify = |name| authority.sign(name, "serverAuth", &["-copy_extensions", "copy"]);
        authority.issue("client", "DNS:client", "clientAuth");
        let request = format!("cluster csr --dns {TLS_NAME} --key-type p384 --out ../cluster.csr");
        first.hsm(&request).success();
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

    /// Returns the machine on a host. Hosts are numbered from 1, whereas engines number machines
    /// from 0, in the order of joining.
    pub fn machine(&self, host: u8) -> &Machine {
        &self.machines[usize::from(host) - 1]
    }

    /// All machines.
    pub fn machines(&self) -> &[Machine] {
        &self.machines
    }

    /// Returns an additional host for clients, or for a proxy without local engines.
    pub const fn client_host(&self) -> &Machine {
        &self.client_host
    }

    /// The network between the hosts.
    pub const fn network(&self) -> &Network {
        &self.network
    }

    /// The shared store.
    pub fn etcd(&self) -> &Etcd {
        &self.settings.etcd
    }

    /// Returns the path of a file that all hosts see as `../NAME`: `password`, `unseal` and, after
    /// [`Self::bootstrap`], `ca.crt`, `client.crt`, `client.key` and `www.crt`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}

impl Drop for Cluster {
    /// After a panic, prints the end of the logs, and keeps the files if `HSM_KEEP_HOSTS` is set.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for machine in self.machines.iter().chain([&self.client_host]) {
            for name in ["engines", "link", "proxy"] {
                let log = machine.log(name);
                for line in log.lines().skip(log.lines().count().saturating_sub(LOG_TAIL_LINES)) {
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
