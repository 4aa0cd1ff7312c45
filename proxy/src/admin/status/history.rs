//! A bounded history of samples and events.

use std::collections::VecDeque;
use std::time::Duration;

use serde::Serialize;

/// Maximum number of events kept.
const MAX_EVENTS: usize = 200;

/// The most recent samples and events.
pub(super) struct History {
    capacity: usize,
    samples: VecDeque<Sample>,
    events: VecDeque<Event>,
}

/// Activity during one sampling interval.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Sample {
    /// End of the interval, as Unix time in milliseconds.
    pub(super) timestamp: u64,
    /// Duration of the interval.
    pub(super) duration: Duration,
    /// The number of client connections at the end of the sample.
    pub(super) connections: u64,
    /// Full handshakes, which need a signature.
    pub(super) full: u64,
    pub(super) resumed: u64,
    /// Handshakes that failed.
    pub(super) failed: u64,
    /// Handshakes that failed because no engine signed them.
    pub(super) no_signature: u64,
    pub(super) requests: u64,
    /// Requests answered with 5xx.
    pub(super) errors: u64,
    /// Median signature latency.
    pub(super) signature_p50: Option<Duration>,
    pub(super) signature_p99: Option<Duration>,
    pub(super) failovers: u64,
    pub(super) hedges: u64,
    /// The number of engines that are up for all workers at the end of the interval.
    pub(super) engines_up: u64,
}

/// An event shown on the page's timeline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Event {
    /// The time of the sample that contains the event.
    #[serde(rename = "at")]
    pub(super) timestamp: u64,
    pub(super) kind: EventKind,
    /// The name of the engine or server that the event is about. Empty if there is none.
    pub(super) subject: String,
    /// A description; may be empty.
    pub(super) text: String,
    /// How often the event happened in this sample.
    pub(super) count: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum EventKind {
    EngineDown,
    EngineUp,
    /// The connections to the engine were lost and re-established immediately.
    EngineLost,
    /// Signing requests were retried on another engine.
    Failover,
    /// Handshakes failed because there was no signature.
    NoSignature,
    UpstreamDown,
    UpstreamUp,
    Reload,
    ReloadFailed,
    OrderFailed,
}

impl Sample {
    /// Column names for [`Sample::row`].
    pub(super) const FIELDS: [&str; 14] = [
        "at",
        "span-ms",
        "connections",
        "full",
        "resumed",
        "failed",
        "unsigned",
        "requests",
        "errors",
        "signature-p50-us",
        "signature-p99-us",
        "failovers",
        "hedges",
        "engines-up",
    ];

    pub(super) fn row(&self) -> [Option<u64>; Self::FIELDS.len()] {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        [
            Some(self.timestamp),
            Some(micros(self.duration) / 1000),
            Some(self.connections),
            Some(self.full),
            Some(self.resumed),
            Some(self.failed),
            Some(self.no_signature),
            Some(self.requests),
            Some(self.errors),
            self.signature_p50.map(micros),
            self.signature_p99.map(micros),
            Some(self.failovers),
            Some(self.hedges),
            Some(self.engines_up),
        ]
    }
}

impl History {
    /// Creates a history of at most `capacity` samples.
    pub(super) fn new(capacity: usize) -> Self {
        Self { capacity, samples: VecDeque::new(), events: VecDeque::new() }
    }

    pub(super) fn add(&mut self, sample: Sample) {
        if self.samples.len() >= self.capacity {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
        if let Some(oldest) = self.samples.front().map(|sample| sample.timestamp) {
            self.events.retain(|event| event.timestamp >= oldest);
        }
    }

    pub(super) fn add_event(&mut self, event: Event) {
        if self.events.len() >= MAX_EVENTS {
            self.events.pop_front();
        }
        self.events.push_back(event);
    }

    /// Returns the samples after `since`, oldest first.
    pub(super) fn samples(&self, since: u64) -> impl Iterator<Item = &Sample> {
        self.samples.iter().filter(move |sample| sample.timestamp > since)
    }

    /// Returns the events after `since`, oldest first.
    pub(super) fn events(&self, since: u64) -> impl Iterator<Item = &Event> {
        self.events.iter().filter(move |event| event.timestamp > since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_bounded_and_events_expire_with_their_samples() {
        let mut history = History::new(3);
        let kind = EventKind::Reload;
        for timestamp in 1..=5 {
            history.add_event(Event {
                timestamp,
                kind,
                subject: String::new(),
                text: String::new(),
                count: 1,
            });
            history.add(Sample { timestamp, ..Sample::default() });
        }
        assert_eq!(
            history.samples(0).map(|sample| sample.timestamp).collect::<Vec<_>>(),
            [3, 4, 5]
        );
        assert_eq!(history.events(0).map(|event| event.timestamp).collect::<Vec<_>>(), [3, 4, 5]);
        assert_eq!(history.samples(4).count(), 1);
        for _ in 0..2 * MAX_EVENTS {
            history.add_event(Event {
                timestamp: 6,
                kind,
                subject: String::new(),
                text: String::new(),
                count: 1,
            });
        }
        assert_eq!(history.events(0).count(), MAX_EVENTS);
    }
}
