//! Batches the requests of several threads on one connection, to save system calls on both sides.

use std::time::Instant;

use keycore_wire::{Effect, Operation, WipedVec, request_len};

use super::{Client, RetryState};
use crate::last_seen::Order;
use crate::operation::OperationInfo;
use crate::session::encode;

/// The maximum body length of a batched request. Longer requests could deadlock, with each side
/// waiting for the other to read.
const MAX_BATCHED_LEN: usize = 1024;

/// A request that can be batched: a small, repeatable key operation.
pub struct SmallRequest {
    pub(super) body: WipedVec,
    pub(super) secret: bool,
    pub(super) order: Order,
}

impl SmallRequest {
    /// Encodes a request, or returns `None` if it can't be batched.
    pub fn of<T: Operation>(operation: &T) -> Option<Self> {
        let info = const { OperationInfo::of::<T>() };
        if T::ROW.effect != Effect::Use || !info.repeatable || !info.quick {
            return None;
        }
        (request_len(operation)? <= MAX_BATCHED_LEN).then(|| Self {
            body: encode(operation),
            secret: info.secret,
            order: info.order,
        })
    }
}

impl Client {
    /// Sends a batch of requests to the current engine, and passes each reply's body with its
    /// request's index to `on_reply`.
    ///
    /// Requests that get no reply must be repeated with [`Client::call`], which fails over.
    pub fn call_batch(
        &mut self,
        requests: &[&SmallRequest],
        deadline: Instant,
        on_reply: impl FnMut(usize, WipedVec),
    ) {
        let info = OperationInfo {
            name: "",
            repeatable: true,
            quick: true,
            is_write: false,
            reads_store: false,
            order: Order::Read,
            secret: false,
        };
        let silence_limit = self.silence_limit(info, deadline);
        // The caller repeats the requests without a reply, each with its whole timeout.
        let until = self.engines.halfway(deadline, &RetryState::default());
        let Some(connection) = &mut self.connection else { return };
        if connection.round_trip_batch(requests, until, silence_limit, on_reply).is_err() {
            self.connection = None;
            self.engines.mark_failed(self.current);
        }
    }
}
