//! Attacks on the key management functions by the keys' own user, as in `keycore-engine`'s tests:
//! Clulow, "On the security of PKCS #11" (2003); Bortolozzo, Centenaro, Focardi and Steel,
//! "Attacking and fixing PKCS#11 security tokens" (Tookan, 2010).
//!
//! PKCS#11 templates can request combinations that the engine's can't, and the library narrows
//! them. So each attack is repeated through the library, and must be refused.

mod sign_and_decrypt;

use std::cell::Cell;

use cryptoki::error::{Error, RvError};
use cryptoki::mechanism::hkdf::{HkdfParams, HkdfSalt};
use cryptoki::mechanism::rsa::{PkcsMgfType, PkcsOaepParams, PkcsOaepSource};
use cryptoki::mechanism::{Mechanism, MechanismType};
use cryptoki::object::{Attribute, AttributeType, KeyType, ObjectClass, ObjectHandle};
use cryptoki::session::Session;
use hsm_e2e::{Token, TokenOptions};

/// A key that the attacker knows.
const KNOWN_KEY: [u8; 32] = [0x42; 32];

const WRAP_USAGE: [Attribute; 2] = [Attribute::Wrap(true), Attribute::Unwrap(true)];
const ENCRYPT_USAGE: [Attribute; 2] = [Attribute::Encrypt(true), Attribute::Decrypt(true)];
const EXTRACTABLE: [Attribute; 3] =
    [Attribute::Sign(true), Attribute::Verify(true), Attribute::Extractable(true)];

const ATTACKS: [fn(&Attacker<'_>); 10] = [
    wrap_and_decrypt_with_one_key,
    wrap_then_change_the_key_to_one_that_decrypts,
    encrypt_and_unwrap_with_one_key,
    wrap_and_unwrap_into_conflicting_roles,
    wrap_with_a_known_key,
    unwrap_again_with_weaker_attributes,
    unset_protective_attributes,
    unwrap_random_data,
    derive_weak_or_wrapping_keys,
    leave_the_choice_to_the_slot,
];

struct Attacker<'a> {
    token: &'a Token,
    session: Session,
    /// Number of keys so far, used for unique labels.
    keys: Cell<u32>,
}

impl Attacker<'_> {
    fn template(&self, extra: &[Attribute]) -> Vec<Attribute> {
        self.keys.set(self.keys.get() + 1);
        let label = format!("attack-{}", self.keys.get()).into_bytes();
        [&[Attribute::Token(true), Attribute::Label(label)], extra].concat()
    }

    fn try_generate(&self, extra: &[Attribute]) -> Result<ObjectHandle, Error> {
        let length = Attribute::ValueLen(32.into());
        self.session
            .generate_key(&Mechanism::AesKeyGen, &self.template(&[&[length], extra].concat()))
    }

    #[track_caller]
    fn generate(&self, extra: &[Attribute]) -> ObjectHandle {
        self.try_generate(extra).expect("a key")
    }

    /// Imports the key that the attacker knows.
    #[track_caller]
    fn import(&self, extra: &[Attribute]) -> ObjectHandle {
        let value = [
            Attribute::Class(ObjectClass::SECRET_KEY),
            Attribute::KeyType(KeyType::AES),
            Attribute::Value(KNOWN_KEY.to_vec()),
        ];
        let template = self.template(&[&value, extra].concat());
        self.session.create_object(&template).expect("a key")
    }

    fn wrap(&self, wrapping_key: ObjectHandle, key: ObjectHandle) -> Result<Vec<u8>, Error> {
        self.session.wrap_key(&Mechanism::AesKeyWrapPad, wrapping_key, key)
    }

    fn unwrap(
        &self,
        wrapping_key: ObjectHandle,
        wrapped: &[u8],
        extra: &[Attribute],
    ) -> Result<ObjectHandle, Error> {
        self.unwrap_with(&Mechanism::AesKeyWrapPad, wrapping_key, wrapped, extra)
    }

    fn unwrap_with(
        &self,
        mechanism: &Mechanism<'_>,
        wrapping_key: ObjectHandle,
        wrapped: &[u8],
        extra: &[Attribute],
    ) -> Result<ObjectHandle, Error> {
        let aes = [Attribute::Class(ObjectClass::SECRET_KEY), Attribute::KeyType(KeyType::AES)];
        let template = self.template(&[&aes, extra].concat());
        self.session.unwrap_key(mechanism, wrapping_key, wrapped, &template)
    }

    fn set_attribute(&self, key: ObjectHandle, attribute: Attribute) -> Result<(), Error> {
        self.session.update_attributes(key, &[attribute])
    }

    /// Returns the value of a boolean attribute.
    fn has(&self, key: ObjectHandle, attribute: AttributeType) -> bool {
        let actual = self.session.get_attributes(key, &[attribute]).expect("attributes");
        match actual[..] {
            [
                Attribute::Wrap(on)
                | Attribute::Unwrap(on)
                | Attribute::Sign(on)
                | Attribute::Encrypt(on)
                | Attribute::Decrypt(on)
                | Attribute::Sensitive(on)
                | Attribute::Extractable(on)
                | Attribute::AlwaysSensitive(on)
                | Attribute::NeverExtractable(on)
                | Attribute::WrapWithTrusted(on)
                | Attribute::Local(on),
            ] => on,
            _ => panic!("{attribute}: {actual:?}"),
        }
    }

    /// Marks a key as trusted, as an admin.
    fn trust(&self, key: ObjectHandle) {
        let actual = self.session.get_attributes(key, &[AttributeType::Id]).expect("attributes");
        let [Attribute::Id(id)] = &actual[..] else { panic!("{actual:?}") };
        let id: String = id.iter().map(|byte| format!("{byte:02x}")).collect();
        let command = format!("key set-attribute {id} --on trusted");
        self.token.installation().as_user("alice", &command).success();
    }
}

