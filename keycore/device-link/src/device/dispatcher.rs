//! Decides which calls run, wait, merge, repeat or fail, and when the child must be replaced. It
//! does no I/O and reads no clock.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keycore_files::duration_text;
use keycore_link::device::{KeyReference, Status};

use super::pacing::Pacing;
use super::signature_cache::{Fingerprint, SignatureCache};
use crate::channel::Batch;
use crate::config::Timeouts;
use crate::failure::{Failure, Fault, printable};
use crate::protocol::{Call, DeviceInfo, Reply};

/// The most calls that are queued or running.
const MAX_JOBS: usize = 4096;

/// The most callers that share one signature.
const MAX_MERGED: usize = 64;

/// A call is repeated once, because it may itself be what crashes the library.
const MAX_ATTEMPTS: u8 = 2;

/// How long a call other than a signature may wait. With the longest timeout of the configuration,
/// it stays within the protocol's `MANAGEMENT_TIMEOUT`.
const MANAGEMENT_WAIT: Duration = Duration::from_secs(50);

/// An allowance for the timer's resolution, and for a busy machine.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(3);

/// The restarts that one missing or wrong key may cause in [`KEY_RESTART_PERIOD`]. If they don't
/// help, more would only disturb the other keys.
const MAX_KEY_RESTARTS: usize = 3;
const KEY_RESTART_PERIOD: Duration = Duration::from_mins(1);

/// Receives the result of a call. It runs exactly once, on any thread, and must not block.
pub(crate) type Responder = Box<dyn FnOnce(Result<Reply, Failure>, &mut Batch) + Send>;

pub(super) struct Dispatcher {
    timeouts: Timeouts,
    info: DeviceInfo,
    /// `None` while a child accepts calls.
    outage: Option<Outage>,
    jobs: HashMap<u64, Job>,
    next_id: u64,
    signature_queue: VecDeque<u64>,
    /// All other calls. They run one at a time, since some libraries can't generate keys at once.
    management_queue: VecDeque<u64>,
    running: BTreeMap<u64, Run>,
    /// The job for each signature that is queued or running.
    pending: HashMap<Fingerprint, u64>,
    cache: SignatureCache,
    pacing: Pacing,
    key_restarts: VecDeque<(Instant, KeyReference)>,
    last_activity: Instant,
    restarts: u64,
    output: Output,
}

impl Dispatcher {
    pub(super) fn new(timeouts: Timeouts, sessions: u16, now: Instant) -> Self {
        Self {
            timeouts,
            info: DeviceInfo { sessions, ..DeviceInfo::default() },
            outage: Some(Outage {
                reason: "the library is starting".into(),
                refuse_from: now + timeouts.restart_wait,
            }),
            jobs: HashMap::new(),
            next_id: 0,
            signature_queue: VecDeque::new(),
            management_queue: VecDeque::new(),
            running: BTreeMap::new(),
            pending: HashMap::new(),
            cache: SignatureCache::default(),
            pacing: Pacing::new(timeouts.call, sessions, now),
            key_restarts: VecDeque::new(),
            last_activity: now,
            restarts: 0,
            output: Output::default(),
        }
    }

    pub(super) fn submit(&mut self, call: Call, respond: Responder, now: Instant) {
        let fingerprint = match &call {
            Call::Sign(request) => Fingerprint::new(request),
            _ => None,
        };
        if let Some(signature) = fingerprint.and_then(|request| self.cache.get(&request)) {
            return self.output.answers.push((respond, Ok(Reply::Signature(signature.to_vec()))));
        }
        if let Some(problem) = self.problem(now) {
            return self.output.answers.push((respond, Err(Failure::Unavailable(problem))));
        }
        let equal = fingerprint.and_then(|request| self.jobs.get_mut(self.pending.get(&request)?));
        if let Some(job) = equal.filter(|job| job.responders.len() < MAX_MERGED) {
            return job.responders.push(respond);
        }
        let is_signature = matches!(call, Call::Sign(_));
        if self.jobs.len() >= MAX_JOBS || is_signature && self.would_wait_too_long() {
            return self.output.answers.push((respond, Err(self.busy())));
        }
        let (queue, wait, longest_wait) = if is_signature {
            let longest_wait = self.longest_signature_wait();
            (&mut self.signature_queue, self.timeouts.max_wait, longest_wait)
        } else {
            (&mut self.management_queue, MANAGEMENT_WAIT, MANAGEMENT_WAIT)
        };
        let id = self.next_id;
        self.next_id += 1;
        queue.push_back(id);
        self.pending.extend(fingerprint.map(|request| (request, id)));
        let job = Job {
            call: Arc::new(call),
            fingerprint,
            responders: vec![respond],
            attempts: 0,
            expires: now + wait,
            latest_start: now + longest_wait,
        };
        self.jobs.insert(id, job);
        self.dispatch(now);
    }

