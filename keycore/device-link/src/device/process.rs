//! Starts, measures and reaps the child process.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::channel::{self, Receiver, Sender};
use crate::config::Config;
use crate::protocol::Settings;

/// The variables that the child inherits. The others, such as systemd's, are none of a library's
/// business, and would make `check` differ from the service.
const INHERITED_VARIABLES: [&str; 5] = ["PATH", "HOME", "LANG", "TZ", "TMPDIR"];

/// How long a killed process may take to exit. It may be stuck in a device driver.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Process {
    child: Child,
    pub(super) receiver: Receiver,
    pub(super) sender: Arc<Sender>,
}

impl Process {
    /// Starts a child, which is killed if the calling thread exits. Reads time out after `tick`.
    pub(super) fn spawn(
        config: &Config,
        last_good_login: Option<Vec<u8>>,
        tick: Duration,
    ) -> io::Result<Self> {
        let (socket, child_socket) = UnixStream::pair()?;
        socket.set_read_timeout(Some(tick))?;
        socket.set_write_timeout(Some(config.timeouts.call))?;
        let (receiver, sender) = channel::split(socket)?;
        sender.send(&Settings { last_good_login, ..config.child.clone() })?;
        let inherited = INHERITED_VARIABLES.map(|name| Some((name, std::env::var_os(name)?)));
        // Libraries don't survive a fork, hence exec. This path names the running version even
        // after an upgrade has replaced the file.
        let child = Command::new("/proc/self/exe")
            .arg0("hsm-device-link")
            .arg("child")
            .env_clear()
            .envs(inherited.into_iter().flatten())
            .envs(&config.env)
            .stdin(OwnedFd::from(child_socket))
            .stdout(io::stderr())
            .spawn()?;
        Ok(Self { child, receiver, sender: Arc::new(sender) })
    }

    pub(super) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns whether the process has sent something or has exited, without waiting.
    pub(super) fn is_readable(&self) -> bool {
        let mut socket = [PollFd::new(self.sender.socket(), PollFlags::IN)];
        poll(&mut socket, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
    }

    /// Returns the resident memory in bytes.
    pub(super) fn memory(&self) -> io::Result<u64> {
        let statistics = std::fs::read_to_string(format!("/proc/{}/statm", self.id()))?;
        let pages = statistics.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok());
        Ok(pages.ok_or(io::ErrorKind::InvalidData)? * rustix::param::page_size() as u64)
    }

    /// Waits for the process to exit, and kills it at `deadline`. Returns its status unless it had
    /// to be killed. `meanwhile` is called repeatedly.
    pub(super) fn reap(mut self, deadline: Instant, meanwhile: impl Fn()) -> Option<ExitStatus> {
        let status = self.wait_until(deadline, &meanwhile);
        if status.is_none() {
            let _ = self.child.kill();
            if self.wait_until(Instant::now() + KILL_TIMEOUT, &meanwhile).is_none() {
                let _stays_a_zombie = thread::Builder::new().spawn(move || self.child.wait());
            }
        }
        status
    }

    fn wait_until(&mut self, deadline: Instant, meanwhile: &impl Fn()) -> Option<ExitStatus> {
        loop {
            match self.child.try_wait() {
                Ok(None) if Instant::now() < deadline => thread::sleep(Duration::from_millis(2)),
                other => return other.ok().flatten(),
            }
            meanwhile();
        }
    }
}
