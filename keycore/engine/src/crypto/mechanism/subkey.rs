//! Decryption under a subkey that is derived for one request.

use keycore_wire::{CipherMechanism, Decrypt, DeriveMechanism, Hash, MAX_CRYPTO_INPUT, Secret};

use super::{bad_input, decrypt, derive, not_supported};
use crate::crypto::material::{Material, SecretKey};
use crate::denial::Denial;

/// Decrypts under `key` or, if there is an `info`, under its HKDF-SHA-256 subkey.
///
/// Subkeys are limited to AES-GCM. An unauthenticated mode would expose the block cipher under a
/// key that `DeriveKey` can also produce.
pub(crate) fn decrypt_request(
    key: &Material,
    request: &Decrypt<'_>,
    info: Option<&[u8]>,
) -> Result<Secret, Denial> {
    let &Decrypt { mechanism, iv, data, .. } = request;
    let Some(info) = info else { return decrypt(key, mechanism, iv, data) };
    let algorithm = key.algorithm();
    let (true, Some(length), CipherMechanism::AesGcm { .. }) =
        (algorithm.is_aes(), algorithm.secret_len(), mechanism)
    else {
        return Err(not_supported("a subkey requires an AES key and aes-gcm"));
    };
    if info.len() > MAX_CRYPTO_INPUT {
        return Err(bad_input(format!("HKDF's info has at most {MAX_CRYPTO_INPUT} bytes")));
    }
    let bytes = derive(key, DeriveMechanism::Hkdf { hash: Hash::Sha256, salt: &[], info }, length)?;
    decrypt(&Material::Secret(SecretKey::new(algorithm, bytes.into())?), mechanism, iv, data)
}
