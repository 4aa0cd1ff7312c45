//! The content of `/status.json`.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use serde::Serialize;
use time::OffsetDateTime;

use super::history::{Event, History, Sample};
use super::{INTERVAL, WINDOW, millis};
use crate::admin::views::{EngineProblem, View};
use crate::certs::health::{Health, Problem, SiteProblem};
use crate::config::HostPattern;
use crate::generation::Generation;
use crate::metrics::{HandshakeResult, Metrics};
use crate::signing::keys::SignerStatus;
use crate::sites::{Site, Upstream};

/// How many sites and upstream servers are listed. Those with problems come first, and then the
/// sites whose certificates end first.
const LISTED: usize = 200;

/// How many hosts of a site are listed.
const HOSTS: usize = 10;

/// The sources of a report.
pub(super) struct Sources<'a> {
    pub(super) metrics: &'a Metrics,
    pub(super) view: &'a View,
    pub(super) generation: &'a Generation,
    pub(super) history: &'a History,
    pub(super) workers: usize,
}

/// The times that a report needs.
#[derive(Clone, Copy)]
pub(super) struct Moments {
    pub(super) started: OffsetDateTime,
    pub(super) now: OffsetDateTime,
    /// In milliseconds of Unix time.
    pub(super) since: u64,
    pub(super) draining: bool,
}

/// All times are in milliseconds of Unix time, unless their names say otherwise.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Report<'a> {
    version: &'static str,
    pid: u32,
    started: u64,
    now: u64,
    ready: bool,
    draining: bool,
    workers: usize,
    silent_workers: usize,
    generation: u64,
    config_behind: bool,
    stale_certificates: usize,
    /// Sites that clients can't use because of their certificates.
    failing_sites: usize,
    connections: u64,
    totals: Totals,
    engines: Vec<Engine<'a>>,
    engine_problems: Vec<EngineProblem<'a>>,
    /// The number of all sites; the list may be shorter.
    site_count: usize,
    sites: Vec<SiteRow<'a>>,
    server_count: usize,
    servers: Vec<Server<'a>>,
    interval_ms: u64,
    window_ms: u64,
    fields: [&'static str; Sample::FIELDS.len()],
    samples: Vec<[Option<u64>; Sample::FIELDS.len()]>,
    events: Vec<&'a Event>,
}

/// Numbers since the start of the process.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct Totals {
    handshakes: BTreeMap<&'static str, u64>,
    requests: u64,
    server_errors: u64,
    signatures: u64,
    signature_failures: u64,
    failovers: u64,
    hedges: u64,
    hedge_wins: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct Engine<'a> {
    name: &'a str,
    up: bool,
    state: &'a str,
    answers: u64,
    losses: u64,
    /// How often connections to this engine were lost, as counted by the worker that lost most.
    outages: u64,
    silences: u64,
    /// The number of timed answers, and the sum of their times. The mean between two reports can be
    /// calculated from them.
    timed_answers: u64,
    answer_us: u64,
}

/// A site, or an upstream whose servers ask for a client certificate.
#[derive(Serialize, Default)]
#[serde(rename_all = "kebab-case")]
struct SiteRow<'a> {
    name: &'a str,
    hosts: Vec<&'a str>,
    host_count: usize,
    to: &'a str,
    requests: u64,
    server_errors: u64,
    /// When the first of the site's certificates ends, in seconds of Unix time.
    not_after: i64,
    /// Whole days until then; negative after the end.
    days_left: i64,
    /// The worst problem of the site's certificates, as one word and as a sentence.
    problem: Option<&'static str>,
    text: Option<String>,
}

#[derive(Serialize)]
struct Server<'a> {
    upstream: &'a str,
    url: String,
    up: bool,
    state: &'static str,
}

impl<'a> Report<'a> {
    pub(super) fn new(sources: &Sources<'a>, moments: Moments) -> Self {
        let &Sources { metrics, view, generation, history, workers } = sources;
        let Moments { started, now, since, draining } = moments;
        let (server_count, servers) = servers(generation);
        let health = generation.health();
        Self {
            version: env!("CARGO_PKG_VERSION"),
            pid: std::process::id(),
            started: millis(started),
            now: millis(now),
            ready: view.ready && generation.serves_somebody() && !draining,
            draining,
            workers,
            silent_workers: view.silent,
            generation: generation.number,
            config_behind: metrics.reloads.is_behind(),
            stale_certificates: health.stale,
            failing_sites: health.failing,
            connections: metrics.connections.open(),
            totals: Totals::new(metrics, view),
            engines: view.signers.iter().map(Engine::of).collect(),
            engine_problems: view.engine_problems(),
            site_count: generation.site_count(),
            sites: sites(generation, &health, now),
            server_count,
            servers,
            interval_ms: whole_millis(INTERVAL),
            window_ms: whole_millis(WINDOW),
            fields: Sample::FIELDS,
            samples: history.samples(since).map(Sample::row).collect(),
            events: history.events(since).collect(),
        }
    }
}

