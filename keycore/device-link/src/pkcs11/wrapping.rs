//! Wraps secrets with an AES key, or with RSA-OAEP, which TPMs and HSMs have in common. Tokens
//! rarely support OAEP labels, so the caller has to bind the context itself.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::rsa::{
    OAEP_SHA1_MGF1SHA1, OAEP_SHA256_MGF1SHA256, OaepPublicEncryptingKey, PublicEncryptingKey,
};
use cryptoki::mechanism::rsa::{PkcsMgfType, PkcsOaepParams, PkcsOaepSource};
use cryptoki::mechanism::{Mechanism, MechanismType};
use cryptoki::object::{AttributeType, ObjectClass, ObjectHandle};

use super::error::{describe, device_fault, is_session_lost};
use super::{TokenSession, aes_wrapping, objects, unseal_key};
use crate::failure::Fault;
use crate::protocol::{WrapMethod, Wrapped};

pub(super) fn wrap(session: &TokenSession, uri: &str, secret: &[u8]) -> Result<Wrapped, Fault> {
    match objects::find_by_uri(session, ObjectClass::PRIVATE_KEY, uri) {
        Ok(object) => wrap_with_rsa(session, object, secret),
        Err(missing @ Fault::KeyNotVisible(_)) => {
            match objects::find_by_uri(session, ObjectClass::SECRET_KEY, uri) {
                Ok(object) => aes_wrapping::wrap(session, object, secret),
                // The token may not know secret keys.
                Err(Fault::Request(_)) => Err(missing),
                Err(fault) => Err(fault),
            }
        }
        Err(fault) => Err(fault),
    }
}

pub(super) fn unwrap(
    session: &TokenSession,
    uri: &str,
    wrapped: &Wrapped,
) -> Result<Vec<u8>, Fault> {
    let is_aes = wrapped.method == WrapMethod::AesCbc;
    let class = if is_aes { ObjectClass::SECRET_KEY } else { ObjectClass::PRIVATE_KEY };
    decrypt(session, objects::find_by_uri(session, class, uri)?, wrapped)
}

fn wrap_with_rsa(
    session: &TokenSession,
    object: ObjectHandle,
    secret: &[u8],
) -> Result<Wrapped, Fault> {
    let reference = objects::reference(session, object)?;
    if !unseal_key::is_own(&reference)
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

fn decrypt(session: &TokenSession, key: ObjectHandle, wrapped: &Wrapped) -> Result<Vec<u8>, Fault> {
    let (hash, mask) = match wrapped.method {
        WrapMethod::AesCbc => return aes_wrapping::unwrap(session, key, &wrapped.ciphertext),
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
