//! Private keys: generating, importing, loading and using them, all by aws-lc-rs. The `p256`
//! crate only verifies a signature of each new P-256 key.

use std::sync::{Arc, OnceLock};

use aws_lc_rs::encoding::{AsDer, AsRawBytes, Pkcs8V1Der, PqdsaPrivateKeyRaw, PublicKeyX509Der};
use aws_lc_rs::rsa::{KeySize, PrivateDecryptingKey};
use aws_lc_rs::signature::{
    self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair, PqdsaKeyPair,
    PqdsaSigningAlgorithm, RsaKeyPair,
};
use aws_lc_rs::{digest, error::Unspecified};
use keycore_evp::{BatchKey, BatchKind};
use keycore_wire::der::{
    EC_PUBLIC_KEY, ED25519, INTEGER, ML_DSA_44, ML_DSA_65, ML_DSA_87, NotDer, OBJECT_IDENTIFIER,
    OCTET_STRING, RSA_ENCRYPTION, RSASSA_PSS, Reader, SECP256K1, SECP256R1, SECP384R1, SECP521R1,
    SEQUENCE, element, header,
};
use keycore_wire::{KeyAlgorithm, RefusalCode, SignMechanism, SignatureScheme, SpkiSha256};
use p256::ecdsa::signature::Verifier;
use p256::ecdsa::{Signature, VerifyingKey};
use zeroize::Zeroizing;

use crate::crypto::evp_failed;
use crate::crypto::fault::is_fault_injected;
use crate::crypto::ml_kem::MlKemKey;
use crate::crypto::public_key::{Curve, PublicKey, PublicKeyKind};
use crate::crypto::roca;
use crate::crypto::signature::verify;
use crate::denial::Denial;

mod sign;

/// 65537, big-endian.
const PUBLIC_EXPONENT: &[u8] = &[1, 0, 1];

/// Name of the self-test that each new key pair passes, in reports and refusals.
pub(crate) const PAIRWISE_CONSISTENCY: &str = "pairwise consistency of a new key pair";

/// Name of the part of that test which uses a second implementation, for fault injection.
pub(crate) const P256_CROSS_CHECK: &str = "cross-check of a new P-256 key";

/// A private key that is ready for use. It is wiped when it is dropped.
pub(crate) struct PrivateKey {
    algorithm: KeyAlgorithm,
    pair: Pair,
    copies: Copies,
}

/// The key in the forms that other interfaces of AWS-LC need. Each is made on first use and kept,
/// because parsing a key can take longer than using it.
#[derive(Default)]
struct Copies {
    batch: OnceLock<Option<Arc<BatchKey>>>,
    evp: OnceLock<keycore_evp::PrivateKey>,
    decrypting: OnceLock<PrivateDecryptingKey>,
}

/// A key pair of aws-lc-rs.
pub(crate) enum Pair {
    Rsa(RsaKeyPair),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
    MlDsa(PqdsaKeyPair),
    MlKem(MlKemKey),
}

impl PrivateKey {
    /// Generates a key pair, and runs the pairwise consistency test.
    pub(crate) fn generate(algorithm: KeyAlgorithm) -> Result<Self, Denial> {
        let pair = match algorithm {
            KeyAlgorithm::Rsa2048 => Pair::Rsa(RsaKeyPair::generate(KeySize::Rsa2048)?),
            KeyAlgorithm::Rsa3072 => Pair::Rsa(RsaKeyPair::generate(KeySize::Rsa3072)?),
            KeyAlgorithm::Rsa4096 => Pair::Rsa(RsaKeyPair::generate(KeySize::Rsa4096)?),
            KeyAlgorithm::P256
            | KeyAlgorithm::P384
            | KeyAlgorithm::P521
            | KeyAlgorithm::Secp256k1 => {
                Pair::Ecdsa(EcdsaKeyPair::generate(ecdsa_signing(algorithm)?)?)
            }
            KeyAlgorithm::Ed25519 => Pair::Ed25519(Ed25519KeyPair::generate()?),
            KeyAlgorithm::MlDsa44 | KeyAlgorithm::MlDsa65 | KeyAlgorithm::MlDsa87 => {
                Pair::MlDsa(PqdsaKeyPair::generate(ml_dsa_signing(algorithm)?)?)
            }
            KeyAlgorithm::MlKem512 | KeyAlgorithm::MlKem768 | KeyAlgorithm::MlKem1024 => {
                Pair::MlKem(MlKemKey::generate(algorithm)?)
            }
            KeyAlgorithm::Aes128
            | KeyAlgorithm::Aes192
            | KeyAlgorithm::Aes256
            | KeyAlgorithm::GenericSecret(_) => return Err(not_a_pair()),
        };
        let key = Self { algorithm, pair, copies: Copies::default() };
        let consistent =
            key.check_consistency().is_ok() && !is_fault_injected(PAIRWISE_CONSISTENCY);
        if consistent { Ok(key) } else { Err(Denial::self_test_failed(PAIRWISE_CONSISTENCY)) }
    }

