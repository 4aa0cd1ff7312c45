//! Adapts keys in the engine to rcgen's signing traits.

use std::cell::{Cell, RefCell};
use std::sync::Mutex;

use aws_lc_rs::digest;
use keycore_client::blocking::Client;
use keycore_sync::lock;
use keycore_wire::{
    Attribute, Attributes, KeyAlgorithm, KeyId, KeyInfo, KeySelector, PublicKey, PublicKeyReply,
    Sign, SignatureScheme,
};
use rcgen::{PublicKeyData, SignatureAlgorithm, SigningKey};

use crate::Error;

/// Signs with keys that are held outside this process.
pub trait RemoteSigner {
    /// Signs the whole `message`. The signature has the encoding of TLS and X.509: DER for ECDSA.
    ///
    /// # Errors
    ///
    /// Errors of the engine or of the connection to it.
    fn sign(
        &self,
        key: KeyId,
        scheme: SignatureScheme,
        message: &[u8],
    ) -> Result<Vec<u8>, keycore_client::Error>;
}

impl RemoteSigner for RefCell<Client> {
    fn sign(
        &self,
        key: KeyId,
        scheme: SignatureScheme,
        message: &[u8],
    ) -> Result<Vec<u8>, keycore_client::Error> {
        Ok(self.borrow_mut().call(&Sign { key, scheme, message })?.bytes)
    }
}

impl RemoteSigner for Mutex<Client> {
    fn sign(
        &self,
        key: KeyId,
        scheme: SignatureScheme,
        message: &[u8],
    ) -> Result<Vec<u8>, keycore_client::Error> {
        let mut client = lock(self);
        Ok(client.call(&Sign { key, scheme, message })?.bytes)
    }
}

/// A key pair in the engine: its public key, and a way to sign with the private one.
pub struct RemoteKey<'a> {
    info: KeyInfo,
    subject: SubjectKey,
    signature_algorithm: &'static SignatureAlgorithm,
    scheme: SignatureScheme,
    signer: &'a dyn RemoteSigner,
    /// The signer's error, because rcgen's error type can't carry it.
    failure: Cell<Option<keycore_client::Error>>,
    /// The serial number of the certificate that it signs, if that is not to be random.
    pub(crate) serial: Option<rcgen::SerialNumber>,
}

impl<'a> RemoteKey<'a> {
    /// Creates a key from an already fetched public key.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidPublicKey`] if the public key doesn't match the algorithm or the hash in the
    /// key's information; [`Error::NotForCertificates`].
    pub fn new(reply: PublicKeyReply, signer: &'a dyn RemoteSigner) -> Result<Self, Error> {
        let PublicKeyReply { info, spki } = reply;
        let Some((signature_algorithm, scheme)) = signature_algorithm_for(info.algorithm) else {
            return Err(Error::NotForCertificates { label: info.label, algorithm: info.algorithm });
        };
        let hash = digest::digest(&digest::SHA256, &spki);
        let subject = SubjectKey::from_spki(&spki).ok().filter(|subject| {
            info.spki_sha256.is_some_and(|spki| spki.0 == hash.as_ref())
                && subject.spki()
                    == RawPublicKey::new(subject.0.der_bytes(), signature_algorithm)
                        .subject_public_key_info()
        });
        let Some(subject) = subject else {
            return Err(Error::InvalidPublicKey { label: info.label, algorithm: info.algorithm });
        };
        Ok(Self {
            info,
            subject,
            signature_algorithm,
            scheme,
            signer,
            failure: Cell::new(None),
            serial: None,
        })
    }

    /// Sets the serial number of the certificate that this key signs, so that a certificate that
    /// was approved can be built again. The key must not sign two different ones with it.
    #[must_use]
    pub fn with_serial(self, serial: &[u8]) -> Self {
        Self { serial: Some(rcgen::SerialNumber::from_slice(serial)), ..self }
    }

    /// Loads a key's public key from the engine.
    ///
    /// # Errors
    ///
    /// [`Error::Engine`], for instance if the user has no such key; [`Error::InvalidPublicKey`].
    pub fn load(client: &'a RefCell<Client>, key: KeySelector) -> Result<Self, Error> {
        let reply = client.borrow_mut().call(&PublicKey { key })?;
        Self::new(reply, client)
    }

    /// The engine's information about the key.
    pub fn info(&self) -> &KeyInfo {
        &self.info
    }

    /// The public key.
    pub fn subject(&self) -> SubjectKey {
        self.subject.clone()
    }

    /// The scheme of its signatures on certificates and requests. For RSA it is PKCS#1 v1.5 with
    /// SHA-256, because all software can verify that.
    pub fn scheme(&self) -> SignatureScheme {
        self.scheme
    }

    /// Whether the key is for TLS clients (usage `tls-client`).
    pub fn is_tls_client(&self) -> bool {
        self.info.attributes.has(Attribute::TlsClient)
    }

