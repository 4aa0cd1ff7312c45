//! The thread that serves all sockets of a replica. It never blocks on a disk, a slow key operation
//! or a peer.
//!
//! Events are edge-triggered, so each connection records its own readiness. A connection with
//! pending work is queued once in `ready`, and the queue is served in rounds. A connection that
//! stops before draining its socket therefore gets another turn, and a flooding client delays the
//! others by at most one quota per round (see `quotas`).

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use keycore_audit::Peer;
use keycore_engine::{Admission, Engine, MAX_LANES};
use keycore_wire::Refusal;
use mio::event::Event;
use mio::{Events, Interest, Poll, Token};
use slab::Slab;

use crate::client_certificates::ClientCertificates;
use crate::client_group::ClientGroup;
use crate::clock::Clock;
use crate::connection::{CloseReason, Connection, Executors, Stream, TurnContext, TurnOutcome};
use crate::connection_id::ConnectionId;
use crate::devices::DeviceWorkers;
use crate::heartbeat::Heartbeat;
use crate::inline_queue::InlineQueue;
use crate::listener::{Listener, Listeners};
use crate::peer::PeerFilter;
use crate::shutdown::{self, Shutdown};
use crate::timed_job::{self, JobOutcome, TimedJob};
use crate::tls::NetworkIdentity;
use crate::worker_pool::{Task, WorkerPool};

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
/// Results of the worker pool. The replica creates the waker, because the pool is started first.
pub(crate) const RESULTS: Token = Token(usize::MAX - 2);
/// The supervisor's pings.
const PINGS: Token = Token(usize::MAX - 4);

/// Limits of one replica.
#[derive(Debug, Clone)]
pub(crate) struct Limits {
    /// Maximum number of concurrent connections.
    pub(crate) max_connections: usize,
    /// Maximum number of jobs per connection in the worker pool.
    pub(crate) max_in_flight: usize,
    /// Maximum frame length after the hello, in bytes.
    pub(crate) max_frame: usize,
    /// Capacity of the [`InlineQueue`]; `None` if workers compute all slow signatures.
    pub(crate) inline_queue: Option<NonZeroUsize>,
    /// The users whose processes may connect.
    pub(crate) peers: PeerFilter,
}

/// The event loop and the sockets that it owns.
pub(crate) struct EventLoop {
    poll: Poll,
    clock: Clock,
    shutdown: Shutdown,
    acceptor: Option<Acceptor<Listener>>,
    handshakes: Option<Handshakes>,
    engine: Arc<Engine>,
    pool: WorkerPool<TimedJob, JobOutcome>,
    inline: Option<InlineQueue>,
    devices: DeviceWorkers,
    limits: Limits,
    clients: Slab<Client>,
    /// Number of clients that may not connect and only get an error reply.
    rejected: usize,
    ready: VecDeque<usize>,
    quotas: Quotas,
    /// Connections that had a turn in this round and have more work. They are requeued after all
    /// others.
    requeue: Vec<usize>,
    next_serial: u64,
    /// When to check the clients' deadlines and admission; `None` while there is nothing to check.
    sweep_at: Option<Duration>,
    /// Set at shutdown. The process exits at this time even if requests are unanswered.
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
    /// Whether its socket is registered for writability.
    watches_writable: bool,
}

impl EventLoop {
    /// How long queued requests may take after a shutdown request.
    const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
    /// How often the clients' deadlines, which are several seconds long, are checked.
    const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
    const MAX_EVENTS: usize = 256;
    /// Maximum number of rejected clients that are kept open to receive the reason. Further ones
    /// are closed without a reply.
    const MAX_REJECTED: usize = 16;

