//! Runs a client's connection, and ends it when a timeout passes or the proxy drains.

use std::future::Future;
use std::io;
use std::pin::{Pin, pin};
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};

use super::activity::{Activity, Waiting};
use crate::config::Timeouts;
use crate::peers::connection::Protocol;
use crate::shutdown::Shutdown;

/// Added to the connection's own timeout, so that timers that know the exact reason fire first.
pub(super) const GRACE: Duration = Duration::from_secs(5);

/// How long a connection keeps the memory of the last request, in case the client soon sends
/// another one.
const REST: Duration = Duration::from_secs(2);

/// How long a drain waits for the first request of a client that has completed its handshake. The
/// request is probably on its way.
const FIRST_REQUEST: Duration = Duration::from_secs(1);

/// How long a connection may stay in each state.
pub(super) struct ConnectionTimeouts {
    header: Duration,
    idle: Duration,
    stall: Duration,
    /// How long the connection may take to finish when the proxy drains.
    drain: Duration,
    /// Whether bytes between two requests belong to the next one's head. In HTTP/2 they may be
    /// pings.
    bytes_are_head: bool,
}

/// Functions that control a connection, besides polling it.
pub(super) struct Commands<Close, Rest> {
    /// Makes the connection accept no further requests.
    pub(super) close: Close,
    /// Gives up the memory that requests need, since the client is silent.
    pub(super) rest: Rest,
}

impl Commands<(), ()> {
    /// For a connection that has nothing to give up, and is told by `close` when to end.
    pub(super) fn closing_by<C>(
        close: impl Fn(),
    ) -> Commands<impl Fn(Pin<&mut C>), impl Fn(Pin<&mut C>)> {
        Commands { close: move |_: Pin<&mut C>| close(), rest: |_: Pin<&mut C>| {} }
    }
}

/// Why a connection ended before the client closed it.
#[derive(Debug, thiserror::Error)]
pub(super) enum Ended {
    #[error("the client did not send a whole request head in time")]
    SlowHead,
    #[error("no data was transferred before the timeout")]
    Stalled,
    #[error("the client did not close after it was asked to")]
    Lingering,
    #[error("it had not finished within timeouts.drain")]
    Retired,
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error(transparent)]
    Http2(#[from] h2::Error),
    #[error(transparent)]
    Http3(#[from] super::http3::Error),
    #[error("h2 could not resume the idle HTTP/2 connection")]
    NotResumed,
    #[error(transparent)]
    Connection(#[from] io::Error),
}

enum Verdict {
    Wait(Instant),
    Close,
    Abort(Ended),
}

impl ConnectionTimeouts {
    pub(super) fn new(timeouts: &Timeouts, protocol: Protocol) -> Self {
        Self {
            header: timeouts.header,
            idle: timeouts.idle,
            stall: timeouts.stall.max(timeouts.upstream_response) + GRACE,
            drain: timeouts.drain,
            bytes_are_head: protocol == Protocol::Http1,
        }
    }

    fn check(&self, waiting: Waiting, now: Instant) -> Verdict {
        let (deadline, verdict) = match waiting {
            Waiting::FirstRequest(since) => (since + self.header, Verdict::Abort(Ended::SlowHead)),
            Waiting::Head(since) if self.bytes_are_head => {
                (since + self.header, Verdict::Abort(Ended::SlowHead))
            }
            Waiting::Head(since) | Waiting::NextRequest(since) => {
                (since + self.idle, Verdict::Close)
            }
            Waiting::Exchange(since, site) => {
                (since + self.stall.max(site.saturating_add(GRACE)), Verdict::Abort(Ended::Stalled))
            }
        };
        if deadline > now { Verdict::Wait(deadline) } else { verdict }
    }

    /// How long to wait at most before the state is checked again: it changes without notice.
    fn check_interval(&self) -> Duration {
        self.header.min(self.idle)
    }
}

/// Runs a connection to its end. Closes it if it is idle for too long or the proxy drains, and
/// aborts it if the client stalls. A single timer serves the whole connection, and is moved only
/// when it fires.
///
/// The connection is boxed. By value, each future that passes it on would keep space for a copy of
/// it while the client is connected.
pub(super) async fn drive<C, E>(
    mut connection: Pin<Box<C>>,
    commands: Commands<impl Fn(Pin<&mut C>), impl Fn(Pin<&mut C>)>,
    activity: &Activity,
    limits: &ConnectionTimeouts,
    mut shutdown: Shutdown,
) -> Result<(), Ended>
where
    C: Future<Output = Result<(), E>>,
    Ended: From<E>,
{
    let Commands { close, rest } = commands;
    let mut timer = pin!(sleep_until(Instant::now() + limits.check_interval().min(REST)));
    let mut draining = pin!(async {
        shutdown.requested().await;
        // Without this wait, a client that has just connected would find the connection closed
        // instead of getting a response.
        let _ = timeout(FIRST_REQUEST, activity.first_request()).await;
    });
    let mut closing = false;
    let mut drained = false;
    let mut cut_off = None;
    loop {
        tokio::select! {
            biased;
            ended = connection.as_mut() => return Ok(ended?),
            () = timer.as_mut() => {
                let now = Instant::now();
                if cut_off.is_some_and(|at| at <= now) {
                    return Err(Ended::Retired);
                }
                let waiting = activity.waiting();
                match limits.check(waiting, now) {
                    Verdict::Wait(until) => {
                        let unused_since = match waiting {
                            Waiting::NextRequest(since) => Some(since),
                            Waiting::Head(since) if !limits.bytes_are_head => Some(since),
                            _ => None,
                        };
                        let next_check = match unused_since {
                            Some(since) if now - since >= REST => {
                                rest(connection.as_mut());
                                limits.check_interval()
                            }
                            Some(since) => limits.check_interval().min(REST - (now - since)),
                            None => limits.check_interval().min(REST),
                        };
                        let next = until.min(now + next_check);
                        timer.as_mut().reset(cut_off.map_or(next, |at| next.min(at)));
                    }
                    Verdict::Close if !closing => {
                        closing = true;
                        close(connection.as_mut());
                        timer.as_mut().reset(now + GRACE);
                    }
                    Verdict::Close => return Err(Ended::Lingering),
                    Verdict::Abort(reason) => return Err(reason),
                }
            }
            () = draining.as_mut(), if !drained => {
                drained = true;
                closing = true;
                close(connection.as_mut());
                let now = Instant::now();
                cut_off = now.checked_add(limits.drain);
                timer.as_mut().reset(now + GRACE.min(limits.drain));
            }
        }
    }
}
