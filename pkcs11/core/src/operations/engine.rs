//! The engines as operations see them.

use keycore_wire::Operation;

use crate::fault::Result;

/// Whoever answers requests.
pub(crate) trait Engine {
    /// Sends a request, and waits for the reply.
    ///
    /// # Errors
    ///
    /// What the engine refuses, and `CKR_DEVICE_ERROR` if there is none.
    fn ask<T: Operation>(&self, request: &T) -> Result<T::Reply>;
}
