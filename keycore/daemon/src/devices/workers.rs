//! The threads of the devices. Each device has one that sends its requests for signatures, and one
//! that generates, adopts and destroys its keys.

use std::io;
use std::num::NonZeroUsize;
use std::sync::{Arc, PoisonError};
use std::thread;
use std::time::Duration;

use keycore_engine::{DeviceRoute, DeviceSignRequest};
use keycore_link::device::{Failure, FromEngine};
use keycore_wire::{Refusal, RefusalCode};

use super::device::{Device, State};
use super::queue::Entry;
use super::signatures::Answered;
use super::{DeviceSet, NOT_CONFIGURED};
use crate::client_group::ClientGroup;
use crate::clock::Clock;
use crate::connection_id::ConnectionId;
use crate::timed_job::{JobOutcome, TimedJob};
use crate::worker_pool::{Completed, Task, WorkerPool};

/// How often the queues are searched for jobs that have waited too long.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);

/// The capacity of a device's queue for management jobs. One user may fill half of it.
const MAX_MANAGEMENT_JOBS: NonZeroUsize = NonZeroUsize::MIN.saturating_add(255);

/// The event loop's handle for jobs that need a device. The threads run until the process exits.
pub(crate) struct DeviceWorkers {
    devices: Arc<DeviceSet>,
    /// One pool for each device, in the order of the devices.
    management: Vec<WorkerPool<TimedJob, JobOutcome>>,
}

impl DeviceWorkers {
    /// Prepares to `run` management jobs. A thread calls `notify` when there are new results.
    pub(crate) fn start(
        devices: Arc<DeviceSet>,
        run: impl Fn(TimedJob) -> JobOutcome + Clone + Send + Sync + 'static,
        notify: impl Fn() + Clone + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let start_pool = |_| {
            WorkerPool::start(NonZeroUsize::MIN, MAX_MANAGEMENT_JOBS, run.clone(), notify.clone())
        };
        let management = devices.devices.iter().map(start_pool).collect::<io::Result<_>>()?;
        for device in &devices.devices {
            device.notify.get_or_init(|| Box::new(notify.clone()));
            let device = Arc::clone(device);
            let clock = devices.clock;
            let sender = thread::Builder::new().name("device-send".into());
            sender.spawn(move || send_requests(&device, clock))?;
        }
        if !devices.devices.is_empty() {
            let devices = Arc::clone(&devices);
            let expiry = thread::Builder::new().name("device-expiry".into());
            expiry.spawn(move || expire_jobs(&devices))?;
        }
        Ok(Self { devices, management })
    }