    /// Creates a loop that accepts on `listeners` until `shutdown` fires. `pool` and `devices` wake
    /// `poll` with [`RESULTS`].
    pub(crate) fn new(
        poll: Poll,
        clock: Clock,
        mut shutdown: Shutdown,
        listeners: Listeners,
        engine: Arc<Engine>,
        (pool, devices): (WorkerPool<TimedJob, JobOutcome>, DeviceWorkers),
        limits: Limits,
    ) -> io::Result<Self> {
        poll.registry().register(shutdown.source(), SHUTDOWN, Interest::READABLE)?;
        let acceptor = Acceptor::new(listeners.unix, LISTENER, poll.registry())?;
        let allowed = listeners.allowed_clients.into_filter(Arc::clone(&engine));
        let handshakes =
            listeners.tcp.map(|tcp| Handshakes::new(tcp, allowed, poll.registry())).transpose()?;
        Ok(Self {
            poll,
            clock,
            shutdown,
            acceptor: Some(acceptor),
            handshakes,
            engine,
            pool,
            inline: limits.inline_queue.map(InlineQueue::new),
            devices,
            limits,
            clients: Slab::new(),
            rejected: 0,
            ready: VecDeque::new(),
            quotas: Quotas::default(),
            requeue: Vec::new(),
            next_serial: 0,
            sweep_at: None,
            drain_until: None,
            log_throttle: LogThrottle::default(),
            woken_at: Duration::ZERO,
        })
    }

    /// Returns the certificates of remote clients; `None` without a TCP listener.
    pub(crate) fn client_certificates(&self) -> Option<Arc<ClientCertificates>> {
        self.handshakes.as_ref().map(|handshakes| Arc::clone(&handshakes.client_certificates))
    }

