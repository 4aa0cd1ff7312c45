//! Converts between public key attributes and SubjectPublicKeyInfo.

use aws_lc_rs::digest::{SHA256, digest};
use cryptoki_sys::{
    CK_ATTRIBUTE_TYPE, CK_KEY_TYPE, CK_ULONG, CKA_EC_PARAMS, CKA_EC_POINT, CKA_KEY_TYPE,
    CKA_MODULUS, CKA_MODULUS_BITS, CKA_PARAMETER_SET, CKA_PUBLIC_EXPONENT, CKA_PUBLIC_KEY_INFO,
    CKA_VALUE, CKK_EC, CKK_EC_EDWARDS, CKK_ML_DSA, CKK_ML_KEM, CKK_RSA, CKP_ML_DSA_44,
    CKP_ML_DSA_65, CKP_ML_DSA_87, CKP_ML_KEM_512, CKP_ML_KEM_768, CKP_ML_KEM_1024,
    CKR_ATTRIBUTE_VALUE_INVALID,
};
use keycore_wire::der::{
    BIT_STRING, EC_PUBLIC_KEY, ED25519, INTEGER, ML_DSA_44, ML_DSA_65, ML_DSA_87, ML_KEM_512,
    ML_KEM_768, ML_KEM_1024, NULL, OBJECT_IDENTIFIER, OCTET_STRING, PublicKeyInfo, RSA_ENCRYPTION,
    Reader, SEQUENCE, element,
};
use keycore_wire::{KeyAlgorithm, SpkiSha256};

use crate::ec_point::strip_octet_string;
use crate::fault::{Fault, Result};
use crate::objects::rules;
use crate::template::Template;

/// The curve name as a PrintableString, which older applications pass.
const EDWARDS25519: &[u8] = b"\x13\x0cedwards25519";

/// The parameter sets of ML-DSA.
const ML_DSA: [(CK_ULONG, &[u8]); 3] =
    [(CKP_ML_DSA_44, ML_DSA_44), (CKP_ML_DSA_65, ML_DSA_65), (CKP_ML_DSA_87, ML_DSA_87)];

/// The parameter sets of ML-KEM.
const ML_KEM: [(CK_ULONG, KeyAlgorithm, &[u8]); 3] = [
    (CKP_ML_KEM_512, KeyAlgorithm::MlKem512, ML_KEM_512),
    (CKP_ML_KEM_768, KeyAlgorithm::MlKem768, ML_KEM_768),
    (CKP_ML_KEM_1024, KeyAlgorithm::MlKem1024, ML_KEM_1024),
];

/// Derives an attribute from a SubjectPublicKeyInfo. Returns `None` if the key type lacks it.
pub(crate) fn attribute(spki: &[u8], kind: CK_ATTRIBUTE_TYPE) -> Option<Vec<u8>> {
    let key = PublicKeyInfo::read(spki).ok()?;
    let key_type = key_type(key.algorithm)?;
    let number = |number: CK_ULONG| number.to_ne_bytes().to_vec();
    match (key_type, kind) {
        (_, CKA_KEY_TYPE) => Some(number(key_type)),
        (_, CKA_PUBLIC_KEY_INFO) => Some(spki.to_vec()),
        (CKK_RSA, CKA_MODULUS) => Some(rsa_numbers(key.bits)?.0.to_vec()),
        (CKK_RSA, CKA_PUBLIC_EXPONENT) => Some(rsa_numbers(key.bits)?.1.to_vec()),
        (CKK_RSA, CKA_MODULUS_BITS) => Some(number(bits(rsa_numbers(key.bits)?.0))),
        (CKK_EC, CKA_EC_PARAMS) => Some(element(OBJECT_IDENTIFIER, &[key.curve?])),
        (CKK_EC_EDWARDS, CKA_EC_PARAMS) => Some(element(OBJECT_IDENTIFIER, &[key.algorithm])),
        (CKK_EC | CKK_EC_EDWARDS, CKA_EC_POINT) => Some(element(OCTET_STRING, &[key.bits])),
        (CKK_ML_DSA, CKA_PARAMETER_SET) => {
            ML_DSA.iter().find(|(_, id)| *id == key.algorithm).map(|(set, _)| number(*set))
        }
        (CKK_ML_KEM, CKA_PARAMETER_SET) => {
            ML_KEM.iter().find(|(.., id)| *id == key.algorithm).map(|(set, ..)| number(*set))
        }
        (CKK_ML_DSA | CKK_ML_KEM, CKA_VALUE) => Some(key.bits.to_vec()),
        _ => None,
    }
}

