//! The table of supported mechanisms, with the capabilities and key types of each.

use std::borrow::Cow;

use cryptoki_sys::{
    CK_FLAGS, CK_MECHANISM_TYPE, CK_ULONG, CKF_DECRYPT, CKF_DERIVE, CKF_DIGEST, CKF_EC_F_P,
    CKF_EC_OID, CKF_EC_UNCOMPRESS, CKF_ENCRYPT, CKF_GENERATE, CKF_GENERATE_KEY_PAIR,
    CKF_MESSAGE_DECRYPT, CKF_MESSAGE_ENCRYPT, CKF_MESSAGE_SIGN, CKF_MESSAGE_VERIFY, CKF_SIGN,
    CKF_UNWRAP, CKF_VERIFY, CKF_WRAP, CKG_MGF1_SHA1, CKG_MGF1_SHA224, CKG_MGF1_SHA256,
    CKG_MGF1_SHA384, CKG_MGF1_SHA512, CKM_AES_CBC, CKM_AES_CBC_PAD, CKM_AES_CMAC,
    CKM_AES_CMAC_GENERAL, CKM_AES_CTR, CKM_AES_ECB, CKM_AES_GCM, CKM_AES_KEY_GEN, CKM_AES_KEY_WRAP,
    CKM_AES_KEY_WRAP_KWP, CKM_AES_KEY_WRAP_PAD, CKM_EC_EDWARDS_KEY_PAIR_GEN, CKM_EC_KEY_PAIR_GEN,
    CKM_ECDH1_COFACTOR_DERIVE, CKM_ECDH1_DERIVE, CKM_ECDSA, CKM_ECDSA_SHA1, CKM_ECDSA_SHA224,
    CKM_ECDSA_SHA256, CKM_ECDSA_SHA384, CKM_ECDSA_SHA512, CKM_EDDSA, CKM_GENERIC_SECRET_KEY_GEN,
    CKM_HKDF_DERIVE, CKM_ML_DSA, CKM_ML_DSA_KEY_PAIR_GEN, CKM_RSA_AES_KEY_WRAP, CKM_RSA_PKCS,
    CKM_RSA_PKCS_KEY_PAIR_GEN, CKM_RSA_PKCS_OAEP, CKM_RSA_PKCS_PSS, CKM_SHA_1, CKM_SHA_1_HMAC,
    CKM_SHA_1_HMAC_GENERAL, CKM_SHA224, CKM_SHA224_HMAC, CKM_SHA224_HMAC_GENERAL, CKM_SHA256,
    CKM_SHA256_HMAC, CKM_SHA256_HMAC_GENERAL, CKM_SHA256_RSA_PKCS, CKM_SHA256_RSA_PKCS_PSS,
    CKM_SHA384, CKM_SHA384_HMAC, CKM_SHA384_HMAC_GENERAL, CKM_SHA384_RSA_PKCS,
    CKM_SHA384_RSA_PKCS_PSS, CKM_SHA512, CKM_SHA512_HMAC, CKM_SHA512_HMAC_GENERAL,
    CKM_SHA512_RSA_PKCS, CKM_SHA512_RSA_PKCS_PSS, CKM_SP800_108_COUNTER_KDF, CKR_MECHANISM_INVALID,
    CKR_MECHANISM_PARAM_INVALID,
};
use keycore_wire::Hash::{self, Sha1, Sha224, Sha256, Sha384, Sha512};
use keycore_wire::{
    Attribute, Attributes, CipherMechanism, DeriveMechanism, EcdsaEncoding, KeyAlgorithm, KeyClass,
    KeyInfo, MAX_GENERIC_SECRET, SignMechanism, SignatureScheme, WrapMechanism,
};

use crate::fault::{Fault, Result};

/// `CK_MECHANISM_INFO`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MechanismInfo {
    /// `ulMinKeySize`: the minimum key size in bits, or in bytes for AES and generic secrets.
    pub smallest: CK_ULONG,
    /// `ulMaxKeySize`: the maximum key size, in the same unit.
    pub largest: CK_ULONG,
    /// The operations that the mechanism supports, as `CKF_…`.
    pub flags: CK_FLAGS,
}

