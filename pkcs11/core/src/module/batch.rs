//! Sends requests, in a batch with those of other threads where possible.

use std::time::Instant;

use cryptoki_sys::{CK_SLOT_ID, CKR_DEVICE_ERROR};
use keycore_client::Error;
use keycore_client::blocking::SmallRequest;
use keycore_wire::{Operation, ReplyError, decode_reply};
use zeroize::Zeroizing;

use crate::fault::{Fault, Result};
use crate::module::Module;
use crate::state::batch::{Joined, Outcome};

/// The turn of a thread that asks. It passes to another one when this is dropped.
struct Turn<'a> {
    module: &'a Module,
    slot: CK_SLOT_ID,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let _ = self.module.with(|library| {
            library.slot(self.slot)?.batching.leave();
            Ok(())
        });
    }
}

impl Module {
    /// Sends a request as the user who is logged in at this slot, together with those of other
    /// threads if there are some.
    pub(crate) fn call<T: Operation>(&self, slot: CK_SLOT_ID, operation: &T) -> Result<T::Reply> {
        let Some(request) = SmallRequest::of(operation) else {
            return self.call_alone(slot, operation);
        };
        let deadline = self.deadline()?;
        let joined = self.with(|library| {
            let engines = library.found.as_ref().map_or(1, |found| found.engines.nearest());
            Ok(library.slot(slot)?.batching.join(request, engines.max(1)))
        })?;
        let reply = match &joined {
            Joined::Lead(request) => {
                self.lead(slot, request, deadline)?.map(|body| decode_reply::<T>(&body))
            }
            Joined::Wait(call) => match call.wait(deadline) {
                Some(Outcome::Answered(body)) => Some(decode_reply::<T>(body)),
                Some(Outcome::Lead) => {
                    self.lead(slot, &call.request, deadline)?.map(|body| decode_reply::<T>(&body))
                }
                Some(Outcome::Alone) => None,
                None => {
                    self.with(|library| {
                        library.slot(slot)?.batching.withdraw(call);
                        Ok(())
                    })?;
                    return Err(Fault::new(CKR_DEVICE_ERROR, "no engine has answered in time"));
                }
            },
        };
        match reply {
            Some(Ok(reply)) => Ok(reply),
            Some(Err(ReplyError::Refused(refusal))) if !refusal.code.is_worth_retrying() => {
                Err(Error::Refused(refusal).into())
            }
            // Another engine may answer, or a new login is due.
            _ => self.call_alone(slot, operation),
        }
    }

    /// Asks an engine, also for threads that wait. Returns the body of the answer to `request`.
    fn lead(
        &self,
        slot: CK_SLOT_ID,
        request: &SmallRequest,
        deadline: Instant,
    ) -> Result<Option<Zeroizing<Vec<u8>>>> {
        let _turn = Turn { module: self, slot };
        let mut connection = self.connection(slot, deadline)?;
        let batch = self.with(|library| Ok(library.slot(slot)?.batching.take()))?;
        let others = batch.0.iter().map(|call| &call.request);
        let requests: Vec<_> = core::iter::once(request).chain(others).collect();
        let mut own = None;
        connection.client.call_together(&requests, deadline, |at, body| match at.checked_sub(1) {
            None => own = Some(body),
            Some(at) => {
                if let Some(call) = batch.0.get(at) {
                    call.finish(Outcome::Answered(body));
                }
            }
        });
        if own.is_some() {
            self.give_back(slot, connection);
        }
        Ok(own)
    }
}
