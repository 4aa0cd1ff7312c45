//! The command line, and the start-up of the process.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use clap::{Args, Parser};
use keycore_files::{LoadError, TomlError};
use keycore_service::manual::{Manual, WriteError};
use keycore_service::notify;
use kube::core::PartialObjectMeta;
use kube::core::params::PatchParams;
use rustls::ServerConfig;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};

use crate::api::Name;
use crate::api_server::{self, ApiError, FIELD_MANAGER};
use crate::certificates::{self, CertificateError};
use crate::cluster::Cluster;
use crate::fleet::Fleet;
use crate::health::SharedHealth;
use crate::manifests::{Manifests, Part, Spec, TemplateError};
use crate::provision::{self, Provisioner};
use crate::reconcile::Reconciler;
use crate::server::{MAX_CONNECTIONS, Server};
use crate::settings::Settings;
use crate::status::StatusWriter;
use crate::tls::{TlsError, TlsFiles};

/// Runs hsm-proxy for the Gateways of a Kubernetes cluster, with keys in the HSM engines
///
/// It uses the credentials in $KUBECONFIG, or those of its pod.
#[derive(Parser)]
#[command(name = "hsm-gateway", version = keycore_version::version!())]
pub(crate) enum Command {
    /// Run the controller until SIGTERM or SIGINT
    Run(ConfigFile),
    /// Check the configuration and its files, list the objects, and apply the templates in a dry
    /// run
    Check(ConfigFile),
    #[command(flatten)]
    Manual(Manual),
}

#[derive(Args)]
pub(crate) struct ConfigFile {
    /// The configuration file
    #[arg(long, value_name = "FILE", default_value = "/etc/hsm-gateway/hsm-gateway.toml")]
    config: PathBuf,
}

impl Command {
    pub(crate) fn run(self) -> Result<(), CommandError> {
        match self {
            Self::Run(file) => {
                let controller = Controller::load(&file.config)?;
                let Settings { log, log_format, .. } = &controller.settings;
                keycore_service::log::init(log, *log_format);
                keycore_service::log::start_writer();
                block_on(controller.run())
            }
            Self::Check(file) => block_on(Controller::load(&file.config)?.check()),
            Self::Manual(manual) => Ok(manual.try_run::<Self>()?),
        }
    }
}

/// The reason why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error(transparent)]
    Settings(#[from] LoadError<TomlError>),
    #[error("templates: {0}")]
    Templates(#[from] LoadError<TemplateError>),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Certificates(#[from] CertificateError),
    #[error("no usable credentials for Kubernetes; run in a pod, or set KUBECONFIG: {0}")]
    Credentials(#[from] ApiError),
    #[error("the API server doesn't allow the controller to work; see above")]
    Check,
    #[error("can't listen on {address}: {source}")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("a task has failed; see the log")]
    Task,
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("can't start: {0}")]
    System(#[from] io::Error),
}

impl CommandError {
    /// Returns the exit code, as defined in `sysexits.h`.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Self::Settings(_)
            | Self::Templates(_)
            | Self::Tls(_)
            | Self::Certificates(_)
            | Self::Credentials(_) => 64,
            Self::Check => 69,
            Self::Task => 70,
            Self::Listen { .. } | Self::System(_) => 71,
            Self::Write(_) => 73,
        }
    }
}

/// The settings, and the contents of the files that they name.
struct Controller {
    settings: Settings,
    manifests: Rc<Manifests>,
    tls_files: TlsFiles,
    tls: Arc<ServerConfig>,
}

impl Controller {
    fn load(path: &Path) -> Result<Self, CommandError> {
        keycore_service::lockdown::protect_memory()?;
        let settings = Settings::load(path)?;
        let manifests = Rc::new(settings.manifests()?);
        let tls_files = TlsFiles::new(&settings)?;
        Ok(Self { tls: tls_files.load()?, settings, manifests, tls_files })
    }

