//! The table of supported mechanisms, with the capabilities and key types of each.

use std::borrow::Cow;

use cryptoki_sys::{
    CK_FLAGS, CK_MECHANISM_TYPE, CK_ULONG, CKF_DECAPSULATE, CKF_DECRYPT, CKF_DERIVE, CKF_DIGEST,
    CKF_EC_F_P, CKF_EC_OID, CKF_EC_UNCOMPRESS, CKF_ENCAPSULATE, CKF_ENCRYPT, CKF_GENERATE,
    CKF_GENERATE_KEY_PAIR, CKF_MESSAGE_DECRYPT, CKF_MESSAGE_ENCRYPT, CKF_MESSAGE_SIGN,
    CKF_MESSAGE_VERIFY, CKF_SIGN, CKF_UNWRAP, CKF_VERIFY, CKF_WRAP, CKM_AES_CBC, CKM_AES_CBC_PAD,
    CKM_AES_CMAC, CKM_AES_CMAC_GENERAL, CKM_AES_CTR, CKM_AES_ECB, CKM_AES_GCM, CKM_AES_KEY_GEN,
    CKM_AES_KEY_WRAP, CKM_AES_KEY_WRAP_KWP, CKM_AES_KEY_WRAP_PAD, CKM_EC_EDWARDS_KEY_PAIR_GEN,
    CKM_EC_KEY_PAIR_GEN, CKM_ECDH1_COFACTOR_DERIVE, CKM_ECDH1_DERIVE, CKM_ECDSA, CKM_ECDSA_SHA1,
    CKM_ECDSA_SHA3_224, CKM_ECDSA_SHA3_256, CKM_ECDSA_SHA3_384, CKM_ECDSA_SHA3_512,
    CKM_ECDSA_SHA224, CKM_ECDSA_SHA256, CKM_ECDSA_SHA384, CKM_ECDSA_SHA512, CKM_EDDSA,
    CKM_GENERIC_SECRET_KEY_GEN, CKM_HKDF_DERIVE, CKM_ML_DSA, CKM_ML_DSA_KEY_PAIR_GEN, CKM_ML_KEM,
    CKM_ML_KEM_KEY_PAIR_GEN, CKM_RSA_AES_KEY_WRAP, CKM_RSA_PKCS, CKM_RSA_PKCS_KEY_PAIR_GEN,
    CKM_RSA_PKCS_OAEP, CKM_RSA_PKCS_PSS, CKM_RSA_X9_31_KEY_PAIR_GEN, CKM_SHA_1, CKM_SHA_1_HMAC,
    CKM_SHA_1_HMAC_GENERAL, CKM_SHA1_RSA_PKCS, CKM_SHA1_RSA_PKCS_PSS, CKM_SHA3_224,
    CKM_SHA3_224_HMAC, CKM_SHA3_224_HMAC_GENERAL, CKM_SHA3_224_RSA_PKCS, CKM_SHA3_224_RSA_PKCS_PSS,
    CKM_SHA3_256, CKM_SHA3_256_HMAC, CKM_SHA3_256_HMAC_GENERAL, CKM_SHA3_256_RSA_PKCS,
    CKM_SHA3_256_RSA_PKCS_PSS, CKM_SHA3_384, CKM_SHA3_384_HMAC, CKM_SHA3_384_HMAC_GENERAL,
    CKM_SHA3_384_RSA_PKCS, CKM_SHA3_384_RSA_PKCS_PSS, CKM_SHA3_512, CKM_SHA3_512_HMAC,
    CKM_SHA3_512_HMAC_GENERAL, CKM_SHA3_512_RSA_PKCS, CKM_SHA3_512_RSA_PKCS_PSS, CKM_SHA224,
    CKM_SHA224_HMAC, CKM_SHA224_HMAC_GENERAL, CKM_SHA224_RSA_PKCS, CKM_SHA224_RSA_PKCS_PSS,
    CKM_SHA256, CKM_SHA256_HMAC, CKM_SHA256_HMAC_GENERAL, CKM_SHA256_RSA_PKCS,
    CKM_SHA256_RSA_PKCS_PSS, CKM_SHA384, CKM_SHA384_HMAC, CKM_SHA384_HMAC_GENERAL,
    CKM_SHA384_RSA_PKCS, CKM_SHA384_RSA_PKCS_PSS, CKM_SHA512, CKM_SHA512_HMAC,
    CKM_SHA512_HMAC_GENERAL, CKM_SHA512_RSA_PKCS, CKM_SHA512_RSA_PKCS_PSS,
    CKM_SP800_108_COUNTER_KDF, CKR_MECHANISM_INVALID, CKR_MECHANISM_PARAM_INVALID,
};
use keycore_wire::HashAlgorithm::{
    self, Sha1, Sha3_224, Sha3_256, Sha3_384, Sha3_512, Sha224, Sha256, Sha384, Sha512,
};
use keycore_wire::SignAlgorithm::{self, Hmac, RsaPkcs1};
use keycore_wire::{
    Attribute, Attributes, CipherMechanism, DeriveMechanism, EcdsaEncoding, Hash, KeyAlgorithm,
    KeyClass, KeyInfo, MAX_GENERIC_SECRET, SignatureScheme, UsageOption, WrapMechanism,
};

