//! Wrapping of keys.

use core::ops::RangeInclusive;

use aws_lc_rs::aead::MAX_TAG_LEN;
use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::key_wrap::{AES_128, AES_256, AesKek, KeyWrap, KeyWrapPadded};
use aws_lc_rs::rand;
use keycore_wire::{Oaep, Secret, WrapAlgorithm};
use zeroize::Zeroizing;

use super::rsa_cipher::{self, Padding};
use super::{
    bad_input, check_not_fips, cipher, decryption_failed, not_supported, unsupported_mechanism,
};
use crate::crypto::material::Material;
use crate::crypto::private_key::sha256;
use crate::denial::Denial;

/// Maximum number of bytes that AES key wrap adds: eight, and seven of padding.
const KW_OVERHEAD: usize = 15;

/// Length of a semiblock of AES key wrap, in bytes.
const SEMIBLOCK_LEN: usize = 8;

/// Length of a GCM nonce that the engine generates, in bytes.
const NONCE_LEN: usize = 12;

/// Lengths of a GCM nonce that another party has chosen, in bytes.
const NONCE_LENS: RangeInclusive<u16> = 1..=256;

/// Lengths of a GCM tag, in bytes. Shorter ones need the limits of SP 800-38D, appendix C.
const TAG_LENS: RangeInclusive<u8> = 12..=16;

/// Lengths of an AES key, in bytes.
const AES_KEY_LENS: [usize; 3] = [16, 24, 32];

/// Length of the random part of a [marked](mark) key, in bytes. It is stronger than any RSA key.
const MARKED_RANDOM_LEN: usize = 24;

/// Wraps `plain` under `key`.
pub(crate) fn wrap<'a>(
    key: &Material,
    algorithm: impl Into<WrapAlgorithm<'a>>,
    plain: &[u8],
    nonce: impl FnOnce() -> Result<[u8; NONCE_LEN], Denial>,
) -> Result<Vec<u8>, Denial> {
    let algorithm = algorithm.into();
    let is_aes = key.algorithm().is_aes();
    match (key, algorithm) {
        (Material::Secret(secret), WrapAlgorithm::AesKw { iv, pkcs5 }) if is_aes => {
            let padded = pkcs5.then(|| pad(plain));
            key_wrap(secret.expose(), Some(&iv), padded.as_ref().map_or(plain, Secret::expose))
        }
        (Material::Secret(secret), WrapAlgorithm::AesKwp) if is_aes => {
            key_wrap(secret.expose(), None, plain)
        }
        (Material::Secret(secret), WrapAlgorithm::AesGcm { aad, nonce_len, tag_len }) if is_aes => {
            if usize::from(nonce_len) != NONCE_LEN || !TAG_LENS.contains(&tag_len) {
                return Err(bad_input(
                    "AES-GCM wraps with a nonce of 12 bytes, and a tag of 12 to 16",
                ));
            }
            let nonce = nonce()?;
            // Reserve capacity for the tag, because reallocation would leave the key in freed
            // memory.
            let mut bytes = Zeroizing::new(Vec::with_capacity(plain.len() + MAX_TAG_LEN));
            bytes.extend_from_slice(plain);
            cipher::seal(secret, nonce, aad, &mut bytes)?;
            Ok([&nonce[..], &bytes[..plain.len() + usize::from(tag_len)]].concat())
        }
        (Material::Private(private), WrapAlgorithm::RsaAes { oaep, aes_len: 32 })
            if key.algorithm().is_rsa() =>
        {
            let mut random = Zeroizing::new([0; MARKED_RANDOM_LEN]);
            rand::fill(random.as_mut_slice())?;
            rsa_aes_with(&private.spki()?, oaep, &mark(&random), plain)
        }
        (Material::Private(private), WrapAlgorithm::RsaOaep(_) | WrapAlgorithm::RsaAes { .. })
            if key.algorithm().is_rsa() =>
        {
            wrap_for(&private.spki()?, Some(algorithm), plain)
        }
        _ => Err(unsupported_mechanism(key.algorithm(), algorithm)),
    }
}

