//! Converts the components of an imported key to the engine's import formats.

use cryptoki_sys::{
    CK_KEY_TYPE, CKA_COEFFICIENT, CKA_EC_PARAMS, CKA_EXPONENT_1, CKA_EXPONENT_2, CKA_MODULUS,
    CKA_PARAMETER_SET, CKA_PRIME_1, CKA_PRIME_2, CKA_PRIVATE_EXPONENT, CKA_PUBLIC_EXPONENT,
    CKA_SEED, CKA_VALUE, CKK_AES, CKK_EC, CKK_EC_EDWARDS, CKK_GENERIC_SECRET, CKK_ML_DSA,
    CKK_ML_KEM, CKK_RSA, CKK_SHA_1_HMAC, CKK_SHA3_224_HMAC, CKK_SHA3_256_HMAC, CKK_SHA3_384_HMAC,
    CKK_SHA3_512_HMAC, CKK_SHA224_HMAC, CKK_SHA256_HMAC, CKK_SHA384_HMAC, CKK_SHA512_HMAC,
    CKR_ATTRIBUTE_VALUE_INVALID, CKR_CURVE_NOT_SUPPORTED,
};
use keycore_wire::der::{
    EC_PUBLIC_KEY, ED25519, INTEGER, OBJECT_IDENTIFIER, OCTET_STRING, Reader, SECP256K1, SECP256R1,
    SECP384R1, SECP521R1, SEQUENCE, element, header,
};
use keycore_wire::{PlainKey, Secret};
use rsa::pkcs8::EncodePrivateKey;
use rsa::traits::PrivateKeyParts;
use rsa::{BoxedUint, PrivateKey};
use zeroize::Zeroizing;

use crate::ec_point::strip_octet_string;
use crate::fault::{Fault, Result};
use crate::objects::public_key::{is_ed25519, ml_dsa, ml_kem};
use crate::objects::rules;
use crate::template::Template;

/// Tag of the seed in an ML-DSA or ML-KEM private key (RFC 9881 and RFC 9935, section 6).
const SEED: u8 = 0x80;

/// Reads a secret key from a template.
pub(crate) fn secret(key_type: CK_KEY_TYPE, template: &Template) -> Result<PlainKey> {
    let value = || template.required(CKA_VALUE).map(|value| Secret::new(value.to_vec()));
    match key_type {
        CKK_AES => Ok(PlainKey::Aes(value()?)),
        _ if is_generic(key_type) => Ok(PlainKey::GenericSecret(value()?)),
        _ => Err(invalid("the secret key type must be AES or generic secret")),
    }
}

/// Whether the engine stores this key type as a generic secret.
pub(crate) fn is_generic(key_type: CK_KEY_TYPE) -> bool {
    matches!(
        key_type,
        CKK_GENERIC_SECRET
            | CKK_SHA_1_HMAC
            | CKK_SHA224_HMAC
            | CKK_SHA256_HMAC
            | CKK_SHA384_HMAC
            | CKK_SHA512_HMAC
            | CKK_SHA3_224_HMAC
            | CKK_SHA3_256_HMAC
            | CKK_SHA3_384_HMAC
            | CKK_SHA3_512_HMAC
    )
}

/// Encodes the private key in a template as PKCS#8 (RFC 5958).
pub(crate) fn pkcs8(key_type: CK_KEY_TYPE, template: &Template) -> Result<PlainKey> {
    let pkcs8 = match key_type {
        CKK_RSA => rsa(template)?,
        CKK_EC => ec(template)?,
        CKK_EC_EDWARDS => {
            if template.bytes(CKA_EC_PARAMS).is_some_and(|curve| !is_ed25519(curve)) {
                let reason = "Ed25519 is the only supported Edwards curve";
                return Err(Fault::new(CKR_CURVE_NOT_SUPPORTED, reason));
            }
            let seed = strip_octet_string(template.required(CKA_VALUE)?);
            private_key_info(ED25519, &[], &secret_element(OCTET_STRING, &[seed]))
        }
        CKK_ML_DSA => {
            let algorithm = ml_dsa(template.number(CKA_PARAMETER_SET)?)?;
            private_key_info(algorithm, &[], &seed_or_expanded(template)?)
        }
        CKK_ML_KEM => private_key_info(ml_kem(template)?.1, &[], &seed_or_expanded(template)?),
        _ => {
            let reason = "the private key type must be RSA, EC, EC_EDWARDS, ML_DSA or ML_KEM";
            return Err(invalid(reason));
        }
    };
    Ok(PlainKey::Pkcs8(Secret::from(pkcs8)))
}

