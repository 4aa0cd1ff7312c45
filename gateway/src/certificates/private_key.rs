//! Parses the private key of a Secret, and proves that it belongs to its public key.

use aws_lc_rs::encoding::AsDer;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1_SIGNING, ECDSA_P384_SHA384_ASN1_SIGNING, ECDSA_P521_SHA512_ASN1_SIGNING,
    EcdsaKeyPair, RsaKeyPair,
};
use keycore_files::{Kind, pem_blocks};
use keycore_wire::Secret;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::SigningKey;
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};

use super::error::ContentError;

/// A private key that has signed for its public key.
///
/// Proxies find a key by the public key in a certificate. Without this proof, a Secret with someone
/// else's public key would give a listener the use of that key in the engines.
pub(super) struct PrivateKey {
    pub(super) pkcs8: Secret,
    pub(super) spki: Vec<u8>,
}

impl PrivateKey {
    /// Parses PKCS#8, PKCS#1 or SEC 1 in PEM.
    pub(super) fn from_pem(pem: &[u8]) -> Result<Self, ContentError> {
        let blocks = pem_blocks(pem).map_err(|_| ContentError::InvalidKey)?;
        let mut keys = blocks.iter().filter(|block| block.kind() == Kind::PrivateKey);
        let der = match (keys.next(), keys.next()) {
            (Some(key), None) if !key.is_encrypted() => key.der().ok(),
            _ => None,
        };
        Self::from_der(&der.ok_or(ContentError::InvalidKey)?).ok_or(ContentError::UnsupportedKey)
    }

    fn from_der(der: &[u8]) -> Option<Self> {
        let parsed = PrivateKeyDer::try_from(der).ok()?;
        let key = any_supported_type(&parsed).ok()?;
        let spki = key.public_key()?.to_vec();
        prove(&*key, &spki)?;
        let pkcs8 = match parsed {
            PrivateKeyDer::Pkcs1(_) => {
                RsaKeyPair::from_der(der).ok()?.as_der().ok()?.as_ref().to_vec()
            }
            PrivateKeyDer::Sec1(_) => {
                let curves = [
                    &ECDSA_P256_SHA256_ASN1_SIGNING,
                    &ECDSA_P384_SHA384_ASN1_SIGNING,
                    &ECDSA_P521_SHA512_ASN1_SIGNING,
                ];
                let parse = |curve| EcdsaKeyPair::from_private_key_der(curve, der).ok();
                curves.into_iter().find_map(parse)?.to_pkcs8v1().ok()?.as_ref().to_vec()
            }
            _ => der.to_vec(),
        };
        Some(Self { pkcs8: Secret::new(pkcs8), spki })
    }
}

/// Signs a random message, and verifies the signature. A key file contains its public key, and
/// parsers don't check that in every case.
fn prove(key: &dyn SigningKey, spki: &[u8]) -> Option<()> {
    let mut message = [0; 32];
    aws_lc_rs::rand::fill(&mut message).ok()?;
    let algorithms = default_provider().signature_verification_algorithms;
    let signer = key.choose_scheme(&algorithms.supported_schemes())?;
    let signature = signer.sign(&message).ok()?;
    let (_, verifiers) = algorithms.mapping.iter().find(|(it, _)| *it == signer.scheme())?;
    let (_, spki) = SubjectPublicKeyInfo::from_der(spki).ok()?;
    let public_key = &spki.subject_public_key.data;
    verifiers.iter().find_map(|it| it.verify_signature(public_key, &message, &signature).ok())
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::rsa::KeySize;
    use hsm_certs::to_pem;
    use rcgen::{KeyPair, PublicKeyData};
    use x509_parser::der_parser::parse_der;

    use super::*;

    /// Returns the key inside PKCS#8: PKCS#1 for RSA.
    fn unwrap_pkcs8(der: &[u8]) -> Vec<u8> {
        parse_der(der).unwrap().1.as_sequence().unwrap()[2].as_slice().unwrap().to_vec()
    }

    fn parse(label: &str, der: &[u8]) -> Result<PrivateKey, ContentError> {
        PrivateKey::from_pem(to_pem(label, der).as_bytes())
    }

    #[test]
    fn each_encoding_is_converted_to_pkcs8() {
        let rsa = RsaKeyPair::generate(KeySize::Rsa2048).unwrap().as_der().unwrap();
        let p384 = EcdsaKeyPair::generate(&ECDSA_P384_SHA384_ASN1_SIGNING).unwrap();
        let sec1 = p384.private_key().as_der().unwrap().as_ref().to_vec();
        let p384 = p384.to_pkcs8v1().unwrap();
        let ed25519 = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap().serialize_der();
        for (label, der, pkcs8) in [
            ("RSA PRIVATE KEY", unwrap_pkcs8(rsa.as_ref()), rsa.as_ref()),
            ("EC PRIVATE KEY", sec1, p384.as_ref()),
            ("PRIVATE KEY", ed25519.clone(), &ed25519[..]),
        ] {
            let key = parse(label, &der).unwrap();
            assert!(key.pkcs8.expose() == pkcs8, "{label}");
            assert_eq!(key.spki, KeyPair::try_from(pkcs8).unwrap().subject_public_key_info());
        }
    }

    #[test]
    fn a_key_with_another_public_key_is_rejected() {
        let [own, other] =
            [(); 2].map(|()| KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
        let mut forged = own.serialize_der();
        let start = forged.len() - own.der_bytes().len();
        assert_eq!(&forged[start..], own.der_bytes());
        forged[start..].copy_from_slice(other.der_bytes());
        assert_eq!(parse("PRIVATE KEY", &forged).err(), Some(ContentError::UnsupportedKey));

        let der = PrivateKeyDer::try_from(own.serialize_der()).unwrap();
        let key = any_supported_type(&der).unwrap();
        assert_eq!(prove(&*key, &own.subject_public_key_info()), Some(()));
        assert_eq!(prove(&*key, &other.subject_public_key_info()), None);
    }

    #[test]
    fn a_file_must_have_exactly_one_key() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        for text in [String::new(), key.public_key_pem(), key.serialize_pem().repeat(2)] {
            assert_eq!(PrivateKey::from_pem(text.as_bytes()).err(), Some(ContentError::InvalidKey));
        }
    }
}
