//! The hash functions, by their names in Vault and in AWS KMS.

use keycore_wire::HashAlgorithm;

use crate::error::{Kind, Result};
use crate::fields::Fields;

/// The first is the default.
const HASHES: [(&str, HashAlgorithm); 9] = [
    ("sha2-256", HashAlgorithm::Sha256),
    ("sha2-224", HashAlgorithm::Sha224),
    ("sha2-384", HashAlgorithm::Sha384),
    ("sha2-512", HashAlgorithm::Sha512),
    ("sha3-224", HashAlgorithm::Sha3_224),
    ("sha3-256", HashAlgorithm::Sha3_256),
    ("sha3-384", HashAlgorithm::Sha3_384),
    ("sha3-512", HashAlgorithm::Sha3_512),
    ("sha1", HashAlgorithm::Sha1),
];

/// Returns the function that `hash_algorithm` or, without that, `algorithm` names.
pub(super) fn from_fields(fields: Fields<'_>) -> Result<HashAlgorithm> {
    let name =
        if fields.value("hash_algorithm").is_some() { "hash_algorithm" } else { "algorithm" };
    fields.choice(name, &HASHES)
}

/// Returns the end of an algorithm's name in a key policy, such as `SHA_256` or `SHA3_256`.
pub(super) fn kms_name(hash: HashAlgorithm) -> String {
    let name = hash.to_string().to_ascii_uppercase();
    if name.contains('-') { name.replace('-', "_") } else { name.replace("SHA", "SHA_") }
}

pub(super) fn digest(hash: HashAlgorithm, message: &[u8]) -> Result<Vec<u8>> {
    keycore_evp::digest(hash, message).map_err(|_| Kind::Internal.error("Hashing has failed."))
}