/// A supported mechanism.
struct Entry {
    kind: CK_MECHANISM_TYPE,
    #[cfg_attr(not(test), expect(dead_code, reason = "a test compares it with the documentation"))]
    name: &'static str,
    keys: KeyTypes,
    capabilities: &'static [Capability],
}

/// A capability of a mechanism, in the engine's terms. Hashes and byte strings in it are
/// placeholders if the mechanism's parameter supplies them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Capability {
    Digest(Hash),
    /// Creates and verifies signatures or MACs.
    Sign(SignMechanism, Input),
    /// Encrypts and decrypts.
    Encrypt(CipherMechanism<'static>),
    /// Wraps and unwraps keys.
    Wrap(WrapMechanism),
    Derive(DeriveMechanism<'static>),
    GenerateKey,
    GenerateKeyPair,
}

/// The input of a signature mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Input {
    /// A message, which is hashed locally.
    Message,
    /// A digest that the caller has computed.
    Digest,
    /// A message or a DigestInfo, which is sent to the engine unchanged.
    Raw,
    /// Like `Raw`, but the MAC is truncated to the length in the parameter.
    Truncated,
}

/// The keys that a mechanism works with.
#[derive(Clone, Copy)]
enum KeyTypes {
    None,
    Rsa,
    Ec,
    Ed25519,
    MlDsa,
    Aes,
    Generic,
    /// AES keys and generic secrets.
    Secret,
}

macro_rules! row {
    ($kind:ident, $keys:expr, $capabilities:expr) => {
        Entry { kind: $kind, name: stringify!($kind), keys: $keys, capabilities: $capabilities }
    };
}

const fn ecdsa(hash: Hash) -> SignMechanism {
    SignMechanism::Ecdsa(hash, EcdsaEncoding::Fixed)
}

