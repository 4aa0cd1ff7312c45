//! One thread for all sockets of a replica. It never blocks: not on a disk, not on a slow key
//! operation, not on a peer.
//!
//! Events are edge-triggered, so each is only remembered in its connection. Every connection with
//! something to do is queued once in `ready`, and the queue is served in rounds. So a connection
//! that stops before its socket is empty is not forgotten, and a flood delays the others by no more
//! than one bounded quota in each round (`quotas`).

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use keycore_audit::Peer;
use keycore_engine::Engine;
use keycore_wire::Refusal;
use mio::event::Event;
use mio::{Events, Interest, Poll, Token};
use slab::Slab;

use crate::clock::Clock;
use crate::connection::{CloseReason, Connection, Services, Stream, Turn};
use crate::connection_id::ConnectionId;
use crate::listener::{Listener, Listeners};
use crate::peer::PeerFilter;
use crate::shutdown::{self, Shutdown};
use crate::timed_job::{TimedJob, TimedResult};
use crate::tls::NetworkIdentity;
use crate::worker_pool::WorkerPool;

mod accept;
mod handshakes;
mod log_throttle;
mod quotas;

use accept::Acceptor;
use handshakes::Handshakes;
use log_throttle::LogThrottle;
use quotas::Quotas;

/// The shutdown pipe.
const SHUTDOWN: Token = Token(usize::MAX);
/// The listening socket.
const LISTENER: Token = Token(usize::MAX - 1);
/// Results of the worker pool. The replica makes the waker, because the pool needs it first.
pub(crate) const RESULTS: Token = Token(usize::MAX - 2);

/// Limits of one replica.
#[derive(Debug, Clone)]
pub(crate) struct Limits {
    /// Connections at a time.
    pub(crate) max_connections: usize,
    /// Jobs of one connection that the worker pool may have at a time.
    pub(crate) max_in_flight: usize,
    /// Longest frame after the hello, in bytes.
    pub(crate) max_frame: usize,
    /// Which users' processes may connect.
    pub(crate) peers: PeerFilter,
}

/// The loop and everything it owns.
pub(crate) struct EventLoop {
    poll: Poll,
    clock: Clock,
    shutdown: Shutdown,
    acceptor: Option<Acceptor<Listener>>,
    handshakes: Option<Handshakes>,
    engine: Arc<Engine>,
    pool: WorkerPool<TimedJob, TimedResult>,
    limits: Limits,
    clients: Slab<Client>,
    /// Number of clients that may not connect and only get an error as their answer.
    rejected: usize,
    ready: VecDeque<usize>,
    quotas: Quotas,
    /// Connections that had a turn in this round and have more to do: they are queued behind all
    /// others.
    again: Vec<usize>,
    next_serial: u64,
    /// When to check the clients' deadlines; `None` while no deadline is running.
    sweep_at: Option<Duration>,
    /// Set once the process is to end: it ends at this time even if requests are unanswered.
    drain_until: Option<Duration>,
    log_throttle: LogThrottle,
    /// When this round began. Requests that are read in it arrived before that.
    woken_at: Duration,
}

struct Client {
    connection: Connection,
    peer: Peer,
    /// Whether it is queued in `ready`.
    queued: bool,
    /// Whether the event loop watches for room in its socket.
    watches_writable: bool,
}

impl EventLoop {
    /// How long requests that are queued may take once the process is to end.
    const DRAIN: Duration = Duration::from_secs(5);
    /// How often the clients' deadlines are checked, which are seconds long.
    const SWEEP: Duration = Duration::from_millis(500);
    const EVENTS: usize = 256;
    /// Clients that may not connect are told why, but only this many at a time. Any more are closed
    /// without an answer.
    const MAX_REJECTED: usize = 16;

