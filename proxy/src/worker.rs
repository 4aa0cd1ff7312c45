//! A worker: one thread with a single-threaded runtime. It has its own listening sockets,
//! connections and upstreams.

mod accept;
mod backlog;
mod client;
mod datagrams;
mod drain;
mod first_login;
pub(crate) mod listener;
mod passthrough;
mod pressure;
mod stream;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::net::{SocketAddr, TcpListener as StdListener};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use handshake_fiber::StackPool;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::{JoinHandle, JoinSet, LocalSet};
use tokio::time::sleep;

use crate::admin::engine_status::{StatusCollector, StatusQueries, is_ready};
use crate::admin::{self, Admin};
use crate::boxed::spawn_local;
use crate::capacity::Capacity;
use crate::challenges::Challenges;
use crate::config::ListenerKind;
use crate::forward::eviction::{OpenConnections, Place};
use crate::forward::recorder::Recorder;
use crate::forward::reload::{Settings, SettingsSource};
use crate::forward::{Forwarder, NewConnection, Role};
use crate::generation::Generation;
use crate::http::compression::Encoder;
use crate::metrics::Metrics;
use crate::observe::access_log::{RelayEntry, WorkerLog};
use crate::observe::traces::{Exporters, Tracer};
use crate::peers::connection::ClientConnection;
use crate::peers::handshake_timer::Pressure;
use crate::quic::{self, Port};
use crate::shutdown::{Shutdown, ShutdownHandle};
use crate::signing::SigningBudget;
use crate::signing::keys::KeySource;
use crate::stack_wipe::wipe_periodically;
use crate::throttle::Throttle;
use crate::tls::TicketKeys;
use crate::tls::handshake::{FailureLog, Handshaker};
use crate::upstream::HealthChecks;
use crate::wake_gate::WakeGate;

use datagrams::QuicLoad;
pub(crate) use drain::DrainRounds;
pub(crate) use pressure::EvictionRequests;

/// How long the exit waits for blocking tasks. One on a file system that hangs may never end.
pub(crate) const BLOCKING_TIMEOUT: Duration = Duration::from_secs(1);

/// How many stacks a worker keeps for the next burst of handshakes: 64 MiB of address space, of
/// which about a sixth is in memory.
const MAX_IDLE_STACKS: usize = 256;

/// How often a worker releases the memory that earlier requests and handshakes have left.
const RELEASE_INTERVAL: Duration = Duration::from_secs(2);

/// How long engines may take to connect and log in before a missing engine is logged.
const START_TIMEOUT: Duration = Duration::from_secs(3);

/// State shared by all workers.
pub(crate) struct Shared {
    /// The generation that serves new connections and requests.
    pub(crate) generation: watch::Receiver<Arc<Generation>>,
    pub(crate) keys: Arc<dyn KeySource>,
    pub(crate) tickets: Arc<TicketKeys>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) exporters: Arc<Exporters>,
    pub(crate) challenges: Arc<Challenges>,
    pub(crate) engine_status: Arc<StatusCollector>,
    /// Limits the number of connections.
    pub(crate) connections: Capacity,
    pub(crate) evictions: EvictionRequests,
    /// Limits the number of handshakes.
    pub(crate) fibers: Capacity,
    pub(crate) budget: Arc<SigningBudget>,
    pub(crate) log_throttles: LogThrottles,
    pub(crate) drain_rounds: DrainRounds,
    /// Each worker holds a receiver until its drain has ended.
    pub(crate) active_workers: watch::Sender<()>,
    /// Has a receiver while a stop waits for the processes of earlier upgrades.
    pub(crate) old_processes: watch::Sender<()>,
}

/// Signals that sockets are closed. Each socket's task holds a clone, and the receiver is
/// disconnected when the last one is dropped.
pub(crate) type CloseSignal = std::sync::mpsc::Sender<Infallible>;

/// A command to a running worker.
pub(crate) enum WorkerCommand {
    /// Accept connections on this socket, too.
    Listen(StdListener, ListenerKind),
    /// Accept the connections that are already waiting at this address, and close its sockets.
    Close(SocketAddr, CloseSignal),
    /// Serve QUIC on this socket of the port's socket set, too.
    ListenUdp(Arc<Port>, usize),
    /// Gracefully close the QUIC connections at this address, and then close its sockets.
    CloseUdp(SocketAddr),
    /// Send all listening sockets.
    Share(mpsc::UnboundedSender<Arc<TcpListener>>),
}

