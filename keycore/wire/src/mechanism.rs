//! Hash functions, and mechanisms for signing, encryption, derivation and wrapping: their names,
//! and the keys and hashes that each accepts. The engine and the command line both use these
//! definitions. An engine test compares them with actual key behavior and with
//! `docs/mechanisms.md`.

use core::fmt;
use core::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::algorithm::{KeyAlgorithm, KeyClass, SignatureScheme};

macro_rules! hashes {
    ($($(#[doc = $doc:literal])* $hash:ident = $name:literal, $bytes:literal;)*) => {
        /// Hash function (FIPS 180-4).
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
        pub enum Hash {
            $($(#[doc = $doc])* $hash,)*
        }

        impl Hash {
            /// All hash functions.
            pub const ALL: [Self; [$(Self::$hash),*].len()] = [$(Self::$hash),*];

            /// The name that the command line uses.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$hash => $name,)*
                }
            }

            /// Length of a digest, in bytes.
            pub fn digest_len(self) -> usize {
                match self {
                    $(Self::$hash => $bytes,)*
                }
            }
        }
    };
}

hashes! {
    /// SHA-1. Used to verify old signatures, but never to create them. It is still sound in HMAC
    /// and OAEP.
    Sha1 = "sha1", 20;
    /// SHA-224.
    Sha224 = "sha224", 28;
    /// SHA-256.
    Sha256 = "sha256", 32;
    /// SHA-384.
    Sha384 = "sha384", 48;
    /// SHA-512.
    Sha512 = "sha512", 64;
}

/// The hashes of RSA signatures. [`SignAlgorithm`](crate::SignAlgorithm) has the others.
const RSA_SIGNATURE_HASHES: [Hash; 3] = [Hash::Sha256, Hash::Sha384, Hash::Sha512];

impl fmt::Display for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Hash {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::ALL
            .into_iter()
            .find(|hash| hash.name() == text)
            .ok_or_else(|| format!("no such hash; one of {}", Self::ALL.map(Self::name).join(", ")))
    }
}

/// The encoding of an ECDSA signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EcdsaEncoding {
    /// A DER sequence of r and s (RFC 3279, section 2.2.3).
    Der,
    /// r and s, each as long as the curve's order, as in PKCS#11 and JOSE.
    Fixed,
}

impl EcdsaEncoding {
    /// Returns the description used in approval texts.
    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Der => "DER",
            Self::Fixed => "r and s",
        }
    }
}

/// A signature or MAC algorithm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SignMechanism {
    /// RSASSA-PKCS1-v1_5 (RFC 8017, section 8.2).
    RsaPkcs1(Hash),
    /// RSASSA-PKCS1-v1_5 over a DER DigestInfo supplied by the caller: PKCS#11's CKM_RSA_PKCS. The
    /// DigestInfo must use a supported hash.
    RsaPkcs1DigestInfo,
    /// RSASSA-PSS (RFC 8017, section 8.1), MGF1 with the same hash and a salt as long as it.
    RsaPss(Hash),
    /// ECDSA (FIPS 186-5) with any hash on any curve.
    Ecdsa(Hash, EcdsaEncoding),
    /// PureEdDSA on edwards25519 (RFC 8032).
    Ed25519,
    /// ML-DSA (FIPS 204), pure, with an empty context.
    MlDsa,
    /// HMAC (FIPS 198-1), not truncated.
    Hmac(Hash),
    /// AES-CMAC (SP 800-38B), not truncated.
    AesCmac,
}

impl SignMechanism {
    /// Returns every mechanism with every hash and encoding, even those that no key supports.
    pub fn all() -> impl Iterator<Item = Self> {
        let per_hash = Hash::ALL.into_iter().flat_map(|hash| {
            [
                Self::RsaPkcs1(hash),
                Self::RsaPss(hash),
                Self::Ecdsa(hash, EcdsaEncoding::Der),
                Self::Ecdsa(hash, EcdsaEncoding::Fixed),
                Self::Hmac(hash),
            ]
        });
        per_hash.chain([Self::RsaPkcs1DigestInfo, Self::Ed25519, Self::MlDsa, Self::AesCmac])
    }

    /// Whether keys of this algorithm can sign with it.
    pub fn supports_key(self, key: KeyAlgorithm) -> bool {
        match self {
            Self::RsaPkcs1(hash) | Self::RsaPss(hash) => {
                key.is_rsa() && RSA_SIGNATURE_HASHES.contains(&hash)
            }
            Self::RsaPkcs1DigestInfo => key.is_rsa(),
            Self::Ecdsa(..) => key.is_ec(),
            Self::Ed25519 => key == KeyAlgorithm::Ed25519,
            Self::MlDsa => key.is_ml_dsa(),
            Self::Hmac(_) => matches!(key, KeyAlgorithm::GenericSecret(_)),
            Self::AesCmac => key.is_aes(),
        }
    }