    /// Imports an externally generated key. Refuses one that is invalid, or of an unsupported
    /// algorithm, with `InvalidKey`.
    pub(crate) fn import(pkcs8: &[u8]) -> Result<Self, Denial> {
        let algorithm = algorithm_of(pkcs8)?;
        let key = Self::parse(algorithm, pkcs8)?;
        if algorithm.is_rsa() {
            rsa_public_algorithm(key.public(), invalid)?;
        }
        key.check_consistency().map_err(|_| invalid("its private and public parts don't match"))?;
        Ok(key)
    }

    /// Loads a private key from the store.
    pub(crate) fn load(algorithm: KeyAlgorithm, pkcs8: &[u8]) -> Result<Self, Denial> {
        Self::parse(algorithm, pkcs8).map_err(|denial| {
            Denial::internal(format!("a stored key can't be loaded: {}", denial.refusal))
        })
    }

    fn parse(algorithm: KeyAlgorithm, pkcs8: &[u8]) -> Result<Self, Denial> {
        let rejected =
            |error: aws_lc_rs::error::KeyRejected| invalid(&format!("rejected ({error})"));
        let pair = match algorithm {
            KeyAlgorithm::Rsa2048 | KeyAlgorithm::Rsa3072 | KeyAlgorithm::Rsa4096 => {
                let info =
                    PrivateKeyInfo::read(pkcs8).map_err(|NotDer| invalid("it is damaged"))?;
                let pair = rsa_pair(info.key)?;
                if rsa_algorithm(&pair)? != algorithm {
                    return Err(invalid("its modulus size differs from its record"));
                }
                Pair::Rsa(pair)
            }
            KeyAlgorithm::P256
            | KeyAlgorithm::P384
            | KeyAlgorithm::P521
            | KeyAlgorithm::Secp256k1 => Pair::Ecdsa(
                EcdsaKeyPair::from_pkcs8(ecdsa_signing(algorithm)?, pkcs8).map_err(rejected)?,
            ),
            KeyAlgorithm::Ed25519 => {
                Pair::Ed25519(Ed25519KeyPair::from_pkcs8(pkcs8).map_err(rejected)?)
            }
            KeyAlgorithm::MlDsa44 | KeyAlgorithm::MlDsa65 | KeyAlgorithm::MlDsa87 => Pair::MlDsa(
                PqdsaKeyPair::from_pkcs8(ml_dsa_signing(algorithm)?, pkcs8).map_err(|error| {
                    invalid(&format!(
                        "rejected ({error}); if it has one of OpenSSL's older formats, convert it: \
                         openssl pkey -in OLD.key -out NEW.key"
                    ))
                })?,
            ),
            KeyAlgorithm::MlKem512 | KeyAlgorithm::MlKem768 | KeyAlgorithm::MlKem1024 => {
                Pair::MlKem(MlKemKey::from_pkcs8(algorithm, pkcs8, invalid)?)
            }
            KeyAlgorithm::Aes128
            | KeyAlgorithm::Aes192
            | KeyAlgorithm::Aes256
            | KeyAlgorithm::GenericSecret(_) => return Err(not_a_pair()),
        };
        Ok(Self { algorithm, pair, copies: Copies::default() })
    }

    pub(crate) fn algorithm(&self) -> KeyAlgorithm {
        self.algorithm
    }

    /// Returns the key pair, for the mechanism that uses it.
    pub(crate) fn pair(&self) -> &Pair {
        &self.pair
    }

