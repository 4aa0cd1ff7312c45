//! TLS client keys, which are stored in files on the client machines.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1_SIGNING, ECDSA_P384_SHA384_ASN1_SIGNING, EcdsaKeyPair, KeyPair,
    ML_DSA_87_SIGNING, PqdsaKeyPair,
};
use rcgen::{PublicKeyData, SignatureAlgorithm, SigningKey};
use zeroize::Zeroizing;

use crate::request::{sign_request, verified_pem};
use crate::{Error, Profile, Purpose, Subject, secret_to_pem};

/// A new key of a TLS client, for connecting to engines or to etcd on other machines.
pub struct ClientKey {
    pair: Pair,
    algorithm: &'static SignatureAlgorithm,
}

/// The type of a [`ClientKey`].
#[derive(Debug, Clone, Copy)]
pub enum ClientKeyType {
    /// ML-DSA-87, for connections between this project's programs.
    MlDsa87,
    /// ECDSA on P-384.
    P384,
    /// ECDSA on P-256.
    P256,
}

enum Pair {
    Ecdsa(EcdsaKeyPair),
    MlDsa(PqdsaKeyPair),
}

impl ClientKey {
    /// Generates a key.
    ///
    /// # Errors
    ///
    /// [`Error::NoKey`] if the system random number generator fails.
    pub fn generate(key_type: ClientKeyType) -> Result<Self, Error> {
        let ecdsa = |signing| EcdsaKeyPair::generate(signing).map(Pair::Ecdsa);
        let (pair, algorithm) = match key_type {
            ClientKeyType::MlDsa87 => (
                PqdsaKeyPair::generate(&ML_DSA_87_SIGNING).map(Pair::MlDsa),
                &rcgen::PKCS_ML_DSA_87,
            ),
            ClientKeyType::P384 => {
                (ecdsa(&ECDSA_P384_SHA384_ASN1_SIGNING), &rcgen::PKCS_ECDSA_P384_SHA384)
            }
            ClientKeyType::P256 => {
                (ecdsa(&ECDSA_P256_SHA256_ASN1_SIGNING), &rcgen::PKCS_ECDSA_P256_SHA256)
            }
        };
        Ok(Self { pair: pair.map_err(|_| Error::NoKey)?, algorithm })
    }

    /// Returns the private key as unencrypted PKCS#8 (RFC 5958) in PEM. All copies are zeroized.
    ///
    /// # Errors
    ///
    /// [`Error::NoKey`].
    pub fn pem(&self) -> Result<Zeroizing<String>, Error> {
        let pkcs8 = match &self.pair {
            Pair::Ecdsa(pair) => pair.to_pkcs8v1(),
            Pair::MlDsa(pair) => pair.to_pkcs8v1(),
        };
        Ok(secret_to_pem("PRIVATE KEY", pkcs8.map_err(|_| Error::NoKey)?.as_ref()))
    }

    /// The certificate signing request (PKCS#10, RFC 2986), in PEM. It contains only the client's
    /// name. The CA decides what the certificate may be used for.
    ///
    /// # Errors
    ///
    /// [`Error::Encoding`], [`Error::SelfCheck`].
    pub fn request(&self, subject: &Subject) -> Result<String, Error> {
        self.request_for(&Profile::new(subject.into(), Purpose::Unspecified))
    }

    /// Like [`Self::request`], with the content of a profile.
    ///
    /// # Errors
    ///
    /// [`Error::Encoding`], [`Error::SelfCheck`].
    pub fn request_for(&self, profile: &Profile) -> Result<String, Error> {
        verified_pem(&sign_request(profile, self).map_err(Error::Encoding)?)
    }
}

impl PublicKeyData for ClientKey {
    fn der_bytes(&self) -> &[u8] {
        match &self.pair {
            Pair::Ecdsa(pair) => pair.public_key().as_ref(),
            Pair::MlDsa(pair) => pair.public_key().as_ref(),
        }
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl SigningKey for ClientKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signature = match &self.pair {
            Pair::Ecdsa(pair) => {
                pair.sign(&SystemRandom::new(), message).map(|it| it.as_ref().to_vec())
            }
            Pair::MlDsa(pair) => {
                let mut signature = vec![0; pair.algorithm().signature_len()];
                pair.sign(message, &mut signature).map(|_| signature)
            }
        };
        signature.map_err(|_| rcgen::Error::RingUnspecified)
    }
}