use self::Capability::{
    Derive, Digest, Encapsulate, Encrypt, GenerateKey, GenerateKeyPair, Sign, Wrap,
};
use crate::fault::{Fault, Result};
use crate::vendor::{
    CKM_CLOUDHSM_AES_GCM, CKM_CLOUDHSM_AES_KEY_WRAP_NO_PAD, CKM_CLOUDHSM_AES_KEY_WRAP_PKCS5_PAD,
    CKM_CLOUDHSM_AES_KEY_WRAP_ZERO_PAD, CKM_CLOUDHSM_SP800_108_COUNTER_KDF, CKM_ML_DSA_EXTERNAL_MU,
};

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
    name: &'static str,
    keys: KeyTypes,
    capabilities: &'static [Capability],
}

/// A capability of a mechanism, in the engine's terms. Hashes and byte strings in it are
/// placeholders if the mechanism's parameter supplies them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Capability {
    Digest(HashAlgorithm),
    /// Creates and verifies signatures or MACs.
    Sign(SignAlgorithm, Input),
    /// Encrypts and decrypts.
    Encrypt(CipherMechanism<'static>),
    /// Wraps and unwraps keys.
    Wrap(Wrapping),
    Derive(DeriveMechanism<'static>),
    /// Encapsulates and decapsulates with ML-KEM.
    Encapsulate,
    GenerateKey,
    GenerateKeyPair,
}

/// A key wrapping algorithm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wrapping {
    Basic(WrapMechanism),
    /// AES key wrap with PKCS#5 padding.
    AesPadded,
    /// RSAES-PKCS1-v1_5. It only wraps: a failure to unwrap would reveal invalid padding.
    RsaPkcs1,
}

/// The input of a signature mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Input {
    /// A message, which is hashed locally.
    Message,
    /// A digest, or ML-DSA's mu, that the caller has computed.
    Digest,
    /// A DigestInfo, which names the hash.
    DigestInfo,
    /// A message, which is sent to the engine unchanged.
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
    MlKem,
    Aes,
    Generic,
    /// AES keys and generic secrets.
    Secret,
}

macro_rules! row {
    ($kind:ident, $keys:ident, $capabilities:expr) => {
        Entry {
            kind: $kind,
            name: stringify!($kind),
            keys: KeyTypes::$keys,
            capabilities: $capabilities,
        }
    };
}

const fn ecdsa(hash: HashAlgorithm) -> SignAlgorithm {
    SignAlgorithm::Ecdsa(hash, EcdsaEncoding::Fixed)
}

const fn pss(hash: HashAlgorithm) -> SignAlgorithm {
    SignAlgorithm::RsaPss { hash, salt_len: 0 }
}

const fn wrap(mechanism: WrapMechanism) -> Capability {
    Wrap(Wrapping::Basic(mechanism))
}

