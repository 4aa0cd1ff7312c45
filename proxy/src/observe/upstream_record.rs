//! The upstream server and timings of a request.

use std::cell::{Cell, Ref, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use http::StatusCode;

use crate::observe::traces::RequestTrace;

/// Records a request's upstream server and timings for the access log, metrics and traces.
#[derive(Default)]
pub(crate) struct UpstreamRecord {
    trace: Option<Rc<RequestTrace>>,
    /// The latest attempt. Always `None` unless `is_recording` is set.
    server: RefCell<Option<UpstreamAttempt>>,
    is_recording: bool,
    /// Whether the last failure was a request that a working server dropped.
    pub(crate) is_deliberate_drop: Cell<bool>,
}

/// The server and timings of one upstream attempt.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct UpstreamAttempt {
    pub(crate) url: Rc<str>,
    started_at: Instant,
    /// The response status, or `None` if there was no response.
    pub(crate) status: Option<u16>,
    /// The time until the head of its response.
    pub(crate) time_to_head: Option<Duration>,
    /// The time until the last chunk of the response, or until the failure.
    pub(crate) total: Duration,
}

impl UpstreamRecord {
    /// Creates a record. Attempts are recorded only if `is_recording` is set.
    pub(crate) fn new(trace: Option<Rc<RequestTrace>>, is_recording: bool) -> Self {
        Self {
            trace,
            server: RefCell::new(None),
            is_recording,
            is_deliberate_drop: Cell::new(false),
        }
    }

    /// Creates a record that records attempts but has no trace.
    #[cfg(test)]
    pub(crate) fn recording() -> Self {
        Self::new(None, true)
    }

    /// Returns the request's trace context, if tracing is enabled.
    pub(crate) fn trace(&self) -> Option<&Rc<RequestTrace>> {
        self.trace.as_ref()
    }

    /// Records that the request goes to this server.
    pub(crate) fn begin(&self, url: &Rc<str>) {
        if self.is_recording {
            let url = Rc::clone(url);
            let started_at = Instant::now();
            let attempt = UpstreamAttempt {
                url,
                started_at,
                status: None,
                time_to_head: None,
                total: Duration::ZERO,
            };
            self.server.replace(Some(attempt));
        }
    }

    /// Records the response head and returns its latency, or `None` if not recording.
    pub(crate) fn answered(&self, status: StatusCode) -> Option<Duration> {
        let mut server = self.server.borrow_mut();
        let server = server.as_mut()?;
        let latency = server.started_at.elapsed();
        (server.status, server.time_to_head, server.total) =
            (Some(status.as_u16()), Some(latency), latency);
        Some(latency)
    }

    /// Updates the total time, after a body chunk or a failure.
    pub(crate) fn record_progress(&self) {
        if let Some(server) = &mut *self.server.borrow_mut() {
            server.total = server.started_at.elapsed();
        }
    }

    /// Returns the latest attempt, or `None` if there was none or it was not recorded.
    pub(crate) fn server(&self) -> Option<Ref<'_, UpstreamAttempt>> {
        Ref::filter_map(self.server.borrow(), Option::as_ref).ok()
    }
}
