//! A process that a program of the test has started.

use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::wait;

/// A process that is not this one's child. Dropping this ends it.
#[derive(Debug)]
pub struct Orphan(pub i32);

impl Orphan {
    /// Sends it a signal.
    ///
    /// # Panics
    ///
    /// If it is gone.
    pub fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).expect("a process that runs");
    }

    /// Waits until it has ended.
    pub fn await_exit(&self) {
        wait::until("the process ends", Duration::from_secs(30), || {
            (!wait::is_running(self.0)).then_some(())
        });
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(self.0).expect("a process id")
    }
}

impl Drop for Orphan {
    fn drop(&mut self) {
        let _gone = kill_process(self.pid(), Signal::KILL);
    }
}