// CKM_RSA_X_509 is missing because the engine has no unpadded RSA. Nor does the engine create RSA
// signatures with SHA-1 or SHA-224.
#[rustfmt::skip]
static TABLE: &[Entry] = &[
    row!(CKM_RSA_PKCS_KEY_PAIR_GEN, KeyTypes::Rsa, &[Capability::GenerateKeyPair]),
    row!(CKM_RSA_PKCS, KeyTypes::Rsa, &[
        Capability::Sign(SignMechanism::RsaPkcs1DigestInfo, Input::Raw),
        Capability::Encrypt(CipherMechanism::RsaPkcs1),
    ]),
    row!(CKM_SHA256_RSA_PKCS, KeyTypes::Rsa, &[Capability::Sign(SignMechanism::RsaPkcs1(Sha256), Input::Message)]),
    row!(CKM_SHA384_RSA_PKCS, KeyTypes::Rsa, &[Capability::Sign(SignMechanism::RsaPkcs1(Sha384), Input::Message)]),
    row!(CKM_SHA512_RSA_PKCS, KeyTypes::Rsa, &[Capability::Sign(SignMechanism::RsaPkcs1(Sha512), Input::Message)]),
    row!(CKM_RSA_PKCS_PSS, KeyTypes::Rsa, &[Capability::Sign(SignMechanism::RsaPss(Sha256), Input::Digest)]),
    row!(CKM_SHA256_RSA_PKCS_PSS, KeyTypes::Rsa, &[Capability::Sign(SignMechanism::RsaPss(Sha256), Input::Message)]),
    row!(CKM_SHA384_RSA_PKCS_PSS, KeyTypes::Rsa, &[Capability::Sign(SignMechanism::RsaPss(Sha384), Input::Message)]),
    row!(CKM_SHA512_RSA_PKCS_PSS, KeyTypes::Rsa, &[Capability::Sign(SignMechanism::RsaPss(Sha512), Input::Message)]),
    row!(CKM_RSA_PKCS_OAEP, KeyTypes::Rsa, &[
        Capability::Encrypt(CipherMechanism::RsaOaep { hash: Sha256, label: &[] }),
        Capability::Wrap(WrapMechanism::RsaOaep(Sha256)),
    ]),
    row!(CKM_RSA_AES_KEY_WRAP, KeyTypes::Rsa, &[Capability::Wrap(WrapMechanism::RsaAes(Sha256))]),

    row!(CKM_EC_KEY_PAIR_GEN, KeyTypes::Ec, &[Capability::GenerateKeyPair]),
    row!(CKM_ECDSA, KeyTypes::Ec, &[Capability::Sign(ecdsa(Sha256), Input::Digest)]),
    row!(CKM_ECDSA_SHA1, KeyTypes::Ec, &[Capability::Sign(ecdsa(Sha1), Input::Message)]),
    row!(CKM_ECDSA_SHA224, KeyTypes::Ec, &[Capability::Sign(ecdsa(Sha224), Input::Message)]),
    row!(CKM_ECDSA_SHA256, KeyTypes::Ec, &[Capability::Sign(ecdsa(Sha256), Input::Message)]),
    row!(CKM_ECDSA_SHA384, KeyTypes::Ec, &[Capability::Sign(ecdsa(Sha384), Input::Message)]),
    row!(CKM_ECDSA_SHA512, KeyTypes::Ec, &[Capability::Sign(ecdsa(Sha512), Input::Message)]),
    // All supported curves have cofactor 1, so these two are equivalent.
    row!(CKM_ECDH1_DERIVE, KeyTypes::Ec, &[Capability::Derive(DeriveMechanism::Ecdh { peer: &[] })]),
    row!(CKM_ECDH1_COFACTOR_DERIVE, KeyTypes::Ec, &[Capability::Derive(DeriveMechanism::Ecdh { peer: &[] })]),
    row!(CKM_EC_EDWARDS_KEY_PAIR_GEN, KeyTypes::Ed25519, &[Capability::GenerateKeyPair]),
    row!(CKM_EDDSA, KeyTypes::Ed25519, &[Capability::Sign(SignMechanism::Ed25519, Input::Raw)]),
    row!(CKM_ML_DSA_KEY_PAIR_GEN, KeyTypes::MlDsa, &[Capability::GenerateKeyPair]),
    row!(CKM_ML_DSA, KeyTypes::MlDsa, &[Capability::Sign(SignMechanism::MlDsa, Input::Raw)]),

    row!(CKM_AES_KEY_GEN, KeyTypes::Aes, &[Capability::GenerateKey]),
    row!(CKM_AES_GCM, KeyTypes::Aes, &[Capability::Encrypt(CipherMechanism::AesGcm { aad: &[] })]),
    row!(CKM_AES_CBC_PAD, KeyTypes::Aes, &[Capability::Encrypt(CipherMechanism::AesCbcPad)]),
    row!(CKM_AES_CBC, KeyTypes::Aes, &[Capability::Encrypt(CipherMechanism::AesCbc)]),
    row!(CKM_AES_CTR, KeyTypes::Aes, &[Capability::Encrypt(CipherMechanism::AesCtr)]),
    row!(CKM_AES_ECB, KeyTypes::Aes, &[Capability::Encrypt(CipherMechanism::AesEcb)]),
    row!(CKM_AES_CMAC, KeyTypes::Aes, &[Capability::Sign(SignMechanism::AesCmac, Input::Raw)]),
    row!(CKM_AES_CMAC_GENERAL, KeyTypes::Aes, &[Capability::Sign(SignMechanism::AesCmac, Input::Truncated)]),
    row!(CKM_AES_KEY_WRAP, KeyTypes::Aes, &[Capability::Wrap(WrapMechanism::AesKw)]),
    row!(CKM_AES_KEY_WRAP_KWP, KeyTypes::Aes, &[Capability::Wrap(WrapMechanism::AesKwp)]),
    // PKCS#11 2.40 used this constant for RFC 5649.
    row!(CKM_AES_KEY_WRAP_PAD, KeyTypes::Aes, &[Capability::Wrap(WrapMechanism::AesKwp)]),

    row!(CKM_GENERIC_SECRET_KEY_GEN, KeyTypes::Generic, &[Capability::GenerateKey]),
    row!(CKM_SHA_1_HMAC, KeyTypes::Generic, &[Capability::Sign(SignMechanism::Hmac(Sha1), Input::Raw)]),
    row!(CKM_SHA224_HMAC, KeyTypes::Generic, &[Capability::Sign(SignMechanism::Hmac(Sha224), Input::Raw)]),
    row!(CKM_SHA256_HMAC, KeyTypes::Generic, &[Capability::Sign(SignMechanism::Hmac(Sha256), Input::Raw)]),
    row!(CKM_SHA384_HMAC, KeyTypes::Generic, &[Capability::Sign(SignMechanism::Hmac(Sha384), Input::Raw)]),
    row!(CKM_SHA512_HMAC, KeyTypes::Generic, &[Capability::Sign(SignMechanism::Hmac(Sha512), Input::Raw)]),
    row!(CKM_SHA_1_HMAC_GENERAL, KeyTypes::Generic, &[Capability::Sign(SignMechanism::Hmac(Sha1), Input::Truncated)]),
    row!(CKM_SHA224_HMAC_GENERAL, KeyTypes::Generic, &[Capability::Sign(SignMechanism::Hmac(Sha224), Input::Truncated)]),
    row!(CKM_SHA256_HMAC_GENERAL, KeyTypes::Generic, &[Capability::Sign(SignMechanism::Hmac(Sha256), Input::Truncated)]),
    row!(CKM_SHA384_HMAC_GENERAL, KeyTypes::Generic, &[Capability::Sign(SignMechanism::Hmac(Sha384), Input::Truncated)]),
    row!(CKM_SHA512_HMAC_GENERAL, KeyTypes::Generic, &[Capability::Sign(SignMechanism::Hmac(Sha512), Input::Truncated)]),
    row!(CKM_HKDF_DERIVE, KeyTypes::Secret, &[Capability::Derive(DeriveMechanism::Hkdf { hash: Sha256, salt: &[], info: &[] })]),
    row!(CKM_SP800_108_COUNTER_KDF, KeyTypes::Secret, &[Capability::Derive(DeriveMechanism::CounterKdf { hash: Sha256, fixed_input: &[] })]),

    row!(CKM_SHA_1, KeyTypes::None, &[Capability::Digest(Sha1)]),
    row!(CKM_SHA224, KeyTypes::None, &[Capability::Digest(Sha224)]),
    row!(CKM_SHA256, KeyTypes::None, &[Capability::Digest(Sha256)]),
    row!(CKM_SHA384, KeyTypes::None, &[Capability::Digest(Sha384)]),
    row!(CKM_SHA512, KeyTypes::None, &[Capability::Digest(Sha512)]),
];