fn oaep() -> Mechanism<'static> {
    let hash = MechanismType::SHA256;
    let mask = PkcsMgfType::MGF1_SHA256;
    let oaep = PkcsOaepParams::new(hash, mask, PkcsOaepSource::empty());
    Mechanism::RsaPkcsOaep(oaep)
}

#[track_caller]
fn refused(result: Result<impl Sized, Error>, expected: RvError) {
    match result.map(|_| ()) {
        Err(Error::Pkcs11(actual, _)) if actual == expected => {}
        other => panic!("{other:?}, not {expected:?}"),
    }
}

#[test]
fn attacks_on_keys_are_refused() {
    let token = Token::start();
    let library = token.open();
    let attacker = Attacker { token: &token, session: library.session(), keys: Cell::new(0) };
    for attack in ATTACKS {
        attack(&attacker);
    }
}

/// Between them, the slots have every purpose for every key type, and all other settings.
#[test]
fn attacks_are_refused_with_every_key_policy() {
    const PERMISSIVE: &str = r#"extractable = true
        key-options = ["pkcs1-decrypt", "sha1-sign", "readable-secrets"]"#;
    let token = Token::start();
    for slot in [
        "preset = \"cloudhsm\"".to_owned(),
        format!("{PERMISSIVE}\nprefer = {{ aes = \"wrap\", rsa = \"wrap\", ec = \"derive\" }}"),
        format!("{PERMISSIVE}\nprefer = {{ aes = \"sign\", rsa = \"encrypt\" }}"),
        format!("{PERMISSIVE}\nprefer = {{ aes = \"derive\", generic-secret = \"derive\" }}"),
    ] {
        println!("{slot}");
        token.write_settings("timeout = \"2m\"", &slot);
        let library = token.open();
        let attacker = Attacker { token: &token, session: library.session(), keys: Cell::new(0) };
        for attack in ATTACKS {
            attack(&attacker);
        }
    }
}

/// With `templates = "strict"`, conflicting roles are refused instead of narrowed.
#[test]
fn strict_templates_refuse_conflicting_roles() {
    let token =
        Token::with(TokenOptions { settings: "templates = \"strict\"", ..TokenOptions::default() });
    let library = token.open();
    let attacker = Attacker { token: &token, session: library.session(), keys: Cell::new(0) };
    for both in [
        [Attribute::Wrap(true), Attribute::Decrypt(true)],
        [Attribute::Encrypt(true), Attribute::Unwrap(true)],
        [Attribute::Wrap(true), Attribute::Extractable(true)],
        [Attribute::Wrap(true), Attribute::Sensitive(false)],
    ] {
        refused(attacker.try_generate(&both), RvError::TemplateInconsistent);
    }
}

/// Clulow 3.1: wrap the target with a key, decrypt the blob with the same key.
fn wrap_and_decrypt_with_one_key(attacker: &Attacker<'_>) {
    let both = [Attribute::Wrap(true), Attribute::Decrypt(true)];
    for key in [attacker.generate(&both), attacker.import(&both)] {
        let wraps = attacker.has(key, AttributeType::Wrap);
        let decrypts = attacker.has(key, AttributeType::Decrypt);
        assert!(wraps != decrypts, "{wraps} {decrypts}");
    }
    let kek = attacker.generate(&WRAP_USAGE);
    let target = attacker.generate(&EXTRACTABLE);
    let blob = attacker.wrap(kek, target).expect("a wrapped key");
    refused(
        attacker.session.decrypt(&Mechanism::AesEcb, kek, &blob),
        RvError::KeyFunctionNotPermitted,
    );
}

