//! Drives a client connection, and closes it on timeout, when a reload retires it, when new
//! clients need its place, or when the proxy drains.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};

use super::Client;
use super::activity::Waiting;
use super::eviction::{EVICTION_TIMEOUT, Place};
use crate::config::Timeouts;
use crate::pause;
use crate::peers::connection::Protocol;
use crate::peers::handshake_timer;
use crate::shutdown::Shutdown;
use crate::wake_gate::WakeGate;

/// Added to the connection-level timeout, so that timers with a more specific reason fire first.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// How long an idle connection keeps its buffers, in case the client soon sends another request.
const HIBERNATE_AFTER: Duration = Duration::from_secs(2);

/// How late a connection may notice that it has become idle again, or that a request has begun.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// How long a drain waits for the first request of a client that has completed its handshake. The
/// request is probably on its way.
pub(super) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// How long an HTTP/1 connection must have been idle before a drain closes it. A request in transit
/// would be lost, so a busy connection ends with `Connection: close` instead.
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The same with a controller. Its proxies are replaced in turn, so no client waits for the exit.
const CONTROLLED_DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a connection may stay in each state.
pub(super) struct ConnectionTimeouts {
    header: Duration,
    idle: Duration,
    stall: Duration,
    /// How long the connection may take to finish when the proxy drains.
    drain: Duration,
    /// Whether that is configured, and so also applies after a handover.
    is_drain_set: bool,
    /// Whether any byte received between requests starts the next request head. Not so in HTTP/2,
    /// where it may belong to a ping.
    any_byte_starts_head: bool,
}

/// Callbacks through which [`drive`] controls a connection.
pub(super) struct Controls<Close, Hibernate> {
    /// Starts a graceful shutdown.
    pub(super) close: Close,
    /// Releases the buffers of an idle connection.
    pub(super) hibernate: Hibernate,
}

impl Controls<(), ()> {
    /// Creates callbacks for a connection that can't hibernate.
    pub(super) fn close_only<C>(
        close: impl Fn(),
    ) -> Controls<impl Fn(Pin<&mut C>), impl Fn(Pin<&mut C>)> {
        Controls { close: move |_: Pin<&mut C>| close(), hibernate: |_: Pin<&mut C>| {} }
    }
}

