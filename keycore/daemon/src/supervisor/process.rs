//! A replica as a child process of the supervisor.

use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use mio::unix::pipe::Receiver;
use mio::{Interest, Registry, Token};

use super::program::Program;
use crate::config::Snapshot;

/// A running replica.
///
/// Its standard input is a pipe whose write end only the supervisor holds. The replica exits when
/// the pipe closes, either deliberately or because the supervisor was killed. It writes to its
/// standard output once it is serving: `waiting` if it still needs a device, and `ready` when it
/// can replace another replica. Dropping this value kills the replica.
#[derive(Debug)]
pub(super) struct ReplicaProcess {
    child: Child,
    stdin: Option<ChildStdin>,
    ready_pipe: Option<Receiver>,
    started: Instant,
    ready: Option<Instant>,
    is_waiting: bool,
}

impl ReplicaProcess {
    /// Starts `program` as replica `index`.
    ///
    /// The replica gets its own process group, so that Ctrl-C at a terminal reaches only the
    /// supervisor. If `others_serving`, it verifies its audit log in the background.
    pub(super) fn start(
        program: &Program,
        config: &Snapshot,
        index: u16,
        others_serving: bool,
        registry: &Registry,
    ) -> io::Result<Self> {
        let mut command = program.command();
        config.pass_to(command.args(["replica", "--index", &index.to_string()]));
        crate::mounts::pass_to(&mut command);
        let mut child = command
            .args(others_serving.then_some("--give-way"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()?;
        let stdin = child.stdin.take();
        let stdout = child.stdout.take();
        // If one of the following steps fails, the child is dropped, and that kills it.
        let mut process = Self {
            child,
            stdin,
            ready_pipe: None,
            started: Instant::now(),
            ready: None,
            is_waiting: false,
        };
        if let Some(stdout) = stdout {
            let mut ready_pipe = Receiver::from(stdout);
            ready_pipe.set_nonblocking(true)?;
            registry.register(&mut ready_pipe, Token(usize::from(index)), Interest::READABLE)?;
            process.ready_pipe = Some(ready_pipe);
        }
        Ok(process)
    }

    pub(super) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the startup time if the replica has become ready since the last call.
    pub(super) fn take_startup_time(&mut self) -> Option<Duration> {
        let is_starting = self.ready.is_none();
        let ready_pipe = self.ready_pipe.as_mut().filter(|_| is_starting || self.is_waiting)?;
        let mut lines = [0; 64];
        let count = ready_pipe.read(&mut lines).ok().filter(|&count| count > 0)?;
        self.is_waiting = lines[..count].ends_with(b"waiting\n");
        is_starting.then(|| self.ready.insert(Instant::now()).duration_since(self.started))
    }

    /// Whether the replica still waits for a device to unseal it, or for a device's link.
    pub(super) fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    /// Returns how long the replica has been serving, or `None` if it is not ready yet.
    pub(super) fn uptime(&self) -> Option<Duration> {
        self.ready.map(|ready| ready.elapsed())
    }

    /// Returns the exit status, if the replica has exited.
    pub(super) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Asks the replica to stop, by closing its standard input.
    pub(super) fn stop(&mut self) {
        self.stdin = None;
    }
}

impl Drop for ReplicaProcess {
    fn drop(&mut self) {
        if self.exit_status().is_none() {
            let _already_exited = self.child.kill();
            let _reaped = self.child.wait();
        }
    }
}