    /// Handles the child's result for a call.
    pub(super) fn finished(&mut self, id: u64, result: Result<Reply, Fault>, now: Instant) {
        let Some(run) = self.running.remove(&id) else { return };
        self.last_activity = now;
        if !run.is_signature {
            // The signatures may have been waiting for this call inside the library.
            for other in self.running.values_mut() {
                other.deadline = other.deadline.max(now + self.timeouts.call);
                other.is_representative = false;
            }
        }
        match result {
            Ok(reply) => {
                if run.is_representative {
                    self.pacing.succeeded(now - run.started, run.concurrency);
                }
                self.remember(id, &reply, now);
                self.answer(id, &Ok(reply));
            }
            // The library is being finalized, so its errors mean nothing.
            Err(fault) if self.outage.is_some() => self.repeat(id, &printable(&fault.to_string())),
            Err(Fault::Request(failure)) => {
                if matches!(failure, Failure::Busy(_)) {
                    self.pacing.throttled(run.started, now);
                }
                self.answer(id, &Err(sanitized(failure)));
            }
            Err(Fault::KeyNotVisible(reason)) => {
                let reason = printable(&reason);
                if self.should_look_again(id, now) {
                    self.repeat(id, &reason);
                    self.replace_child(reason, now);
                } else {
                    self.answer(id, &Err(Failure::NotFound(reason)));
                }
            }
            Err(Fault::Device(reason) | Fault::Login(reason)) => {
                let reason = printable(&reason);
                self.repeat(id, &reason);
                self.replace_child(reason, now);
            }
        }
        self.dispatch(now);
    }

    /// Enforces the deadlines, and probes an idle device.
    pub(super) fn tick(&mut self, now: Instant) {
        self.cache.expire(now);
        if self.outage.is_none() {
            self.check_deadlines(now);
        }
        let problem = self.problem(now);
        let is_up = self.outage.is_none();
        let mut expired = Vec::new();
        for queue in [&mut self.signature_queue, &mut self.management_queue] {
            queue.retain(|id| {
                let Some(job) = self.jobs.get(id) else { return false };
                let deadline = if is_up { job.expires } else { job.latest_start };
                let is_expired = problem.is_some() || deadline <= now;
                expired.extend(is_expired.then_some(*id));
                !is_expired
            });
        }
        for id in expired {
            let outage = self.outage.as_ref().map(|outage| outage.reason.clone());
            self.answer(id, &Err(outage.map_or_else(|| self.busy(), Failure::Unavailable)));
        }
        let is_idle =
            self.jobs.is_empty() && now >= self.last_activity + self.timeouts.probe_interval;
        if is_up && is_idle {
            self.submit(Call::Probe, Box::new(|_, _| {}), now);
        }
        self.dispatch(now);
    }

    pub(super) fn wrong_signature(&mut self, key: KeyReference, now: Instant) {
        self.cache = SignatureCache::default();
        if self.outage.is_none() && self.may_restart_for(key, now) {
            self.replace_child("the device returned a wrong signature".into(), now);
        }
    }

    /// Stops sending calls to the current child.
    pub(super) fn replace_child(&mut self, reason: String, now: Instant) {
        self.outage.get_or_insert(Outage { reason, refuse_from: now + self.timeouts.restart_wait });
    }

    /// Returns why the current child must be replaced, if it must.
    pub(super) fn restart_reason(&self) -> Option<&str> {
        self.outage.as_ref().map(|outage| outage.reason.as_str())
    }

    /// Queues the calls that the child has left unanswered.
    pub(super) fn child_exited(&mut self, reason: String, now: Instant) {
        self.restarts += 1;
        for id in mem::take(&mut self.running).into_keys().rev() {
            self.repeat(id, &reason);
        }
        self.start_failed(reason, false, now);
    }

