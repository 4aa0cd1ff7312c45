//! Serves HTTP/3 connections (RFC 9114). Requests are forwarded as for HTTP/1 and HTTP/2.

mod body;
mod control;
mod error;
mod flood;
mod frames;
#[cfg(any(test, feature = "fuzzing"))]
pub(super) mod fuzz;
mod head;
mod qpack;
mod request;

use std::cell::{Cell, OnceCell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use quinn_proto::ConnectionError;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::drive::{ConnectionTimeouts, Controls, drive};
use super::priority::{SendOrder, quantum};
use super::{Client, NewConnection};
use crate::boxed;
use crate::metrics::Cut;
use crate::peers::abuse::Abuse;
use crate::peers::connection::Protocol;
use crate::quic::{self, StreamError};
use crate::shutdown::Shutdown;
use error::Code;
pub(super) use error::Error;
use flood::{FieldSectionBudget, StreamGuard};
use frames::{Writer, encode_varints};

/// The bounds of the interval at which a connection with requests is pinged. Within them, it is
/// half of the client's idle timeout.
const MIN_KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(250);
const MAX_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The highest possible id of a request stream.
const MAX_STREAM_ID: u64 = (1 << 62) - 4;

/// How long to wait after a `GOAWAY` for requests in transit, in addition to three round trips.
const GOAWAY_DELAY: Duration = Duration::from_millis(100);
/// The upper limit of that wait, including the round trips.
const MAX_GOAWAY_DELAY: Duration = Duration::from_secs(2);

/// How long a client may take to read a small response that it has acknowledged. If the connection
/// is closed earlier, Chromium discards the response and repeats its request, even a POST.
const READING_TIME: Duration = Duration::from_secs(5);

/// The bytes per second at which a client may read a large response, like a small video.
const READING_RATE: u64 = 64 * 1024;

const TOO_MUCH_UNREAD: Error =
    Error::Connection(Code::ExcessiveLoad, "no memory is left for the connection's unread data");

/// State shared by the tasks of one connection.
struct Shared {
    client: Rc<Client>,
    quic: quic::Connection,
    order: SendOrder,
    guard: RefCell<StreamGuard>,
    field_sections: FieldSectionBudget,
    /// One bit per type of unidirectional stream that the client may open only once.
    opened_stream_types: Cell<u8>,
    /// Until when a drain waits for the client to read its large responses, if it has had any.
    reading_deadline: Cell<Option<Instant>>,
    /// Why the proxy closed the connection.
    failure: OnceCell<Error>,
}

impl NewConnection {
    /// Serves the connection until it ends. Must be called inside a `LocalSet`.
    pub(crate) async fn serve_http3(self, quic: quic::Connection) {
        let shutdown = self.shutdown.clone();
        let place = Rc::clone(&self.place);
        let resets = self.settings.forwarder.limits.http2_resets;
        let shared = Rc::new(Shared {
            client: self.into_client(),
            quic,
            order: SendOrder::default(),
            guard: RefCell::new(StreamGuard::new(resets)),
            field_sections: FieldSectionBudget::default(),
            opened_stream_types: Cell::new(0),
            reading_deadline: Cell::new(None),
            failure: OnceCell::new(),
        });
        let closing = Notify::new();
        let activity = &shared.client.activity;
        let mut requests = Box::pin(accept(&shared, &closing, &shutdown));
        let mut is_first_poll = true;
        let http = Box::pin(poll_fn(|cx| {
            // This queues the settings for the first packet.
            if std::mem::take(&mut is_first_poll)
                && let Poll::Ready(result) = requests.as_mut().poll(cx)
            {
                return Poll::Ready(result);
            }
            let _ = shared.quic.poll_packets(cx);
            if shared.quic.poll_refused(cx).is_ready() {
                shared.client.recorder.record_refused_connection();
                shared.fail(&TOO_MUCH_UNREAD);
                return Poll::Ready(Err(TOO_MUCH_UNREAD));
            }
            if shared.order.needs_turn(cx)
                && let Some(window) = shared.quic.window_if_drained()
            {
                shared.order.start_turn(quantum(window));
            }
            // This is the clock of the flood limits.
            activity.record_write();
            requests.as_mut().poll(cx)
        }));
        let controls = Controls::close_only(|| closing.notify_one());
        let limits = ConnectionTimeouts::new(&shared.client.forwarder.timeouts, Protocol::Http3);
        let result = drive(http, controls, &shared.client, &limits, &shutdown, &place).await;
        shared.quic.close(Code::NoError as u32, "");
        drop(requests);
        shared.client.with_latest_settings().finish(result);
    }
}

/// The progress of a graceful shutdown (RFC 9114, section 5.2).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Open,
    /// A first `GOAWAY` has asked the client to stop sending requests. Those in transit are served.
    FirstGoaway,
    /// A second `GOAWAY` has named the first unserved stream. The client may retry those requests
    /// elsewhere.
    FinalGoaway,
    /// The client has had time to read the second `GOAWAY` and the last response.
    Done,
}