    async fn run(self) -> Result<(), CommandError> {
        let Self { settings, manifests, tls_files, tls } = self;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        keycore_files::raise_open_files(MAX_CONNECTIONS as u64 + 1024);
        let control = bind(settings.listen).await?;
        let admin = bind(settings.admin_listen).await?;
        let client = api_server::client().await?;
        let needs = watch::Sender::default();
        let certificates =
            certificates::spawn(&settings.certificates(), client.clone(), needs.subscribe())?;
        tracing::info!("listening on {}", control.local_addr()?);
        tracing::info!("admin listener on {}", admin.local_addr()?);

        let mut tasks = JoinSet::new();
        let health = SharedHealth::default();
        let fleet = Rc::new(Fleet::default());
        let snapshots = watch::Sender::new(None);
        let provisioner = Provisioner {
            client: client.clone(),
            manifests: Rc::clone(&manifests),
            controller_name: settings.controller_name.clone(),
            max_gateways: settings.max_gateways.into(),
            health: Rc::clone(&health),
            errors: watch::Sender::default(),
        };
        let writer = StatusWriter::new(
            client.clone(),
            Rc::clone(&manifests),
            Rc::clone(&fleet),
            Rc::clone(&health),
        );
        tasks.spawn_local(writer.run(snapshots.subscribe(), provisioner.errors.subscribe()));
        tasks.spawn_local(provisioner.run(snapshots.subscribe()));
        let reconciler = Reconciler {
            controller_name: settings.controller_name,
            cluster: Cluster::watch(&client, &manifests, &health, &mut tasks),
            needs,
            certificates: certificates.states(),
            manifests,
            fleet: Rc::clone(&fleet),
            health: Rc::clone(&health),
            snapshots,
        };
        tasks.spawn_local(reconciler.run());
        let server = Rc::new(Server::new(fleet, Rc::clone(&health), certificates));
        let tls = watch::Sender::new(tls);
        tasks.spawn_local(Rc::clone(&server).accept(control, Some(tls.subscribe())));
        tasks.spawn_local(Rc::clone(&server).accept(admin, None));
        tasks.spawn_local(tls_files.follow(tls, health));

        if let Err(error) = notify::send(notify::READY) {
            tracing::warn!(%error, "can't notify the service manager");
        }
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            // No task ends by itself. Without it, the proxies would silently become outdated.
            _ = tasks.join_next() => return Err(CommandError::Task),
        }
        // Each write is atomic, and the next process repeats those that are missing.
        tasks.shutdown().await;
        server.drain().await;
        tracing::info!("stopped");
        Ok(())
    }

    async fn check(self) -> Result<(), CommandError> {
        certificates::check(&self.settings.certificates())?;
        for warning in self.tls_files.warnings() {
            println!("warning: {warning}");
        }
        for address in [self.settings.listen, self.settings.admin_listen] {
            match bind(address).await {
                Err(CommandError::Listen { source, .. })
                    if source.kind() == io::ErrorKind::AddrInUse =>
                {
                    println!("warning: {address} is in use, which is fine if the controller runs");
                }
                other => drop(other?),
            }
        }
        let client = api_server::client().await?;
        let mut result = Ok(());
        for source in Cluster::sources(&self.manifests) {
            if let Err(error) = source.list::<PartialObjectMeta>(&client).await {
                println!("error: {}", source.explain(&error));
                result = Err(CommandError::Check);
                if error.code().is_none() {
                    return result;
                }
            }
        }
        let spec = Spec {
            gateway: Name::new("default", "check"),
            class: None,
            ports: [80].into(),
            labels: BTreeMap::new(),
            annotations: BTreeMap::new(),
        };
        for part in Part::ALL.into_iter().filter(|part| self.manifests.has(*part)) {
            let params = PatchParams::apply(FIELD_MANAGER).dry_run();
            let applied = provision::apply(&client, &self.manifests, part, &spec, params).await;
            if let Err(error) = applied {
                println!("error: can't apply the template of the {part:?}: {error}");
                result = Err(CommandError::Check);
            }
        }
        result.inspect(|()| {
            println!("ok: the API server lists all objects, and accepts the templates");
        })
    }
}

/// Runs `job` on this thread. Translations and file I/O use the blocking pool.
fn block_on(job: impl Future<Output = Result<(), CommandError>>) -> Result<(), CommandError> {
    // kube uses the process's provider. An error means that there is one already.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = LocalSet::new().block_on(&runtime, job);
    // A blocking thread may hang in the file system.
    runtime.shutdown_background();
    result
}

async fn bind(address: SocketAddr) -> Result<TcpListener, CommandError> {
    TcpListener::bind(address).await.map_err(|source| CommandError::Listen { address, source })
}
