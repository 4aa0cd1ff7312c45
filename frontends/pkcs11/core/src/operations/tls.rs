//! Signatures with TLS-bound keys, which sign only TLS handshakes and their own CSR, and with keys
//! that decrypt or derive, which sign only their own CSR.
//!
//! The engine needs the complete message in order to check it. OpenSSL's provider and Java pass the
//! message if the mechanism includes a hash. An engine can't check a precomputed digest.

use cryptoki_sys::CKR_KEY_FUNCTION_NOT_PERMITTED;
use keycore_wire::der::{INTEGER, Reader, SEQUENCE};
use keycore_wire::{
    Attributes, KeyId, KeyInfo, MAX_TLS_MESSAGE, Sign, SignAlgorithm, Signature, SignatureScheme,
    SpkiSha256, TlsSign,
};

use super::engine::Engine;
use crate::fault::{Fault, Result};
use crate::mechanism::table::tls_scheme;

/// A TLS-bound key, with the signature scheme that matches the mechanism.
#[derive(Clone, Copy)]
pub(crate) struct TlsSigner {
    key: KeyId,
    spki: SpkiSha256,
    scheme: SignatureScheme,
    signs_handshakes: bool,
}

impl TlsSigner {
    /// Selects the signature scheme.
    ///
    /// # Errors
    ///
    /// `CKR_KEY_FUNCTION_NOT_PERMITTED` if TLS has no scheme for this mechanism and key.
    pub(crate) fn new(key: &KeyInfo, mechanism: SignAlgorithm) -> Result<Self> {
        match (tls_scheme(mechanism, key.algorithm), key.spki_sha256) {
            (Some(scheme), Some(spki)) => Ok(Self {
                key: key.id,
                spki,
                scheme,
                signs_handshakes: key.attributes.has_any(Attributes::TLS_BOUND),
            }),
            _ => Err(not_permitted(format!(
                "the key {} signs only TLS handshakes, and TLS does not use {mechanism} with it",
                key.label
            ))),
        }
    }

    /// Signs a message. An ECDSA signature is in DER.
    pub(crate) fn sign(&self, engine: &impl Engine, message: &[u8]) -> Result<Vec<u8>> {
        let Signature { bytes } =
            if !self.signs_handshakes || is_csr_info(message) || message.len() > MAX_TLS_MESSAGE {
                engine.call(&Sign { key: self.key, scheme: self.scheme, message })?
            } else {
                engine.call(&TlsSign { key: self.spki, scheme: self.scheme, site: "", message })?
            };
        Ok(bytes)
    }
}

/// Returns the error for a mechanism whose input is a digest or an external mu.
pub(crate) fn message_required(key: &KeyInfo, algorithm: SignAlgorithm) -> Fault {
    let mechanism = match algorithm {
        SignAlgorithm::MlDsaMu => "CKM_ML_DSA instead of an external mu",
        _ => {
            "a mechanism that hashes, such as CKM_ECDSA_SHA256 or CKM_SHA256_RSA_PKCS_PSS \
             (OpenSSL's provider does, its engine and GnuTLS do not)"
        }
    };
    not_permitted(format!(
        "the key {} signs only TLS handshakes, and an engine must see the whole message: \
         configure the application to use {mechanism}, or use a key with the attribute sign",
        key.label
    ))
}

/// Whether `message` is a CertificationRequestInfo (RFC 2986, section 4.1): a SEQUENCE that starts
/// with version 0. Handshake messages start with spaces or with random bytes.
fn is_csr_info(message: &[u8]) -> bool {
    let read = || {
        let mut outer = Reader::new(message);
        let mut info = Reader::new(outer.take(SEQUENCE)?);
        outer.end()?;
        info.take(INTEGER)
    };
    read() == Ok(&[0][..])
}

fn not_permitted(reason: String) -> Fault {
    Fault::new(CKR_KEY_FUNCTION_NOT_PERMITTED, reason)
}
