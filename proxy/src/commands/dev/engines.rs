//! Runs the engine supervisor as a child process that exits with its parent.

use std::fs::File;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, getpid, kill_process, waitid};

use super::error::DevError;
use super::state::StateDir;

/// How long the engines may take to start, and to stop.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(20);

/// A running supervisor and its replicas. They exit when this value is dropped or the process
/// exits.
pub(super) struct Engines {
    supervisor: Child,
    /// The supervisor exits when this pipe is closed, which also happens if this process is killed.
    stdin: Option<ChildStdin>,
    sockets: Vec<PathBuf>,
    log: PathBuf,
}

impl Engines {
    /// Starts the engines and waits until each accepts connections.
    pub(super) fn start(state: &StateDir, replicas: u16) -> Result<Self, DevError> {
        state.secret(&state.unseal_file())?;
        let config = state.root().join("engine.toml");
        state.write(&config, configuration(state, replicas).as_bytes(), 0o600)?;
        let log = state.root().join("engine.log");
        let output = File::options()
            .create(true)
            .append(true)
            .open(&log)
            .map_err(|source| DevError::io(&log, source))?;

        let program =
            find_program("hsm-engine").map_err(|exe_dir| DevError::NoEngineProgram { exe_dir })?;
        let mut supervisor = Command::new(&program)
            .args(["run", "--exit-with-stdin", "--config"])
            .arg(&config)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(output)
            // Leave the foreground process group, so that Ctrl-C doesn't reach the engines and this
            // process controls when they stop.
            .process_group(0)
            .spawn()
            .map_err(|source| DevError::io(&program, source))?;
        let stdin = supervisor.stdin.take();
        let sockets = state.sockets(replicas);
        let mut engines = Self { supervisor, stdin, sockets, log: log.clone() };
        engines.wait_until_up(&log)?;
        Ok(engines)
    }

    /// Returns the engines' sockets, by number.
    pub(super) fn sockets(&self) -> &[PathBuf] {
        &self.sockets
    }

    /// Drains this process when the supervisor exits. Its signal handlers must be installed.
    pub(super) fn drain_on_exit(&self) {
        let pid = Pid::from_child(&self.supervisor);
        let watcher = std::thread::Builder::new().name("engines".to_owned()).spawn(move || {
            let exited = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            if rustix::io::retry_on_intr(|| waitid(WaitId::Pid(pid), exited)).is_ok() {
                let _own_process = kill_process(getpid(), Signal::TERM);
            }
        });
        if let Err(error) = watcher {
            tracing::warn!(%error, "can't watch the engines' supervisor");
        }
    }

    /// Stops the engines and waits for them to exit. Fails if their supervisor has died before.
    pub(super) fn stop(mut self) -> Result<(), DevError> {
        match self.supervisor.try_wait() {
            Ok(Some(status)) if !status.success() => Err(DevError::EnginesNotUp {
                reason: format!("hsm-engine exited with {status}"),
                log: self.log.clone(),
            }),
            _ => Ok(()),
        }
    }

    fn wait_until_up(&mut self, log: &Path) -> Result<(), DevError> {
        let not_up = |reason| DevError::EnginesNotUp { reason, log: log.to_owned() };
        let deadline = Instant::now() + ENGINE_TIMEOUT;
        for socket in self.sockets.clone() {
            while UnixStream::connect(&socket).is_err() {
                if let Ok(Some(status)) = self.supervisor.try_wait() {
                    return Err(not_up(format!("hsm-engine exited with {status}")));
                }
                if Instant::now() > deadline {
                    return Err(not_up(format!(
                        "{} does not accept connections",
                        socket.display()
                    )));
                }
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        Ok(())
    }

    fn shut_down(&mut self) {
        drop(self.stdin.take());
        let deadline = Instant::now() + ENGINE_TIMEOUT;
        while matches!(self.supervisor.try_wait(), Ok(None)) {
            if Instant::now() > deadline {
                tracing::warn!(
                    pid = self.supervisor.id(),
                    "the engines did not stop; killing their supervisor"
                );
                let _gone = kill_process(Pid::from_child(&self.supervisor), Signal::KILL);
                let _reaped = self.supervisor.wait();
                return;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for Engines {
    fn drop(&mut self) {
        self.shut_down();
    }
}

/// Looks for a program next to the current executable, then on `PATH`. On failure, returns the
/// executable's directory.
pub(super) fn find_program(name: &str) -> Result<PathBuf, PathBuf> {
    let current_exe = std::env::current_exe().unwrap_or_default();
    let exe_dir = current_exe.parent().unwrap_or(Path::new("")).to_owned();
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::iter::once(exe_dir.clone())
        .chain(std::env::split_paths(&path))
        .map(|directory| directory.join(name))
        .find(|candidate| candidate.is_file())
        .ok_or(exe_dir)
}

fn configuration(state: &StateDir, replicas: u16) -> String {
    let quote = |path: PathBuf| toml::Value::from(path.to_string_lossy().into_owned()).to_string();
    format!(
        "# Written by hsm-proxy dev at every start.\n\
         state-dir = {}\n\
         socket-dir = {}\n\
         unseal-file = {}\n\
         replicas = {replicas}\n\
         \n\
         [audit-retention]\n\
         mib = 256\n",
        quote(state.engine_dir()),
        quote(state.run_dir()),
        quote(state.unseal_file()),
    )
}
