//! Wrapping of keys.

use aws_lc_rs::aead::MAX_TAG_LEN;
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::key_wrap::{AES_128, AES_256, AesKek, KeyWrap, KeyWrapPadded};
use aws_lc_rs::rand;
use keycore_wire::{Hash, KeyAlgorithm, Secret, WrapMechanism};
use zeroize::Zeroizing;

use super::rsa_cipher::{self, Padding};
use super::{bad_input, cipher, decryption_failed, not_supported, unsupported_mechanism};
use crate::crypto::material::{Material, SecretKey};

use crate::denial::Denial;

/// Maximum number of bytes that AES key wrap adds: eight, and seven of padding.
const KW_OVERHEAD: usize = 15;

/// Length of a semiblock of AES key wrap, in bytes.
const SEMIBLOCK_LEN: usize = 8;

/// Length of a GCM nonce, in bytes.
const NONCE_LEN: usize = 12;

/// Wraps `plain` under `key`.
pub(crate) fn wrap(
    key: &Material,
    mechanism: WrapMechanism,
    plain: &[u8],
    nonce: impl FnOnce() -> Result<[u8; NONCE_LEN], Denial>,
) -> Result<Vec<u8>, Denial> {
    match (key, mechanism) {
        (Material::Secret(secret), WrapMechanism::AesKw) => key_wrap(secret, plain, false),
        (Material::Secret(secret), WrapMechanism::AesKwp) => key_wrap(secret, plain, true),
        (Material::Secret(secret), WrapMechanism::AesGcm) if secret.algorithm().is_aes() => {
            let nonce = nonce()?;
            // Reserve capacity for the tag, because reallocation would leave the key in freed
            // memory.
            let mut bytes = Zeroizing::new(Vec::with_capacity(plain.len() + MAX_TAG_LEN));
            bytes.extend_from_slice(plain);
            cipher::seal(secret, nonce, &[], &mut bytes)?;
            Ok([&nonce[..], &bytes].concat())
        }
        (Material::Private(private), WrapMechanism::RsaOaep(hash)) => {
            rsa_cipher::encrypt(private, Padding::oaep(hash, &[])?, plain)
        }
        (Material::Private(private), WrapMechanism::RsaAes(hash)) if key.algorithm().is_rsa() => {
            rsa_aes(&private.spki()?, hash, plain)
        }
        (
            _,
            WrapMechanism::AesKw
            | WrapMechanism::AesKwp
            | WrapMechanism::AesGcm
            | WrapMechanism::RsaOaep(_)
            | WrapMechanism::RsaAes(_),
        ) => Err(unsupported_mechanism(key.algorithm(), mechanism)),
    }
}

/// Unwraps a key. All errors that depend on the wrapped bytes are identical, so that they reveal
/// nothing to an attacker.
pub(crate) fn unwrap(
    key: &Material,
    mechanism: WrapMechanism,
    wrapped: &[u8],
) -> Result<Secret, Denial> {
    match (key, mechanism) {
        (Material::Secret(secret), WrapMechanism::AesKw) => key_unwrap(secret, wrapped, false),
        (Material::Secret(secret), WrapMechanism::AesKwp) => key_unwrap(secret, wrapped, true),
        (Material::Secret(secret), WrapMechanism::AesGcm) if secret.algorithm().is_aes() => {
            let (nonce, sealed) =
                wrapped.split_first_chunk::<NONCE_LEN>().ok_or_else(decryption_failed)?;
            let mut bytes = Zeroizing::new(sealed.to_vec());
            let length = cipher::open(secret, *nonce, &[], &mut bytes)?.len();
            bytes.truncate(length);
            Ok(Secret::from(bytes))
        }
        (Material::Private(private), WrapMechanism::RsaOaep(hash)) => {
            rsa_cipher::decrypt(private, Padding::oaep(hash, &[])?, wrapped)
        }
        (Material::Private(private), WrapMechanism::RsaAes(hash)) => {
            let modulus =
                private.modulus_len().ok_or_else(|| not_supported("this key is not RSA"))?;
            let (head, tail) = wrapped.split_at_checked(modulus).ok_or_else(decryption_failed)?;
            let inner = rsa_cipher::decrypt(private, Padding::oaep(hash, &[])?, head)?;
            let algorithm = match inner.expose().len() {
                16 => KeyAlgorithm::Aes128,
                32 => KeyAlgorithm::Aes256,
                _ => return Err(decryption_failed()),
            };
            let inner = SecretKey::new(algorithm, inner).map_err(|_| decryption_failed())?;
            key_unwrap(&inner, tail, true)
        }
        (
            _,
            WrapMechanism::AesKw
            | WrapMechanism::AesKwp
            | WrapMechanism::AesGcm
            | WrapMechanism::RsaOaep(_)
            | WrapMechanism::RsaAes(_),
        ) => Err(unsupported_mechanism(key.algorithm(), mechanism)),
    }
}

