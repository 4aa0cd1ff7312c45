//! An exhaustive check of the attribute rules: every set that a new key can have, and every change.
//!
//! The assertions on new keys and on single changes give, by induction, those on a key's history.
//! They name attributes one by one, so that a mistake in the policy's constants can't hide in them.

use std::collections::HashSet;

use keycore_wire::Attribute::{
    AlwaysSensitive, Decrypt, Derive, Encrypt, Extractable, Local, NeverExtractable, Pkcs1Decrypt,
    Private, Sensitive, Sign, TlsClient, TlsServer, Token, Trusted, Unwrap, Verify, Wrap,
    WrapWithTrusted,
};
use keycore_wire::{
    Attribute, Attributes, KeyAlgorithm, KeyId, KeyInfo, KeyTemplate, UnixMillis, UserId,
};

use super::attributes::{self, Origin};
use super::wrapping;
use crate::options::RsaPurposes;

const SIGNING: Attributes = Attributes::of(&[Sign, Verify]);
const ENCRYPTION: Attributes = Attributes::of(&[Encrypt, Decrypt]);
const WRAPPING: Attributes = Attributes::of(&[Wrap, Unwrap]);
const DERIVATION: Attributes = Attributes::of(&[Derive]);
const SERVER: Attributes = Attributes::of(&[TlsServer]);
const CLIENT: Attributes = Attributes::of(&[TlsClient]);
const PURPOSES: [Attributes; 6] = [SIGNING, ENCRYPTION, WRAPPING, DERIVATION, SERVER, CLIENT];

/// The attributes that state facts about a key's origin.
const HISTORY: Attributes = Attributes::of(&[Local, AlwaysSensitive, NeverExtractable]);

const ALL: Attributes = Attributes::of(Attribute::ALL);

/// The attributes that only the engine or an admin sets.
const RESERVED: Attributes = HISTORY.with(Attributes::of(&[Private, Trusted]));

/// The sources whose templates the policy checks. The others follow from them: see [`in_device`].
const REQUESTED_SOURCES: [Source; 5] = [
    Source::Generated,
    Source::Imported,
    Source::Derived,
    Source::Unwrapped,
    Source::UnwrappedByTrusted,
];

/// The ways to create a key. Rotation generates or imports its new key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    Generated,
    GeneratedInDevice,
    Imported,
    Adopted,
    Derived,
    Unwrapped,
    UnwrappedByTrusted,
}

#[test]
#[ignore = "slow"]
fn no_history_of_a_key_breaks_an_attribute_rule() {
    use KeyAlgorithm::{Aes256, Ed25519, GenericSecret, MlKem768, P256, Rsa2048, Secp256k1};
    // One for each row of the table of types in docs/keys.md.
    let sample = vec![Rsa2048, P256, Ed25519, Secp256k1, MlKem768, Aes256, GenericSecret(32)];
    let algorithms = hsm_hosts::sample_or_full(sample, KeyAlgorithm::all().collect());
    let mut templates = 0;
    let mut set_count = 0;
    let mut changes = 0;
    for &algorithm in &algorithms {
        for rsa in [RsaPurposes::One, RsaPurposes::SignAndDecrypt] {
            let mut sets = HashSet::new();
            for source in REQUESTED_SOURCES {
                let mut create = creator(source, algorithm, rsa);
                let mut accept = |requested| {
                    templates += 1;
                    let Some(created) = create(requested) else { return false };
                    for (source, key) in
                        in_device(source, created).into_iter().chain([(source, created)])
                    {
                        check_new_key(source, algorithm, rsa, key);
                        sets.insert(key);
                    }
                    true
                };
                for requested in subsets(ALL.without(RESERVED)) {
                    if accept(requested) {
                        for claimed in subsets(RESERVED).filter(|claimed| !claimed.is_empty()) {
                            assert!(!accept(requested.with(claimed)), "a template has {claimed}");
                        }
                    }
                }
            }
            assert!(!sets.is_empty(), "no {algorithm} key can be created");
            let mut pending: Vec<_> = sets.iter().copied().collect();
            while let Some(old) = pending.pop() {
                for (new, by_admin) in successors(algorithm, old) {
                    check_change(old, new, by_admin);
                    changes += 1;
                    if sets.insert(new) {
                        pending.push(new);
                    }
                }
            }
            set_count += sets.len();
        }
    }
    println!(
        "attribute rules: {} algorithms, {templates} templates, {set_count} reachable sets, \
         {changes} changes",
        algorithms.len()
    );
}

