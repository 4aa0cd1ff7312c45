//! The content of `/status.json`.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use keycore_wire::DeviceStatus;
use serde::Serialize;
use time::OffsetDateTime;

use super::history::{Event, History, Sample};
use super::{INTERVAL, WINDOW, millis};
use crate::admin::engine_status::{EngineProblem, EngineStatus};
use crate::admin::findings::{Findings, Summary, is_upstream_down};
use crate::certs::chain::issuer_name;
use crate::certs::health::{Health, Problem, SiteProblem};
use crate::config::{HostPattern, StreamOptions};
use crate::generation::Generation;
use crate::metrics::{HandshakeResult, Metrics};
use crate::signing::keys::SignerStatus;
use crate::sites::{Site, Upstream};

/// Maximum number of sites, and of upstream servers, listed. Those with problems come first,
/// followed by the sites whose certificates expire soonest.
const MAX_ROWS: usize = 200;

/// Maximum number of hosts listed per site.
const MAX_HOSTS: usize = 10;

/// The sources of a report.
pub(super) struct Sources<'a> {
    pub(super) metrics: &'a Metrics,
    pub(super) engine_status: &'a EngineStatus,
    pub(super) generation: &'a Generation,
    pub(super) history: &'a History,
    pub(super) findings: &'a Findings,
    /// The reason why the proxy is not ready.
    pub(super) failure: Option<&'a str>,
    pub(super) workers: usize,
    pub(super) has_disposable_keys: bool,
}

/// The time parameters of a report.
#[derive(Clone, Copy)]
pub(super) struct Times {
    pub(super) started: OffsetDateTime,
    pub(super) now: OffsetDateTime,
    /// Unix time in milliseconds.
    pub(super) since: u64,
    pub(super) draining: bool,
}

/// The JSON report. Timestamps are Unix time in milliseconds unless noted otherwise.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Report<'a> {
    version: &'static str,
    pid: u32,
    started: u64,
    now: u64,
    ready: bool,
    /// The reason why the proxy is not ready.
    reason: Option<&'a str>,
    #[serde(flatten)]
    findings: Summary<'a>,
    draining: bool,
    workers: usize,
    /// Workers that did not reply to the status query in time.
    silent_workers: usize,
    generation: u64,
    /// Whether the last reload failed, or left out settings that need a restart.
    config_behind: bool,
    stale_certificates: usize,
    /// Sites that clients can't use because of their certificates.
    failing_sites: usize,
    connections: u64,
    totals: Totals,
    engines: Vec<Engine<'a>>,
    engine_problems: Vec<EngineProblem>,
    backup_warning: Option<&'static str>,
    /// Warnings about intermediates, CAs and revocation lists.
    expiring: Vec<String>,
    devices: Vec<Device<'a>>,
    /// The total number of sites. `sites` may be truncated.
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

/// Totals since the process started.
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
    /// Number of responses.
    answers: u64,
    /// Number of lost connections.
    losses: u64,
    /// Number of outages, as the maximum over all workers.
    outages: u64,
    /// How often the engine was considered unresponsive.
    silences: u64,
    /// The number of timed responses. Together with `answer_us`, their total latency, it gives the
    /// mean latency between two reports.
    timed_answers: u64,
    answer_us: u64,
}

/// A device, as one engine sees it.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct Device<'a> {
    name: &'a str,
    engine: &'a str,
    up: bool,
    description: &'a str,
    problem: Option<&'a str>,
    queue: u32,
    signatures: u64,
    refused: u64,
    wrong_signatures: u64,
    restarts: u64,
    latency_us: u32,
}

/// A site, or an upstream with a client certificate.
#[derive(Serialize, Default)]
#[serde(rename_all = "kebab-case")]
struct SiteRow<'a> {
    name: String,
    hosts: Vec<&'a str>,
    host_count: usize,
    /// The destination of the site's requests.
    to: &'a str,
    /// Whether no server of that upstream is up.
    upstream_down: bool,
    /// For a stream, the number of connections.
    requests: u64,
    /// Only for a stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    open_connections: Option<u64>,
    server_errors: u64,
    /// The earliest expiry of the site's certificates, as Unix time in seconds.
    not_after: i64,
    /// Whole days until expiry. Negative once expired.
    days_left: i64,
    /// The kind of the most severe certificate problem. `text` has its description.
    problem: Option<&'static str>,
    text: Option<String>,
    /// Empty for certificates that are looked up on demand.
    certificates: Vec<Certificate>,
    /// Whether the proxy orders the site's certificates.
    acme: bool,
    /// When the next order is due.
    renews_at: Option<u64>,
}

