//! Serves the clients of a UDP socket: decides which get a connection of QUIC, makes their
//! handshakes, and passes them on to HTTP/3.

use std::cell::Cell;
use std::convert::Infallible;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::{spawn_local, yield_now};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::client::Counted;
use super::{Serving, Worker};
use crate::forward::{NewConnection, Role};
use crate::peers::clients::Connected;
use crate::peers::connection::{ClientConnection, Protocol};
use crate::peers::proxy_protocol::Ends;
use crate::quic::{self, Attempt, Listener, Settings};
use crate::shutdown::Shutdown;
use crate::throttle::Throttle;
use crate::tls::handshake::{EstablishedQuic, HandshakeError, Known, QuicTls};

/// How long all clients have to prove their addresses after one was refused only after its
/// handshake. Then a client above its limits is refused before anything is signed for it.
const WARY: Duration = Duration::from_secs(10);

/// How many handshakes of unproven clients may fail before that: at once, and then one in this
/// time. Each may have cost a signature that no client is charged for.
const FAILURES: (u64, Duration) = (20, Duration::from_millis(100));

/// How long a connection that has ended may go on telling its client so.
const CLOSING: Duration = Duration::from_secs(3);

/// How many reads empty the kernel's queue of a socket that takes no more clients.
const LAST_READS: usize = 256;

/// How often such a socket checks whether its last connection has ended.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// What a worker knows of its handshakes of QUIC.
pub(super) struct QuicLoad {
    handshakes: Cell<usize>,
    wary_until: Cell<Option<Instant>>,
    failures: Throttle,
}

impl Default for QuicLoad {
    fn default() -> Self {
        let failures = Throttle::bursts(FAILURES.0, FAILURES.1);
        Self { handshakes: Cell::default(), wary_until: Cell::default(), failures }
    }
}

impl QuicLoad {
    fn become_wary(&self) {
        self.wary_until.set(Some(Instant::now() + WARY));
    }
}

/// Counts as a handshake in progress until it is dropped.
struct Handshaking<'a>(&'a QuicLoad);

impl Drop for Handshaking<'_> {
    fn drop(&mut self) {
        self.0.handshakes.update(|count| count - 1);
    }
}

/// A client that gets a handshake.
struct Admitted {
    attempt: Attempt,
    tls: QuicTls,
    serving: Rc<Serving>,
    permit: OwnedSemaphorePermit,
    /// `None` until its address is proven: anybody could use up the limits of a forged one.
    counted: Option<Option<Connected>>,
}

impl Worker {
    /// Reads a socket until `stop` is requested and its last connection has ended.
    pub(super) async fn serve_datagrams(
        self: Rc<Self>,
        mut listener: Listener,
        stop: Shutdown,
        alive: mpsc::Sender<Infallible>,
    ) {
        let mut stopping = stop.clone();
        let draining = alive.downgrade();
        let read = |listener: &mut Listener, is_open| {
            let address = listener.address();
            let settings = || {
                let serving = self.serving();
                let tls = QuicTls::new(&serving.generation.tls);
                let settings = Settings {
                    transport: Arc::clone(&serving.quic),
                    crypto: tls.crypto(),
                    reset_key: self.shared.tickets.reset_key(address),
                };
                (settings, (tls, serving))
            };
            listener.read(settings, |attempt, (tls, serving)| {
                // A client that comes back from a Retry can't know that another process serves now.
                let alive = draining.upgrade().filter(|_| is_open || attempt.is_proven());
                let Some(alive) = alive else { return attempt.refuse() };
                let Some(admitted) = self.admit_quic(attempt, tls, serving) else { return };
                let worker = Rc::clone(&self);
                let stop = stop.clone();
                spawn_local(async move {
                    Box::pin(worker.quic_client(admitted, stop)).await;
                    drop(alive);
                });
            })
        };
        loop {
            tokio::select! {
                biased;
                () = stopping.requested() => break,
                _ = listener.readable() => read(&mut listener, true),
            };
            // The connections take their datagrams before more are read.
            yield_now().await;
        }
        for _ in (0..LAST_READS).take_while(|_| read(&mut listener, true)) {}
        drop(alive);
        while listener.has_connections() {
            tokio::select! {
                _ = listener.readable() => drop(read(&mut listener, false)),
                () = sleep(LOOK_AGAIN) => {}
            }
            yield_now().await;
        }
    }