    /// Records why there is no child. If the failure `is_lasting`, calls don't wait for one.
    pub(super) fn start_failed(&mut self, reason: String, is_lasting: bool, now: Instant) {
        let waits_until =
            now + if is_lasting { Duration::ZERO } else { self.timeouts.restart_wait };
        let earlier = self.outage.as_ref().map_or(waits_until, |outage| outage.refuse_from);
        self.outage = Some(Outage { reason, refuse_from: earlier.min(waits_until) });
        self.tick(now);
    }

    pub(super) fn child_ready(&mut self, info: DeviceInfo, now: Instant) {
        self.info = info;
        self.outage = None;
        self.last_activity = now;
        for job in self.jobs.values_mut() {
            job.expires = job.expires.max(now + self.timeouts.max_wait).min(job.latest_start);
        }
        self.dispatch(now);
    }

    pub(super) fn set_sessions(&mut self, sessions: u16, now: Instant) {
        self.info.sessions = sessions;
        self.dispatch(now);
    }

    pub(super) fn info(&self) -> &DeviceInfo {
        &self.info
    }

    pub(super) fn status(&self, now: Instant) -> Status {
        let mut status = Status::default();
        status.description.clone_from(&self.info.description);
        status.problem = self.problem(now);
        status.sessions = self.info.sessions;
        status.max_wait = self.timeouts.max_wait;
        status.sign_timeout = self.longest_signature_wait() + self.timeouts.call + TIMEOUT_MARGIN;
        status.restarts = self.restarts;
        status
    }

    pub(super) fn take_output(&mut self) -> Output {
        mem::take(&mut self.output)
    }

    fn dispatch(&mut self, now: Instant) {
        while self.outage.is_none() && self.running.len() < usize::from(self.info.sessions) {
            let is_managing = self.is_managing();
            let signatures = self.running.len() - usize::from(is_managing);
            let mut next = if is_managing { None } else { self.management_queue.pop_front() };
            if next.is_none() && self.pacing.allows(signatures, now) {
                next = self.signature_queue.pop_front();
            }
            let Some((id, job)) = next.and_then(|id| Some((id, self.jobs.get_mut(&id)?))) else {
                return;
            };
            let is_signature = matches!(*job.call, Call::Sign(_));
            if is_signature {
                self.pacing.started(now);
            }
            job.attempts += 1;
            let timeout = match *job.call {
                Call::Sign(_) | Call::Probe => self.timeouts.call,
                Call::Generate { .. } | Call::CreateWrappingKey { .. } => self.timeouts.generate,
                _ => self.timeouts.start,
            };
            let run = Run {
                started: now,
                timeout,
                deadline: now + timeout,
                concurrency: signatures + 1,
                is_signature,
                is_representative: is_signature,
            };
            self.running.insert(id, run);
            self.output.calls.push((id, Arc::clone(&job.call)));
        }
    }

    fn check_deadlines(&mut self, now: Instant) {
        let is_managing = self.is_managing();
        let overdue = self.running.iter().filter(|(_, run)| run.deadline <= now);
        let overdue: Vec<_> =
            overdue.map(|(&id, run)| (id, run.is_signature, run.timeout)).collect();
        for (id, is_signature, timeout) in overdue {
            if is_signature && is_managing {
                // A small device signs nothing while it generates a key. A restart would keep it
                // from ever finishing, so only the callers are released.
                let reason = "the device is busy with a key management call";
                self.answer(id, &Err(Failure::Busy(reason.into())));
                continue;
            }
            self.pacing.timed_out();
            let reason = format!("the device did not answer within {}", duration_text(timeout));
            return self.replace_child(reason, now);
        }
    }

    fn remember(&mut self, id: u64, reply: &Reply, now: Instant) {
        let Some(job) = self.jobs.get(&id) else { return };
        match (reply, job.fingerprint) {
            // A child that is being replaced may sign with the wrong key.
            (Reply::Signature(signature), Some(request)) if self.outage.is_none() => {
                self.cache.insert(request, signature.clone(), now);
            }
            _ if matches!(*job.call, Call::Destroy { .. }) => {
                self.cache = SignatureCache::default();
            }
            _ => {}
        }
    }

    fn answer(&mut self, id: u64, result: &Result<Reply, Failure>) {
        let Some(job) = self.jobs.remove(&id) else { return };
        if let Some(request) = job.fingerprint {
            self.pending.remove(&request);
        }
        let answers = job.responders.into_iter().map(|respond| (respond, result.clone()));
        self.output.answers.extend(answers);
    }