    /// A loop that will listen at `listeners` and end by `shutdown`. `pool` wakes `poll` with
    /// [`RESULTS`].
    pub(crate) fn new(
        poll: Poll,
        clock: Clock,
        mut shutdown: Shutdown,
        listeners: Listeners,
        engine: Arc<Engine>,
        pool: WorkerPool<TimedJob, TimedResult>,
        limits: Limits,
    ) -> io::Result<Self> {
        poll.registry().register(shutdown.source(), SHUTDOWN, Interest::READABLE)?;
        let acceptor = Acceptor::new(listeners.unix, LISTENER, poll.registry())?;
        let handshakes =
            listeners.tcp.map(|tcp| Handshakes::new(tcp, poll.registry())).transpose()?;
        Ok(Self {
            poll,
            clock,
            shutdown,
            acceptor: Some(acceptor),
            handshakes,
            engine,
            pool,
            limits,
            clients: Slab::new(),
            rejected: 0,
            ready: VecDeque::new(),
            quotas: Quotas::default(),
            again: Vec::new(),
            next_serial: 0,
            sweep_at: None,
            drain_until: None,
            log_throttle: LogThrottle::default(),
            woken_at: Duration::ZERO,
        })
    }

    /// Serves until the process is to end and the queued requests are answered or `DRAIN` is over.
    ///
    /// # Errors
    ///
    /// If the kernel's event queue fails; a peer's failure ends its connection only.
    pub(crate) fn run(mut self) -> io::Result<()> {
        let mut events = Events::with_capacity(Self::EVENTS);
        loop {
            match self.poll.poll(&mut events, self.timeout()) {
                Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
            self.woken_at = self.clock.mono();
            for event in &events {
                self.note(event);
            }
            events.clear();
            self.accept();
            self.accept_remote();
            self.take_results();
            self.serve_round();
            self.sweep();
            if self
                .drain_until
                .is_some_and(|until| self.clients.is_empty() || self.clock.mono() >= until)
            {
                self.close_all();
                return Ok(());
            }
        }
    }

    fn timeout(&self) -> Option<Duration> {
        if !self.ready.is_empty() || self.handshakes.as_ref().is_some_and(Handshakes::is_ready) {
            return Some(Duration::ZERO);
        }
        let accept_at = self.acceptor.as_ref().and_then(Acceptor::next_try);
        let accept_remote_at = self.handshakes.as_ref().and_then(Handshakes::next_try);
        let next = [self.sweep_at, self.drain_until, accept_at, accept_remote_at]
            .into_iter()
            .flatten()
            .min()?;
        Some(next.saturating_sub(self.clock.mono()))
    }

    fn note(&mut self, event: &Event) {
        match event.token() {
            SHUTDOWN => {
                shutdown::drain(self.shutdown.source());
                self.begin_drain();
            }
            LISTENER => {
                if let Some(acceptor) = &mut self.acceptor {
                    acceptor.became_ready();
                }
            }
            // `run` takes the results in every turn of the loop.
            RESULTS => {}
            Token(slot) => {
                if self.handshakes.as_mut().is_some_and(|handshakes| handshakes.note(event)) {
                    return;
                }
                let Some(client) = self.clients.get_mut(slot) else { return };
                // Both directions are closed, so nobody would receive a reply.
                if event.is_error() || event.is_write_closed() {
                    let reason = client.connection.failure();
                    self.close(slot, &reason);
                    return;
                }
                if event.is_readable() || event.is_read_closed() {
                    client.connection.became_readable(event.is_read_closed());
                }
                self.enqueue(slot);
            }
        }
    }

    fn enqueue(&mut self, slot: usize) {
        if let Some(client) = self.clients.get_mut(slot).filter(|client| !client.queued) {
            client.queued = true;
            self.ready.push_back(slot);
        }
    }

    fn accept(&mut self) {
        let now = self.clock.mono();
        let Some(mut acceptor) = self.acceptor.take() else { return };
        for _ in 0..Acceptor::<Listener>::PER_TURN {
            match acceptor.accept(now) {
                Ok(Some(stream)) => {
                    let verdict = accept::examine(&stream, &self.limits, self.served());
                    match verdict {
                        Ok(process) => self.admit(Stream::Unix(stream), process.into(), None, now),
                        Err(rejection) => {
                            self.log_throttle.rejected(&rejection, now);
                            if let Some((process, refusal)) = rejection.answer()
                                && self.rejected < Self::MAX_REJECTED
                            {
                                self.admit(
                                    Stream::Unix(stream),
                                    process.into(),
                                    Some(refusal),
                                    now,
                                );
                            }
                        }
                    }
                }
                Ok(None) => break,
                Err(error) => {
                    self.log_throttle.accept_failed(&error, now);
                    break;
                }
            }
        }
        self.acceptor = Some(acceptor);
    }

    /// Accepts TCP connections, and takes over those whose TLS handshake is complete.
    fn accept_remote(&mut self) {
        let Some(mut handshakes) = self.handshakes.take() else { return };
        let (now, registry) = (self.clock.mono(), self.poll.registry());
        let room = accept::remote_room(&self.limits, self.served() + handshakes.len());
        handshakes.accept(registry, || identity(&self.engine), room, now, &mut self.log_throttle);
        let arrived = handshakes.round(registry, now, &mut self.log_throttle);
        if handshakes.len() > 0 {
            self.arm_sweep(now);
        }
        self.handshakes = Some(handshakes);
        for (stream, peer) in arrived {
            tracing::debug!(%peer, "connection over TLS");
            self.admit(Stream::Tls(stream), peer, None, now);
        }
    }

    /// Connections of those who may connect.
    fn served(&self) -> usize {
        self.clients.len() - self.rejected
    }

    /// Adds a client. If there is a `refusal`, its first request is answered with that, and the
    /// connection ends.
    fn admit(&mut self, stream: Stream, peer: Peer, refusal: Option<Refusal>, now: Duration) {
        let session = self.engine.connect(peer);
        let entry = self.clients.vacant_entry();
        let slot = entry.key();
        let id = ConnectionId { slot, serial: self.next_serial };
        self.next_serial += 1;
        let mut connection = Connection::new(id, stream, session, now);
        if let Some(refusal) = refusal {
            connection = connection.rejected(refusal);
            self.rejected += 1;
        }
        let client =
            entry.insert(Client { connection, peer, queued: false, watches_writable: false });
        let registered = self.poll.registry().register(
            client.connection.source(),
            Token(slot),
            Interest::READABLE,
        );
        match registered {
            Ok(()) => {
                self.enqueue(slot);
                self.arm_sweep(now);
            }
            Err(error) => self.close(slot, &CloseReason::Socket(error)),
        }
    }

    fn take_results(&mut self) {
        for done in self.pool.collect() {
            let slot = done.connection.slot;
            let Some(client) = self.clients.get_mut(slot) else { continue };
            if client.connection.id() != done.connection {
                continue; // The client has disconnected, and its slot was reused.
            }
            client.connection.take_result(
                &self.engine,
                done.request,
                done.result,
                self.clock.now(),
            );
            self.enqueue(slot);
        }
    }

    /// Gives each connection that was ready when the round began one turn, within the quota of its
    /// group.
    fn serve_round(&mut self) {
        let Self { ready, clients, quotas, .. } = self;
        quotas.divide(ready.iter().filter_map(|&slot| Some(clients.get(slot)?.connection.group())));
        let services = Services {
            engine: &self.engine,
            pool: &self.pool,
            max_in_flight: self.limits.max_in_flight,
            max_frame: self.limits.max_frame,
            draining: self.drain_until.is_some(),
            alone: self.ready.len() == 1,
            clock: self.clock,
            woken_at: self.woken_at,
        };
        let mut over = Vec::new();
        let mut deadlines = false;
        for _ in 0..self.ready.len() {
            let Some(slot) = self.ready.pop_front() else { break };
            let Some(client) = self.clients.get_mut(slot) else { continue };
            if !client.queued {
                continue; // An entry that a closed predecessor in this slot has left.
            }
            let Some(burst) = self.quotas.take(client.connection.group()) else {
                self.ready.push_back(slot);
                continue;
            };
            client.queued = false;
            let turn = client.connection.turn(&services, burst, self.clock.now());
            let turn = match client.watch_writable(&self.poll, slot) {
                Ok(()) => turn,
                Err(error) => Turn::Close(CloseReason::Socket(error)),
            };
            deadlines |= client.connection.has_deadline();
            match turn {
                Turn::Idle => {}
                Turn::Again => {
                    client.queued = true;
                    self.again.push(slot);
                }
                Turn::Close(reason) => over.push((slot, reason)),
            }
        }
        self.ready.extend(self.again.drain(..));
        for (slot, reason) in over {
            self.close(slot, &reason);
        }
        if deadlines {
            self.arm_sweep(self.clock.mono());
        }
    }

    fn arm_sweep(&mut self, now: Duration) {
        self.sweep_at.get_or_insert(now + Self::SWEEP);
    }

    fn sweep(&mut self) {
        let now = self.clock.mono();
        if self.sweep_at.is_none_or(|at| now < at) {
            return;
        }
        self.sweep_at = None;
        let mut over = Vec::new();
        let mut deadlines = false;
        if let Some(handshakes) = &mut self.handshakes {
            handshakes.sweep(now, &mut self.log_throttle);
            deadlines = handshakes.len() > 0;
        }
        for (slot, client) in &self.clients {
            deadlines |= client.connection.has_deadline();
            over.extend(client.connection.overdue(now).map(|reason| (slot, reason)));
        }
        for (slot, reason) in over {
            self.close(slot, &reason);
        }
        if deadlines {
            self.arm_sweep(now);
        }
    }

    fn close(&mut self, slot: usize, reason: &CloseReason) {
        let Some(mut client) = self.clients.try_remove(slot) else { return };
        self.rejected -= usize::from(client.connection.is_rejected());
        let now = self.clock.now();
        self.log_throttle.closed(client.peer, reason, now.mono);
        self.pool.forget(client.connection.id());
        // Fails if the socket was never registered. Closing it removes it from the kernel's event
        // queue in any case.
        let _not_registered = self.poll.registry().deregister(client.connection.source());
        client.connection.close(&self.engine, reason, now);
    }

    /// Stops accepting and reading. Every client is queued, so that idle ones are closed at once.
    fn begin_drain(&mut self) {
        if self.drain_until.is_some() {
            return;
        }
        tracing::info!(connections = self.clients.len(), "engine ending");
        self.drain_until = Some(self.clock.mono() + Self::DRAIN);
        self.acceptor = None;
        self.handshakes = None;
        for slot in self.clients.iter().map(|(slot, _)| slot).collect::<Vec<_>>() {
            self.enqueue(slot);
        }
    }

    fn close_all(&mut self) {
        for slot in self.clients.iter().map(|(slot, _)| slot).collect::<Vec<_>>() {
            self.close(slot, &CloseReason::Drained);
        }
    }
}

/// The certificate that the engine shows to clients on other machines.
fn identity(engine: &Engine) -> Option<Arc<dyn NetworkIdentity>> {
    engine.cluster_identity().map(|identity| identity as Arc<dyn NetworkIdentity>)
}

impl Client {
    /// Watches for room in the socket only while replies wait for it. Otherwise each reply that the
    /// peer reads would wake the event loop.
    fn watch_writable(&mut self, poll: &Poll, slot: usize) -> io::Result<()> {
        let wanted = self.connection.wants_to_write();
        if wanted != self.watches_writable {
            let interest =
                if wanted { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE };
            poll.registry().reregister(self.connection.source(), Token(slot), interest)?;
            self.watches_writable = wanted;
        }
        Ok(())
    }
}
