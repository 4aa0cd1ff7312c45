//! Asks one engine for the machines of its cluster. Like a ping, this is no call and counts
//! nowhere.

use keycore_wire::{ListMachines, MachineList, RefusalCode, ReplyError};
use tokio::time::Instant;

use super::{Engine, PoolOptions, Tag};
use crate::members::Members;
use crate::operation::{ends_the_session, stops_the_engine};

/// The state of the question on one connection.
pub(super) enum Inquiry {
    Due(Instant),
    Asked,
    /// With the time at which it is due again.
    Answered(MachineList, Instant),
    /// The engine is of an older version. A newer one comes with a new connection.
    Unknown,
}

impl Engine {
    /// Returns the answer if one has come, and asks if that is due.
    pub(in crate::pool) fn machine_list(&mut self, now: Instant) -> Option<MachineList> {
        match core::mem::replace(&mut self.inquiry, Inquiry::Asked) {
            Inquiry::Answered(list, due) => {
                self.inquiry = Inquiry::Due(due);
                return self.is_member().then_some(list);
            }
            Inquiry::Due(due) if due <= now && self.ask_for_machines() => self.wake_writer(),
            unchanged => self.inquiry = unchanged,
        }
        None
    }

    pub(in crate::pool) fn machines_told(
        &mut self,
        options: &PoolOptions,
        reply: Result<MachineList, ReplyError>,
        now: Instant,
    ) {
        let due = now + Members::INTERVAL;
        self.inquiry = Inquiry::Due(due);
        match reply {
            Ok(list) => self.inquiry = Inquiry::Answered(list, due),
            Err(ReplyError::Refused(refusal)) => match refusal.code {
                RefusalCode::UnknownOperation => self.inquiry = Inquiry::Unknown,
                code if ends_the_session(code) => self.session_ended(options, &refusal, now),
                code if stops_the_engine(code) && options.identity.is_some() => {
                    self.stopped(&refusal, now);
                }
                _ => {}
            },
            // Signatures don't depend on it, so the connection stays.
            Err(ReplyError::Undecodable { .. }) => {}
        }
    }

    /// Returns whether the question is on its way.
    fn ask_for_machines(&mut self) -> bool {
        let is_healthy = self.is_healthy();
        let session = self.session.as_mut().filter(|session| is_healthy && session.has_room());
        session.is_some_and(|session| session.own_request(Tag::Machines, &ListMachines).is_ok())
    }
}
