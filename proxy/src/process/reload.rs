//! Configuration reloads. The next handshake or request uses the new configuration.

mod files;
mod query;
mod request;
mod sources;
mod trigger;

use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use keycore_sync::lock;
use tokio::sync::{mpsc, watch};

use crate::capacity::Capacity;
use crate::config::{Config, Document, ListenerKind, ProxySettings};
use crate::generation::{Generation, Inventory, Reloaded, Scope, SharedResources, StartError};
use crate::metrics::ReloadFailure;
use crate::quic::Port;
use crate::upstream::EndpointMap;
use crate::worker::{CloseSignal, WorkerCommand, listener};

pub(crate) use query::{
    Served, admin_address, query_proxy, query_served, rehearse_reload, served_config,
    serves_certificate,
};
pub(crate) use request::request_reload;
pub(crate) use trigger::{RetryTimer, WatchedConfig, watch_config};

/// Timeout for the workers to close listeners.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A cloneable handle for reloading a running proxy's configuration.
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
    /// Held during a reload, which serializes reloads.
    state: Mutex<State>,
    /// Never held during I/O, so that a slow reload does not delay new addresses.
    controlled: Mutex<Controlled>,
    /// The files that only the controller's sites use, such as their ACME certificates.
    document_files: Mutex<Vec<PathBuf>>,
}

/// The controller's documents that are in use.
#[derive(Clone, Default)]
pub(crate) struct Controlled {
    pub(crate) document: Option<Arc<Document>>,
    pub(crate) endpoints: Arc<EndpointMap>,
}

impl Controlled {
    /// Whether one is a clone of the other.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.document.as_ref().map(Arc::as_ptr) == other.document.as_ref().map(Arc::as_ptr)
            && Arc::ptr_eq(&self.endpoints, &other.endpoints)
    }
}

struct State {
    /// The configuration at start-up, for detecting changes that need a restart.
    initial: Config,
    /// The running configuration, without the controller's part, whose text is much smaller.
    current: Config,
    /// The configuration that is served, if it differs from `current` in a way that the next reload
    /// has to know.
    effective: Option<Config>,
    /// Whether the last configuration that was offered became `current`.
    is_applied: bool,
    listening: Vec<Listening>,
    /// The UDP ports for HTTP/3.
    ports: Vec<Arc<Port>>,
}

/// Whether a configuration is offered for the first time.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    First,
    /// A repeated failure is not counted, and nothing is replaced unless a file was repaired.
    Retry,
}

/// An address that the workers listen on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Listening {
    /// The address in the configuration.
    pub(crate) configured: SocketAddr,
    /// The bound address, which differs if the configured port is 0.
    pub(crate) actual: SocketAddr,
    pub(crate) kind: ListenerKind,
}

/// The arguments of [`Reloader::new`] other than the configuration.
pub(crate) struct Parts {
    pub(crate) resources: SharedResources,
    pub(crate) generation: watch::Sender<Arc<Generation>>,
    pub(crate) connections: Capacity,
    pub(crate) fibers: Capacity,
    pub(crate) workers: Vec<mpsc::UnboundedSender<WorkerCommand>>,
    pub(crate) listening: Vec<Listening>,
    pub(crate) ports: Vec<Arc<Port>>,
    pub(crate) controlled: Controlled,
}

impl Reloader {
    /// `combined` is `initial` with the controller's document, if there is one.
    pub(crate) fn new(initial: Config, combined: Option<&Config>, parts: Parts) -> Self {
        let Parts { listening, ports, .. } = parts;
        let inner = Inner {
            resources: parts.resources,
            generation: parts.generation,
            connections: parts.connections,
            fibers: parts.fibers,
            workers: parts.workers,
            controlled: Mutex::new(parts.controlled),
            document_files: Mutex::new(trigger::document_files(&initial, combined)),
            state: Mutex::new(State {
                current: initial.clone(),
                effective: combined.filter(|_| may_name_files(&initial)).cloned(),
                is_applied: true,
                initial,
                listening,
                ports,
            }),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Applies `config` to all further handshakes and requests, also on open connections: its
    /// sites, certificates, timeouts, limits and addresses. Requests in flight and tunnels are not
    /// affected, and connecting clients are not dropped.
    ///
    /// It applies whole or not at all. It is rejected if a file of a restriction is unusable, and
    /// the files of the previous configuration are reloaded instead.
    ///
    /// Blocks while loading files. Returns the changed configuration keys that take effect
    /// only after a restart.
    ///
    /// # Errors
    ///
    /// Returns a [`StartError`], leaving the previous configuration in effect.
    pub fn reload(&self, config: &Config) -> Result<Vec<&'static str>, StartError> {
        self.inner.offer(config.clone(), Scope::Edit, Attempt::First)
    }

    /// Like [`Self::reload`], for the configuration on disk. If that is the served one, only its
    /// files are reloaded, and an unusable one keeps its last good version.
    fn follow(
        &self,
        mut config: Config,
        attempt: Attempt,
    ) -> Result<Vec<&'static str>, StartError> {
        let mut scope = Scope::Edit;
        let state = self.inner.state();
        if config.digest == state.current.digest {
            config.keep_load_balancers(&state.current);
            scope = Scope::Files;
        }
        drop(state);
        self.inner.offer(config, scope, attempt)
    }

