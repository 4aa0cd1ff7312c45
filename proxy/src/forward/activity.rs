//! The state of a client's connection, on which its timeouts are based.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::Uri;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::http2::raw_paths::RawPaths;

use crate::peers::abuse::Abuse;

/// What a client's connection is doing, and since when. The timeouts are based on this, so that no
/// request needs a timer of its own.
///
/// Only one thread uses it. The fields are atomic because hyper requires an upgraded connection to
/// be `Send`; relaxed atomics cost no more than cells.
pub(super) struct Activity {
    start: Instant,
    in_flight: AtomicU32,
    served: AtomicBool,
    /// Notified when the first request arrives.
    first: Notify,
    /// Whether the last request had a body, which may still be arriving.
    last_has_body: AtomicBool,
    /// Whether the connection has become a tunnel.
    switched: AtomicBool,
    /// When the connection began to wait for a request. Like the times below, in nanoseconds since
    /// `start`.
    waiting_since: AtomicU64,
    /// When the first byte of the next request arrived; 0 if none has arrived.
    head_since: AtomicU64,
    /// When bytes were last sent or received.
    moved: AtomicU64,
    /// The longest `stall` timeout among the sites of its requests.
    stall: AtomicU64,
    /// One more than the index of the abuse for which the connection is ended; 0 if there is none.
    abuse: AtomicU8,
    /// The number of requests that were handed to a service, and the number of heads in the
    /// received bytes. Both may wrap around.
    begun: AtomicU32,
    heads: AtomicU32,
    /// Whether the last received byte is inside a request.
    within_request: AtomicBool,
    /// Whether there are written bytes that were not flushed.
    unflushed: AtomicBool,
    /// Whether the connection is being closed.
    closes: AtomicBool,
    /// Whether a response of the proxy or an upstream looked like one of the HTTP library's own.
    resembles_library: AtomicBool,
    /// The reason for which the inspector refused an HTTP/1 request.
    violation: OnceLock<&'static str>,
    /// Only few HTTP/2 connections have any.
    raw_paths: OnceLock<Box<RawPaths>>,
}

/// What a connection waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Waiting {
    /// For its first request, since the handshake.
    FirstRequest(Instant),
    /// For the rest of a request's head.
    Head(Instant),
    /// For another request.
    NextRequest(Instant),
    /// Requests are in flight. Contains the time at which bytes last moved, and the longest `stall`
    /// timeout of their sites.
    Exchange(Instant, Duration),
}

impl Activity {
    pub(super) fn new() -> Self {
        Self {
            start: Instant::now(),
            in_flight: AtomicU32::new(0),
            served: AtomicBool::new(false),
            first: Notify::new(),
            last_has_body: AtomicBool::new(false),
            switched: AtomicBool::new(false),
            waiting_since: AtomicU64::new(0),
            head_since: AtomicU64::new(0),
            moved: AtomicU64::new(0),
            stall: AtomicU64::new(0),
            abuse: AtomicU8::new(0),
            begun: AtomicU32::new(0),
            heads: AtomicU32::new(0),
            within_request: AtomicBool::new(false),
            unflushed: AtomicBool::new(false),
            closes: AtomicBool::new(false),
            resembles_library: AtomicBool::new(false),
            violation: OnceLock::new(),
            raw_paths: OnceLock::new(),
        }
    }

    pub(super) fn waiting(&self) -> Waiting {
        let head = self.head_since.load(Relaxed);
        if self.in_flight.load(Relaxed) > 0 {
            Waiting::Exchange(self.at(&self.moved), Duration::from_nanos(self.stall.load(Relaxed)))
        } else if !self.served.load(Relaxed) {
            Waiting::FirstRequest(self.start)
        } else if head > 0 {
            Waiting::Head(self.at(&self.head_since))
        } else {
            Waiting::NextRequest(self.at(&self.waiting_since))
        }
    }

    /// Completes when the first request has arrived. Only one task may wait for it.
    pub(super) async fn first_request(&self) {
        if !self.served.load(Relaxed) {
            self.first.notified().await;
        }
    }

    /// Whether the client may still be sending a body that is no longer needed.
    pub(super) fn may_still_send(&self) -> bool {
        self.last_has_body.load(Relaxed)
    }

    /// From now on, the connection carries another protocol than HTTP.
    pub(super) fn switch(&self) {
        self.switched.store(true, Relaxed);
    }

    pub(super) fn has_switched(&self) -> bool {
        self.switched.load(Relaxed)
    }