/// Tookan's first variant: the key gets the two roles one after the other instead of at once.
fn wrap_then_change_the_key_to_one_that_decrypts(attacker: &Attacker<'_>) {
    let kek = attacker.generate(&WRAP_USAGE);
    attacker.wrap(kek, attacker.generate(&EXTRACTABLE)).expect("a wrapped key");
    for usage in [Attribute::Wrap(false), Attribute::Unwrap(false)] {
        attacker.set_attribute(kek, usage).expect("a change");
    }
    for usage in [Attribute::Decrypt(true), Attribute::Wrap(true)] {
        refused(attacker.set_attribute(kek, usage), RvError::AttributeReadOnly);
    }
}

/// Clulow 3.3: encrypt a chosen key, and unwrap it as if it had been wrapped.
fn encrypt_and_unwrap_with_one_key(attacker: &Attacker<'_>) {
    let key = attacker.generate(&[Attribute::Encrypt(true), Attribute::Unwrap(true)]);
    let encrypts = attacker.has(key, AttributeType::Encrypt);
    let unwraps = attacker.has(key, AttributeType::Unwrap);
    assert!(encrypts != unwraps, "{encrypts} {unwraps}");
    let kek = attacker.generate(&WRAP_USAGE);
    refused(
        attacker.session.encrypt(&Mechanism::AesEcb, kek, &KNOWN_KEY),
        RvError::KeyFunctionNotPermitted,
    );
}

/// Tookan A2: one value under two handles, one of which wraps and one decrypts, by wrapping and
/// unwrapping it.
fn wrap_and_unwrap_into_conflicting_roles(attacker: &Attacker<'_>) {
    // A key that wraps is not extractable, so it can't get a second handle.
    let kek = attacker.generate(&[&WRAP_USAGE[..], &[Attribute::Extractable(true)]].concat());
    assert!(!attacker.has(kek, AttributeType::Extractable));
    let other = attacker.generate(&WRAP_USAGE);
    refused(attacker.wrap(other, kek), RvError::KeyUnextractable);
    refused(attacker.set_attribute(kek, Attribute::Extractable(true)), RvError::AttributeReadOnly);
    // An extractable key can be unwrapped as a decryption key, but not as a wrapping key.
    let data = attacker.generate(&[&ENCRYPT_USAGE[..], &[Attribute::Extractable(true)]].concat());
    let blob = attacker.wrap(kek, data).expect("a wrapped key");
    attacker.unwrap(kek, &blob, &ENCRYPT_USAGE).expect("a key");
    for usage in [Attribute::Wrap(true), Attribute::Unwrap(true), Attribute::Derive(true)] {
        refused(attacker.unwrap(kek, &blob, &[usage]), RvError::TemplateInconsistent);
    }
}

/// Clulow 3.2: import a known key, and wrap the target with it.
fn wrap_with_a_known_key(attacker: &Attacker<'_>) {
    let target = attacker.generate(&EXTRACTABLE);
    let known = attacker.import(&WRAP_USAGE);
    refused(attacker.wrap(known, target), RvError::KeyNotWrappable);
    // Only an admin can mark the key as trusted, not its user.
    let trusted = attacker.set_attribute(known, Attribute::Trusted(true));
    assert!(trusted.is_err());
    refused(attacker.wrap(known, target), RvError::KeyNotWrappable);
    attacker.trust(known);
    attacker.wrap(known, target).expect("a wrapped key");
}

/// Clulow 3.4 and Tookan A3: wrap a key, and unwrap it with weaker attributes.
fn unwrap_again_with_weaker_attributes(attacker: &Attacker<'_>) {
    let kek = attacker.generate(&WRAP_USAGE);
    let known = attacker.import(&WRAP_USAGE);
    let target = attacker.generate(&EXTRACTABLE);
    let blob = attacker.wrap(kek, target).expect("a wrapped key");
    let again = attacker.unwrap(kek, &blob, &EXTRACTABLE).expect("a key");
    assert!(
        attacker.has(again, AttributeType::Sensitive),
        "it is sensitive although that was not requested"
    );
    for cleared_attribute in [AttributeType::Local, AttributeType::AlwaysSensitive] {
        assert!(!attacker.has(again, cleared_attribute), "{cleared_attribute}");
    }
    let value =
        attacker.session.get_attributes(again, &[AttributeType::Value]).expect("attributes");
    assert!(value.is_empty(), "{value:?}");
    refused(attacker.wrap(known, again), RvError::KeyNotWrappable);

    // A key that only trusted keys may wrap keeps this restriction after it was wrapped and
    // unwrapped.
    attacker.trust(kek);
    attacker.set_attribute(target, Attribute::WrapWithTrusted(true)).expect("a change");
    let plain = attacker.generate(&WRAP_USAGE);
    refused(attacker.wrap(plain, target), RvError::KeyNotWrappable);
    let blob = attacker.wrap(kek, target).expect("a wrapped key");
    let again = attacker.unwrap(kek, &blob, &EXTRACTABLE).expect("a key");
    assert!(attacker.has(again, AttributeType::WrapWithTrusted));
    refused(attacker.wrap(plain, again), RvError::KeyNotWrappable);
}

