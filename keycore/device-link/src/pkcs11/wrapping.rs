//! Wraps secrets with RSA-OAEP, the only suitable mechanism that TPMs and HSMs have in common.
//! Tokens rarely support OAEP labels, so the caller has to bind the context itself.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::rsa::{
    OAEP_SHA1_MGF1SHA1, OAEP_SHA256_MGF1SHA256, OaepPublicEncryptingKey, PublicEncryptingKey,
};
use cryptoki::mechanism::rsa::{PkcsMgfType, PkcsOaepParams, PkcsOaepSource};
use cryptoki::mechanism::{Mechanism, MechanismType};
use cryptoki::object::{AttributeType, ObjectHandle};
use keycore_link::device::KeyReference;

use super::error::{describe, device_fault, is_session_lost};
use super::{TokenSession, objects};
use crate::failure::Fault;
use crate::protocol::{KeyDescription, UNSEAL_KEY_LABEL, WrapMethod, Wrapped};

pub(super) fn wrap(session: &TokenSession, uri: &str, secret: &[u8]) -> Result<Wrapped, Fault> {
    let object = objects::find_by_uri(session, uri)?;
    let reference = objects::reference(session, object)?;
    if !is_unseal_key(&reference)
        && objects::flag(session, object, AttributeType::Sign)? != Some(false)
    {
        return Err(Fault::refused(
            "the key may sign, so the cluster could adopt it: choose one that can only decrypt, \
             or omit --key",
        ));
    }
    let spki = objects::public_key(session, object, &reference)?;
    let key = spki
        .and_then(|spki| PublicEncryptingKey::from_der(&spki).ok())
        .and_then(|key| OaepPublicEncryptingKey::new(key).ok())
        .ok_or_else(|| Fault::refused("the key must be RSA, with at least 2048 bits"))?;
    let attempt = |method, algorithm| {
        let mut ciphertext = vec![0; key.ciphertext_size()];
        key.encrypt(algorithm, secret, &mut ciphertext, None)
            .map_err(|_| Fault::refused("the secret is too long for the key"))?;
        let wrapped = Wrapped { method, ciphertext, key: None };
        verify_slices_are_equal(&decrypt(session, object, &wrapped)?, secret)
            .map_err(|_| Fault::refused("the device decrypts RSA-OAEP incorrectly"))?;
        Ok(wrapped)
    };
    match attempt(WrapMethod::RsaOaepSha256, &OAEP_SHA256_MGF1SHA256) {
        // SoftHSM has only SHA-1. OAEP does not rely on collision resistance.
        Err(Fault::Request(_)) => attempt(WrapMethod::RsaOaepSha1, &OAEP_SHA1_MGF1SHA1),
        other => other,
    }
}

pub(super) fn unwrap(
    session: &TokenSession,
    uri: &str,
    wrapped: &Wrapped,
) -> Result<Vec<u8>, Fault> {
    decrypt(session, objects::find_by_uri(session, uri)?, wrapped)
}

/// Keeps the link's own unseal key from being adopted, even if the token lets it sign.
pub(super) fn refuse_unseal_key(found: KeyDescription) -> Result<KeyDescription, Fault> {
    if is_unseal_key(&found.key) {
        return Err(Fault::refused("a key that unseals can't be adopted"));
    }
    Ok(found)
}

/// Returns the `CKA_ID` of a generated wrapping key. Every machine derives the same one.
pub(super) fn key_id(label: &str) -> Vec<u8> {
    digest(&SHA256, label.as_bytes()).as_ref()[..objects::ID_LEN].to_vec()
}

/// NetHSM lets every RSA key sign, and replaces its label, so only the id tells the purpose.
fn is_unseal_key(key: &KeyReference) -> bool {
    key.id == key_id(UNSEAL_KEY_LABEL)
}

fn decrypt(session: &TokenSession, key: ObjectHandle, wrapped: &Wrapped) -> Result<Vec<u8>, Fault> {
    let (hash, mask) = match wrapped.method {
        WrapMethod::RsaOaepSha256 => (MechanismType::SHA256, PkcsMgfType::MGF1_SHA256),
        WrapMethod::RsaOaepSha1 => (MechanismType::SHA1, PkcsMgfType::MGF1_SHA1),
        WrapMethod::AwsKms => return Err(Fault::refused("the secret was wrapped by AWS KMS")),
    };
    let mechanism =
        Mechanism::RsaPkcsOaep(PkcsOaepParams::new(hash, mask, PkcsOaepSource::empty()));
    session.handle.decrypt(&mechanism, key, &wrapped.ciphertext).map_err(|error| {
        if is_session_lost(&error) {
            return device_fault(error);
        }
        // Tokens report a ciphertext for another key as a general error.
        Fault::refused(format!("the key can't decrypt the secret ({})", describe(&error)))
    })
}
