//! The hosts, engines and drivers that all cells share.
//!
//! One host runs all clients and upstreams, and the proxies of loopback cells. Each lane has a host
//! for the proxies of other cells, which reach the peer under test over the lane's link.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Once, OnceLock};
use std::{env, fs};

use hsm_e2e::{OpensslAuthority, Stack, StackOptions, run, tool};
use hsm_hosts::{Host, Network, PacketLink};
use tempfile::TempDir;

use super::bodies::Bodies;
use super::driver::Driver;
use super::table::{self, Cell, Peer, Row, Side, Table};
use crate::testbed;

pub(super) const SITE: &str = "*.peers.test";

pub(super) struct World<'a> {
    pub(super) lanes: Vec<Lane>,
    pub(super) peers: Host,
    pub(super) bodies: Bodies,
    pub(super) stack: Stack,
    /// The `hsm-proxy` under test.
    pub(super) program: PathBuf,
    table: &'a Table,
    builds: BTreeMap<&'a str, Once>,
    clients: BTreeMap<String, OnceLock<Driver>>,
    upstreams: BTreeMap<String, OnceLock<(Driver, u16)>>,
    next_port: AtomicU16,
    _network: Network,
    directory: TempDir,
}

impl<'a> World<'a> {
    pub(super) fn start(table: &'a Table, lanes: usize) -> Self {
        let directory = match env::var_os("HSM_TEST_LOGS") {
            Some(logs) => {
                tempfile::Builder::new().prefix("peers-").disable_cleanup(true).tempdir_in(logs)
            }
            None => tempfile::tempdir(),
        };
        let directory = directory.unwrap();
        let path = directory.path();
        let program = testbed::matrix::programs().join("hsm-proxy");
        // Every cell's proxy logs in, and engines hash passwords at a lower priority.
        let mut dev = Command::new("nice");
        dev.arg("--adjustment=-15").arg(&program);
        let stack = Stack::start_with_command(dev, StackOptions::default());
        let openssl = tool::require("openssl");
        let authority = OpensslAuthority::create(&openssl, path);
        authority.issue("site", &format!("DNS:{SITE}"), "serverAuth");
        let import = ["key", "import", "--label", "peers", "--usage", "tls-server", "--file"];
        run(stack.hsm_as("web").args(import).arg(path.join("site.key"))).success();

        // Browsers abort their requests when an address appears. So all links exist from the
        // start, and there is no IPv6, whose link-local addresses appear after a delay.
        let network = Network::create();
        let peers = Host::boot(&network, 1, path);
        peers.run("echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6 || true");
        let boot = |number| {
            let host = Host::boot(&network, number, path);
            let link = PacketLink::new([&peers, &host], table.links["slow"].shape());
            Lane { host, link }
        };
        let lanes: Vec<_> = (2..).take(lanes).map(boot).collect();
        let addresses =
            lanes.iter().flat_map(|lane| [lane.host.address(), lane.link.addresses()[1]]);
        let mut hosts = "127.0.0.1 localhost host-1\n".to_owned();
        for address in addresses.chain([Ipv4Addr::LOCALHOST]) {
            hosts += &format!("{address} {}\n", host_name(address));
        }
        fs::write(path.join("hosts"), hosts).unwrap();
        peers.run("mount --bind hosts /etc/hosts");

        Self {
            lanes,
            peers,
            bodies: Bodies::new(path.to_owned()),
            stack,
            program,
            table,
            builds: table.builds.keys().map(|name| (name.as_str(), Once::new())).collect(),
            clients: slots(&table.clients),
            upstreams: slots(&table.upstreams),
            next_port: AtomicU16::new(0),
            _network: network,
            directory,
        }
    }

    /// Returns unused ports, above those that browsers block and below the ephemeral ones. No
    /// client has a connection to them that it could reuse.
    pub(super) fn ports(&self, count: usize) -> Vec<u16> {
        (0..count).map(|_| 16384 + self.next_port.fetch_add(1, Ordering::Relaxed) % 16384).collect()
    }

    pub(super) fn client(&self, peer: Peer) -> &Driver {
        self.clients[&peer.to_string()].get_or_init(|| self.start_driver("client", peer, 0))
    }

    /// Starts the cell's upstream if necessary, and shapes the lane's link.
    pub(super) fn route<'b>(&'b self, lane: &'b Lane, cell: &Cell) -> Route<'b> {
        let name = cell.upstream.to_string();
        let (_, port) = self.upstreams[&name].get_or_init(|| {
            let port = 8000 + self.upstreams.keys().position(|key| *key == name).unwrap() as u16;
            (self.start_driver("upstream", cell.upstream, port), port)
        });
        let [near, far] = lane.link.addresses();
        let (host, listen, upstream) = match (cell.link, cell.side) {
            (None, _) => (&self.peers, Ipv4Addr::LOCALHOST, Ipv4Addr::LOCALHOST),
            (Some(_), Side::Client) => (&lane.host, far, self.peers.address()),
            (Some(_), Side::Upstream) => (&lane.host, lane.host.address(), near),
        };
        if let Some(link) = cell.link {
            lane.link.set_shape(link.shape());
        }
        Route { host, listen, upstream: (upstream, *port).into() }
    }

    fn start_driver(&self, side: &str, peer: Peer, port: u16) -> Driver {
        if let Some(name) = &peer.row.build {
            self.builds[name.as_str()].call_once(|| {
                run(&mut self.shell(peer.row, &self.table.builds[name])).success();
            });
        }
        let mut command = self.shell(peer.row, &peer.row.run);
        command.env("VERSION", peer.version).env("PORT", port.to_string());
        let log = self.peers.path(&format!("{side}-{}-{}.log", peer.name, peer.version));
        Driver::start(&mut command, &log)
    }

    /// Returns a command for the peers' host. Its environment names no HTTP proxy.
    fn shell(&self, row: &Row, script: &str) -> Command {
        let directory = self.directory.path();
        let mut command = Command::new("nsenter");
        command.args(["--all", "--target", &self.peers.namespaces().init_pid().to_string()]);
        command.args(["sh", "-ec", &format!("cd\n{}\n{script}", self.table.prelude)]);
        command.env_clear().env("PATH", env::var_os("PATH").unwrap());
        command.env("HOME", directory).env("TMPDIR", directory);
        command.env("SRC", testbed::source_path("peer_matrix"));
        if let Some((environment, program)) = &row.program {
            command.env("PROGRAM", tool::from_environment(environment, program));
        }
        command
    }
}

/// The host and the link for one cell at a time.
pub(super) struct Lane {
    host: Host,
    link: PacketLink,
}

/// The position of a cell's proxy in the network.
pub(super) struct Route<'a> {
    pub(super) host: &'a Host,
    pub(super) listen: Ipv4Addr,
    pub(super) upstream: SocketAddr,
}

/// Returns the name that clients resolve to `address`.
pub(super) fn host_name(address: Ipv4Addr) -> String {
    SITE.replace('*', &format!("ip-{address}").replace('.', "-"))
}

fn slots<T>(rows: &BTreeMap<String, Row>) -> BTreeMap<String, OnceLock<T>> {
    table::peers(rows).map(|peer| (peer.to_string(), OnceLock::new())).collect()
}