/// Wraps `plain` for an RSA public key. Without a mechanism, uses RSAES-PKCS1-v1_5.
pub(crate) fn wrap_for(
    spki: &[u8],
    mechanism: Option<WrapMechanism>,
    plain: &[u8],
) -> Result<Vec<u8>, Denial> {
    match mechanism {
        None => rsa_cipher::encrypt_for(spki, Padding::Pkcs1, plain),
        Some(WrapMechanism::RsaOaep(hash)) => {
            rsa_cipher::encrypt_for(spki, Padding::oaep(hash, &[])?, plain)
        }
        Some(WrapMechanism::RsaAes(hash)) => rsa_aes(spki, hash, plain),
        Some(other) => Err(not_supported(format!("a public key has no {other}"))),
    }
}

/// Pads a key to whole semiblocks of AES key wrap, as in PKCS#5.
pub(crate) fn pad(plain: &Secret) -> Secret {
    let count = SEMIBLOCK_LEN - plain.expose().len() % SEMIBLOCK_LEN;
    Secret::new([plain.expose(), &[count as u8; SEMIBLOCK_LEN][..count]].concat())
}

/// Removes the padding of [`pad`]. AES key wrap has authenticated it, so an attacker can't modify
/// it to probe for errors.
pub(crate) fn unpad(padded: &Secret) -> Result<Secret, Denial> {
    let padded = padded.expose();
    let count = padded.last().map_or(0, |count| usize::from(*count));
    let (plain, padding) = padded.split_at(padded.len().saturating_sub(count));
    if !(1..=SEMIBLOCK_LEN).contains(&count) || padding != &[count as u8; SEMIBLOCK_LEN][..count] {
        return Err(decryption_failed());
    }
    Ok(Secret::new(plain.to_vec()))
}

fn rsa_aes(spki: &[u8], hash: Hash, plain: &[u8]) -> Result<Vec<u8>, Denial> {
    let mut bytes = Zeroizing::new(vec![0; 32]);
    rand::fill(&mut bytes)?;
    let mut wrapped = rsa_cipher::encrypt_for(spki, Padding::oaep(hash, &[])?, &bytes)?;
    let inner = SecretKey::new(KeyAlgorithm::Aes256, Secret::from(bytes))?;
    wrapped.extend_from_slice(&key_wrap(&inner, plain, true)?);
    Ok(wrapped)
}

fn kek(key: &SecretKey) -> Result<AesKek, Denial> {
    let cipher = match key.algorithm() {
        KeyAlgorithm::Aes128 => &AES_128,
        KeyAlgorithm::Aes256 => &AES_256,
        other => return Err(not_supported(format!("a key of type {other} has no AES key wrap"))),
    };
    Ok(AesKek::new(cipher, key.expose())?)
}

fn key_wrap(key: &SecretKey, plain: &[u8], padded: bool) -> Result<Vec<u8>, Denial> {
    let kek = kek(key)?;
    let mut out = vec![0; plain.len() + KW_OVERHEAD];
    let wrapped: Result<&mut [u8], Unspecified> =
        if padded { kek.wrap_with_padding(plain, &mut out) } else { kek.wrap(plain, &mut out) };
    let length = wrapped
        .map_err(|_| {
            bad_input("AES key wrap without padding requires a multiple of 8 bytes, at least 16")
        })?
        .len();
    out.truncate(length);
    Ok(out)
}

fn key_unwrap(key: &SecretKey, wrapped: &[u8], padded: bool) -> Result<Secret, Denial> {
    let kek = kek(key)?;
    let mut out = Zeroizing::new(vec![0; wrapped.len()]);
    let plain = if padded {
        kek.unwrap_with_padding(wrapped, &mut out)
    } else {
        kek.unwrap(wrapped, &mut out)
    };
    let length = plain.map_err(|_| decryption_failed())?.len();
    out.truncate(length);
    Ok(Secret::from(out))
}
