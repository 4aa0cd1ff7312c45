//! `cargo xtask bench page`: measures how soon a browser can use a page on an emulated link.
//!
//! All servers share one network namespace. Each browser has its own, and its own link to them, so
//! that slow loads can run concurrently.

mod browser;
mod content;
mod hinting;
mod link;
mod table;

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use hsm_hosts::tool::find;
use hsm_hosts::{Host, LinkShape, Network, namespaces};
use serde_json::{Map, json};

use super::cores::{Cores, version_of};
use super::peers::{Kind, Peer, Settings, Testbed};
use super::results::{now, write_json};
use super::upstream::{self, Upstream};
use super::{Bench, machine, select};
use browser::{Browser, Lane};
use content::{DOWNLOAD, HINTS, PAGES, Page, WARM_UP};
use link::{LINKS, Link, MEDIUM, PROTOCOLS, Protocol, SLOW, TYPICAL};
use table::Table;
use xtask::cargo::Workspace;
use xtask::error::Error;
use xtask::tools;

const SERVERS: [(&str, Server); 5] = [
    ("hsm-proxy", Server::Ours),
    ("hsm-proxy-files", Server::Files),
    ("nginx", Server::Nginx),
    ("haproxy", Server::Haproxy),
    ("caddy", Server::Caddy),
];

/// The link whose results are plotted.
pub(super) const SLOW_LINK_SHAPE: LinkShape = SLOW.shape;

const FIREFOX: &str = "firefox";

const MAX_LANES: u16 = 100;

/// The delay between the lanes' first loads. A browser needs the most CPU time at a load's start.
const STAGGER: Duration = Duration::from_millis(700);

#[derive(Clone, Copy)]
enum Server {
    Ours,
    Files,
    Nginx,
    Haproxy,
    Caddy,
}

pub(super) fn run(
    bench: &Bench,
    programs: &Path,
    workspace: &Workspace,
    cores: &Cores,
) -> Result<(), Error> {
    let names = &bench.scenario;
    let known = PAGES.iter().map(|it| it.name).chain(LINKS.map(|it| it.name));
    let known = known.chain(PROTOCOLS.map(|it| it.name)).chain(SERVERS.map(|it| it.0));
    select(known.chain([FIREFOX]).map(|name| (name, ())).collect(), names)?;
    let is_firefox = names.iter().any(|name| name == FIREFOX);
    let browser = if is_firefox { Browser::Firefox } else { Browser::Chromium };
    if !namespaces::can_create() {
        return Err(Error::NoNamespaces);
    }
    tools::require_program("nft", "nftables")?;
    tools::require_program("ip", "iproute2")?;
    browser.require()?;

    let directory = tempfile::tempdir()?;
    let network = Network::create();
    let host = Host::boot(&network, 1, directory.path());
    host.enter_network();
    let testbed = Testbed::new(programs, cores)?;
    let settings = Settings { ip: host.address(), http3: true, ..testbed.settings() };
    let root = upstream::root(settings.scratch);
    content::create(&root)?;
    let servers: Vec<_> = selected(&SERVERS, |it| it.0, names).copied().collect();
    let peers = start_servers(bench, &servers, &settings, workspace)?;
    let upstream = &Upstream::at(hinting::start(&root)?);
    let mut hinting_peers = Vec::new();
    if cases(names).any(|it| it.0.name == HINTS.name) {
        // Files have no hints, and nginx before 1.29 mistakes one for the response.
        let mut servers = servers.clone();
        servers.retain(|it| !matches!(it.1, Server::Files | Server::Nginx));
        let scratch = &tempfile::tempdir_in(settings.scratch)?.keep();
        let settings = Settings { scratch, upstream, ..settings.clone() };
        hinting_peers = start_servers(bench, &servers, &settings, workspace)?;
    }
    let certificates = testbed.settings().certificates;
    let mut tables = Vec::new();
    let mut host_numbers = 2..;
    let outcome = selected(&PROTOCOLS, |it| it.name, names).try_for_each(|protocol| {
        let has_protocol = |peer: &Peer| {
            !protocol.is_quic() || !matches!(peer.kind(), Kind::Nginx | Kind::Haproxy)
        };
        let peers: Vec<_> = peers.iter().filter(|(_, peer)| has_protocol(peer)).collect();
        let hinting_peers: Vec<_> = hinting_peers.iter().filter(|it| has_protocol(&it.1)).collect();
        // Over TCP, a download measures only the kernel.
        let has_download = protocol.is_quic() || names.iter().any(|name| name == DOWNLOAD.name);
        let cases = cases(names).filter(|it| has_download || it.0.name != DOWNLOAD.name);
        let (hinted, others): (Vec<_>, Vec<_>) = cases.partition(|it| it.0.name == HINTS.name);
        let (fast, slow): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|it| it.1.name == TYPICAL.name);
        let max_lanes = bench.concurrency.unwrap_or(protocol.lanes).min(MAX_LANES);
        let loads = slow.len() * peers.len() * usize::from(bench.rounds);
        let mut lanes = Vec::new();
        for number in host_numbers.by_ref().take(loads.clamp(1, max_lanes.into())) {
            let client = Host::boot(&network, number, &host.path(&number.to_string()));
            lanes.push(Lane::start(client, &host, browser, protocol, certificates)?);
        }
        // The first load of a browser or from a server is slower.
        let count = lanes.len();
        for (index, (_, peer)) in peers.iter().cycle().take(count.max(peers.len())).enumerate() {
            lanes[index % count].load(&WARM_UP, &TYPICAL, peer)?;
        }
        // These pages continue to download until the next one arrives, and would delay it.
        let (late, slow): (Vec<_>, Vec<_>) =
            slow.into_iter().partition(|it| it.0.has_late_requests());
        // On a fast link, browsers would compete for the CPU.
        for (cases, count) in [(slow, count), (fast, 1), (late, count)] {
            tables.extend(measure(&cases, protocol, &peers, bench.rounds, &mut lanes[..count])?);
        }
        for (_, peer) in &hinting_peers {
            lanes[0].load(&WARM_UP, &TYPICAL, peer)?;
        }
        tables.extend(measure(&hinted, protocol, &hinting_peers, bench.rounds, &mut lanes[..1])?);
        Ok(())
    });
    let versions = peers.iter().map(|(name, peer)| ((*name).to_owned(), peer.version().into()));
    let report = json!({
        "timestamp": now(),
        "machine": machine::describe(workspace.root()),
        "browser": version_of(Path::new(browser.program()), "--version"),
        "servers": versions.collect::<Map<_, _>>(),
        "tables": tables,
    });
    // Write the tables so far even if a load has failed.
    write_json(&bench.report_directory(workspace.root()), "page", &report).and(outcome)
}

