//! Verifies signatures by public keys, and prepares the digests that are signed and verified.

use aws_lc_rs::digest::Digest;
use aws_lc_rs::signature::{self, ParsedPublicKey, UnparsedPublicKey, VerificationAlgorithm};
use keycore_wire::der::{NULL, NotDer, OBJECT_IDENTIFIER, OCTET_STRING, Reader, SEQUENCE};
use keycore_wire::{EcdsaEncoding, Hash, RefusalCode, SignMechanism};

use crate::crypto::public_key::{Curve, MlDsa, PublicKey, PublicKeyKind};
use crate::crypto::{bad_input, hash, not_supported};
use crate::denial::Denial;

#[cfg(not(feature = "fips"))]
mod pss;

/// Verifies a signature.
///
/// # Errors
///
/// `WrongSignature`; `MechanismNotOffered`.
pub(crate) fn verify(
    public: &PublicKey<'_>,
    mechanism: SignMechanism,
    prehashed: bool,
    data: &[u8],
    signature: &[u8],
) -> Result<(), Denial> {
    use SignMechanism as Mechanism;
    let public_key = |algorithm| UnparsedPublicKey::new(algorithm, public.bits);
    let verified = match (public.kind, mechanism) {
        (PublicKeyKind::Rsa, Mechanism::RsaPkcs1(hash)) => {
            public_key(pkcs1(hash)?).verify_digest(&digest_of(hash, prehashed, data)?, signature)
        }
        (PublicKeyKind::Rsa, Mechanism::RsaPss(hash)) => {
            let digest = digest_of(hash, prehashed, data)?;
            let verified = public_key(pss(hash)?).verify_digest(&digest, signature);
            return verified
                .or_else(|_| verify_with_any_salt(public.bits, hash, &digest, signature));
        }
        (PublicKeyKind::Rsa, Mechanism::RsaPkcs1DigestInfo) => {
            let (hash, digest) = digest_info(data)?;
            public_key(pkcs1(hash)?).verify_digest(&digest_of(hash, true, digest)?, signature)
        }
        (PublicKeyKind::Ec(curve), Mechanism::Ecdsa(hash, encoding)) => {
            let digest = curve_digest(curve, digest_of(hash, prehashed, data)?.as_ref())?;
            public_key(ecdsa(curve, encoding)).verify_digest(&digest, signature)
        }
        (PublicKeyKind::Ed25519, Mechanism::Ed25519) => {
            reject_prehashed(prehashed)?;
            public_key(&signature::ED25519).verify(data, signature)
        }
        (PublicKeyKind::MlDsa(set), Mechanism::MlDsa) => {
            reject_prehashed(prehashed)?;
            public_key(ml_dsa(set)).verify(data, signature)
        }
        (
            _,
            Mechanism::RsaPkcs1(_)
            | Mechanism::RsaPkcs1DigestInfo
            | Mechanism::RsaPss(_)
            | Mechanism::Ecdsa(..)
            | Mechanism::Ed25519
            | Mechanism::MlDsa
            | Mechanism::Hmac(_)
            | Mechanism::AesCmac,
        ) => return Err(not_supported(format!("this key has no {mechanism}"))),
    };
    verified.map_err(|_| wrong_signature())
}

/// A parsed RSA or ECDSA public key, for many signatures of one mechanism. Unlike [`verify`], it
/// accepts only a PSS salt that is as long as the hash, as TLS requires (RFC 8446, section 4.2.3).
pub(crate) struct StrictVerifier {
    key: ParsedPublicKey,
    hash: Hash,
    curve: Option<Curve>,
}

impl StrictVerifier {
    pub(crate) fn new(public: &PublicKey<'_>, mechanism: SignMechanism) -> Result<Self, Denial> {
        let (algorithm, hash, curve) = match (public.kind, mechanism) {
            (PublicKeyKind::Rsa, SignMechanism::RsaPkcs1(hash)) => (pkcs1(hash)?, hash, None),
            (PublicKeyKind::Rsa, SignMechanism::RsaPss(hash)) => (pss(hash)?, hash, None),
            (PublicKeyKind::Ec(curve), SignMechanism::Ecdsa(hash, encoding)) => {
                (ecdsa(curve, encoding), hash, Some(curve))
            }
            _ => return Err(not_supported(format!("this key has no {mechanism}"))),
        };
        let key = ParsedPublicKey::new(algorithm, public.bits).map_err(|_| wrong_signature())?;
        Ok(Self { key, hash, curve })
    }

    pub(crate) fn verify(
        &self,
        prehashed: bool,
        data: &[u8],
        signature: &[u8],
    ) -> Result<(), Denial> {
        let mut digest = digest_of(self.hash, prehashed, data)?;
        if let Some(curve) = self.curve {
            digest = curve_digest(curve, digest.as_ref())?;
        }
        self.key.verify_digest_sig(&digest, signature).map_err(|_| wrong_signature())
    }
}

#[cfg(not(feature = "fips"))]
fn verify_with_any_salt(
    public: &[u8],
    hash: Hash,
    digest: &Digest,
    signature: &[u8],
) -> Result<(), Denial> {
    if pss::verify(public, hash, digest, signature) { Ok(()) } else { Err(wrong_signature()) }
}

