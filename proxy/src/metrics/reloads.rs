//! Configuration reload metrics.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{Collector, Metrics, Page};
use crate::finding::{Finding, Kind};

/// Reload results and the number of live generations.
#[derive(Default)]
pub(crate) struct Reloads {
    succeeded: AtomicU64,
    failed: AtomicU64,
    /// Whether the last reload failed, or left out settings that need a restart.
    is_behind: AtomicU64,
    generations: AtomicU64,
    causes: Mutex<Causes>,
}

#[derive(Default)]
struct Causes {
    failed_reload: Option<ReloadFailure>,
    failed_upgrade: Option<String>,
}

/// A cause of a failed reload that the status page may show.
pub(crate) enum ReloadFailure {
    /// This configuration file is invalid or unreadable. Its error may quote a secret.
    Invalid(PathBuf),
    /// A start would accept the configuration. The text says what that would lose.
    Rejected(String),
}

/// Counts a generation as live until dropped.
pub(crate) struct GenerationGuard(Arc<Metrics>);

impl GenerationGuard {
    pub(crate) fn new(metrics: &Arc<Metrics>) -> Self {
        metrics.reloads.generations.fetch_add(1, Relaxed);
        Self(Arc::clone(metrics))
    }
}

impl Drop for GenerationGuard {
    fn drop(&mut self) {
        self.0.reloads.generations.fetch_sub(1, Relaxed);
    }
}

impl Reloads {
    pub(crate) fn succeeded(&self, needs_restart: bool) {
        self.succeeded.fetch_add(1, Relaxed);
        self.is_behind.store(needs_restart.into(), Relaxed);
        self.causes().failed_reload = None;
    }

    /// Counts a reload of the running configuration, which leaves `is_behind` unchanged.
    pub(crate) fn files_reloaded(&self) {
        self.succeeded.fetch_add(1, Relaxed);
    }

    pub(crate) fn failed(&self, cause: Option<ReloadFailure>) {
        self.causes().failed_reload = cause;
        self.failed.fetch_add(1, Relaxed);
        self.is_behind.store(1, Relaxed);
    }

    /// Returns how many reloads succeeded, and how many failed.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (self.succeeded.load(Relaxed), self.failed.load(Relaxed))
    }

    /// Whether the running configuration is older than the one on disk.
    pub(crate) fn is_behind(&self) -> bool {
        self.is_behind.load(Relaxed) != 0
    }

    /// Records a failed upgrade. Only a new process ends its finding.
    pub(crate) fn upgrade_failed(&self, reason: String) {
        self.causes().failed_upgrade = Some(reason);
    }

    pub(crate) fn findings(&self) -> Vec<Finding> {
        let causes = self.causes();
        let mut all = Vec::new();
        if self.is_behind() {
            let cause = match &causes.failed_reload {
                Some(ReloadFailure::Rejected(reason)) => reason.clone(),
                Some(ReloadFailure::Invalid(file)) => format!(
                    "{} is invalid or unreadable: all sites are served as before, but the next \
                     start will fail",
                    file.display()
                ),
                None => "the last reload failed, or some settings need a restart".to_owned(),
            };
            all.push(Finding::warning(Kind::ConfigBehind, "configuration", cause));
        }
        if let Some(reason) = &causes.failed_upgrade {
            let cause = format!("the previous program keeps serving: {reason}");
            all.push(Finding::warning(Kind::UpgradeFailed, "proxy", cause));
        }
        all
    }

    fn causes(&self) -> MutexGuard<'_, Causes> {
        self.causes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Collector for Reloads {
    fn write(&self, page: &mut Page) {
        let mut reloads =
            page.counter("hsm_proxy_reloads_total", "Reloads of the configuration by result.");
        reloads.series(&[("result", "ok")], self.succeeded.load(Relaxed));
        reloads.series(&[("result", "failed")], self.failed.load(Relaxed));
        page.gauge(
            "hsm_proxy_config_behind",
            "Whether the last reload failed, or left out settings that need a restart.",
        )
        .value(self.is_behind.load(Relaxed));
        page.gauge(
            "hsm_proxy_generations",
            "Configurations in memory: the current one, and those of unfinished handshakes.",
        )
        .value(self.generations.load(Relaxed));
    }
}