impl Totals {
    fn new(metrics: &Metrics, view: &View) -> Self {
        let (requests, server_errors) = metrics.requests.totals();
        let handshakes = HandshakeResult::ALL.into_iter().map(HandshakeResult::label);
        Self {
            handshakes: handshakes.zip(metrics.handshakes.all()).collect(),
            requests,
            server_errors,
            signatures: view.counts.calls,
            signature_failures: view.counts.failures,
            failovers: view.counts.failovers,
            hedges: view.counts.hedges,
            hedge_wins: view.counts.hedge_wins,
        }
    }
}

impl<'a> Engine<'a> {
    fn of(signer: &'a SignerStatus) -> Self {
        Self {
            name: &signer.name,
            up: signer.up,
            state: &signer.state,
            answers: signer.answers,
            losses: signer.losses,
            outages: signer.outages,
            silences: signer.silences,
            timed_answers: signer.timed_answers,
            answer_us: u64::try_from(signer.answer_time.as_micros()).unwrap_or(u64::MAX),
        }
    }
}

/// Returns the sites with the worst problems, and then those whose certificates end first.
fn sites<'a>(generation: &'a Generation, health: &Health, now: OffsetDateTime) -> Vec<SiteRow<'a>> {
    let mut worst: HashMap<&str, &Problem> = HashMap::new();
    let mut listed: Vec<(&str, Option<OffsetDateTime>)> = Vec::new();
    for SiteProblem { site, problem, ends } in &health.problems {
        if let Entry::Vacant(vacant) = worst.entry(site) {
            vacant.insert(problem);
            if problem.is_error() {
                listed.push((site, *ends));
            }
        }
    }
    let soonest = generation.soonest(2 * LISTED);
    let is_well = |site: &str| !worst.get(site).is_some_and(|problem| problem.is_error());
    let well = soonest.iter().filter(|expiry| is_well(&expiry.site));
    listed.extend(well.map(|expiry| (&*expiry.site, Some(expiry.not_after))));
    listed
        .into_iter()
        .take(LISTED)
        .filter_map(|(name, ends)| {
            let problem = worst.get(name);
            let row = SiteRow {
                not_after: ends.map_or(0, OffsetDateTime::unix_timestamp),
                days_left: ends.map_or(0, |ends| (ends - now).whole_days()),
                problem: problem.map(|problem| problem.kind()),
                text: problem.map(ToString::to_string),
                ..SiteRow::default()
            };
            if let Some((name, _)) = generation.shown.get_key_value(name) {
                return Some(SiteRow {
                    name,
                    to: "its servers, which require a client certificate",
                    ..row
                });
            }
            let site: &Site = generation.sites.find(name)?;
            Some(SiteRow {
                name: site.name(),
                hosts: site.hosts.iter().take(HOSTS).map(HostPattern::as_str).collect(),
                host_count: site.hosts.len(),
                to: match &site.upstream {
                    Upstream::Http(group) => group.name(),
                    Upstream::Handler(_) => "this process",
                },
                requests: site.requests.all(),
                server_errors: site.requests.of_class(5),
                ..row
            })
        })
        .collect()
}

/// Returns the number of all servers, and some of them. Those that get no requests come first.
fn servers(generation: &Generation) -> (usize, Vec<Server<'_>>) {
    let all = || generation.upstreams.states();
    let ill = all().filter(|(_, _, state)| !state.is_up()).take(LISTED);
    let well = all().filter(|(_, _, state)| state.is_up());
    let mut listed: Vec<_> = ill
        .chain(well)
        .take(LISTED)
        .map(|(upstream, url, state)| Server {
            upstream,
            url: url.to_string(),
            up: state.is_up(),
            state: state.label(),
        })
        .collect();
    listed.sort_by(|one, other| (one.upstream, &one.url).cmp(&(other.upstream, &other.url)));
    (all().count(), listed)
}

fn whole_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
