//! Decides what a failed call means for the child.
//!
//! An error code does not tell whether the key or the library is at fault. The current child
//! therefore keeps serving while a *successor* starts, and only the failed calls wait for it. The
//! child is stopped first only if it crashes, fails its probe, or signs with no key.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keycore_files::duration_text;
use keycore_link::device::KeyReference;

use super::{Dispatcher, Kind, MAX_ATTEMPTS, Run};
use crate::failure::Failure;
use crate::protocol::{Call, DeviceInfo};

/// How long a child that was started to find one key to destroy also serves for the next ones.
const FRESH_FOR: Duration = Duration::from_secs(5);

/// A child that is wanted, and does not serve yet.
pub(super) struct Successor {
    reason: String,
    cause: Cause,
    step: Step,
    requested: Instant,
    /// Whether the current child has signed since the request.
    others_sign: bool,
    /// The keys with which the current child has signed wrongly.
    wrong_keys: Vec<KeyReference>,
}

impl Successor {
    pub(super) fn distrusts(&self, key: &KeyReference) -> bool {
        self.wrong_keys.contains(key)
    }

    pub(super) fn signed(&mut self, key: &KeyReference) {
        self.others_sign |= !self.distrusts(key);
    }
}

/// Why a successor is wanted, in the order of urgency.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    Management,
    Destruction,
    Signature,
    Hang,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    TestOtherKey,
    ReleaseSession,
    Start,
}

impl Dispatcher {
    /// Returns why a second child should be started now, if it should.
    pub(in crate::device) fn successor_reason(&self) -> Option<&str> {
        let successor = self.successor.as_ref().filter(|it| it.step == Step::Start)?;
        self.is_settled().then_some(&successor.reason)
    }

    /// Asks for a second child, to find out whether a login is possible again.
    pub(in crate::device) fn retry_login(&mut self, now: Instant) {
        self.want_successor("trying the login again", Cause::Management, now);
    }

    /// Switches to the successor, which repeats the signatures that the old child is working on.
    pub(in crate::device) fn successor_ready(&mut self, info: DeviceInfo, now: Instant) {
        let cause = self.successor.as_ref().map(|successor| successor.cause);
        self.running.keys().for_each(|id| {
            self.jobs.entry(*id).and_modify(|job| job.attempts -= 1);
        });
        self.retire_child("the library was restarted", now);
        if cause == Some(Cause::Destruction) {
            self.fresh_until = now + FRESH_FOR;
        }
        self.child_ready(info, now);
    }

    /// Keeps the current child if it is of any use. A device may have room for only one child, but
    /// a login that `needs_operator` would fail in any case.
    pub(in crate::device) fn successor_failed(&mut self, needs_operator: bool, now: Instant) {
        let Some(Successor { reason, cause, others_sign, .. }) = self.successor.take() else {
            return;
        };
        if !needs_operator && (cause == Cause::Hang || cause == Cause::Signature && !others_sign) {
            self.replace_child(reason, now);
        }
        self.tick(now);
    }

    pub(in crate::device) fn wrong_signature(&mut self, key: KeyReference, now: Instant) {
        self.cache = super::SignatureCache::default();
        let reason = "the device returned a wrong signature";
        if self.outage.is_none() && self.restart_for(&key, reason, Cause::Signature, now) {
            self.health.suspect(&key);
            if let Some(successor) = self.successor.as_mut().filter(|it| !it.distrusts(&key)) {
                successor.wrong_keys.push(key);
            }
        }
    }

    /// Blames the key whose signatures were running. If there were several, their repetitions run
    /// one key at a time.
    pub(in crate::device) fn child_crashed(&mut self, reason: &str, now: Instant) {
        let mut keys = self.running.values().map(Run::key);
        let first = keys.next().flatten();
        let is_certain = first.is_some() && keys.all(|key| key == first);
        for (id, run) in &self.running {
            if let Some(job) = self.jobs.get_mut(id).filter(|_| run.kind == Kind::Signature) {
                job.attempts -= u8::from(!is_certain && !job.is_isolated);
                job.is_isolated = true;
            }
        }
        if let Some((&id, run)) = self.running.first_key_value().filter(|_| is_certain) {
            let call = Arc::clone(&run.call);
            self.blame(id, &call, reason, now);
        }
        self.replace_child(reason.to_owned(), now);
    }

