//! Tests of attribute values.

use std::sync::Arc;

use aws_lc_rs::encoding::{AsDer, PublicKeyX509Der};
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair};
use cryptoki_sys::{CKA_MECHANISM_TYPE, CKK_EC};
use keycore_wire::{
    GivenNames, NamedKey, ObjectAttribute, ObjectId, ObjectInfo, UnixMillis, UserId,
};

use super::*;
use crate::objects::sample_key::key_info;

fn key(algorithm: KeyAlgorithm, attributes: Attributes) -> Arc<Key> {
    let spki = match algorithm {
        KeyAlgorithm::P256 => {
            let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).unwrap();
            let der: PublicKeyX509Der<'_> = pair.public_key().as_der().unwrap();
            der.as_ref().to_vec()
        }
        _ => Vec::new(),
    };
    let info = key_info(algorithm, attributes);
    Arc::new(Key::from(NamedKey { info, names: GivenNames::default(), spki }))
}

fn value(object: &Object, kind: CK_ATTRIBUTE_TYPE) -> Option<Vec<u8>> {
    match object.attribute(kind) {
        AttributeAnswer::Value(value) => Some(value),
        AttributeAnswer::Sensitive | AttributeAnswer::Unknown => None,
    }
}

#[test]
fn both_halves_of_a_pair_report_their_attributes() {
    let attributes = Attributes::DEFAULT.with(Attributes::SIGN).set(Attribute::Private, true);
    let key = key(KeyAlgorithm::P256, attributes);
    let private = Object::PrivateKey(Arc::clone(&key));
    let public = Object::PublicKey(key);
    for kind in [CKA_ID, CKA_LABEL, CKA_KEY_TYPE, CKA_EC_PARAMS, CKA_EC_POINT, CKA_PUBLIC_KEY_INFO]
    {
        assert!(value(&private, kind).is_some(), "{kind:#x}");
        assert_eq!(value(&private, kind), value(&public, kind), "{kind:#x}");
    }
    assert_eq!(value(&public, CKA_KEY_TYPE).unwrap(), CKK_EC.to_ne_bytes());
    assert_eq!(value(&private, CKA_ID).unwrap(), [7; 16]);
    assert_ne!(value(&private, CKA_UNIQUE_ID), value(&public, CKA_UNIQUE_ID));
    assert!(private.is(CKA_SIGN) && private.is(CKA_PRIVATE) && !private.is(CKA_DERIVE));
    assert!(public.is(CKA_VERIFY) && !public.is(CKA_PRIVATE));
    assert!(private.attribute(CKA_VALUE) == AttributeAnswer::Sensitive);
    for (object, kind) in [
        (&private, CKA_VERIFY),
        (&private, CKA_MODULUS),
        (&private, CKA_PRIVATE_EXPONENT),
        (&public, CKA_SIGN),
        (&public, CKA_VALUE),
        (&public, CKA_MECHANISM_TYPE),
    ] {
        assert!(object.attribute(kind) == AttributeAnswer::Unknown, "{kind:#x}");
    }
}

#[test]
fn tls_key_can_sign_and_shared_key_is_a_read_only_token_object() {
    let key = key(KeyAlgorithm::P256, Attributes::TLS_SERVER);
    let private = Object::PrivateKey(Arc::clone(&key));
    let public = Object::PublicKey(key);
    assert!(private.is(CKA_SIGN) && public.is(CKA_VERIFY));
    assert!(private.is(CKA_TOKEN) && private.is(CKA_SENSITIVE));
    assert!(
        !private.is(CKA_MODIFIABLE) && !private.is(CKA_DESTROYABLE) && !private.is(CKA_COPYABLE)
    );
}

#[test]
fn a_secret_key_has_length_and_check_value() {
    let attributes = Attributes::DEFAULT.with(Attributes::WRAP).set(Attribute::Private, true);
    let aes = Object::SecretKey(key(KeyAlgorithm::Aes256, attributes));
    assert_eq!(value(&aes, CKA_VALUE_LEN).unwrap(), 32_u64.to_ne_bytes());
    assert_eq!(value(&aes, CKA_CHECK_VALUE).unwrap(), [1, 2, 3]);
    assert_eq!(value(&aes, CKA_PUBLIC_KEY_INFO), None);
    let template = Template::default().with_flag(CKA_WRAP, true).with_number(CKA_KEY_TYPE, CKK_AES);
    assert!(aes.matches(&template));
    assert!(!aes.matches(&template.clone().with_flag(CKA_ENCRYPT, true)));
    assert!(
        !aes.matches(&template.with(CKA_VALUE, vec![0; 32])),
        "a search must not match a key's value"
    );
}

#[test]
fn wrapping_constraints_are_encoded_as_a_template() {
    let constraints = AttributeTemplate {
        on: Attributes::of(&[Attribute::Sensitive]),
        off: Attributes::of(&[Attribute::Derive]),
    };
    let expected = Template::default().with_flag(CKA_DERIVE, false).with_flag(CKA_SENSITIVE, true);
    assert!(Template::from_bytes(&nested(Some(constraints))).unwrap() == expected);
    assert!(nested(None).is_empty());
}

#[test]
fn data_objects_have_given_and_default_attributes() {
    let content = ObjectContent {
        class: ObjectClass::Data,
        id: GivenId::default(),
        label: "notes".to_owned().try_into().unwrap(),
        value: b"text".to_vec(),
        attributes: vec![ObjectAttribute { code: CKA_APPLICATION, value: b"editor".to_vec() }],
    };
    let session = session_object_attributes(&content, UniqueId::Session(1));
    let stored = Object::Stored(Arc::new(ObjectInfo {
        id: ObjectId([2; 16]),
        owner: UserId([1; 16]),
        version: 1,
        created_at: UnixMillis(0),
        content,
    }));
    for (kind, expected) in [
        (CKA_APPLICATION, Some(&b"editor"[..])),
        (CKA_LABEL, Some(b"notes")),
        (CKA_VALUE, Some(b"text")),
        (CKA_OBJECT_ID, Some(b"")),
        (CKA_MODIFIABLE, Some(&[1])),
        (CKA_ID, None),
        (CKA_KEY_TYPE, None),
    ] {
        assert_eq!(value(&stored, kind).as_deref(), expected, "{kind:#x}");
        assert_eq!(session.bytes(kind), expected, "{kind:#x}");
    }
    assert!(stored.is(CKA_TOKEN));
    assert_eq!(session.flag(CKA_TOKEN), Ok(Some(false)));
}

/// Applications use trusted certificates as trust anchors.
#[test]
fn users_cannot_mark_objects_as_trusted() {
    let content = ObjectContent {
        class: ObjectClass::Certificate,
        id: GivenId::default(),
        label: keycore_wire::GivenLabel::default(),
        value: Vec::new(),
        attributes: vec![ObjectAttribute { code: CKA_TRUSTED, value: vec![1] }],
    };
    assert_eq!(content_attribute(&content, CKA_TRUSTED), Some(vec![0]));
    assert!(is_builtin_attribute(ObjectClass::Certificate, CKA_TRUSTED), "it can't be changed");
}