/// All mechanisms, as `CKM_…`.
pub(crate) fn mechanisms() -> Vec<CK_MECHANISM_TYPE> {
    TABLE.iter().map(|row| row.kind).collect()
}

/// Returns the key sizes and flags of a mechanism.
///
/// # Errors
///
/// `CKR_MECHANISM_INVALID`.
pub(crate) fn mechanism_info(kind: CK_MECHANISM_TYPE) -> Result<MechanismInfo> {
    let row = find(kind)?;
    let (smallest, largest) = row.keys.sizes();
    // PKCS#11 gives this size in bits for generation, but in bytes for the key's use.
    let unit = if kind == CKM_GENERIC_SECRET_KEY_GEN { 8 } else { 1 };
    let flags = row
        .capabilities
        .iter()
        .fold(row.keys.flags(), |flags, capability| flags | capability.flags());
    Ok(MechanismInfo { smallest: smallest * unit, largest: largest * unit, flags })
}

/// Returns the capabilities of a mechanism.
///
/// # Errors
///
/// `CKR_MECHANISM_INVALID`.
pub(crate) fn capabilities(kind: CK_MECHANISM_TYPE) -> Result<&'static [Capability]> {
    find(kind).map(|row| row.capabilities)
}

/// `CKA_ALLOWED_MECHANISMS`: all mechanisms that a key may be used with.
pub(crate) fn allowed_mechanisms(key: &KeyInfo) -> Vec<CK_MECHANISM_TYPE> {
    let is_allowed =
        |row: &&Entry| row.capabilities.iter().any(|capability| capability.is_allowed(key));
    TABLE.iter().filter(is_allowed).map(|row| row.kind).collect()
}

/// Returns the hash for a `CKM_…` constant in a parameter.
///
/// # Errors
///
/// `CKR_MECHANISM_PARAM_INVALID`.
pub(crate) fn hash(kind: CK_MECHANISM_TYPE) -> Result<Hash> {
    let found =
        capabilities(kind).unwrap_or_default().iter().find_map(|capability| match capability {
            Capability::Digest(hash) => Some(*hash),
            _ => None,
        });
    found.ok_or_else(|| invalid_parameter("the hash must be SHA-1 or SHA-2"))
}