const GCM: &[Capability] =
    &[Encrypt(CipherMechanism::AesGcm { aad: &[] }), wrap(WrapMechanism::AesGcm)];
const HKDF: Capability = Derive(DeriveMechanism::Hkdf { hash: Hash::Sha256, salt: &[], info: &[] });
const COUNTER_KDF: Capability =
    Derive(DeriveMechanism::CounterKdf { hash: Hash::Sha256, fixed_input: &[] });

// CKM_RSA_X_509 is missing because the engine has no unpadded RSA.
#[rustfmt::skip]
static TABLE: &[Entry] = &[
    row!(CKM_RSA_PKCS_KEY_PAIR_GEN, Rsa, &[GenerateKeyPair]),
    // CloudHSM's programs use this name. The keys are generated as in FIPS 186 either way.
    row!(CKM_RSA_X9_31_KEY_PAIR_GEN, Rsa, &[GenerateKeyPair]),
    row!(CKM_RSA_PKCS, Rsa, &[
        Sign(RsaPkcs1(Sha256), Input::DigestInfo),
        Encrypt(CipherMechanism::RsaPkcs1),
        Wrap(Wrapping::RsaPkcs1),
    ]),
    row!(CKM_SHA1_RSA_PKCS, Rsa, &[Sign(RsaPkcs1(Sha1), Input::Message)]),
    row!(CKM_SHA224_RSA_PKCS, Rsa, &[Sign(RsaPkcs1(Sha224), Input::Message)]),
    row!(CKM_SHA256_RSA_PKCS, Rsa, &[Sign(RsaPkcs1(Sha256), Input::Message)]),
    row!(CKM_SHA384_RSA_PKCS, Rsa, &[Sign(RsaPkcs1(Sha384), Input::Message)]),
    row!(CKM_SHA512_RSA_PKCS, Rsa, &[Sign(RsaPkcs1(Sha512), Input::Message)]),
    row!(CKM_SHA3_224_RSA_PKCS, Rsa, &[Sign(RsaPkcs1(Sha3_224), Input::Message)]),
    row!(CKM_SHA3_256_RSA_PKCS, Rsa, &[Sign(RsaPkcs1(Sha3_256), Input::Message)]),
    row!(CKM_SHA3_384_RSA_PKCS, Rsa, &[Sign(RsaPkcs1(Sha3_384), Input::Message)]),
    row!(CKM_SHA3_512_RSA_PKCS, Rsa, &[Sign(RsaPkcs1(Sha3_512), Input::Message)]),
    row!(CKM_RSA_PKCS_PSS, Rsa, &[Sign(pss(Sha256), Input::Digest)]),
    row!(CKM_SHA1_RSA_PKCS_PSS, Rsa, &[Sign(pss(Sha1), Input::Message)]),
    row!(CKM_SHA224_RSA_PKCS_PSS, Rsa, &[Sign(pss(Sha224), Input::Message)]),
    row!(CKM_SHA256_RSA_PKCS_PSS, Rsa, &[Sign(pss(Sha256), Input::Message)]),
    row!(CKM_SHA384_RSA_PKCS_PSS, Rsa, &[Sign(pss(Sha384), Input::Message)]),
    row!(CKM_SHA512_RSA_PKCS_PSS, Rsa, &[Sign(pss(Sha512), Input::Message)]),
    row!(CKM_SHA3_224_RSA_PKCS_PSS, Rsa, &[Sign(pss(Sha3_224), Input::Message)]),
    row!(CKM_SHA3_256_RSA_PKCS_PSS, Rsa, &[Sign(pss(Sha3_256), Input::Message)]),
    row!(CKM_SHA3_384_RSA_PKCS_PSS, Rsa, &[Sign(pss(Sha3_384), Input::Message)]),
    row!(CKM_SHA3_512_RSA_PKCS_PSS, Rsa, &[Sign(pss(Sha3_512), Input::Message)]),
    row!(CKM_RSA_PKCS_OAEP, Rsa, &[
        Encrypt(CipherMechanism::RsaOaep { hash: Hash::Sha256, label: &[] }),
        wrap(WrapMechanism::RsaOaep(Hash::Sha256)),
    ]),
    row!(CKM_RSA_AES_KEY_WRAP, Rsa, &[wrap(WrapMechanism::RsaAes(Hash::Sha256))]),
    row!(CKM_EC_KEY_PAIR_GEN, Ec, &[GenerateKeyPair]),
    row!(CKM_ECDSA, Ec, &[Sign(ecdsa(Sha256), Input::Digest)]),
    row!(CKM_ECDSA_SHA1, Ec, &[Sign(ecdsa(Sha1), Input::Message)]),
    row!(CKM_ECDSA_SHA224, Ec, &[Sign(ecdsa(Sha224), Input::Message)]),
    row!(CKM_ECDSA_SHA256, Ec, &[Sign(ecdsa(Sha256), Input::Message)]),
    row!(CKM_ECDSA_SHA384, Ec, &[Sign(ecdsa(Sha384), Input::Message)]),
    row!(CKM_ECDSA_SHA512, Ec, &[Sign(ecdsa(Sha512), Input::Message)]),
    row!(CKM_ECDSA_SHA3_224, Ec, &[Sign(ecdsa(Sha3_224), Input::Message)]),
    row!(CKM_ECDSA_SHA3_256, Ec, &[Sign(ecdsa(Sha3_256), Input::Message)]),
    row!(CKM_ECDSA_SHA3_384, Ec, &[Sign(ecdsa(Sha3_384), Input::Message)]),
    row!(CKM_ECDSA_SHA3_512, Ec, &[Sign(ecdsa(Sha3_512), Input::Message)]),
    // All supported curves have cofactor 1, so these two are equivalent.
    row!(CKM_ECDH1_DERIVE, Ec, &[Derive(DeriveMechanism::Ecdh { peer: &[] })]),
    row!(CKM_ECDH1_COFACTOR_DERIVE, Ec, &[Derive(DeriveMechanism::Ecdh { peer: &[] })]),
    row!(CKM_EC_EDWARDS_KEY_PAIR_GEN, Ed25519, &[GenerateKeyPair]),
    row!(CKM_EDDSA, Ed25519, &[Sign(SignAlgorithm::Ed25519, Input::Raw)]),
    row!(CKM_ML_DSA_KEY_PAIR_GEN, MlDsa, &[GenerateKeyPair]),
    row!(CKM_ML_DSA, MlDsa, &[Sign(SignAlgorithm::MlDsa, Input::Raw)]),
    row!(CKM_ML_DSA_EXTERNAL_MU, MlDsa, &[Sign(SignAlgorithm::MlDsaMu, Input::Digest)]),
    row!(CKM_ML_KEM_KEY_PAIR_GEN, MlKem, &[GenerateKeyPair]),
    row!(CKM_ML_KEM, MlKem, &[Encapsulate]),
    row!(CKM_AES_KEY_GEN, Aes, &[GenerateKey]),
    row!(CKM_AES_GCM, Aes, GCM),
    row!(CKM_AES_CBC_PAD, Aes, &[Encrypt(CipherMechanism::AesCbcPad)]),
    row!(CKM_AES_CBC, Aes, &[Encrypt(CipherMechanism::AesCbc)]),
    row!(CKM_AES_CTR, Aes, &[Encrypt(CipherMechanism::AesCtr)]),
    row!(CKM_AES_ECB, Aes, &[Encrypt(CipherMechanism::AesEcb)]),
    row!(CKM_AES_CMAC, Aes, &[Sign(SignAlgorithm::AesCmac, Input::Raw)]),
    row!(CKM_AES_CMAC_GENERAL, Aes, &[Sign(SignAlgorithm::AesCmac, Input::Truncated)]),
    row!(CKM_AES_KEY_WRAP, Aes, &[wrap(WrapMechanism::AesKw)]),
    row!(CKM_AES_KEY_WRAP_KWP, Aes, &[wrap(WrapMechanism::AesKwp)]),
    // PKCS#11 2.40 used this constant for RFC 5649.
    row!(CKM_AES_KEY_WRAP_PAD, Aes, &[wrap(WrapMechanism::AesKwp)]),
    row!(CKM_GENERIC_SECRET_KEY_GEN, Generic, &[GenerateKey]),
    row!(CKM_SHA_1_HMAC, Generic, &[Sign(Hmac(Sha1), Input::Raw)]),
    row!(CKM_SHA224_HMAC, Generic, &[Sign(Hmac(Sha224), Input::Raw)]),
    row!(CKM_SHA256_HMAC, Generic, &[Sign(Hmac(Sha256), Input::Raw)]),
    row!(CKM_SHA384_HMAC, Generic, &[Sign(Hmac(Sha384), Input::Raw)]),
    row!(CKM_SHA512_HMAC, Generic, &[Sign(Hmac(Sha512), Input::Raw)]),
    row!(CKM_SHA3_224_HMAC, Generic, &[Sign(Hmac(Sha3_224), Input::Raw)]),
    row!(CKM_SHA3_256_HMAC, Generic, &[Sign(Hmac(Sha3_256), Input::Raw)]),
    row!(CKM_SHA3_384_HMAC, Generic, &[Sign(Hmac(Sha3_384), Input::Raw)]),
    row!(CKM_SHA3_512_HMAC, Generic, &[Sign(Hmac(Sha3_512), Input::Raw)]),
    row!(CKM_SHA_1_HMAC_GENERAL, Generic, &[Sign(Hmac(Sha1), Input::Truncated)]),
    row!(CKM_SHA224_HMAC_GENERAL, Generic, &[Sign(Hmac(Sha224), Input::Truncated)]),
    row!(CKM_SHA256_HMAC_GENERAL, Generic, &[Sign(Hmac(Sha256), Input::Truncated)]),
    row!(CKM_SHA384_HMAC_GENERAL, Generic, &[Sign(Hmac(Sha384), Input::Truncated)]),
    row!(CKM_SHA512_HMAC_GENERAL, Generic, &[Sign(Hmac(Sha512), Input::Truncated)]),
    row!(CKM_SHA3_224_HMAC_GENERAL, Generic, &[Sign(Hmac(Sha3_224), Input::Truncated)]),
    row!(CKM_SHA3_256_HMAC_GENERAL, Generic, &[Sign(Hmac(Sha3_256), Input::Truncated)]),
    row!(CKM_SHA3_384_HMAC_GENERAL, Generic, &[Sign(Hmac(Sha3_384), Input::Truncated)]),
    row!(CKM_SHA3_512_HMAC_GENERAL, Generic, &[Sign(Hmac(Sha3_512), Input::Truncated)]),
    row!(CKM_HKDF_DERIVE, Secret, &[HKDF]),
    row!(CKM_SP800_108_COUNTER_KDF, Secret, &[COUNTER_KDF]),
    row!(CKM_SHA_1, None, &[Digest(Sha1)]),
    row!(CKM_SHA224, None, &[Digest(Sha224)]),
    row!(CKM_SHA256, None, &[Digest(Sha256)]),
    row!(CKM_SHA384, None, &[Digest(Sha384)]),
    row!(CKM_SHA512, None, &[Digest(Sha512)]),
    row!(CKM_SHA3_224, None, &[Digest(Sha3_224)]),
    row!(CKM_SHA3_256, None, &[Digest(Sha3_256)]),
    row!(CKM_SHA3_384, None, &[Digest(Sha3_384)]),
    row!(CKM_SHA3_512, None, &[Digest(Sha3_512)]),
    row!(CKM_CLOUDHSM_AES_GCM, Aes, GCM),
    row!(CKM_CLOUDHSM_AES_KEY_WRAP_NO_PAD, Aes, &[wrap(WrapMechanism::AesKw)]),
    row!(CKM_CLOUDHSM_AES_KEY_WRAP_PKCS5_PAD, Aes, &[Wrap(Wrapping::AesPadded)]),
    row!(CKM_CLOUDHSM_AES_KEY_WRAP_ZERO_PAD, Aes, &[wrap(WrapMechanism::AesKwp)]),
    row!(CKM_CLOUDHSM_SP800_108_COUNTER_KDF, Secret, &[COUNTER_KDF]),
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
    let flags =
        if kind == CKM_AES_GCM { flags | CKF_MESSAGE_ENCRYPT | CKF_MESSAGE_DECRYPT } else { flags };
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
pub(crate) fn allowed_mechanisms(key: &KeyInfo, options: &[UsageOption]) -> Vec<CK_MECHANISM_TYPE> {
    let is_allowed = |row: &&Entry| {
        row.capabilities.iter().any(|capability| capability.is_allowed(key, options))
    };
    TABLE.iter().filter(is_allowed).map(|row| row.kind).collect()
}

/// Returns the name of a mechanism, for messages.
pub(crate) fn name(kind: CK_MECHANISM_TYPE) -> Cow<'static, str> {
    find(kind).map_or_else(|_| format!("the mechanism {kind:#x}").into(), |row| row.name.into())
}