/// Tries the sets that the test above leaves out. Their refusal does not depend on the algorithm.
#[test]
#[ignore = "slow"]
fn no_template_has_a_reserved_or_unknown_attribute() {
    for bit in (0..u32::BITS).map(|shift| 1 << shift) {
        assert_eq!(Attributes::try_from(bit).is_ok(), u32::from(ALL) & bit != 0, "{bit:#x}");
    }
    let mut templates = 0;
    for source in hsm_hosts::sample_or_full(&REQUESTED_SOURCES[..1], &REQUESTED_SOURCES) {
        let mut create = creator(*source, KeyAlgorithm::Rsa2048, RsaPurposes::SignAndDecrypt);
        for requested in subsets(ALL).filter(|requested| requested.has_any(RESERVED)) {
            assert_eq!(create(requested), None, "{source:?} key {requested}");
            templates += 1;
        }
    }
    println!("attribute rules: all {templates} templates with a reserved attribute are refused");
}

/// Returns the counterpart of a new key in a device. This allows more keys than devices do.
fn in_device(source: Source, key: Attributes) -> Option<(Source, Attributes)> {
    match source {
        _ if key.has(Extractable) => None,
        Source::Generated => Some((Source::GeneratedInDevice, key.set(Local, false))),
        Source::Imported => Some((Source::Adopted, key.set(NeverExtractable, true))),
        _ => None,
    }
}

/// Returns a function from the requested attributes to those of the new key.
///
/// An unwrap template only edits the requested attributes, so it reaches no other set.
fn creator(
    source: Source,
    algorithm: KeyAlgorithm,
    rsa: RsaPurposes,
) -> impl FnMut(Attributes) -> Option<Attributes> {
    let mut template = KeyTemplate::new("key".parse().unwrap(), Attributes::NONE);
    let parent = KeyInfo {
        id: KeyId([1; 16]),
        owner: UserId([2; 16]),
        label: "parent".parse().unwrap(),
        algorithm: KeyAlgorithm::Aes256,
        attributes: Attributes::of(&[Unwrap, Derive, Local])
            .set(Trusted, source == Source::UnwrappedByTrusted),
        spki_sha256: None,
        check_value: [0; 3],
        quorum_management: 0,
        quorum_usage: 0,
        wrap_template: None,
        unwrap_template: None,
        predecessor: None,
        retired_until: None,
        created_at: UnixMillis(0),
    };
    move |requested| {
        template.attributes = requested;
        let new_key = |origin| attributes::for_new_key(origin, algorithm, &template, rsa);
        match source {
            Source::Generated | Source::GeneratedInDevice => new_key(Origin::Generated),
            Source::Imported | Source::Adopted => new_key(Origin::Imported),
            Source::Derived => wrapping::attributes_of_derived(&parent, algorithm, &template),
            Source::Unwrapped | Source::UnwrappedByTrusted => {
                wrapping::attributes_of_unwrapped(&parent, algorithm, &template, rsa)
            }
        }
        .ok()
    }
}