    /// Returns the default mechanism for keys of this algorithm.
    pub fn best(key: KeyAlgorithm) -> Self {
        match key.schemes().first() {
            Some(scheme) => scheme.mechanism(),
            None if key.is_aes() => Self::AesCmac,
            None => Self::Hmac(Hash::Sha256),
        }
    }

    /// Returns the name on the command line. Unlike the displayed name, it distinguishes the
    /// encodings of ECDSA.
    pub fn name(self) -> String {
        match self {
            Self::Ecdsa(_, EcdsaEncoding::Fixed) => format!("{self}-fixed"),
            other => other.to_string(),
        }
    }
}

impl FromStr for SignMechanism {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        find_by_name(Self::all(), Self::name, text)
    }
}

impl SignatureScheme {
    /// Returns the mechanism that makes the signatures of this scheme.
    pub fn mechanism(self) -> SignMechanism {
        let ecdsa = |hash| SignMechanism::Ecdsa(hash, EcdsaEncoding::Der);
        match self {
            Self::RsaPkcs1Sha256 => SignMechanism::RsaPkcs1(Hash::Sha256),
            Self::RsaPkcs1Sha384 => SignMechanism::RsaPkcs1(Hash::Sha384),
            Self::RsaPkcs1Sha512 => SignMechanism::RsaPkcs1(Hash::Sha512),
            Self::EcdsaP256Sha256 | Self::EcdsaSecp256k1Sha256 => ecdsa(Hash::Sha256),
            Self::EcdsaP384Sha384 => ecdsa(Hash::Sha384),
            Self::EcdsaP521Sha512 => ecdsa(Hash::Sha512),
            Self::RsaPssSha256 => SignMechanism::RsaPss(Hash::Sha256),
            Self::RsaPssSha384 => SignMechanism::RsaPss(Hash::Sha384),
            Self::RsaPssSha512 => SignMechanism::RsaPss(Hash::Sha512),
            Self::Ed25519 => SignMechanism::Ed25519,
            Self::MlDsa44 | Self::MlDsa65 | Self::MlDsa87 => SignMechanism::MlDsa,
        }
    }
}

impl fmt::Display for SignMechanism {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RsaPkcs1(hash) => write!(f, "rsa-pkcs1-{hash}"),
            Self::RsaPkcs1DigestInfo => f.write_str("rsa-pkcs1-digest-info"),
            Self::RsaPss(hash) => write!(f, "rsa-pss-{hash}"),
            Self::Ecdsa(hash, _) => write!(f, "ecdsa-{hash}"),
            Self::Ed25519 => f.write_str("ed25519"),
            Self::MlDsa => f.write_str("ml-dsa"),
            Self::Hmac(hash) => write!(f, "hmac-{hash}"),
            Self::AesCmac => f.write_str("aes-cmac"),
        }
    }
}

/// An encryption algorithm and its parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CipherMechanism<'a> {
    /// AES in ECB mode (SP 800-38A), for whole blocks. The ciphertext shows which blocks are equal.
    AesEcb,
    /// AES in CTR mode; the initialization vector is the first counter block.
    AesCtr,
    /// AES in CBC mode, for whole blocks.
    AesCbc,
    /// AES in CBC mode with PKCS#7's padding.
    AesCbcPad,
    /// AES-GCM (SP 800-38D). The ciphertext ends with the tag of 16 bytes.
    AesGcm {
        /// Additional data that is authenticated but not encrypted.
        #[serde(borrow, with = "serde_bytes")]
        aad: &'a [u8],
    },
    /// RSAES-OAEP (RFC 8017, section 7.1), MGF1 with the same hash.
    RsaOaep {
        /// The hash function.
        hash: Hash,
        /// The label, usually empty.
        #[serde(borrow, with = "serde_bytes")]
        label: &'a [u8],
    },
    /// RSAES-PKCS1-v1_5, for a key that has `pkcs1-decrypt`. Invalid padding causes no error:
    /// decryption returns unrelated bytes instead (implicit rejection).
    RsaPkcs1,
}

impl CipherMechanism<'_> {
    /// Returns every mechanism with every hash, even those that no key supports. Other parameters
    /// are empty.
    pub fn all() -> impl Iterator<Item = Self> {
        let per_hash = Hash::ALL.into_iter().map(|hash| Self::RsaOaep { hash, label: &[] });
        [
            Self::AesGcm { aad: &[] },
            Self::AesCbcPad,
            Self::AesCbc,
            Self::AesCtr,
            Self::AesEcb,
            Self::RsaPkcs1,
        ]
        .into_iter()
        .chain(per_hash)
    }

    /// Whether keys of this algorithm can encrypt with it.
    pub fn supports_key(self, key: KeyAlgorithm) -> bool {
        match self {
            Self::AesEcb | Self::AesCtr | Self::AesCbc | Self::AesCbcPad | Self::AesGcm { .. } => {
                key.is_aes()
            }
            Self::RsaOaep { .. } | Self::RsaPkcs1 => key.is_rsa(),
        }
    }
}

