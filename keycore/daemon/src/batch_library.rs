//! Loads the optional library for batches of signatures.
//!
//! A damaged library crashes the process that loads it, so a child process tries it first.

use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, ExitStatus, Stdio};
use std::time::Duration;

use keycore_engine::{BatchSigner, BatchUnavailable};
use rustix::process::Signal;

/// The child needs milliseconds. A longer wait would delay the replica's start.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(3);

/// The child's exit status if no library is installed, which is no fault.
const NOT_INSTALLED: u8 = 2;

/// The reason why an engine signs without the library.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error(transparent)]
    Unavailable(#[from] BatchUnavailable),
    /// The child's message.
    #[error("{0}")]
    Refused(String),
    #[error("libcrypto_mb is damaged: its test ended with {0}; reinstall it")]
    Crashed(ExitStatus),
    #[error("libcrypto_mb could not be tested: {0}")]
    NotTested(#[from] io::Error),
}

impl LoadError {
    /// Whether a library is installed but faulty, as opposed to absent or of no use here.
    pub(crate) fn is_fault(&self) -> bool {
        match self {
            Self::Unavailable(reason) => {
                matches!(reason, BatchUnavailable::NotLoaded(_) | BatchUnavailable::WrongAnswer(_))
            }
            Self::Refused(_) | Self::Crashed(_) | Self::NotTested(_) => true,
        }
    }
}

/// Loads the library. Must be called before the replica is confined.
pub(crate) fn load() -> Result<BatchSigner, LoadError> {
    BatchSigner::check_support()?;
    try_in_child()?;
    Ok(BatchSigner::load()?)
}

/// Says which library signs in an engine that starts now, and why.
pub(crate) fn describe(loaded: &Result<BatchSigner, LoadError>) -> String {
    match loaded {
        Ok(signer) => {
            format!("{} passes its tests; engines started with it sign in batches", signer.name())
        }
        Err(reason) => format!("AWS-LC signs each handshake, without batches: {reason}"),
    }
}

/// The child's entry point.
pub(crate) fn run_trial() -> ExitCode {
    // A crash must leave no core dump.
    let _gaps = keycore_secmem::lockdown::lock_down_process();
    let _best_effort = rustix::process::set_parent_process_death_signal(Some(Signal::KILL));
    let Err(reason) = BatchSigner::load() else { return ExitCode::SUCCESS };
    print!("{reason}");
    match reason {
        BatchUnavailable::NotInstalled => ExitCode::from(NOT_INSTALLED),
        _ => ExitCode::FAILURE,
    }
}

fn try_in_child() -> Result<(), LoadError> {
    let (mut output, theirs) = UnixStream::pair()?;
    output.set_read_timeout(Some(TRIAL_TIMEOUT))?;
    let mut child = Command::new("/proc/self/exe")
        .arg0("hsm-engine")
        .arg("try-batch-library")
        .stdin(Stdio::null())
        .stdout(OwnedFd::from(theirs))
        .stderr(Stdio::null())
        .spawn()?;
    let mut message = String::new();
    if let Err(error) = output.read_to_string(&mut message) {
        child.kill()?;
        child.wait()?;
        let is_timeout = error.kind() == io::ErrorKind::WouldBlock;
        return Err(if is_timeout { io::ErrorKind::TimedOut.into() } else { error }.into());
    }
    let status = child.wait()?;
    match status.code() {
        Some(0) => Ok(()),
        Some(1) => Err(LoadError::Refused(message)),
        Some(code) if code == i32::from(NOT_INSTALLED) => {
            Err(BatchUnavailable::NotInstalled.into())
        }
        _ => Err(LoadError::Crashed(status)),
    }
}
