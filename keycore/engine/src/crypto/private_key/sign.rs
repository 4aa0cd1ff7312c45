//! Signs with private keys.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{RsaEncoding, RsaKeyPair};
use keycore_wire::der::{NotDer, ecdsa_to_fixed};
use keycore_wire::{EcdsaEncoding, Hash, SignMechanism};

use super::{Pair, PrivateKey};
use crate::crypto::public_key::Curve;
use crate::crypto::signature::{
    curve_digest, digest_info, digest_of, native_hash, reject_prehashed, unsupported_rsa_hash,
};
use crate::crypto::{hash, low_s, unsupported_mechanism};
use crate::denial::Denial;

impl PrivateKey {
    /// Signs `data`, or its digest if it is `prehashed`. Every signature of the engine is made
    /// here, except those of batches.
    pub(crate) fn sign_with(
        &self,
        mechanism: SignMechanism,
        prehashed: bool,
        data: &[u8],
    ) -> Result<Vec<u8>, Denial> {
        use SignMechanism as Mechanism;
        match (&self.pair, mechanism) {
            (Pair::Rsa(pair), Mechanism::RsaPkcs1(hash)) => {
                rsa(pair, pkcs1(hash)?, hash, prehashed, data)
            }
            (Pair::Rsa(pair), Mechanism::RsaPkcs1DigestInfo) => {
                let (hash, digest) = digest_info(data)?;
                rsa(pair, pkcs1(hash)?, hash, true, digest)
            }
            (Pair::Rsa(pair), Mechanism::RsaPss(hash)) => {
                let encoding =
                    hash::algorithms(hash).sign_pss.ok_or_else(|| unsupported_rsa_hash(hash))?;
                rsa(pair, encoding, hash, prehashed, data)
            }
            (Pair::Ecdsa(pair), Mechanism::Ecdsa(hash, encoding)) => {
                let curve =
                    self.curve().ok_or_else(|| Denial::internal("an EC key without a curve"))?;
                let der = if !prehashed && hash == native_hash(curve) {
                    pair.sign(&SystemRandom::new(), data)?
                } else {
                    let digest = digest_of(hash, prehashed, data)?;
                    pair.sign_digest(&curve_digest(curve, digest.as_ref())?)?
                };
                if curve == Curve::Secp256k1 {
                    let invalid = || Denial::internal("an ECDSA signature is malformed");
                    return ecdsa(
                        curve,
                        encoding,
                        &low_s::normalize(der.as_ref()).ok_or_else(invalid)?,
                    );
                }
                ecdsa(curve, encoding, der.as_ref())
            }
            (Pair::Ed25519(pair), Mechanism::Ed25519) => {
                reject_prehashed(prehashed)?;
                Ok(pair.try_sign(data)?.as_ref().to_vec())
            }
            (Pair::MlDsa(pair), Mechanism::MlDsa) => {
                reject_prehashed(prehashed)?;
                let mut signature = vec![0; pair.algorithm().signature_len()];
                let length = pair.sign(data, &mut signature)?;
                signature.truncate(length);
                Ok(signature)
            }
            (
                _,
                Mechanism::RsaPkcs1(_)
                | Mechanism::RsaPkcs1DigestInfo
                | Mechanism::RsaPss(_)
                | Mechanism::Ecdsa(..)
                | Mechanism::Ed25519
                | Mechanism::MlDsa
                | Mechanism::Hmac(_)
                | Mechanism::AesCmac,
            ) => Err(unsupported_mechanism(self.algorithm, mechanism)),
        }
    }
}

/// Signs a message, or its digest if it is `prehashed`. The cryptographic module hashes a message
/// itself, as FIPS 140-3 requires.
fn rsa(
    pair: &RsaKeyPair,
    encoding: &'static dyn RsaEncoding,
    hash: Hash,
    prehashed: bool,
    data: &[u8],
) -> Result<Vec<u8>, Denial> {
    let digest = if prehashed { Some(digest_of(hash, true, data)?) } else { None };
    let mut signature = vec![0; pair.public_modulus_len()];
    match digest {
        Some(digest) => pair.sign_digest(encoding, &digest, &mut signature)?,
        // aws-lc-rs uses its own random generator and ignores this argument.
        None => pair.sign(encoding, &SystemRandom::new(), data, &mut signature)?,
    }
    Ok(signature)
}

/// Converts an ECDSA signature to the requested encoding.
fn ecdsa(curve: Curve, encoding: EcdsaEncoding, der: &[u8]) -> Result<Vec<u8>, Denial> {
    match encoding {
        EcdsaEncoding::Der => Ok(der.to_vec()),
        EcdsaEncoding::Fixed => ecdsa_to_fixed(der, curve.order_len())
            .map_err(|NotDer| Denial::internal("aws-lc returned an invalid ECDSA signature")),
    }
}

fn pkcs1(hash: Hash) -> Result<&'static dyn RsaEncoding, Denial> {
    hash::algorithms(hash).sign_pkcs1.ok_or_else(|| unsupported_rsa_hash(hash))
}