    /// Has the client prove its address, refuses it, or counts its handshake.
    fn admit_quic(&self, attempt: Attempt, tls: QuicTls, serving: Rc<Serving>) -> Option<Admitted> {
        let load = &self.quic;
        let limits = &serving.generation.limits;
        let share = |of_process: usize| of_process.div_ceil(self.shared.views.workers().max(1));
        let busy = load.handshakes.get();
        let most = share(limits.handshakes);
        let is_wary = load.wary_until.get().is_some_and(|until| Instant::now() < until);
        // Forged clients get half of the handshakes at most.
        let unproven = share(limits.quic_retry_above).min(most / 2);
        if !attempt.is_proven() && (is_wary || busy >= unproven) {
            attempt.retry();
            return None;
        }
        let permit = self.shared.connections.try_acquire().ok().filter(|_| busy < most);
        let counted = permit.as_ref().filter(|_| attempt.is_proven());
        let counted = counted.map(|_| self.admit(&serving, attempt.remote())).transpose();
        let (Some(permit), Ok(counted)) = (permit, counted) else {
            attempt.refuse();
            return None;
        };
        load.handshakes.set(busy + 1);
        Some(Admitted { attempt, tls, serving, permit, counted })
    }

    /// Serves one client from its first packet to its last. `stop` tells that its socket is closed.
    async fn quic_client(&self, admitted: Admitted, mut stop: Shutdown) {
        let Admitted { attempt, tls, serving, permit, counted } = admitted;
        let handshaking = Handshaking(&self.quic);
        let _open = Counted::new(&self.shared.metrics, permit);
        let begun = Box::pin(self.begin_quic(attempt, tls, &serving)).await;
        drop(handshaking);
        let Some((quic, connection)) = begun else {
            if counted.is_none() && self.quic.failures.pass().is_none() {
                self.quic.become_wary();
            }
            return;
        };
        let Ok(counted) = counted.map_or_else(|| self.admit(&serving, connection.remote), Ok)
        else {
            return self.quic.become_wary();
        };
        let (finish, shutdown) = Shutdown::new();
        let new = NewConnection { shutdown, ..serving.connection(Role::Forward, connection) };
        let mut retired = serving.retired.clone();
        let retire = async {
            tokio::select! {
                () = retired.requested() => finish.request(),
                () = stop.requested() => finish.request(),
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = serving.forwarder.serve_http3(quic.clone(), new) => {}
            () = retire => {}
        }
        // The client decides how long QUIC would wait here, and can make that for ever.
        let _ = timeout(CLOSING, poll_fn(|cx| quic.poll_packets(cx))).await;
        drop(counted);
    }

    /// Makes the handshake, and records it. Returns `None` if it has failed.
    async fn begin_quic(
        &self,
        attempt: Attempt,
        tls: QuicTls,
        serving: &Serving,
    ) -> Option<(quic::Connection, Rc<ClientConnection>)> {
        let generation = &*serving.generation;
        let accepted = Instant::now();
        let ends = Ends::new(attempt.remote(), attempt.local());
        let mut known = Known::default();
        let settings = (&*generation.tls, &generation.limits);
        let handshake = self.handshaker.accept_quic(attempt, tls, settings, &mut known);
        let handshake = timeout_at(accepted + generation.timeouts.handshake, handshake).await;
        let EstablishedQuic { transport, handshake, identity } = handshake
            .unwrap_or(Err(HandshakeError::TimedOut))
            .inspect_err(|error| self.failed(serving, &known, accepted, ends, error))
            .ok()?;
        let connection = ClientConnection {
            protocol: Protocol::Http3,
            sni: known.sni.clone(),
            handshake,
            identity,
            ..ClientConnection::plain(ends.client, ends.server)
        };
        Some((
            quic::Connection::new(transport),
            self.established(serving, &known, accepted, connection),
        ))
    }
}