    /// The curve of an ECDSA key.
    pub(crate) fn curve(&self) -> Option<Curve> {
        match PublicKeyKind::from_algorithm(self.algorithm) {
            Some(PublicKeyKind::Ec(curve)) => Some(curve),
            _ => None,
        }
    }

    /// Length of an RSA key's modulus, in bytes.
    pub(crate) fn modulus_len(&self) -> Option<usize> {
        match &self.pair {
            Pair::Rsa(pair) => Some(pair.public_modulus_len()),
            _ => None,
        }
    }

    /// Whether signing is too slow for a busy event loop.
    pub(crate) fn is_slow(&self) -> bool {
        // P-521 takes as long as RSA-2048, a third of a millisecond; secp256k1 and ML-DSA take
        // nearly as long.
        matches!(self.pair, Pair::Rsa(_) | Pair::MlDsa(_))
            || matches!(self.algorithm, KeyAlgorithm::P521 | KeyAlgorithm::Secp256k1)
    }

    /// Whether signing takes at most a third of a millisecond. That holds except for RSA above 2048
    /// bits, and for ML-DSA, which needs a random number of attempts.
    pub(crate) fn can_sign_inline(&self) -> bool {
        match &self.pair {
            Pair::Rsa(pair) => pair.public_modulus_len() <= 2048 / 8,
            Pair::MlDsa(_) | Pair::MlKem(_) => false,
            Pair::Ecdsa(_) | Pair::Ed25519(_) => true,
        }
    }

    /// Returns the key in the form for batches, if it can sign in one.
    pub(crate) fn batch_key(&self) -> Option<&Arc<BatchKey>> {
        let copy = || {
            let kind = BatchKind::from_algorithm(self.algorithm)?;
            BatchKey::from_pkcs8(kind, &self.to_pkcs8().ok()?).ok().map(Arc::new)
        };
        self.copies.batch.get_or_init(copy).as_ref()
    }

    /// Returns the key in the form for `keycore-evp`.
    pub(crate) fn evp_key(&self) -> Result<&keycore_evp::PrivateKey, Denial> {
        if let Some(key) = self.copies.evp.get() {
            return Ok(key);
        }
        let key = keycore_evp::PrivateKey::from_pkcs8(&self.to_pkcs8()?).map_err(evp_failed)?;
        Ok(self.copies.evp.get_or_init(|| key))
    }

    /// Returns an RSA key in the form for decryption.
    pub(crate) fn decrypting_key(&self) -> Result<&PrivateDecryptingKey, Unspecified> {
        if let Some(key) = self.copies.decrypting.get() {
            return Ok(key);
        }
        let key = PrivateDecryptingKey::from_pkcs8(&self.to_pkcs8()?)?;
        Ok(self.copies.decrypting.get_or_init(|| key))
    }

    /// Returns the key as DER PKCS#8. It is encoded from the key, so nothing else that an imported
    /// file held is kept.
    pub(crate) fn to_pkcs8(&self) -> Result<Zeroizing<Vec<u8>>, Unspecified> {
        Ok(Zeroizing::new(match &self.pair {
            Pair::Rsa(pair) => AsDer::<Pkcs8V1Der<'_>>::as_der(pair)?.as_ref().to_vec(),
            Pair::Ecdsa(pair) => pair.to_pkcs8v1()?.as_ref().to_vec(),
            Pair::Ed25519(pair) => pair.to_pkcs8v1()?.as_ref().to_vec(),
            Pair::MlDsa(pair) => match pair.to_pkcs8v1() {
                Ok(document) => document.as_ref().to_vec(),
                Err(Unspecified) => return self.to_pkcs8_without_seed(pair),
            },
            Pair::MlKem(pair) => pair.pkcs8.to_vec(),
        }))
    }