/// FIPS 186-5, section 5.4, allows no salt that is longer than the hash; the FIPS module verifies
/// only salts of exactly the hash's length.
#[cfg(feature = "fips")]
fn verify_with_any_salt(
    _public: &[u8],
    _hash: Hash,
    _digest: &Digest,
    _signature: &[u8],
) -> Result<(), Denial> {
    let detail = "it is not the signature of this data by this key, or its salt is not as long as \
                  the hash: sign with \
                  openssl's -sigopt rsa_pss_saltlen:digest";
    Err(Denial::new(RefusalCode::WrongSignature, detail))
}

pub(crate) fn wrong_signature() -> Denial {
    Denial::new(RefusalCode::WrongSignature, "it is not the signature of this data by this key")
}

fn pkcs1(hash: Hash) -> Result<&'static dyn VerificationAlgorithm, Denial> {
    hash::algorithms(hash).verify_pkcs1.ok_or_else(|| unsupported_rsa_hash(hash))
}

fn pss(hash: Hash) -> Result<&'static dyn VerificationAlgorithm, Denial> {
    hash::algorithms(hash).verify_pss.ok_or_else(|| unsupported_rsa_hash(hash))
}

fn ecdsa(curve: Curve, encoding: EcdsaEncoding) -> &'static dyn VerificationAlgorithm {
    match (curve, encoding) {
        (Curve::P256, EcdsaEncoding::Der) => &signature::ECDSA_P256_SHA256_ASN1,
        (Curve::P256, EcdsaEncoding::Fixed) => &signature::ECDSA_P256_SHA256_FIXED,
        (Curve::P384, EcdsaEncoding::Der) => &signature::ECDSA_P384_SHA384_ASN1,
        (Curve::P384, EcdsaEncoding::Fixed) => &signature::ECDSA_P384_SHA384_FIXED,
        (Curve::P521, EcdsaEncoding::Der) => &signature::ECDSA_P521_SHA512_ASN1,
        (Curve::P521, EcdsaEncoding::Fixed) => &signature::ECDSA_P521_SHA512_FIXED,
        (Curve::Secp256k1, EcdsaEncoding::Der) => &signature::ECDSA_P256K1_SHA256_ASN1,
        (Curve::Secp256k1, EcdsaEncoding::Fixed) => &signature::ECDSA_P256K1_SHA256_FIXED,
    }
}

fn ml_dsa(set: MlDsa) -> &'static dyn VerificationAlgorithm {
    match set {
        MlDsa::MlDsa44 => &signature::ML_DSA_44,
        MlDsa::MlDsa65 => &signature::ML_DSA_65,
        MlDsa::MlDsa87 => &signature::ML_DSA_87,
    }
}

/// Hashes `data`, or wraps it as a digest if it is `prehashed`.
pub(crate) fn digest_of(hash: Hash, prehashed: bool, data: &[u8]) -> Result<Digest, Denial> {
    if !prehashed {
        return Ok(hash::digest(hash, data));
    }
    Digest::import_less_safe(data, hash::algorithms(hash).digest)
        .map_err(|_| bad_input(format!("a digest of {hash} has {} bytes", hash.digest_len())))
}

/// Returns the hash whose digests aws-lc signs on this curve.
pub(crate) fn native_hash(curve: Curve) -> Hash {
    match curve {
        Curve::P256 | Curve::Secp256k1 => Hash::Sha256,
        Curve::P384 => Hash::Sha384,
        Curve::P521 => Hash::Sha512,
    }
}

/// Converts a digest of any length to the length that aws-lc signs on this curve. ECDSA uses the
/// leftmost bits, as many as the order has (FIPS 186-5, section 6.4.1), as a number. So truncating
/// a longer digest, or padding a shorter one with leading zeros, does not change the result.
pub(crate) fn curve_digest(curve: Curve, digest: &[u8]) -> Result<Digest, Denial> {
    let hash = native_hash(curve);
    let length = hash.digest_len();
    let mut number = vec![0; length.saturating_sub(digest.len())];
    number.extend_from_slice(&digest[..digest.len().min(length)]);
    Ok(Digest::import_less_safe(&number, hash::algorithms(hash).digest)?)
}

/// Reads DigestInfo (RFC 8017, appendix A.2.4); only its exact DER encoding is accepted.
pub(crate) fn digest_info(der: &[u8]) -> Result<(Hash, &[u8]), Denial> {
    let read = || {
        let mut outer = Reader::new(der);
        let mut info = Reader::new(outer.take(SEQUENCE)?);
        outer.end()?;
        let mut algorithm = Reader::new(info.take(SEQUENCE)?);
        let oid = algorithm.take(OBJECT_IDENTIFIER)?;
        let parameters = algorithm.take(NULL)?;
        algorithm.end()?;
        let digest = info.take(OCTET_STRING)?;
        info.end()?;
        let is_match = |hash: &Hash| hash::algorithms(*hash).oid == oid;
        let hash = Hash::ALL.into_iter().find(is_match).ok_or(NotDer)?;
        if parameters.is_empty() && digest.len() == hash.digest_len() {
            Ok((hash, digest))
        } else {
            Err(NotDer)
        }
    };
    read().map_err(|NotDer| bad_input("it is not the DigestInfo of a digest in DER"))
}

pub(crate) fn unsupported_rsa_hash(hash: Hash) -> Denial {
    not_supported(format!("RSA is not offered with {hash}; use sha256, sha384 or sha512"))
}

pub(crate) fn reject_prehashed(prehashed: bool) -> Result<(), Denial> {
    if prehashed {
        Err(not_supported("this mechanism requires the message, not its digest"))
    } else {
        Ok(())
    }
}
