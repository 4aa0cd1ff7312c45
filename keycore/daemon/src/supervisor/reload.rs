//! A rolling restart: replicas are restarted with a new configuration one after the other, so that
//! clients always find the others. If the first does not serve again, the others keep running as
//! they are.

use std::collections::VecDeque;
use std::path::Path;
use std::time::{Duration, Instant};

use super::program::Program;
use crate::config::{Config, Unseal};

/// Checks whether the replicas of `config` can be restarted as `program`, with what its file says
/// now. The error is the reason why not.
pub(super) fn check(program: &Program, config: &Config, path: &Path) -> Result<(), String> {
    let new = Config::load(path).map_err(|error| error.to_string())?;
    let takes_a_restart = [
        ("state-dir", new.state_dir != config.state_dir),
        ("socket-dir", new.socket_dir != config.socket_dir),
        ("replicas", new.replicas != config.replicas),
    ];
    if let Some((key, _)) = takes_a_restart.iter().find(|(_, changed)| *changed) {
        return Err(format!("a new `{key}` takes a restart of the service"));
    }
    if new.unseal == Unseal::Custodians {
        return Err(
            "each engine would start sealed; restart the service when the custodians are available"
                .to_owned(),
        );
    }
    // A process of its own runs the check, so that the supervisor never reads a secret.
    let check = program.command().arg("check").arg("--config").arg(path).output();
    let check = check.map_err(|error| format!("it can't be checked: {error}"))?;
    if check.status.success() {
        return Ok(());
    }
    if check.stderr.is_empty() {
        return Err(format!("its check failed ({})", check.status));
    }
    let said = String::from_utf8_lossy(&check.stderr);
    Err(said.trim().trim_start_matches("hsm-engine: ").to_owned())
}

/// The replicas that are still to be restarted.
#[derive(Debug, Default)]
pub(super) struct RollingRestart {
    waiting: VecDeque<u16>,
    current: Option<(u16, Stage)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// It was asked to end, and is killed at this time.
    Ending(Instant),
    /// It was started again, and has to serve before the next one's turn.
    Starting,
}

/// The next action of a rolling restart.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Ask it to end.
    End(u16),
    /// Kill it: it did not end in time.
    Kill(u16),
}

impl RollingRestart {
    /// From the request to end to SIGKILL; longer than a replica's own drain.
    const GRACE: Duration = Duration::from_secs(8);

    /// Restarts all `replicas`, even those that were just restarted.
    pub(super) fn begin(&mut self, replicas: u16) {
        self.waiting = (0..replicas).collect();
    }

    /// Restarts once more those of the `replicas` that have had their turn, and leaves the others
    /// as they are. The one that has `failed` is started anyway.
    pub(super) fn turn_back(&mut self, replicas: u16, failed: u16) {
        let had_turn = |index: &u16| *index != failed && !self.waiting.contains(index);
        self.waiting = (0..replicas).filter(had_turn).collect();
    }

    pub(super) fn is_over(&self) -> bool {
        self.waiting.is_empty() && self.current.is_none()
    }

    /// The action that is due at `now`. The next replica is ended only while `all_serve`.
    pub(super) fn next(&mut self, now: Instant, all_serve: bool) -> Option<Step> {
        match self.current {
            Some((index, Stage::Ending(kill_at))) if now >= kill_at => {
                self.current = Some((index, Stage::Starting));
                return Some(Step::Kill(index));
            }
            Some(_) => return None,
            None => {}
        }
        let index = if all_serve { self.waiting.pop_front()? } else { return None };
        self.current = Some((index, Stage::Ending(now + Self::GRACE)));
        Some(Step::End(index))
    }

    /// Replica `index` has ended. Returns whether it was asked to.
    pub(super) fn ended(&mut self, index: u16) -> bool {
        let asked = matches!(self.current, Some((current, Stage::Ending(_))) if current == index);
        if asked {
            self.current = Some((index, Stage::Starting));
        }
        asked
    }

    /// Replica `index` has begun to serve.
    pub(super) fn ready(&mut self, index: u16) {
        self.current.take_if(|current| *current == (index, Stage::Starting));
    }

    /// When to call [`RollingRestart::next`] again even if nothing happens.
    pub(super) fn kill_at(&self) -> Option<Instant> {
        match self.current {
            Some((_, Stage::Ending(kill_at))) => Some(kill_at),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_after_the_other_and_only_while_the_others_serve() {
        let (mut rolling_restart, now) = (RollingRestart::default(), Instant::now());
        assert_eq!(rolling_restart.next(now, true), None);
        rolling_restart.begin(2);
        assert_eq!(rolling_restart.next(now, false), None);
        assert_eq!(rolling_restart.next(now, true), Some(Step::End(0)));
        assert!(!rolling_restart.ended(1), "that one died by itself");
        assert!(rolling_restart.ended(0));
        assert_eq!(
            rolling_restart.next(now + RollingRestart::GRACE, true),
            None,
            "until its successor serves"
        );
        assert!(!rolling_restart.ended(0), "a successor that dies is a death like others");
        rolling_restart.ready(0);
        assert_eq!(rolling_restart.next(now, true), Some(Step::End(1)));
        assert_eq!(rolling_restart.kill_at(), Some(now + RollingRestart::GRACE));
        assert_eq!(rolling_restart.next(now + RollingRestart::GRACE, true), Some(Step::Kill(1)));
        rolling_restart.ready(1);
        assert_eq!(rolling_restart.next(now, true), None);
    }

    #[test]
    fn after_a_failure_only_those_that_were_changed_are_restarted() {
        let (mut rolling_restart, now) = (RollingRestart::default(), Instant::now());
        let restart = |rolling_restart: &mut RollingRestart, index| {
            assert_eq!(rolling_restart.next(now, true), Some(Step::End(index)));
            assert!(rolling_restart.ended(index));
        };
        rolling_restart.begin(3);
        restart(&mut rolling_restart, 0);
        rolling_restart.ready(0);
        restart(&mut rolling_restart, 1);
        rolling_restart.turn_back(3, 1);
        assert_eq!(rolling_restart.next(now, true), None, "until the failed one serves again");
        rolling_restart.ready(1);
        restart(&mut rolling_restart, 0);
        rolling_restart.ready(0);
        assert!(rolling_restart.is_over());
    }
}