/// Like [`hash`], but also checks that the mask generation function uses the same hash.
///
/// # Errors
///
/// `CKR_MECHANISM_PARAM_INVALID`.
pub(crate) fn hash_with_mgf(kind: CK_MECHANISM_TYPE, mgf: CK_ULONG) -> Result<Hash> {
    let hash = hash(kind)?;
    let expected_mgf = match hash {
        Sha1 => CKG_MGF1_SHA1,
        Sha224 => CKG_MGF1_SHA224,
        Sha256 => CKG_MGF1_SHA256,
        Sha384 => CKG_MGF1_SHA384,
        Sha512 => CKG_MGF1_SHA512,
    };
    if mgf == expected_mgf {
        Ok(hash)
    } else {
        Err(invalid_parameter(
            "the mask generation function must use the same hash as the mechanism",
        ))
    }
}

/// Returns the hash of a pseudorandom function such as `CKM_SHA256_HMAC`.
///
/// # Errors
///
/// `CKR_MECHANISM_PARAM_INVALID`.
pub(crate) fn hmac_hash(kind: CK_MECHANISM_TYPE) -> Result<Hash> {
    match capabilities(kind) {
        Ok([Capability::Sign(SignMechanism::Hmac(hash), Input::Raw)]) => Ok(*hash),
        _ => Err(invalid_parameter("the pseudorandom function must be HMAC with SHA-2")),
    }
}

pub(crate) fn invalid_parameter(reason: impl Into<Cow<'static, str>>) -> Fault {
    Fault::new(CKR_MECHANISM_PARAM_INVALID, reason)
}

fn find(kind: CK_MECHANISM_TYPE) -> Result<&'static Entry> {
    TABLE.iter().find(|row| row.kind == kind).ok_or_else(|| {
        Fault::new(CKR_MECHANISM_INVALID, format!("there is no mechanism {kind:#x}"))
    })
}

impl Capability {
    fn flags(self) -> CK_FLAGS {
        match self {
            Self::Digest(_) => CKF_DIGEST,
            Self::Sign(..) => CKF_SIGN | CKF_VERIFY | CKF_MESSAGE_SIGN | CKF_MESSAGE_VERIFY,
            Self::Encrypt(CipherMechanism::AesGcm { .. }) => {
                CKF_ENCRYPT | CKF_DECRYPT | CKF_MESSAGE_ENCRYPT | CKF_MESSAGE_DECRYPT
            }
            Self::Encrypt(_) => CKF_ENCRYPT | CKF_DECRYPT,
            Self::Wrap(_) => CKF_WRAP | CKF_UNWRAP,
            Self::Derive(_) => CKF_DERIVE,
            Self::GenerateKey => CKF_GENERATE,
            Self::GenerateKeyPair => CKF_GENERATE_KEY_PAIR,
        }
    }

    fn is_allowed(self, key: &KeyInfo) -> bool {
        let attributes = key.attributes;
        let algorithm = key.algorithm;
        match self {
            Self::Sign(mechanism, Input::Message | Input::Raw)
                if attributes.has_any(Attributes::TLS_BOUND) =>
            {
                tls_scheme(mechanism, algorithm).is_some()
            }
            Self::Sign(mechanism, _) => {
                attributes.has_any(Attributes::SIGN) && mechanism.supports_key(algorithm)
            }
            Self::Encrypt(mechanism) => {
                attributes.has_any(Attributes::ENCRYPT)
                    && mechanism.supports_key(algorithm)
                    && (mechanism != CipherMechanism::RsaPkcs1
                        || attributes.has(Attribute::Pkcs1Decrypt))
            }
            Self::Wrap(mechanism) => {
                attributes.has_any(Attributes::WRAP) && mechanism.supports_key(algorithm)
            }
            Self::Derive(mechanism) => {
                attributes.has_any(Attributes::DERIVE) && mechanism.supports_key(algorithm)
            }
            Self::Digest(_) | Self::GenerateKey | Self::GenerateKeyPair => false,
        }
    }
}

