//! The command line, and the start-up of the process.

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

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
use tokio::time::sleep;

use crate::api::Name;
use crate::api_server::{self, ApiError, FIELD_MANAGER};
use crate::certificates::{self, CertificateError, Certificates};
use crate::cluster::{Cluster, Snapshot};
use crate::fleet::Fleet;
use crate::health::SharedHealth;
use crate::lease::{self, Election, Role};
use crate::manifests::{Manifests, Part, Spec, TemplateError};
use crate::provision::{self, Provisioner};
use crate::reconcile::Reconciler;
use crate::server::{MAX_CONNECTIONS, Server};
use crate::settings::Settings;
use crate::status::StatusWriter;
use crate::tls::{TlsError, TlsFiles};
use crate::uninstall::reset_gateways;

/// How long a follower that becomes the leader writes no status. It has yet to learn the problems
/// of the certificates.
const TAKEOVER_DELAY: Duration = Duration::from_secs(4);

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
    /// Reset the Gateways' statuses and delete pending certificate requests, just before the
    /// controller is removed
    Uninstall(ConfigFile),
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
                // kube logs each failed request. The controller reports them, without repetition.
                keycore_service::log::init(
                    &format!("kube_client::client::builder=off,{log}"),
                    *log_format,
                );
                keycore_service::log::start_writer();
                block_on(controller.run())
            }
            Self::Check(file) => block_on(Controller::load(&file.config)?.check()),
            Self::Uninstall(file) => block_on(uninstall(&Settings::load(&file.config)?)),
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
    #[error("can't clean up; try again, or skip this with helm uninstall --no-hooks: {0}")]
    Uninstall(Box<dyn std::error::Error>),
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
            Self::Check | Self::Uninstall(_) => 69,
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
        let certificates = Certificates::new(&settings.certificates(), client.clone())?;
        let mut election =
            Election::new(client.clone(), &settings.namespace, &settings.controller_name);
        let roles = watch::Sender::default();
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
        let writers = write_while_leading(
            provisioner,
            Rc::clone(&fleet),
            snapshots.subscribe(),
            roles.subscribe(),
        );
        tasks.spawn_local(writers);
        let cluster = Cluster::watch(&client, &manifests, &health, &mut tasks);
        tasks.spawn_local(certificates.clone().run(
            needs.subscribe(),
            cluster.subscribe(),
            roles.subscribe(),
            Rc::clone(&fleet),
            Rc::clone(&health),
        ));
        let reconciler = Reconciler {
            controller_name: settings.controller_name,
            cluster,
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
        tasks.spawn_local(tls_files.follow(tls, Rc::clone(&health)));

        if let Err(error) = notify::send(notify::READY) {
            tracing::warn!(%error, "can't notify the service manager");
        }
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            () = election.run(&roles, &health) => {}
            // No task ends by itself. Without it, the proxies would silently become outdated.
            _ = tasks.join_next() => return Err(CommandError::Task),
        }
        // Each write is atomic, and the next process repeats those that are missing.
        tasks.shutdown().await;
        tokio::join!(server.drain(), election.release());
        tracing::info!("stopped");
        Ok(())
    }

    async fn check(self) -> Result<(), CommandError> {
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
        let certificates = Certificates::new(&self.settings.certificates(), client.clone())?;
        let mut result = Ok(());
        for source in Cluster::sources(&self.manifests).chain([certificates.source()]) {
            if let Err(error) = source.list::<PartialObjectMeta>(&client).await {
                println!("error: {}", source.explain(&error));
                result = Err(CommandError::Check);
                if error.code().is_none() {
                    return result;
                }
            }
        }
        let Settings { namespace, controller_name, .. } = &self.settings;
        let election = Election::new(client.clone(), namespace, controller_name);
        if let Err(error) = election.check().await {
            println!("error: {}", election.explain(&error));
            result = Err(CommandError::Check);
        }
        let spec = Spec {
            gateway: Name::new("default", "check"),
            class: None,
            address: None,
            ports: [80].into(),
            labels: BTreeMap::new(),
            annotations: BTreeMap::new(),
        };
        for part in Part::ALL.into_iter().filter(|part| self.manifests.has(*part)) {
            let params = PatchParams::apply(FIELD_MANAGER).dry_run();
            let applied =
                provision::apply(&client, &self.manifests, part, &spec, None, params).await;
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

async fn uninstall(settings: &Settings) -> Result<(), CommandError> {
    let Settings { namespace, controller_name, .. } = settings;
    let client = api_server::client().await?;
    let steps = async {
        Election::new(client.clone(), namespace, controller_name).seize().await?;
        reset_gateways(&client, controller_name).await?;
        Ok(certificates::delete_requests(&settings.certificates(), &client).await?)
    };
    steps.await.map_err(CommandError::Uninstall)
}

/// Writes the generated objects and the statuses whenever this replica is the leader.
async fn write_while_leading(
    provisioner: Provisioner,
    fleet: Rc<Fleet>,
    snapshots: watch::Receiver<Option<Snapshot>>,
    roles: watch::Receiver<Role>,
) {
    let Provisioner { client, manifests, health, errors, .. } = &provisioner;
    let mut delay = Duration::ZERO;
    let job = async |role| {
        if role != Role::Leader {
            health.borrow_mut().status_errors.clear();
            health.borrow_mut().provision_errors.clear();
            delay = TAKEOVER_DELAY;
            return pending().await;
        }
        fleet.expect_reports(Instant::now());
        let writer = StatusWriter::new(
            client.clone(),
            Rc::clone(manifests),
            Rc::clone(&fleet),
            Rc::clone(health),
        );
        let statuses = async {
            sleep(delay).await;
            writer.run(snapshots.clone(), errors.subscribe()).await;
        };
        tokio::select! {
            () = provisioner.run(snapshots.clone()) => {}
            () = statuses => {}
        }
    };
    lease::for_each_role(roles, job).await;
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
