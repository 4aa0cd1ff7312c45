//! The command line, and the start-up of the process.

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use clap::{Args, Parser};
use hsm_kms_records::AccessKey;
use keycore_service::manual::{Manual, WriteError};
use tokio::task::{LocalSet, spawn_local};

use crate::cluster::{EnginesError, Gateway};
use crate::config::{Address, Config, ConfigError};
use crate::error::Error;
use crate::server::{self, ListenError};
use crate::{expiring, maintenance};

/// Serves the APIs of AWS KMS, its external key stores (XKS) and Vault Transit, with keys in the
/// HSM engines
#[derive(Parser)]
#[command(name = "hsm-kms", version = keycore_version::version!())]
pub(crate) enum Command {
    /// Serve until SIGTERM or SIGINT
    Run(ConfigFile),
    /// Check the configuration: log in, encrypt and decrypt with a test key, read the access keys
    Check(ConfigFile),
    #[command(flatten)]
    Manual(Manual),
}

#[derive(Args)]
pub(crate) struct ConfigFile {
    /// The configuration file
    #[arg(long, value_name = "FILE", default_value = "/etc/hsm-kms/hsm-kms.toml")]
    config: PathBuf,
}

impl Command {
    pub(crate) fn run(self) -> Result<(), CommandError> {
        match self {
            Self::Run(file) => {
                let config = Config::load(&file.config)?;
                keycore_service::log::init(&config.log, config.log_format);
                keycore_service::log::start_writer();
                with_gateway(config, serve)
            }
            Self::Check(file) => {
                let config = Config::load(&file.config)?;
                for warning in expiring::warnings(&config.hsm) {
                    println!("warning: {warning}");
                }
                with_gateway(config, check)
            }
            Self::Manual(manual) => Ok(manual.try_run::<Self>()?),
        }
    }
}

/// The reason why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("[hsm]: {0}")]
    Engines(#[from] EnginesError),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(
        "{}\n         check `engines` and `user` in [hsm], and `hsm cluster info`. Without a \
         password, run this as the gateway's user (sudo -u hsm-kms): the uid, which is {} now, \
         must be the crypto user's --peer-uid",
        .0.log_message(),
        rustix::process::geteuid().as_raw()
    )]
    Check(#[from] Error),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("can't start: {0}")]
    System(#[from] io::Error),
}

impl CommandError {
    /// Returns the exit code, as defined in `sysexits.h`.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Self::Config(_) | Self::Engines(_) => 64,
            Self::Check(_) => 69,
            Self::Listen(_) | Self::System(_) => 71,
            Self::Write(_) => 73,
        }
    }
}

fn with_gateway(
    config: Config,
    job: impl AsyncFnOnce(Rc<Gateway>) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    keycore_service::lockdown::protect_memory()?;
    // The single blocking thread generates data key pairs.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .max_blocking_threads(1)
        .enable_all()
        .build()?;
    let tasks = LocalSet::new();
    let period = config.max_secret_age;
    let gateway = tasks.block_on(&runtime, async { Gateway::start(config) })?;
    let mut job = Box::pin(job(Rc::clone(&gateway)));
    loop {
        let one_period = async { tokio::time::timeout(period, &mut job).await };
        if let Ok(outcome) = tasks.block_on(&runtime, one_period) {
            return outcome;
        }
        gateway.clear_caches();
        // Wipe the stack here, outside the runtime, where no frame that handled a request is live.
        zeroize::zeroize_stack::<{ 1 << 20 }>();
    }
}

async fn serve(gateway: Rc<Gateway>) -> Result<(), CommandError> {
    let server = server::Server::bind(&gateway)?;
    spawn_local(maintenance::run(gateway));
    Ok(server.run().await?)
}

async fn check(gateway: Rc<Gateway>) -> Result<(), CommandError> {
    for address in &gateway.config.listen {
        check_listener(address).await?;
    }
    if let Some(address) = &gateway.config.metrics_listen
        && let Err(error) = check_listener(address).await
    {
        println!("warning: no metrics: {error}");
    }
    let cluster = gateway.with_timeout(Duration::from_secs(30));
    cluster.check_health().await?;
    let access_keys = cluster.group::<AccessKey>("").await?.len();
    println!("ok: the engines encrypt and decrypt for {}", gateway.config.hsm.user);
    match access_keys {
        0 => println!("no access keys yet: create one with `hsm kms access-key create`"),
        count => println!("access keys: {count}"),
    }
    Ok(())
}

async fn check_listener(address: &Address) -> Result<(), ListenError> {
    if let Address::Unix(socket) = address
        && let Some(directory) = socket.parent()
        && directory.parent() == Some(Path::new("/run"))
        && !directory.exists()
    {
        println!(
            "{} does not exist: create it, unless the systemd unit does (RuntimeDirectory=)",
            directory.display()
        );
        return Ok(());
    }
    server::check_address(address).await
}
