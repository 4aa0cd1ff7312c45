//! The command line, and the exit statuses.

use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::thread;

use clap::{Args, Parser, Subcommand};
use keycore_files::LoadError;
use keycore_service::manual::Manual;
use keycore_service::notify;
use keycore_wire::ClusterId;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::check::{self, CheckError, CheckOptions};
use crate::config::{Config, ConfigError};
use crate::device::Device;
use crate::failure::Failure;
use crate::pin::PinError;
use crate::unseal::{self, KeySource, UnsealError, Watcher};
use crate::uri::DeviceUri;
use crate::{child, engines};

/// `EX_USAGE` of sysexits.h.
const INVALID_CONFIG: u8 = 64;

/// `EX_SOFTWARE` of sysexits.h.
const FAILED: u8 = 70;

/// Connects the HSM engines of this machine to a device that holds keys: a PKCS#11 token, a TPM or
/// AWS KMS.
///
/// Exit status: 0 on success, 64 if the configuration is invalid, 70 if the device or a file can't
/// be used.
#[derive(Parser)]
#[command(name = "hsm-device-link", version)]
pub(crate) struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Serve the engines until SIGTERM or SIGINT. Starts even without device or engines.
    Run(ConfigFile),
    /// Sign with every scheme, verify the signatures, and measure latency and rate.
    ///
    /// Without --key, the check generates temporary keys and destroys them afterwards. With AWS KMS
    /// it then only checks the connection and the credentials.
    Check {
        #[command(flatten)]
        file: ConfigFile,
        #[command(flatten)]
        options: CheckOptions,
    },
    /// Create the URI's token in an unused slot, as a new TPM needs. An existing token is kept.
    ///
    /// The token gets the configured PIN. Its security officer's PIN is random and is not saved.
    InitToken(ConfigFile),
    /// Allow one more login with a PIN that has failed. Each wrong PIN brings the device closer to
    /// locking, so check the PIN first.
    RetryPin(ConfigFile),
    /// Encrypt the unseal secret or shares, and print the content of an unseal file.
    ///
    /// Standard input has one secret or share per line, in lowercase hexadecimal. `hsm device
    /// wrap-unseal` runs this command, and installs the result.
    WrapUnseal {
        #[command(flatten)]
        file: ConfigFile,
        /// The cluster's id, as `hsm cluster info` shows it.
        #[arg(long, value_name = "ID")]
        cluster: ClusterId,
        /// An AES key, an RSA key that may decrypt but not sign, or a symmetric KMS key. By
        /// default, the link finds or generates the strongest that the device offers.
        #[arg(long, value_name = "KEY")]
        key: Option<String>,
    },
    /// Decrypt the unseal file, and write the secret or shares to a pipe.
    ///
    /// This is the input for `hsm-engine reset-admin --unseal-file -`.
    UnwrapUnseal(ConfigFile),
    /// The process that loads the library. The other commands start it.
    #[command(hide = true)]
    Child,
    #[command(flatten)]
    Manual(Manual),
}