/// Encodes the public key in a template as SubjectPublicKeyInfo.
///
/// # Errors
///
/// `CKR_TEMPLATE_INCOMPLETE`, `CKR_ATTRIBUTE_VALUE_INVALID`.
pub(crate) fn from_template(template: &Template) -> Result<Vec<u8>> {
    let spki = match template.bytes(CKA_PUBLIC_KEY_INFO) {
        None | Some([]) => encode(template)?,
        Some(spki) if attribute(spki, CKA_KEY_TYPE).is_some() => spki.to_vec(),
        Some(_) => return Err(invalid("CKA_PUBLIC_KEY_INFO is not a supported public key in DER")),
    };
    for given in template.attributes() {
        let Some(actual) = attribute(&spki, given.kind) else { continue };
        let is_same = match given.kind {
            CKA_MODULUS | CKA_PUBLIC_EXPONENT => without_zeros(&given.value) == actual,
            CKA_EC_POINT => strip_octet_string(&given.value) == strip_octet_string(&actual),
            CKA_EC_PARAMS if is_ed25519(&actual) => is_ed25519(&given.value),
            CKA_PUBLIC_KEY_INFO => true,
            _ => *given.value == actual,
        };
        if !is_same {
            return Err(rules::mismatch(given.kind));
        }
    }
    Ok(spki)
}

/// Encodes the components of a public key.
fn encode(template: &Template) -> Result<Vec<u8>> {
    let info = |algorithm: &[u8], parameters: &[u8], bits: &[u8]| {
        let identifier = element(OBJECT_IDENTIFIER, &[algorithm]);
        let identifier = element(SEQUENCE, &[&identifier, parameters]);
        element(SEQUENCE, &[&identifier, &element(BIT_STRING, &[&[0], bits])])
    };
    let key_type = template.required_number(CKA_KEY_TYPE)?;
    match key_type {
        CKK_RSA => {
            let modulus = integer(template.required(CKA_MODULUS)?);
            let exponent = integer(template.required(CKA_PUBLIC_EXPONENT)?);
            let key = element(SEQUENCE, &[&modulus, &exponent]);
            Ok(info(RSA_ENCRYPTION, &element(NULL, &[]), &key))
        }
        CKK_EC => {
            let curve = template.required(CKA_EC_PARAMS)?;
            if Reader::new(curve).take(OBJECT_IDENTIFIER).is_err() {
                return Err(invalid("CKA_EC_PARAMS is not a named curve"));
            }
            Ok(info(EC_PUBLIC_KEY, curve, strip_octet_string(template.required(CKA_EC_POINT)?)))
        }
        CKK_EC_EDWARDS => {
            if !is_ed25519(template.required(CKA_EC_PARAMS)?) {
                return Err(invalid("Ed25519 is the only supported Edwards curve"));
            }
            match strip_octet_string(template.required(CKA_EC_POINT)?) {
                key if key.len() == 32 => Ok(info(ED25519, &[], key)),
                _ => Err(invalid("an Ed25519 public key must be 32 bytes")),
            }
        }
        CKK_ML_DSA => {
            let algorithm = ml_dsa(template.number(CKA_PARAMETER_SET)?)?;
            Ok(info(algorithm, &[], template.required(CKA_VALUE)?))
        }
        CKK_ML_KEM => match (ml_kem(template)?, template.required(CKA_VALUE)?) {
            ((algorithm, id), key) if key.len() == ml_kem_key_len(algorithm) => {
                Ok(info(id, &[], key))
            }
            _ => Err(invalid("CKA_VALUE has the wrong length for this ML-KEM parameter set")),
        },
        other => Err(unknown(other)),
    }
}

