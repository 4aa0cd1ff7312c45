//! The cached hash subkey of AES-GCM, which would otherwise cost each message a second request.

use std::sync::{Arc, Mutex};

use zeroize::Zeroizing;

use crate::fault::Result;

/// The hash subkey of one AES key. Clones share it, and the last one zeroizes it.
///
/// It never becomes stale, because a key id always names the same material. It grants no use of the
/// key either: each message still needs a request for the block that masks its tag.
#[derive(Clone, Default)]
pub(crate) struct HashSubkey(Arc<Mutex<Option<Zeroizing<[u8; 16]>>>>);

impl HashSubkey {
    /// Returns the cached subkey, or else caches the result of `fetch`.
    ///
    /// Never waits for the lock: after a fork, the thread that holds it does not exist.
    pub(crate) fn get_or_fetch(
        &self,
        fetch: impl FnOnce() -> Result<Zeroizing<[u8; 16]>>,
    ) -> Result<Zeroizing<[u8; 16]>> {
        if let Ok(cached) = self.0.try_lock()
            && let Some(subkey) = &*cached
        {
            return Ok(subkey.clone());
        }
        let subkey = fetch()?;
        if let Ok(mut cached) = self.0.try_lock() {
            *cached = Some(subkey.clone());
        }
        Ok(subkey)
    }

    /// Zeroizes the subkey, unless another thread is using it.
    pub(crate) fn clear(&self) {
        if let Ok(mut cached) = self.0.try_lock() {
            *cached = None;
        }
    }
}