/// Why a connection ended before the client closed it.
#[derive(Debug, thiserror::Error)]
pub(super) enum ServeError {
    #[error("the client did not send a whole request head in time")]
    HeadTimeout,
    #[error("no data was transferred before the timeout")]
    Stalled,
    #[error("the client did not answer a ping")]
    PingTimeout,
    #[error("the client did not close after it was asked to")]
    CloseTimeout,
    #[error("the connection did not finish within timeouts.drain")]
    DrainTimeout,
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error(transparent)]
    Http2(#[from] h2::Error),
    #[error(transparent)]
    Http3(#[from] super::http3::Error),
    #[error("h2 could not resume the idle HTTP/2 connection")]
    ResumeFailed,
    #[error(transparent)]
    Connection(#[from] io::Error),
}

enum Event<E> {
    Ended(Result<(), E>),
    Timer,
    Retired,
    Evicted,
    Draining,
}

enum Action {
    Wait(Instant),
    Close,
    Abort(ServeError),
}

impl ConnectionTimeouts {
    pub(super) fn new(timeouts: &Timeouts, protocol: Protocol) -> Self {
        Self {
            header: timeouts.header,
            idle: timeouts.idle,
            stall: timeouts.stall.max(timeouts.upstream_response) + GRACE_PERIOD,
            drain: timeouts.stop_limit(),
            is_drain_set: timeouts.drain.is_some(),
            any_byte_starts_head: protocol == Protocol::Http1,
        }
    }

    fn check(&self, waiting: Waiting, client: &Client, now: Instant) -> Action {
        let head_deadline = |since| {
            let since = pause::restart(since, now);
            let is_slow = now - since >= handshake_timer::GRACE_PERIOD;
            if is_slow && !client.are_connections_scarce() {
                since + self.header
            } else {
                since + self.header.min(handshake_timer::GRACE_PERIOD)
            }
        };
        let (deadline, action) = match waiting {
            Waiting::FirstRequest(since) => {
                (head_deadline(since), Action::Abort(ServeError::HeadTimeout))
            }
            Waiting::Head(since) if self.any_byte_starts_head => {
                (head_deadline(since), Action::Abort(ServeError::HeadTimeout))
            }
            Waiting::Head(since) | Waiting::NextRequest(since) => {
                (since + self.idle, Action::Close)
            }
            Waiting::Exchange(since, site_stall) => (
                since + self.stall.max(site_stall.saturating_add(GRACE_PERIOD)),
                Action::Abort(ServeError::Stalled),
            ),
        };
        if deadline > now { Action::Wait(deadline) } else { action }
    }

    /// Returns the earliest time at which a drain starts to close the connection.
    #[cold]
    fn idle_end(&self, client: &Rc<Client>, now: Instant) -> Instant {
        let settings = Rc::clone(client).current().settings.upgrade();
        let timeout = match client.connection.protocol {
            // GOAWAY tells the client which requests it can repeat.
            Protocol::Http2 | Protocol::Http3 => return now,
            _ if settings.is_some_and(|it| it.has_controller) => CONTROLLED_DRAIN_IDLE_TIMEOUT,
            Protocol::Http1 => DRAIN_IDLE_TIMEOUT,
        };
        let since = match client.activity.waiting() {
            Waiting::FirstRequest(since) | Waiting::Head(since) | Waiting::NextRequest(since) => {
                since
            }
            Waiting::Exchange(..) => now,
        };
        since + timeout.min(self.drain / 2)
    }

    /// The maximum time between checks. The state must be polled, because changes don't wake the
    /// task.
    fn check_interval(&self) -> Duration {
        self.header.min(self.idle).min(MAX_CHECK_INTERVAL)
    }
}

/// Drives a connection to completion. Closes it gracefully if it is idle for too long, a reload
/// retires it or the proxy drains, and aborts it if the client stalls. One timer serves the whole
/// connection, and is reset only when it fires.
///
/// The connection is boxed. If it were passed by value, every future on the call path would reserve
/// space for it while the client is connected.
pub(super) async fn drive<C, E>(
    mut connection: Pin<Box<C>>,
    controls: Controls<impl Fn(Pin<&mut C>), impl Fn(Pin<&mut C>)>,
    client: &Rc<Client>,
    limits: &ConnectionTimeouts,
    shutdown: &Shutdown,
    place: &Rc<Place>,
) -> Result<(), ServeError>
where
    C: Future<Output = Result<(), E>>,
    ServeError: From<E>,
{
    let Controls { close, hibernate } = controls;
    let activity = &client.activity;
    let mut timer =
        pin!(sleep_until(Instant::now() + limits.check_interval().min(HIBERNATE_AFTER)));
    // Without this wait, a client that has just connected would find the connection closed instead
    // of getting a response. The future is boxed because few connections need it.
    let first_request = || Box::pin(timeout(FIRST_REQUEST_TIMEOUT, activity.first_request()));
    let mut draining = pin!(async {
        shutdown.requested_in_task().await;
        activity.mark_draining();
        let _ = first_request().await;
    });
    let mut retired = pin!(async {
        client.retired().await;
        let _ = first_request().await;
    });
    let mut closing = false;
    let mut drained = false;
    let mut drain_deadline = None;
    let gate = WakeGate::new().await;
    let protocol = client.connection.protocol;
    let _registration = client.open_connections().map(|connections| {
        connections.register(activity, protocol, place, Arc::clone(&gate).into())
    });
    let mut is_evicting = false;
    loop {
        let event = {
            let mut rare = poll_fn(|cx| {
                if timer.as_mut().poll(cx).is_ready() {
                    Poll::Ready(Event::Timer)
                } else if !closing && retired.as_mut().poll(cx).is_ready() {
                    Poll::Ready(Event::Retired)
                } else if !drained && !is_evicting && draining.as_mut().poll(cx).is_ready() {
                    Poll::Ready(Event::Draining)
                } else {
                    Poll::Pending
                }
            });
            poll_fn(|cx| {
                // It has lost its place, so it must not read another request.
                if !is_evicting && activity.is_evicted() {
                    return Poll::Ready(Event::Evicted);
                }
                match connection.as_mut().poll(cx) {
                    Poll::Ready(result) => Poll::Ready(Event::Ended(result)),
                    Poll::Pending => gate.poll(Pin::new(&mut rare)),
                }
            })
            .await
        };
        match event {
            Event::Ended(result) => return Ok(result?),
            Event::Evicted => {
                is_evicting = true;
                closing = true;
                close(connection.as_mut());
                timer.as_mut().reset(Instant::now() + EVICTION_TIMEOUT);
            }
            Event::Timer if is_evicting => return Ok(()),
            Event::Timer => {
                let now = Instant::now();
                let waiting = activity.waiting();
                if drain_deadline.is_some_and(|deadline| deadline <= now) {
                    return Err(match waiting {
                        Waiting::Exchange(..) => ServeError::DrainTimeout,
                        _ => ServeError::CloseTimeout,
                    });
                }
                let mut close_at = (drained && !closing).then(|| limits.idle_end(client, now));
                if close_at.take_if(|time| *time <= now).is_some() {
                    closing = true;
                    close(connection.as_mut());
                }
                match limits.check(waiting, client, now) {
                    Action::Wait(until) => {
                        let next_check = match activity.idle_since() {
                            Some(since) if now - since >= HIBERNATE_AFTER => {
                                hibernate(connection.as_mut());
                                limits.check_interval()
                            }
                            Some(since) => {
                                limits.check_interval().min(HIBERNATE_AFTER - (now - since))
                            }
                            None => limits.check_interval().min(HIBERNATE_AFTER),
                        };
                        let next = until.min(now + next_check);
                        let ends = drain_deadline.into_iter().chain(close_at);
                        timer.as_mut().reset(ends.fold(next, Instant::min));
                    }
                    Action::Close if !closing => {
                        closing = true;
                        close(connection.as_mut());
                        timer.as_mut().reset(now + GRACE_PERIOD);
                    }
                    Action::Close => return Err(ServeError::CloseTimeout),
                    Action::Abort(reason) => return Err(reason),
                }
            }
            // Unlike a drain, this sets no deadline for the requests in flight.
            Event::Retired => {
                closing = true;
                close(connection.as_mut());
            }
            Event::Draining => {
                drained = true;
                let now = Instant::now();
                if limits.is_drain_set || shutdown.is_stopping() {
                    drain_deadline = now.checked_add(limits.drain);
                }
                let mut next = limits.idle_end(client, now);
                if protocol == Protocol::Http1 {
                    // A request may have arrived since the runtime last polled for I/O.
                    next = next.max(now + Duration::from_millis(1));
                } else {
                    closing = true;
                    close(connection.as_mut());
                    next = now + GRACE_PERIOD.min(limits.drain);
                }
                timer.as_mut().reset(next);
            }
        }
    }
}