/// Returns the object identifier of an ML-DSA parameter set.
pub(super) fn ml_dsa(set: Option<CK_ULONG>) -> Result<&'static [u8]> {
    let found = ML_DSA.iter().find(|(number, _)| Some(*number) == set).map(|(_, id)| *id);
    found.ok_or_else(|| invalid("CKA_PARAMETER_SET is not an ML-DSA parameter set"))
}

/// Returns the algorithm and the object identifier of the ML-KEM parameter set in a template.
pub(super) fn ml_kem(template: &Template) -> Result<(KeyAlgorithm, &'static [u8])> {
    let set = template.required_number(CKA_PARAMETER_SET)?;
    match ML_KEM.iter().find(|(number, ..)| *number == set) {
        Some(&(_, algorithm, id)) => Ok((algorithm, id)),
        None => Err(invalid("CKA_PARAMETER_SET is not an ML-KEM parameter set")),
    }
}

/// Returns the length of an encapsulation key (FIPS 203, table 3).
fn ml_kem_key_len(algorithm: KeyAlgorithm) -> usize {
    match algorithm {
        KeyAlgorithm::MlKem512 => 800,
        KeyAlgorithm::MlKem768 => 1184,
        _ => 1568,
    }
}

/// Returns the algorithm of a SubjectPublicKeyInfo, if it is an ML-KEM key.
pub(crate) fn ml_kem_algorithm(spki: &[u8]) -> Option<KeyAlgorithm> {
    KeyAlgorithm::from_ml_kem_oid(PublicKeyInfo::read(spki).ok()?.algorithm)
}

/// Whether the value of `CKA_EC_PARAMS` names Ed25519.
pub(crate) fn is_ed25519(parameters: &[u8]) -> bool {
    parameters == EDWARDS25519
        || Reader::new(parameters).take(OBJECT_IDENTIFIER).is_ok_and(|id| id == ED25519)
}

/// Returns the hash by which the engines identify a public key.
pub(crate) fn spki_sha256(spki: &[u8]) -> SpkiSha256 {
    let mut hash = SpkiSha256([0; 32]);
    hash.0.copy_from_slice(digest(&SHA256, spki).as_ref());
    hash
}

fn key_type(algorithm: &[u8]) -> Option<CK_KEY_TYPE> {
    match algorithm {
        RSA_ENCRYPTION => Some(CKK_RSA),
        EC_PUBLIC_KEY => Some(CKK_EC),
        ED25519 => Some(CKK_EC_EDWARDS),
        ML_DSA_44 | ML_DSA_65 | ML_DSA_87 => Some(CKK_ML_DSA),
        ML_KEM_512 | ML_KEM_768 | ML_KEM_1024 => Some(CKK_ML_KEM),
        _ => None,
    }
}

/// Reads modulus and exponent of an RSAPublicKey (RFC 8017, appendix A.1.1), big-endian without
/// leading zeros.
fn rsa_numbers(key: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut numbers = Reader::new(Reader::new(key).take(SEQUENCE).ok()?);
    let modulus = numbers.take(INTEGER).ok()?;
    let exponent = numbers.take(INTEGER).ok()?;
    Some((without_zeros(modulus), without_zeros(exponent)))
}

/// Encodes an unsigned big-endian number as a DER INTEGER.
fn integer(number: &[u8]) -> Vec<u8> {
    let number = without_zeros(number);
    let sign: &[u8] = if number.first().is_none_or(|first| *first >= 0x80) { &[0] } else { &[] };
    element(INTEGER, &[sign, number])
}

