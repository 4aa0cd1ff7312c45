//! Computes and verifies message authentication codes.

use aws_lc_rs::error::Unspecified;
use aws_lc_rs::{cmac, hmac};
use keycore_wire::SignMechanism;

use super::{hash, unsupported_mechanism};
use crate::crypto::material::SecretKey;
use crate::crypto::signature::{reject_prehashed, wrong_signature};
use crate::denial::Denial;

/// Computes the authentication code of `data`.
pub(super) fn compute(
    key: &SecretKey,
    mechanism: SignMechanism,
    prehashed: bool,
    data: &[u8],
) -> Result<Vec<u8>, Denial> {
    reject_prehashed(prehashed)?;
    let computed = with_key(
        key,
        mechanism,
        |key| Ok(hmac::sign(key, data).as_ref().to_vec()),
        |key| cmac::sign(key, data).map(|tag| tag.as_ref().to_vec()),
    )?;
    Ok(computed?)
}

/// Verifies an authentication code, in constant time.
pub(crate) fn verify_mac(
    key: &SecretKey,
    mechanism: SignMechanism,
    prehashed: bool,
    data: &[u8],
    tag: &[u8],
) -> Result<(), Denial> {
    reject_prehashed(prehashed)?;
    let verified = with_key(
        key,
        mechanism,
        |key| hmac::verify(key, data, tag),
        |key| cmac::verify(key, data, tag),
    )?;
    verified.map_err(|_| wrong_signature())
}

/// Calls `with_hmac` or `with_cmac` with the aws-lc-rs key for `mechanism`. That key is passed by
/// reference and never moved: it holds the expanded secret, and a move would leave a copy that is
/// not wiped.
fn with_key<T>(
    key: &SecretKey,
    mechanism: SignMechanism,
    with_hmac: impl FnOnce(&hmac::Key) -> Result<T, Unspecified>,
    with_cmac: impl FnOnce(&cmac::Key) -> Result<T, Unspecified>,
) -> Result<Result<T, Unspecified>, Denial> {
    use SignMechanism as Mechanism;
    match mechanism {
        Mechanism::Hmac(hash) if !key.algorithm().is_aes() => {
            Ok(with_hmac(&hmac::Key::new(hash::hmac(hash)?, key.expose())))
        }
        Mechanism::AesCmac if key.algorithm().is_aes() => {
            let algorithm = match key.expose().len() {
                16 => cmac::AES_128,
                24 => cmac::AES_192,
                _ => cmac::AES_256,
            };
            Ok(with_cmac(&cmac::Key::new(algorithm, key.expose())?))
        }
        Mechanism::Hmac(_)
        | Mechanism::AesCmac
        | Mechanism::RsaPkcs1(_)
        | Mechanism::RsaPkcs1DigestInfo
        | Mechanism::RsaPss(_)
        | Mechanism::Ecdsa(..)
        | Mechanism::Ed25519
        | Mechanism::MlDsa => Err(unsupported_mechanism(key.algorithm(), mechanism)),
    }
}