/// The startup parameters of a worker.
pub(crate) struct WorkerSetup {
    pub(crate) number: usize,
    pub(crate) commands: mpsc::UnboundedReceiver<WorkerCommand>,
    pub(crate) status_queries: StatusQueries,
    /// The admin listener, which only one of the workers gets.
    pub(crate) admin: Option<StdListener>,
}

/// Rate limits for log messages that any connection can trigger.
pub(crate) struct LogThrottles {
    connection_limit: Throttle,
    accept: Throttle,
    drain: Throttle,
    refused: Throttle,
    passthroughs: Throttle,
    pub(crate) handshakes: FailureLog,
}

impl LogThrottles {
    pub(crate) fn new() -> Self {
        Self {
            connection_limit: Throttle::new(),
            accept: Throttle::new(),
            drain: Throttle::new(),
            refused: Throttle::new(),
            passthroughs: Throttle::new(),
            handshakes: FailureLog::new(),
        }
    }
}

/// Runs a worker on the calling thread until its drain has ended.
///
/// # Errors
///
/// If the sockets can't be watched.
pub(crate) fn run(
    runtime: Runtime,
    shared: Arc<Shared>,
    setup: WorkerSetup,
    shutdown: Shutdown,
) -> io::Result<()> {
    crate::per_worker::register(setup.number, shared.engine_status.workers());
    let local = LocalSet::new();
    // After the drain, remaining handshakes end when `local` is dropped. Their stacks are unwound
    // here, on their own thread.
    let served = local.block_on(&runtime, async move {
        let WorkerSetup { number, commands, status_queries, admin } = setup;
        let generation = shared.generation.clone();
        let needs_engines = move || generation.borrow().needs_engines;
        spawn_local(status_queries.answer(Arc::clone(&shared.keys), needs_engines));
        spawn_local(wipe_periodically());
        spawn_local(crate::pause::heartbeat());
        let worker = Worker::new(Arc::clone(&shared), shutdown);
        worker.connect_engines(&worker.serving().generation);
        if number == 0 {
            if worker.is_connected.get() {
                spawn_local(warn_if_not_ready(Arc::clone(&shared.keys)));
            }
            let tickets = Arc::clone(&shared.tickets);
            let generation = shared.generation.clone();
            spawn_local(
                tickets.rotate(move || generation.borrow().ticket_keys, Arc::clone(&shared.keys)),
            );
            spawn_local(follow_health_checks(shared.generation.clone()));
        }
        let active = shared.active_workers.subscribe();
        // Unlike a task, this future is polled whenever any task is.
        let gate = WakeGate::new().await;
        let mut serving = Box::pin(worker.serve(commands, admin));
        let served = std::future::poll_fn(|_| gate.poll(serving.as_mut())).await;
        drop(active);
        if number == 0 && served.is_ok() {
            // The other workers' connections still need the health checks.
            shared.active_workers.closed().await;
        }
        shared.keys.stop_worker();
        served
    });
    drop(local);
    runtime.shutdown_timeout(BLOCKING_TIMEOUT);
    served
}

/// Keeps an idle worker from staying as large as it was at its busiest.
async fn release_memory(stacks: StackPool) {
    loop {
        sleep(RELEASE_INTERVAL).await;
        stacks.shrink();
        Encoder::release_spares();
        #[cfg(feature = "mimalloc")]
        handshake_fiber::Mimalloc::release_unused();
    }
}

/// Runs the health checks and DNS lookups of the current generation until the worker ends.
async fn follow_health_checks(mut generations: watch::Receiver<Arc<Generation>>) {
    let mut checks = HealthChecks::default();
    loop {
        {
            let generation = generations.borrow_and_update();
            checks.update(&generation.upstreams, &generation.limits, &generation.timeouts);
        }
        if generations.changed().await.is_err() {
            // There will be no other generation.
            return std::future::pending().await;
        }
    }
}

