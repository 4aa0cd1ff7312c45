//! Prepares the next attempt of a request after one has failed.

use std::rc::Rc;

use tokio::time::Instant;

use super::accounting::{AttemptResult, FailedAttempt, account, is_deliberate_drop};
use super::attempts::{Attempts, Target};
use super::fallback::Fallback;
use super::retry::{Alternatives, Outcome, Step};
use super::send::{Outgoing, SendError};
use super::{Session, Settings, UpstreamResponse};
use crate::http::respond::ForwardError;

/// The way in which a request continues after a failed attempt.
pub(super) enum Recovery {
    /// Send it to the same address.
    Resend(Outgoing),
    /// Choose an address for it: another one, or any after a restart.
    ChooseAgain(Outgoing),
    /// Return this response, although it has one of `retry-statuses`.
    Deliver(UpstreamResponse),
    /// Call [`Attempts::give_up`].
    GiveUp,
}

impl Attempts<'_> {
    /// Records a failed attempt, and decides what follows it. This may wait for a restart of the
    /// server, or for the body of a response that is retried.
    pub(super) async fn recover(
        &mut self,
        target: &Target<'_>,
        error: Box<SendError>,
        settings: &Settings,
    ) -> Recovery {
        let Target { server, pool, .. } = target;
        self.update_session(target, &error.failure);
        server.update();
        self.tried.add(server, pool, &error.failure);
        let others = self.alternatives(target);
        let mut step = self.group.with_budget(self.upstream, &error.failure, |budget| {
            self.retries.decide(error.outcome, error.replay(), others, budget, Instant::now())
        });
        if step == Step::AwaitRestart {
            let deadline = &mut self.tried.restart_deadline;
            if !server.restart_queue.wait(pool.server(), deadline, settings.connect).await {
                step = Step::Stop;
            }
        }

        let SendError { failure, outcome, outgoing, response } = *error;
        let falls_back = others.has_sibling && outcome == Outcome::Unreachable;
        let is_deliberate = is_deliberate_drop(pool, &failure);
        if let Some(record) = self.record {
            record.is_deliberate_drop.set(is_deliberate && !self.has_session);
        }
        match response {
            Some(response) if step == Step::Stop => {
                if let Some(progress) = outgoing.and_then(|outgoing| outgoing.progress) {
                    progress.release_body();
                }
                account(self, target, AttemptResult::NotRetried(response.0.status()));
                return Recovery::Deliver(response);
            }
            Some(response) => self.tried.fallbacks.push(Fallback::read(pool, response).await),
            None => {
                let failed = FailedAttempt { failure: &failure, step, is_deliberate, falls_back };
                account(self, target, AttemptResult::Failed(&failed));
            }
        }

        let again = if step == Step::Stop { None } else { outgoing.and_then(Outgoing::rewind) };
        match (step, again) {
            (Step::Stop, _) | (_, None) => {
                self.last_error = failure;
                Recovery::GiveUp
            }
            (Step::Resend, Some(again)) => {
                self.tried.pools.pop();
                Recovery::Resend(again)
            }
            (Step::AwaitRestart, Some(again)) => {
                self.tried.pools.clear();
                Recovery::ChooseAgain(again)
            }
            (Step::FailOver, Some(again)) => {
                self.tried.preferred = if falls_back { Some(target.index) } else { None };
                self.tried.dropped_by = if is_deliberate { Some(Rc::clone(pool)) } else { None };
                self.last_error = failure;
                Recovery::ChooseAgain(again)
            }
        }
    }

    /// Updates the [`Session`] if the first address to fail is the one in the client's cookie.
    fn update_session(&mut self, target: &Target<'_>, failure: &ForwardError) {
        let Some(cookie) = self.cookie_for(target.index) else { return };
        let leads_here = cookie.address.is_none_or(|hash| hash == target.pool.endpoint().hash);
        if leads_here && self.tried.pools.is_empty() {
            self.tried.session =
                if failure.affects_health() { Session::Failed } else { Session::Healthy };
        }
    }

    /// Describes the addresses that are left after `target` has failed.
    fn alternatives(&self, target: &Target<'_>) -> Alternatives {
        let has_sibling = target.server.has_untried(&self.tried.pools);
        Alternatives {
            has_any: target.has_other || has_sibling,
            has_healthy: self.group.has_alternative(self.upstream, &self.tried),
            has_sibling,
            may_restart: self.upstream.members.len() == 1,
        }
    }
}