    /// Checks that the engine signs certificates with this key.
    pub(crate) fn require_certificate_signing(&self) -> Result<(), Error> {
        if self.info.attributes.has_any(Attributes::TLS_BOUND) {
            return Err(Error::TlsBound { label: self.info.label.clone() });
        }
        Ok(())
    }

    /// Runs rcgen with this key. If the signer fails, returns its own error instead of rcgen's.
    pub(crate) fn encode<T>(
        &self,
        run: impl FnOnce(&Self) -> Result<T, rcgen::Error>,
    ) -> Result<T, Error> {
        self.failure.set(None);
        run(self).map_err(|error| match self.failure.take() {
            Some(failure) => Error::Engine(failure),
            None => Error::Encoding(error),
        })
    }
}

impl PublicKeyData for RemoteKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.subject.0.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.signature_algorithm
    }
}

impl SigningKey for RemoteKey<'_> {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.signer.sign(self.info.id, self.scheme(), message).map_err(|error| {
            self.failure.set(Some(error));
            rcgen::Error::RemoteKeyError
        })
    }
}

/// A public key that can be certified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubjectKey(pub(crate) RawPublicKey);

impl SubjectKey {
    /// Reads a DER SubjectPublicKeyInfo.
    ///
    /// # Errors
    ///
    /// [`Error::UnsupportedAlgorithm`] unless it is RSA, P-256, P-384, P-521, Ed25519 or ML-DSA.
    pub fn from_spki(spki: &[u8]) -> Result<Self, Error> {
        let key = match rcgen::SubjectPublicKeyInfo::from_der(spki) {
            Ok(key) => Some(RawPublicKey::new(key.der_bytes(), key.algorithm())),
            Err(_) => RawPublicKey::from_ml_dsa_spki(spki),
        };
        key.map(Self).ok_or(Error::UnsupportedAlgorithm { what: "the public key" })
    }

    /// The DER SubjectPublicKeyInfo.
    pub fn spki(&self) -> Vec<u8> {
        self.0.subject_public_key_info()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RawPublicKey {
    bytes: Vec<u8>,
    algorithm: &'static SignatureAlgorithm,
}

impl RawPublicKey {
    fn new(bytes: &[u8], algorithm: &'static SignatureAlgorithm) -> Self {
        Self { bytes: bytes.to_vec(), algorithm }
    }

    /// Reads an ML-DSA key, which rcgen can write but not parse. Each parameter set has one length
    /// and one encoding (RFC 9881, section 4).
    fn from_ml_dsa_spki(spki: &[u8]) -> Option<Self> {
        let sets = [
            (&rcgen::PKCS_ML_DSA_44, 1312),
            (&rcgen::PKCS_ML_DSA_65, 1952),
            (&rcgen::PKCS_ML_DSA_87, 2592),
        ];
        sets.into_iter().find_map(|(algorithm, length)| {
            let key = Self::new(&spki[spki.len().checked_sub(length)?..], algorithm);
            (key.subject_public_key_info() == spki).then_some(key)
        })
    }
}

impl PublicKeyData for RawPublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.bytes
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

/// Returns the rcgen algorithm and the scheme with which such keys sign certificates and requests;
/// `None` if common software doesn't support them.
fn signature_algorithm_for(
    algorithm: KeyAlgorithm,
) -> Option<(&'static SignatureAlgorithm, SignatureScheme)> {
    match algorithm {
        KeyAlgorithm::Rsa2048 | KeyAlgorithm::Rsa3072 | KeyAlgorithm::Rsa4096 => {
            Some((&rcgen::PKCS_RSA_SHA256, SignatureScheme::RsaPkcs1Sha256))
        }
        KeyAlgorithm::P256 => {
            Some((&rcgen::PKCS_ECDSA_P256_SHA256, SignatureScheme::EcdsaP256Sha256))
        }
        KeyAlgorithm::P384 => {
            Some((&rcgen::PKCS_ECDSA_P384_SHA384, SignatureScheme::EcdsaP384Sha384))
        }
        KeyAlgorithm::P521 => {
            Some((&rcgen::PKCS_ECDSA_P521_SHA512, SignatureScheme::EcdsaP521Sha512))
        }
        KeyAlgorithm::Ed25519 => Some((&rcgen::PKCS_ED25519, SignatureScheme::Ed25519)),
        KeyAlgorithm::MlDsa44 => Some((&rcgen::PKCS_ML_DSA_44, SignatureScheme::MlDsa44)),
        KeyAlgorithm::MlDsa65 => Some((&rcgen::PKCS_ML_DSA_65, SignatureScheme::MlDsa65)),
        KeyAlgorithm::MlDsa87 => Some((&rcgen::PKCS_ML_DSA_87, SignatureScheme::MlDsa87)),
        KeyAlgorithm::Secp256k1
        | KeyAlgorithm::Aes128
        | KeyAlgorithm::Aes192
        | KeyAlgorithm::Aes256
        | KeyAlgorithm::GenericSecret(_)
        | KeyAlgorithm::MlKem512
        | KeyAlgorithm::MlKem768
        | KeyAlgorithm::MlKem1024 => None,
    }
}
