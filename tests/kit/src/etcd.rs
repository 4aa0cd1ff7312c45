//! An etcd member on each host, configured as in docs/machines.md.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::host::Host;
use crate::network::Network;
use crate::openssl_authority::OpensslAuthority;
use crate::program::{CommandOutput, run};
use crate::wait;

/// The non-default etcd settings that `hsm-store-link` requires.
const LIMITS: [&str; 5] = [
    "--max-txn-ops=10000",
    "--max-request-bytes=8388608",
    "--quota-backend-bytes=8589934592",
    "--auto-compaction-mode=revision",
    "--auto-compaction-retention=10000",
];

/// A temporary etcd cluster with its own CA, member certificates and one client certificate.
#[derive(Debug, Clone)]
pub struct Etcd {
    directory: PathBuf,
    members: u8,
}

impl Etcd {
    /// Creates the certificates for members on the hosts 1 to `members`.
    ///
    /// # Panics
    ///
    /// If openssl fails.
    pub fn prepare(directory: &Path, members: u8) -> Self {
        std::fs::create_dir_all(directory).expect("a new directory");
        let authority = OpensslAuthority::create(Path::new("openssl"), directory);
        for number in 1..=members {
            let address = format!("IP:{},IP:127.0.0.1", Network::address(number));
            // Members also connect to each other as TLS clients.
            authority.issue(&format!("member-{number}"), &address, "serverAuth,clientAuth");
        }
        authority.issue("client", "DNS:hsm-store-link", "clientAuth");
        Self { directory: directory.to_owned(), members }
    }

    /// Returns the path of a TLS file: `ca.crt`, `client.crt` or `client.key`.
    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Returns the client URLs.
    pub fn endpoints(&self) -> Vec<String> {
        (1..=self.members).map(|number| url(number, 2379)).collect()
    }

    /// Starts or restarts the host's member.
    pub fn start(&self, host: &Host) {
        self.start_at(host, host.address());
    }

    /// Like [`Self::start`], but listens on `listen` instead of the advertised address.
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
            // Otherwise a rejoining member forces a new election. This is the default since etcd
            // 3.5.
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

    /// Runs `etcdctl` on a host against these members.
    pub fn control(&self, host: &Host, members: &[u8], arguments: &[&str]) -> CommandOutput {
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

    /// Compacts etcd up to the current revision, through the host's member. Returns whether that
    /// succeeded.
    pub fn compact(&self, host: &Host) -> bool {
        let control = |arguments: &[&str]| self.control(host, &[host.number()], arguments);
        let read = control(&["get", "/", "--write-out=json"]);
        let read: serde_json::Value = serde_json::from_str(&read.stdout).unwrap_or_default();
        let revision = read["header"]["revision"].as_u64();
        revision
            .is_some_and(|revision| control(&["compact", &revision.to_string()]).code == Some(0))
    }

    /// Waits until the host's member serves a linearizable read, which needs a quorum.
    ///
    /// # Panics
    ///
    /// On timeout.
    #[track_caller]
    pub fn await_member(&self, host: &Host) {
        wait::eventually("etcd answers", || {
            let read = self.control(host, &[host.number()], &["--command-timeout=2s", "get", "/"]);
            read.code == Some(0)
        });
    }
}

fn url(number: u8, port: u16) -> String {
    format!("https://{}:{port}", Network::address(number))
}