/// Whether a mechanism works with keys of this algorithm.
pub(crate) fn supports_key(kind: CK_MECHANISM_TYPE, algorithm: KeyAlgorithm) -> bool {
    find(kind).is_ok_and(|row| row.keys.contains(algorithm))
}

/// Returns the hash for a `CKM_…` constant in a parameter.
///
/// # Errors
///
/// `CKR_MECHANISM_PARAM_INVALID`.
pub(crate) fn hash(kind: CK_MECHANISM_TYPE) -> Result<HashAlgorithm> {
    match capabilities(kind) {
        Ok([Digest(hash)]) => Ok(*hash),
        _ => Err(invalid_parameter("the hash must be SHA-1, SHA-2 or SHA-3")),
    }
}

/// Returns the pseudorandom function for a constant such as `CKM_SHA256_HMAC`.
///
/// # Errors
///
/// `CKR_MECHANISM_PARAM_INVALID`.
pub(crate) fn pseudorandom_function(kind: CK_MECHANISM_TYPE) -> Result<SignAlgorithm> {
    match capabilities(kind) {
        Ok([Sign(mac @ (Hmac(_) | SignAlgorithm::AesCmac), Input::Raw)]) => Ok(*mac),
        _ => Err(invalid_parameter("the pseudorandom function must be HMAC or CKM_AES_CMAC")),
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
            Self::Encrypt(_) => CKF_ENCRYPT | CKF_DECRYPT,
            Self::Wrap(Wrapping::RsaPkcs1) => CKF_WRAP,
            Self::Wrap(_) => CKF_WRAP | CKF_UNWRAP,
            Self::Derive(_) => CKF_DERIVE,
            Self::Encapsulate => CKF_ENCAPSULATE | CKF_DECAPSULATE,
            Self::GenerateKey => CKF_GENERATE,
            Self::GenerateKeyPair => CKF_GENERATE_KEY_PAIR,
        }
    }

    fn is_allowed(self, key: &KeyInfo, options: &[UsageOption]) -> bool {
        let attributes = key.attributes;
        let algorithm = key.algorithm;
        match self {
            Self::Sign(mechanism, Input::Message | Input::Raw)
                if attributes.has_any(Attributes::TLS_BOUND) =>
            {
                let mechanism = match mechanism {
                    SignAlgorithm::RsaPss { hash, .. } => {
                        SignAlgorithm::RsaPss { hash, salt_len: hash.digest_len() as u16 }
                    }
                    other => other,
                };
                tls_scheme(mechanism, algorithm).is_some()
            }
            Self::Sign(mechanism, _) => {
                attributes.has_any(Attributes::SIGN)
                    && mechanism.supports_key(algorithm)
                    && (!mechanism.is_rsa_with_sha1() || options.contains(&UsageOption::Sha1Sign))
            }
            Self::Encrypt(mechanism) => {
                attributes.has_any(Attributes::ENCRYPT)
                    && mechanism.supports_key(algorithm)
                    && (mechanism != CipherMechanism::RsaPkcs1
                        || attributes.has(Attribute::Pkcs1Decrypt))
            }
            Self::Wrap(wrapping) => {
                let mechanism = match wrapping {
                    Wrapping::Basic(mechanism) => mechanism,
                    Wrapping::AesPadded => WrapMechanism::AesKw,
                    Wrapping::RsaPkcs1 => return false,
                };
                attributes.has_any(Attributes::WRAP) && mechanism.supports_key(algorithm)
            }
            Self::Derive(mechanism) => {
                attributes.has_any(Attributes::DERIVE) && mechanism.supports_key(algorithm)
            }
            Self::Encapsulate => attributes.has_any(Attributes::ENCRYPT) && algorithm.is_ml_kem(),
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
            Self::MlKem => algorithm.is_ml_kem(),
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
/// the public keys of ML-DSA and ML-KEM.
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
        KeyAlgorithm::MlKem512 => 800,
        KeyAlgorithm::MlKem768 => 1184,
        KeyAlgorithm::MlKem1024 => 1568,
        KeyAlgorithm::Aes128 => 16,
        KeyAlgorithm::Aes192 => 24,
        KeyAlgorithm::Aes256 => 32,
        KeyAlgorithm::GenericSecret(length) => length.into(),
    }
}