impl fmt::Display for CipherMechanism<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AesEcb => f.write_str("aes-ecb"),
            Self::AesCtr => f.write_str("aes-ctr"),
            Self::AesCbc => f.write_str("aes-cbc"),
            Self::AesCbcPad => f.write_str("aes-cbc-pad"),
            Self::AesGcm { .. } => f.write_str("aes-gcm"),
            Self::RsaOaep { hash, .. } => write!(f, "rsa-oaep-{hash}"),
            Self::RsaPkcs1 => f.write_str("rsa-pkcs1"),
        }
    }
}

/// A key derivation algorithm and its parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeriveMechanism<'a> {
    /// ECDH (SP 800-56A, cofactor 1). The key is the leftmost bytes of the shared x coordinate.
    Ecdh {
        /// The peer's public key: SubjectPublicKeyInfo in DER, or an uncompressed point.
        #[serde(borrow, with = "serde_bytes")]
        peer: &'a [u8],
    },
    /// ECDH, then the KDF of ANSI X9.63 (SEC 1, section 3.6.1).
    EcdhX963 {
        /// The peer's public key, as for `Ecdh`.
        #[serde(borrow, with = "serde_bytes")]
        peer: &'a [u8],
        /// The hash function of the KDF.
        hash: Hash,
        /// SharedInfo.
        #[serde(borrow, with = "serde_bytes")]
        info: &'a [u8],
    },
    /// The KDF of SP 800-108 in counter mode with HMAC. A counter of 32 bits precedes the fixed
    /// input.
    CounterKdf {
        /// The hash function of HMAC.
        hash: Hash,
        /// Label, context and length, encoded as the caller's protocol requires.
        #[serde(borrow, with = "serde_bytes")]
        fixed_input: &'a [u8],
    },
    /// HKDF (RFC 5869).
    Hkdf {
        /// The hash function of HMAC.
        hash: Hash,
        /// The salt. An empty one is the same as zeros.
        #[serde(borrow, with = "serde_bytes")]
        salt: &'a [u8],
        /// Context.
        #[serde(borrow, with = "serde_bytes")]
        info: &'a [u8],
    },
}

impl DeriveMechanism<'_> {
    /// Returns every mechanism with every hash, even those that no key supports. Other parameters
    /// are empty.
    pub fn all() -> impl Iterator<Item = Self> {
        let per_hash = Hash::ALL.into_iter().flat_map(|hash| {
            [
                Self::EcdhX963 { peer: &[], hash, info: &[] },
                Self::CounterKdf { hash, fixed_input: &[] },
                Self::Hkdf { hash, salt: &[], info: &[] },
            ]
        });
        [Self::Ecdh { peer: &[] }].into_iter().chain(per_hash)
    }

    /// Whether it can derive keys from keys of this algorithm.
    pub fn supports_key(self, key: KeyAlgorithm) -> bool {
        match self {
            Self::Ecdh { .. } | Self::EcdhX963 { .. } => {
                key.is_ec() && key != KeyAlgorithm::Secp256k1
            }
            Self::CounterKdf { .. } | Self::Hkdf { .. } => key.class() == KeyClass::SecretKey,
        }
    }
}

impl fmt::Display for DeriveMechanism<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ecdh { .. } => f.write_str("ecdh"),
            Self::EcdhX963 { hash, .. } => write!(f, "ecdh-x963-{hash}"),
            Self::CounterKdf { hash, .. } => write!(f, "sp800-108-counter-hmac-{hash}"),
            Self::Hkdf { hash, .. } => write!(f, "hkdf-{hash}"),
        }
    }
}

/// A key wrapping algorithm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WrapMechanism {
    /// AES key wrap (RFC 3394), for keys of a multiple of 8 bytes, 16 at least.
    AesKw,
    /// AES key wrap with padding (RFC 5649), for keys of any length.
    AesKwp,
    /// AES-GCM. The wrapped key begins with the nonce of 12 bytes and ends with the tag.
    AesGcm,
    /// RSAES-OAEP: for keys that are shorter than the modulus.
    RsaOaep(Hash),
    /// RSAES-OAEP of a fresh AES-256 key, followed by the key itself, wrapped under that one by AES
    /// key wrap with padding: PKCS#11's CKM_RSA_AES_KEY_WRAP.
    RsaAes(Hash),
}

