//! Generates and destroys key pairs.

use std::thread;
use std::time::{Duration, Instant};

use cryptoki::error::{Error, RvError};
use cryptoki::mechanism::Mechanism;
use cryptoki::object::{Attribute, ObjectClass, ObjectHandle};
use keycore_link::device::{KeyReference, is_temporary_label};
use keycore_sync::lock;
use keycore_wire::KeyAlgorithm;

use super::TokenSession;
use super::error::{describe, fault, is_session_lost};
use super::objects::{self, ID_LEN, search};
use crate::failure::Fault;
use crate::protocol::KeyDescription;
use crate::signature::KeyType;

/// How long to wait for a new key to show up in searches, as in a cluster of HSMs.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(5);
const VISIBILITY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The most searches for a key that is being destroyed. Each returns a few of its duplicates.
const MAX_DESTROY_ROUNDS: usize = 4;

/// A token that lists a smaller maximum for its keys counts in bytes, or does not know.
const MIN_PLAUSIBLE_BITS: usize = 256;

#[derive(Clone, Copy, PartialEq)]
enum Purpose {
    Sign,
    Decrypt,
}

struct KeyPair {
    private: ObjectHandle,
    /// Known only if the pair has just been generated.
    public: Option<ObjectHandle>,
}

pub(super) fn generate_signing_key(
    session: &TokenSession,
    key: &KeyReference,
    algorithm: KeyAlgorithm,
) -> Result<KeyDescription, Fault> {
    let pair = find_or_generate(session, key, KeyType::new(algorithm)?, Purpose::Sign)?;
    let mut description = objects::describe(session, pair.private, key.clone())?;
    if let (None, Some(public)) = (&description.spki, pair.public) {
        description.spki = objects::spki_from_attributes(session, public)?;
    }
    Ok(description)
}

/// Finds or generates an RSA key that only decrypts.
pub(super) fn ensure_decryption_key(
    session: &TokenSession,
    key: &KeyReference,
    bits: usize,
) -> Result<(), Fault> {
    find_or_generate(session, key, KeyType::Rsa { bits }, Purpose::Decrypt).map(drop)
}

/// Destroys a generated key, or a temporary key of which only the label is known.
pub(super) fn destroy(session: &TokenSession, key: &KeyReference) -> Result<(), Fault> {
    if !key.id.is_empty() || !is_temporary_label(&key.label) {
        check_reference(key)?;
    }
    lock(&session.state.keys).retain(|cached, _| cached.label != key.label);
    // Another key may have the label too, and is only ours if none has the id.
    let has_id = !key.id.is_empty()
        && !search(session, ObjectClass::PRIVATE_KEY, Some(&key.id), None)?.is_empty();
    let find = || match (has_id, key.id.is_empty()) {
        (true, _) => search(session, ObjectClass::PRIVATE_KEY, Some(&key.id), Some(&key.label)),
        (false, true) => search(session, ObjectClass::PRIVATE_KEY, None, Some(&key.label)),
        (false, false) => objects::with_assigned_id(session, ObjectClass::PRIVATE_KEY, key),
    };
    let mut found = find()?;
    let was_seen = !found.is_empty();
    for _ in 0..MAX_DESTROY_ROUNDS {
        if found.is_empty() {
            break;
        }
        // The private key goes last, so that a request that fails can be repeated.
        destroy_public_keys(session, key, &found)?;
        // A token may treat both halves as one object.
        for object in find()? {
            session.handle.destroy_object(object).map_err(fault)?;
        }
        found = find()?;
    }
    if !found.is_empty() {
        return Err(Fault::refused("the device still has the key, although it reported success"));
    }
    // Success would make the engines forget a key that still exists, and with it its fixed usage.
    if has_id && !search(session, ObjectClass::PRIVATE_KEY, Some(&key.id), None)?.is_empty() {
        return Err(Fault::refused(format!(
            "a key with this id is not destroyed, because its label is not {}: restore the label \
             or remove the key with the vendor's tool",
            key.label
        )));
    }
    if !was_seen {
        destroy_public_keys(session, key, &[])?;
        return Err(Fault::KeyNotVisible(format!("the device has no key {}", key.label)));
    }
    Ok(())
}

/// Destroys the public halves of `key`, whose private objects are `private`. It spares those that
/// may belong to another key.
fn destroy_public_keys(
    session: &TokenSession,
    key: &KeyReference,
    private: &[ObjectHandle],
) -> Result<(), Fault> {
    let mut ids = vec![key.id.clone()];
    for &object in private {
        ids.push(objects::id(session, object)?);
    }
    ids.dedup();
    for id in ids.iter().filter(|id| !id.is_empty()) {
        let owners = search(session, ObjectClass::PRIVATE_KEY, Some(id), None)?;
        let is_shared = owners.iter().any(|owner| !private.contains(owner));
        for public in search(session, ObjectClass::PUBLIC_KEY, Some(id), None)? {
            let label = objects::reference(session, public)?.label;
            if label == key.label || label.is_empty() && !is_shared {
                session.handle.destroy_object(public).map_err(fault)?;
            }
        }
    }
    Ok(())
}

/// Returns the private key that an attempt to generate `key` has left.
fn find(session: &TokenSession, key: &KeyReference) -> Result<Option<ObjectHandle>, Fault> {
    let mut found = search(session, ObjectClass::PRIVATE_KEY, Some(&key.id), None)?;
    if found.is_empty() {
        found = objects::with_assigned_id(session, ObjectClass::PRIVATE_KEY, key)?;
    }
    (!found.is_empty()).then(|| objects::only(session, &found, "has the new key's id")).transpose()
}