/// Unwraps a key. All errors that depend on the wrapped bytes are identical, so that they reveal
/// nothing to an attacker.
pub(crate) fn unwrap<'a>(
    key: &Material,
    algorithm: impl Into<WrapAlgorithm<'a>>,
    wrapped: &[u8],
) -> Result<Secret, Denial> {
    let algorithm = algorithm.into();
    let is_aes = key.algorithm().is_aes();
    match (key, algorithm) {
        (Material::Secret(secret), WrapAlgorithm::AesKw { iv, pkcs5 }) if is_aes => {
            let plain = key_unwrap(secret.expose(), Some(&iv), wrapped)?;
            if pkcs5 { unpad(plain.expose()) } else { Ok(plain) }
        }
        (Material::Secret(secret), WrapAlgorithm::AesKwp) if is_aes => {
            key_unwrap(secret.expose(), None, wrapped)
        }
        (Material::Secret(secret), WrapAlgorithm::AesGcm { aad, nonce_len, tag_len }) if is_aes => {
            if !NONCE_LENS.contains(&nonce_len) || !TAG_LENS.contains(&tag_len) {
                return Err(bad_input("an AES-GCM nonce has 1 to 256 bytes, and a tag 12 to 16"));
            }
            let (nonce, sealed) =
                wrapped.split_at_checked(nonce_len.into()).ok_or_else(decryption_failed)?;
            let (Ok(nonce), MAX_TAG_LEN) =
                (<[u8; NONCE_LEN]>::try_from(nonce), usize::from(tag_len))
            else {
                check_not_fips("aes-gcm with this nonce or tag length")?;
                let plain =
                    keycore_evp::aes_gcm_open(secret.expose(), nonce, aad, sealed, tag_len.into());
                return plain.map(Secret::from).map_err(|_| decryption_failed());
            };
            let mut bytes = Zeroizing::new(sealed.to_vec());
            let length = cipher::open(secret, nonce, aad, &mut bytes)?.len();
            bytes.truncate(length);
            Ok(Secret::from(bytes))
        }
        (Material::Private(private), WrapAlgorithm::RsaOaep(oaep)) => {
            let plain = rsa_cipher::decrypt(private, Padding::oaep(oaep)?, wrapped)?;
            if is_marked(plain.expose()) { Err(decryption_failed()) } else { Ok(plain) }
        }
        (Material::Private(private), WrapAlgorithm::RsaAes { oaep, .. }) => {
            let modulus =
                private.modulus_len().ok_or_else(|| not_supported("this key is not RSA"))?;
            let (head, tail) = wrapped.split_at_checked(modulus).ok_or_else(decryption_failed)?;
            let inner = rsa_cipher::decrypt(private, Padding::oaep(oaep)?, head)?;
            if !AES_KEY_LENS.contains(&inner.expose().len()) {
                return Err(decryption_failed());
            }
            // The refusal of the FIPS build would reveal the length of the decrypted key.
            key_unwrap(inner.expose(), None, tail).map_err(|_| decryption_failed())
        }
        _ => Err(unsupported_mechanism(key.algorithm(), algorithm)),
    }
}

/// Wraps `plain` for an RSA public key. Without an algorithm, uses RSAES-PKCS1-v1_5.
pub(crate) fn wrap_for(
    spki: &[u8],
    algorithm: Option<WrapAlgorithm<'_>>,
    plain: &[u8],
) -> Result<Vec<u8>, Denial> {
    match algorithm {
        None => rsa_cipher::encrypt_for(spki, Padding::Pkcs1, plain),
        Some(WrapAlgorithm::RsaOaep(oaep)) => {
            rsa_cipher::encrypt_for(spki, Padding::oaep(oaep)?, plain)
        }
        Some(WrapAlgorithm::RsaAes { oaep, aes_len }) => rsa_aes(spki, oaep, aes_len.into(), plain),
        Some(other) => Err(not_supported(format!("a public key has no {other}"))),
    }
}

/// Pads a key to whole semiblocks of AES key wrap, as in PKCS#5.
fn pad(plain: &[u8]) -> Secret {
    let count = SEMIBLOCK_LEN - plain.len() % SEMIBLOCK_LEN;
    Secret::new([plain, &[count as u8; SEMIBLOCK_LEN][..count]].concat())
}

/// Removes the padding of [`pad`]. AES key wrap has authenticated it, so an attacker can't modify
/// it to probe for errors.
fn unpad(padded: &[u8]) -> Result<Secret, Denial> {
    let count = padded.last().map_or(0, |count| usize::from(*count));
    let (plain, padding) = padded.split_at(padded.len().saturating_sub(count));
    if !(1..=SEMIBLOCK_LEN).contains(&count) || padding != &[count as u8; SEMIBLOCK_LEN][..count] {
        return Err(decryption_failed());
    }
    Ok(Secret::new(plain.to_vec()))
}