/// A socket on which the worker accepts connections.
struct ListenerHandle {
    /// The socket, for handover to another process. A duplicate would need a free descriptor.
    copy: Arc<TcpListener>,
    kind: ListenerKind,
    handle: ShutdownHandle,
    /// Held by the accepting task until the socket is closed.
    closed: Rc<Cell<Option<CloseSignal>>>,
}

impl ListenerHandle {
    fn stop(self) {
        // The copy is closed first. Otherwise the socket would stay open, and clients would still
        // connect to it.
        drop(self.copy);
        self.handle.request();
    }
}

fn has_address(listener: &TcpListener, address: SocketAddr) -> bool {
    listener.local_addr().is_ok_and(|local| local == address)
}

struct Worker {
    shared: Arc<Shared>,
    handshaker: Handshaker,
    current: RefCell<Current>,
    quic: QuicLoad,
    connections: Rc<OpenConnections>,
    max_descriptors: usize,
    shutdown: Shutdown,
    /// Drains new TCP connections. It is `shutdown`, except in the later rounds of a drain.
    drain_signal: RefCell<Shutdown>,
    /// Whether the worker has begun to connect to the engines.
    is_connected: Cell<bool>,
}

struct Current {
    generations: watch::Receiver<Arc<Generation>>,
    serving: Rc<WorkerGeneration>,
}

impl Current {
    /// Switches to the latest generation.
    #[cold]
    fn reload(&mut self, metrics: &Arc<Metrics>) {
        let generation = Arc::clone(&self.generations.borrow_and_update());
        let next = Rc::new(WorkerGeneration::new(generation, metrics, Some(&self.serving)));
        std::mem::replace(&mut self.serving, next).replaced_signal.request();
    }
}

/// A generation with one worker's resources for it. Connections hold it only during their
/// handshakes.
struct WorkerGeneration {
    generation: Arc<Generation>,
    settings: Rc<Settings>,
    quic: Arc<quinn_proto::TransportConfig>,
    /// Tells open connections that a reload has replaced this generation.
    replaced_signal: ShutdownHandle,
}

impl WorkerGeneration {
    /// Keeps the upstream connections of `previous` if the relevant settings are the same.
    fn new(generation: Arc<Generation>, metrics: &Arc<Metrics>, previous: Option<&Self>) -> Self {
        let same = previous.filter(|previous| {
            let previous = &previous.generation;
            previous.limits == generation.limits
                && previous.timeouts == generation.timeouts
                && previous.upstreams.keep_header_case() == generation.upstreams.keep_header_case()
        });
        let forwarder = match same {
            Some(previous) => Rc::clone(&previous.settings.forwarder),
            None => {
                let forwarder =
                    Forwarder::new(&generation.limits, &generation.timeouts, &generation.clients)
                        .with_spool_usage(&generation.spool_usage);
                Rc::new(forwarder.with_header_case(generation.upstreams.keep_header_case()))
            }
        };
        let lines = generation.access_log.as_ref().map(|log| WorkerLog::new(Arc::clone(log)));
        let tracer = generation.traces.as_ref().map(|traces| Tracer::new(Arc::clone(traces)));
        let recorder = Recorder::new(Arc::clone(metrics), lines, tracer);
        let recorder = Rc::new(recorder.with_site_logs(&generation.site_logs));
        let (replaced_signal, replaced) = Shutdown::new();
        let settings = Rc::new(Settings {
            forwarder,
            sites: Arc::clone(&generation.sites),
            site_handles: Box::default(),
            recorder,
            has_controller: generation.has_document.is_some(),
            redirect_port: generation.redirect_port,
            replaced,
            reverification: Mutex::default(),
        });
        let quic = quic::transport_settings(&generation.limits, &generation.timeouts);
        Self { generation, settings, quic, replaced_signal }
    }
}

impl SettingsSource for Worker {
    fn current(&self) -> Rc<Settings> {
        Rc::clone(&self.serving().settings)
    }

    fn are_connections_scarce(&self) -> bool {
        self.pressure() == Pressure::Shortage
    }

    fn open_connections(&self) -> Rc<OpenConnections> {
        Rc::clone(&self.connections)
    }
}

