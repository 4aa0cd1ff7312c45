//! Nonces of AES-GCM. No nonce may be used twice with one key, on any engine, even if the key was
//! imported several times.

use std::collections::HashMap;

use aws_lc_rs::rand;
use keycore_wire::{KeyId, RefusalCode};

use crate::denial::Denial;

/// Maximum number of encryptions under one key during the life of this process. SP 800-38D, section
/// 8.3, allows this many in total with random nonces, which gives a collision probability of 2^-33.
/// The encryptions of other engines and of earlier processes are not counted.
const MAX_INVOCATIONS: u64 = 1 << 32;

/// The construction of SP 800-38D, section 8.2.2: 96 random bits for each nonce.
///
/// A counter would need fewer bits, but a virtual machine may be cloned or restored from a
/// snapshot. Then the counter would repeat, and two texts would be encrypted with one nonce, which
/// reveals both and the authentication key. aws-lc mixes the CPU's hardware randomness into each
/// nonce, so that clones with identical memory still generate different nonces.
pub(crate) struct GcmNonces {
    invocations: HashMap<KeyId, u64>,
}

impl GcmNonces {
    pub(crate) fn new() -> Self {
        Self { invocations: HashMap::new() }
    }

    /// Returns the nonce for the next encryption under `key`.
    ///
    /// # Errors
    ///
    /// `KeyExhausted` after 2^32 encryptions by this engine.
    pub(crate) fn next(&mut self, key: KeyId) -> Result<[u8; 12], Denial> {
        let used = self.invocations.entry(key).or_default();
        if *used >= MAX_INVOCATIONS {
            return Err(Denial::new(
                RefusalCode::KeyExhausted,
                "the key has reached its limit of encryptions with random nonces; generate a \
                 new one: hsm key rotate",
            ));
        }
        *used += 1;
        let mut nonce = [0; 12];
        rand::fill(&mut nonce)?;
        Ok(nonce)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    const KEY: KeyId = KeyId([1; 16]);

    #[test]
    fn a_cloned_generator_produces_different_nonces() {
        let mut engine = GcmNonces::new();
        let mut seen = HashSet::from([engine.next(KEY).ok().unwrap()]);
        let mut clone = GcmNonces { invocations: engine.invocations.clone() };
        for nonces in [&mut engine, &mut clone] {
            for key in [KEY, KeyId([2; 16])] {
                for _ in 0..1000 {
                    assert!(seen.insert(nonces.next(key).ok().unwrap()));
                }
            }
        }
    }

    #[test]
    fn a_key_is_exhausted_after_as_many_encryptions_as_the_standard_allows() {
        let mut nonces = GcmNonces::new();
        nonces.invocations.insert(KEY, MAX_INVOCATIONS - 1);
        assert!(nonces.next(KEY).is_ok());
        assert_eq!(nonces.next(KEY).unwrap_err().refusal.code, RefusalCode::KeyExhausted);
        assert!(nonces.next(KeyId([2; 16])).is_ok(), "other keys are unaffected");
    }
}
