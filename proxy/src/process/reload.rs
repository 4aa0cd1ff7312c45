//! Gives a running proxy another configuration: new connections get it, open ones keep theirs.

mod files;
mod follow;

use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{mpsc, watch};

use crate::capacity::Capacity;
use crate::config::{Config, ListenerKind, ProxySettings};
use crate::generation::{Generation, SharedResources, StartError};
use crate::quic::Port;
use crate::worker::{CloseSignal, WorkerCommand, listener};

pub(crate) use follow::{Watched, follow};

/// How long workers may take to close sockets.
const CLOSING: Duration = Duration::from_secs(5);

/// Gives a running proxy another configuration. All clones belong to the same proxy.
#[derive(Clone)]
pub struct Reloader {
    inner: Arc<Inner>,
}

struct Inner {
    resources: SharedResources,
    generation: watch::Sender<Arc<Generation>>,
    connections: Capacity,
    fibers: Capacity,
    workers: Vec<mpsc::UnboundedSender<WorkerCommand>>,
    /// Locked during a reload, so that reloads come one after the other.
    state: Mutex<State>,
}

struct State {
    /// The configuration that the process began with, to see which changes need a restart.
    first: Config,
    /// The configuration in service.
    current: Config,
    listening: Vec<Listening>,
    /// The sockets of HTTP/3.
    ports: Vec<Arc<Port>>,
}

/// An address that the workers listen on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Listening {
    /// The address in the configuration.
    pub(crate) configured: SocketAddr,
    /// The same address with the port that it got.
    pub(crate) actual: SocketAddr,
    pub(crate) kind: ListenerKind,
}

/// What a [`Reloader`] is made of, besides the configuration.
pub(crate) struct Parts {
    pub(crate) resources: SharedResources,
    pub(crate) generation: watch::Sender<Arc<Generation>>,
    pub(crate) connections: Capacity,
    pub(crate) fibers: Capacity,
    pub(crate) workers: Vec<mpsc::UnboundedSender<WorkerCommand>>,
    pub(crate) listening: Vec<Listening>,
    pub(crate) ports: Vec<Arc<Port>>,
}

impl Reloader {
    pub(crate) fn new(first: Config, parts: Parts) -> Self {
        let Parts { resources, generation, connections, fibers, workers, listening, ports } = parts;
        let state = Mutex::new(State { current: first.clone(), first, listening, ports });
        Self {
            inner: Arc::new(Inner { resources, generation, connections, fibers, workers, state }),
        }
    }

    /// Serves new connections by this configuration: its sites, certificates, timeouts, limits and
    /// addresses. Open connections go on as they began, and clients that are connecting are not
    /// dropped.
    ///
    /// Blocks while it reads certificates. Returns the keys that were changed and stay as they are
    /// until a restart.
    ///
    /// # Errors
    ///
    /// [`StartError`]; everything is as before then.
    pub fn reload(&self, config: &Config) -> Result<Vec<&'static str>, StartError> {
        self.inner.reload(Some(config), true)
    }

    /// Tries a configuration again that could not be served before. If it fails again, that is not
    /// counted.
    fn try_again(&self, config: &Config) -> Result<Vec<&'static str>, StartError> {
        self.inner.reload(Some(config), false)
    }

    /// Reads the files of the configuration in service again, because something that was held back
    /// can be served now.
    ///
    /// # Errors
    ///
    /// As [`Self::reload`].
    pub(crate) fn renew(&self) -> Result<(), StartError> {
        self.inner.reload(None, false).map(drop)
    }

    /// The configuration in service.
    fn configuration(&self) -> Config {
        self.inner.state().current.clone()
    }

    /// Returns the generation that serves new connections.
    pub(crate) fn generation(&self) -> Arc<Generation> {
        Arc::clone(&self.inner.generation.borrow())
    }

    pub(crate) fn resources(&self) -> &SharedResources {
        &self.inner.resources
    }

    /// Makes workers accept connections.
    pub(crate) fn listen(&self, listeners: Vec<(usize, TcpListener, ListenerKind)>) {
        for (worker, listener, kind) in listeners {
            self.inner.command(worker, WorkerCommand::Listen(listener, kind));
        }
        self.ports().iter().for_each(|port| self.inner.serve(port));
        self.steer();
    }

    /// Has the kernel bring new clients of HTTP/3 to this process.
    pub(crate) fn steer(&self) {
        for port in self.ports() {
            if let Err(error) = port.steer() {
                tracing::error!(address = %port.address(), %error, "no new clients by HTTP/3");
            }
        }
    }

    /// Returns the sockets of HTTP/3.
    pub(crate) fn ports(&self) -> Vec<Arc<Port>> {
        self.inner.state().ports.clone()
    }

    /// Returns copies of all sockets that the workers listen on, including the admin listener's.
    pub(crate) async fn sockets(&self) -> Vec<TcpListener> {
        let (to, mut copies) = mpsc::unbounded_channel();
        (0..self.inner.workers.len())
            .for_each(|worker| self.inner.command(worker, WorkerCommand::Share(to.clone())));
        drop(to);
        let mut sockets = Vec::new();
        // This ends when all workers have answered.
        while let Some(socket) = copies.recv().await {
            sockets.push(socket);
        }
        sockets
    }

    /// Makes all workers stop listening on this address.
    pub(crate) fn close(&self, address: SocketAddr) {
        self.inner.close(address, &std::sync::mpsc::channel().0);
    }

    /// Counts a reload that failed because the file has no valid configuration.
    fn is_unusable(&self) {
        self.inner.resources.metrics.reloads.failed();
    }
}

