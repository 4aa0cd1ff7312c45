//! Spans, their attributes and their timestamps.

use std::borrow::Cow;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::trace_ids::{SpanId, SpanRef, TraceId};

/// Maximum length of a text attribute in bytes. Some values are supplied by clients.
const MAX_TEXT_LEN: usize = 1024;

/// A finished span.
#[derive(Debug)]
pub(super) struct Span {
    pub(super) trace: TraceId,
    pub(super) id: SpanId,
    pub(super) parent: Option<SpanId>,
    pub(super) state: Option<String>,
    pub(super) kind: SpanKind,
    pub(super) name: Cow<'static, str>,
    /// Nanoseconds since 1970.
    pub(super) start: u64,
    pub(super) end: u64,
    pub(super) attributes: Attributes,
    /// Whether the span has the status `Error`.
    pub(super) failed: bool,
    /// The handshake span of the request's connection.
    pub(super) link: Option<SpanRef>,
}

/// Whether the proxy did the work as a server or as a client. The numbers are OTLP's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SpanKind {
    Server = 2,
    Client = 3,
}

#[derive(Debug, PartialEq)]
pub(super) enum Value {
    Text(String),
    Number(i64),
    Flag(bool),
}

/// Attributes of a span: names (from OpenTelemetry's semantic conventions, where they have one) and
/// values.
#[derive(Debug, Default)]
pub(super) struct Attributes(pub(super) Vec<(&'static str, Value)>);

impl Attributes {
    /// Adds a string attribute. Bytes that are not UTF-8 become U+FFFD.
    pub(super) fn text(&mut self, name: &'static str, value: impl AsRef<[u8]>) {
        let value = value.as_ref();
        let mut text =
            String::from_utf8_lossy(&value[..value.len().min(MAX_TEXT_LEN)]).into_owned();
        // The replacements may have made the text longer.
        text.truncate(text.floor_char_boundary(MAX_TEXT_LEN));
        text.shrink_to_fit();
        self.0.push((name, Value::Text(text)));
    }

    /// Adds a string attribute unless the value is `None` or empty.
    pub(super) fn optional_text(&mut self, name: &'static str, value: Option<impl AsRef<[u8]>>) {
        if let Some(value) = value.filter(|value| !value.as_ref().is_empty()) {
            self.text(name, value);
        }
    }

    pub(super) fn number(&mut self, name: &'static str, value: impl TryInto<i64>) {
        self.0.push((name, Value::Number(value.try_into().unwrap_or(i64::MAX))));
    }

    pub(super) fn flag(&mut self, name: &'static str, value: bool) {
        self.0.push((name, Value::Flag(value)));
    }
}

/// A start time on both the wall clock and the monotonic clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Start {
    wall: u64,
    instant: Instant,
}

impl Start {
    pub(crate) fn now() -> Self {
        Self::from_instant(Instant::now())
    }

    /// Computes the wall-clock time of a past instant.
    pub(crate) fn from_instant(instant: Instant) -> Self {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self { wall: nanos(now.saturating_sub(instant.elapsed())), instant }
    }

    /// Returns the time in nanoseconds since 1970.
    pub(super) fn wall(self) -> u64 {
        self.wall
    }

    /// Returns the time of a later instant in nanoseconds since 1970. Durations stay correct even
    /// if the system clock is stepped.
    pub(super) fn wall_at(self, later: Instant) -> u64 {
        self.wall.saturating_add(nanos(later.saturating_duration_since(self.instant)))
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
