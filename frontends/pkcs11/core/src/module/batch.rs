//! Sends requests, in a batch with those of other threads where possible.

use std::time::Instant;

use cryptoki_sys::{CK_SLOT_ID, CKR_DEVICE_ERROR};
use keycore_client::Error;
use keycore_client::blocking::SmallRequest;
use keycore_wire::{Operation, ReplyError, WipedVec, decode_reply};

use crate::fault::{Fault, Result};
use crate::module::Module;
use crate::state::batch::{Outcome, Role};

/// Held by the thread that sends a batch. On drop, the leader role passes to a waiting thread.
struct LeaderGuard<'a> {
    module: &'a Module,
    slot: CK_SLOT_ID,
}

impl Drop for LeaderGuard<'_> {
    fn drop(&mut self) {
        let _ = self.module.with(|library| {
            library.slot(self.slot)?.batch_queue.leave();
            Ok(())
        });
    }
}

impl Module {
    /// Sends a request as the slot's logged-in user, batched with concurrent requests if any.
    pub(crate) fn call<T: Operation>(&self, slot: CK_SLOT_ID, operation: &T) -> Result<T::Reply> {
        let Some(request) = SmallRequest::of(operation) else {
            return self.call_unbatched(slot, operation);
        };
        let deadline = self.deadline()?;
        let role = self.with(|library| {
            let engine_count =
                library.discovery.as_ref().map_or(1, |discovery| discovery.engines.nearest());
            Ok(library.slot(slot)?.batch_queue.join(request, engine_count.max(1)))
        })?;
        let reply = match &role {
            Role::Lead(request) => {
                self.lead(slot, request, deadline)?.map(|body| decode_reply::<T>(&body))
            }
            Role::Follow(call) => match call.wait(deadline) {
                Some(Outcome::Reply(body)) => Some(decode_reply::<T>(body)),
                Some(Outcome::Lead) => {
                    self.lead(slot, &call.request, deadline)?.map(|body| decode_reply::<T>(&body))
                }
                Some(Outcome::SendAlone) => None,
                None => {
                    self.with(|library| {
                        library.slot(slot)?.batch_queue.withdraw(call);
                        Ok(())
                    })?;
                    return Err(Fault::new(CKR_DEVICE_ERROR, "no engine has answered in time"));
                }
            },
        };
        match reply {
            Some(Ok(reply)) => Ok(reply),
            Some(Err(ReplyError::Refused(refusal))) if !refusal.code.is_retryable() => {
                Err(Error::Refused(refusal).into())
            }
            // Retry: another engine may reply, or the login may need to be renewed.
            _ => self.call_unbatched(slot, operation),
        }
    }

    /// Sends a request `count` times in one batch, and passes each successful reply to `on_reply`.
    /// The caller must repeat the others with [`Self::call`], which fails over and reports errors.
    pub(crate) fn call_repeatedly<T: Operation>(
        &self,
        slot: CK_SLOT_ID,
        operation: &T,
        count: usize,
        mut on_reply: impl FnMut(T::Reply),
    ) -> Result<()> {
        let Some(request) = SmallRequest::of(operation) else { return Ok(()) };
        let deadline = self.deadline()?;
        let mut connection = self.connection(slot, deadline)?;
        let mut is_answered = false;
        connection.client.call_batch(&vec![&request; count], deadline, |_, body| {
            is_answered = true;
            if let Ok(reply) = decode_reply::<T>(&body) {
                on_reply(reply);
            }
        });
        if is_answered {
            self.release_connection(slot, connection);
        }
        Ok(())
    }

    /// Sends `request` with the queued requests. Returns the body of the reply to `request`.
    fn lead(
        &self,
        slot: CK_SLOT_ID,
        request: &SmallRequest,
        deadline: Instant,
    ) -> Result<Option<WipedVec>> {
        let _leader = LeaderGuard { module: self, slot };
        let mut connection = self.connection(slot, deadline)?;
        let batch = self.with(|library| Ok(library.slot(slot)?.batch_queue.take()))?;
        let others = batch.0.iter().map(|call| &call.request);
        let requests: Vec<_> = core::iter::once(request).chain(others).collect();
        let mut own_reply = None;
        connection.client.call_batch(&requests, deadline, |index, body| {
            match index.checked_sub(1) {
                None => own_reply = Some(body),
                Some(index) => {
                    if let Some(call) = batch.0.get(index) {
                        call.finish(Outcome::Reply(body));
                    }
                }
            }
        });
        if own_reply.is_some() {
            self.release_connection(slot, connection);
        }
        Ok(own_reply)
    }
}
