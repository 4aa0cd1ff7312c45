//! Self-tests of ML-KEM and of ML-DSA with an external mu. The FIPS build has neither.

use aws_lc_rs::error::Unspecified;
use keycore_evp::{MlKemKeyPair, shake256};
use keycore_wire::der::PublicKeyInfo;
use keycore_wire::{DeriveAlgorithm, KeyAlgorithm, ML_DSA_MU_LEN, PlainKey, SignAlgorithm};

use super::known_answer::{ACCEPTED, KnownAnswer, REFUSED, hex, verdicts};
use crate::crypto::material::Material;
use crate::crypto::{extended, mechanism};

pub(super) const POST_QUANTUM: &[KnownAnswer] = &[
    KnownAnswer {
        name: "ML-KEM-512, key generation, encapsulation and decapsulation",
        source: "OpenSSL 4",
        expected: const {
            &hex::<32>("f1fbf59a35059e06a35422d5cd5f23290b6e0db86794c1ce3f01bb6304d7d667")
        },
        compute: || {
            decapsulated(KeyAlgorithm::MlKem512, include_bytes!("known_keys/ml-kem-512.ct"))
        },
    },
    KnownAnswer {
        name: "ML-KEM-768, key generation, encapsulation and decapsulation",
        source: "OpenSSL 4",
        expected: const {
            &hex::<32>("8352b960848fa4a71f85e5b6884df196a2749aae0a80bf108f716da9b37279b4")
        },
        compute: || {
            decapsulated(KeyAlgorithm::MlKem768, include_bytes!("known_keys/ml-kem-768.ct"))
        },
    },
    KnownAnswer {
        name: "ML-KEM-1024, key generation, encapsulation and decapsulation",
        source: "OpenSSL 4",
        expected: const {
            &hex::<32>("2fdf03c0b698bfac38b51257441fb040433be9ff25be594509450eebc0a7ea5f")
        },
        compute: || {
            decapsulated(KeyAlgorithm::MlKem1024, include_bytes!("known_keys/ml-kem-1024.ct"))
        },
    },
    KnownAnswer {
        name: "ML-DSA-44 with an external mu, signature and verification",
        source: "generated, signed, then verified with the message",
        expected: &[ACCEPTED, ACCEPTED, REFUSED],
        compute: signed_mu,
    },
];

/// Decapsulates with the key whose seed is the bytes 0 to 63. Importing that key also encapsulates.
fn decapsulated(algorithm: KeyAlgorithm, ciphertext: &[u8]) -> Result<Vec<u8>, Unspecified> {
    let seed = core::array::from_fn(|index| index.to_le_bytes()[0]);
    let pair = MlKemKeyPair::from_seed(algorithm, &seed).map_err(|_| Unspecified)?;
    let key = Material::import(&PlainKey::Pkcs8(pair.pkcs8.into())).map_err(|_| Unspecified)?;
    let secret = mechanism::derive(&key, DeriveAlgorithm::MlKem { ciphertext }, 32);
    Ok(secret.map_err(|_| Unspecified)?.to_vec())
}

/// Signs the mu of a message, and verifies the signature with the message, with mu and with
/// another.
fn signed_mu() -> Result<Vec<u8>, Unspecified> {
    const MESSAGE: &[u8] = b"sample";
    let key = Material::generate(KeyAlgorithm::MlDsa44).map_err(|_| Unspecified)?;
    let spki = key.spki()?.ok_or(Unspecified)?;
    let public = PublicKeyInfo::read(&spki).map_err(|_| Unspecified)?.bits;
    let mut key_hash = [0; 64];
    shake256(public, &mut key_hash).map_err(|_| Unspecified)?;
    let mut mu = [0; ML_DSA_MU_LEN];
    // The two zeros mean pure ML-DSA and an empty context.
    shake256(&[&key_hash[..], &[0, 0], MESSAGE].concat(), &mut mu).map_err(|_| Unspecified)?;
    let signature =
        extended::sign(&key, SignAlgorithm::MlDsaMu, true, &mu).map_err(|_| Unspecified)?;
    Ok(verdicts([
        extended::verify(&spki, SignAlgorithm::MlDsa, false, MESSAGE, &signature),
        extended::verify(&spki, SignAlgorithm::MlDsaMu, true, &mu, &signature),
        extended::verify(&spki, SignAlgorithm::MlDsaMu, true, &key_hash, &signature),
    ]))
}
