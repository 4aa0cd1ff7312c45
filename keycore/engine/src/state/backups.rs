//! The engine's state for backups and restores.

use keycore_store::Archive;

use crate::denial::Denial;
use crate::options::backup_plan::BackupPlan;
use crate::restore::import::StoreArchive;
use crate::restore::unavailable;
use crate::restore::upload::Uploads;
use crate::state::Engine;
use crate::store::records::{BackupState, SINGLETON_ID};

/// The store handle, settings and uploads used by backups and restores.
#[derive(Default)]
pub(crate) struct Backups {
    pub(crate) archive: StoreArchive,
    pub(crate) plan: Option<BackupPlan>,
    pub(crate) uploads: Uploads,
}

impl Backups {
    pub(crate) fn plan(&self) -> Result<&BackupPlan, Denial> {
        let configure =
            "this engine's configuration names no backup directory and recipients: see [backup]";
        self.plan.as_ref().ok_or_else(|| unavailable(configure))
    }

    /// Aborts restores whose connection has ended.
    pub(crate) fn drop_orphans(&self) {
        self.uploads.drop_orphans(&self.archive);
    }
}

impl Engine {
    /// Enables backups and restores. `archive` is a handle of the engine's store that
    /// nothing else uses; without a plan the engine makes no backups, but restores them.
    pub fn enable_backups(&mut self, archive: Box<dyn Archive>, plan: Option<BackupPlan>) {
        self.backups.archive = StoreArchive::new(archive);
        self.backups.plan = plan;
    }

    /// Returns the state of the cluster's backups; `None` if the store can't be read or trusted.
    pub(crate) fn backup_state(&self) -> Option<BackupState> {
        if self.failed_self_test().is_some() || self.left_behind().is_some() {
            return None;
        }
        let found = self.transact(|txn| txn.load::<BackupState>(SINGLETON_ID)).ok()?;
        Some(found.map(|found| found.content).unwrap_or_default())
    }
}
