//! The type of a new key whose certificate other programs must accept, unless the user names one.

use keycore_wire::{KeyAlgorithm, RefusalCode};

/// The type to generate first.
pub const DEFAULT_KEY_ALGORITHM: KeyAlgorithm = KeyAlgorithm::P384;

/// The type to generate if the device [refuses](is_key_type_refused) the default. It is no longer
/// recommended, so callers warn.
pub const FALLBACK_KEY_ALGORITHM: KeyAlgorithm = KeyAlgorithm::P256;

/// Whether `GenerateKey` has failed because the user's device can't generate this type of key.
///
/// A device that is busy or down is no reason for a weaker key, which might stay for years.
pub fn is_key_type_refused(error: &keycore_client::Error) -> bool {
    matches!(
        error,
        keycore_client::Error::Refused(refusal) if refusal.code == RefusalCode::MechanismNotOffered
    )
}
