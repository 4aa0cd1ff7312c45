//! Requests of several threads, sent together on one connection. This saves system calls on both
//! sides.

use std::time::Instant;

use keycore_wire::{Effect, Operation};
use zeroize::Zeroizing;

use super::Client;
use crate::operation::Traits;
use crate::session::encoded;

/// Longest body of a request that is sent with others. With longer ones, both sides could wait
/// until the other has read.
const MAX_SMALL: usize = 1024;

/// A request that may be sent together with others: a small use of a key, which may be repeated.
pub struct SmallRequest {
    pub(super) body: Zeroizing<Vec<u8>>,
    pub(super) secret: bool,
}

impl SmallRequest {
    /// Encodes a request; `None` if it has to be sent alone.
    pub fn of<T: Operation>(operation: &T) -> Option<Self> {
        let traits = const { Traits::of::<T>() };
        if T::ROW.effect != Effect::Use || !traits.repeatable || !traits.quick {
            return None;
        }
        let body = encoded(operation);
        (body.len() <= MAX_SMALL).then_some(Self { body, secret: traits.secret })
    }
}

impl Client {
    /// Sends requests to the engine in use, and hands over the body of each answer as it comes,
    /// with the position of its request. What gets no answer has to be sent again by
    /// [`Client::call`], which finds another engine.
    pub fn call_together(
        &mut self,
        requests: &[&SmallRequest],
        deadline: Instant,
        answered: impl FnMut(usize, Zeroizing<Vec<u8>>),
    ) {
        let traits =
            Traits { name: "", repeatable: true, quick: true, changes: false, secret: false };
        let silence_limit = self.silence_limit(traits, deadline);
        let Some(link) = &mut self.link else { return };
        if link.ask_together(requests, deadline, silence_limit, answered).is_err() {
            self.link = None;
            self.engines.failed(self.current);
        }
    }
}
