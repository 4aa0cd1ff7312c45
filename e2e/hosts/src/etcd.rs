//! etcd on each host, as docs/machines.md has it.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::host::Host;
use crate::network::Network;
use crate::openssl_authority::OpensslAuthority;
use crate::program::{Finished, run};
use crate::wait;

/// What `hsm-store-link` needs of etcd, beyond its defaults.
const LIMITS: [&str; 5] = [
    "--max-txn-ops=10000",
    "--max-request-bytes=8388608",
    "--quota-backend-bytes=8589934592",
    "--auto-compaction-mode=revision",
    "--auto-compaction-retention=10000",
];

/// The files of an etcd cluster that are made for the run: a CA, the members' certificates, and one
/// for clients.
#[derive(Debug, Clone)]
pub struct Etcd {
    directory: PathBuf,
    members: u8,
}

impl Etcd {
    /// Makes the certificates for members on the hosts 1 to `members`.
    ///
    /// # Panics
    ///
    /// If openssl fails.
    pub fn prepare(directory: &Path, members: u8) -> Self {
        std::fs::create_dir_all(directory).expect("a new directory");
        let authority = OpensslAuthority::create(Path::new("openssl"), directory);
        for number in 1..=members {
            let address = format!("IP:{},IP:127.0.0.1", Network::address(number));
            // Members are each other's clients.
            authority.issue(&format!("member-{number}"), &address, "serverAuth,clientAuth");
        }
        authority.issue("client", "DNS:hsm-store-link", "clientAuth");
        Self { directory: directory.to_owned(), members }
    }

    /// A file of the certificates: `ca.crt`, `client.crt`, `client.key`.
    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// The addresses for clients.
    pub fn endpoints(&self) -> Vec<String> {
        (1..=self.members).map(|number| url(number, 2379)).collect()
    }

    /// Starts the host's member, for the first time or again.
    pub fn start(&self, host: &Host) {
        self.start_at(host, host.address());
    }

    /// The same, but the member listens at another address than the one that it is known by.
    pub(crate) fn start_at(&self, host: &Host, listen: Ipv4Addr) {
        let number = host.number();
        let peers: Vec<_> = (1..=self.members)
            .map(|number| format!("host-{number}={}", url(number, 2380)))
            .collect();
        let mut arguments = vec![
            format!("--name=host-{number}"),
            "--data-dir=etcd".to_owned(),
            format!("--listen-client-urls=https://{listen}:2379"),
            format!("--advertise-client-urls={}", url(number, 2379)),
            format!("--listen-peer-urls=https://{listen}:2380"),
            format!("--initial-advertise-peer-urls={}", url(number, 2380)),
            format!("--initial-cluster={}", peers.join(",")),
            // Or a member that was cut off deposes the leader. The default since etcd 3.5.
            "--pre-vote".to_owned(),
            "--logger=zap".to_owned(),
        ];
        for prefix in ["", "peer-"] {
            let file = |name: &str| self.file(name).display().to_string();
            arguments.extend([
                format!("--{prefix}client-cert-auth"),
                format!("--{prefix}trusted-ca-file={}", file("ca.crt")),
                format!("--{prefix}cert-file={}", file(&format!("member-{number}.crt"))),
                format!("--{prefix}key-file={}", file(&format!("member-{number}.key"))),
            ]);
        }
        arguments.extend(LIMITS.map(str::to_owned));
        host.start("etcd", Path::new("etcd"), &arguments);
    }

    /// Runs `etcdctl` on a host for some of the members.
    pub fn control(&self, host: &Host, members: &[u8], arguments: &[&str]) -> Finished {
        let urls: Vec<_> = members.iter().map(|&number| url(number, 2379)).collect();
        let mut command = Command::new("nsenter");
        command.args(["--net", "--target", &host.namespaces().init_pid().to_string(), "etcdctl"]);
        command.env("ETCDCTL_API", "3").args(["--endpoints", &urls.join(",")]);
        for (option, file) in
            [("--cacert", "ca.crt"), ("--cert", "client.crt"), ("--key", "client.key")]
        {
            command.arg(option).arg(self.file(file));
        }
        run(command.args(arguments))
    }

    /// Has etcd forget all its history, by a host's member. Returns whether it did.
    pub fn compact(&self, host: &Host) -> bool {
        let control = |arguments: &[&str]| self.control(host, &[host.number()], arguments);
        let read = control(&["get", "/", "--write-out=json"]);
        let read: serde_json::Value = serde_json::from_str(&read.stdout).unwrap_or_default();
        let revision = read["header"]["revision"].as_u64();
        revision.is_some_and(|at| control(&["compact", &at.to_string()]).code == Some(0))
    }

    /// Waits until a host's member answers with the cluster's consent.
    ///
    /// # Panics
    ///
    /// If it doesn't in time.
    #[track_caller]
    pub fn await_member(&self, host: &Host) {
        wait::eventually("etcd answers", || {
            let asked = self.control(host, &[host.number()], &["--command-timeout=2s", "get", "/"]);
            asked.code == Some(0)
        });
    }
}

fn url(number: u8, port: u16) -> String {
    format!("https://{}:{port}", Network::address(number))
}
