//! Tests of the attribute tables.

use keycore_wire::{AttributeTemplate, KeyTemplate};

use super::*;

fn set(names: &str) -> Attributes {
    let parsed: Vec<Attribute> =
        names.split_whitespace().map(|name| name.parse().unwrap()).collect();
    Attributes::of(&parsed)
}

fn template(attributes: Attributes) -> KeyTemplate {
    KeyTemplate { attributes, ..KeyTemplate::new("k".parse().unwrap(), Attributes::NONE) }
}

/// The table of docs/keys.md: whether the user or the engine chooses an attribute, and how it may
/// change.
const TABLE: &str = "
    sign              chosen  off
    verify            chosen  off
    encrypt           chosen  off
    decrypt           chosen  off
    wrap              chosen  off
    unwrap            chosen  off
    derive            chosen  off
    tls-server        chosen  never
    tls-client        chosen  never
    pkcs1-decrypt     chosen  off
    sensitive         chosen  on
    always-sensitive  engine  never
    extractable       chosen  off
    never-extractable engine  never
    private           engine  never
    token             chosen  never
    modifiable        chosen  off
    destroyable       chosen  both
    trusted           engine  admin
    wrap-with-trusted chosen  on
    local             engine  never
";

#[test]
fn attribute_rules_match_the_documented_table() {
    let rows: Vec<_> = TABLE.lines().filter(|line| !line.trim().is_empty()).collect();
    assert_eq!((rows.len(), ATTRIBUTE_RULES.len()), (Attribute::ALL.len(), Attribute::ALL.len()));
    for row in rows {
        let [name, user_settable, change] = row.split_whitespace().collect::<Vec<_>>()[..] else {
            panic!("{row}")
        };
        let attribute: Attribute = name.parse().unwrap();
        let rule = ATTRIBUTE_RULES.iter().find(|rule| rule.attribute == attribute).unwrap();
        let expected = match change {
            "never" => Mutability::Never,
            "on" => Mutability::On,
            "off" => Mutability::Off,
            "both" => Mutability::Both,
            "admin" => Mutability::Admin,
            other => panic!("{other}"),
        };
        assert_eq!(
            (rule.user_settable, rule.change),
            (user_settable == "chosen", expected),
            "{name}"
        );
        if user_settable == "engine" {
            let requested = template(Attributes::SIGN.set(attribute, true));
            assert!(
                for_new_key(Origin::Generated, KeyAlgorithm::P256, &requested, RsaPurposes::One)
                    .is_err(),
                "{name}"
            );
        }
    }
}

/// The usages that keys of each type may have. A `|` separates the purposes.
const USAGES: &[(KeyAlgorithm, &str)] = &[
    (
        KeyAlgorithm::Rsa2048,
        "tls-server | tls-client | sign verify | encrypt decrypt pkcs1-decrypt | wrap unwrap \
         pkcs1-decrypt",
    ),
    (
        KeyAlgorithm::Rsa3072,
        "tls-server | tls-client | sign verify | encrypt decrypt pkcs1-decrypt | wrap unwrap \
         pkcs1-decrypt",
    ),
    (
        KeyAlgorithm::Rsa4096,
        "tls-server | tls-client | sign verify | encrypt decrypt pkcs1-decrypt | wrap unwrap \
         pkcs1-decrypt",
    ),
    (KeyAlgorithm::P256, "tls-server | tls-client | sign verify | derive"),
    (KeyAlgorithm::P384, "tls-server | tls-client | sign verify | derive"),
    (KeyAlgorithm::P521, "tls-server | tls-client | sign verify | derive"),
    (KeyAlgorithm::Ed25519, "tls-server | tls-client | sign verify"),
    (KeyAlgorithm::Secp256k1, "sign verify"),
    (KeyAlgorithm::MlDsa44, "tls-server | tls-client | sign verify"),
    (KeyAlgorithm::MlDsa65, "tls-server | tls-client | sign verify"),
    (KeyAlgorithm::MlDsa87, "tls-server | tls-client | sign verify"),
    (KeyAlgorithm::MlKem512, "encrypt decrypt"),
    (KeyAlgorithm::MlKem768, "encrypt decrypt"),
    (KeyAlgorithm::MlKem1024, "encrypt decrypt"),
    (KeyAlgorithm::Aes128, "sign verify | encrypt decrypt | wrap unwrap | derive"),
    (KeyAlgorithm::Aes192, "sign verify | encrypt decrypt | wrap unwrap | derive"),
    (KeyAlgorithm::Aes256, "sign verify | encrypt decrypt | wrap unwrap | derive"),
    (KeyAlgorithm::GenericSecret(20), "sign verify | derive"),
];

/// Tries all 1024 sets of usages with each key type, both with the default settings and with RSA
/// keys that may sign and decrypt. That setting must allow nothing else.
#[test]
fn usages_must_belong_to_one_purpose_of_the_key_type() {
    let sign_and_decrypt = set("sign verify encrypt decrypt pkcs1-decrypt");
    for (algorithm, purposes) in USAGES {
        let purposes: Vec<_> = purposes.split('|').map(set).collect();
        for bits in 0..1024_u32 {
            let usage = Attributes::try_from(bits).unwrap();
            let is_pkcs1_without_decrypt = usage.has(Attribute::Pkcs1Decrypt)
                && !usage.has_any(set("encrypt decrypt wrap unwrap"));
            let has_one_purpose =
                purposes.iter().any(|purpose| purpose.has_all(usage)) && !is_pkcs1_without_decrypt;
            let signs_and_decrypts =
                algorithm.is_rsa() && sign_and_decrypt.has_all(usage) && !is_pkcs1_without_decrypt;
            let requested = usage.with(Attributes::DEFAULT);
            let is_allowed = |rsa| check_compatible(*algorithm, requested, rsa).is_ok();
            assert_eq!(is_allowed(RsaPurposes::One), has_one_purpose, "{algorithm}: {usage}");
            assert_eq!(
                is_allowed(RsaPurposes::SignAndDecrypt),
                has_one_purpose || signs_and_decrypts,
                "{algorithm}: {usage}"
            );
        }
    }
}

