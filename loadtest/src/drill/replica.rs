//! The engine process of a drill. It is found by its pid file or its socket, and signals can't hit
//! another process.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::net::UnixStream;

/// The program that must run under the process id. Otherwise nothing is signalled.
const PROGRAM: &str = "hsm-engine";

/// How often to check whether a replica is back. The reported time is as exact as this.
const POLL: Duration = Duration::from_millis(2);

/// One of several engines.
#[derive(Clone, Debug)]
pub struct Replica {
    number: u16,
    known_by: KnownBy,
    socket: PathBuf,
}

/// The source of its process id.
#[derive(Clone, Debug)]
enum KnownBy {
    PidFile(PathBuf),
    /// The kernel, which knows the process that listens at the socket (`SO_PEERCRED`, `unix(7)`).
    Listening,
}

/// A running engine process. Its process id can't be given to another process while this exists.
#[derive(Debug)]
pub struct EngineProcess {
    pid: Pid,
    handle: OwnedFd,
}

/// An engine that is stopped. Dropping this continues it.
#[derive(Debug)]
pub(crate) struct Frozen(EngineProcess);

impl Replica {
    /// Engine `number` of the state directory of an `hsm-proxy dev`.
    pub fn new(state_dir: &Path, number: u16) -> Self {
        let run = state_dir.join("run");
        Self {
            number,
            known_by: KnownBy::PidFile(run.join(format!("engine-{number}.pid"))),
            socket: run.join(format!("engine-{number}.sock")),
        }
    }

    /// The engine that listens at this socket.
    pub fn listening_at(socket: &Path, number: u16) -> Self {
        Self { number, known_by: KnownBy::Listening, socket: socket.to_owned() }
    }

    /// Finds its process and checks that it runs an engine.
    ///
    /// # Errors
    ///
    /// If the pid file is missing or damaged, or nobody listens at the socket; if no process has
    /// this id, or if it runs another program.
    pub fn process(&self) -> Result<EngineProcess, ReplicaError> {
        let pid = match &self.known_by {
            KnownBy::PidFile(path) => pid_in(path)?,
            KnownBy::Listening => self.listener()?,
        };
        // The handle is opened before the check. So the signal reaches the process that was
        // checked, or none.
        let gone = || ReplicaError::Gone { pid: pid.as_raw_pid(), number: self.number };
        let handle = pidfd_open(pid, PidfdFlags::empty()).map_err(|_| gone())?;
        let name = program(pid).ok_or_else(gone)?;
        if name == PROGRAM {
            return Ok(EngineProcess { pid, handle });
        }
        Err(match &self.known_by {
            KnownBy::PidFile(path) => {
                ReplicaError::NotAnEngine { pid: pid.as_raw_pid(), name, path: path.clone() }
            }
            KnownBy::Listening => ReplicaError::OtherListens {
                pid: pid.as_raw_pid(),
                name,
                socket: self.socket.clone(),
            },
        })
    }

    /// The process that listens at the socket. This also finds a stopped process, because the
    /// kernel accepts the connection.
    fn listener(&self) -> Result<Pid, ReplicaError> {
        let nobody = |source| ReplicaError::Socket { socket: self.socket.clone(), source };
        let connection = std::os::unix::net::UnixStream::connect(&self.socket).map_err(nobody)?;
        let credentials =
            getsockopt(&connection, PeerCredentials).map_err(|error| nobody(error.into()))?;
        // The id is 0 if the process is not visible in this one's pid namespace.
        Pid::from_raw(credentials.pid())
            .ok_or_else(|| ReplicaError::Elsewhere { socket: self.socket.clone() })
    }

    /// Waits until another process than `before` accepts connections at the socket, and returns its
    /// process id. `None` if that takes until `deadline`.
    pub(crate) async fn back(&self, before: i32, deadline: Instant) -> Option<i32> {
        loop {
            if let Ok(process) = self.process()
                && process.pid() != before
                && UnixStream::connect(&self.socket).await.is_ok()
            {
                return Some(process.pid());
            }
            if Instant::now() >= deadline {
                return None;
            }
            tokio::time::sleep(POLL).await;
        }
    }
}