/// Accepts streams until the connection is closed, or until the graceful shutdown started by
/// `closing` completes.
async fn accept(shared: &Rc<Shared>, closing: &Notify, drain: &Shutdown) -> Result<(), Error> {
    let quic = &shared.quic;
    let activity = &shared.client.activity;
    let mut control = control::open(shared).await.inspect_err(|error| shared.fail(error))?;
    let mut requests = JoinSet::new();
    let mut uni_streams = JoinSet::new();
    let mut phase = Phase::Open;
    let mut next_stream = 0;
    let keep_alive = quic
        .client_idle_timeout()
        .map_or(MAX_KEEP_ALIVE_INTERVAL, |timeout| timeout / 2)
        .clamp(MIN_KEEP_ALIVE_INTERVAL, MAX_KEEP_ALIVE_INTERVAL)
        .min(shared.client.forwarder.timeouts.idle);
    let mut ping = pin!(sleep(keep_alive));
    let mut pause = pin!(sleep(Duration::ZERO));
    let mut closed = pin!(closing.notified());
    let reading_time = READING_TIME.min(shared.client.forwarder.timeouts.stop_limit() / 2);
    // After a large response, only a drain closes before the client or the connection's timeouts.
    while phase != Phase::Done || shared.reading_deadline.get().is_some() {
        let next_phase = tokio::select! {
            biased;
            accepted = poll_fn(|cx| quic.poll_accept_bi(cx)) => {
                let (mut send, mut recv) = match accepted {
                    Ok(stream) => stream,
                    Err(reason) => {
                        if reason == ConnectionError::TimedOut && !requests.is_empty() {
                            shared.client.record_cut(Cut::Ping);
                        }
                        if quic.has_client_left() {
                            // Complete uploads are still delivered. Other requests end at once.
                            while requests.join_next().await.is_some() {}
                        }
                        return shared.outcome(reason);
                    }
                };
                if matches!(phase, Phase::Open | Phase::FirstGoaway) && !activity.is_evicted() {
                    next_stream = send.id() + 4;
                    shared.guard.borrow_mut().opened();
                    let serve = boxed::pin_with(|| request::serve(Rc::clone(shared), send, recv));
                    requests.spawn_local(serve);
                } else {
                    send.set_reset_code(Code::RequestRejected as u32);
                    recv.set_stop_code(Code::RequestRejected as u32);
                }
                continue;
            }
            Ok(stream) = poll_fn(|cx| quic.poll_accept_uni(cx)) => {
                uni_streams.spawn_local(control::read(Rc::clone(shared), stream));
                continue;
            }
            _ = poll_fn(|cx| control.stream.poll_end(cx)) => {
                // The first branch then reports the end of the connection.
                shared.fail(&control::CLOSED);
                continue;
            }
            Some(_) = requests.join_next() => continue,
            Some(_) = uni_streams.join_next() => continue,
            () = ping.as_mut() => {
                if !requests.is_empty() {
                    quic.ping();
                }
                ping.as_mut().reset(Instant::now() + keep_alive);
                continue;
            }
            () = shared.await_reading(drain), if phase == Phase::Done => break,
            () = closed.as_mut(), if phase == Phase::Open => {
                if activity.is_evicted() { Phase::FinalGoaway } else { Phase::FirstGoaway }
            }
            () = pause.as_mut(), if phase == Phase::FirstGoaway
                || (phase == Phase::FinalGoaway && requests.is_empty()) =>
            {
                match activity.idle_since() {
                    _ if phase == Phase::FirstGoaway => Phase::FinalGoaway,
                    Some(since) if since.elapsed() < reading_time => {
                        pause.as_mut().reset(since + reading_time);
                        continue;
                    }
                    _ => Phase::Done,
                }
            }
        };
        phase = next_phase;
        match phase {
            Phase::FirstGoaway => go_away(&mut control, MAX_STREAM_ID).await?,
            Phase::FinalGoaway => go_away(&mut control, next_stream).await?,
            Phase::Open | Phase::Done => {}
        }
        pause
            .as_mut()
            .reset(Instant::now() + (GOAWAY_DELAY + 3 * quic.rtt()).min(MAX_GOAWAY_DELAY));
    }
    // The control stream must not end before the connection does.
    quic.close(Code::NoError as u32, "");
    Ok(())
}

