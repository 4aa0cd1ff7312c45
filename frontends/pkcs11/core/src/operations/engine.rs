//! The interface through which operations reach an engine.

use keycore_wire::Operation;

use crate::fault::Result;

/// A receiver of engine requests. Tests substitute a fake.
pub(crate) trait Engine {
    /// Sends a request, and waits for the reply.
    ///
    /// # Errors
    ///
    /// The engine's refusals, and `CKR_DEVICE_ERROR` if no engine is reachable.
    fn call<T: Operation>(&self, request: &T) -> Result<T::Reply>;

    /// Like [`Self::call`], but first uploads the message that the request refers to.
    fn call_with_message<T: Operation>(&self, message: &[u8], request: &T) -> Result<T::Reply>;
}
