//! Discovers the cluster's machines from the engines. One worker does this for all.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use keycore_client::{Endpoint, Members, Pool, PoolEngine, RemoteAccess};
use keycore_wire::ZoneName;
use tokio::task::spawn_blocking;
use tokio::time::{Duration, Instant, sleep};

mod file;

pub(super) use file::MembersFile;

/// How often the pool is polled for new machine lists.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The known machines of the cluster, and the credentials to reach them.
pub(super) struct Membership {
    access: RemoteAccess,
    zone: Option<ZoneName>,
    file: Option<Arc<MembersFile>>,
    known: Mutex<Members>,
    /// Held by the worker that runs discovery.
    discovery_lock: tokio::sync::Mutex<()>,
}

impl Membership {
    /// Starts with the machines listed in `file`.
    pub(super) fn new(
        access: RemoteAccess,
        zone: Option<ZoneName>,
        file: Option<MembersFile>,
    ) -> Self {
        let known = Mutex::new(file.as_ref().map(MembersFile::members).unwrap_or_default());
        Self {
            access,
            zone,
            file: file.map(Arc::new),
            known,
            discovery_lock: tokio::sync::Mutex::new(()),
        }
    }

    /// The `configured` engines and those of the other machines, the nearest first.
    pub(super) fn engines(&self, configured: &[Endpoint]) -> Vec<PoolEngine> {
        let engines = self.known().engines(configured, &self.access, self.zone.as_ref());
        engines.into_iter().map(|(endpoint, distance)| PoolEngine { endpoint, distance }).collect()
    }

    /// Runs discovery and keeps the file up to date. Never returns. It uses the calling worker's
    /// `pool`, because a separate connection would add a login to the audit log.
    pub(super) async fn run_discovery(self: Arc<Self>, pool: impl Fn() -> Option<Pool>) {
        let _guard = self.discovery_lock.lock().await;
        let mut saved = self.known().clone();
        let mut failed_at: Option<Instant> = None;
        loop {
            sleep(POLL_INTERVAL).await;
            let Some(members) = pool().and_then(|pool| self.poll_members(&pool)) else { continue };
            let Some(file) = self.file.as_ref().filter(|_| members != saved) else { continue };
            if failed_at.is_some_and(|time| time.elapsed() < Members::INTERVAL) {
                continue;
            }
            let writer = Arc::clone(file);
            let written = spawn_blocking(move || writer.write(&members).map(|()| members)).await;
            match written.unwrap_or_else(|error| Err(error.into())) {
                Ok(members) => (saved, failed_at) = (members, None),
                Err(error) => {
                    if failed_at.replace(Instant::now()).is_none() {
                        tracing::warn!(
                            file = %file.path().display(),
                            %error,
                            "can't write [hsm] members-file: the next start needs one of [hsm] \
                             engines. Name a file in a directory that the proxy may write to"
                        );
                    }
                }
            }
        }
    }

    /// Returns the machines if an engine has reported them since the last call.
    fn poll_members(&self, pool: &Pool) -> Option<Members> {
        let lists = pool.machine_lists();
        if lists.is_empty() {
            return None;
        }
        let numbers = |members: &Members| -> Vec<u16> {
            members.machines().iter().map(|machine| machine.number).collect()
        };
        let mut members = self.known().clone();
        let before = numbers(&members);
        // The nearest engines come first in the pool. Applying them last gives them precedence.
        for (from, list) in lists.iter().rev() {
            members.update(from, list);
        }
        let machines = numbers(&members);
        if machines != before {
            tracing::info!(?machines, ?before, "learned the machines of the cluster");
        }
        self.known().clone_from(&members);
        Some(members)
    }

    fn known(&self) -> MutexGuard<'_, Members> {
        // It is only ever replaced as a whole.
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