    /// Encodes an ML-DSA key that was imported without its seed: the expanded key alone (RFC 9881,
    /// section 6).
    fn to_pkcs8_without_seed(
        &self,
        pair: &PqdsaKeyPair,
    ) -> Result<Zeroizing<Vec<u8>>, Unspecified> {
        let oid = match self.algorithm {
            KeyAlgorithm::MlDsa44 => ML_DSA_44,
            KeyAlgorithm::MlDsa65 => ML_DSA_65,
            _ => ML_DSA_87,
        };
        let expanded: PqdsaPrivateKeyRaw<'_> = pair.private_key().as_raw_bytes()?;
        let expanded = expanded.as_ref();
        let version = element(INTEGER, &[&[0]]);
        let algorithm = element(SEQUENCE, &[&element(OBJECT_IDENTIFIER, &[oid])]);
        let inner = header(OCTET_STRING, expanded.len());
        let outer = header(OCTET_STRING, inner.len() + expanded.len());
        let length =
            [&version, &algorithm, &outer, &inner].iter().map(|part| part.len()).sum::<usize>();
        let sequence_header = header(SEQUENCE, length + expanded.len());
        // Reserve the full length, because reallocation would leave copies of the key in memory.
        let mut pkcs8 =
            Zeroizing::new(Vec::with_capacity(sequence_header.len() + length + expanded.len()));
        for part in [&*sequence_header, &*version, &*algorithm, &*outer, &*inner, expanded] {
            pkcs8.extend_from_slice(part);
        }
        Ok(pkcs8)
    }

    /// DER SubjectPublicKeyInfo (RFC 5280, section 4.1).
    pub(crate) fn spki(&self) -> Result<Vec<u8>, Unspecified> {
        let der: PublicKeyX509Der<'_> = match &self.pair {
            Pair::Rsa(pair) => pair.public_key().as_der()?,
            Pair::Ecdsa(pair) => pair.public_key().as_der()?,
            Pair::Ed25519(pair) => pair.public_key().as_der()?,
            Pair::MlDsa(pair) => pair.public_key().as_der()?,
            Pair::MlKem(pair) => return Ok(pair.spki.clone()),
        };
        Ok(der.as_ref().to_vec())
    }

    /// Signs a message. The scheme must be one of the algorithm's.
    pub(crate) fn sign(
        &self,
        scheme: SignatureScheme,
        message: &[u8],
    ) -> Result<Vec<u8>, Unspecified> {
        self.sign_with(scheme.mechanism(), false, message).map_err(|_| Unspecified)
    }

    /// Signs a fixed message and verifies it (FIPS 140-3's pairwise consistency test).
    fn check_consistency(&self) -> Result<(), Denial> {
        const MESSAGE: &[u8] = b"keycore pairwise consistency test";
        if let Pair::MlKem(pair) = &self.pair {
            return pair.check_consistency();
        }
        let mechanism = SignMechanism::best(self.algorithm);
        let signature = self.sign_with(mechanism, false, MESSAGE)?;
        let kind = PublicKeyKind::from_algorithm(self.algorithm).ok_or_else(not_a_pair)?;
        let public = PublicKey { kind, bits: self.public() };
        // A FIPS build uses no cryptography from outside the validated module.
        if self.algorithm == KeyAlgorithm::P256 && !cfg!(feature = "fips") {
            let message = if is_fault_injected(P256_CROSS_CHECK) { b"another" } else { MESSAGE };
            verify_with_p256(public.bits, message, &signature).map_err(|_| Unspecified)?;
        }
        verify(&public, mechanism, false, MESSAGE, &signature)
    }

    /// Returns the public key as the bit string of a SubjectPublicKeyInfo.
    pub(crate) fn public(&self) -> &[u8] {
        match &self.pair {
            Pair::Rsa(pair) => pair.public_key().as_ref(),
            Pair::Ecdsa(pair) => pair.public_key().as_ref(),
            Pair::Ed25519(pair) => pair.public_key().as_ref(),
            Pair::MlDsa(pair) => pair.public_key().as_ref(),
            Pair::MlKem(pair) => &pair.public,
        }
    }
}

/// Verifies a DER signature with SHA-256, independently of AWS-LC. A defect in its arithmetic could
/// otherwise produce a key whose signatures only AWS-LC accepts.
fn verify_with_p256(point: &[u8], message: &[u8], der: &[u8]) -> Result<(), p256::ecdsa::Error> {
    VerifyingKey::from_sec1_bytes(point)?.verify(message, &Signature::from_der(der)?)
}