/// Returns the sets that one request can turn `old` into, and whether an admin sends it.
///
/// `ChangeKey` changes any number of attributes at once. A disabled key's attributes are only
/// hidden: changes start from the whole set.
fn successors(algorithm: KeyAlgorithm, old: Attributes) -> Vec<(Attributes, bool)> {
    let changeable = |by_admin| {
        let may_change = |attribute: &Attribute| {
            attributes::check_change(old, *attribute, !old.has(*attribute), by_admin).is_ok()
        };
        let changeable: Vec<_> = Attribute::ALL.iter().copied().filter(may_change).collect();
        let toggled = subsets(Attributes::of(&changeable)).filter(|toggled| !toggled.is_empty());
        toggled.map(move |toggled| (old.with(toggled).without(old.and(toggled)), by_admin))
    };
    let mut found: Vec<_> = changeable(true).collect();
    if attributes::check_modifiable(old).is_ok() {
        let rsa = RsaPurposes::SignAndDecrypt;
        let is_valid = |new| attributes::check_compatible(algorithm, new, rsa).is_ok();
        found.extend(changeable(false).filter(|(new, _)| is_valid(*new)));
        // `KeepKey`.
        found.push((old.set(Token, true), false));
        // Rotation, which does not check what remains of the old key.
        found.push((old.without(Attributes::of(&[Sign, Encrypt, Wrap])), false));
        found.push((old.set(Wrap, false), false));
    }
    found
}

fn check_new_key(source: Source, algorithm: KeyAlgorithm, rsa: RsaPurposes, key: Attributes) {
    let require =
        |holds: bool, rule: &str| assert!(holds, "{source:?} {algorithm} key {key}: {rule}");
    let purposes: Vec<_> = PURPOSES.into_iter().filter(|purpose| key.has_any(*purpose)).collect();
    let may_have_two = algorithm.is_rsa() && rsa == RsaPurposes::SignAndDecrypt;
    require(
        purposes.len() <= 1 || may_have_two && purposes == [SIGNING, ENCRYPTION],
        "one purpose",
    );
    let is_confined = key.has(Sensitive) && !key.has(Extractable);
    let acts_on_keys = key.has_any(WRAPPING.with(DERIVATION));
    require(is_confined || !acts_on_keys, "keys that wrap or derive stay in the engine");
    require(is_confined || !key.has_any(SERVER.with(CLIENT)), "TLS keys stay in the engine");
    let history = match source {
        Source::Generated => HISTORY,
        Source::GeneratedInDevice => HISTORY.set(Local, false),
        Source::Adopted => Attributes::of(&[NeverExtractable]),
        _ => Attributes::NONE,
    };
    require(history.has_all(key.and(HISTORY)), "it claims only what is true of its origin");
    require(!key.has_all(Attributes::of(&[NeverExtractable, Extractable])), "never extractable");
    require(key.has(Sensitive) || !key.has(AlwaysSensitive), "always sensitive");
    require(!key.has(Trusted), "only an admin trusts a key");
    if matches!(source, Source::Derived | Source::Unwrapped | Source::UnwrappedByTrusted) {
        require(key.has(Sensitive) && !acts_on_keys, "a copy is sensitive, and wraps nothing");
    }
    require(key.has(WrapWithTrusted) || source != Source::UnwrappedByTrusted, "wrap-with-trusted");
}

fn check_change(old: Attributes, new: Attributes, by_admin: bool) {
    let require = |holds: bool, rule: &str| assert!(holds, "from {old} to {new}: {rule}");
    let gained = new.without(old);
    let lost = old.without(new);
    let changed = gained.with(lost);
    let usages = PURPOSES.into_iter().fold(Attributes::of(&[Pkcs1Decrypt]), Attributes::with);
    require(!gained.has_any(usages), "no usage is added");
    require(!gained.has(Extractable), "no key becomes extractable");
    require(!lost.has_any(Attributes::of(&[Sensitive, WrapWithTrusted])), "protections stay");
    require(!lost.has_any(SERVER.with(CLIENT)), "a TLS key stays one");
    require(!changed.has_any(HISTORY), "its origin does not change");
    match by_admin {
        true => require(changed == Attributes::of(&[Trusted]), "admins change only trusted"),
        false => require(!changed.has(Trusted), "only an admin trusts a key"),
    }
}

/// Returns every subset of `set`.
fn subsets(set: Attributes) -> impl Iterator<Item = Attributes> {
    let all = u32::from(set);
    std::iter::successors(Some(all), move |bits| bits.checked_sub(1).map(|bits| bits & all))
        .map(|bits| Attributes::try_from(bits).unwrap())
}