    /// Reloads the files of the running configuration, such as renewed certificates. Those that
    /// admit clients stay as they are, because the configuration on disk may be another one.
    ///
    /// # Errors
    ///
    /// The same as [`Self::reload`].
    pub(crate) fn reload_files(&self) -> Result<(), StartError> {
        self.inner.reload_files(None)
    }

    /// Replaces the controller's part of the configuration. Blocks.
    ///
    /// # Errors
    ///
    /// The same as [`Self::reload`].
    pub(crate) fn reload_document(&self, document: Arc<Document>) -> Result<(), StartError> {
        self.inner.reload_files(Some(document))
    }

    /// Replaces the addresses that the controller provides, without a reload.
    pub(crate) fn set_endpoints(&self, endpoints: Arc<EndpointMap>) {
        let mut controlled = lock(&self.inner.controlled);
        self.generation().upstreams.set_endpoints(&endpoints);
        controlled.endpoints = endpoints;
    }

    pub(crate) fn controlled(&self) -> Controlled {
        lock(&self.inner.controlled).clone()
    }

    fn document_files(&self) -> Vec<PathBuf> {
        lock(&self.inner.document_files).clone()
    }

    /// Returns the running configuration.
    pub(crate) fn configuration(&self) -> Config {
        self.inner.state().current.clone()
    }

    /// Returns the files of the configuration that is served, in which a site may keep its `cert`.
    fn files_in_use(&self) -> Vec<PathBuf> {
        let state = self.inner.state();
        trigger::paths(state.effective.as_ref().unwrap_or(&state.current))
    }

    /// Returns the configuration that is served, and the generation that was built from it.
    fn served(&self) -> (Config, Arc<Generation>) {
        let state = self.inner.state();
        (state.effective.as_ref().unwrap_or(&state.current).clone(), self.generation())
    }

    /// Returns the state of the files, for the new process of an upgrade.
    pub(crate) fn inventory(&self) -> Inventory {
        let state = self.inner.state();
        Inventory::new(state.effective.as_ref().unwrap_or(&state.current), &self.generation())
    }

    /// Returns why a reload would be rejected after the configuration file has been given this
    /// text, if only the running proxy can know. Returns `None` if the text is invalid, or meant
    /// for another proxy. Blocks.
    fn rehearse(&self, text: &str) -> Option<String> {
        let (running, generation) = self.served();
        let mut wanted = Config::load_text(running.file.as_deref()?, text).ok()?;
        if let Some(document) = self.controlled().document {
            wanted = wanted.with_document(&document).ok()?;
        }
        if !wanted.listeners().any(|new| running.listeners().any(|old| old == new)) {
            return None;
        }
        // The rehearsal must leave no trace in the metrics or the rate limits.
        let resources = SharedResources::new(Arc::clone(&self.resources().keys)).ok()?;
        resources.rehearse(&wanted, &running, &generation).err().map(|error| error.to_string())
    }

    /// Returns the generation that serves new connections and requests.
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

    /// Makes the kernel steer new HTTP/3 clients to this process.
    pub(crate) fn steer(&self) {
        for port in self.ports() {
            if let Err(error) = port.steer() {
                tracing::error!(
                    address = %port.address(),
                    %error,
                    "can't accept new HTTP/3 clients"
                );
            }
        }
    }