    /// Queues a job for its device. A signature is requested only after [`Self::flush`].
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
        let Some(DeviceRoute { device: name, signature, .. }) = job.job.device() else {
            return Err(Refusal::new(RefusalCode::Internal, "a job has no device"));
        };
        let mut devices = self.devices.devices.iter().zip(&self.management);
        let Some((device, management)) = devices.find(|(device, _)| device.name == *name) else {
            return Err(Refusal::device_unavailable(name, NOT_CONFIGURED));
        };
        let Some(&DeviceSignRequest { key, is_repeat, .. }) = signature.as_deref() else {
            let task = Task {
                connection,
                group,
                key: None,
                batch: None,
                request,
                heavy: true,
                is_short: false,
                job,
            };
            return management.submit(task).map_err(|_| {
                Refusal::device_unavailable(&device.name, "it is busy: too many keys are requested")
            });
        };
        let mut state = device.state();
        // A request that is repeated after a wrong signature has already been admitted.
        let is_busy = || !is_repeat && !state.queue.admits(group, key, now);
        let busy = "it is busy: more signatures are waiting than it can make within max-wait";
        if let Some(reason) = state.problem().or_else(|| is_busy().then_some(busy)) {
            let refusal = Refusal::device_unavailable(name, reason);
            state.refused += 1;
            return Err(refusal);
        }
        state.queue.push(group, key, Entry { connection, request, queued_at: now, job });
        Ok(())
    }

    /// Wakes the sending thread of each device that has queued requests and free sessions.
    pub(crate) fn flush(&self) {
        for device in &self.devices.devices {
            let has_unsent = device.state().has_unsent();
            if has_unsent {
                device.work.notify_one();
            }
        }
    }

    /// Drops the waiting jobs of `connection`.
    pub(crate) fn cancel(&self, connection: ConnectionId) {
        for (device, management) in self.devices.devices.iter().zip(&self.management) {
            management.cancel(connection);
            let cancelled = device.state().queue.remove(|entry, _| entry.connection == connection);
            // Dropping jobs wipes them, which takes time, so do it outside the lock.
            drop(cancelled);
        }
    }

    /// Appends the results that are ready. Call [`Self::flush`] afterwards.
    ///
    /// A signature occupies its session until it is collected. So the event loop never has more to
    /// verify at once than the devices have sessions.
    pub(crate) fn collect_into(&self, results: &mut Vec<Completed<JobOutcome>>) {
        for (device, management) in self.devices.devices.iter().zip(&self.management) {
            let mut state = device.state();
            let answered = state.started.take_answered();
            let signed = answered.iter().filter(|answered| answered.result.is_ok()).count();
            state.queue.on_finished(answered.len(), signed, self.devices.clock.mono());
            for Answered { entry, result, elapsed } in answered {
                state.count_signature(&result, elapsed);
                let Entry { connection, request, mut job, .. } = entry;
                job.set_device_result(result, elapsed);
                let result = Ok(JobOutcome::Answered(job));
                results.push(Completed { connection, request, result });
            }
            let expired = std::mem::take(&mut state.expired);
            drop(state);
            results.extend(expired.into_iter().map(|Entry { connection, request, .. }| {
                let reason = "it is busy: the request would wait longer than max-wait";
                let refusal = Refusal::device_unavailable(&device.name, reason);
                Completed { connection, request, result: Ok(JobOutcome::Expired(refusal)) }
            }));
            results.extend(management.collect());
        }
    }
}

/// Sends a device's requests. This needs a thread, because a write blocks if the link is frozen.
fn send_requests(device: &Device, clock: Clock) {
    loop {
        let state = device.work.wait_while(device.state(), |state| !state.has_unsent());
        let mut state = state.unwrap_or_else(PoisonError::into_inner);
        let messages = start_jobs(&mut state, clock.mono());
        let connection = state.connection.clone();
        let has_results = state.started.has_answered();
        drop(state);
        if has_results {
            device.notify_of_results();
        }
        if let Some(connection) = connection {
            connection.send_all(&messages);
        }
    }
}

/// Starts a job for each free session, and returns the messages for the link.
fn start_jobs(state: &mut State, now: Duration) -> Vec<FromEngine> {
    let mut messages: Vec<_> = state.unreported.drain(..).map(FromEngine::WrongSignature).collect();
    let link = state.link(true);
    while let Some(entry) = state.queue.pop(now) {
        let request = entry.job.job.device().and_then(|route| route.signature.as_ref());
        match (&link, request) {
            (Ok((connection, timeout)), Some(request)) => {
                let id = connection.next_id();
                messages.push(FromEngine::Request { id, request: request.message.clone() });
                state.started.on_sent(id, entry, *timeout, now);
            }
            (Err(failure), _) => state.started.fail(entry, failure.clone()),
            (_, None) => state.started.fail(entry, Failure::Refused("nothing to sign".into())),
        }
    }
    messages
}

/// Fails jobs that have waited too long, so that their clients can try another machine.
fn expire_jobs(devices: &DeviceSet) {
    loop {
        thread::sleep(EXPIRY_INTERVAL);
        for device in &devices.devices {
            let now = devices.clock.mono();
            let mut state = device.state();
            let expired = state.queue.expire(now);
            state.refused += expired.len() as u64;
            state.expired.extend(expired);
            state.started.expire(now);
            drop(state);
            device.notify_of_results();
        }
    }
}