fn rsa_aes(spki: &[u8], oaep: Oaep<'_>, aes_len: usize, plain: &[u8]) -> Result<Vec<u8>, Denial> {
    if !AES_KEY_LENS.contains(&aes_len) {
        return Err(bad_input("the temporary AES key has 16, 24 or 32 bytes"));
    }
    let mut inner = Zeroizing::new(vec![0; aes_len]);
    rand::fill(&mut inner)?;
    rsa_aes_with(spki, oaep, &inner, plain)
}

fn rsa_aes_with(spki: &[u8], oaep: Oaep<'_>, aes: &[u8], plain: &[u8]) -> Result<Vec<u8>, Denial> {
    let mut wrapped = rsa_cipher::encrypt_for(spki, Padding::oaep(oaep)?, aes)?;
    wrapped.extend_from_slice(&key_wrap(aes, None, plain)?);
    Ok(wrapped)
}

/// Returns a temporary AES-256 key for `rsa-aes` that ends with a digest of its random part.
///
/// The first part of an `rsa-aes` result is a valid input for `rsa-oaep`. If that unwrapped the
/// temporary key, a user could decrypt the second part with it, and so read a sensitive key.
///
/// The key's unwrap family prevents that. The mark covers engines of earlier releases: they wrap
/// without fixing the family, and unwrap with a cached key without checking the store.
fn mark(random: &[u8; MARKED_RANDOM_LEN]) -> Zeroizing<Vec<u8>> {
    let digest = Zeroizing::new(sha256(random));
    Zeroizing::new([&random[..], &digest[MARKED_RANDOM_LEN..]].concat())
}

/// Whether `key` is a result of [`mark`]. Another key is with a probability of 2^-64.
fn is_marked(key: &[u8]) -> bool {
    key.first_chunk().is_some_and(|random| verify_slices_are_equal(&mark(random), key).is_ok())
}

/// Returns the key for aws-lc-rs, or `None` if only `keycore-evp` supports its size or the IV.
fn kek(key: &[u8], iv: Option<&[u8; 8]>) -> Result<Option<AesKek>, Denial> {
    let cipher = match (key.len(), iv.is_none_or(|iv| *iv == WrapAlgorithm::KW_IV)) {
        (16, true) => &AES_128,
        (32, true) => &AES_256,
        _ => return check_not_fips("AES key wrap with AES-192 or another IV").map(|()| None),
    };
    Ok(Some(AesKek::new(cipher, key)?))
}

/// Wraps with RFC 3394 and this IV, or without one, with RFC 5649.
fn key_wrap(key: &[u8], iv: Option<&[u8; 8]>, plain: &[u8]) -> Result<Vec<u8>, Denial> {
    let wrong_length =
        || bad_input("AES key wrap without padding requires a multiple of 8 bytes, at least 16");
    let Some(kek) = kek(key, iv)? else {
        return keycore_evp::aes_key_wrap(key, iv, plain).map_err(|_| wrong_length());
    };
    let mut out = vec![0; plain.len() + KW_OVERHEAD];
    let wrapped = match iv {
        Some(_) => kek.wrap(plain, &mut out),
        None => kek.wrap_with_padding(plain, &mut out),
    };
    let length = wrapped.map_err(|_| wrong_length())?.len();
    out.truncate(length);
    Ok(out)
}

fn key_unwrap(key: &[u8], iv: Option<&[u8; 8]>, wrapped: &[u8]) -> Result<Secret, Denial> {
    let Some(kek) = kek(key, iv)? else {
        let plain = keycore_evp::aes_key_unwrap(key, iv, wrapped);
        return plain.map(Secret::from).map_err(|_| decryption_failed());
    };
    let mut out = Zeroizing::new(vec![0; wrapped.len()]);
    let plain = match iv {
        Some(_) => kek.unwrap(wrapped, &mut out),
        None => kek.unwrap_with_padding(wrapped, &mut out),
    };
    let length = plain.map_err(|_| decryption_failed())?.len();
    out.truncate(length);
    Ok(Secret::from(out))
}