impl Inner {
    /// Loads `config`, or the configuration in service if there is no other.
    fn reload(
        &self,
        config: Option<&Config>,
        counts: bool,
    ) -> Result<Vec<&'static str>, StartError> {
        let mut state = self.state();
        let is_renewal = config.is_none();
        let config = config.cloned().unwrap_or_else(|| state.current.clone());
        let outcome = self.replace(&mut state, config);
        match &outcome {
            // A renewal does not say whether the newest configuration is in service.
            Ok(_) if is_renewal => self.resources.metrics.reloads.renewed(),
            Ok(_) => self.resources.metrics.reloads.succeeded(),
            Err(_) if counts => self.resources.metrics.reloads.failed(),
            Err(_) => {}
        }
        outcome
    }

    fn replace(&self, state: &mut State, config: Config) -> Result<Vec<&'static str>, StartError> {
        let previous = Arc::clone(&self.generation.borrow());
        let generation = self.resources.generation(&config, Some(&previous))?;
        let mut closed = state.listening.clone();
        let mut listening = Vec::new();
        let mut opened: Vec<(TcpListener, ListenerKind)> = Vec::new();
        for (configured, kind) in config.proxy.listeners() {
            let is_it =
                |known: &Listening| known.configured == configured && known.kind == kind;
            if let Some(at) = closed.iter().position(is_it) {
                listening.push(closed.swap_remove(at));
                continue;
            }
            let failed = |source| StartError::Listen { address: configured, source };
            let listeners = listener::bind(configured, self.workers.len()).map_err(failed)?;
            let actual = listeners
                .first()
                .and_then(|listener| listener.local_addr().ok())
                .unwrap_or(configured);
            listening.push(Listening { configured, actual, kind });
            opened.extend(listeners.into_iter().map(|listener| (listener, kind)));
        }
        let mut ports = Vec::new();
        for address in udp_addresses(&config.proxy, &listening) {
            ports.push(match state.ports.iter().find(|port| port.address() == address) {
                Some(port) => Arc::clone(port),
                None => Port::bind(address, self.workers.len())
                    .map_err(|source| StartError::ListenUdp { address, source })?
                    .into(),
            });
        }
        // From here on nothing can fail.
        self.connections.resize(generation.limits.connections);
        self.fibers.resize(generation.limits.handshakes);
        self.resources.logged_problems.log_changes(&generation.health());
        self.generation.send_replace(Arc::new(generation));
        for (at, (listener, kind)) in opened.into_iter().enumerate() {
            self.command(at % self.workers.len(), WorkerCommand::Listen(listener, kind));
        }
        self.replace_ports(&mut state.ports, ports);
        let (all_closed, closing) = std::sync::mpsc::channel();
        for address in &closed {
            self.close(address.actual, &all_closed);
        }
        drop(all_closed);
        // Waits until the sockets are closed, so that the next reload may open the same addresses.
        // A worker that hangs does not hold it up for long.
        let _ = closing.recv_timeout(CLOSING);
        state.listening = listening;
        let restart = needs_restart(&state.first, &config);
        state.current = config;
        Ok(restart)
    }

    fn replace_ports(&self, ports: &mut Vec<Arc<Port>>, next: Vec<Arc<Port>>) {
        let is_in = |all: &[Arc<Port>], port| all.iter().any(|other| Arc::ptr_eq(other, port));
        next.iter().filter(|port| !is_in(ports, port)).for_each(|port| self.serve(port));
        for gone in ports.iter().filter(|port| !is_in(&next, port)) {
            for worker in 0..self.workers.len() {
                self.command(worker, WorkerCommand::CloseUdp(gone.address()));
            }
        }
        *ports = next;
    }

    fn serve(&self, port: &Arc<Port>) {
        for slot in 0..port.slots() {
            self.command(
                slot % self.workers.len(),
                WorkerCommand::ListenUdp(Arc::clone(port), slot),
            );
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A panic during a reload left at worst a listener that is in no list.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn close(&self, address: SocketAddr, closed: &CloseSignal) {
        for worker in 0..self.workers.len() {
            self.command(worker, WorkerCommand::Close(address, closed.clone()));
        }
    }

    fn command(&self, worker: usize, command: WorkerCommand) {
        // A worker that has ended gets no commands: the proxy drains.
        let _ = self.workers[worker].send(command);
    }
}

/// The addresses at which HTTP/3 is served.
pub(crate) fn udp_addresses(settings: &ProxySettings, listening: &[Listening]) -> Vec<SocketAddr> {
    let with_tls = listening.iter().filter(|known| known.kind == ListenerKind::Tls);
    with_tls.filter(|_| settings.http3).map(|known| known.actual).collect()
}

/// The keys that were changed and that need a restart.
fn needs_restart(first: &Config, now: &Config) -> Vec<&'static str> {
    let (proxy, then) = (&now.proxy, &first.proxy);
    [
        ("proxy.workers", proxy.workers != then.workers),
        ("proxy.pid-file", proxy.pid_file != then.pid_file),
        ("proxy.admin-listen", proxy.admin_listen != then.admin_listen),
        ("[hsm]", now.hsm != first.hsm),
        ("timeouts.sign", now.timeouts.sign != first.timeouts.sign),
    ]
    .into_iter()
    .filter_map(|(key, differs)| differs.then_some(key))
    .collect()
}