fn start_servers(
    bench: &Bench,
    servers: &[(&'static str, Server)],
    settings: &Settings<'_>,
    workspace: &Workspace,
) -> Result<Vec<(&'static str, Peer)>, Error> {
    let mut peers = Vec::new();
    for &(name, server) in servers {
        let peer = match server {
            Server::Ours => Peer::ours(settings)?,
            Server::Files => {
                let root = upstream::root(settings.scratch);
                let scratch = &tempfile::tempdir_in(settings.scratch)?.keep();
                Peer::ours(&Settings { scratch, files: Some(&root), ..settings.clone() })?
            }
            Server::Nginx => Peer::nginx(settings)?,
            Server::Haproxy => Peer::haproxy(settings, bench.haproxy.as_deref())?,
            Server::Caddy => {
                let of_tests = Some(workspace.target().join("caddy/bin/caddy"));
                let program = of_tests.filter(|path| path.exists()).or_else(|| find("caddy"));
                Peer::caddy(settings, &program.ok_or(Error::MissingTool("caddy"))?)?
            }
        };
        peers.push((name, peer));
    }
    if let Some(programs) = &bench.baseline {
        peers.push(("baseline", Peer::baseline(settings, programs)?));
    }
    Ok(peers)
}

/// Returns the selected pages, each with its links.
fn cases(names: &[String]) -> impl Iterator<Item = (&'static Page, &'static Link)> {
    selected(&PAGES, |it| it.name, names).flat_map(|page| {
        let links: &[Link] = if page.has_late_requests() {
            &[MEDIUM]
        } else if page.name == HINTS.name {
            &[SLOW]
        } else {
            &LINKS
        };
        selected(links, |it| it.name, names).map(move |link| (page, link))
    })
}

/// Loads each case from each server `rounds` times, and prints a table for each case.
fn measure(
    cases: &[(&Page, &Link)],
    protocol: &Protocol,
    peers: &[&(&'static str, Peer)],
    rounds: u16,
    lanes: &mut [Lane<'_>],
) -> Result<Vec<Table>, Error> {
    let cells = cases.len() * peers.len();
    let count = cells * usize::from(rounds);
    let next = AtomicUsize::new(0);
    let work = |lane: &mut Lane<'_>, position: u32| {
        thread::sleep(STAGGER * position);
        let jobs = std::iter::repeat_with(|| next.fetch_add(1, Relaxed));
        let loads = jobs.take_while(|job| *job < count).map(|job| {
            let case = job % cells / peers.len();
            let server = job % peers.len();
            let (page, link) = cases[case];
            Ok(((case, server), lane.load(page, link, &peers[server].1)?))
        });
        loads.collect::<Result<Vec<_>, Error>>().inspect_err(|_| next.store(count, Relaxed))
    };
    let loads = thread::scope(|scope| {
        let start = |(lane, position)| scope.spawn(move || work(lane, position));
        let threads: Vec<_> = lanes.iter_mut().zip(0..).map(start).collect();
        threads.into_iter().map(|it| it.join().expect("no panic")).collect::<Result<Vec<_>, _>>()
    })?;
    let tables = cases.iter().enumerate().map(|(case, (page, link))| {
        let mut table = Table::new(page, link, protocol);
        for (server, (name, peer)) in peers.iter().enumerate() {
            let rounds = loads.iter().flatten().filter(|load| load.0 == (case, server));
            table.add(name, peer.kind(), rounds.map(|load| load.1.clone()).collect());
        }
        table.set_goals();
        println!("{table}");
        table
    });
    Ok(tables.collect())
}

/// Returns the items that are among `names`, or all if none is.
fn selected<T>(
    items: &'static [T],
    name: fn(&T) -> &str,
    names: &[String],
) -> impl Iterator<Item = &'static T> {
    let is_named = move |item: &T| names.iter().any(|it| it == name(item));
    items.iter().filter(move |item| is_named(item) || !items.iter().any(is_named))
}
