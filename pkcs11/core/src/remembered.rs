//! What the functions with pointers have to remember between two calls.

use cryptoki_sys::CK_SESSION_HANDLE;

use crate::fault::Result;
use crate::module::Module;

/// What is remembered of one session.
#[derive(Default)]
pub struct Remembered {
    /// Unused, and kept for compatibility: the library stores no address of its caller.
    pub place_for_iv: Option<usize>,
    /// The signature that `C_VerifySignatureInit` was called with.
    pub signature: Vec<u8>,
}

impl Module {
    /// Reads and changes what is remembered of a session.
    ///
    /// # Errors
    ///
    /// `CKR_SESSION_HANDLE_INVALID`.
    pub fn remember<T>(
        &self,
        session: CK_SESSION_HANDLE,
        change: impl FnOnce(&mut Remembered) -> T,
    ) -> Result<T> {
        self.with(|library| Ok(change(&mut library.session(session)?.remembered)))
    }
}
