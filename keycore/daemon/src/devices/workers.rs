//! The threads that block on devices. For signatures, a device gets them on demand, at most one for
//! each session. One more thread generates, adopts and destroys its keys.

use std::io;
use std::num::NonZeroUsize;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use keycore_engine::DeviceRoute;
use keycore_wire::{Refusal, RefusalCode};

use super::device::Device;
use super::queue::Entry;
use super::{DeviceSet, NOT_CONFIGURED, lock};
use crate::client_group::ClientGroup;
use crate::connection_id::ConnectionId;
use crate::timed_job::{JobOutcome, TimedJob};
use crate::worker_pool::{Completed, Panicked, Task, WorkerPool};

/// How often the queues are searched for jobs that have waited too long.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);

/// The capacity of a device's queue for management jobs. One user may fill half of it.
const MAX_MANAGEMENT_JOBS: NonZeroUsize = NonZeroUsize::MIN.saturating_add(255);

/// The event loop's handle for jobs that need a device. The threads run until the process exits.
pub(crate) struct DeviceWorkers {
    shared: Arc<Shared>,
    /// One pool for each device, in the order of the devices.
    management: Vec<WorkerPool<TimedJob, JobOutcome>>,
}

struct Shared {
    devices: Arc<DeviceSet>,
    run: Box<dyn Fn(TimedJob) -> JobOutcome + Send + Sync>,
    notify: Box<dyn Fn() + Send + Sync>,
    results: Mutex<Vec<Completed<JobOutcome>>>,
}

impl DeviceWorkers {
    /// Prepares to `run` jobs. A thread calls `notify` when there are new results.
    pub(crate) fn start(
        devices: Arc<DeviceSet>,
        run: impl Fn(TimedJob) -> JobOutcome + Clone + Send + Sync + 'static,
        notify: impl Fn() + Clone + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let start_pool = |_| {
            WorkerPool::start(NonZeroUsize::MIN, MAX_MANAGEMENT_JOBS, run.clone(), notify.clone())
        };
        let management = devices.devices.iter().map(start_pool).collect::<io::Result<_>>()?;
        let shared = Arc::new(Shared {
            devices,
            run: Box::new(run),
            notify: Box::new(notify),
            results: Mutex::default(),
        });
        if !shared.devices.devices.is_empty() {
            let shared = Arc::clone(&shared);
            let thread = std::thread::Builder::new().name("device-expiry".into());
            thread.spawn(move || shared.expire_jobs())?;
        }
        Ok(Self { shared, management })
    }

    /// Queues a job for its device.
    ///
    /// # Errors
    ///
    /// The refusal for the client, if the device is absent or down, or would not sign in time.
    pub(crate) fn submit(
        &self,
        connection: ConnectionId,
        group: ClientGroup,
        request: u32,
        job: TimedJob,
        now: Duration,
    ) -> Result<(), Refusal> {
        let Some(DeviceRoute { device: name, key, .. }) = job.job.device() else {
            return Err(Refusal::new(RefusalCode::Internal, "a job has no device"));
        };
        let mut devices = self.shared.devices.devices.iter().zip(&self.management);
        let Some((device, management)) = devices.find(|(device, _)| device.name == *name) else {
            return Err(Refusal::device_unavailable(name, NOT_CONFIGURED));
        };
        let Some(key) = *key else {
            let task = Task { connection, group, request, heavy: true, is_short: false, job };
            return management.submit(task).map_err(|_| {
                Refusal::device_unavailable(&device.name, "it is busy: too many keys are requested")
            });
        };
        let mut state = device.state();
        let is_busy = || !state.queue.admits(group, key, now);
        let busy = "it is busy: more signatures are waiting than it can make within max-wait";
        if let Some(reason) = state.problem().or_else(|| is_busy().then_some(busy)) {
            let refusal = Refusal::device_unavailable(name, reason);
            state.refused += 1;
            return Err(refusal);
        }
        state.queue.push(group, key, Entry { connection, request, queued_at: now, job });
        let needs_thread = state.threads < state.queue.demand();
        state.threads += usize::from(needs_thread);
        drop(state);
        if needs_thread {
            self.add_thread(device);
        } else {
            device.work.notify_one();
        }
        Ok(())
    }

    /// Starts a thread. If that fails, the job waits for another thread, or expires.
    fn add_thread(&self, device: &Arc<Device>) {
        let shared = Arc::clone(&self.shared);
        let served = Arc::clone(device);
        let thread = std::thread::Builder::new().name("device-worker".into());
        if let Err(error) = thread.spawn(move || shared.work(&served)) {
            device.state().threads -= 1;
            tracing::debug!(device = %device.name, "can't start a thread: {error}");
        }
    }

    /// Drops the waiting jobs of `connection`.
    pub(crate) fn cancel(&self, connection: ConnectionId) {
        for (device, management) in self.shared.devices.devices.iter().zip(&self.management) {
            management.cancel(connection);
            let cancelled = device.state().queue.remove(|entry, _| entry.connection == connection);
            // Dropping jobs wipes them, which takes time, so do it outside the lock.
            drop(cancelled);
        }
    }

    /// Appends the results that are ready.
    pub(crate) fn collect_into(&self, results: &mut Vec<Completed<JobOutcome>>) {
        if !self.management.is_empty() {
            results.append(&mut lock(&self.shared.results));
            results.extend(self.management.iter().flat_map(WorkerPool::collect));
        }
    }
}

impl Shared {
    fn work(&self, device: &Device) {
        let clock = self.devices.clock;
        let mut state = device.state();
        loop {
            let Some(Entry { connection, request, job, .. }) = state.queue.pop(clock.mono()) else {
                state = device.work.wait(state).unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            drop(state);
            let result = catch_unwind(AssertUnwindSafe(|| (self.run)(job)))
                .map_err(|_logged_by_the_hook| Panicked);
            let has_signed =
                matches!(&result, Ok(JobOutcome::Finished(result)) if result.finished.is_ok());
            // The session is freed first, or the client's next request could be refused for it.
            device.state().queue.on_finished(has_signed, clock.mono());
            self.complete(Completed { connection, request, result });
            state = device.state();
        }
    }

    /// Refuses jobs that have waited too long, so that their clients can try another machine.
    fn expire_jobs(&self) {
        loop {
            std::thread::sleep(EXPIRY_INTERVAL);
            for device in &self.devices.devices {
                let mut state = device.state();
                let expired = state.queue.expire(self.devices.clock.mono());
                state.refused += expired.len() as u64;
                drop(state);
                for Entry { connection, request, .. } in expired {
                    let reason = "it is busy: the request would wait longer than max-wait";
                    let refusal = Refusal::device_unavailable(&device.name, reason);
                    let result = Ok(JobOutcome::Expired(refusal));
                    self.complete(Completed { connection, request, result });
                }
            }
        }
    }

    fn complete(&self, completed: Completed<JobOutcome>) {
        let mut results = lock(&self.results);
        results.push(completed);
        let is_first = results.len() == 1;
        drop(results);
        if is_first {
            (self.notify)();
        }
    }
}
