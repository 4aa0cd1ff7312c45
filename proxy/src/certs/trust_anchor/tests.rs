use data_encoding::HEXLOWER;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

/// A pattern's bounds for one arc.
type Bounds = (u128, Option<u128>);

fn encode_arc(mut value: u128) -> Vec<u8> {
    let mut bytes = vec![(value % 128) as u8];
    while value >= 128 {
        value /= 128;
        bytes.insert(0, (value % 128) as u8 | 0x80);
    }
    bytes
}

fn encode_id(arcs: &[u128]) -> Vec<u8> {
    arcs.iter().flat_map(|&arc| encode_arc(arc)).collect()
}

fn encode_pattern(pattern: &[Bounds]) -> Vec<u8> {
    let encode = |&(min, max): &Bounds| [encode_arc(min), max.map_or(vec![0x80], encode_arc)];
    pattern.iter().flat_map(encode).flatten().collect()
}

fn with_length(width: usize, content: &[u8]) -> Vec<u8> {
    [&content.len().to_be_bytes()[size_of::<usize>() - width..], content].concat()
}

/// Encodes a client's IDs, or the patterns of a chain's groups.
fn list(items: &[Vec<u8>]) -> Vec<u8> {
    with_length(2, &items.iter().flat_map(|it| with_length(1, it)).collect::<Vec<_>>())
}

fn properties(all: &[(u16, Vec<u8>)]) -> Vec<u8> {
    let encode = |(kind, data): &(u16, Vec<u8>)| [kind.to_be_bytes().into(), with_length(2, data)];
    with_length(2, &all.iter().flat_map(encode).flatten().collect::<Vec<_>>())
}

/// Small values often match each other, and the others are at the limits of an encoded length.
fn arc() -> impl Strategy<Value = u128> {
    let limit =
        (1_u32..11, 0_u128..3).prop_map(|(digits, offset)| 128_u128.pow(digits) - 1 + offset);
    prop_oneof![3 => 0_u128..3, 1 => limit]
}

fn pattern() -> impl Strategy<Value = Vec<Bounds>> {
    vec((arc(), proptest::option::of(arc())), 1..3)
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(2000)
    })]

    #[test]
    fn a_chain_is_requested_exactly_if_an_id_matches_numerically(
        own in vec(arc(), 1..3),
        groups in vec(pattern(), 0..3),
        unknown in vec(any::<u8>(), 0..8),
        ids in vec(vec(arc(), 1..3), 1..4),
    ) {
        let is_within = |id: &[u128], group: &[Bounds]| {
            id.len() == group.len()
                && id.iter().zip(group).all(|(arc, (min, max))| {
                    arc >= min && max.is_none_or(|max| *arc <= max)
                })
        };
        let expected = ids.iter().any(|id| *id == own || groups.iter().any(|it| is_within(id, it)));

        let groups: Vec<_> = groups.iter().map(|it| encode_pattern(it)).collect();
        let encoded = properties(&[(0, encode_id(&own)), (1, list(&groups)), (2, unknown)]);
        let extension = list(&ids.iter().map(|it| encode_id(it)).collect::<Vec<_>>());
        let requested = RequestedAnchors::parse(&extension).unwrap();
        prop_assert_eq!(TrustAnchor::parse(&encoded).unwrap().is_requested(&requested), expected);

        for end in 0..encoded.len() {
            prop_assert_eq!(TrustAnchor::parse(&encoded[..end]), Err(AnchorError::Damaged));
        }
        for end in 0..extension.len() {
            prop_assert_eq!(RequestedAnchors::parse(&extension[..end]), None);
        }
    }

    #[test]
    fn arbitrary_lists_are_refused_or_read_without_loss(
        content in vec(prop_oneof![0_u8..4, Just(0x80), any::<u8>()], 0..12),
        pattern in vec(prop_oneof![0_u8..4, Just(0x80), any::<u8>()], 0..8),
    ) {
        let bytes = with_length(2, &content);
        if let Some(RequestedAnchors(ids)) = RequestedAnchors::parse(&bytes) {
            prop_assert_eq!(&list(&ids.iter().map(|it| it.to_vec()).collect::<Vec<_>>()), &bytes);
        }
        if let Ok(TrustAnchor { id: Some(id), .. }) = TrustAnchor::parse(&bytes) {
            prop_assert_eq!(&content[4..4 + id.len()], id);
        }
        prop_assert!(content.is_empty() || is_id(&content) || !contains(&pattern, &content));
    }
}

#[test]
fn malformed_ids_and_patterns_match_nothing() {
    let hex = |text: &str| HEXLOWER.decode(text.as_bytes()).unwrap();
    assert!(contains(&hex("81fd5981fd59"), &hex("81fd59")));
    for (pattern, id) in [
        ("81fd59", "81fd59"),
        ("81fd", "81fd59"),
        ("81fd5981ffff", "81fd59"),
        ("8042", "00"),
        ("0080", "8001"),
        ("0080", "81"),
    ] {
        assert!(!contains(&hex(pattern), &hex(id)), "{pattern} {id}");
    }
}

#[test]
fn properties_must_be_sorted_and_within_the_limits() {
    let parse = |all: &[(u16, Vec<u8>)]| TrustAnchor::parse(&properties(all)).map(drop);
    let groups = |count| (1, list(&vec![vec![1, 1]; count]));
    assert_eq!(parse(&[(0, vec![1; MAX_ID_LEN]), groups(MAX_GROUPS)]), Ok(()));
    assert_eq!(parse(&[groups(MAX_GROUPS + 1)]), Err(AnchorError::TooManyGroups));
    for damaged in [
        &[groups(1), (0, vec![1])][..],
        &[(7, vec![]), (7, vec![])],
        &[(0, vec![])],
        &[(0, vec![1; MAX_ID_LEN + 1])],
        &[(0, vec![0x81])],
        &[(1, vec![0, 2, 5, 1])],
    ] {
        assert_eq!(parse(damaged), Err(AnchorError::Damaged), "{damaged:?}");
    }
}

#[test]
fn a_clients_list_is_limited() {
    let is_accepted = |count| RequestedAnchors::parse(&list(&vec![vec![1]; count])).is_some();
    assert_eq!(
        [0, 1, MAX_REQUESTED, MAX_REQUESTED + 1].map(is_accepted),
        [false, true, true, false]
    );
    assert_eq!(RequestedAnchors::parse(&list(&[vec![1], vec![]])), None);
}

#[test]
fn a_ca_is_in_all_of_its_landmark_groups() {
    let ca = encode_id(&[32473, 1]);
    assert_eq!(dotted(&ca), "32473.1");
    let groups = landmark_groups(&ca);
    assert!(contains(&groups, &encode_id(&[32473, 1, 2, 8, 4200])));
    for other in [&[32473, 1, 1, 8, 42][..], &[32473, 2, 2, 8, 42], &[32473, 1, 2, 8]] {
        assert!(!contains(&groups, &encode_id(other)), "{other:?}");
    }
}