    /// Serves until a shutdown request, and then until the queued requests are answered or
    /// `DRAIN_TIMEOUT` has elapsed.
    ///
    /// # Errors
    ///
    /// If the kernel's event queue fails. An error on a peer's socket only closes that connection.
    pub(crate) fn run(mut self, mut heartbeat: Heartbeat) -> io::Result<()> {
        self.poll.registry().register(&mut heartbeat.pings, PINGS, Interest::READABLE)?;
        let mut events = Events::with_capacity(Self::MAX_EVENTS);
        loop {
            match self.poll.poll(&mut events, self.timeout()) {
                Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
            self.woken_at = self.clock.mono();
            for event in &events {
                self.on_event(event, &mut heartbeat);
            }
            events.clear();
            self.accept();
            self.accept_remote();
            self.collect_results();
            self.serve_round();
            self.devices.flush();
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
        if !self.ready.is_empty()
            || self.inline.as_ref().is_some_and(|inline| !inline.is_empty())
            || self.handshakes.as_ref().is_some_and(Handshakes::is_ready)
        {
            return Some(Duration::ZERO);
        }
        let accept_at = self.acceptor.as_ref().and_then(Acceptor::next_attempt);
        let accept_remote_at = self.handshakes.as_ref().and_then(Handshakes::next_attempt);
        let next = [self.sweep_at, self.drain_until, accept_at, accept_remote_at]
            .into_iter()
            .flatten()
            .min()?;
        Some(next.saturating_sub(self.clock.mono()))
    }

    fn on_event(&mut self, event: &Event, heartbeat: &mut Heartbeat) {
        match event.token() {
            PINGS => heartbeat.answer(&self.engine, &self.pool, self.clock.now()),
            SHUTDOWN => {
                shutdown::drain(self.shutdown.source());
                self.begin_drain();
            }
            LISTENER => {
                if let Some(acceptor) = &mut self.acceptor {
                    acceptor.on_readable();
                }
            }
            // `run` collects the results in every iteration.
            RESULTS => {}
            Token(slot) => {
                if self.handshakes.as_mut().is_some_and(|handshakes| handshakes.on_event(event)) {
                    return;
                }
                let Some(client) = self.clients.get_mut(slot) else { return };
                // Both directions are closed, so nobody would receive a reply.
                if event.is_error() || event.is_write_closed() {
                    let reason = client.connection.close_reason();
                    self.close(slot, &reason);
                    return;
                }
                if event.is_readable() || event.is_read_closed() {
                    client.connection.on_readable(event.is_read_closed());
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
        for _ in 0..Acceptor::<Listener>::MAX_ACCEPTS_PER_ITERATION {
            match acceptor.accept(now) {
                Ok(Some(stream)) => {
                    let verdict = accept::check_peer(&stream, &self.limits, self.admitted_count());
                    match verdict {
                        Ok(process) => self.admit(Stream::Unix(stream), process.into(), None, now),
                        Err(rejection) => {
                            self.log_throttle.rejected(&rejection, now);
                            if let Some((process, refusal)) = rejection.refusal()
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
        let now = self.clock.mono();
        let registry = self.poll.registry();
        let capacity =
            accept::remote_capacity(&self.limits, self.admitted_count() + handshakes.len());
        handshakes.accept(
            registry,
            || identity(&self.engine),
            capacity,
            now,
            &mut self.log_throttle,
        );
        let established = handshakes.advance(registry, now, &mut self.log_throttle);
        if handshakes.len() > 0 {
            self.arm_sweep(now);
        }
        self.handshakes = Some(handshakes);
        for (stream, peer) in established {
            tracing::debug!(%peer, "connection over TLS");
            self.admit(Stream::Tls(stream), peer, None, now);
        }
    }

    /// Returns the number of connections, excluding rejected ones.
    fn admitted_count(&self) -> usize {
        self.clients.len() - self.rejected
    }

    /// Adds a client. With a `refusal`, its first request gets that reply and the connection is
    /// closed.
    fn admit(&mut self, stream: Stream, peer: Peer, refusal: Option<Refusal>, now: Duration) {
        let session = self.engine.connect(peer);
        let entry = self.clients.vacant_entry();
        let slot = entry.key();
        let id = ConnectionId { slot, serial: self.next_serial };
        self.next_serial += 1;
        let mut connection = Connection::new(id, stream, session, now);
        if let Some(refusal) = refusal {
            connection = connection.with_refusal(refusal);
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

    fn collect_results(&mut self) {
        let mut results = self.pool.collect();
        self.devices.collect_into(&mut results);
        // The devices continue while their signatures are verified.
        self.devices.flush();
        for completed in results {
            let slot = completed.connection.slot;
            // The client may have disconnected, and its slot may have been reused.
            let client = self.clients.get_mut(slot);
            let Some(client) = client.filter(|it| it.connection.id() == completed.connection)
            else {
                if let Ok(JobOutcome::Answered(job)) = completed.result {
                    self.audit_abandoned(completed.connection, completed.request, job);
                }
                continue;
            };
            let executors = Executors {
                engine: &self.engine,
                pool: &self.pool,
                devices: &self.devices,
                clock: self.clock,
            };
            client.connection.on_job_completed(executors, completed.request, completed.result);
            self.enqueue(slot);
        }
    }

    /// Has a worker verify and record a device's signature for a client that has disconnected.
    fn audit_abandoned(&self, connection: ConnectionId, request: u32, job: TimedJob) {
        let group = ClientGroup::Disconnected;
        let task = Task {
            connection,
            group,
            key: None,
            batch: None,
            request,
            heavy: false,
            is_short: true,
            job,
        };
        if self.pool.submit(task).is_err() {
            tracing::warn!("a device's unused signature was not audited: the queue is full");
        }
    }

    /// Gives each connection that was ready when the round began one turn, within the quota of its
    /// group. Then computes the signatures that are left to the event loop.
    fn serve_round(&mut self) {
        let Self { ready, clients, quotas, .. } = self;
        quotas
            .allocate(ready.iter().filter_map(|&slot| Some(clients.get(slot)?.connection.group())));
        let context = TurnContext {
            executors: Executors {
                engine: &self.engine,
                pool: &self.pool,
                devices: &self.devices,
                clock: self.clock,
            },
            inline: self.inline.as_ref(),
            round_signatures: RefCell::default(),
            max_in_flight: self.limits.max_in_flight,
            max_frame: self.limits.max_frame,
            draining: self.drain_until.is_some(),
            is_only_ready_connection: self.ready.len() == 1,
            woken_at: self.woken_at,
        };
        let mut to_close = Vec::new();
        let mut has_deadlines = false;
        for _ in 0..self.ready.len() {
            let Some(slot) = self.ready.pop_front() else { break };
            let Some(client) = self.clients.get_mut(slot) else { continue };
            if !client.queued {
                continue; // Stale entry of a closed connection that used this slot.
            }
            let Some(max_frames) = self.quotas.take(client.connection.group()) else {
                self.ready.push_back(slot);
                continue;
            };
            client.queued = false;
            let outcome = client.connection.drive(&context, max_frames, self.clock.now());
            let outcome = match client.watch_writable(&self.poll, slot) {
                Ok(()) => outcome,
                Err(error) => TurnOutcome::Close(CloseReason::Socket(error)),
            };
            has_deadlines |= client.connection.has_deadline();
            match outcome {
                TurnOutcome::Idle => {}
                TurnOutcome::Yield => {
                    client.queued = true;
                    self.requeue.push(slot);
                }
                TurnOutcome::Close(reason) => to_close.push((slot, reason)),
            }
        }
        let mut run = |mut tasks: Vec<Task<TimedJob>>| {
            timed_job::sign_batch(&self.engine, self.clock, &mut tasks);
            for task in tasks {
                // A slot is not reused before `close` has cancelled its tasks.
                let slot = task.connection.slot;
                let Some(client) = self.clients.get_mut(slot) else { continue };
                client.connection.run_inline(context.executors, task.request, task.job);
                if !std::mem::replace(&mut client.queued, true) {
                    self.requeue.push(slot);
                }
            }
        };
        let mut signatures = context.round_signatures.into_inner().into_iter();
        while signatures.len() > 0 {
            run(signatures.by_ref().take(MAX_LANES).collect());
        }
        if let Some(inline) = context.inline {
            inline.run_next(self.clock, run);
        }
        self.ready.extend(self.requeue.drain(..));
        for (slot, reason) in to_close {
            self.close(slot, &reason);
        }
        if has_deadlines {
            self.arm_sweep(self.clock.mono());
        }
    }

    fn arm_sweep(&mut self, now: Duration) {
        self.sweep_at.get_or_insert(now + Self::SWEEP_INTERVAL);
    }

    fn sweep(&mut self) {
        let now = self.clock.mono();
        if self.sweep_at.is_none_or(|deadline| now < deadline) {
            return;
        }
        self.sweep_at = None;
        let mut to_close = Vec::new();
        let mut has_deadlines = false;
        if let Some(handshakes) = &mut self.handshakes {
            handshakes.sweep(now, &mut self.log_throttle);
            has_deadlines = handshakes.len() > 0;
        }
        for (slot, client) in &self.clients {
            has_deadlines |= client.connection.has_deadline();
            to_close.extend(client.connection.expired_deadline(now).map(|reason| (slot, reason)));
            // The engine refuses a removed client's requests at once, but it may send none.
            if let Peer::Remote { certificate, .. } = client.peer {
                has_deadlines = true;
                if self.engine.admission(certificate) == Admission::Refused {
                    to_close.push((slot, CloseReason::NotAdmitted));
                }
            }
        }
        for (slot, reason) in to_close {
            self.close(slot, &reason);
        }
        if has_deadlines {
            self.arm_sweep(now);
        }
    }

    fn close(&mut self, slot: usize, reason: &CloseReason) {
        let Some(mut client) = self.clients.try_remove(slot) else { return };
        self.rejected -= usize::from(client.connection.is_rejected());
        let now = self.clock.now();
        self.log_throttle.closed(client.peer, reason, now.mono);
        for task in self.pool.cancel(client.connection.id()) {
            if task.job.job.has_device_result() {
                self.audit_abandoned(task.connection, task.request, task.job);
            }
        }
        if let Some(inline) = &self.inline {
            inline.cancel(client.connection.id());
        }
        self.devices.cancel(client.connection.id());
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
        tracing::info!(connections = self.clients.len(), "engine stopping");
        self.drain_until = Some(self.clock.mono() + Self::DRAIN_TIMEOUT);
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

/// Returns the identity that the engine presents to clients on other machines.
fn identity(engine: &Engine) -> Option<Arc<dyn NetworkIdentity>> {
    engine.cluster_identity().map(|identity| identity as Arc<dyn NetworkIdentity>)
}

impl Client {
    /// Registers for writability only while replies are pending. Otherwise each reply that the peer
    /// reads would wake the event loop.
    fn watch_writable(&mut self, poll: &Poll, slot: usize) -> io::Result<()> {
        let wants_write = self.connection.wants_to_write();
        if wants_write != self.watches_writable {
            let interest = if wants_write {
                Interest::READABLE | Interest::WRITABLE
            } else {
                Interest::READABLE
            };
            poll.registry().reregister(self.connection.source(), Token(slot), interest)?;
            self.watches_writable = wants_write;
        }
        Ok(())
    }
}