#[derive(Serialize)]
struct Certificate {
    /// The label of its key, once an engine has reported it.
    key: Option<String>,
    issuer: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct Server<'a> {
    upstream: &'a str,
    url: String,
    up: bool,
    state: &'static str,
    failing_addresses: usize,
    /// The last failure of a server or an address that has not recovered.
    reason: Option<String>,
    /// How long it has been failing.
    failing_for_ms: Option<u64>,
}

impl<'a> Report<'a> {
    pub(super) fn new(sources: &Sources<'a>, times: Times) -> Self {
        let &Sources {
            metrics,
            engine_status,
            generation,
            history,
            findings,
            failure,
            workers,
            has_disposable_keys,
        } = sources;
        let Times { started, now, since, draining } = times;
        let (server_count, servers) = servers(generation);
        let health = generation.health();
        Self {
            version: env!("CARGO_PKG_VERSION"),
            pid: std::process::id(),
            started: millis(started),
            now: millis(now),
            ready: failure.is_none(),
            reason: failure,
            findings: findings.summary(MAX_ROWS),
            draining,
            workers,
            silent_workers: engine_status.unresponsive_workers,
            generation: generation.number,
            config_behind: metrics.reloads.is_behind(),
            stale_certificates: health.stale,
            failing_sites: health.failing,
            connections: metrics.connections.open(),
            totals: Totals::new(metrics, engine_status),
            engines: engine_status.signers.iter().map(Engine::new).collect(),
            engine_problems: engine_status.engine_problems(),
            backup_warning: engine_status.backup_warning().filter(|_| !has_disposable_keys),
            expiring: expiring(&health),
            devices: engine_status.devices.iter().map(Device::new).collect(),
            site_count: generation.site_count(),
            sites: sites(generation, metrics, &health, now),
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
    fn new(metrics: &Metrics, engine_status: &EngineStatus) -> Self {
        let (requests, server_errors) = metrics.requests.totals();
        let handshakes = HandshakeResult::ALL.into_iter().map(HandshakeResult::label);
        Self {
            handshakes: handshakes.zip(metrics.handshakes.all()).collect(),
            requests,
            server_errors,
            signatures: engine_status.counts.calls,
            signature_failures: engine_status.counts.failures,
            failovers: engine_status.counts.failovers,
            hedges: engine_status.counts.hedges,
            hedge_wins: engine_status.counts.hedge_wins,
        }
    }
}

impl<'a> Engine<'a> {
    fn new(signer: &'a SignerStatus) -> Self {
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

impl<'a> Device<'a> {
    fn new((engine, device): &'a (String, DeviceStatus)) -> Self {
        Self {
            name: device.name.as_str(),
            engine,
            up: device.problem.is_none(),
            description: &device.description,
            problem: device.problem.as_deref(),
            queue: device.queue,
            signatures: device.signatures,
            refused: device.refused,
            wrong_signatures: device.wrong_signatures,
            restarts: device.restarts,
            latency_us: device.latency_us,
        }
    }
}

fn expiring(health: &Health) -> Vec<String> {
    const MAX_LISTED: usize = 10;
    let warnings = health.problems.iter().filter_map(|entry| match &entry.problem {
        Problem::DependencyExpires(text) => Some(format!("{}: {text}", entry.site)),
        _ => None,
    });
    warnings.take(MAX_LISTED).collect()
}

/// Returns the sites with errors, followed by those whose certificates expire soonest, and then
/// those without TLS.
fn sites<'a>(
    generation: &'a Generation,
    metrics: &Metrics,
    health: &Health,
    now: OffsetDateTime,
) -> Vec<SiteRow<'a>> {
    let mut worst: HashMap<&str, &Problem> = HashMap::new();
    let mut listed: Vec<(&str, Option<OffsetDateTime>)> = Vec::new();
    for SiteProblem { site, problem, expires_at } in &health.problems {
        if let Entry::Vacant(vacant) = worst.entry(site) {
            vacant.insert(problem);
            if problem.is_error() {
                listed.push((site, *expires_at));
            }
        }
    }
    let earliest = generation.earliest_expiries(2 * MAX_ROWS);
    let is_healthy = |site: &str| !worst.get(site).is_some_and(|problem| problem.is_error());
    let healthy = earliest.iter().filter(|expiry| is_healthy(&expiry.site));
    listed.extend(healthy.map(|expiry| (&*expiry.site, Some(expiry.not_after))));
    let has_tls = |name: &str| generation.sites.named(name).is_none_or(|site| site.has_tls);
    let names = generation.site_certificates.keys().map(|name| &**name);
    let plain = names.filter(|name| !has_tls(name) && is_healthy(name));
    listed.extend(plain.take(MAX_ROWS).map(|name| (name, None)));
    listed
        .into_iter()
        .take(MAX_ROWS)
        .filter_map(|(name, expires_at)| {
            let problem = worst.get(name);
            let row = SiteRow {
                name: name.to_owned(),
                not_after: expires_at.map_or(0, OffsetDateTime::unix_timestamp),
                days_left: expires_at.map_or(0, |expires_at| (expires_at - now).whole_days()),
                problem: problem.map(|problem| problem.kind().label()),
                text: problem.map(ToString::to_string),
                certificates: certificates(generation, name),
                ..SiteRow::default()
            };
            if generation.client_certs.contains_key(name) {
                return Some(SiteRow {
                    to: "its servers, which require a client certificate",
                    ..row
                });
            }
            let site: &Site = generation.sites.named(name)?;
            let stream = site.stream.as_ref().map(|stream| &stream.counters);
            Some(SiteRow {
                hosts: site.hosts.iter().take(MAX_HOSTS).map(HostPattern::as_str).collect(),
                host_count: site.hosts.len(),
                to: match &site.upstream {
                    Upstream::Http(group) => group.name(),
                    Upstream::Handler(_) => "this process",
                },
                upstream_down: is_upstream_down(site),
                renews_at: site.challenges.as_ref().and_then(|_| {
                    let name = HostPattern::certified_name_of(StreamOptions::host_of(name));
                    Some(millis(metrics.acme.next_attempt(name)?.into()))
                }),
                acme: site.challenges.is_some(),
                requests: stream.map_or_else(|| site.requests.all(), |stream| stream.all()),
                open_connections: stream.map(|stream| stream.open()),
                server_errors: site.requests.in_class(5),
                ..row
            })
        })
        .collect()
}

fn certificates(generation: &Generation, name: &str) -> Vec<Certificate> {
    let site = generation.site_certificates.get(name).or_else(|| generation.client_certs.get(name));
    let Some(site) = site else { return Vec::new() };
    let all = site.in_use().map(|it| it.1).chain(site.negotiated.iter().map(|it| &it.certificate));
    let described = all.take(MAX_HOSTS).map(|it| Certificate {
        key: generation.known_keys.label(&it.key).map(|label| label.as_str().to_owned()),
        issuer: it.certified_key.cert.first().and_then(issuer_name),
    });
    described.collect()
}

/// Returns the total number of servers and a truncated list, in which servers that are down have
/// priority.
fn servers(generation: &Generation) -> (usize, Vec<Server<'_>>) {
    let all = || generation.upstreams.states();
    let down = all().filter(|(_, _, state)| !state.is_up()).take(MAX_ROWS);
    let healthy = all().filter(|(_, _, state)| state.is_up());
    let mut listed: Vec<_> = down
        .chain(healthy)
        .take(MAX_ROWS)
        .map(|(upstream, url, state)| {
            let failure = generation.upstreams.failure(upstream, url);
            Server {
                upstream,
                url: url.to_string(),
                up: state.is_up(),
                state: state.label(),
                failing_addresses: generation.upstreams.failing_addresses(upstream, url),
                failing_for_ms: failure.as_ref().map(|it| whole_millis(it.since.elapsed())),
                reason: failure.map(|failure| failure.reason),
            }
        })
        .collect();
    listed.sort_by(|one, other| (one.upstream, &one.url).cmp(&(other.upstream, &other.url)));
    (all().count(), listed)
}

fn whole_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