    /// Handles a key that the child does not see. A new child may see it.
    pub(super) fn key_not_visible(&mut self, id: u64, call: &Call, reason: String, now: Instant) {
        let is_fresh = matches!(call, Call::Destroy { .. }) && now < self.fresh_until;
        if self.may_repeat(id) && !is_fresh && self.restart_for_call(call, &reason, now) {
            self.postpone(id, call);
        } else {
            self.fail(id, Failure::NotFound(reason), now);
        }
    }

    /// Handles an error that may concern the key, the session or the whole device.
    pub(super) fn device_fault(&mut self, id: u64, call: &Call, reason: String, now: Instant) {
        if matches!(call, Call::Probe) {
            return self.probe_failed(id, &reason, now);
        }
        self.probe(now);
        if self.may_repeat(id) {
            self.restart_for_call(call, &reason, now);
            self.postpone(id, call);
        } else {
            self.fail(id, Failure::Unavailable(reason), now);
        }
    }

    pub(super) fn check_deadlines(&mut self, now: Instant) {
        let is_managing = self.is_running(Kind::Management);
        let overdue = self.running.iter().filter(|(_, run)| run.deadline <= now);
        let overdue: Vec<_> = overdue.map(|(&id, run)| (id, run.clone())).collect();
        for (id, run) in overdue {
            if run.kind == Kind::Signature && is_managing {
                // A small device signs nothing while it generates a key. A restart would keep it
                // from ever finishing, so only the callers are released.
                let reason = "the device is busy with a key management call";
                self.answer(id, &Err(Failure::Busy(reason.into())));
                continue;
            }
            let reason = format!("the device did not answer within {}", duration_text(run.timeout));
            let others_sign = self.last_signed.is_some_and(|started| started > run.started);
            self.blame(id, &run.call, &reason, now);
            if !others_sign || self.hung + 1 >= usize::from(self.info.sessions) {
                if run.kind == Kind::Signature {
                    self.pacing.timed_out();
                }
                return self.replace_child(reason, now);
            }
            self.running.remove(&id);
            self.hung += 1;
            self.want_successor(&reason, Cause::Hang, now);
            if run.kind == Kind::Signature && self.may_repeat(id) {
                self.postpone(id, &run.call);
            } else {
                self.answer(id, &Err(Failure::Unavailable(reason)));
            }
        }
    }

    /// Takes the next step towards a successor, and resumes the signatures that can't wait for it.
    pub(super) fn recover(&mut self, now: Instant) {
        if self.is_settled() {
            self.prepare_successor(now);
        }
        let may_wait = match &self.successor {
            None if self.is_probing => usize::MAX,
            None => 0,
            Some(it) if now >= it.requested + self.timeouts.restart_wait => 0,
            // An engine sends one signature per session, so waiting ones keep other keys out.
            Some(it) if it.others_sign => usize::from(self.info.sessions / 2),
            Some(_) => usize::MAX,
        };
        self.resume(may_wait, now);
    }

    /// Queues the postponed signatures again, except for the first `keep`.
    pub(super) fn resume(&mut self, keep: usize, now: Instant) {
        while self.postponed.len() > keep
            && let Some(id) = self.postponed.pop_back()
        {
            self.jobs.entry(id).and_modify(|job| job.renew(now + self.timeouts.max_wait));
            self.signature_queue.push_front(id);
        }
    }

    /// Checks that the child can reach the device, unless a running call will show that.
    pub(super) fn probe(&mut self, now: Instant) {
        if !self.is_probing && !self.is_running(Kind::Management) {
            self.is_probing = true;
            self.start_check(Call::Probe, now);
        }
    }

