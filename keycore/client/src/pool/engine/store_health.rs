//! Asks one engine about its shared store. Like a ping, this is no call and counts nowhere.

use std::time::Duration;

use keycore_wire::{RefusalCode, ReplyError, StoreHealth, StoreStatus};
use tokio::time::Instant;

use super::{Engine, PoolOptions, Tag};
use crate::operation::ends_the_session;

/// How often an engine with a shared store is asked.
const INTERVAL: Duration = Duration::from_secs(1);

/// How often any other engine is asked: its store may be published, or its session ended.
const SLOW_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct StoreInquiry {
    /// `None` while an answer is awaited, or if the engine is too old to give one.
    pub(super) due: Option<Instant>,
    last: Option<(StoreStatus, Instant)>,
}

impl Engine {
    /// Returns the last answer with its time counted down, and asks again if that is due.
    pub(in crate::pool) fn store_status(&mut self, now: Instant) -> Option<StoreStatus> {
        let is_due = self.is_healthy() && self.store.due.is_some_and(|due| due <= now);
        let session = self.session.as_mut().filter(|session| is_due && session.has_room());
        if session.is_some_and(|session| session.own_request(Tag::Store, &StoreHealth).is_ok()) {
            self.store.due = None;
            self.wake_writer();
        }
        let (mut status, at) = self.store.last.clone().filter(|_| self.is_member())?;
        if status.problem.is_none() && !self.is_healthy() {
            return None;
        }
        let age = u32::try_from(now.duration_since(at).as_secs()).unwrap_or(u32::MAX);
        status.signs_for_secs = status.signs_for_secs.map(|secs| secs.saturating_sub(age));
        Some(status)
    }

    pub(in crate::pool) fn store_status_received(
        &mut self,
        options: &PoolOptions,
        reply: Result<StoreStatus, ReplyError>,
        now: Instant,
    ) {
        let is_shared = reply.as_ref().is_ok_and(|status| status.signs_for_secs.is_some());
        self.store.due = Some(now + if is_shared { INTERVAL } else { SLOW_INTERVAL });
        match reply {
            Ok(status) => self.store.last = Some((status, now)),
            Err(ReplyError::Refused(refusal)) if refusal.code == RefusalCode::UnknownOperation => {
                self.store = StoreInquiry::default();
            }
            Err(ReplyError::Refused(refusal)) if ends_the_session(refusal.code) => {
                self.session_ended(options, &refusal, now);
            }
            Err(_) => {}
        }
    }
}
