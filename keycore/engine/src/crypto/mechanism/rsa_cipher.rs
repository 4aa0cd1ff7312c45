//! RSA encryption.

use aws_lc_rs::encoding::AsDer;
use aws_lc_rs::hmac;
use aws_lc_rs::rsa::{
    OaepAlgorithm, OaepPrivateDecryptingKey, OaepPublicEncryptingKey, Pkcs1PrivateDecryptingKey,
    Pkcs1PublicEncryptingKey, PublicEncryptingKey,
};
use keycore_wire::{CipherMechanism, Oaep, Secret};
use subtle::{ConditionallySelectable, ConstantTimeLess};
use zeroize::Zeroizing;

use super::{
    bad_input, check_not_fips, decryption_failed, hash, not_supported, unsupported_mechanism,
};
use crate::crypto::material::Material;
use crate::crypto::private_key::{Pair, PrivateKey, sha256};
use crate::denial::Denial;

/// Minimum number of bytes that the padding of PKCS#1 v1.5 adds.
const PKCS1_OVERHEAD: usize = 11;

/// Padding of an RSA encryption.
#[derive(Clone, Copy)]
pub(super) enum Padding<'a> {
    Oaep {
        algorithm: &'static OaepAlgorithm,
        label: &'a [u8],
    },
    /// OAEP with hash functions that aws-lc-rs lacks.
    OtherOaep(Oaep<'a>),
    Pkcs1,
}

impl<'a> Padding<'a> {
    pub(super) fn from_mechanism(mechanism: CipherMechanism<'a>) -> Result<Self, Denial> {
        match mechanism {
            CipherMechanism::RsaOaep { hash, label } => {
                Self::oaep(Oaep::new(hash.into(), hash.into(), label))
            }
            CipherMechanism::RsaPkcs1 => Ok(Self::Pkcs1),
            CipherMechanism::AesEcb
            | CipherMechanism::AesCtr
            | CipherMechanism::AesCbc
            | CipherMechanism::AesCbcPad
            | CipherMechanism::AesGcm { .. } => {
                Err(not_supported(format!("a key pair has no {mechanism}")))
            }
        }
    }

    pub(super) fn oaep(oaep: Oaep<'a>) -> Result<Self, Denial> {
        match oaep.basic_hash().and_then(|hash| hash::algorithms(hash).oaep) {
            Some(algorithm) => Ok(Self::Oaep { algorithm, label: oaep.label }),
            None => check_not_fips(oaep).map(|()| Self::OtherOaep(oaep)),
        }
    }
}

/// Encrypts with the public key.
pub(super) fn encrypt(
    key: &PrivateKey,
    padding: Padding<'_>,
    data: &[u8],
) -> Result<Vec<u8>, Denial> {
    require_rsa(key)?;
    encrypt_for(&key.spki()?, padding, data)
}

/// Encrypts with a public key in a SubjectPublicKeyInfo.
pub(super) fn encrypt_for(
    spki: &[u8],
    padding: Padding<'_>,
    data: &[u8],
) -> Result<Vec<u8>, Denial> {
    let public = parse_public_key(spki)?;
    let mut out = vec![0; public.key_size_bytes()];
    let too_long = || bad_input("the data is longer than the key can encrypt");
    let length = match padding {
        Padding::Oaep { algorithm, label } => OaepPublicEncryptingKey::new(public)?
            .encrypt(algorithm, data, &mut out, Some(label))
            .map_err(|_| too_long())?
            .len(),
        Padding::OtherOaep(oaep) => {
            return keycore_evp::oaep_encrypt(spki, oaep, data).map_err(|_| too_long());
        }
        Padding::Pkcs1 => Pkcs1PublicEncryptingKey::new(public)?
            .encrypt(data, &mut out)
            .map_err(|_| too_long())?
            .len(),
    };
    out.truncate(length);
    Ok(out)
}

/// Encodes an RSA public key as the engines encode their own. AWS-LC also accepts other encodings,
/// which have other hashes.
pub(crate) fn canonical_rsa_spki(spki: &[u8]) -> Result<Vec<u8>, Denial> {
    Ok(parse_public_key(spki)?.as_der()?.as_ref().to_vec())
}