    fn probe_failed(&mut self, id: u64, reason: &str, now: Instant) {
        // An overloaded device fails single calls.
        if self.jobs.get(&id).is_some_and(|job| job.attempts < MAX_ATTEMPTS) {
            return self.check_queue.push_front(id);
        }
        self.answer(id, &Err(Failure::Unavailable(reason.to_owned())));
        let first = self.successor.as_ref().filter(|it| it.cause == Cause::Signature);
        let first = first.map(|successor| format!("{}, and then ", successor.reason));
        self.replace_child(first.unwrap_or_default() + reason, now);
    }

    fn prepare_successor(&mut self, now: Instant) {
        let Some(successor) = &mut self.successor else { return };
        if successor.step == Step::TestOtherKey {
            successor.step = Step::ReleaseSession;
            let is_unknown = successor.cause == Cause::Signature && !successor.others_sign;
            if let Some(test) = self.health.other_key().filter(|_| is_unknown).cloned() {
                return self.start_test(test, now);
            }
        }
        if successor.step == Step::ReleaseSession {
            successor.step = Step::Start;
            // The current child may have all sessions of the device.
            if usize::from(self.info.sessions) > self.hung + 1 {
                self.start_check(Call::ReleaseSession { pause: self.timeouts.start }, now);
            }
        }
    }

    /// Returns whether no call is open that could change the keys, or the verdict on the child.
    fn is_settled(&self) -> bool {
        let is_checking = !self.check_queue.is_empty() || self.is_running(Kind::Check);
        !is_checking && !self.is_testing && !self.is_running(Kind::Management)
    }

    /// Keeps a call for the successor. No management call starts while one is wanted.
    fn postpone(&mut self, id: u64, call: &Call) {
        match call {
            Call::Sign(request) => {
                self.health.suspect(&request.key);
                self.postponed.push_back(id);
            }
            _ => self.management_queue.push_front(id),
        }
    }

    fn blame(&mut self, id: u64, call: &Call, reason: &str, now: Instant) {
        let Call::Sign(request) = call else { return };
        let is_test = self.jobs.get(&id).is_some_and(|job| job.is_test);
        self.health.failed(request, reason, is_test, now);
        self.quarantine.crashed(&request.key, now);
        self.tests_next_child = true;
    }

    fn restart_for_call(&mut self, call: &Call, reason: &str, now: Instant) -> bool {
        let named = |name: &str| KeyReference { id: Vec::new(), label: name.to_owned() };
        let (key, cause) = match call {
            Call::Sign(request) => (request.key.clone(), Cause::Signature),
            Call::Destroy { key } => (key.clone(), Cause::Destruction),
            Call::Describe { key } | Call::Wrap { key, .. } | Call::Unwrap { key, .. } => {
                (named(key), Cause::Management)
            }
            _ => (named(""), Cause::Management),
        };
        self.restart_for(&key, reason, cause, now)
    }

    /// Asks for a successor, unless the key has had its share. Returns whether one is coming.
    fn restart_for(
        &mut self,
        key: &KeyReference,
        reason: &str,
        cause: Cause,
        now: Instant,
    ) -> bool {
        let budget = match cause {
            Cause::Management | Cause::Destruction => &mut self.management_restarts,
            Cause::Signature | Cause::Hang => &mut self.signature_restarts,
        };
        let is_counted = self.successor.as_ref().is_some_and(|it| it.cause >= cause);
        if is_counted || budget.admit(key, now) {
            self.want_successor(reason, cause, now);
        }
        self.successor.is_some()
    }

    fn want_successor(&mut self, reason: &str, cause: Cause, now: Instant) {
        if self.outage.is_some() {
            return;
        }
        let successor = self.successor.get_or_insert_with(|| Successor {
            reason: reason.to_owned(),
            cause,
            step: Step::TestOtherKey,
            requested: now,
            others_sign: false,
            wrong_keys: Vec::new(),
        });
        if cause > successor.cause {
            successor.cause = cause;
            reason.clone_into(&mut successor.reason);
        }
    }
}