    /// A site of this connection has its own `stall` timeout.
    pub(super) fn may_stall(&self, time: Duration) {
        self.stall.fetch_max(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX), Relaxed);
    }

    /// The connection is ended because of this abuse.
    pub(super) fn abused(&self, abuse: Abuse) {
        self.abuse.store(abuse as u8 + 1, Relaxed);
    }

    /// The abuse for which the connection is ended, if any.
    pub(super) fn abuse(&self) -> Option<Abuse> {
        let number = self.abuse.load(Relaxed).checked_sub(1)?;
        Abuse::ALL.get(usize::from(number)).copied()
    }

    /// Records how many heads an HTTP/1 client has sent so far, and whether its last byte is inside
    /// a request.
    pub(super) fn count_heads(&self, heads: u32, within_request: bool) {
        self.heads.store(heads, Relaxed);
        self.within_request.store(within_request, Relaxed);
    }

    pub(super) fn written(&self) {
        self.unflushed.store(true, Relaxed);
    }

    pub(super) fn flushed(&self) {
        self.unflushed.store(false, Relaxed);
    }

    /// The connection is being closed.
    pub(super) fn closes(&self) {
        self.closes.store(true, Relaxed);
    }

    /// The last request was refused for this reason.
    pub(super) fn violated(&self, reason: &'static str) {
        // Only the first violation counts: it ends the connection.
        let _ = self.violation.set(reason);
    }

    /// The violation of HTTP's framing for which a request was refused, if any.
    pub(super) fn violation(&self) -> Option<&'static str> {
        self.violation.get().copied()
    }

    /// A response looks like one of the HTTP library's own.
    pub(super) fn responds_like_library(&self) {
        self.resembles_library.store(true, Relaxed);
    }

    /// Whether the HTTP/1 library may be responding by itself. This is so if a request has begun
    /// that no service got, and all others were answered.
    pub(super) fn library_may_answer(&self) -> bool {
        let is_open = self.within_request.load(Relaxed)
            || self.heads.load(Relaxed) != self.begun.load(Relaxed)
            || self.violation.get().is_some();
        is_open && self.in_flight.load(Relaxed) == 0 && !self.resembles_library.load(Relaxed)
    }

    /// Whether an HTTP/1 client that has sent everything still waits for a response.
    pub(super) fn owes_answer(&self) -> bool {
        !self.within_request.load(Relaxed)
            && (self.in_flight.load(Relaxed) > 0
                || self.heads.load(Relaxed) != self.begun.load(Relaxed)
                || self.unflushed.load(Relaxed))
    }

    /// Whether the last byte from an HTTP/1 client is inside a request.
    pub(super) fn is_within_request(&self) -> bool {
        self.within_request.load(Relaxed)
    }

    /// Whether an HTTP/1 client has sent only a part of a request's head.
    pub(super) fn has_begun_head(&self) -> bool {
        self.within_request.load(Relaxed) && self.in_flight.load(Relaxed) == 0
    }

    /// Paths of this connection that were replaced for the HTTP/2 library.
    pub(super) fn raw_paths(&self) -> &RawPaths {
        self.raw_paths.get_or_init(Box::default)
    }

    /// Returns the URI of an HTTP/2 request as its client sent it, if it was replaced for the
    /// library.
    pub(super) fn uri_as_sent(&self, uri: &Uri) -> Option<Uri> {
        self.raw_paths.get()?.as_sent(uri)
    }

    /// Whether the kernel has all that was written, and no request is being answered.
    pub(super) fn is_flushed(&self) -> bool {
        self.in_flight.load(Relaxed) == 0
            && !self.unflushed.load(Relaxed)
            && !self.closes.load(Relaxed)
    }

    /// Whether the HTTP/1 connection could be served as if it were new. This requires that all
    /// requests were answered, that the kernel has all responses, and that no byte of another
    /// request has arrived.
    pub(super) fn is_between_requests(&self) -> bool {
        self.is_flushed()
            && self.heads.load(Relaxed) == self.begun.load(Relaxed)
            && !self.within_request.load(Relaxed)
            && !self.switched.load(Relaxed)
    }

    /// Milliseconds from the start of the connection to the last byte that moved.
    pub(super) fn millis(&self) -> u64 {
        self.moved.load(Relaxed) / 1_000_000
    }

    fn at(&self, mark: &AtomicU64) -> Instant {
        self.start + Duration::from_nanos(mark.load(Relaxed))
    }

    fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX).max(1)
    }

    pub(super) fn bytes_moved(&self, read: bool) {
        let now = self.now();
        self.moved.store(now, Relaxed);
        if read && self.in_flight.load(Relaxed) == 0 && self.head_since.load(Relaxed) == 0 {
            self.head_since.store(now, Relaxed);
        }
    }
}

/// A request in flight: from its head to the end of the response's body.
pub(crate) struct InFlight(Arc<Activity>);

impl InFlight {
    pub(super) fn begin(activity: &Arc<Activity>, has_body: bool) -> Self {
        if !activity.served.swap(true, Relaxed) {
            activity.first.notify_one();
        }
        activity.last_has_body.store(has_body, Relaxed);
        activity.begun.fetch_add(1, Relaxed);
        activity.in_flight.fetch_add(1, Relaxed);
        activity.head_since.store(0, Relaxed);
        Self(Arc::clone(activity))
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if self.0.in_flight.fetch_sub(1, Relaxed) == 1 {
            self.0.head_since.store(0, Relaxed);
            self.0.waiting_since.store(self.0.now(), Relaxed);
        }
    }
}
