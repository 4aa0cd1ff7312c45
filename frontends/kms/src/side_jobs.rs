//! Failures of the work that requests don't wait for.

use std::cell::Cell;

use keycore_service::metrics::Page;

#[derive(Default)]
pub(crate) struct SideJobs {
    pub(crate) audit: Failures,
    pub(crate) maintenance: Failures,
    pub(crate) metrics: Failures,
}

impl SideJobs {
    pub(crate) fn write(&self, page: &mut Page) {
        let mut failures = page.counter(
            "hsm_kms_task_failures_total",
            "Failed background tasks; audit means that a request's own record is missing.",
        );
        for (task, count) in
            [("audit", &self.audit), ("maintenance", &self.maintenance), ("metrics", &self.metrics)]
        {
            failures.series(&[("task", task)], count.0.get());
        }
    }
}

#[derive(Default)]
pub(crate) struct Failures(Cell<u64>);

impl Failures {
    pub(crate) fn count(&self) {
        self.0.update(|count| count + 1);
    }
}