/// Encodes the seed of an ML-DSA or ML-KEM key, or else its expanded form.
fn seed_or_expanded(template: &Template) -> Result<Zeroizing<Vec<u8>>> {
    match template.bytes(CKA_SEED) {
        Some(seed) if !seed.is_empty() => Ok(secret_element(SEED, &[seed])),
        _ => Ok(secret_element(OCTET_STRING, &[template.required(CKA_VALUE)?])),
    }
}

/// Encodes an RSA key. Recovers the primes and CRT values if they are missing.
fn rsa(template: &Template) -> Result<Zeroizing<Vec<u8>>> {
    let number = |kind| template.required(kind).map(BoxedUint::from_be_slice_vartime);
    let exponent = template.bytes(CKA_PUBLIC_EXPONENT).filter(|exponent| !exponent.is_empty());
    let exponent = BoxedUint::from_be_slice_vartime(exponent.unwrap_or(&[1, 0, 1]));
    let primes = [CKA_PRIME_1, CKA_PRIME_2].into_iter().filter_map(|kind| template.bytes(kind));
    let mut primes: Vec<_> =
        primes.filter(|prime| !prime.is_empty()).map(BoxedUint::from_be_slice_vartime).collect();
    let has_primes = primes.len() == 2;
    if !has_primes {
        primes.clear();
    }
    let modulus = number(CKA_MODULUS)?;
    let private = number(CKA_PRIVATE_EXPONENT)?;
    // Valid exponents are odd. The `rsa` crate panics if it recovers primes with one that is zero.
    if !exponent.bit_vartime(0) || !private.bit_vartime(0) {
        return Err(invalid("an exponent of the RSA key is even"));
    }
    let key = PrivateKey::from_components_with_wide_primes(modulus, exponent, private, primes);
    // The CRT values are recomputed. They depend on the order of the primes, if those are given.
    if let (Ok(key), true) = (&key, has_primes) {
        let coefficient = key.crt_coefficient().map(Zeroizing::new);
        let computed = [
            (CKA_EXPONENT_1, key.dp()),
            (CKA_EXPONENT_2, key.dq()),
            (CKA_COEFFICIENT, coefficient.as_deref()),
        ];
        for (kind, computed) in computed {
            let given = template.bytes(kind).filter(|given| !given.is_empty());
            if given.is_some_and(|given| {
                Some(&*Zeroizing::new(BoxedUint::from_be_slice_vartime(given))) != computed
            }) {
                return Err(rules::mismatch(kind));
            }
        }
    }
    let pkcs8 = key.ok().and_then(|key| key.to_pkcs8_der().ok());
    Ok(pkcs8.ok_or_else(|| invalid("the components do not form a valid RSA key"))?.to_bytes())
}

fn ec(template: &Template) -> Result<Zeroizing<Vec<u8>>> {
    let curve = Reader::new(template.required(CKA_EC_PARAMS)?).take(OBJECT_IDENTIFIER);
    let (curve, length) = match curve {
        Ok(curve @ (SECP256R1 | SECP256K1)) => (curve, 32_usize),
        Ok(curve @ SECP384R1) => (curve, 48),
        Ok(curve @ SECP521R1) => (curve, 66),
        _ => {
            let reason = "supported curves are P-256, P-384, P-521 and secp256k1";
            return Err(Fault::new(CKR_CURVE_NOT_SUPPORTED, reason));
        }
    };
    let scalar = template.required(CKA_VALUE)?;
    let scalar = &scalar[scalar.iter().take_while(|byte| **byte == 0).count()..];
    let zeros =
        vec![0; length.checked_sub(scalar.len()).ok_or_else(|| invalid("the number is too long"))?];
    // ECPrivateKey (RFC 5915), without the optional parameters and public key.
    let scalar = secret_element(OCTET_STRING, &[&zeros, scalar]);
    let key = secret_element(SEQUENCE, &[&element(INTEGER, &[&[1]]), &scalar]);
    Ok(private_key_info(EC_PUBLIC_KEY, &element(OBJECT_IDENTIFIER, &[curve]), &key))
}

fn private_key_info(algorithm: &[u8], parameters: &[u8], key: &[u8]) -> Zeroizing<Vec<u8>> {
    let algorithm = element(SEQUENCE, &[&element(OBJECT_IDENTIFIER, &[algorithm]), parameters]);
    secret_element(
        SEQUENCE,
        &[&element(INTEGER, &[&[0]]), &algorithm, &secret_element(OCTET_STRING, &[key])],
    )
}

/// Encodes a DER element that holds a secret. Allocates the full length up front, because
/// reallocation would leave copies behind.
fn secret_element(tag: u8, parts: &[&[u8]]) -> Zeroizing<Vec<u8>> {
    let length = parts.iter().map(|part| part.len()).sum::<usize>();
    let header = header(tag, length);
    let mut element = Zeroizing::new(Vec::with_capacity(header.len() + length));
    element.extend_from_slice(&header);
    for part in parts {
        element.extend_from_slice(part);
    }
    element
}