impl KeyTypes {
    fn contains(self, algorithm: KeyAlgorithm) -> bool {
        match self {
            Self::None => false,
            Self::Rsa => algorithm.is_rsa(),
            Self::Ec => algorithm.is_ec(),
            Self::Ed25519 => algorithm == KeyAlgorithm::Ed25519,
            Self::MlDsa => algorithm.is_ml_dsa(),
            Self::Aes => algorithm.is_aes(),
            Self::Generic => matches!(algorithm, KeyAlgorithm::GenericSecret(_)),
            Self::Secret => algorithm.class() == KeyClass::SecretKey,
        }
    }

    /// Returns the minimum and maximum key size, in the unit that PKCS#11 specifies.
    fn sizes(self) -> (CK_ULONG, CK_ULONG) {
        let sizes = || KeyAlgorithm::all().filter(|key| self.contains(*key)).map(size);
        match self {
            Self::Generic | Self::Secret => (1, MAX_GENERIC_SECRET.into()),
            _ => (sizes().min().unwrap_or(0), sizes().max().unwrap_or(0)),
        }
    }

    fn flags(self) -> CK_FLAGS {
        match self {
            Self::Ec => CKF_EC_F_P | CKF_EC_OID | CKF_EC_UNCOMPRESS,
            Self::Ed25519 => CKF_EC_F_P | CKF_EC_OID,
            _ => 0,
        }
    }
}

/// Returns the key size: in bits for RSA and elliptic curves, and in bytes for secret keys and
/// ML-DSA public keys.
fn size(algorithm: KeyAlgorithm) -> CK_ULONG {
    match algorithm {
        KeyAlgorithm::Rsa2048 => 2048,
        KeyAlgorithm::Rsa3072 => 3072,
        KeyAlgorithm::Rsa4096 => 4096,
        KeyAlgorithm::P256 | KeyAlgorithm::Secp256k1 => 256,
        KeyAlgorithm::P384 => 384,
        KeyAlgorithm::P521 => 521,
        KeyAlgorithm::Ed25519 => 255,
        KeyAlgorithm::MlDsa44 => 1312,
        KeyAlgorithm::MlDsa65 => 1952,
        KeyAlgorithm::MlDsa87 => 2592,
        KeyAlgorithm::Aes128 => 16,
        KeyAlgorithm::Aes192 => 24,
        KeyAlgorithm::Aes256 => 32,
        KeyAlgorithm::GenericSecret(length) => length.into(),
    }
}

