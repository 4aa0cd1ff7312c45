//! Derives per-second samples and events from cumulative counters.

use std::collections::HashMap;

use time::OffsetDateTime;

use super::history::{Event, EventKind, History, Sample};
use super::millis;
use crate::admin::engine_status::EngineStatus;
use crate::generation::Generation;
use crate::metrics::{HandshakeResult, HistogramSnapshot, Metrics};
use crate::signing::keys::{SignerStatus, SigningCounts};
use crate::upstream::ServerGroups;

/// Maximum upstream servers whose state changes are tracked. With more servers, the page shows only
/// their current state.
const MAX_TRACKED_SERVERS: usize = 500;

/// Remembers the previous counter values and states, to compute differences.
pub(super) struct Sampler {
    last: Option<Snapshot>,
    signers: Vec<SignerStatus>,
    servers: HashMap<(String, String), bool>,
}

struct Snapshot {
    time: OffsetDateTime,
    handshakes: [u64; HandshakeResult::ALL.len()],
    requests: (u64, u64),
    signatures: HistogramSnapshot,
    counts: SigningCounts,
    reloads: (u64, u64),
    failed_orders: u64,
}

impl Sampler {
    pub(super) fn new() -> Self {
        Self { last: None, signers: Vec::new(), servers: HashMap::new() }
    }

    /// Adds a sample and events for the time since the previous call. The first call only records
    /// the counters.
    pub(super) fn sample(
        &mut self,
        time: OffsetDateTime,
        metrics: &Metrics,
        engine_status: &EngineStatus,
        generation: &Generation,
        history: &mut History,
    ) {
        let now = Snapshot {
            time,
            handshakes: metrics.handshakes.all(),
            requests: metrics.requests.totals(),
            signatures: metrics.timings.signature.snapshot(),
            counts: engine_status.counts,
            reloads: metrics.reloads.counts(),
            failed_orders: metrics.acme.failures(),
        };
        let Some(last) = &self.last else {
            self.signers.clone_from(&engine_status.signers);
            self.servers = states(&generation.upstreams);
            self.last = Some(now);
            return;
        };
        let sample = difference(last, &now, metrics.connections.open(), engine_status);
        let reloads = |get: fn(&Snapshot) -> u64| get(&now).saturating_sub(get(last));
        let succeeded = reloads(|snapshot| snapshot.reloads.0);
        let failed = reloads(|snapshot| snapshot.reloads.1);
        let failed_orders = now.failed_orders.saturating_sub(last.failed_orders);
        let mut events = Events { timestamp: sample.timestamp, history };
        self.engines(engine_status, &mut events);
        events.add_counted(EventKind::Failover, sample.failovers);
        events.add_counted(EventKind::NoSignature, sample.no_signature);
        events.add_counted(EventKind::Reload, succeeded);
        events.add_counted(EventKind::ReloadFailed, failed);
        events.add_counted(EventKind::OrderFailed, failed_orders);
        self.upstreams(&generation.upstreams, &mut events);
        history.add(sample);
        self.last = Some(now);
    }

    fn engines(&mut self, engine_status: &EngineStatus, events: &mut Events<'_>) {
        for signer in &engine_status.signers {
            let before = self.signers.iter().find(|before| before.name == signer.name);
            let was_up = before.is_none_or(|before| before.up);
            let lost = before.is_some_and(|before| signer.losses > before.losses);
            match (was_up, signer.up) {
                (true, false) => {
                    let cause = signer.cause.as_ref().unwrap_or(&signer.state);
                    events.add_event(EventKind::EngineDown, &signer.name, cause.clone());
                }
                (false, true) => events.add_event(EventKind::EngineUp, &signer.name, String::new()),
                (true, true) if lost => {
                    events.add_event(EventKind::EngineLost, &signer.name, String::new());
                }
                _ => {}
            }
        }
        self.signers.clone_from(&engine_status.signers);
    }

    fn upstreams(&mut self, upstreams: &ServerGroups, events: &mut Events<'_>) {
        let states = states(upstreams);
        for ((upstream, server), is_up) in &states {
            let was_up =
                self.servers.get(&(upstream.clone(), server.clone())).copied().unwrap_or(true);
            match (was_up, is_up) {
                (true, false) => {
                    events.add_event(EventKind::UpstreamDown, server, upstream.clone());
                }
                (false, true) => events.add_event(EventKind::UpstreamUp, server, upstream.clone()),
                _ => {}
            }
        }
        self.servers = states;
    }
}

/// Adds the events of one sample to the history.
struct Events<'a> {
    timestamp: u64,
    history: &'a mut History,
}

impl Events<'_> {
    fn add_event(&mut self, kind: EventKind, subject: &str, text: String) {
        self.history.add_event(Event {
            timestamp: self.timestamp,
            kind,
            subject: subject.to_owned(),
            text,
            count: 1,
        });
    }

    fn add_counted(&mut self, kind: EventKind, count: u64) {
        if count > 0 {
            let subject = String::new();
            let text = String::new();
            self.history.add_event(Event { timestamp: self.timestamp, kind, subject, text, count });
        }
    }
}

