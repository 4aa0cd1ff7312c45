//! ML-KEM keys (FIPS 203). aws-lc-rs encapsulates and decapsulates, but has neither seeds nor
//! PKCS#8. Those need `keycore-evp`, so the FIPS build has no ML-KEM.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::kem::{self, DecapsulationKey, EncapsulationKey};
use aws_lc_rs::rand;
use keycore_evp::MlKemKeyPair;
use keycore_wire::der::PublicKeyInfo;
use keycore_wire::{Encapsulation, KeyAlgorithm, ML_KEM_MECHANISM, RefusalCode, Secret};
use zeroize::Zeroizing;

use crate::crypto::{bad_input, check_not_fips, evp_failed};
use crate::denial::Denial;

/// An ML-KEM key pair.
pub(crate) struct MlKemKey {
    algorithm: KeyAlgorithm,
    private: DecapsulationKey,
    pub(super) public: Vec<u8>,
    pub(super) spki: Vec<u8>,
    pub(super) pkcs8: Zeroizing<Vec<u8>>,
}

impl MlKemKey {
    pub(super) fn generate(algorithm: KeyAlgorithm) -> Result<Self, Denial> {
        check_not_fips(ML_KEM_MECHANISM)?;
        let mut seed = Zeroizing::new([0; MlKemKeyPair::SEED_LEN]);
        rand::fill(&mut *seed)?;
        Self::new(algorithm, MlKemKeyPair::from_seed(algorithm, &seed).map_err(evp_failed)?)
    }

    /// Parses a private key. Refuses one that is invalid with the error that `invalid` creates.
    pub(super) fn from_pkcs8(
        algorithm: KeyAlgorithm,
        pkcs8: &[u8],
        invalid: fn(&str) -> Denial,
    ) -> Result<Self, Denial> {
        check_not_fips(ML_KEM_MECHANISM)?;
        let pair = MlKemKeyPair::from_pkcs8(pkcs8).map_err(|_| {
            invalid(
                "it is not a valid ML-KEM key; if it has one of OpenSSL's older formats, convert \
                 it: openssl pkey -in OLD.key -out NEW.key",
            )
        })?;
        Self::new(algorithm, pair)
    }

    fn new(algorithm: KeyAlgorithm, pair: MlKemKeyPair) -> Result<Self, Denial> {
        let MlKemKeyPair { public, private, spki, pkcs8 } = pair;
        let private = DecapsulationKey::new(parameter_set(algorithm)?, &private)
            .map_err(|_| Denial::internal("an ML-KEM key differs from its parameter set"))?;
        Ok(Self { algorithm, private, public, spki, pkcs8 })
    }

    /// Returns the shared secret. A ciphertext for another key gives an unrelated secret.
    pub(super) fn decapsulate(&self, ciphertext: &[u8]) -> Result<Zeroizing<Vec<u8>>, Denial> {
        let expected = self.algorithm.ml_kem_ciphertext_len().unwrap_or_default();
        if ciphertext.len() != expected {
            let algorithm = self.algorithm;
            return Err(bad_input(format!("a ciphertext of {algorithm} has {expected} bytes")));
        }
        Ok(Zeroizing::new(self.private.decapsulate(ciphertext.into())?.as_ref().to_vec()))
    }

    /// Encapsulates and decapsulates a secret (FIPS 140-3's pairwise consistency test).
    pub(super) fn check_consistency(&self) -> Result<(), Denial> {
        let Encapsulation { ciphertext, secret } = encapsulate(&self.spki)?;
        Ok(verify_slices_are_equal(&self.decapsulate(&ciphertext)?, secret.expose())?)
    }
}

/// Generates a shared secret for the key in a SubjectPublicKeyInfo.
///
/// # Errors
///
/// `InvalidKey` unless it is an ML-KEM key that passes the checks of FIPS 203, section 7.2.
pub(crate) fn encapsulate(spki: &[u8]) -> Result<Encapsulation, Denial> {
    check_not_fips(ML_KEM_MECHANISM)?;
    let invalid = || Denial::new(RefusalCode::InvalidKey, "it is not a valid ML-KEM public key");
    let info = PublicKeyInfo::read(spki).map_err(|_| invalid())?;
    let algorithm = KeyAlgorithm::from_ml_kem_oid(info.algorithm).ok_or_else(invalid)?;
    let public =
        EncapsulationKey::new(parameter_set(algorithm)?, info.bits).map_err(|_| invalid())?;
    let (ciphertext, secret) = public.encapsulate().map_err(|_| invalid())?;
    Ok(Encapsulation {
        ciphertext: ciphertext.as_ref().to_vec(),
        secret: Secret::new(secret.as_ref().to_vec()),
    })
}

fn parameter_set(algorithm: KeyAlgorithm) -> Result<&'static kem::Algorithm, Denial> {
    match algorithm {
        KeyAlgorithm::MlKem512 => Ok(&kem::ML_KEM_512),
        KeyAlgorithm::MlKem768 => Ok(&kem::ML_KEM_768),
        KeyAlgorithm::MlKem1024 => Ok(&kem::ML_KEM_1024),
        _ => Err(Denial::internal("not an ML-KEM algorithm")),
    }
}