/// Returns the TLS signature scheme for a mechanism and key algorithm. In TLS 1.2 and in CSRs,
/// ECDSA may use any hash on any curve: OpenSSL signs both with SHA-256 on P-384.
pub(crate) fn tls_scheme(mechanism: SignMechanism, key: KeyAlgorithm) -> Option<SignatureScheme> {
    match mechanism {
        SignMechanism::Ecdsa(..) if !key.is_ec() => None,
        SignMechanism::Ecdsa(Sha256, _) => Some(SignatureScheme::EcdsaP256Sha256),
        SignMechanism::Ecdsa(Sha384, _) => Some(SignatureScheme::EcdsaP384Sha384),
        SignMechanism::Ecdsa(Sha512, _) => Some(SignatureScheme::EcdsaP521Sha512),
        other => key.schemes().iter().find(|scheme| scheme.mechanism() == other).copied(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn all_capabilities() -> impl Iterator<Item = Capability> {
        TABLE.iter().flat_map(|row| row.capabilities).copied()
    }

    fn any_algorithm(predicate: impl Fn(KeyAlgorithm) -> bool) -> bool {
        KeyAlgorithm::all().any(predicate)
    }

    /// Compares mechanisms by name, ignoring hashes that come from a parameter.
    #[test]
    fn the_table_matches_the_engine_mechanisms() {
        let signs = |mechanism: &SignMechanism| any_algorithm(|key| mechanism.supports_key(key));
        let engine: BTreeSet<_> =
            SignMechanism::all().filter(signs).map(|mechanism| mechanism.to_string()).collect();
        let table: BTreeSet<_> = all_capabilities()
            .filter_map(|capability| match capability {
                Capability::Sign(mechanism, _) => Some(mechanism.to_string()),
                _ => None,
            })
            .collect();
        assert_eq!(table, engine);

        let without_hash = |name: String| {
            let hash = Hash::ALL.into_iter().find(|hash| name.ends_with(hash.name()));
            hash.map_or(name.clone(), |hash| name.replace(hash.name(), "HASH"))
        };
        let encrypts =
            |mechanism: &CipherMechanism<'_>| any_algorithm(|key| mechanism.supports_key(key));
        let wraps = |mechanism: &WrapMechanism| {
            // PKCS#11 has no way to return the nonce that the engine generates.
            any_algorithm(|key| mechanism.supports_key(key)) && *mechanism != WrapMechanism::AesGcm
        };
        // The parameter of CKM_ECDH1_DERIVE selects the KDF.
        let derives = |mechanism: &DeriveMechanism<'_>| {
            any_algorithm(|key| mechanism.supports_key(key))
                && !matches!(mechanism, DeriveMechanism::EcdhX963 { .. })
        };
        let engine: BTreeSet<_> = CipherMechanism::all()
            .filter(encrypts)
            .map(|mechanism| format!("encrypt {mechanism}"))
            .chain(WrapMechanism::all().filter(wraps).map(|mechanism| format!("wrap {mechanism}")))
            .chain(
                DeriveMechanism::all()
                    .filter(derives)
                    .map(|mechanism| format!("derive {mechanism}")),
            )
            .chain(Hash::ALL.map(|hash| format!("digest {}", hash.digest_len())))
            .map(without_hash)
            .collect();
        let table: BTreeSet<_> = all_capabilities()
            .filter_map(|capability| match capability {
                Capability::Encrypt(mechanism) => Some(format!("encrypt {mechanism}")),
                Capability::Wrap(mechanism) => Some(format!("wrap {mechanism}")),
                Capability::Derive(mechanism) => Some(format!("derive {mechanism}")),
                Capability::Digest(hash) => Some(format!("digest {}", hash.digest_len())),
                Capability::Sign(..) | Capability::GenerateKey | Capability::GenerateKeyPair => {
                    None
                }
            })
            .map(without_hash)
            .collect();
        assert_eq!(table, engine);
    }

    #[test]
    fn the_documentation_names_all_mechanisms() {
        let page = include_str!("../../../../../docs/pkcs11.md");
        let (_, section) = page.split_once("\n## Mechanisms\n").unwrap();
        let (list, _) = section.split_once("\n\n| mechanism |").unwrap();
        let documented: BTreeSet<_> =
            list.split('`').filter(|word| word.starts_with("CKM_")).collect();
        assert_eq!(documented, TABLE.iter().map(|row| row.name).collect());
    }

    #[test]
    fn every_mechanism_is_listed_once_with_sizes_and_flags() {
        assert_eq!(mechanisms().len(), mechanisms().into_iter().collect::<BTreeSet<_>>().len());
        let info = |kind| {
            let MechanismInfo { smallest, largest, flags } = mechanism_info(kind).unwrap();
            (smallest, largest, flags)
        };
        let signs = CKF_SIGN | CKF_VERIFY | CKF_MESSAGE_SIGN | CKF_MESSAGE_VERIFY;
        assert_eq!(info(CKM_RSA_PKCS), (2048, 4096, signs | CKF_ENCRYPT | CKF_DECRYPT));
        let curves = CKF_EC_F_P | CKF_EC_OID | CKF_EC_UNCOMPRESS;
        assert_eq!(info(CKM_ECDSA), (256, 521, signs | curves));
        assert_eq!(info(CKM_AES_CBC), (16, 32, CKF_ENCRYPT | CKF_DECRYPT));
        assert_eq!(info(CKM_SHA256_HMAC), (1, 512, signs));
        assert_eq!(info(CKM_GENERIC_SECRET_KEY_GEN), (8, 4096, CKF_GENERATE));
        assert_eq!(info(CKM_SHA256), (0, 0, CKF_DIGEST));
        let raw_rsa = mechanism_info(cryptoki_sys::CKM_RSA_X_509).unwrap_err();
        assert_eq!(raw_rsa.code, CKR_MECHANISM_INVALID);
    }
}
