//! Reads `table.toml`, and lists its cells.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use hsm_hosts::LinkShape;
use serde::Deserialize;

use crate::testbed;

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(super) struct Table {
    /// Shell commands that precede every build and every driver.
    pub(super) prelude: String,
    pub(super) builds: BTreeMap<String, String>,
    pub(super) clients: BTreeMap<String, Row>,
    pub(super) upstreams: BTreeMap<String, Row>,
    pub(super) links: BTreeMap<String, Link>,
    partner_client: String,
    partner_upstream: String,
    scenario: Vec<Scenario>,
}

impl Table {
    pub(super) fn read() -> Self {
        testbed::read_toml("peer_matrix/table.toml")
    }

    pub(super) fn cells(&self) -> Vec<Cell<'_>> {
        let client = find(&self.clients, &self.partner_client);
        let upstream = find(&self.upstreams, &self.partner_upstream);
        let mut cells = Vec::new();
        for scenario in &self.scenario {
            let select = |rows, names: &[String]| -> Vec<_> {
                if scenario.clients.is_empty() && scenario.upstreams.is_empty() {
                    peers(rows).filter(|peer| !peer.row.only_by_name).collect()
                } else {
                    names.iter().map(|name| find(rows, name)).collect()
                }
            };
            let clients = select(&self.clients, &scenario.clients).into_iter();
            let upstreams = select(&self.upstreams, &scenario.upstreams).into_iter();
            let pairs = clients
                .map(|client| (Side::Client, client, upstream))
                .chain(upstreams.map(|upstream| (Side::Upstream, client, upstream)));
            for (side, client, upstream) in pairs {
                for link_name in &scenario.links {
                    let link = (link_name != "loopback").then(|| &self.links[link_name]);
                    cells.push(Cell { scenario, side, client, upstream, link, link_name });
                }
            }
        }
        cells
    }
}

/// A client or an upstream.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(super) struct Row {
    versions: Vec<String>,
    /// The key of a command in `builds`, which runs once before the driver.
    pub(super) build: Option<String>,
    /// The shell command that starts the driver.
    pub(super) run: String,
    /// An environment below `target` and a program in it, which the commands get as `$PROGRAM`.
    pub(super) program: Option<(String, String)>,
    /// The kinds of transfers that the driver does not make.
    #[serde(default)]
    lacks: Vec<Kind>,
    /// Leaves it out of the scenarios for all peers.
    #[serde(default)]
    only_by_name: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(super) struct Link {
    kbit: u32,
    round_trip_ms: u64,
    queue_ms: u64,
    #[serde(default)]
    loss: f64,
    /// Longer bodies are shortened to this length.
    pub(super) max_bytes: Option<usize>,
}

impl Link {
    pub(super) fn shape(&self) -> LinkShape {
        LinkShape {
            kbit_per_second: self.kbit,
            round_trip: Duration::from_millis(self.round_trip_ms),
            queue: Duration::from_millis(self.queue_ms),
            loss: self.loss,
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(super) struct Scenario {
    pub(super) name: String,
    #[serde(default)]
    pub(super) ci: bool,
    /// The peers under test, as `NAME/VERSION`. If both lists are empty, all peers are.
    #[serde(default)]
    clients: Vec<String>,
    #[serde(default)]
    upstreams: Vec<String>,
    links: Vec<String>,
    /// They run at the same time, each on a new connection.
    transfers: Vec<Transfer>,
    /// How often a race is repeated on loopback.
    pub(super) rounds: Option<usize>,
    /// Happens in the middle of the bodies.
    pub(super) event: Option<Event>,
    /// The proxy's `[timeouts]`.
    #[serde(default)]
    pub(super) timeouts: toml::Table,
    /// The time after which a request counts as hanging, if the default is too short.
    pub(super) max_seconds: Option<u64>,
    /// Accepts a failure that the control shares. If all scenarios did, a broken driver would pass.
    #[serde(default)]
    pub(super) control_may_fail: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub(super) struct Transfer {
    pub(super) kind: Kind,
    pub(super) bytes: usize,
    /// The number of concurrent requests, each with a different body.
    pub(super) streams: Option<usize>,
    /// The bytes per second that the receiver reads, or 0 for no limit.
    pub(super) rate: usize,
    /// The upstream's delay before it responds, and its increase from one stream to the next.
    pub(super) delay_ms: usize,
    pub(super) spacing_ms: usize,
    /// The number of Early Hints that the upstream sends before that delay.
    pub(super) hints: usize,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Kind {
    #[default]
    Download,
    /// An upload with `Content-Length`.
    Upload,
    /// An upload without a length.
    Chunked,
    /// An upload with `Expect: 100-continue`.
    Expect,
    /// An upload that the upstream answers with 413 before it reads the body.
    Refused,
    /// The images of a page.
    Images,
    /// Two stylesheets and the scripts of a page, which must arrive compressed.
    Assets,
}

#[derive(Clone, Copy, Deserialize, PartialEq)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Event {
    Reload,
    Upgrade,
    Stop,
}

pub(super) struct Cell<'a> {
    pub(super) scenario: &'a Scenario,
    /// The side of the peer under test, and so of the link.
    pub(super) side: Side,
    pub(super) client: Peer<'a>,
    pub(super) upstream: Peer<'a>,
    /// `None` for loopback.
    pub(super) link: Option<&'a Link>,
    link_name: &'a str,
}

impl Cell<'_> {
    pub(super) fn transfers(&self) -> impl Iterator<Item = &Transfer> {
        let lacks = &self.client.row.lacks;
        self.scenario.transfers.iter().filter(|transfer| !lacks.contains(&transfer.kind))
    }
}

impl fmt::Display for Cell<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (side, peer) = match self.side {
            Side::Client => ("client", self.client),
            Side::Upstream => ("upstream", self.upstream),
        };
        write!(out, "{side} {peer} {} {}", self.scenario.name, self.link_name)
    }
}

#[derive(Clone, Copy)]
pub(super) enum Side {
    Client,
    Upstream,
}

/// A client or an upstream with one of its HTTP versions.
#[derive(Clone, Copy)]
pub(super) struct Peer<'a> {
    pub(super) name: &'a str,
    pub(super) version: &'a str,
    pub(super) row: &'a Row,
}

impl fmt::Display for Peer<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.name, self.version)
    }
}

pub(super) fn peers(rows: &BTreeMap<String, Row>) -> impl Iterator<Item = Peer<'_>> {
    rows.iter()
        .flat_map(|(name, row)| row.versions.iter().map(move |version| Peer { name, version, row }))
}

fn find<'a>(rows: &'a BTreeMap<String, Row>, name: &str) -> Peer<'a> {
    let peer = peers(rows).find(|peer| peer.to_string() == name);
    peer.unwrap_or_else(|| panic!("table.toml has no peer {name}"))
}