#[test]
fn wrapping_and_derivation_keys_are_sensitive_and_not_extractable() {
    for (usage, may_be_extractable) in [
        ("sign verify", true),
        ("encrypt decrypt", true),
        ("wrap unwrap", false),
        ("wrap", false),
        ("unwrap", false),
        ("derive", false),
    ] {
        let check = |extra| {
            check_compatible(KeyAlgorithm::Aes256, set(usage).with(set(extra)), RsaPurposes::One)
                .is_ok()
        };
        assert_eq!(check("sensitive extractable"), may_be_extractable, "{usage}");
        assert_eq!(check(""), may_be_extractable, "{usage}");
        assert!(check("sensitive"), "{usage}");
    }
    for bound in ["tls-server sensitive extractable", "tls-client sensitive extractable"] {
        assert!(check_compatible(KeyAlgorithm::P256, set(bound), RsaPurposes::One).is_err());
    }
}

#[test]
fn attributes_reflect_the_origin_of_a_key() {
    let attributes_for = |origin, names| {
        for_new_key(origin, KeyAlgorithm::Aes256, &template(set(names)), RsaPurposes::One).ok()
    };
    for (origin, requested, expected_names) in [
        (
            Origin::Generated,
            "sign sensitive",
            "sign sensitive private local always-sensitive never-extractable",
        ),
        (
            Origin::Generated,
            "sign sensitive extractable",
            "sign sensitive extractable private local always-sensitive",
        ),
        (Origin::Generated, "sign", "sign private local never-extractable"),
        (Origin::Imported, "sign sensitive", "sign sensitive private"),
        (Origin::Imported, "wrap sensitive", "wrap sensitive private"),
    ] {
        assert_eq!(
            attributes_for(origin, requested),
            Some(set(expected_names)),
            "{origin:?} {requested}"
        );
    }
}

#[test]
fn only_wrapping_keys_may_have_templates() {
    let requested = |usage: Attributes| KeyTemplate {
        wrap_template: Some(AttributeTemplate::default()),
        ..KeyTemplate::new("k".parse().unwrap(), usage)
    };
    assert!(
        for_new_key(
            Origin::Generated,
            KeyAlgorithm::Aes256,
            &requested(Attributes::WRAP),
            RsaPurposes::One
        )
        .is_ok()
    );
    assert!(
        for_new_key(
            Origin::Generated,
            KeyAlgorithm::Aes256,
            &requested(Attributes::ENCRYPT),
            RsaPurposes::One
        )
        .is_err()
    );
}

/// Tries to turn every attribute on and off, as the owner and as an admin.
#[test]
fn attribute_changes_follow_the_mutability_rules() {
    for rule in ATTRIBUTE_RULES {
        for on in [false, true] {
            let current = Attributes::NONE.set(rule.attribute, !on);
            let is_allowed = |by_admin| check_change(current, rule.attribute, on, by_admin).is_ok();
            let expected = match rule.change {
                Mutability::Never => (false, false),
                Mutability::On => (on, false),
                Mutability::Off => (!on, false),
                Mutability::Both => (true, false),
                Mutability::Admin => (false, true),
            };
            assert_eq!(
                (is_allowed(false), is_allowed(true)),
                expected,
                "{} to {on}",
                rule.attribute
            );
        }
    }
}

#[test]
fn an_owner_may_repeat_a_change_in_one_direction() {
    for (attribute, current) in [(Attribute::Sensitive, false), (Attribute::Extractable, true)] {
        let attributes = Attributes::NONE.set(attribute, current);
        assert!(check_change(attributes, attribute, current, false).is_ok(), "{attribute}");
    }
}

#[test]
fn templates_have_limits() {
    let is_allowed = |template: &KeyTemplate| {
        for_new_key(Origin::Generated, KeyAlgorithm::Aes256, template, RsaPurposes::One).is_ok()
    };
    let wrapping = template(set("unwrap sensitive"));
    for (quorum_usage, expected) in [(8, true), (9, false)] {
        assert_eq!(is_allowed(&KeyTemplate { quorum_usage, ..wrapping.clone() }), expected);
    }
    for (on, off, expected) in
        [("sign", "extractable", true), ("local", "", false), ("", "trusted", false)]
    {
        let unwrap_template = Some(AttributeTemplate { on: set(on), off: set(off) });
        let actual = is_allowed(&KeyTemplate { unwrap_template, ..wrapping.clone() });
        assert_eq!(actual, expected, "{on} {off}");
    }
}

#[test]
fn the_setting_is_suggested_only_where_it_helps() {
    for (usage, helps) in [("sign decrypt", true), ("sign unwrap", false)] {
        let denial = check_compatible(KeyAlgorithm::Rsa2048, set(usage), RsaPurposes::One);
        assert_eq!(denial.unwrap_err().refusal.detail.contains("rsa-sign-and-decrypt"), helps);
    }
}
