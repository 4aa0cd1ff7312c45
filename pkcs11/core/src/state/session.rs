//! The state of a PKCS#11 session.

use cryptoki_sys::CK_SLOT_ID;

use crate::objects::unique_id::UniqueId;
use crate::operations::Active;

/// One session.
pub(crate) struct Session {
    pub(crate) slot: CK_SLOT_ID,
    /// Whether it may create, change and delete objects of the token.
    pub(crate) may_write: bool,
    /// The search between `C_FindObjectsInit` and `C_FindObjectsFinal`.
    pub(crate) search: Option<Search>,
    /// Operations that have begun.
    pub(crate) active: Active,
    /// What the functions with pointers remember between two calls.
    pub(crate) remembered: Remembered,
}

/// A search that has begun: what is left to be fetched. It does not change when objects do, but
/// those that are deleted are left out.
pub(crate) struct Search(pub(crate) std::vec::IntoIter<UniqueId>);

/// What is remembered of one session.
#[derive(Default)]
pub struct Remembered {
    /// Unused, and kept for compatibility: the library stores no address of its caller.
    pub place_for_iv: Option<usize>,
    /// The signature that `C_VerifySignatureInit` was called with.
    pub signature: Vec<u8>,
}
