//! The state of the proxy's relation to its controller.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use super::{Collector, Page};
use crate::finding::{Finding, Kind};

/// Current problems with `[control]`. The proxy keeps serving despite each of them.
#[derive(Default)]
pub(crate) struct ControlProblems {
    /// Whether the last poll failed.
    pub(crate) poll: AtomicBool,
    /// Whether the last configuration was rejected.
    pub(crate) config: AtomicBool,
    /// Whether the documents in use could not be stored.
    pub(crate) state: AtomicBool,
}

impl ControlProblems {
    pub(crate) fn findings(&self) -> impl Iterator<Item = Finding> {
        let all = [
            (&self.poll, "the controller can't be polled"),
            (&self.config, "the controller's last configuration was rejected"),
            (&self.state, "the controller's documents can't be stored"),
        ];
        all.into_iter().filter(|(flag, _)| flag.load(Relaxed)).map(|(_, cause)| Finding {
            remedy: "see the logs of the proxy and the controller",
            ..Finding::warning(Kind::ConfigBehind, "[control]", cause)
        })
    }
}

impl Collector for ControlProblems {
    fn write(&self, page: &mut Page) {
        let mut problems = page.gauge(
            "hsm_proxy_control_problem",
            "Whether polling the controller, or applying or storing its documents, fails.",
        );
        for (problem, flag) in
            [("poll", &self.poll), ("config", &self.config), ("state", &self.state)]
        {
            problems.series(&[("problem", problem)], u8::from(flag.load(Relaxed)));
        }
    }
}
