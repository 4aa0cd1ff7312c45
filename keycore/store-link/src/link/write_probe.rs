//! Measures whether the shared store would accept a commit. Polls and heartbeats don't show that,
//! because they touch neither the commits nor the records.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Link;
use crate::shared::{SharedStore, WriteFault};

/// Interval between two probes.
const INTERVAL: Duration = Duration::from_secs(2);

/// Interval while a change is unconfirmed, or commits are refused because of a lock.
const SHORT_INTERVAL: Duration = Duration::from_millis(250);

/// Probes must disagree with the reported state for this long before it changes.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(1500);

/// The debounced result of the probes.
#[derive(Debug, Default)]
pub(super) struct WriteProbe {
    reported: Option<WriteFault>,
    /// When the probes began to disagree with `reported`.
    disagrees_since: Option<Instant>,
    /// Whether the last probe found a lock.
    is_locked: bool,
}

impl WriteProbe {
    /// Returns why writes fail. In an outage only a lock is reported, which may be its cause.
    pub(super) fn error(&self, is_unreachable: bool) -> Option<String> {
        let fault = self.reported.as_ref().filter(|_| self.is_locked || !is_unreachable);
        fault.map(ToString::to_string)
    }

    /// Returns the lock for which a commit would wait in vain. Other faults don't stop a commit
    /// from being tried: a deletion may still succeed on a full disk.
    pub(super) fn lock(&self) -> Option<String> {
        self.reported.as_ref().filter(|_| self.is_locked).map(ToString::to_string)
    }

    fn record(&mut self, fault: Option<WriteFault>, is_unreachable: bool, now: Instant) {
        self.is_locked = matches!(fault, Some(WriteFault::Locked(_)));
        if is_unreachable && !self.is_locked {
            self.disagrees_since = None;
            return;
        }
        if fault.is_some() != self.reported.is_some() {
            if now - *self.disagrees_since.get_or_insert(now) < CONFIRMATION_DELAY {
                return;
            }
            match &fault {
                Some(fault) => tracing::error!("the shared store rejects changes: {fault}"),
                None => tracing::info!("the shared store accepts changes again"),
            }
        }
        self.reported = fault;
        self.disagrees_since = None;
    }

    fn interval(&self) -> Duration {
        if self.disagrees_since.is_some() || self.is_locked { SHORT_INTERVAL } else { INTERVAL }
    }
}

impl<S: SharedStore + 'static> Link<S> {
    /// Probes the shared store indefinitely.
    pub(super) async fn probe_loop(&self) {
        self.wait_for_first_poll().await;
        loop {
            let fault = self.store.probe_write().await.err();
            let is_unreachable = self.view.borrow().is_unreachable();
            self.write_probe.borrow_mut().record(fault, is_unreachable, Instant::now());
            self.view.send_if_modified(|view| self.update_condition(view));
            let interval = self.write_probe.borrow().interval();
            sleep(interval).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_results_change_the_reported_state() {
        let full = Some(WriteFault::Failed("full".to_owned()));
        let locked = Some(WriteFault::Locked("locked".to_owned()));
        let mut probe = WriteProbe::default();
        let mut now = Instant::now();
        // Every two seconds: the result, whether polls fail, the reported error, the lock.
        for (step, (fault, is_unreachable, error, lock)) in [
            (&full, false, None, None),
            (&None, false, None, None),
            (&full, false, None, None),
            (&full, false, Some("full"), None),
            (&None, false, Some("full"), None),
            (&full, true, None, None),
            (&None, false, Some("full"), None),
            (&locked, true, Some("locked"), Some("locked")),
            (&None, false, Some("locked"), None),
            (&None, false, None, None),
            (&full, true, None, None),
            (&full, true, None, None),
            (&None, false, None, None),
        ]
        .into_iter()
        .enumerate()
        {
            now += INTERVAL;
            probe.record(fault.clone(), is_unreachable, now);
            assert_eq!(probe.error(is_unreachable).as_deref(), error, "step {step}");
            assert_eq!(probe.lock().as_deref(), lock, "step {step}");
        }
    }
}
