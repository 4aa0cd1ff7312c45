//! A client's HTTP/3 connection (RFC 9114). Its requests go the way of all others.

mod body;
mod control;
mod error;
mod flood;
mod frames;
mod head;
mod qpack;
mod request;

use std::cell::{Cell, OnceCell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use quinn_proto::ConnectionError;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::drive::{Commands, ConnectionTimeouts, drive};
use super::{Client, Forwarder, NewConnection};
use crate::peers::abuse::Abuse;
use crate::peers::connection::Protocol;
use crate::quic::{self, StreamError};
use error::Code;
pub(super) use error::Error;
use flood::StreamGuard;
use frames::{Writer, bytes_of};

/// How often a connection with requests is pinged. Browsers give up after 30 seconds of silence.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// The highest number that a request's stream can have.
const LAST_STREAM: u64 = (1 << 62) - 4;

/// How long requests may be on their way when the client was told to send no more, besides three
/// round trips; and the most in all.
const LATE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// What the tasks of one connection share.
struct Shared {
    client: Rc<Client>,
    quic: quic::Connection,
    guard: RefCell<StreamGuard>,
    /// A bit for each type of the streams that a client opens once.
    streams: Cell<u8>,
    /// Why the proxy has ended the connection.
    failure: OnceCell<Error>,
}

impl Forwarder {
    /// Serves a connection until it ends. Must be called inside a `LocalSet`.
    pub(crate) async fn serve_http3(self: &Rc<Self>, quic: quic::Connection, new: NewConnection) {
        let shutdown = new.shutdown.clone();
        let shared = Rc::new(Shared {
            client: self.client(new),
            quic,
            guard: RefCell::new(StreamGuard::new(self.limits.http2_resets)),
            streams: Cell::new(0),
            failure: OnceCell::new(),
        });
        let closing = Notify::new();
        let activity = &shared.client.activity;
        let mut requests = Box::pin(accept(&shared, &closing));
        let http = Box::pin(poll_fn(|cx| {
            let _ = shared.quic.poll_packets(cx);
            // Each stream has timers of its own, so the connection never counts as stalled.
            activity.bytes_moved(false);
            requests.as_mut().poll(cx)
        }));
        let commands = Commands::closing_by(|| closing.notify_one());
        let limits = ConnectionTimeouts::new(&self.timeouts, Protocol::Http3);
        let ended = drive(http, commands, activity, &limits, shutdown).await;
        shared.quic.close(Code::NoError as u32, "");
        drop(requests);
        self.ended(&shared.client, ended);
    }
}

/// How far a connection is with ending in order (RFC 9114, section 5.2).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Open,
    /// The client was told to send no more requests. Those on their way are served.
    Warned,
    /// The client was told which requests are served. It may send later ones elsewhere.
    Told,
    /// The client has had the time to read that.
    Over,
}

/// Accepts streams until the connection ends, or until it has ended in order after `closing`.
async fn accept(shared: &Rc<Shared>, closing: &Notify) -> Result<(), Error> {
    let quic = &shared.quic;
    let mut control = control::open(shared).await.inspect_err(|error| shared.failed(error))?;
    let mut requests = JoinSet::new();
    let mut others = JoinSet::new();
    let mut phase = Phase::Open;
    let mut next_stream = 0;
    let keep_alive = KEEP_ALIVE.min(shared.client.forwarder.timeouts.idle);
    let mut ping = pin!(sleep(keep_alive));
    let mut pause = pin!(sleep(Duration::ZERO));
    let mut closed = pin!(closing.notified());
    while phase != Phase::Over || !requests.is_empty() {
        let goes_on = tokio::select! {
            biased;
            accepted = poll_fn(|cx| quic.poll_request(cx)) => {
                let (to, from) = match accepted {
                    Ok(stream) => stream,
                    Err(reason) => return shared.outcome(reason),
                };
                if matches!(phase, Phase::Open | Phase::Warned) {
                    next_stream = to.id() + 4;
                    requests.spawn_local(Box::pin(request::serve(Rc::clone(shared), to, from)));
                } else {
                    to.reset(Code::RequestRejected as u32);
                    from.stop(Code::RequestRejected as u32);
                }
                continue;
            }
            Ok(stream) = poll_fn(|cx| quic.poll_one_way(cx)) => {
                others.spawn_local(control::read(Rc::clone(shared), stream));
                continue;
            }
            Some(_) = requests.join_next() => continue,
            Some(_) = others.join_next() => continue,
            () = ping.as_mut() => {
                if !requests.is_empty() {
                    quic.ping();
                }
                ping.as_mut().reset(Instant::now() + keep_alive);
                continue;
            }
            () = closed.as_mut(), if phase == Phase::Open => Phase::Warned,
            () = pause.as_mut(), if matches!(phase, Phase::Warned | Phase::Told) => {
                if phase == Phase::Warned { Phase::Told } else { Phase::Over }
            }
        };
        phase = goes_on;
        match phase {
            Phase::Warned => go_away(&mut control, LAST_STREAM).await?,
            Phase::Told => go_away(&mut control, next_stream).await?,
            Phase::Open | Phase::Over => {}
        }
        pause.as_mut().reset(Instant::now() + (LATE.0 + 3 * quic.round_trip()).min(LATE.1));
    }
    // The control stream must not end before the connection does.
    quic.close(Code::NoError as u32, "");
    Ok(())
}

/// Tells the client that no request from `stream` on is served.
async fn go_away(control: &mut Writer, stream: u64) -> Result<(), Error> {
    control.frame(frames::GOAWAY, bytes_of(&[stream]).into()).await
}

impl Shared {
    fn header_bytes(&self) -> usize {
        self.client.forwarder.limits.header_bytes
    }

    /// Whether the client has opened a stream of this type before. It counts as opened from now on.
    fn has_stream(&self, kind: u64) -> bool {
        self.streams.replace(self.streams.get() | 1 << kind) & 1 << kind != 0
    }

    /// Ends the connection if the error is one of the whole connection.
    fn failed(&self, error: &Error) {
        if let Error::Connection(code, reason) = error
            && self.quic.is_open()
        {
            self.quic.close(*code as u32, reason);
            self.failure.get_or_init(|| error.clone());
        }
    }

    /// Counts a stream or a frame that was of no use, and ends the connection after too many.
    fn wasted(&self, abuse: Abuse) {
        let activity = &self.client.activity;
        if self.quic.is_open() && !self.guard.borrow_mut().allows(abuse, activity.millis()) {
            activity.abused(abuse);
            self.failed(&Error::Connection(Code::ExcessiveLoad, abuse.label()));
        }
    }

    /// Whether a connection that has ended for this reason has ended well.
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