    /// Queues a call for the next child, or fails it with `reason`.
    fn repeat(&mut self, id: u64, reason: &str) {
        match self.jobs.get(&id).filter(|job| job.attempts < MAX_ATTEMPTS).map(|job| &*job.call) {
            Some(Call::Sign(_)) => self.signature_queue.push_front(id),
            Some(Call::Probe) | None => self.answer(id, &Err(Failure::Unavailable(reason.into()))),
            Some(_) => self.management_queue.push_front(id),
        }
    }

    /// Returns whether a new child should search for a key that this one does not see.
    fn should_look_again(&mut self, id: u64, now: Instant) -> bool {
        let key = match self.jobs.get(&id).filter(|job| job.attempts == 1).map(|job| &*job.call) {
            Some(Call::Sign(request)) => request.key.clone(),
            Some(Call::Describe { key } | Call::Wrap { key, .. } | Call::Unwrap { key, .. }) => {
                KeyReference { id: Vec::new(), label: key.clone() }
            }
            _ => return false,
        };
        self.may_restart_for(key, now)
    }

    fn may_restart_for(&mut self, key: KeyReference, now: Instant) -> bool {
        self.key_restarts.retain(|(time, _)| now < *time + KEY_RESTART_PERIOD);
        let for_key = self.key_restarts.iter().filter(|(_, other)| *other == key).count();
        // The second limit applies when a device has lost all its keys.
        let is_allowed =
            for_key < MAX_KEY_RESTARTS && self.key_restarts.len() < 4 * MAX_KEY_RESTARTS;
        self.key_restarts.extend(is_allowed.then_some((now, key)));
        is_allowed
    }

    /// One signature may always wait, so that the device is never idle under overload.
    fn would_wait_too_long(&self) -> bool {
        let queued = self.signature_queue.len();
        let wait = self.pacing.time_for(queued + 1, self.info.sessions);
        self.outage.is_none() && queued > 0 && wait > self.timeouts.max_wait
    }

    /// Covers the wait, a failed attempt, the restart and the wait for the second attempt.
    fn longest_signature_wait(&self) -> Duration {
        let Timeouts { max_wait, call, restart_wait, .. } = self.timeouts;
        max_wait + call + restart_wait + max_wait
    }

    fn is_managing(&self) -> bool {
        self.running.values().any(|run| !run.is_signature)
    }

    fn problem(&self, now: Instant) -> Option<String> {
        let outage = self.outage.as_ref().filter(|outage| outage.refuse_from <= now)?;
        Some(outage.reason.clone())
    }

    fn busy(&self) -> Failure {
        let max_wait = duration_text(self.timeouts.max_wait);
        Failure::Busy(format!("the device's queue is longer than max-wait ({max_wait})"))
    }
}

/// The messages that the caller must send after a change.
#[derive(Default)]
pub(super) struct Output {
    /// To be sent to the child.
    pub(super) calls: Vec<(u64, Arc<Call>)>,
    pub(super) answers: Vec<(Responder, Result<Reply, Failure>)>,
}

struct Outage {
    reason: String,
    /// Until then, calls wait for the next child. Afterwards they fail at once, so that clients
    /// turn to another machine.
    refuse_from: Instant,
}

/// A call that has not been answered.
struct Job {
    call: Arc<Call>,
    fingerprint: Option<Fingerprint>,
    responders: Vec<Responder>,
    attempts: u8,
    /// When it leaves the queue of a working device.
    expires: Instant,
    /// When it leaves the queue even if it has been waiting for a new child.
    latest_start: Instant,
}

/// A call that occupies a session.
struct Run {
    started: Instant,
    timeout: Duration,
    deadline: Instant,
    /// The number of running signatures when it started, including itself.
    concurrency: usize,
    is_signature: bool,
    /// Whether its duration tells how fast the device signs.
    is_representative: bool,
}

fn sanitized(mut failure: Failure) -> Failure {
    if let Failure::Busy(reason)
    | Failure::Unavailable(reason)
    | Failure::NotFound(reason)
    | Failure::Refused(reason) = &mut failure
    {
        *reason = printable(reason);
    }
    failure
}

#[cfg(test)]
mod tests;