impl WrapMechanism {
    /// Returns every mechanism with every hash, even those that no key supports.
    pub fn all() -> impl Iterator<Item = Self> {
        let per_hash =
            Hash::ALL.into_iter().flat_map(|hash| [Self::RsaOaep(hash), Self::RsaAes(hash)]);
        [Self::AesKwp, Self::AesKw, Self::AesGcm].into_iter().chain(per_hash)
    }

    /// Whether keys of this algorithm can wrap others with it.
    pub fn supports_key(self, key: KeyAlgorithm) -> bool {
        match self {
            Self::AesKw | Self::AesKwp | Self::AesGcm => key.is_aes(),
            Self::RsaOaep(_) | Self::RsaAes(_) => key.is_rsa(),
        }
    }
}

impl FromStr for WrapMechanism {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        find_by_name(Self::all(), |mechanism| mechanism.to_string(), text)
    }
}

impl fmt::Display for WrapMechanism {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AesKw => f.write_str("aes-kw"),
            Self::AesKwp => f.write_str("aes-kwp"),
            Self::AesGcm => f.write_str("aes-gcm"),
            Self::RsaOaep(hash) => write!(f, "rsa-oaep-{hash}"),
            Self::RsaAes(hash) => write!(f, "rsa-aes-{hash}"),
        }
    }
}

/// Finds a mechanism by its name on the command line.
fn find_by_name<T: Copy>(
    all: impl Iterator<Item = T>,
    name: impl Fn(T) -> String,
    text: &str,
) -> Result<T, String> {
    let named: Vec<_> = all.map(|mechanism| (name(mechanism), mechanism)).collect();
    named.iter().find(|(name, _)| name == text).map(|(_, mechanism)| *mechanism).ok_or_else(|| {
        let names: Vec<_> = named.iter().map(|(name, _)| &**name).collect();
        format!("no such mechanism; one of {}", names.join(", "))
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const PROTOCOL: &str = include_str!("../../../docs/internals/wire-protocol.md");

    #[test]
    fn mechanism_names_round_trip() {
        for mechanism in SignMechanism::all() {
            assert_eq!(mechanism.name().parse(), Ok(mechanism));
        }
        for mechanism in WrapMechanism::all() {
            assert_eq!(mechanism.to_string().parse(), Ok(mechanism));
        }
        assert!(
            "rsa-pss-md5".parse::<SignMechanism>().is_err()
                && "aes-cbc".parse::<WrapMechanism>().is_err()
        );
    }

    #[test]
    fn every_code_on_the_wire_is_listed_and_documented() {
        fn check<T: Serialize>(
            name: &str,
            decodes: impl Fn(&[u8]) -> bool,
            listed: impl Iterator<Item = T>,
        ) {
            let known: BTreeSet<u8> =
                (0..=0x7f).filter(|code| decodes(&[*code, 0, 0, 0, 0])).collect();
            let listed: BTreeSet<u8> =
                listed.map(|value| postcard::to_vec(&value).unwrap()[0]).collect();
            assert_eq!(listed, known, "{name}::all() and what decodes");

            let start = format!("| {name} | enum: ");
            let row = PROTOCOL.lines().find_map(|line| line.strip_prefix(&start)).unwrap();
            for code in known {
                let is_documented = format!(", {row}").contains(&format!(", {code} "));
                assert!(
                    is_documented,
                    "docs/internals/wire-protocol.md, row {name}, lacks the code {code}"
                );
            }
        }
        fn decodes<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> bool {
            postcard::from_bytes::<T>(bytes).is_ok()
        }
        check("KeyAlgorithm", |bytes| decodes::<KeyAlgorithm>(bytes), KeyAlgorithm::all());
        check("Hash", |bytes| decodes::<Hash>(bytes), Hash::ALL.into_iter());
        check("SignMechanism", |bytes| decodes::<SignMechanism>(bytes), SignMechanism::all());
        check(
            "CipherMechanism",
            |bytes| decodes::<CipherMechanism<'_>>(bytes),
            CipherMechanism::all(),
        );
        check(
            "DeriveMechanism",
            |bytes| decodes::<DeriveMechanism<'_>>(bytes),
            DeriveMechanism::all(),
        );
        check("WrapMechanism", |bytes| decodes::<WrapMechanism>(bytes), WrapMechanism::all());
    }

    #[test]
    fn every_scheme_is_a_mechanism_of_its_algorithm() {
        for algorithm in KeyAlgorithm::all().filter(|algorithm| !algorithm.is_ml_kem()) {
            let mut schemes = algorithm.schemes().iter();
            assert!(
                schemes.all(|scheme| scheme.mechanism().supports_key(algorithm)),
                "{algorithm}"
            );
            assert!(SignMechanism::best(algorithm).supports_key(algorithm), "{algorithm}");
        }
    }
}
