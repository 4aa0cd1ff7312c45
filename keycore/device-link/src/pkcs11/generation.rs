//! Generates and destroys key pairs.

use aws_lc_rs::digest::{SHA256, digest};
use cryptoki::mechanism::Mechanism;
use cryptoki::object::{Attribute, ObjectClass, ObjectHandle};
use keycore_link::device::KeyReference;
use keycore_wire::KeyAlgorithm;

use super::TokenSession;
use super::error::{fault, is_about_request};
use super::objects::{self, search};
use crate::failure::Fault;
use crate::lock::lock;
use crate::protocol::KeyDescription;
use crate::signature::KeyType;
use crate::uri::key_uri;

/// The length of the `CKA_ID` of a generated key.
const ID_LEN: usize = 16;

#[derive(Clone, Copy, PartialEq)]
enum Purpose {
    Sign,
    Decrypt,
}

pub(super) fn generate_signing_key(
    session: &TokenSession,
    key: &KeyReference,
    algorithm: KeyAlgorithm,
) -> Result<KeyDescription, Fault> {
    let object = find_or_generate(session, key, KeyType::new(algorithm)?, Purpose::Sign)?;
    objects::describe(session, object, key.clone())
}

/// Returns the key's URI. Its id depends only on the label, so every machine finds the same key.
pub(super) fn generate_wrapping_key(session: &TokenSession, label: &str) -> Result<String, Fault> {
    let id = digest(&SHA256, label.as_bytes()).as_ref()[..ID_LEN].to_vec();
    let key = KeyReference { id, label: label.to_owned() };
    // The only size that every TPM supports.
    find_or_generate(session, &key, KeyType::Rsa { bits: 2048 }, Purpose::Decrypt)?;
    Ok(key_uri(&key))
}

/// Requires both id and label to match, since the token may hold other programs' keys.
pub(super) fn destroy(session: &TokenSession, key: &KeyReference) -> Result<(), Fault> {
    check_reference(key)?;
    lock(&session.state.keys).remove(key);
    let destroy_all = |objects: Vec<ObjectHandle>| {
        objects
            .into_iter()
            .try_for_each(|object| session.handle.destroy_object(object))
            .map_err(fault)
    };
    destroy_all(search(session, ObjectClass::PRIVATE_KEY, Some(&key.id), Some(&key.label))?)?;
    // Success would make the engines forget a key that still exists, and with it its fixed usage.
    if !search(session, ObjectClass::PRIVATE_KEY, Some(&key.id), None)?.is_empty() {
        return Err(Fault::refused(format!(
            "a key with this id is not destroyed, because its label is not {}: restore the label \
             or remove the key with the vendor's tool",
            key.label
        )));
    }
    destroy_all(search(session, ObjectClass::PUBLIC_KEY, Some(&key.id), None)?)
}

fn find_or_generate(
    session: &TokenSession,
    key: &KeyReference,
    key_type: KeyType,
    purpose: Purpose,
) -> Result<ObjectHandle, Fault> {
    check_reference(key)?;
    let existing = search(session, ObjectClass::PRIVATE_KEY, Some(&key.id), None)?;
    if !existing.is_empty() {
        return objects::only(session, &existing, "has the new key's id");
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
    let generated = match session.handle.generate_key_pair(&mechanism, &full_public, &full_private)
    {
        Err(error) if is_about_request(&error) => {
            session.handle.generate_key_pair(&mechanism, &public, &private)
        }
        other => other,
    };
    generated.map(|(_, private)| private).map_err(fault)
}

fn check_reference(key: &KeyReference) -> Result<(), Fault> {
    if key.id.len() != ID_LEN || key.label.is_empty() {
        return Err(Fault::refused("the link generates and destroys only keys of its own"));
    }
    Ok(())
}
