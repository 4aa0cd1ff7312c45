//! The encodings of digests, signatures and public keys that devices need or return.

use aws_lc_rs::digest::{self, SHA256, SHA384, SHA512};
use keycore_wire::der::{
    self, BIT_STRING, EC_PUBLIC_KEY, INTEGER, NULL, OBJECT_IDENTIFIER, OCTET_STRING, PublicKeyInfo,
    RSA_ENCRYPTION, Reader, SEQUENCE, element,
};
use keycore_wire::{EcdsaEncoding, Hash, KeyAlgorithm, SignMechanism};

use crate::failure::Fault;
use crate::protocol::SignRequest;

/// The first byte of an uncompressed point (SEC 1, section 2.3.3).
const UNCOMPRESSED: u8 = 0x04;

static CURVES: [Curve; 3] = [
    Curve { algorithm: KeyAlgorithm::P256, oid: der::SECP256R1, len: 32, hash: Sha2::Sha256 },
    Curve { algorithm: KeyAlgorithm::P384, oid: der::SECP384R1, len: 48, hash: Sha2::Sha384 },
    Curve { algorithm: KeyAlgorithm::P521, oid: der::SECP521R1, len: 66, hash: Sha2::Sha512 },
];

const RSA_SIZES: [(KeyAlgorithm, usize); 3] =
    [(KeyAlgorithm::Rsa2048, 2048), (KeyAlgorithm::Rsa3072, 3072), (KeyAlgorithm::Rsa4096, 4096)];

/// A type of key that a device can hold.
#[derive(Clone, Copy)]
pub(crate) enum KeyType {
    Rsa { bits: usize },
    Ec(&'static Curve),
}

impl KeyType {
    pub(crate) fn new(algorithm: KeyAlgorithm) -> Result<Self, Fault> {
        let rsa = RSA_SIZES.iter().find(|size| size.0 == algorithm);
        let curve = CURVES.iter().find(|curve| curve.algorithm == algorithm);
        rsa.map(|&(_, bits)| Self::Rsa { bits }).or(curve.map(Self::Ec)).ok_or_else(|| {
            Fault::refused(format!("device keys are RSA, P-256, P-384 or P-521, not {algorithm}"))
        })
    }

    /// Returns the size of the modulus or of the curve's field.
    pub(crate) fn bits(self) -> usize {
        match self {
            Self::Rsa { bits } => bits,
            Self::Ec(Curve { algorithm: KeyAlgorithm::P521, .. }) => 521,
            Self::Ec(curve) => 8 * curve.len,
        }
    }
}

pub(crate) struct Curve {
    pub(crate) algorithm: KeyAlgorithm,
    oid: &'static [u8],
    /// The length of a coordinate in bytes.
    len: usize,
    /// The hash of the same strength.
    pub(crate) hash: Sha2,
}

impl Curve {
    /// Returns the curve with this `CKA_EC_PARAMS`.
    pub(crate) fn from_parameters(parameters: &[u8]) -> Option<&'static Self> {
        CURVES.iter().find(|curve| curve.parameters() == parameters)
    }

    pub(crate) fn parameters(&self) -> Vec<u8> {
        element(OBJECT_IDENTIFIER, &[self.oid])
    }

    /// Returns the SubjectPublicKeyInfo for a `CKA_EC_POINT`, with or without its OCTET STRING. The
    /// length tells which, since both forms start with 0x04.
    pub(crate) fn spki(&self, point: &[u8]) -> Option<Vec<u8>> {
        let (header, point) = point.split_at(point.len().checked_sub(1 + 2 * self.len)?);
        // The header's length is not parsed, because tpm2-pkcs11 encodes it wrongly for P-521.
        let is_valid = matches!(header, [] | [OCTET_STRING, _] | [OCTET_STRING, 0x81, _]);
        (is_valid && point[0] == UNCOMPRESSED)
            .then(|| spki(EC_PUBLIC_KEY, &self.parameters(), point))
    }