fn invalid(reason: &'static str) -> Fault {
    Fault::new(CKR_ATTRIBUTE_VALUE_INVALID, reason)
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::encoding::AsDer;
    use aws_lc_rs::rsa::KeySize;
    use aws_lc_rs::signature::{
        ECDSA_P256_SHA256_ASN1_SIGNING, ECDSA_P521_SHA512_ASN1_SIGNING, EcdsaKeyPair,
        Ed25519KeyPair, KeyPair, RsaKeyPair,
    };
    use cryptoki_sys::CKA_ID;
    use rsa::pkcs8::DecodePrivateKey;
    use rsa::traits::PublicKeyParts;

    use super::*;

    fn bytes(key: &PlainKey) -> &[u8] {
        match key {
            PlainKey::Pkcs8(key) | PlainKey::Aes(key) | PlainKey::GenericSecret(key) => {
                key.expose()
            }
        }
    }

    #[test]
    fn missing_rsa_components_are_recovered() {
        let pair = RsaKeyPair::generate(KeySize::Rsa2048).unwrap();
        let key = PrivateKey::from_pkcs8_der(pair.as_der().unwrap().as_ref()).unwrap();
        let number = |number: &BoxedUint| number.to_be_bytes().into_vec();
        let minimal = Template::default()
            .with(CKA_MODULUS, number(key.n()))
            .with(CKA_PRIVATE_EXPONENT, number(key.d()));
        let all = minimal
            .clone()
            .with(CKA_PUBLIC_EXPONENT, vec![1, 0, 1])
            .with(CKA_PRIME_1, number(&key.primes()[0]))
            .with(CKA_PRIME_2, number(&key.primes()[1]));
        for template in [&minimal, &all] {
            let imported = pkcs8(CKK_RSA, template).unwrap();
            let pair = RsaKeyPair::from_pkcs8(bytes(&imported)).unwrap();
            assert_eq!(pair.public_modulus_len(), 256);
        }
        // Java pads numbers with a zero.
        let padded = [vec![0], number(key.dp().unwrap())].concat();
        pkcs8(CKK_RSA, &all.clone().with(CKA_EXPONENT_1, padded)).unwrap();
        for (template, kind) in [
            (&all, CKA_PRIME_1),
            (&all, CKA_PUBLIC_EXPONENT),
            (&all, CKA_PRIVATE_EXPONENT),
            (&minimal, CKA_PRIVATE_EXPONENT),
            (&minimal, CKA_MODULUS),
        ] {
            for value in [vec![0], vec![1], vec![7], vec![0xff; 300]] {
                let wrong = template.clone().replacing(kind, value);
                assert_eq!(pkcs8(CKK_RSA, &wrong).unwrap_err().code, CKR_ATTRIBUTE_VALUE_INVALID);
            }
        }
    }

    #[test]
    fn aws_lc_reads_elliptic_curve_keys() {
        for (curve, signing) in [
            (SECP256R1, &ECDSA_P256_SHA256_ASN1_SIGNING),
            (SECP521R1, &ECDSA_P521_SHA512_ASN1_SIGNING),
        ] {
            // PKCS#11 allows numbers without leading zeros.
            let template = Template::default()
                .with(CKA_ID, vec![1])
                .with(CKA_EC_PARAMS, element(OBJECT_IDENTIFIER, &[curve]))
                .with(CKA_VALUE, vec![5; 31]);
            let key = pkcs8(CKK_EC, &template).unwrap();
            EcdsaKeyPair::from_pkcs8(signing, bytes(&key)).unwrap();
        }
    }

    #[test]
    fn a_seed_of_ed25519_is_read_with_and_without_its_octet_string() {
        let seed = [9; 32];
        let expected = Ed25519KeyPair::from_seed_unchecked(&seed).unwrap();
        for value in [seed.to_vec(), element(OCTET_STRING, &[&seed])] {
            let key = pkcs8(CKK_EC_EDWARDS, &Template::default().with(CKA_VALUE, value)).unwrap();
            let pair = Ed25519KeyPair::from_pkcs8(bytes(&key)).unwrap();
            assert_eq!(pair.public_key().as_ref(), expected.public_key().as_ref());
        }
    }

    #[test]
    fn aes_key_is_imported_unchanged() {
        let template = Template::default().with(CKA_VALUE, vec![3; 32]);
        let key = secret(CKK_AES, &template).unwrap();
        assert!(matches!(&key, PlainKey::Aes(_)) && bytes(&key) == [3; 32]);
        assert!(matches!(secret(CKK_SHA256_HMAC, &template), Ok(PlainKey::GenericSecret(_))));
        assert!(secret(CKK_RSA, &template).is_err());
    }
}