fn pid_in(path: &Path) -> Result<Pid, ReplicaError> {
    let text = keycore_files::read_to_string(path, keycore_files::MAX_STATE_FILE)
        .map_err(|source| ReplicaError::PidFile { path: path.to_owned(), source })?;
    let pid = text.trim().parse().ok().filter(|pid| *pid > 1).and_then(Pid::from_raw);
    pid.ok_or_else(|| ReplicaError::NoPid { path: path.to_owned() })
}

impl EngineProcess {
    /// Its process id.
    pub fn pid(&self) -> i32 {
        self.pid.as_raw_pid()
    }

    pub(crate) fn kill(&self) -> Result<(), ReplicaError> {
        self.signal(Signal::KILL)
    }

    pub(crate) fn freeze(self) -> Result<Frozen, ReplicaError> {
        self.signal(Signal::STOP)?;
        Ok(Frozen(self))
    }

    fn signal(&self, signal: Signal) -> Result<(), ReplicaError> {
        pidfd_send_signal(&self.handle, signal)
            .map_err(|source| ReplicaError::Signal { pid: self.pid(), source: source.into() })
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        // If the engine has died meanwhile, there is nothing to continue.
        let _gone = self.0.signal(Signal::CONT);
    }
}

/// The name of the program that a live process runs.
///
/// An engine isn't dumpable, so only root can read its `exe` link. Everybody can read its `comm`.
fn program(pid: Pid) -> Option<String> {
    let proc = PathBuf::from(format!("/proc/{}", pid.as_raw_pid()));
    let stat = std::fs::read_to_string(proc.join("stat")).ok()?;
    let state = stat.rsplit(')').next()?.trim_start().chars().next()?;
    if matches!(state, 'Z' | 'X') {
        return None;
    }
    if let Ok(exe) = std::fs::read_link(proc.join("exe")) {
        let name = exe.file_name()?.to_string_lossy().into_owned();
        // The suffix appears if the program was built again while it runs.
        return Some(name.strip_suffix(" (deleted)").map_or(name.clone(), str::to_owned));
    }
    let comm = std::fs::read_to_string(proc.join("comm")).ok()?;
    Some(program_in_comm(comm.trim_end()).to_owned())
}

/// A replica adds its number to its `comm`, as in `hsm-engine-0`.
fn program_in_comm(comm: &str) -> &str {
    match comm.rsplit_once('-') {
        Some((PROGRAM, number)) if number.parse::<u16>().is_ok() => PROGRAM,
        _ => comm,
    }
}

/// Why a replica can't be disturbed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplicaError {
    /// The pid file can't be read.
    #[error("{}: {source}; is `hsm-proxy dev` running with this state directory?", path.display())]
    PidFile {
        /// The file.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The pid file does not contain a process id.
    #[error("{}: it holds no process id", path.display())]
    NoPid {
        /// The file.
        path: PathBuf,
    },
    /// The process in the pid file does not run any more.
    #[error("engine {number} doesn't run: there is no process {pid}")]
    Gone {
        /// The process.
        pid: i32,
        /// The replica.
        number: u16,
    },
    /// The pid file is out of date: its process runs another program.
    #[error("process {pid} is {name}, not hsm-engine: {} is out of date; nothing was \
             signalled", path.display())]
    NotAnEngine {
        /// The process.
        pid: i32,
        /// The program that it runs.
        name: String,
        /// The file.
        path: PathBuf,
    },
    /// Nobody listens at the engine's socket, or this process may not connect to it.
    #[error("{}: {source}; is the engine running, and may this user connect to \
             it?", socket.display())]
    Socket {
        /// The socket.
        socket: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The process that listens is in another container, so it has no id here.
    #[error(
        "the engine that listens at {} runs in another container, where this process can't signal \
         it; run the drill on the host, \
         or use `docker kill` or `docker pause`",
        socket.display()
    )]
    Elsewhere {
        /// The socket.
        socket: PathBuf,
    },
    /// Another program listens at the socket.
    #[error("process {pid}, which listens at {}, is {name}, not hsm-engine; nothing was \
             signalled", socket.display())]
    OtherListens {
        /// The process.
        pid: i32,
        /// The program that it runs.
        name: String,
        /// The socket.
        socket: PathBuf,
    },
    /// The signal was refused.
    #[error("process {pid} can't be signalled: {source}")]
    Signal {
        /// The process.
        pid: i32,
        /// The error.
        source: io::Error,
    },
}

#[cfg(test)]
mod tests;
