//! The same attacks with `rsa-sign-and-decrypt` enabled.

use std::cell::Cell;
use std::fs;

use cryptoki::error::{Error, RvError};
use cryptoki::mechanism::{Mechanism, MechanismType};
use cryptoki::object::{Attribute, AttributeType, ObjectHandle};
use hsm_e2e::{InstallationOptions, Token, TokenOptions};
use rustix::process::Signal;

use super::{ATTACKS, Attacker, ENCRYPT_USAGE, EXTRACTABLE, KNOWN_KEY, oaep, refused};

const ALLOWED: &str = "rsa-sign-and-decrypt = true\n";

/// The DigestInfo prefix of a SHA-256 digest (RFC 8017, section 9.2).
const SHA256: &[u8] =
    b"\x30\x31\x30\x0d\x06\x09\x60\x86\x48\x01\x65\x03\x04\x02\x01\x05\x00\x04\x20";

fn permissive_token() -> Token {
    let installation =
        InstallationOptions { configuration: ALLOWED, ..InstallationOptions::default() };
    Token::with(TokenOptions { installation, ..TokenOptions::default() })
}

/// Requests a pair that signs and decrypts, and optionally wraps. Returns `(public, private)`.
fn generate_pair(
    attacker: &Attacker<'_>,
    wraps: bool,
) -> Result<(ObjectHandle, ObjectHandle), Error> {
    let public = [Attribute::ModulusBits(2048.into()), Attribute::Wrap(wraps)];
    let private = [
        Attribute::Sign(true),
        Attribute::Decrypt(true),
        Attribute::Unwrap(wraps),
        Attribute::AllowedMechanisms(vec![MechanismType::RSA_PKCS, MechanismType::RSA_PKCS_OAEP]),
    ];
    let public = attacker.template(&public);
    let private = attacker.template(&private);
    attacker.session.generate_key_pair(&Mechanism::RsaPkcsKeyPairGen, &public, &private)
}

#[test]
fn all_attacks_are_still_refused() {
    let token = permissive_token();
    let library = token.open();
    let attacker = Attacker { token: &token, session: library.session(), keys: Cell::new(0) };
    for attack in ATTACKS {
        attack(&attacker);
    }
    wrap_or_unwrap_with_a_key_that_signs_and_decrypts(&attacker);
    confuse_signing_and_decryption(&attacker);
}

/// Clulow's attacks with such a key. It can't wrap or unwrap, even if its template asks for that.
fn wrap_or_unwrap_with_a_key_that_signs_and_decrypts(attacker: &Attacker<'_>) {
    let session = &attacker.session;
    let (public, private) = generate_pair(attacker, true).unwrap();
    assert!(attacker.has(private, AttributeType::Sign));
    let known = session.encrypt(&oaep(), public, &KNOWN_KEY).unwrap();
    assert_eq!(session.decrypt(&oaep(), private, &known).unwrap(), KNOWN_KEY);
    let target = attacker.generate(&EXTRACTABLE);
    refused(session.wrap_key(&oaep(), public, target), RvError::KeyFunctionNotPermitted);
    let unwrapped = attacker.unwrap_with(&oaep(), private, &known, &ENCRYPT_USAGE);
    refused(unwrapped, RvError::KeyFunctionNotPermitted);
    refused(attacker.set_attribute(public, Attribute::Wrap(true)), RvError::AttributeReadOnly);
    refused(attacker.set_attribute(private, Attribute::Unwrap(true)), RvError::AttributeReadOnly);

    // Other types of keys still have one purpose.
    let aes = attacker.generate(&[Attribute::Sign(true), Attribute::Decrypt(true)]);
    assert_ne!(attacker.has(aes, AttributeType::Sign), attacker.has(aes, AttributeType::Decrypt));
}

/// Decrypting is the same computation as signing. The attacker tries to "decrypt" a padded digest
/// to get its signature, and to "sign" a ciphertext to get its plaintext.
fn confuse_signing_and_decryption(attacker: &Attacker<'_>) {
    let session = &attacker.session;
    let (public, private) = generate_pair(attacker, false).unwrap();
    let info = [SHA256, &[0x5a; 32]].concat();
    let padded = [&[0, 1][..], &vec![0xff; 256 - 3 - info.len()], &[0], &info].concat();
    let signature = session.sign(&Mechanism::RsaPkcs, private, &info).unwrap();
    // Implicit rejection: invalid padding yields pseudorandom bytes, which reveal nothing.
    let plaintext = session.decrypt(&Mechanism::RsaPkcs, private, &padded).unwrap();
    assert!(plaintext.len() < signature.len() - 10);
    assert!(
        plaintext.len() < 8 || !signature.windows(plaintext.len()).any(|part| part == plaintext)
    );
    refused(session.decrypt(&oaep(), private, &padded), RvError::EncryptedDataInvalid);
    refused(session.decrypt(&Mechanism::RsaX509, private, &padded), RvError::MechanismInvalid);

    let secret = session.encrypt(&oaep(), public, &KNOWN_KEY).unwrap();
    refused(session.sign(&Mechanism::RsaX509, private, &secret), RvError::MechanismInvalid);
    refused(session.sign(&Mechanism::RsaPkcs, private, &secret), RvError::DataInvalid);
}

/// Without the setting, no such key can be generated. An existing key keeps working, and can only
/// lose usages.
#[test]
fn a_key_signs_and_decrypts_only_if_the_operator_allowed_it() {
    let mut token = permissive_token();
    let library = token.open();
    let attacker = Attacker { token: &token, session: library.session(), keys: Cell::new(0) };
    let (public, private) = generate_pair(&attacker, false).unwrap();
    let Attacker { session, keys, .. } = attacker;
    token.installation_mut().stop_engines(Signal::TERM);
    let file = token.installation().path("engine.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace(ALLOWED, "")).unwrap();
    token.installation_mut().start_engines();
    let attacker = Attacker { token: &token, session, keys };

    let secret = attacker.session.encrypt(&Mechanism::RsaPkcs, public, &KNOWN_KEY).unwrap();
    let decrypt = |key| attacker.session.decrypt(&Mechanism::RsaPkcs, key, &secret);
    assert_eq!(decrypt(private).unwrap(), KNOWN_KEY);
    attacker.set_attribute(private, Attribute::Decrypt(false)).unwrap();
    let (_, narrowed) = generate_pair(&attacker, false).unwrap();
    for key in [private, narrowed] {
        refused(attacker.set_attribute(key, Attribute::Decrypt(true)), RvError::AttributeReadOnly);
        refused(decrypt(key), RvError::KeyFunctionNotPermitted);
        attacker.session.sign(&Mechanism::Sha256RsaPkcs, key, b"message").unwrap();
    }
}
