//! The algorithms that each key spec supports, by their names in the KMS API.

use hsm_kms_records::KeyUsage;
use keycore_wire::EcdsaEncoding::Der;
use keycore_wire::HashAlgorithm::{Sha224, Sha256, Sha384, Sha512};
use keycore_wire::SignAlgorithm::{self, Ecdsa, Ed25519, Hmac, MlDsa, RsaPkcs1, RsaPss};
use keycore_wire::{Hash, KeyAlgorithm};
use serde_json::{Value, json};

use crate::cluster::Key;
use crate::error::{Kind, Result};

pub(super) const SYMMETRIC: &str = "SYMMETRIC_DEFAULT";

/// The only encapsulation algorithm.
pub(super) const ML_KEM: &str = "ML_KEM";

/// Returns the encryption algorithms of a key, with the OAEP hash for RSA.
pub(super) fn for_encryption(key: &Key) -> &'static [(&'static str, Option<Hash>)] {
    match key.spec.is_symmetric() {
        true => &[(SYMMETRIC, None)],
        false => {
            &[("RSAES_OAEP_SHA_1", Some(Hash::Sha1)), ("RSAES_OAEP_SHA_256", Some(Hash::Sha256))]
        }
    }
}

/// Returns the signing or MAC algorithms of a key. The order matters: cosign uses the first.
pub(super) fn for_signing(key: &Key) -> &'static [(&'static str, SignAlgorithm)] {
    match key.spec.algorithm {
        KeyAlgorithm::Rsa2048 | KeyAlgorithm::Rsa3072 | KeyAlgorithm::Rsa4096 => &[
            ("RSASSA_PKCS1_V1_5_SHA_256", RsaPkcs1(Sha256)),
            ("RSASSA_PKCS1_V1_5_SHA_384", RsaPkcs1(Sha384)),
            ("RSASSA_PKCS1_V1_5_SHA_512", RsaPkcs1(Sha512)),
            ("RSASSA_PSS_SHA_256", RsaPss { hash: Sha256, salt_len: 32 }),
            ("RSASSA_PSS_SHA_384", RsaPss { hash: Sha384, salt_len: 48 }),
            ("RSASSA_PSS_SHA_512", RsaPss { hash: Sha512, salt_len: 64 }),
        ],
        KeyAlgorithm::P256 | KeyAlgorithm::Secp256k1 => &[("ECDSA_SHA_256", Ecdsa(Sha256, Der))],
        KeyAlgorithm::P384 => &[("ECDSA_SHA_384", Ecdsa(Sha384, Der))],
        KeyAlgorithm::P521 => &[("ECDSA_SHA_512", Ecdsa(Sha512, Der))],
        KeyAlgorithm::Ed25519 => &[("ED25519_SHA_512", Ed25519)],
        KeyAlgorithm::MlDsa44 | KeyAlgorithm::MlDsa65 | KeyAlgorithm::MlDsa87 => {
            &[("ML_DSA_SHAKE_256", MlDsa)]
        }
        KeyAlgorithm::GenericSecret(28) => &[("HMAC_SHA_224", Hmac(Sha224))],
        KeyAlgorithm::GenericSecret(32) => &[("HMAC_SHA_256", Hmac(Sha256))],
        KeyAlgorithm::GenericSecret(48) => &[("HMAC_SHA_384", Hmac(Sha384))],
        KeyAlgorithm::GenericSecret(64) => &[("HMAC_SHA_512", Hmac(Sha512))],
        _ => &[],
    }
}

pub(super) fn find<T: Copy>(key: &Key, table: &[(&str, T)], name: &str) -> Result<T> {
    table.iter().find(|(known, _)| *known == name).map(|(_, found)| *found).ok_or_else(|| {
        let spec = key.spec.name;
        let supported = names(table).join(", ");
        let reason =
            format!("The algorithm {name} is not offered with {spec}; use one of: {supported}.");
        Kind::WrongUsage.error(reason)
    })
}

/// Adds the key's spec, usage and algorithms to a reply.
pub(super) fn with_key_spec(key: &Key, mut reply: Value) -> Value {
    let (field, algorithms) = match key.usage {
        KeyUsage::Encrypt => ("EncryptionAlgorithms", names(for_encryption(key))),
        KeyUsage::Sign => ("SigningAlgorithms", names(for_signing(key))),
        KeyUsage::Mac => ("MacAlgorithms", names(for_signing(key))),
        KeyUsage::Encapsulate => ("EncapsulationAlgorithms", vec![ML_KEM]),
    };
    reply[field] = json!(algorithms);
    reply["KeyUsage"] = key.usage.name().into();
    reply["KeySpec"] = key.spec.name.into();
    reply["CustomerMasterKeySpec"] = key.spec.name.into();
    reply
}

fn names<'a, T>(table: &[(&'a str, T)]) -> Vec<&'a str> {
    table.iter().map(|(name, _)| *name).collect()
}