impl Worker {
    fn new(shared: Arc<Shared>, shutdown: Shutdown) -> Rc<Self> {
        let metrics = &shared.metrics;
        let budget = Arc::clone(&shared.budget);
        let stacks = StackPool::new(MAX_IDLE_STACKS);
        spawn_local(release_memory(stacks.clone()));
        let handshaker =
            Handshaker::new(stacks, shared.fibers.clone(), budget, Arc::clone(metrics));
        let mut generations = shared.generation.clone();
        let generation = Arc::clone(&generations.borrow_and_update());
        let serving = Rc::new(WorkerGeneration::new(generation, &shared.metrics, None));
        let current = RefCell::new(Current { generations, serving });
        let drain_signal = RefCell::new(shutdown.clone());
        Rc::new(Self {
            shared,
            handshaker,
            current,
            quic: QuicLoad::default(),
            connections: Rc::default(),
            max_descriptors: pressure::max_descriptors(),
            shutdown,
            drain_signal,
            is_connected: Cell::new(false),
        })
    }

    /// Connects to the engines when the first generation needs them.
    #[cold]
    fn connect_engines(&self, generation: &Generation) {
        if generation.needs_engines && !self.is_connected.replace(true) {
            self.shared.keys.start_worker();
        }
    }

    /// Returns the generation that serves a new connection or request.
    fn serving(&self) -> Rc<WorkerGeneration> {
        let mut current = self.current.borrow_mut();
        // An error means that there will be no further reload.
        if current.generations.has_changed().unwrap_or(false) {
            current.reload(&self.shared.metrics);
            self.connect_engines(&current.serving.generation);
        }
        Rc::clone(&current.serving)
    }

    /// Returns this worker's part of a number for the process.
    fn share(&self, total: usize) -> usize {
        total.div_ceil(self.shared.engine_status.workers().max(1))
    }

    /// Returns the context for serving a connection that `serving` has accepted.
    fn new_connection(
        self: &Rc<Self>,
        serving: &WorkerGeneration,
        role: Role,
        connection: Rc<ClientConnection>,
        place: &Rc<Place>,
    ) -> NewConnection {
        NewConnection {
            role,
            connection,
            settings: Rc::clone(&serving.settings),
            source: Rc::<Self>::clone(self),
            shutdown: self.drain_signal.borrow().clone(),
            place: Rc::clone(place),
        }
    }

    /// Logs a passthrough or stream connection that has closed.
    fn record_relayed(&self, entry: &RelayEntry<'_>) {
        // `Self::serving` may spawn tasks, which is impossible while the worker exits.
        let settings = Rc::clone(&self.current.borrow().serving.settings);
        settings.recorder.record_relayed(entry);
    }

    /// Applies reloads even if no client connects or sends a request.
    async fn follow_reloads(self: Rc<Self>) {
        let mut generations = self.shared.generation.clone();
        while generations.changed().await.is_ok() {
            self.serving();
        }
    }

