//! A key for tests.

use keycore_wire::{Attributes, KeyAlgorithm, KeyId, KeyInfo, UnixMillis, UserId};

/// Returns sample key metadata. Tests override the fields that they check.
pub(crate) fn key_info(algorithm: KeyAlgorithm, attributes: Attributes) -> KeyInfo {
    KeyInfo {
        id: KeyId([7; 16]),
        owner: UserId([1; 16]),
        label: "own-label".parse().unwrap(),
        algorithm,
        attributes,
        spki_sha256: None,
        check_value: [1, 2, 3],
        quorum_management: 0,
        quorum_usage: 0,
        wrap_template: None,
        unwrap_template: None,
        predecessor: None,
        retired_until: None,
        created_at: UnixMillis(0),
    }
}
