//! Construction of a [`Proxy`]: loading the configuration and binding its sockets.

mod pid_file;
mod running;
mod serve;
mod signals;
mod sockets;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;

use keycore_files::Resources;
use tokio::sync::{mpsc, watch};

use crate::admin::engine_status::{StatusCollector, StatusQueries};
use crate::capacity::Capacity;
use crate::certs::files::LoadedCertificate;
use crate::config::{Config, ListenerKind};
use crate::generation::{Required, SharedResources, StartError};
use crate::process::control::{self, Follower, Store};
use crate::process::reload::{Controlled, Parts, Reloader, WatchedConfig};
use crate::process::upgrade::{Inherited, Predecessor};
use crate::signing::SigningBudget;
use crate::signing::keys::KeySource;
use crate::sites::handler::Handler;
use crate::worker::{DrainRounds, LogThrottles, Shared, WorkerCommand, WorkerSetup, listener};

use pid_file::PidFile;
use sockets::Sockets;

/// A proxy whose sockets are bound but that is not serving yet.
pub struct Proxy {
    shared: Arc<Shared>,
    workers: Vec<WorkerSetup>,
    /// The listeners with their worker indexes. They are passed to the workers when accepting
    /// starts.
    listeners: Vec<(usize, TcpListener, ListenerKind)>,
    predecessor: Option<Predecessor>,
    admin: Option<SocketAddr>,
    addresses: Vec<SocketAddr>,
    pid_file: Option<PidFile>,
    reloader: Reloader,
    watched: Option<WatchedConfig>,
    control: Option<(Follower, Arc<Store>)>,
}

/// A builder for [`Proxy`].
pub struct ProxyBuilder {
    config: Config,
    watched: Option<WatchedConfig>,
    inherited: Inherited,
    keys: Arc<dyn KeySource>,
    handlers: Vec<(String, Handler)>,
    control_id: String,
    has_disposable_keys: bool,
}

/// An error that stopped a proxy from serving.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// A thread, or its runtime, could not be started.
    #[error("can't start a worker: {0}")]
    Start(io::Error),
    /// The sockets of the previous process can't be taken over.
    #[error("can't take over from the previous process: {0}")]
    TakeOver(String),
    /// The file behind systemd's password credential has appeared since the start.
    #[error("exiting, so that systemd starts the proxy with the password in {}", .0.display())]
    PasswordRestored(PathBuf),
    /// A worker exited unexpectedly.
    #[error("worker {worker} failed: {reason}")]
    Worker {
        /// The worker's zero-based index.
        worker: usize,
        /// The cause, in one line.
        reason: String,
    },
}

impl Proxy {
    /// Returns a builder.
    pub fn builder(config: Config, keys: Arc<dyn KeySource>) -> ProxyBuilder {
        ProxyBuilder {
            config,
            watched: None,
            inherited: Inherited::default(),
            keys,
            handlers: Vec::new(),
            control_id: control::DEFAULT_ID.to_owned(),
            has_disposable_keys: false,
        }
    }

    /// Returns the bound addresses with their actual ports, in configuration order, with those of
    /// `plain-listen` last.
    pub fn local_addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Returns the admin listener's address, if there is one.
    pub fn admin_address(&self) -> Option<SocketAddr> {
        self.admin
    }

    /// Returns a handle for reloading the configuration while the proxy serves.
    pub fn reloader(&self) -> Reloader {
        self.reloader.clone()
    }
}

impl ProxyBuilder {
    /// Serves the site that has `host` with an in-process handler instead of its upstream.
    #[must_use]
    pub fn handler(mut self, host: &str, handler: Handler) -> Self {
        self.handlers.push((host.to_owned(), handler));
        self
    }

    /// Sets the file to reload the configuration from. `file` must have been created before the
    /// file was read.
    pub(crate) fn config_file(self, file: WatchedConfig) -> Self {
        Self { watched: Some(file), ..self }
    }

    /// Sets the id of the configuration to request from the controller.
    pub(crate) fn control_id(self, id: Option<String>) -> Self {
        Self { control_id: id.unwrap_or(self.control_id), ..self }
    }

    /// Keeps the status page from warning that the keys have no backups.
    pub(crate) fn disposable_keys(self) -> Self {
        Self { has_disposable_keys: true, ..self }
    }

    /// Uses inherited sockets for the configured addresses that they are bound to.
    pub(crate) fn inherit(self, inherited: Inherited) -> Self {
        Self { inherited, ..self }
    }

