//! Wraps secrets with an AES key in the token, which leaves no public key to attack.
//!
//! The mode is CBC without padding. Tokens disagree on who chooses the IV of GCM, and TPMs lack it.
//! The secret is a random key for AES-GCM, so a changed ciphertext is still detected.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use cryptoki::error::Error;
use cryptoki::mechanism::Mechanism;
use cryptoki::object::{Attribute, AttributeType, KeyType, ObjectClass, ObjectHandle};
use keycore_link::device::KeyReference;
use zeroize::Zeroizing;

use super::error::{describe, device_fault, is_about_request, is_session_lost};
use super::{TokenSession, objects};
use crate::failure::Fault;
use crate::protocol::{WrapMethod, Wrapped};

const KEY_LEN: u8 = 32;
const IV_LEN: usize = 16;

/// Finds or generates an AES-256 key, and proves that it wraps. A token may generate keys that its
/// user is not allowed to use.
pub(super) fn ensure_key(session: &TokenSession, key: &KeyReference) -> Result<(), Fault> {
    let mut found = objects::search(session, ObjectClass::SECRET_KEY, Some(&key.id), None)?;
    if found.is_empty() {
        found = objects::with_assigned_id(session, ObjectClass::SECRET_KEY, key)?;
    }
    if !found.is_empty() {
        return prove(session, objects::only(session, &found, "has the new key's id")?);
    }
    let template = [
        Attribute::Class(ObjectClass::SECRET_KEY),
        Attribute::KeyType(KeyType::AES),
        Attribute::ValueLen(usize::from(KEY_LEN).try_into().map_err(device_fault)?),
        Attribute::Id(key.id.clone()),
        Attribute::Label(key.label.clone().into_bytes()),
        Attribute::Token(true),
        Attribute::Private(true),
        Attribute::Sensitive(true),
        Attribute::Extractable(false),
        Attribute::Encrypt(true),
        Attribute::Decrypt(true),
        // Some tokens allow every use by default.
        Attribute::Wrap(false),
        Attribute::Unwrap(false),
        Attribute::Derive(false),
        Attribute::Sign(false),
        Attribute::Verify(false),
    ];
    let object = session
        .handle
        .generate_key(&Mechanism::AesKeyGen, &template)
        .map_err(|error| refusal("the device can't generate an AES key", error))?;
    prove(session, object).inspect_err(|_| {
        let _best_effort = session.handle.destroy_object(object);
    })
}

/// Returns the IV and the ciphertext. The length of `secret` must be a multiple of 16.
pub(super) fn wrap(
    session: &TokenSession,
    key: ObjectHandle,
    secret: &[u8],
) -> Result<Wrapped, Fault> {
    if objects::flag(session, key, AttributeType::Extractable)? == Some(true) {
        return Err(Fault::refused("the AES key is extractable: choose another key"));
    }
    if objects::value_len(session, key)?.is_some_and(|len| len < usize::from(KEY_LEN)) {
        return Err(Fault::refused("the AES key has fewer than 256 bits: choose another key"));
    }
    let mut iv = [0; IV_LEN];
    aws_lc_rs::rand::fill(&mut iv).map_err(|_| Fault::refused("no random numbers"))?;
    let blocks = session
        .handle
        .encrypt(&Mechanism::AesCbc(iv), key, secret)
        .map_err(|error| refusal("the key can't encrypt with AES-CBC", error))?;
    let ciphertext = [&iv[..], &blocks].concat();
    verify_slices_are_equal(&Zeroizing::new(unwrap(session, key, &ciphertext)?), secret)
        .map_err(|_| Fault::refused("the device decrypts AES-CBC incorrectly"))?;
    Ok(Wrapped { method: WrapMethod::AesCbc, ciphertext, key: None })
}

pub(super) fn unwrap(
    session: &TokenSession,
    key: ObjectHandle,
    ciphertext: &[u8],
) -> Result<Vec<u8>, Fault> {
    let Some((iv, blocks)) = ciphertext.split_first_chunk() else {
        return Err(Fault::refused("the wrapped key is too short"));
    };
    session
        .handle
        .decrypt(&Mechanism::AesCbc(*iv), key, blocks)
        .map_err(|error| refusal("the key can't decrypt the secret", error))
}

fn prove(session: &TokenSession, key: ObjectHandle) -> Result<(), Fault> {
    wrap(session, key, &[0; KEY_LEN as usize]).map(drop)
}

/// A refusal makes the link choose RSA, so a general error is none: the next attempt may succeed.
fn refusal(problem: &str, error: Error) -> Fault {
    if is_session_lost(&error) {
        return device_fault(error);
    }
    if !is_about_request(&error) {
        return Fault::Device(format!(
            "{problem} ({}); if the device lacks AES, name an RSA key with wrap-unseal --key",
            describe(&error)
        ));
    }
    Fault::refused(format!("{problem} ({})", describe(&error)))
}
