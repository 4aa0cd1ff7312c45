//! Signs and verifies with a [`SignAlgorithm`]. Those that aws-lc-rs lacks use `keycore-evp`.

use std::borrow::Cow;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use keycore_wire::{
    HashAlgorithm, KeyAlgorithm, MAX_CRYPTO_INPUT, ML_DSA_MU_LEN, SignAlgorithm, SignMechanism,
};

use crate::crypto::material::Material;
use crate::crypto::public_key::{PublicKey, PublicKeyKind};
use crate::crypto::signature::{digest_of, reject_prehashed, wrong_signature};
use crate::crypto::{
    bad_input, check_not_fips, evp_failed, mechanism, not_supported, unsupported_mechanism,
};
use crate::denial::Denial;

/// Checks that keys of this algorithm can sign with `algorithm` in this build.
pub(crate) fn check(key: KeyAlgorithm, algorithm: SignAlgorithm) -> Result<(), Denial> {
    if !algorithm.supports_key(key) {
        return Err(unsupported_mechanism(key, algorithm));
    }
    check_build(algorithm)
}

/// Signs `data`, or its digest if it is `prehashed`. With a secret key, computes a MAC.
pub(crate) fn sign(
    key: &Material,
    algorithm: SignAlgorithm,
    prehashed: bool,
    data: &[u8],
) -> Result<Vec<u8>, Denial> {
    check(key.algorithm(), algorithm)?;
    if let Some(basic) = algorithm.basic() {
        return mechanism::sign(key, basic, prehashed, data);
    }
    match (key, algorithm) {
        (_, SignAlgorithm::Ecdsa(hash, encoding)) => {
            let basic = SignMechanism::Ecdsa(hash.with_same_len(), encoding);
            mechanism::sign(key, basic, true, &digest(hash, prehashed, data)?)
        }
        (Material::Secret(secret), SignAlgorithm::Hmac(hash)) => {
            reject_prehashed(prehashed)?;
            keycore_evp::hmac(hash, secret.expose(), data).map_err(evp_failed)
        }
        (
            Material::Private(private),
            SignAlgorithm::RsaPkcs1(hash)
            | SignAlgorithm::RsaPss { hash, .. }
            | SignAlgorithm::RsaPssMgf1 { hash, .. },
        ) => {
            let max_salt_len =
                private.modulus_len().unwrap_or(0).saturating_sub(hash.digest_len() + 2);
            if let SignAlgorithm::RsaPss { salt_len, .. }
            | SignAlgorithm::RsaPssMgf1 { salt_len, .. } = algorithm
                && usize::from(salt_len) > max_salt_len
            {
                let detail =
                    format!("with this key and hash, a salt has at most {max_salt_len} bytes");
                return Err(bad_input(detail));
            }
            let digest = digest(hash, prehashed, data)?;
            keycore_evp::rsa_sign(private.evp_key()?, algorithm, &digest).map_err(evp_failed)
        }
        (Material::Private(private), SignAlgorithm::MlDsaMu) => {
            keycore_evp::sign_mu(private.evp_key()?, mu(prehashed, data)?).map_err(evp_failed)
        }
        (Material::Private(private), _) if algorithm.context_len().is_some() => {
            check_context(algorithm, prehashed, data)?;
            keycore_evp::sign_with_context(private.evp_key()?, algorithm, data).map_err(evp_failed)
        }
        _ => Err(unsupported_mechanism(key.algorithm(), algorithm)),
    }
}

/// Converts a request for a signature to one for a device: the mechanism, whether the data is a
/// digest, and the data. A message that is too long for the link is hashed.
pub(crate) fn for_device(
    algorithm: SignAlgorithm,
    prehashed: bool,
    data: &[u8],
) -> Result<(SignMechanism, bool, Cow<'_, [u8]>), Denial> {
    match (algorithm.basic(), algorithm) {
        (Some(basic), _) => match algorithm.prehash().and_then(HashAlgorithm::basic) {
            Some(hash) if data.len() > MAX_CRYPTO_INPUT => {
                Ok((basic, true, digest_of(hash, prehashed, data)?.as_ref().to_vec().into()))
            }
            _ => Ok((basic, prehashed, data.into())),
        },
        (None, SignAlgorithm::Ecdsa(hash, encoding)) => {
            let basic = SignMechanism::Ecdsa(hash.with_same_len(), encoding);
            Ok((basic, true, digest(hash, prehashed, data)?.into()))
        }
        (None, _) => Err(not_supported(format!(
            "a key in a device has no {algorithm}: use SHA-256, SHA-384 or SHA-512, also for \
             MGF1, a PSS salt that is as long as the hash, and no context"
        ))),
    }
}

