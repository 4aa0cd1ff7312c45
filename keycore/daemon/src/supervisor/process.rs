//! A replica as a child process of the supervisor.

use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdin, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use mio::unix::pipe::Receiver;
use mio::{Interest, Registry, Token};

use super::program::Program;

/// A running replica.
///
/// Its standard input is a pipe whose other end only this process holds. The replica ends when that
/// closes: because the supervisor closes it or is killed. It writes to its standard output once it
/// serves. Dropping this value kills the replica.
#[derive(Debug)]
pub(super) struct ReplicaProcess {
    child: Child,
    lifeline: Option<ChildStdin>,
    notices: Option<Receiver>,
    started: Instant,
    ready: Option<Instant>,
}

impl ReplicaProcess {
    /// Starts `program` as replica `index`.
    ///
    /// The replica gets a process group of its own, so that Ctrl-C at a terminal reaches the
    /// supervisor only. If `others_serve`, it starts at a lower priority than theirs.
    pub(super) fn start(
        program: &Program,
        config: &Path,
        index: u16,
        others_serve: bool,
        registry: &Registry,
    ) -> io::Result<Self> {
        let mut child = program
            .command()
            .args(["replica", "--index", &index.to_string(), "--config"])
            .arg(config)
            .args(others_serve.then_some("--give-way"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()?;
        let (lifeline, stdout) = (child.stdin.take(), child.stdout.take());
        // If one of the following steps fails, the child is dropped, and that kills it.
        let mut process =
            Self { child, lifeline, notices: None, started: Instant::now(), ready: None };
        if let Some(stdout) = stdout {
            let mut notices = Receiver::from(stdout);
            notices.set_nonblocking(true)?;
            registry.register(&mut notices, Token(usize::from(index)), Interest::READABLE)?;
            process.notices = Some(notices);
        }
        Ok(process)
    }

    pub(super) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// How long the start took, if the replica has begun to serve since the last call.
    pub(super) fn became_ready(&mut self) -> Option<Duration> {
        let notices = self.notices.as_mut().filter(|_| self.ready.is_none())?;
        let said = notices.read(&mut [0; 64]).is_ok_and(|count| count > 0);
        said.then(|| self.ready.insert(Instant::now()).duration_since(self.started))
    }

    /// How long it has served; `None` if it hasn't begun to.
    pub(super) fn served(&self) -> Option<Duration> {
        self.ready.map(|ready| ready.elapsed())
    }

    /// Its exit status, if it has ended.
    pub(super) fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Asks the replica to end.
    pub(super) fn end(&mut self) {
        self.lifeline = None;
    }
}

impl Drop for ReplicaProcess {
    fn drop(&mut self) {
        if self.ended().is_none() {
            let _ended_just_now = self.child.kill();
            let _reaped = self.child.wait();
        }
    }
}
