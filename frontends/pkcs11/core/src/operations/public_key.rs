//! Verification and encryption with a public key, which run locally without an engine.

use aws_lc_rs::digest::Digest;
use aws_lc_rs::rsa::{Pkcs1PublicEncryptingKey, PublicEncryptingKey};
use aws_lc_rs::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use cryptoki_sys::{
    CK_ATTRIBUTE_TYPE, CKA_ENCRYPT, CKA_VERIFY, CKR_DATA_INVALID, CKR_DATA_LEN_RANGE,
    CKR_KEY_FUNCTION_NOT_PERMITTED, CKR_KEY_TYPE_INCONSISTENT, CKR_MECHANISM_PARAM_INVALID,
};
use keycore_wire::der::{
    EC_PUBLIC_KEY, ED25519, ML_DSA_44, ML_DSA_65, ML_DSA_87, NULL, NotDer, OBJECT_IDENTIFIER,
    OCTET_STRING, PublicKeyInfo, RSA_ENCRYPTION, Reader, SECP256K1, SECP256R1, SECP384R1,
    SECP521R1, SEQUENCE, SHA_1,
};
use keycore_wire::{
    Attribute, CipherMechanism, Hash, HashAlgorithm, KeyAlgorithm, Oaep, SignAlgorithm,
};

use super::data::algorithm;
use super::signature::wrong_signature;
use crate::config::key_policy::{KeyOption, PREFER_ADVICE};
use crate::fault::{Fault, Result};
use crate::objects::{Object, rules};

/// The arc of NIST's hash functions, 2.16.840.1.101.3.4.2.
const NIST_HASHES: &[u8] = &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02];

/// A public key: the public half of an engine key, or a separate object.
#[derive(Clone)]
pub(crate) struct PublicKey {
    object: Object,
    /// For RSA, ignore the size in this value: a separate object can have any size.
    algorithm: KeyAlgorithm,
}

impl PublicKey {
    /// Extracts the public key of an object.
    ///
    /// # Errors
    ///
    /// `CKR_KEY_TYPE_INCONSISTENT` if the object is not a public key of a supported type.
    pub(crate) fn from_object(object: &Object) -> Result<Self> {
        let object = object.clone();
        let inconsistent = |reason| Fault::new(CKR_KEY_TYPE_INCONSISTENT, reason);
        let algorithm = match &object {
            Object::PublicKey(key) => key.info.algorithm,
            _ => match object.spki() {
                [] => return Err(inconsistent("this object is not a public key")),
                spki => spki_algorithm(spki).map_err(|NotDer| {
                    inconsistent("the public key is not an RSA, ECDSA, Ed25519 or ML-DSA key")
                })?,
            },
        };
        Ok(Self { object, algorithm })
    }

    /// Returns the algorithm. The size is not meaningful for RSA.
    pub(crate) fn algorithm(&self) -> KeyAlgorithm {
        self.algorithm
    }

    /// SubjectPublicKeyInfo in DER.
    pub(crate) fn spki(&self) -> &[u8] {
        self.object.spki()
    }

    /// Length of an RSA modulus in bytes, which is that of signatures and ciphertexts.
    pub(crate) fn modulus_len(&self) -> Result<Option<usize>> {
        if self.algorithm.is_rsa() { Ok(Some(self.rsa()?.key_size_bytes())) } else { Ok(None) }
    }

    /// Refuses a key that is not for signatures.
    pub(crate) fn check_can_verify(&self) -> Result<()> {
        self.check(CKA_VERIFY)
    }

