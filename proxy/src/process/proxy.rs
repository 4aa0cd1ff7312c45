//! Construction of a [`Proxy`]: loading the configuration and binding its sockets.

mod pid_file;
mod running;
mod serve;
mod signals;
mod sockets;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::thread;

use tokio::sync::{mpsc, watch};

use crate::admin::engine_status::{StatusCollector, StatusQueries};
use crate::capacity::Capacity;
use crate::certs::files::LoadedCertificate;
use crate::config::{Config, ListenerKind};
use crate::generation::{Required, SharedResources, StartError};
use crate::process::reload::{Parts, Reloader, WatchedConfig};
use crate::process::upgrade::{Inherited, Predecessor};
use crate::signing::keys::KeySource;
use crate::sites::handler::Handler;
use crate::worker::{DrainRounds, LogThrottles, Shared, WorkerCommand, WorkerSetup};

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
}

/// A builder for [`Proxy`].
pub struct ProxyBuilder {
    config: Config,
    watched: Option<WatchedConfig>,
    inherited: Inherited,
    keys: Arc<dyn KeySource>,
    handlers: Vec<(String, Handler)>,
}

/// An error that stopped a proxy from serving.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// A thread, or its runtime, could not be started.
    #[error("can't start a worker: {0}")]
    Start(io::Error),
    /// The sockets of the previous process can't be taken over.
    #[error("can't take over from the previous process: {0}")]
    TakeOver(String),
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
        let Self { config, watched, mut inherited, keys, handlers } = self;
        let watched = watched.map(|file| file.with_referenced_files(&config));
        let from_predecessor = LoadedCertificate::from_predecessor(&inherited.retained, &*keys);
        let resources = SharedResources {
            handlers,
            inherited: from_predecessor,
            ..SharedResources::new(keys)?
        };
        let required =
            if inherited.predecessor.is_some() { Required::AllFiles } else { Required::OneSite };
        let generation = resources.generation(&config, None, required)?;
        let count = match config.proxy.workers {
            0 => thread::available_parallelism().map_or(1, usize::from),
            count => count,
        };
        let Sockets { listening, listeners, admin, ports } =
            Sockets::open(&config, count, &mut inherited)?;
        let admin_address = admin.as_ref().and_then(|listener| listener.local_addr().ok());
        if admin_address.is_some() {
            resources.metrics.enable_export();
        }
        let pid_file = config.proxy.pid_file.clone().map(PidFile::new);
        if let (Some(file), None) = (&pid_file, &inherited.predecessor) {
            file.write()?;
        }

        let (engine_status, status_queries) = StatusCollector::new(count);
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
            fibers: fibers.clone(),
            log_throttles: LogThrottles::new(),
            drain_rounds: DrainRounds::new(count),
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
        };
        Ok(Proxy {
            shared,
            workers,
            listeners,
            predecessor: inherited.predecessor,
            admin: admin_address,
            addresses,
            pid_file,
            reloader: Reloader::new(config, parts),
            watched,
        })
    }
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
