//! The machines of the cluster, which one worker learns from the engines for all.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use keycore_client::{Endpoint, Members, Pool, PoolEngine, RemoteAccess};
use keycore_wire::ZoneName;
use tokio::task::spawn_blocking;
use tokio::time::{Duration, Instant, sleep};

mod file;

pub(super) use file::MembersFile;

/// How often the pool is asked for what engines have told.
const LOOK_AGAIN: Duration = Duration::from_millis(250);

/// What the proxy knows of the cluster's machines, and how it reaches them.
pub(super) struct Membership {
    access: RemoteAccess,
    zone: Option<ZoneName>,
    file: Option<Arc<MembersFile>>,
    known: Mutex<Members>,
    /// Held by the worker that learns.
    turn: tokio::sync::Mutex<()>,
}

impl Membership {
    /// Begins with the machines in the file.
    pub(super) fn new(
        access: RemoteAccess,
        zone: Option<ZoneName>,
        file: Option<MembersFile>,
    ) -> Self {
        let known = Mutex::new(file.as_ref().map(MembersFile::members).unwrap_or_default());
        Self { access, zone, file: file.map(Arc::new), known, turn: tokio::sync::Mutex::new(()) }
    }

    /// The `configured` engines and those of the other machines, the nearest first.
    pub(super) fn engines(&self, configured: &[Endpoint]) -> Vec<PoolEngine> {
        let engines = self.known().engines(configured, &self.access, self.zone.as_ref());
        engines.into_iter().map(|(endpoint, distance)| PoolEngine { endpoint, distance }).collect()
    }

    /// Learns the machines and keeps the file up to date, for ever. It uses the calling worker's
    /// `pool`, because a connection of its own would be another login in the audit log.
    pub(super) async fn follow(self: Arc<Self>, pool: impl Fn() -> Option<Pool>) {
        let _turn = self.turn.lock().await;
        let mut saved = self.known().clone();
        let mut failed_at: Option<Instant> = None;
        loop {
            sleep(LOOK_AGAIN).await;
            let Some(members) = pool().and_then(|pool| self.learn(&pool)) else { continue };
            let Some(file) = self.file.as_ref().filter(|_| members != saved) else { continue };
            if failed_at.is_some_and(|at| at.elapsed() < Members::INTERVAL) {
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

    /// Returns the machines, if an engine has told them since the last call.
    fn learn(&self, pool: &Pool) -> Option<Members> {
        let lists = pool.machine_lists();
        if lists.is_empty() {
            return None;
        }
        let numbers = |members: &Members| -> Vec<u16> {
            members.machines().iter().map(|machine| machine.number).collect()
        };
        let mut members = self.known().clone();
        let before = numbers(&members);
        // The nearest engines are first in the pool, and have the last word.
        for (from, list) in lists.iter().rev() {
            members.learn(from, list);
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