    /// Converts r and s, as PKCS#11 returns them, to DER.
    pub(crate) fn der_signature(&self, signature: &[u8]) -> Option<Vec<u8>> {
        // They may be shorter than a coordinate, but have the same length.
        if !(2..=2 * self.len).contains(&signature.len()) || !signature.len().is_multiple_of(2) {
            return None;
        }
        let (r, s) = signature.split_at(signature.len() / 2);
        Some(element(SEQUENCE, &[&integer(r), &integer(s)]))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sha2 {
    Sha256,
    Sha384,
    Sha512,
}

impl Sha2 {
    fn new(hash: Hash) -> Option<Self> {
        match hash {
            Hash::Sha256 => Some(Self::Sha256),
            Hash::Sha384 => Some(Self::Sha384),
            Hash::Sha512 => Some(Self::Sha512),
            _ => None,
        }
    }

    pub(crate) fn output_len(self) -> usize {
        self.algorithm().output_len()
    }

    /// Returns the DigestInfo that PKCS#1 v1.5 signs (RFC 8017, section 9.2).
    pub(crate) fn digest_info(self, digest: &[u8]) -> Vec<u8> {
        let oid = match self {
            Self::Sha256 => der::SHA_256,
            Self::Sha384 => der::SHA_384,
            Self::Sha512 => der::SHA_512,
        };
        element(SEQUENCE, &[&identifier(oid, &[NULL, 0]), &element(OCTET_STRING, &[digest])])
    }

    fn algorithm(self) -> &'static digest::Algorithm {
        match self {
            Self::Sha256 => &SHA256,
            Self::Sha384 => &SHA384,
            Self::Sha512 => &SHA512,
        }
    }
}

/// A signature algorithm that suits its key.
#[derive(Clone, Copy)]
pub(crate) enum Scheme {
    Pkcs1,
    Pss,
    Ecdsa(&'static Curve),
}

/// A valid request with its message hashed.
pub(crate) struct SigningInput {
    pub(crate) scheme: Scheme,
    pub(crate) hash: Sha2,
    /// For ECDSA, this has the length of the curve's own hash, which every device accepts.
    pub(crate) digest: Vec<u8>,
}

impl SigningInput {
    pub(crate) fn new(request: &SignRequest) -> Result<Self, Fault> {
        let SignRequest { algorithm, mechanism, data, .. } = request;
        let unsupported =
            || Fault::refused(format!("{algorithm} keys in devices don't support {mechanism}"));
        let (scheme, hash) = match (*mechanism, KeyType::new(*algorithm)?) {
            (SignMechanism::RsaPkcs1(hash), KeyType::Rsa { .. }) => (Scheme::Pkcs1, hash),
            (SignMechanism::RsaPss(hash), KeyType::Rsa { .. }) => (Scheme::Pss, hash),
            (SignMechanism::Ecdsa(hash, EcdsaEncoding::Der), KeyType::Ec(curve)) => {
                (Scheme::Ecdsa(curve), hash)
            }
            _ => return Err(unsupported()),
        };
        let length = hash.digest_len();
        if request.prehashed && data.len() != length {
            return Err(Fault::refused(format!("a digest of {hash} has {length} bytes")));
        }
        let hash = match (Sha2::new(hash), scheme) {
            (Some(hash), _) => hash,
            // ECDSA does not depend on the hash that made a digest.
            (None, Scheme::Ecdsa(curve)) if request.prehashed => curve.hash,
            (None, _) => return Err(unsupported()),
        };
        let mut digest = if request.prehashed {
            data.clone()
        } else {
            digest::digest(hash.algorithm(), data).as_ref().to_vec()
        };
        if let Scheme::Ecdsa(curve) = scheme {
            // ECDSA reads the leftmost bits as an integer (FIPS 186-5, section 6.4.1).
            let length = curve.hash.output_len();
            digest.truncate(length);
            digest = [vec![0; length - digest.len()], digest].concat();
        }
        Ok(Self { scheme, hash, digest })
    }
}

pub(crate) fn rsa_spki(modulus: &[u8], exponent: &[u8]) -> Vec<u8> {
    let key = element(SEQUENCE, &[&integer(modulus), &integer(exponent)]);
    spki(RSA_ENCRYPTION, &[NULL, 0], &key)
}

/// Returns the algorithm of a public key, if a device key can have it.
pub(crate) fn key_algorithm(spki: &[u8]) -> Option<KeyAlgorithm> {
    let info = PublicKeyInfo::read(spki).ok()?;
    if info.algorithm != RSA_ENCRYPTION {
        return CURVES
            .iter()
            .find(|curve| info.curve == Some(curve.oid))
            .map(|curve| curve.algorithm);
    }
    let modulus = Reader::new(Reader::new(info.bits).take(SEQUENCE).ok()?).take(INTEGER).ok()?;
    RSA_SIZES.iter().find(|(_, bits)| modulus.len() == 1 + bits / 8).map(|size| size.0)
}

fn spki(algorithm: &[u8], parameters: &[u8], key: &[u8]) -> Vec<u8> {
    element(SEQUENCE, &[&identifier(algorithm, parameters), &element(BIT_STRING, &[&[0], key])])
}

fn identifier(oid: &[u8], parameters: &[u8]) -> Vec<u8> {
    element(SEQUENCE, &[&element(OBJECT_IDENTIFIER, &[oid]), parameters])
}

/// Encodes an unsigned big-endian number.
fn integer(number: &[u8]) -> Vec<u8> {
    let number = &number[number.iter().take_while(|&&byte| byte == 0).count()..];
    let sign: &[u8] = if number.first().is_none_or(|&byte| byte >= 0x80) { &[0] } else { &[] };
    element(INTEGER, &[sign, number])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_point_that_looks_like_an_octet_string_is_not_unwrapped() {
        // The second byte is also the right length for the rest.
        let point = [&[0x04, 63][..], &[7; 63]].concat();
        let spki = CURVES[0].spki(&point).unwrap();
        assert_eq!(PublicKeyInfo::read(&spki).unwrap().bits, point);
        assert_eq!(key_algorithm(&spki), Some(KeyAlgorithm::P256));
        assert_eq!(CURVES[0].spki(&element(OCTET_STRING, &[&point])), Some(spki));
        assert_eq!(CURVES[1].spki(&point), None);
    }

    #[test]
    fn ecdsa_signatures_have_minimal_positive_integers() {
        let der = CURVES[0].der_signature(&[0, 0, 1, 0, 0x80, 0]).unwrap();
        assert_eq!(der, [0x30, 8, 2, 1, 1, 2, 3, 0, 0x80, 0]);
        for length in [0, 63, 66] {
            assert_eq!(CURVES[0].der_signature(&vec![1; length]), None);
        }
    }
}