#[derive(Args)]
struct ConfigFile {
    /// Configuration file (TOML).
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

impl ConfigFile {
    fn load(&self) -> Result<Config, Error> {
        let config = Config::load(&self.config)?;
        keycore_service::lockdown::protect_memory()?;
        Ok(config)
    }
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Config(#[from] LoadError<ConfigError>),
    #[error("only PKCS#11 devices have tokens")]
    NoTokens,
    #[error("the output is secret: pipe it into hsm-engine reset-admin --unseal-file -")]
    Terminal,
    #[error(transparent)]
    Device(#[from] Failure),
    #[error(transparent)]
    Check(#[from] CheckError),
    #[error(transparent)]
    Pin(#[from] PinError),
    #[error(transparent)]
    Unseal(#[from] UnsealError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Runs the command to completion, and prints its error.
pub(crate) fn run(cli: &Cli) -> ExitCode {
    let result = match &cli.command {
        Command::Run(file) => serve(file),
        Command::Check { file, options } => run_check(file, options),
        Command::InitToken(file) => init_token(file),
        Command::RetryPin(file) => retry_pin(file),
        Command::WrapUnseal { file, cluster, key } => wrap_unseal(file, *cluster, key.as_deref()),
        Command::UnwrapUnseal(file) => unwrap_unseal(file),
        Command::Child => child::run().map_err(Error::from),
        Command::Manual(manual) => return manual.run::<Cli>(),
    };
    keycore_service::log::flush();
    let Err(error) = result else { return ExitCode::SUCCESS };
    keycore_service::log::print_error(format_args!("hsm-device-link: {error}"));
    let is_config = matches!(error, Error::Config(_) | Error::NoTokens);
    ExitCode::from(if is_config { INVALID_CONFIG } else { FAILED })
}

fn serve(file: &ConfigFile) -> Result<(), Error> {
    let config = file.load()?;
    keycore_service::log::init(&config.log, config.log_format);
    keycore_service::log::start_writer();
    let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP])?;
    let device = Device::start(&config);
    thread::spawn({
        let config = config.clone();
        let device = device.clone();
        move || engines::serve(&config, &device)
    });
    let watcher = Watcher::new(&config, KeySource::new(&config, device.clone()));
    thread::spawn(move || watcher.run());
    if let Err(error) = notify::send(notify::READY) {
        tracing::warn!("can't notify the service manager of startup: {error}");
    }
    for _ in signals.forever().take_while(|&signal| signal == SIGHUP) {
        tracing::info!("SIGHUP is ignored: restart the link to apply a new configuration");
    }
    device.stop();
    tracing::info!("stopped");
    Ok(())
}

fn run_check(file: &ConfigFile, options: &CheckOptions) -> Result<(), Error> {
    let config = file.load()?;
    if options.syntax_only {
        return Ok(writeln!(io::stdout(), "{}: ok", file.config.display())?);
    }
    Ok(check::run(config, options)?)
}

fn init_token(file: &ConfigFile) -> Result<(), Error> {
    let mut config = file.load()?;
    if !matches!(config.uri, DeviceUri::Pkcs11(_)) {
        return Err(Error::NoTokens);
    }
    config.child.creates_token = true;
    config.child.sessions = 1;
    // A TPM generates a key for the token.
    config.timeouts.start = config.timeouts.start.max(config.timeouts.generate);
    let device = Device::start(&config);
    let result = device.wait_until_ready();
    device.stop();
    result?;
    Ok(writeln!(io::stdout(), "{} is ready", device.info().description)?)
}

fn wrap_unseal(file: &ConfigFile, cluster: ClusterId, key: Option<&str>) -> Result<(), Error> {
    let mut config = file.load()?;
    // The running link may already have most of the device's sessions.
    config.child.sessions = 1;
    // Two runs at once would each generate the unseal key, and then neither could be found. The
    // lock comes first, because some libraries list keys only when they start.
    let is_token = matches!(config.uri, DeviceUri::Pkcs11(_));
    let _lock = is_token.then(|| config.child.pin_records.lock_wrapping());
    let device = Device::start(&config);
    let text = unseal::wrap(&KeySource::new(&config, device.clone()), cluster, key, io::stdin());
    device.stop();
    Ok(io::stdout().write_all(text?.as_bytes())?)
}

fn unwrap_unseal(file: &ConfigFile) -> Result<(), Error> {
    if io::stdout().is_terminal() {
        return Err(Error::Terminal);
    }
    let mut config = file.load()?;
    config.child.sessions = 1;
    let device = Device::start(&config);
    let lines = unseal::unwrap(&KeySource::new(&config, device.clone()), &config.unseal_file);
    device.stop();
    Ok(io::stdout().write_all(&lines?)?)
}

fn retry_pin(file: &ConfigFile) -> Result<(), Error> {
    let had_failed = file.load()?.child.pin_records.reset()?;
    let outcome =
        if had_failed { "The PIN will be tried once more." } else { "No PIN has failed." };
    Ok(writeln!(io::stdout(), "{outcome}")?)
}
