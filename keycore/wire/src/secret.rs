//! Secrets in requests and replies, such as passwords, tokens and imported keys.

use core::fmt;

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::wipe::{WipedVec, wipe_vec};

/// Bytes that must not be printed, and are wiped when dropped.
///
/// There is no `Display`, `Clone` or comparison; `Debug` shows nothing of the content.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(#[serde(with = "serde_bytes")] Vec<u8>);

impl Secret {
    /// Takes ownership of the bytes.
    pub fn new(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }

    /// Returns the bytes. Call this only where they are needed.
    pub fn expose(&self) -> &[u8] {
        &self.0
    }

    /// Returns a copy. Use it only where a secret must outlive its owner.
    pub fn duplicate(&self) -> Self {
        Self(self.0.clone())
    }
}

impl From<Zeroizing<Vec<u8>>> for Secret {
    fn from(mut bytes: Zeroizing<Vec<u8>>) -> Self {
        Self(core::mem::take(&mut *bytes))
    }
}

impl From<Secret> for WipedVec {
    fn from(mut secret: Secret) -> Self {
        core::mem::take(&mut secret.0).into()
    }
}

impl Drop for Secret {
    fn drop(&mut self) {
        wipe_vec(&mut self.0);
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_shows_nothing() {
        assert_eq!(format!("{:?}", Secret::new(b"hunter2".to_vec())), "Secret(…)");
    }
}