    /// Verifies a signature. For RSA and ECDSA, `data` is the digest.
    ///
    /// # Errors
    ///
    /// `CKR_SIGNATURE_INVALID`.
    pub(crate) fn verify(
        &self,
        algorithm: SignAlgorithm,
        data: &[u8],
        signature: &[u8],
    ) -> Result<()> {
        let verifier = |algorithm| UnparsedPublicKey::new(algorithm, self.spki());
        let is_valid = match algorithm {
            SignAlgorithm::RsaPkcs1(_)
            | SignAlgorithm::RsaPss { .. }
            | SignAlgorithm::RsaPssMgf1 { .. } => {
                keycore_evp::rsa_verify(self.spki(), algorithm, data, signature).is_ok()
            }
            SignAlgorithm::Ecdsa(..) => {
                let number = fit_digest_to_curve(self.algorithm, data);
                let digest = digest(curve_hash(self.algorithm), &number)?;
                verifier(ecdsa(self.algorithm)).verify_digest(&digest, signature).is_ok()
            }
            SignAlgorithm::Ed25519 => verifier(&signature::ED25519).verify(data, signature).is_ok(),
            SignAlgorithm::MlDsa => {
                verifier(ml_dsa(self.algorithm)).verify(data, signature).is_ok()
            }
            SignAlgorithm::MlDsaMu => match data.try_into() {
                Ok(mu) => keycore_evp::verify_mu(self.spki(), mu, signature).is_ok(),
                Err(_) => false,
            },
            _ if algorithm.context_len().is_some() => {
                keycore_evp::verify_with_context(self.spki(), algorithm, data, signature).is_ok()
            }
            _ => return Err(unsupported("a public key can't be used for a MAC")),
        };
        if is_valid { Ok(()) } else { Err(wrong_signature()) }
    }

    /// Refuses a key that is not for encryption.
    pub(crate) fn check_can_encrypt(&self, mechanism: CipherMechanism<'_>) -> Result<()> {
        self.check(CKA_ENCRYPT)?;
        match (self.object.pair(), mechanism) {
            (Some(pair), CipherMechanism::RsaPkcs1)
                if !pair.attributes.has(Attribute::Pkcs1Decrypt) =>
            {
                let label = &pair.label;
                let reason = format!(
                    "the key {label} could not decrypt it without pkcs1-decrypt. For new keys, {}",
                    KeyOption::Pkcs1Decrypt.advice()
                );
                Err(Fault::new(CKR_KEY_FUNCTION_NOT_PERMITTED, reason))
            }
            _ => Ok(()),
        }
    }

    /// Encrypts with RSAES-OAEP, or without its parameters, with RSAES-PKCS1-v1_5.
    ///
    /// # Errors
    ///
    /// `CKR_DATA_LEN_RANGE`.
    pub(crate) fn encrypt(&self, oaep: Option<Oaep<'_>>, data: &[u8]) -> Result<Vec<u8>> {
        let too_long =
            || Fault::new(CKR_DATA_LEN_RANGE, "the data is longer than the key can encrypt");
        if let Some(oaep) = oaep {
            return keycore_evp::oaep_encrypt(self.spki(), oaep, data).map_err(|_| too_long());
        }
        let key = Pkcs1PublicEncryptingKey::new(self.rsa()?).map_err(|_| not_rsa())?;
        let mut out = vec![0; key.key_size_bytes()];
        key.encrypt(data, &mut out).map_err(|_| too_long())?;
        Ok(out)
    }

    fn rsa(&self) -> Result<PublicEncryptingKey> {
        PublicEncryptingKey::from_der(self.spki()).map_err(|_| not_rsa())
    }

    fn check(&self, usage: CK_ATTRIBUTE_TYPE) -> Result<()> {
        if self.object.is(usage) {
            Ok(())
        } else {
            let reason = format!("of the public key is false. {PREFER_ADVICE}");
            Err(rules::refusal(CKR_KEY_FUNCTION_NOT_PERMITTED, usage, &reason))
        }
    }
}

/// Returns the hash that aws-lc pairs with this key's curve.
pub(crate) fn curve_hash(key: KeyAlgorithm) -> Hash {
    match key {
        KeyAlgorithm::P384 => Hash::Sha384,
        KeyAlgorithm::P521 => Hash::Sha512,
        _ => Hash::Sha256,
    }
}

/// Pads or truncates a digest to the length of [`curve_hash`]. ECDSA reads the leftmost bits, up to
/// the size of the group order, as an integer (FIPS 186-5, section 6.4.1). So neither leading zeros
/// nor truncation changes the signature.
pub(crate) fn fit_digest_to_curve(key: KeyAlgorithm, digest: &[u8]) -> Vec<u8> {
    let length = curve_hash(key).digest_len();
    let mut number = vec![0; length.saturating_sub(digest.len())];
    number.extend_from_slice(&digest[..digest.len().min(length)]);
    number
}