fn without_zeros(number: &[u8]) -> &[u8] {
    &number[number.iter().take_while(|byte| **byte == 0).count()..]
}

/// Returns the length of a number in bits.
fn bits(number: &[u8]) -> CK_ULONG {
    let unused = number.first().map_or(0, |first| first.leading_zeros());
    (number.len() as CK_ULONG * 8).saturating_sub(unused.into())
}

fn invalid(reason: &'static str) -> Fault {
    Fault::new(CKR_ATTRIBUTE_VALUE_INVALID, reason)
}

fn unknown(key_type: CK_KEY_TYPE) -> Fault {
    let reason = format!("public keys of the type {key_type:#x} are not supported");
    Fault::new(CKR_ATTRIBUTE_VALUE_INVALID, reason)
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::encoding::{AsDer, PublicKeyX509Der};
    use aws_lc_rs::rsa::KeySize;
    use aws_lc_rs::signature::{
        ECDSA_P521_SHA512_ASN1_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair, ML_DSA_44_SIGNING,
        PqdsaKeyPair, RsaKeyPair,
    };

    use super::*;

    fn spki(key: &impl AsDer<PublicKeyX509Der<'static>>) -> Vec<u8> {
        key.as_der().unwrap().as_ref().to_vec()
    }

    /// Splits keys that aws-lc has encoded into attributes, and reassembles them.
    #[test]
    fn public_keys_round_trip_through_attributes() {
        let rsa = RsaKeyPair::generate(KeySize::Rsa2048).unwrap();
        let p521 = EcdsaKeyPair::generate(&ECDSA_P521_SHA512_ASN1_SIGNING).unwrap();
        let ed25519 = Ed25519KeyPair::generate().unwrap();
        let ml_dsa = PqdsaKeyPair::generate(&ML_DSA_44_SIGNING).unwrap();
        for (spki, kinds) in [
            (spki(rsa.public_key()), &[CKA_MODULUS, CKA_PUBLIC_EXPONENT][..]),
            (spki(p521.public_key()), &[CKA_EC_PARAMS, CKA_EC_POINT]),
            (spki(ed25519.public_key()), &[CKA_EC_PARAMS, CKA_EC_POINT]),
            (spki(ml_dsa.public_key()), &[CKA_PARAMETER_SET, CKA_VALUE]),
        ] {
            let template =
                [CKA_KEY_TYPE].iter().chain(kinds).fold(Template::default(), |all, kind| {
                    all.with(*kind, attribute(&spki, *kind).unwrap())
                });
            assert_eq!(from_template(&template).unwrap(), spki);
        }
        let spki = spki(rsa.public_key());
        assert_eq!(attribute(&spki, CKA_MODULUS).unwrap().len(), 256);
        assert_eq!(attribute(&spki, CKA_MODULUS_BITS).unwrap(), 2048_u64.to_ne_bytes());
        assert_eq!(attribute(&spki, CKA_PUBLIC_EXPONENT).unwrap(), [1, 0, 1]);
        assert_eq!(attribute(&spki, CKA_EC_POINT), None);
    }

    #[test]
    fn legacy_encodings_are_accepted() {
        let key = Ed25519KeyPair::generate().unwrap();
        let template = Template::default()
            .with_number(CKA_KEY_TYPE, CKK_EC_EDWARDS)
            .with(CKA_EC_PARAMS, EDWARDS25519.to_vec())
            .with(CKA_EC_POINT, key.public_key().as_ref().to_vec());
        assert_eq!(from_template(&template).unwrap(), spki(key.public_key()));
        let short = template.clone().replacing(CKA_EC_POINT, vec![1; 31]);
        assert_eq!(from_template(&short).unwrap_err().code, CKR_ATTRIBUTE_VALUE_INVALID);
    }
}