/// Sends `GOAWAY`: requests with an id of `stream` or higher are not served.
async fn go_away(control: &mut Writer, stream: u64) -> Result<(), Error> {
    control.frame(frames::GOAWAY, &encode_varints(&[stream])).await
}

impl Shared {
    fn header_bytes(&self) -> usize {
        self.client.forwarder.limits.header_bytes
    }

    /// Records that the client has acknowledged a large response of `len` bytes. It may read that
    /// long afterwards, and QUIC does not show when it has.
    fn record_large_response(&self, len: u64) {
        let time = Duration::from_secs(len / READING_RATE);
        let now = Instant::now();
        // An eviction can choose another connection, but a drain must end in time.
        self.client.activity.extend_reading(now + time);
        let deadline = now + time.min(self.client.forwarder.timeouts.stop_limit() / 2);
        self.reading_deadline.update(|earlier| earlier.max(Some(deadline)));
    }

    /// Completes once the proxy drains, and the client has had time to read its large responses.
    async fn await_reading(&self, drain: &Shutdown) {
        drain.clone().requested().await;
        if let Some(deadline) = self.reading_deadline.get() {
            sleep_until(deadline).await;
        }
    }

    /// Marks a stream type as opened, and returns whether it already was.
    fn mark_opened(&self, kind: u64) -> bool {
        self.opened_stream_types.replace(self.opened_stream_types.get() | 1 << kind) & 1 << kind
            != 0
    }

    /// Closes the connection if `error` is a connection error.
    fn fail(&self, error: &Error) {
        if let Error::Connection(code, reason) = error
            && self.quic.is_open()
        {
            self.quic.close(*code as u32, reason);
            self.failure.get_or_init(|| error.clone());
        }
    }

    /// Charges a useless stream or frame to the client's budget, and closes the connection if the
    /// budget is exhausted.
    fn charge(&self, abuse: Abuse) {
        let activity = &self.client.activity;
        if self.quic.is_open()
            && !self.guard.borrow_mut().allows(abuse, activity.last_transfer_millis())
        {
            activity.record_abuse(abuse);
            self.fail(&Error::Connection(Code::ExcessiveLoad, abuse.label()));
        }
    }

    /// Maps the reason why QUIC closed to the result of serving the connection.
    fn outcome(&self, reason: ConnectionError) -> Result<(), Error> {
        match (self.failure.get(), reason) {
            (Some(failure), _) => Err(failure.clone()),
            (
                None,
                ConnectionError::ApplicationClosed(_) | ConnectionError::ConnectionClosed(_),
            ) => Ok(()),
            (None, reason) => Err(StreamError::from(reason).into()),
        }
    }
}
