//! The algorithms of each sort of key, by their names in the KMS API.

use hsm_kms_records::KeyUsage;
use keycore_wire::EcdsaEncoding::Der;
use keycore_wire::Hash::{self, Sha1, Sha224, Sha256, Sha384, Sha512};
use keycore_wire::KeyAlgorithm as Sort;
use keycore_wire::SignMechanism::{self, Ecdsa, Ed25519, Hmac, MlDsa, RsaPkcs1, RsaPss};
use serde_json::{Value, json};

use crate::cluster::Key;
use crate::error::{Kind, Result};

pub(super) const SYMMETRIC: &str = "SYMMETRIC_DEFAULT";

/// With the hash of OAEP, for RSA.
pub(super) fn of_encryption(key: &Key) -> &'static [(&'static str, Option<Hash>)] {
    match key.spec.is_symmetric() {
        true => &[(SYMMETRIC, None)],
        false => &[("RSAES_OAEP_SHA_1", Some(Sha1)), ("RSAES_OAEP_SHA_256", Some(Sha256))],
    }
}

/// Of signatures or MACs. The order matters: cosign takes the first.
pub(super) fn of_signing(key: &Key) -> &'static [(&'static str, SignMechanism)] {
    match key.spec.algorithm {
        Sort::Rsa2048 | Sort::Rsa3072 | Sort::Rsa4096 => &[
            ("RSASSA_PKCS1_V1_5_SHA_256", RsaPkcs1(Sha256)),
            ("RSASSA_PKCS1_V1_5_SHA_384", RsaPkcs1(Sha384)),
            ("RSASSA_PKCS1_V1_5_SHA_512", RsaPkcs1(Sha512)),
            ("RSASSA_PSS_SHA_256", RsaPss(Sha256)),
            ("RSASSA_PSS_SHA_384", RsaPss(Sha384)),
            ("RSASSA_PSS_SHA_512", RsaPss(Sha512)),
        ],
        Sort::P256 | Sort::Secp256k1 => &[("ECDSA_SHA_256", Ecdsa(Sha256, Der))],
        Sort::P384 => &[("ECDSA_SHA_384", Ecdsa(Sha384, Der))],
        Sort::P521 => &[("ECDSA_SHA_512", Ecdsa(Sha512, Der))],
        Sort::Ed25519 => &[("ED25519_SHA_512", Ed25519)],
        Sort::MlDsa44 | Sort::MlDsa65 | Sort::MlDsa87 => &[("ML_DSA_SHAKE_256", MlDsa)],
        Sort::GenericSecret(28) => &[("HMAC_SHA_224", Hmac(Sha224))],
        Sort::GenericSecret(32) => &[("HMAC_SHA_256", Hmac(Sha256))],
        Sort::GenericSecret(48) => &[("HMAC_SHA_384", Hmac(Sha384))],
        Sort::GenericSecret(64) => &[("HMAC_SHA_512", Hmac(Sha512))],
        _ => &[],
    }
}

pub(super) fn find<T: Copy>(key: &Key, table: &[(&str, T)], name: &str) -> Result<T> {
    table.iter().find(|(known, _)| *known == name).map(|(_, found)| *found).ok_or_else(|| {
        let (spec, offered) = (key.spec.name, names(table).join(", "));
        let why = format!("The algorithm {name} is not offered with {spec}; these are: {offered}.");
        Kind::WrongUsage.because(why)
    })
}

/// Adds what replies say of a key's sort.
pub(super) fn with_sort(key: &Key, mut reply: Value) -> Value {
    let (field, algorithms) = match key.usage {
        KeyUsage::Encrypt => ("EncryptionAlgorithms", names(of_encryption(key))),
        KeyUsage::Sign => ("SigningAlgorithms", names(of_signing(key))),
        KeyUsage::Mac => ("MacAlgorithms", names(of_signing(key))),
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