    async fn serve(
        self: Rc<Self>,
        mut commands: mpsc::UnboundedReceiver<WorkerCommand>,
        admin: Option<StdListener>,
    ) -> io::Result<()> {
        // Each connection holds a sender. The receiver notices when all of them are dropped.
        let (drain_guard, mut all_closed) = mpsc::channel::<Infallible>(1);
        let mut admin = match admin {
            Some(listener) => Some(self.serve_admin(listener)?),
            None => None,
        };
        let reload_task = spawn_local(Rc::clone(&self).follow_reloads());
        let eviction_task = spawn_local(Rc::clone(&self).evict_idle_connections());
        let mut listening = HashMap::<SocketAddr, Vec<ListenerHandle>>::new();
        let mut udp_listeners = Vec::<(SocketAddr, ShutdownHandle)>::new();
        let mut accepting = JoinSet::new();
        let mut shutdown = self.shutdown.clone();
        loop {
            let command = tokio::select! {
                biased;
                // Commands that came before the drain are executed first.
                Some(command) = commands.recv() => command,
                () = shutdown.requested() => break,
            };
            match command {
                WorkerCommand::Listen(listener, kind) => {
                    let address = listener.local_addr()?;
                    let copy = Arc::new(TcpListener::from_std(listener)?);
                    let (handle, stop) = Shutdown::new();
                    let closed = Rc::new(Cell::new(None));
                    accepting.spawn_local(crate::boxed::task(Rc::clone(&self).accept_all(
                        Rc::clone(&closed),
                        Arc::clone(&copy),
                        kind,
                        stop,
                        drain_guard.clone(),
                    )));
                    listening.entry(address).or_default().push(ListenerHandle {
                        copy,
                        kind,
                        handle,
                        closed,
                    });
                }
                WorkerCommand::Close(address, closed) => {
                    for listening in listening.remove(&address).into_iter().flatten() {
                        listening.closed.set(Some(closed.clone()));
                        listening.stop();
                    }
                    if let Some((_, task)) = admin.take_if(|(copy, _)| has_address(copy, address)) {
                        task.abort();
                    }
                }
                WorkerCommand::ListenUdp(port, slot) => {
                    let listener =
                        quic::Listener::new(port, slot, Arc::clone(&self.shared.metrics))?;
                    let (handle, stop) = Shutdown::new();
                    udp_listeners.push((listener.address(), handle));
                    let serving =
                        Rc::clone(&self).serve_datagrams(listener, stop, drain_guard.clone());
                    spawn_local(serving);
                }
                WorkerCommand::CloseUdp(address) => {
                    let closed = udp_listeners.extract_if(.., |(bound, _)| *bound == address);
                    closed.for_each(|(_, handle)| handle.request());
                }
                WorkerCommand::Share(sender) => {
                    let copies = listening.values().flatten().map(|listening| &listening.copy);
                    for copy in copies.chain(admin.as_ref().map(|(copy, _)| copy)) {
                        // The receiver may have given up waiting.
                        let _ = sender.send(Arc::clone(copy));
                    }
                }
            }
        }
        // They end when this process exits, so their transfers count as its own.
        let shared = Arc::clone(&self.shared);
        spawn_local(async move {
            shared.old_processes.closed().await;
            drop(drain_guard);
        });
        udp_listeners.iter().for_each(|(_, handle)| handle.request());
        let has_rounds = self.shared.drain_rounds.is_enabled();
        let mut kept = Vec::new();
        for listener in listening.into_values().flatten() {
            if has_rounds {
                listener.handle.request();
                kept.push((listener.copy, listener.kind));
            } else {
                listener.stop();
            }
        }
        while let Some(result) = accepting.join_next().await {
            result.map_err(io::Error::other)?;
        }
        reload_task.abort();
        eviction_task.abort();
        // Wait for the remaining connections.
        let timeouts = self.serving().generation.timeouts.clone();
        let has_finished = if has_rounds {
            self.drain_in_rounds(&kept, all_closed, timeouts.stop_limit()).await
        } else {
            tokio::select! {
                biased;
                _ = all_closed.recv() => true,
                () = shutdown.expired(&timeouts) => false,
            }
        };
        if !has_finished && self.shared.log_throttles.drain.admit().is_some() {
            tracing::warn!("closing connections that did not finish during the drain");
        }
        Ok(())
    }

    /// Starts to serve admin requests. Returns a copy of the socket.
    fn serve_admin(&self, listener: StdListener) -> io::Result<(Arc<TcpListener>, JoinHandle<()>)> {
        let copy = Arc::new(TcpListener::from_std(listener.try_clone()?)?);
        let sources = admin::Sources {
            generation: self.shared.generation.clone(),
            metrics: Arc::clone(&self.shared.metrics),
            engine_status: Arc::clone(&self.shared.engine_status),
            keys: Arc::clone(&self.shared.keys),
        };
        let admin = Admin::new(TcpListener::from_std(listener)?, Arc::new(sources));
        Ok((copy, spawn_local(admin.serve(self.shutdown.clone()))))
    }
}

/// Logs a warning if there is no usable engine soon after the start. The worker continues, because
/// engines may start later.
async fn warn_if_not_ready(keys: Arc<dyn KeySource>) {
    sleep(START_TIMEOUT).await;
    let signers = keys.signers();
    if !is_ready(&signers) {
        let states: Vec<_> =
            signers.iter().map(|signer| format!("{}: {}", signer.name, signer.state)).collect();
        tracing::warn!(
            engines = states.join("; "),
            "no engine is available: new handshakes fail until one is"
        );
    }
}
