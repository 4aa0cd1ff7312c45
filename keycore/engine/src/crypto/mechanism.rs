//! Cryptographic mechanisms, implemented with aws-lc-rs or, where it lacks a parameter, with
//! `keycore-evp`. Callers must already have checked that the user may use the key.

mod cipher;
mod derive;
mod gcm_nonce;
mod mac;
mod rsa_cipher;
mod subkey;
mod wrap;

use keycore_wire::{CipherMechanism, KeyAlgorithm, RefusalCode, SignMechanism};

use crate::crypto::material::Material;
use crate::crypto::{
    bad_input, check_not_fips, evp_failed, hash, not_supported, unsupported_mechanism,
};
use crate::denial::Denial;

pub(crate) use crate::crypto::hash::digest;
pub(crate) use crate::crypto::public_key::PublicKey;
pub(crate) use crate::crypto::signature::verify;
pub(crate) use cipher::{decrypt, encrypt};
pub(crate) use derive::{derive, leftmost};
pub(crate) use gcm_nonce::GcmNonces;
pub(crate) use mac::verify_mac;
pub(crate) use rsa_cipher::{canonical_rsa_spki, decrypt_oaep};
pub(crate) use subkey::decrypt_request;
pub(crate) use wrap::{unwrap, wrap, wrap_for};

/// Signs `data`, or its digest if it is `prehashed`. With a secret key, computes a MAC.
pub(crate) fn sign(
    key: &Material,
    mechanism: SignMechanism,
    prehashed: bool,
    data: &[u8],
) -> Result<Vec<u8>, Denial> {
    match key {
        Material::Private(private) => private.sign_with(mechanism, prehashed, data),
        Material::Secret(secret) => mac::compute(secret, mechanism, prehashed, data),
        Material::Device(_) => {
            Err(Denial::internal("a key in a device was used as a software key"))
        }
    }
}

/// Checks that keys of this algorithm support the signature mechanism. It needs no key, so that a
/// proposal can be checked before anybody approves it.
pub(crate) fn check_sign(algorithm: KeyAlgorithm, mechanism: SignMechanism) -> Result<(), Denial> {
    if mechanism.supports_key(algorithm) {
        Ok(())
    } else {
        Err(unsupported_mechanism(algorithm, mechanism))
    }
}

/// As [`check_sign`], for encryption and decryption.
pub(crate) fn check_cipher(
    algorithm: KeyAlgorithm,
    mechanism: CipherMechanism<'_>,
) -> Result<(), Denial> {
    if mechanism.supports_key(algorithm) {
        Ok(())
    } else {
        Err(unsupported_mechanism(algorithm, mechanism))
    }
}

/// Returns the denial for an invalid ciphertext or wrapped key. It does not reveal the cause.
fn decryption_failed() -> Denial {
    Denial::new(RefusalCode::DecryptionFailed, "it does not decrypt under this key")
}

#[cfg(test)]
mod tests;