    /// Loads the certificates and binds the sockets. The engines need not be running yet.
    ///
    /// # Errors
    ///
    /// Returns a [`StartError`], after releasing any sockets.
    pub fn bind(self) -> Result<Proxy, StartError> {
        let Self { config: local, watched, mut inherited, keys, handlers, control_id, .. } = self;
        let watched = watched.map(|file| file.with_referenced_files(&local));
        let store = local.control.as_ref().map(|it| Arc::new(Store::new(it, control_id.clone())));
        let restored = store.as_ref().map(|store| restore(&local, store, &inherited));
        let (combined, controlled) = match restored {
            Some(Ok(restored)) => restored,
            // Otherwise this process would close the ports that the previous one serves.
            Some(Err(error)) if inherited.predecessor.is_some() => return Err(error),
            Some(Err(error)) => {
                tracing::warn!(%error, "can't use the stored documents: awaiting the controller");
                Default::default()
            }
            None => Default::default(),
        };
        let config = combined.as_ref().unwrap_or(&local);
        let from_predecessor = LoadedCertificate::from_predecessor(&inherited.retained, &*keys);
        let resources = SharedResources {
            handlers,
            inherited: from_predecessor,
            ..SharedResources::new(keys)?
        };
        let required = match inherited.predecessor {
            None => Required::OneSite,
            Some(_) => Required::Nothing,
        };
        let generation = resources.generation(config, None, required)?;
        if let Some(predecessor) = &inherited.predecessor {
            predecessor.inventory.check(config, &generation)?;
        }
        generation.upstreams.restore(&inherited.servers);
        generation.upstreams.set_endpoints(&controlled.endpoints);
        let count = worker_count(config);
        let Sockets { listening, listeners, admin, ports } =
            Sockets::open(config, count, &mut inherited)?;
        generation.record_certificates(config, None);
        let admin_address = admin.as_ref().and_then(|listener| listener.local_addr().ok());
        if admin_address.is_some() {
            resources.metrics.enable_export();
        }
        let pid_file = config.proxy.pid_file.clone().map(PidFile::new);
        if let (Some(file), None) = (&pid_file, &inherited.predecessor) {
            file.write()?;
        }

        let (mut engine_status, status_queries) = StatusCollector::new(count);
        engine_status.has_disposable_keys = self.has_disposable_keys;
        let (commands, workers) = worker_setups(status_queries, admin);
        let connections = Capacity::new(config.limits.connections);
        let fibers = Capacity::new(config.limits.handshakes);
        let (generation, current) = watch::channel(Arc::new(generation));
        let shared = Arc::new(Shared {
            generation: current,
            keys: Arc::clone(&resources.keys),
            tickets: Arc::clone(&resources.tickets),
            metrics: Arc::clone(&resources.metrics),
            exporters: Arc::clone(&resources.exporters),
            challenges: Arc::clone(&resources.challenges),
            engine_status: Arc::new(engine_status),
            connections: connections.clone(),
            evictions: crate::worker::EvictionRequests::default(),
            fibers: fibers.clone(),
            budget: SigningBudget::new(Arc::clone(&resources.metrics)),
            log_throttles: LogThrottles::new(),
            drain_rounds: DrainRounds::new(count),
            active_workers: watch::Sender::new(()),
            old_processes: watch::Sender::new(()),
        });
        let addresses = listening.iter().map(|listening| listening.actual).collect();
        let parts = Parts {
            resources,
            generation,
            connections,
            fibers,
            workers: commands,
            listening,
            ports,
            controlled,
        };
        let reloader = Reloader::new(local.clone(), combined.as_ref(), parts);
        let follower = local
            .control
            .as_ref()
            .map(|settings| Follower::new(&local, settings, control_id, reloader.clone()));
        Ok(Proxy {
            shared,
            workers,
            listeners,
            predecessor: inherited.predecessor,
            admin: admin_address,
            addresses,
            pid_file,
            reloader,
            watched,
            control: follower.zip(store),
        })
    }
}

/// Returns the number of workers, and raises the open file limit for their sockets.
fn worker_count(config: &Config) -> usize {
    keycore_files::raise_open_files(u64::MAX);
    let resources = Resources::current();
    for shortage in config.shortages(resources) {
        tracing::error!("{shortage}");
    }
    let workers = config.workers(resources);
    if config.proxy.workers == 0 && workers < resources.cores {
        tracing::warn!(
            "using {workers} workers on {} cores, to fit the limits on memory, file descriptors \
             and tasks; raise them, or set proxy.workers",
            resources.cores
        );
    }
    workers
}

/// Returns the stored documents, and their combination with `local` if there are any.
fn restore(
    local: &Config,
    store: &Store,
    inherited: &Inherited,
) -> Result<(Option<Config>, Controlled), StartError> {
    let unreadable = |source| StartError::StoredDocuments { path: store.path().to_owned(), source };
    let controlled = store.read().map_err(unreadable)?;
    let Some(document) = &controlled.document else { return Ok((None, controlled)) };
    let combined = local.with_document(document).map_err(StartError::Document)?;
    // A port in use must not prevent the start, because only the controller can change it.
    if !inherited.has_listeners() {
        for (address, _) in combined.listeners() {
            listener::probe(address).map_err(|source| StartError::Listen { address, source })?;
        }
    }
    Ok((Some(combined), controlled))
}

/// Returns each worker's command sender and initial state. The first worker gets the admin
/// listener.
fn worker_setups(
    status_queries: Vec<StatusQueries>,
    mut admin: Option<TcpListener>,
) -> (Vec<mpsc::UnboundedSender<WorkerCommand>>, Vec<WorkerSetup>) {
    let setup = |(number, status_queries)| {
        let (sender, commands) = mpsc::unbounded_channel();
        (sender, WorkerSetup { number, commands, status_queries, admin: admin.take() })
    };
    status_queries.into_iter().enumerate().map(setup).unzip()
}