fn parse_public_key(spki: &[u8]) -> Result<PublicEncryptingKey, Denial> {
    PublicEncryptingKey::from_der(spki)
        .map_err(|_| bad_input("the public key is not an RSA key of 2048 to 8192 bits"))
}

/// Decrypts with the private key. With OAEP all errors are identical. With PKCS#1 v1.5 invalid
/// padding yields a substitute plaintext instead of an error.
pub(super) fn decrypt(
    key: &PrivateKey,
    padding: Padding<'_>,
    data: &[u8],
) -> Result<Secret, Denial> {
    require_rsa(key)?;
    let private = key.decrypting_key()?.clone();
    let size = private.key_size_bytes();
    if data.len() != size {
        return Err(decryption_failed());
    }
    let mut out = Zeroizing::new(vec![0; size]);
    match padding {
        Padding::Oaep { algorithm, label } => {
            let length = OaepPrivateDecryptingKey::new(private)?
                .decrypt(algorithm, data, &mut out, Some(label))
                .map_err(|_| decryption_failed())?
                .len();
            out.truncate(length);
            Ok(Secret::from(out))
        }
        Padding::OtherOaep(oaep) => keycore_evp::oaep_decrypt(key.evp_key()?, oaep, data)
            .map(Secret::from)
            .map_err(|_| decryption_failed()),
        Padding::Pkcs1 => {
            let mut substitute = substitute(&key.to_pkcs8()?, data, size - PKCS1_OVERHEAD);
            let decrypted_len = Pkcs1PrivateDecryptingKey::new(private)?
                .decrypt(data, &mut out)
                .map(|plaintext| plaintext.len());
            if let Ok(length) = decrypted_len {
                out.truncate(length);
                core::mem::swap(&mut out, &mut substitute);
            }
            Ok(Secret::from(substitute))
        }
    }
}

/// Decrypts with RSAES-OAEP and any hash functions.
pub(crate) fn decrypt_oaep(key: &Material, oaep: Oaep<'_>, data: &[u8]) -> Result<Secret, Denial> {
    match key {
        Material::Private(private) => decrypt(private, Padding::oaep(oaep)?, data),
        _ => Err(unsupported_mechanism(key.algorithm(), oaep)),
    }
}

/// Returns the plaintext for a ciphertext with invalid padding (implicit rejection,
/// draft-irtf-cfrg-rsa-guidance, section 7). It depends only on the key and the ciphertext, and an
/// attacker can't distinguish it from a real plaintext. It is computed for every ciphertext, so
/// that timing does not reveal whether the padding was valid, except for the nanoseconds of a copy.
fn substitute(pkcs8: &[u8], ciphertext: &[u8], max_len: usize) -> Zeroizing<Vec<u8>> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, &sha256(pkcs8));
    let block = |number: u16| {
        let mut context = hmac::Context::with_key(&key);
        context.update(b"keycore pkcs1 substitute");
        context.update(&number.to_be_bytes());
        context.update(ciphertext);
        context.sign()
    };
    let mut bytes = Zeroizing::new(Vec::with_capacity(max_len + 32));
    let mut number = 1;
    while bytes.len() < max_len {
        bytes.extend_from_slice(block(number).as_ref());
        number += 1;
    }
    bytes.truncate(length_from(block(0).as_ref(), max_len));
    bytes
}

/// Returns a length up to `max_len`: the last of several random numbers that is not too large,
/// chosen without branches.
fn length_from(random: &[u8], max_len: usize) -> usize {
    let max_len = u32::try_from(max_len).unwrap_or(u32::MAX);
    let mask = max_len.next_power_of_two().wrapping_mul(2).wrapping_sub(1);
    let mut length = 0u32;
    for pair in random.as_chunks::<2>().0 {
        let candidate = u32::from(u16::from_be_bytes(*pair)) & mask;
        length.conditional_assign(&candidate, candidate.ct_lt(&(max_len + 1)));
    }
    usize::try_from(length).unwrap_or(0)
}

fn require_rsa(key: &PrivateKey) -> Result<(), Denial> {
    match key.pair() {
        Pair::Rsa(_) => Ok(()),
        _ => Err(not_supported(format!("a key of type {} does not encrypt", key.algorithm()))),
    }
}