/// SHA-256 of a SubjectPublicKeyInfo.
pub(crate) fn spki_sha256(spki: &[u8]) -> SpkiSha256 {
    SpkiSha256(sha256(spki))
}

/// SHA-256.
pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest::digest(&digest::SHA256, bytes).as_ref());
    hash
}

/// Reads the algorithm of a PrivateKeyInfo (RFC 5958), and rejects trailing bytes.
pub(crate) fn algorithm_of(pkcs8: &[u8]) -> Result<KeyAlgorithm, Denial> {
    let info = PrivateKeyInfo::read(pkcs8)
        .map_err(|NotDer| invalid("it is not unencrypted PKCS#8 in DER"))?;
    match (info.algorithm, info.curve) {
        (RSA_ENCRYPTION, _) => rsa_algorithm(&rsa_pair(info.key)?),
        (RSASSA_PSS, _) => Err(invalid(
            "RSA-PSS keys are not supported; use a plain RSA key, which can also sign with PSS \
             padding",
        )),
        (EC_PUBLIC_KEY, Some(SECP256R1)) => Ok(KeyAlgorithm::P256),
        (EC_PUBLIC_KEY, Some(SECP384R1)) => Ok(KeyAlgorithm::P384),
        (EC_PUBLIC_KEY, Some(SECP521R1)) => Ok(KeyAlgorithm::P521),
        (EC_PUBLIC_KEY, Some(SECP256K1)) => Ok(KeyAlgorithm::Secp256k1),
        (ED25519, None) => Ok(KeyAlgorithm::Ed25519),
        (ML_DSA_44, None) => Ok(KeyAlgorithm::MlDsa44),
        (ML_DSA_65, None) => Ok(KeyAlgorithm::MlDsa65),
        (ML_DSA_87, None) => Ok(KeyAlgorithm::MlDsa87),
        (oid, None) if let Some(ml_kem) = KeyAlgorithm::from_ml_kem_oid(oid) => Ok(ml_kem),
        _ => Err(invalid(
            "its algorithm is not one of RSA, P-256, P-384, P-521, secp256k1, Ed25519, ML-DSA, \
             ML-KEM",
        )),
    }
}

/// A parsed PrivateKeyInfo: the OID of its algorithm, that of its curve if it has one, and the key
/// in the algorithm's own encoding.
struct PrivateKeyInfo<'a> {
    algorithm: &'a [u8],
    curve: Option<&'a [u8]>,
    key: &'a [u8],
}

impl<'a> PrivateKeyInfo<'a> {
    fn read(pkcs8: &'a [u8]) -> Result<Self, NotDer> {
        let mut outer = Reader::new(pkcs8);
        let mut info = Reader::new(outer.take(SEQUENCE)?);
        outer.end()?;
        if !matches!(info.take(INTEGER)?, [0 | 1]) {
            return Err(NotDer);
        }
        let mut identifier = Reader::new(info.take(SEQUENCE)?);
        let algorithm = identifier.take(OBJECT_IDENTIFIER)?;
        let curve = match identifier.next_tag() {
            Some(OBJECT_IDENTIFIER) => Some(identifier.take(OBJECT_IDENTIFIER)?),
            _ => None,
        };
        Ok(Self { algorithm, curve, key: info.take(OCTET_STRING)? })
    }
}

/// Loads an RSAPrivateKey (RFC 8017, appendix A.1.2). The NULL that must follow the algorithm's OID
/// may be missing: some programs leave it out.
fn rsa_pair(key: &[u8]) -> Result<RsaKeyPair, Denial> {
    let read = || {
        let mut outer = Reader::new(key);
        let mut fields = Reader::new(outer.take(SEQUENCE)?);
        outer.end()?;
        Ok((fields.take(INTEGER)?, fields.take(INTEGER)?))
    };
    let (version, modulus) =
        read().map_err(|NotDer| invalid("it does not contain a valid RSA key"))?;
    if version == [1] {
        return Err(invalid("multi-prime RSA keys are not supported; use a key with two primes"));
    }
    rsa_size(modulus, invalid)?;
    RsaKeyPair::from_der(key)
        .map_err(|error| invalid(&format!("its components do not form a valid RSA key ({error})")))
}

