//! Tests of quorum reachability.

use keycore_wire::{Attributes, KeyAlgorithm, MAX_QUORUM, UnixMillis};

use super::*;

const HAS_KEY: bool = true;
const NO_KEY: bool = false;

#[test]
fn a_key_quorum_is_reachable_if_enough_of_its_users_can_approve() {
    // Each case: whether the owner and the sharees have registered an approval key, then the
    // highest reachable management and usage thresholds.
    for (owner, sharees, max_management, max_usage) in [
        (HAS_KEY, &[][..], 0, 0),
        (NO_KEY, &[HAS_KEY], 1, 1),
        (HAS_KEY, &[HAS_KEY], 1, 1),
        (HAS_KEY, &[NO_KEY], 0, 1),
        (NO_KEY, &[NO_KEY, NO_KEY], 0, 0),
        (NO_KEY, &[HAS_KEY, HAS_KEY], 2, 2),
        (HAS_KEY, &[HAS_KEY, HAS_KEY], 2, 2),
        (HAS_KEY, &[HAS_KEY, NO_KEY], 1, 2),
        (HAS_KEY, &[HAS_KEY, HAS_KEY, NO_KEY], 2, 3),
        (HAS_KEY, &[HAS_KEY; 8], 8, 8),
    ] {
        for value in 0..=MAX_QUORUM {
            let members = format!("{value} of owner {owner}, sharees {sharees:?}");
            let is_within = |max: u8| value <= 1 || value <= max;
            assert_eq!(
                check(&key(value, 0), owner, sharees).is_ok(),
                is_within(max_management),
                "change: {members}"
            );
            assert_eq!(
                check(&key(0, value), owner, sharees).is_ok(),
                is_within(max_usage),
                "use: {members}"
            );
        }
    }
}

fn key(quorum_management: u8, quorum_usage: u8) -> KeyInfo {
    KeyInfo {
        id: KeyId([1; 16]),
        owner: UserId([2; 16]),
        label: "k".parse().unwrap(),
        algorithm: KeyAlgorithm::P256,
        attributes: Attributes::DEFAULT,
        spki_sha256: None,
        check_value: [0; 3],
        quorum_management,
        quorum_usage,
        wrap_template: None,
        unwrap_template: None,
        predecessor: None,
        retired_until: None,
        created_at: UnixMillis(0),
    }
}

#[test]
fn a_cluster_quorum_is_reachable_if_enough_admins_can_approve() {
    // Each case: whether the admins have registered an approval key, whether self-approval is on,
    // and the highest reachable threshold.
    for (admins, self_approval, max) in [
        (&[HAS_KEY][..], false, 0),
        (&[HAS_KEY], true, 1),
        (&[HAS_KEY, NO_KEY], false, 1),
        (&[HAS_KEY, HAS_KEY], false, 1),
        (&[HAS_KEY, HAS_KEY], true, 2),
        (&[HAS_KEY, HAS_KEY, NO_KEY], false, 2),
        (&[HAS_KEY, HAS_KEY, HAS_KEY], false, 2),
        (&[HAS_KEY, HAS_KEY, HAS_KEY], true, 3),
        (&[NO_KEY, NO_KEY], true, 0),
    ] {
        for value in 2..=MAX_QUORUM {
            let settings =
                QuorumSettings { user: value, self_approval, ..QuorumSettings::default() };
            let reachable = check_reachable(admins, &settings).is_ok();
            assert_eq!(
                reachable,
                usize::from(value) <= max,
                "{value} of {admins:?}, self {self_approval}"
            );
        }
        assert!(
            check_reachable(admins, &QuorumSettings { self_approval, ..QuorumSettings::default() })
                .is_ok()
        );
    }
}