fn find_or_generate(
    session: &TokenSession,
    key: &KeyReference,
    key_type: KeyType,
    purpose: Purpose,
) -> Result<KeyPair, Fault> {
    check_reference(key)?;
    if let Some(private) = find(session, key)? {
        return Ok(KeyPair { private, public: None });
    }
    // A library that crashed during an earlier attempt may have left this half behind.
    for orphan in search(session, ObjectClass::PUBLIC_KEY, Some(&key.id), None)? {
        session.handle.destroy_object(orphan).map_err(fault)?;
    }
    let signs = purpose == Purpose::Sign;
    // tpm2-pkcs11 pads RSA signatures itself, and has the TPM decrypt the result.
    let decrypts = !signs || session.state.is_tpm && matches!(key_type, KeyType::Rsa { .. });
    let label = Attribute::Label(key.label.clone().into_bytes());
    // The public key gets no usages. Nothing needs them, and tpm2-pkcs11 refuses CKA_VERIFY on a
    // key that can't decrypt.
    let mut public = vec![Attribute::Token(true), Attribute::Id(key.id.clone())];
    let mut private = public.clone();
    private.extend([
        label.clone(),
        Attribute::Private(true),
        Attribute::Sensitive(true),
        Attribute::Extractable(false),
        Attribute::Sign(signs),
    ]);
    private.extend(decrypts.then_some(Attribute::Decrypt(true)));
    let mechanism = match key_type {
        KeyType::Rsa { bits } => {
            public.push(Attribute::ModulusBits(bits.try_into().map_err(fault)?));
            public.push(Attribute::PublicExponent(vec![1, 0, 1]));
            Mechanism::RsaPkcsKeyPairGen
        }
        KeyType::Ec(curve) => {
            public.push(Attribute::EcParams(curve.parameters()));
            Mechanism::EccKeyPairGen
        }
    };
    // Some tokens allow every use by default. Others refuse these attributes, or a second object
    // with the same label.
    let mut full_public = public.clone();
    full_public.push(label);
    let mut full_private = private.clone();
    full_private.extend([Attribute::Unwrap(false), Attribute::Derive(false)]);
    full_private.extend((!decrypts).then_some(Attribute::Decrypt(false)));
    let generate = |public: &[Attribute], private: &[Attribute]| {
        match session.handle.generate_key_pair(&mechanism, public, private) {
            Ok((public, private)) => {
                await_visibility(session, key);
                Ok(Ok(KeyPair { private, public: Some(public) }))
            }
            Err(error) => match recover(session, key) {
                Ok(pair) => Ok(pair.ok_or(error)),
                // A key may exist, so there must be no second attempt.
                Err(_) => Err(fault(error)),
            },
        }
    };
    match generate(&full_public, &full_private)? {
        Err(error) if is_about_template(&error) => generate(&public, &private)?,
        other => other,
    }
    .map_err(|error| generation_fault(session, &mechanism, key_type, error))
}

/// Tells a size that the token lacks from a failure, because callers try a weaker key only in the
/// first case. tpm2-pkcs11 returns a general error for both.
fn generation_fault(
    session: &TokenSession,
    mechanism: &Mechanism,
    key_type: KeyType,
    error: Error,
) -> Fault {
    if !is_session_lost(&error)
        && let state = &session.state
        && let Ok(info) =
            state.context.get_mechanism_info(state.token.slot, mechanism.mechanism_type())
        && (MIN_PLAUSIBLE_BITS..key_type.bits()).contains(&info.max_key_size())
    {
        return Fault::refused(format!(
            "the device's keys of this kind have at most {} bits ({})",
            info.max_key_size(),
            describe(&error)
        ));
    }
    fault(error)
}

/// Returns the key that a failed call has generated nevertheless, or destroys it if it is
/// incomplete. Yubico's library fails in this way if it can't store the id.
fn recover(session: &TokenSession, key: &KeyReference) -> Result<Option<KeyPair>, Fault> {
    let Some(private) = find(session, key)? else { return Ok(None) };
    if objects::public_key(session, private, key)?.is_some() {
        return Ok(Some(KeyPair { private, public: None }));
    }
    destroy(session, key).map(|()| None)
}

/// Waits until searches return a new key. With some libraries they do only after the next login.
fn await_visibility(session: &TokenSession, key: &KeyReference) {
    let deadline = Instant::now() + VISIBILITY_TIMEOUT;
    while matches!(find(session, key), Ok(None)) && Instant::now() < deadline {
        thread::sleep(VISIBILITY_POLL_INTERVAL);
    }
}

/// Whether the token may accept fewer attributes. After other errors, it may have made a key that
/// it does not show yet.
fn is_about_template(error: &Error) -> bool {
    matches!(
        error,
        Error::Pkcs11(
            RvError::ActionProhibited
                | RvError::ArgumentsBad
                | RvError::AttributeReadOnly
                | RvError::AttributeSensitive
                | RvError::AttributeTypeInvalid
                | RvError::AttributeValueInvalid
                | RvError::DataInvalid
                | RvError::FunctionNotSupported
                | RvError::TemplateIncomplete
                | RvError::TemplateInconsistent,
            _
        )
    )
}

fn check_reference(key: &KeyReference) -> Result<(), Fault> {
    if key.id.len() != ID_LEN || key.label.is_empty() {
        return Err(Fault::refused("the link generates and destroys only keys of its own"));
    }
    Ok(())
}