/// Returns an RSA key's modulus, big-endian without leading zeros, if its public exponent is 65537.
fn rsa_modulus(public: &[u8], invalid: fn(&str) -> Denial) -> Result<&[u8], Denial> {
    // RSAPublicKey ::= SEQUENCE { modulus INTEGER, publicExponent INTEGER } (RFC 8017, appendix
    // A.1.1).
    let read = || {
        let mut outer = Reader::new(public);
        let mut public = Reader::new(outer.take(SEQUENCE)?);
        let numbers = (public.take(INTEGER)?, public.take(INTEGER)?);
        outer.end().and(public.end()).map(|()| numbers)
    };
    let (modulus, exponent) = read().map_err(|NotDer| invalid("its public key is damaged"))?;
    if exponent != PUBLIC_EXPONENT {
        return Err(invalid("the public exponent of an RSA key must be 65537"));
    }
    // A positive integer whose first bit is set has a zero byte before it.
    Ok(modulus.strip_prefix(&[0]).unwrap_or(modulus))
}

fn rsa_algorithm(pair: &RsaKeyPair) -> Result<KeyAlgorithm, Denial> {
    rsa_size(rsa_modulus(pair.public_key().as_ref(), invalid)?, invalid)
}

/// Returns the algorithm of an RSAPublicKey that was generated elsewhere. Refuses a weak key with
/// the error that `invalid` creates.
pub(crate) fn rsa_public_algorithm(
    public: &[u8],
    invalid: fn(&str) -> Denial,
) -> Result<KeyAlgorithm, Denial> {
    let modulus = rsa_modulus(public, invalid)?;
    if roca::has_fingerprint(modulus) {
        return Err(invalid(
            "its modulus has the fingerprint of CVE-2017-15361 (ROCA): it can be factored; \
             generate a new key",
        ));
    }
    rsa_size(modulus, invalid)
}

/// Returns the RSA algorithm of a big-endian modulus, by its size.
fn rsa_size(modulus: &[u8], invalid: fn(&str) -> Denial) -> Result<KeyAlgorithm, Denial> {
    let modulus = modulus.strip_prefix(&[0]).unwrap_or(modulus);
    let bits = modulus.len() * 8 - modulus.first().map_or(0, |byte| byte.leading_zeros() as usize);
    match bits {
        2048 => Ok(KeyAlgorithm::Rsa2048),
        3072 => Ok(KeyAlgorithm::Rsa3072),
        4096 => Ok(KeyAlgorithm::Rsa4096),
        bits => Err(invalid(&format!(
            "the modulus of an RSA key must have 2048, 3072 or 4096 bits, and this one has {bits}"
        ))),
    }
}

fn ecdsa_signing(algorithm: KeyAlgorithm) -> Result<&'static EcdsaSigningAlgorithm, Denial> {
    match algorithm {
        KeyAlgorithm::P256 => Ok(&signature::ECDSA_P256_SHA256_ASN1_SIGNING),
        KeyAlgorithm::P384 => Ok(&signature::ECDSA_P384_SHA384_ASN1_SIGNING),
        KeyAlgorithm::P521 => Ok(&signature::ECDSA_P521_SHA512_ASN1_SIGNING),
        KeyAlgorithm::Secp256k1 => Ok(&signature::ECDSA_P256K1_SHA256_ASN1_SIGNING),
        _ => Err(Denial::internal("not an ECDSA algorithm")),
    }
}

fn ml_dsa_signing(algorithm: KeyAlgorithm) -> Result<&'static PqdsaSigningAlgorithm, Denial> {
    match algorithm {
        KeyAlgorithm::MlDsa44 => Ok(&signature::ML_DSA_44_SIGNING),
        KeyAlgorithm::MlDsa65 => Ok(&signature::ML_DSA_65_SIGNING),
        KeyAlgorithm::MlDsa87 => Ok(&signature::ML_DSA_87_SIGNING),
        _ => Err(Denial::internal("not an ML-DSA algorithm")),
    }
}

fn not_a_pair() -> Denial {
    Denial::internal("a secret key was used as a key pair")
}

fn invalid(reason: &str) -> Denial {
    Denial::new(RefusalCode::InvalidKey, format!("the private key can't be imported: {reason}"))
}

#[cfg(test)]
mod tests;
