//! Key specs and usages, with their names in the KMS and Transit APIs.

use keycore_wire::{Attributes, KeyAlgorithm, KeyInfo, UsageOption};

/// The type and size of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeySpec {
    /// `KeySpec` of the KMS API.
    pub name: &'static str,
    /// `type` of the Transit API, if that API supports the spec.
    pub transit_type: Option<&'static str>,
    /// The algorithm in the engines.
    pub algorithm: KeyAlgorithm,
}

impl KeySpec {
    /// All supported specs.
    pub const ALL: [Self; 19] = [
        Self::new("SYMMETRIC_DEFAULT", Some("aes256-gcm96"), KeyAlgorithm::Aes256),
        Self::new("RSA_2048", Some("rsa-2048"), KeyAlgorithm::Rsa2048),
        Self::new("RSA_3072", Some("rsa-3072"), KeyAlgorithm::Rsa3072),
        Self::new("RSA_4096", Some("rsa-4096"), KeyAlgorithm::Rsa4096),
        Self::new("ECC_NIST_P256", Some("ecdsa-p256"), KeyAlgorithm::P256),
        Self::new("ECC_NIST_P384", Some("ecdsa-p384"), KeyAlgorithm::P384),
        Self::new("ECC_NIST_P521", Some("ecdsa-p521"), KeyAlgorithm::P521),
        Self::new("ECC_SECG_P256K1", None, KeyAlgorithm::Secp256k1),
        Self::new("ECC_NIST_EDWARDS25519", Some("ed25519"), KeyAlgorithm::Ed25519),
        Self::new("ML_DSA_44", None, KeyAlgorithm::MlDsa44),
        Self::new("ML_DSA_65", None, KeyAlgorithm::MlDsa65),
        Self::new("ML_DSA_87", None, KeyAlgorithm::MlDsa87),
        Self::new("ML_KEM_512", None, KeyAlgorithm::MlKem512),
        Self::new("ML_KEM_768", None, KeyAlgorithm::MlKem768),
        Self::new("ML_KEM_1024", None, KeyAlgorithm::MlKem1024),
        Self::new("HMAC_224", None, KeyAlgorithm::GenericSecret(28)),
        Self::new("HMAC_256", Some("hmac"), KeyAlgorithm::GenericSecret(32)),
        Self::new("HMAC_384", Some("hmac"), KeyAlgorithm::GenericSecret(48)),
        Self::new("HMAC_512", Some("hmac"), KeyAlgorithm::GenericSecret(64)),
    ];

    const fn new(
        name: &'static str,
        transit_type: Option<&'static str>,
        algorithm: KeyAlgorithm,
    ) -> Self {
        Self { name, transit_type, algorithm }
    }

    /// Returns the spec and usage of an engine key; `None` if it can't be used as a KMS key.
    pub fn from_key(key: &KeyInfo) -> Option<(Self, KeyUsage)> {
        let spec = Self::ALL.into_iter().find(|spec| spec.algorithm == key.algorithm)?;
        let usage =
            spec.usages().iter().find(|usage| key.attributes.has_any(usage.attributes()))?;
        Some((spec, *usage))
    }

    /// Returns whether this is `SYMMETRIC_DEFAULT`.
    pub fn is_symmetric(self) -> bool {
        self.algorithm == KeyAlgorithm::Aes256
    }

    /// Returns the options that its keys need in the engines. A key that unwraps one needs them
    /// too.
    pub fn options(self) -> &'static [UsageOption] {
        if self.algorithm.is_ml_kem() { &[UsageOption::ReadableSecrets] } else { &[] }
    }

    /// Returns the possible usages; never empty. The Transit API creates keys with the first.
    pub fn usages(self) -> &'static [KeyUsage] {
        match self.algorithm {
            KeyAlgorithm::Aes256 => &[KeyUsage::Encrypt],
            KeyAlgorithm::GenericSecret(_) => &[KeyUsage::Mac],
            rsa if rsa.is_rsa() => &[KeyUsage::Sign, KeyUsage::Encrypt],
            ml_kem if ml_kem.is_ml_kem() => &[KeyUsage::Encapsulate],
            _ => &[KeyUsage::Sign],
        }
    }
}

/// The usage of a key. Each key has exactly one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyUsage {
    /// Encrypts and decrypts.
    Encrypt,
    /// Signs and verifies.
    Sign,
    /// Computes and verifies HMACs.
    Mac,
    /// Encapsulates and decapsulates shared secrets.
    Encapsulate,
}

impl KeyUsage {
    /// `KeyUsage` of the KMS API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Encrypt => "ENCRYPT_DECRYPT",
            Self::Sign => "SIGN_VERIFY",
            Self::Mac => "GENERATE_VERIFY_MAC",
            Self::Encapsulate => "ENCAPSULATE_DECAPSULATE",
        }
    }

    /// Returns the corresponding key attributes in the engines.
    pub fn attributes(self) -> Attributes {
        match self {
            Self::Encrypt | Self::Encapsulate => Attributes::ENCRYPT,
            Self::Sign | Self::Mac => Attributes::SIGN,
        }
    }
}