/// Returns the sample between two snapshots. Subtraction saturates, because counters reset when a
/// worker replaces its engine connections after engines are added.
fn difference(
    last: &Snapshot,
    now: &Snapshot,
    connections: u64,
    engine_status: &EngineStatus,
) -> Sample {
    let handshakes: Vec<u64> = now
        .handshakes
        .iter()
        .zip(&last.handshakes)
        .map(|(now, last)| now.saturating_sub(*last))
        .collect();
    let count_of = |result: HandshakeResult| handshakes[result as usize];
    let full = count_of(HandshakeResult::Full);
    let resumed = count_of(HandshakeResult::Resumed);
    let signatures = now.signatures.since(&last.signatures);
    Sample {
        timestamp: millis(now.time),
        duration: (now.time - last.time).try_into().unwrap_or_default(),
        connections,
        full,
        resumed,
        failed: handshakes.iter().sum::<u64>() - full - resumed - count_of(HandshakeResult::Empty),
        no_signature: count_of(HandshakeResult::NoSignature),
        requests: now.requests.0.saturating_sub(last.requests.0),
        errors: now.requests.1.saturating_sub(last.requests.1),
        signature_p50: signatures.quantile(500),
        signature_p99: signatures.quantile(990),
        failovers: now.counts.failovers.saturating_sub(last.counts.failovers),
        hedges: now.counts.hedges.saturating_sub(last.counts.hedges),
        engines_up: engine_status.signers.iter().filter(|signer| signer.up).count() as u64,
    }
}

/// Returns whether each server is up, keyed by upstream name and URL.
fn states(upstreams: &ServerGroups) -> HashMap<(String, String), bool> {
    if upstreams.states().nth(MAX_TRACKED_SERVERS).is_some() {
        return HashMap::new();
    }
    let states = upstreams.states();
    states
        .map(|(upstream, url, state)| ((upstream.to_owned(), url.to_string()), state.is_up()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn engine_status(engines: &[(&str, bool, u64)]) -> EngineStatus {
        let signer = |&(name, up, losses): &(&str, bool, u64)| SignerStatus {
            name: name.to_owned(),
            up,
            cause: (!up).then(|| "connection refused".to_owned()),
            losses,
            ..SignerStatus::default()
        };
        EngineStatus { signers: engines.iter().map(signer).collect(), ..EngineStatus::default() }
    }

    #[test]
    fn engine_state_changes_are_recorded_once() {
        let mut sampler = Sampler::new();
        let mut history = History::new(10);
        sampler.signers = engine_status(&[("0", true, 0), ("1", true, 0)]).signers;
        for (timestamp, engines) in [
            (1, [("0", true, 0), ("1", true, 0)]),
            (2, [("0", false, 1), ("1", true, 1)]),
            (3, [("0", false, 1), ("1", true, 1)]),
            (4, [("0", true, 1), ("1", true, 1)]),
        ] {
            sampler.engines(
                &engine_status(&engines),
                &mut Events { timestamp, history: &mut history },
            );
        }
        let seen: Vec<_> = history
            .events(0)
            .map(|event| (event.timestamp, event.kind, event.subject.as_str()))
            .collect();
        assert_eq!(
            seen,
            [
                (2, EventKind::EngineDown, "0"),
                (2, EventKind::EngineLost, "1"),
                (4, EventKind::EngineUp, "0"),
            ]
        );
        assert_eq!(history.events(0).next().unwrap().text, "connection refused");
    }

    #[test]
    fn a_sample_is_the_saturating_difference_of_two_snapshots() {
        let metrics = Metrics::default();
        let snapshot = |seconds, failovers| Snapshot {
            time: OffsetDateTime::UNIX_EPOCH + std::time::Duration::from_secs(seconds),
            handshakes: metrics.handshakes.all(),
            requests: metrics.requests.totals(),
            signatures: metrics.timings.signature.snapshot(),
            counts: SigningCounts { failovers, ..SigningCounts::default() },
            reloads: metrics.reloads.counts(),
            failed_orders: 0,
        };
        metrics.handshakes.count(HandshakeResult::Full);
        let before = snapshot(5, 9);
        metrics.handshakes.count(HandshakeResult::Full);
        metrics.handshakes.count(HandshakeResult::NoSignature);
        metrics.handshakes.count(HandshakeResult::ClientGone);
        metrics.requests.no_site.count(Some(502), 0);
        metrics.timings.signature.observe(std::time::Duration::from_millis(2));
        // The failover count decreases, as if the engine connections had been replaced.
        let sample = difference(
            &before,
            &snapshot(7, 3),
            4,
            &engine_status(&[("0", true, 0), ("1", false, 0)]),
        );
        assert_eq!((sample.timestamp, sample.duration.as_secs()), (7_000, 2));
        assert_eq!((sample.full, sample.resumed, sample.failed, sample.no_signature), (1, 0, 2, 1));
        assert_eq!((sample.requests, sample.errors), (1, 1));
        assert_eq!((sample.connections, sample.engines_up, sample.failovers), (4, 1, 0));
        let p50 = sample.signature_p50.unwrap().as_micros();
        assert!((1_750..2_250).contains(&p50), "{p50}");
        assert_eq!(difference(&before, &before, 0, &EngineStatus::default()).signature_p99, None);
    }
}
