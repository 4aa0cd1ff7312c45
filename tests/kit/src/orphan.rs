//! A process that was started by a program under test.

use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::wait;

/// A process that is not a child of this one. Dropping this kills it.
#[derive(Debug)]
pub struct Orphan(pub i32);

impl Orphan {
    /// Sends the process a signal.
    ///
    /// # Panics
    ///
    /// If it is gone.
    pub fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).expect("the process is running");
    }

    /// Waits until the process has exited.
    pub fn await_exit(&self) {
        wait::until("the process exits", Duration::from_secs(30), || {
            (!wait::is_running(self.0)).then_some(())
        });
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(self.0).expect("a process id")
    }
}

impl Drop for Orphan {
    fn drop(&mut self) {
        let _ = kill_process(self.pid(), Signal::KILL);
    }
}
