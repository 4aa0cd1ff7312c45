//! Replaces a replica that runs, but does not answer. It may hold the store's lock, and then the
//! others can't check a password or make a change.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use keycore_wire::ListDevices;
use rustix::fs::{Mode, OFlags};
use rustix::process::Signal;

use super::{State, Supervisor, reload};
use crate::directory::Lock;
use crate::probe;

const PING_INTERVAL: Duration = Duration::from_secs(1);

/// The number of consecutive polls that have found a replica silent.
///
/// Polls are counted instead of time, so whatever delays the supervisor too counts only once: a
/// paused machine, or one without free CPU time.
#[derive(Debug, Default)]
pub(super) struct Silence(u32);

impl Silence {
    const REPORT: u32 = 5;
    /// The check may take long, so the replica gets one more poll after it.
    const CHECK: u32 = Self::REPLACE - 1;
    const REPLACE: u32 = 30;

    pub(super) fn has_begun(&self) -> bool {
        self.0 > 0
    }
}

impl Supervisor {
    /// Pings the replicas if that is due, and handles those that have not answered.
    pub(super) fn watch_liveness(&mut self) {
        if self.kill_at.is_some() || Instant::now() < self.ping_at {
            return;
        }
        for index in 0..self.accepted.config.replicas {
            // Checking one replica blocks, and another may answer meanwhile.
            self.poll_ready();
            self.poll_liveness(index);
        }
        self.ping_at = Instant::now() + PING_INTERVAL;
    }

    fn poll_liveness(&mut self, replica: u16) {
        let State::Running(process) = &self.replicas[usize::from(replica)].state else { return };
        let pid = process.pid();
        let mut polls = process.silence.0.saturating_add(1);
        match polls {
            _ if !process.is_silent() => {
                if polls > Silence::REPORT {
                    tracing::info!(replica, pid, "over: {}", "engine does not answer");
                }
                polls = 0;
            }
            Silence::REPORT => tracing::warn!(replica, pid, "engine does not answer"),
            // A drill locks the pid file while it freezes a replica, until it ends or is killed.
            _ if Lock::is_held(&self.accepted.config.pid_path(replica)) => {
                polls = polls.min(Silence::REPORT);
            }
            Silence::CHECK => {
                if let Err(reason) = self.check_replacement() {
                    tracing::error!(
                        replica,
                        pid,
                        "a silent engine is sent SIGCONT instead of being replaced: {reason}"
                    );
                    process.signal(Signal::CONT);
                    polls = Silence::REPORT;
                }
            }
            Silence::REPLACE => {
                tracing::error!(replica, pid, "engine has not answered for 30 s; replacing it");
                process.signal(Signal::KILL);
            }
            _ => {}
        }
        if let State::Running(process) = &mut self.replicas[usize::from(replica)].state {
            process.silence = Silence(polls);
            process.ping();
        }
    }

    /// Checks that a new replica would serve without anybody's help. The error is why not.
    fn check_replacement(&self) -> Result<(), String> {
        let config = &self.accepted.config;
        reload::check(&self.program, config, &self.accepted)?;
        let has_devices = |index| {
            probe::ask(&config.socket_path(index), &ListDevices)
                .is_ok_and(|list| list.devices.iter().all(|device| device.problem.is_none()))
        };
        let mut others = self.replicas.iter().filter(|it| it.is_answering() && !it.is_waiting());
        if config.device_unseals && !others.any(|other| has_devices(other.index)) {
            return Err("no other engine confirms that the device could unseal it".to_owned());
        }
        // Only the wait matters: the check above reports an unusable directory.
        let _unsupported = wait_for_disk(&config.state_dir);
        Ok(())
    }
}

/// Blocks while the disk is stalled. No replica could start meanwhile.
fn wait_for_disk(directory: &Path) -> io::Result<()> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(directory, flags, Mode::WUSR)?);
    file.write_all(&[0])?;
    file.sync_data()
}