    /// Returns the UDP ports for HTTP/3.
    pub(crate) fn ports(&self) -> Vec<Arc<Port>> {
        self.inner.state().ports.clone()
    }

    /// Returns all TCP listeners, including the admin listener.
    pub(crate) async fn sockets(&self) -> Vec<Arc<tokio::net::TcpListener>> {
        let (to, mut copies) = mpsc::unbounded_channel();
        (0..self.inner.workers.len())
            .for_each(|worker| self.inner.command(worker, WorkerCommand::Share(to.clone())));
        drop(to);
        let mut sockets = Vec::new();
        // The channel closes when all workers have replied.
        while let Some(socket) = copies.recv().await {
            sockets.push(socket);
        }
        sockets
    }

    /// Makes all workers stop listening on this address.
    pub(crate) fn close(&self, address: SocketAddr) {
        self.inner.close(address, &std::sync::mpsc::channel().0);
    }

    /// Handles a configuration file that could not be loaded. `invalid` is the file with which the
    /// proxy would not start.
    fn reject(&self, invalid: Option<PathBuf>) {
        self.inner.reject(invalid.map_or(ReloadFailure::Other, ReloadFailure::Invalid));
    }
}

impl Inner {
    fn offer(
        &self,
        config: Config,
        scope: Scope,
        attempt: Attempt,
    ) -> Result<Vec<&'static str>, StartError> {
        let mut state = self.state();
        let document = lock(&self.controlled).document.clone();
        let before = self.generation.borrow().number;
        let outcome = self.replace(&mut state, config, document, scope, attempt);
        state.is_applied = outcome.is_ok();
        let is_replaced = self.generation.borrow().number != before;
        drop(state);
        match &outcome {
            Ok(restart) if is_replaced => {
                self.resources.metrics.reloads.succeeded(!restart.is_empty());
            }
            Err(error) if attempt == Attempt::First => self.reject(match error {
                StartError::Unusable(_) | StartError::EmptyInclude { .. } => {
                    ReloadFailure::Rejected(error.to_string())
                }
                _ => ReloadFailure::Other,
            }),
            Ok(_) | Err(_) => {}
        }
        outcome
    }

    /// Counts a failed reload. Renewed certificates and bans must not wait for its repair.
    fn reject(&self, cause: ReloadFailure) {
        if let Err(error) = self.reload_files(None) {
            tracing::error!(%error, "can't reload the files of the previous configuration");
        }
        self.resources.metrics.reloads.failed(cause);
    }

    /// Reloads the running configuration, with `document` in place of the controller's last one.
    fn reload_files(&self, document: Option<Arc<Document>>) -> Result<(), StartError> {
        let mut state = self.state();
        let config = state.current.clone();
        let document = document.or_else(|| lock(&self.controlled).document.clone());
        self.replace(&mut state, config, document, Scope::FilesExceptGrants, Attempt::First)?;
        // This doesn't bring the configuration up to date with its file.
        self.resources.metrics.reloads.files_reloaded();
        Ok(())
    }

    fn replace(
        &self,
        state: &mut State,
        local: Config,
        document: Option<Arc<Document>>,
        scope: Scope,
        attempt: Attempt,
    ) -> Result<Vec<&'static str>, StartError> {
        if local.control.is_some() != state.initial.control.is_some() {
            return Err(StartError::ControlChanged);
        }
        let combined = document.as_ref().map(|document| local.with_document(document));
        let combined = combined.transpose().map_err(StartError::Document)?;
        let config = combined.as_ref().unwrap_or(&local);
        let previous = Arc::clone(&self.generation.borrow());
        let running = state.effective.as_ref().unwrap_or(&state.current);
        let Reloaded { generation, effective } =
            self.resources.reload(config, running, &previous, scope)?;
        let is_unchanged = effective.is_some() && generation.kept_sources == previous.kept_sources;
        if attempt == Attempt::Retry && is_unchanged && state.is_applied {
            return Ok(needs_restart(&state.initial, &local));
        }
        let config = effective.as_ref().unwrap_or(config);
        let mut closed = state.listening.clone();
        let mut listening = Vec::new();
        let mut opened: Vec<(TcpListener, ListenerKind)> = Vec::new();
        for (configured, kind) in config.listeners() {
            let is_same = |known: &Listening| known.configured == configured && known.kind == kind;
            if let Some(index) = closed.iter().position(is_same) {
                listening.push(closed.swap_remove(index));
                continue;
            }
            let failed = |source| StartError::Listen { address: configured, source };
            // An address may switch between TLS and plain HTTP.
            let is_own = closed.iter().any(|known| known.actual == configured);
            let bind = if is_own { listener::bind_shared } else { listener::bind };
            let listeners = bind(configured, self.workers.len()).map_err(failed)?;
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
        generation.record_certificates(config, Some(&*previous));
        for warning in &generation.warnings {
            tracing::warn!("{warning}");
        }
        self.connections.resize(generation.limits.connections);
        self.fibers.resize(generation.limits.handshakes);
        self.resources.logged_problems.log_changes(&generation.health());
        let mut controlled = lock(&self.controlled);
        generation.upstreams.set_endpoints(&controlled.endpoints);
        self.generation.send_replace(Arc::new(generation));
        controlled.document = document;
        drop(controlled);
        *lock(&self.document_files) = trigger::document_files(&local, combined.as_ref());
        // This comes first, because it closes all sockets that a worker has on the address.
        let (all_closed, closing) = std::sync::mpsc::channel();
        for address in &closed {
            self.close(address.actual, &all_closed);
        }
        drop(all_closed);
        for (index, (listener, kind)) in opened.into_iter().enumerate() {
            self.command(index % self.workers.len(), WorkerCommand::Listen(listener, kind));
        }
        self.replace_ports(&mut state.ports, ports);
        // Wait for the listeners to close, so that the next reload can bind the same addresses. The
        // timeout guards against a hung worker.
        let _ = closing.recv_timeout(CLOSE_TIMEOUT);
        state.listening = listening;
        let restart = needs_restart(&state.initial, &local);
        state.effective = effective.or(combined.filter(|_| may_name_files(&local)));
        state.current = local;
        Ok(restart)
    }

    fn replace_ports(&self, ports: &mut Vec<Arc<Port>>, next: Vec<Arc<Port>>) {
        let is_in = |all: &[Arc<Port>], port| all.iter().any(|other| Arc::ptr_eq(other, port));
        next.iter().filter(|port| !is_in(ports, port)).for_each(|port| self.serve(port));
        for removed in ports.iter().filter(|port| !is_in(&next, port)) {
            for worker in 0..self.workers.len() {
                self.command(worker, WorkerCommand::CloseUdp(removed.address()));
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
        // At worst, a panic during a reload leaves an untracked listener.
        lock(&self.state)
    }

    fn close(&self, address: SocketAddr, closed: &CloseSignal) {
        for worker in 0..self.workers.len() {
            self.command(worker, WorkerCommand::Close(address, closed.clone()));
        }
    }

    fn command(&self, worker: usize, command: WorkerCommand) {
        // Sending fails only if the worker has exited, in which case the proxy is draining.
        let _ = self.workers[worker].send(command);
    }
}

/// Whether any site can depend on a local file. Otherwise the combination with a controller's
/// document, which is large, is not needed again.
fn may_name_files(local: &Config) -> bool {
    !local.sites.is_empty() || local.site_defaults.is_some()
}

/// The addresses at which HTTP/3 is served.
pub(crate) fn udp_addresses(settings: &ProxySettings, listening: &[Listening]) -> Vec<SocketAddr> {
    let with_tls = listening.iter().filter(|known| known.kind == ListenerKind::Tls);
    let with_sites = with_tls.filter(|known| settings.listen.contains(&known.configured));
    with_sites.filter(|_| settings.http3).map(|known| known.actual).collect()
}

/// Returns the changed keys that need a restart.
fn needs_restart(initial: &Config, now: &Config) -> Vec<&'static str> {
    let proxy = &now.proxy;
    let initial_proxy = &initial.proxy;
    [
        ("proxy.workers", proxy.workers != initial_proxy.workers),
        ("proxy.pid-file", proxy.pid_file != initial_proxy.pid_file),
        (
            "proxy.admin-listen",
            proxy.admin_socket_address() != initial_proxy.admin_socket_address(),
        ),
        ("[hsm]", now.hsm != initial.hsm),
        ("[control]", now.control != initial.control),
        ("timeouts.sign", now.timeouts.sign != initial.timeouts.sign),
    ]
    .into_iter()
    .filter_map(|(key, differs)| differs.then_some(key))
    .collect()
}