/// Verifies a MAC, in constant time.
pub(crate) fn verify_mac(
    key: &Material,
    algorithm: SignAlgorithm,
    prehashed: bool,
    data: &[u8],
    tag: &[u8],
) -> Result<(), Denial> {
    verify_slices_are_equal(&sign(key, algorithm, prehashed, data)?, tag)
        .map_err(|_| wrong_signature())
}

/// Verifies a signature with a public key.
pub(crate) fn verify(
    spki: &[u8],
    algorithm: SignAlgorithm,
    prehashed: bool,
    data: &[u8],
    signature: &[u8],
) -> Result<(), Denial> {
    check_build(algorithm)?;
    let public = PublicKey::from_spki(spki)?;
    match (public.kind, algorithm, algorithm.basic()) {
        // `mechanism::verify` would accept any salt length, except in the FIPS build.
        (
            PublicKeyKind::Rsa,
            SignAlgorithm::RsaPkcs1(hash)
            | SignAlgorithm::RsaPss { hash, .. }
            | SignAlgorithm::RsaPssMgf1 { hash, .. },
            _,
        ) if !cfg!(feature = "fips") => {
            let digest = digest(hash, prehashed, data)?;
            keycore_evp::rsa_verify(spki, algorithm, &digest, signature)
                .map_err(|_| wrong_signature())
        }
        (_, _, Some(basic)) => mechanism::verify(&public, basic, prehashed, data, signature),
        (_, SignAlgorithm::Ecdsa(hash, encoding), None) => {
            let basic = SignMechanism::Ecdsa(hash.with_same_len(), encoding);
            mechanism::verify(&public, basic, true, &digest(hash, prehashed, data)?, signature)
        }
        (PublicKeyKind::MlDsa(_), SignAlgorithm::MlDsaMu, _) => {
            keycore_evp::verify_mu(spki, mu(prehashed, data)?, signature)
                .map_err(|_| wrong_signature())
        }
        _ if algorithm.context_len().is_some() => {
            check_context(algorithm, prehashed, data)?;
            keycore_evp::verify_with_context(spki, algorithm, data, signature)
                .map_err(|_| wrong_signature())
        }
        _ => Err(not_supported(format!("this key has no {algorithm}"))),
    }
}

/// Refuses algorithms that would run outside the FIPS module in the FIPS build.
fn check_build(algorithm: SignAlgorithm) -> Result<(), Denial> {
    algorithm.basic().map_or_else(|| check_not_fips(algorithm), |_| Ok(()))
}

/// Checks that `data` is a context and a message.
fn check_context(algorithm: SignAlgorithm, prehashed: bool, data: &[u8]) -> Result<(), Denial> {
    reject_prehashed(prehashed)?;
    if algorithm == SignAlgorithm::Ed25519Ctx(0) {
        return Err(bad_input("Ed25519ctx requires a context"));
    }
    if algorithm.context_len() > Some(data.len()) {
        return Err(bad_input("the data is shorter than its context"));
    }
    Ok(())
}

/// Returns `data` as ML-DSA's mu. It must be marked as `prehashed`, or approvers would be told that
/// they see the hash of the message itself.
fn mu(prehashed: bool, data: &[u8]) -> Result<&[u8; ML_DSA_MU_LEN], Denial> {
    match data.try_into() {
        Ok(mu) if prehashed => Ok(mu),
        _ => Err(bad_input(format!("an external mu is prehashed, and has {ML_DSA_MU_LEN} bytes"))),
    }
}

fn digest(hash: HashAlgorithm, prehashed: bool, data: &[u8]) -> Result<Vec<u8>, Denial> {
    match prehashed {
        false => keycore_evp::digest(hash, data).map_err(evp_failed),
        true if data.len() == hash.digest_len() => Ok(data.to_vec()),
        true => Err(bad_input(format!("a digest of {hash} has {} bytes", hash.digest_len()))),
    }
}
