use std::process::Child;
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::process::{Pid, Signal, kill_process};

/// The process that is to take over, if there is one. It can be called off.
#[derive(Default)]
pub(crate) struct Attempt(Mutex<State>);

#[derive(Default)]
enum State {
    #[default]
    None,
    /// The process was not waited for yet, so its id belongs to no other process.
    Started(Pid),
    CalledOff,
}

impl Attempt {
    /// Ends the process, if there is one, by SIGTERM. If it has taken over by now, it drains. No
    /// other process is started any more.
    pub(crate) fn call_off(&self) {
        if let State::Started(pid) = std::mem::replace(&mut *self.state(), State::CalledOff) {
            tracing::info!(pid = pid.as_raw_nonzero(), "terminating the new process as well");
            // It may have ended by itself.
            let _ = kill_process(pid, Signal::TERM);
        }
    }

    /// Remembers the process that was started. Returns false if it was called off.
    pub(super) fn started(&self, child: &Child) -> bool {
        let mut state = self.state();
        let goes_on = !matches!(*state, State::CalledOff);
        if goes_on {
            *state = State::Started(Pid::from_child(child));
        }
        goes_on
    }

    /// Forgets the process. To be called before it is waited for, since its id may then go to
    /// another process.
    pub(super) fn failed(&self) {
        let mut state = self.state();
        if matches!(*state, State::Started(_)) {
            *state = State::None;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