fn spki_algorithm(spki: &[u8]) -> core::result::Result<KeyAlgorithm, NotDer> {
    let info = PublicKeyInfo::read(spki)?;
    match (info.algorithm, info.curve) {
        (RSA_ENCRYPTION, _) => Ok(KeyAlgorithm::Rsa2048),
        (EC_PUBLIC_KEY, Some(SECP256R1)) => Ok(KeyAlgorithm::P256),
        (EC_PUBLIC_KEY, Some(SECP384R1)) => Ok(KeyAlgorithm::P384),
        (EC_PUBLIC_KEY, Some(SECP521R1)) => Ok(KeyAlgorithm::P521),
        (EC_PUBLIC_KEY, Some(SECP256K1)) => Ok(KeyAlgorithm::Secp256k1),
        (ED25519, _) => Ok(KeyAlgorithm::Ed25519),
        (ML_DSA_44, _) => Ok(KeyAlgorithm::MlDsa44),
        (ML_DSA_65, _) => Ok(KeyAlgorithm::MlDsa65),
        (ML_DSA_87, _) => Ok(KeyAlgorithm::MlDsa87),
        _ => Err(NotDer),
    }
}

fn digest(hash: Hash, data: &[u8]) -> Result<Digest> {
    Digest::import_less_safe(data, algorithm(hash))
        .map_err(|_| Fault::new(CKR_DATA_LEN_RANGE, "the digest has the wrong length"))
}

/// Reads a DigestInfo (RFC 8017, appendix A.2.4).
pub(super) fn digest_info(der: &[u8]) -> Result<(HashAlgorithm, &[u8])> {
    let read = || {
        let mut outer = Reader::new(der);
        let mut info = Reader::new(outer.take(SEQUENCE)?);
        outer.end()?;
        let mut identifier = Reader::new(info.take(SEQUENCE)?);
        let oid = identifier.take(OBJECT_IDENTIFIER)?;
        let parameters = identifier.take(NULL)?;
        identifier.end()?;
        let digest = info.take(OCTET_STRING)?;
        info.end()?;
        let hash = match (oid, oid.strip_prefix(NIST_HASHES)) {
            (SHA_1, _) => HashAlgorithm::Sha1,
            (_, Some([1])) => HashAlgorithm::Sha256,
            (_, Some([2])) => HashAlgorithm::Sha384,
            (_, Some([3])) => HashAlgorithm::Sha512,
            (_, Some([4])) => HashAlgorithm::Sha224,
            (_, Some([7])) => HashAlgorithm::Sha3_224,
            (_, Some([8])) => HashAlgorithm::Sha3_256,
            (_, Some([9])) => HashAlgorithm::Sha3_384,
            (_, Some([10])) => HashAlgorithm::Sha3_512,
            _ => return Err(NotDer),
        };
        if parameters.is_empty() && digest.len() == hash.digest_len() {
            Ok((hash, digest))
        } else {
            Err(NotDer)
        }
    };
    read().map_err(|NotDer| {
        Fault::new(CKR_DATA_INVALID, "CKM_RSA_PKCS signs the DigestInfo of a SHA digest in DER")
    })
}

fn ecdsa(key: KeyAlgorithm) -> &'static dyn VerificationAlgorithm {
    match key {
        KeyAlgorithm::P384 => &signature::ECDSA_P384_SHA384_FIXED,
        KeyAlgorithm::P521 => &signature::ECDSA_P521_SHA512_FIXED,
        KeyAlgorithm::Secp256k1 => &signature::ECDSA_P256K1_SHA256_FIXED,
        _ => &signature::ECDSA_P256_SHA256_FIXED,
    }
}

fn ml_dsa(key: KeyAlgorithm) -> &'static dyn VerificationAlgorithm {
    match key {
        KeyAlgorithm::MlDsa44 => &signature::ML_DSA_44,
        KeyAlgorithm::MlDsa65 => &signature::ML_DSA_65,
        _ => &signature::ML_DSA_87,
    }
}

fn unsupported(reason: &'static str) -> Fault {
    Fault::new(CKR_MECHANISM_PARAM_INVALID, reason)
}

fn not_rsa() -> Fault {
    Fault::new(CKR_KEY_TYPE_INCONSISTENT, "the public key is not an RSA key of 2048 to 8192 bits")
}