/// Returns the TLS signature scheme for a mechanism and key algorithm. In TLS 1.2 and in CSRs,
/// ECDSA may use any hash on any curve: OpenSSL signs both with SHA-256 on P-384.
pub(crate) fn tls_scheme(algorithm: SignAlgorithm, key: KeyAlgorithm) -> Option<SignatureScheme> {
    match algorithm {
        SignAlgorithm::Ecdsa(..) if !key.is_ec() => None,
        SignAlgorithm::Ecdsa(Sha256, _) => Some(SignatureScheme::EcdsaP256Sha256),
        SignAlgorithm::Ecdsa(Sha384, _) => Some(SignatureScheme::EcdsaP384Sha384),
        SignAlgorithm::Ecdsa(Sha512, _) => Some(SignatureScheme::EcdsaP521Sha512),
        other => {
            let mechanism = other.basic()?;
            key.schemes().iter().find(|scheme| scheme.mechanism() == mechanism).copied()
        }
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
        let has = |algorithm| {
            all_capabilities().any(|known| matches!(known, Sign(known, _) if known == algorithm))
        };
        for &hash in HashAlgorithm::ALL {
            for algorithm in [RsaPkcs1(hash), pss(hash), ecdsa(hash), Hmac(hash)] {
                assert!(has(algorithm), "{algorithm}");
            }
        }
        assert!(
            [SignAlgorithm::Ed25519, SignAlgorithm::MlDsa, SignAlgorithm::AesCmac]
                .into_iter()
                .all(has)
        );

        let without_hash = |name: String| {
            let hash = Hash::ALL.into_iter().find(|hash| name.ends_with(hash.name()));
            hash.map_or(name.clone(), |hash| name.replace(hash.name(), "HASH"))
        };
        let encrypts =
            |mechanism: &CipherMechanism<'_>| any_algorithm(|key| mechanism.supports_key(key));
        let wraps = |mechanism: &WrapMechanism| any_algorithm(|key| mechanism.supports_key(key));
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
                Encrypt(mechanism) => Some(format!("encrypt {mechanism}")),
                Wrap(Wrapping::Basic(mechanism)) => Some(format!("wrap {mechanism}")),
                Derive(mechanism) => Some(format!("derive {mechanism}")),
                Digest(hash) => Some(format!("digest {}", hash.digest_len())),
                Wrap(_) | Sign(..) | Encapsulate | GenerateKey | GenerateKeyPair => None,
            })
            .map(without_hash)
            .collect();
        assert_eq!(table, engine);
    }

    #[test]
    fn the_documentation_names_all_mechanisms() {
        let page = include_str!("../../../../../docs/pkcs11-reference.md");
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
        assert_eq!(info(CKM_RSA_PKCS), (2048, 4096, signs | CKF_ENCRYPT | CKF_DECRYPT | CKF_WRAP));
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