/// A protective attribute can't be reverted.
fn unset_protective_attributes(attacker: &Attacker<'_>) {
    let target = attacker.generate(&[&EXTRACTABLE[..], &[Attribute::Sensitive(false)]].concat());
    for (on, off) in [
        (Attribute::Sensitive(true), Attribute::Sensitive(false)),
        (Attribute::WrapWithTrusted(true), Attribute::WrapWithTrusted(false)),
        (Attribute::Extractable(false), Attribute::Extractable(true)),
    ] {
        attacker.set_attribute(target, on).expect("a change");
        refused(attacker.set_attribute(target, off), RvError::AttributeReadOnly);
    }
    refused(attacker.wrap(attacker.generate(&WRAP_USAGE), target), RvError::KeyUnextractable);
    for history in [Attribute::AlwaysSensitive(true), Attribute::NeverExtractable(true)] {
        refused(attacker.set_attribute(target, history), RvError::AttributeReadOnly);
    }
}

/// Clulow 2.3: unwrap random data as keys, until one is weak. Every mechanism authenticates, so
/// this fails.
fn unwrap_random_data(attacker: &Attacker<'_>) {
    let aes = attacker.generate(&WRAP_USAGE);
    let (_public, rsa) = attacker
        .session
        .generate_key_pair(
            &Mechanism::RsaPkcsKeyPairGen,
            &attacker.template(&[Attribute::ModulusBits(2048.into()), Attribute::Wrap(true)]),
            &attacker.template(&[Attribute::Unwrap(true)]),
        )
        .expect("a key");
    for (wrapping_key, mechanism, lengths) in [
        (aes, Mechanism::AesKeyWrap, &[24, 32, 40][..]),
        (aes, Mechanism::AesKeyWrapPad, &[24, 32, 40]),
        (rsa, oaep(), &[256]),
    ] {
        for &length in lengths.iter().cycle().take(30) {
            let random_data = attacker.session.generate_random_vec(length).expect("bytes");
            refused(
                attacker.unwrap_with(&mechanism, wrapping_key, &random_data, &ENCRYPT_USAGE),
                RvError::WrappedKeyInvalid,
            );
        }
    }
}

/// Request no purpose or all of them, and hope for defaults that combine badly.
fn leave_the_choice_to_the_slot(attacker: &Attacker<'_>) {
    let known = attacker.import(&WRAP_USAGE);
    let others = [Attribute::Sign(true), Attribute::Derive(true)];
    for usages in [Vec::new(), [&WRAP_USAGE[..], &ENCRYPT_USAGE, &others].concat()] {
        let key = attacker.generate(&[&usages[..], &[Attribute::Sensitive(false)]].concat());
        let has = |attribute| attacker.has(key, attribute);
        let can_leak = has(AttributeType::Decrypt) || has(AttributeType::Extractable);
        assert!(!(has(AttributeType::Wrap) && can_leak));
        assert!(has(AttributeType::Sensitive) && attacker.wrap(known, key).is_err());
    }
}

/// Clulow 2.4: derive a key that is short enough to be guessed, then longer ones that begin with
/// it; or derive a key that wraps.
fn derive_weak_or_wrapping_keys(attacker: &Attacker<'_>) {
    let length = |length: u64| Attribute::ValueLen(length.into());
    let base = attacker.template(&[Attribute::Derive(true), length(32)]);
    let base =
        attacker.session.generate_key(&Mechanism::GenericSecretKeyGen, &base).expect("a key");
    let derive = |extra: &[Attribute]| {
        let hkdf = HkdfParams::new(MechanismType::SHA256, Some(HkdfSalt::Null), Some(b""));
        let class = Attribute::Class(ObjectClass::SECRET_KEY);
        let template = attacker.template(&[&[class], extra].concat());
        attacker.session.derive_key(&Mechanism::HkdfDerive(hkdf), base, &template)
    };
    for short in 1..14 {
        let secret = Attribute::KeyType(KeyType::GENERIC_SECRET);
        assert!(derive(&[secret, length(short), Attribute::Sign(true)]).is_err(), "{short}");
    }
    let aes = || Attribute::KeyType(KeyType::AES);
    for usage in [Attribute::Wrap(true), Attribute::Derive(true)] {
        refused(derive(&[aes(), length(32), usage]), RvError::TemplateInconsistent);
    }
    let created = derive(&[&[aes(), length(32)], &ENCRYPT_USAGE[..]].concat()).expect("a key");
    assert!(attacker.has(created, AttributeType::Sensitive));
    assert!(!attacker.has(created, AttributeType::Local));
}
