//! Creates and verifies signatures and MACs.

use std::borrow::Cow;

use aws_lc_rs::constant_time;
use cryptoki_sys::{
    CK_ULONG, CKR_DATA_INVALID, CKR_DATA_LEN_RANGE, CKR_DEVICE_ERROR,
    CKR_KEY_FUNCTION_NOT_PERMITTED, CKR_KEY_TYPE_INCONSISTENT, CKR_MECHANISM_INVALID,
    CKR_SIGNATURE_INVALID, CKR_SIGNATURE_LEN_RANGE,
};
use keycore_wire::der::{NotDer, ecdsa_to_fixed};
use keycore_wire::{
    Attribute, Attributes, Hash, KeyAlgorithm, KeyId, SignData, SignMechanism, Signer, VerifyData,
};

use super::data::Data;
use super::engine::Engine;
use super::public_key::{PublicKey, curve_hash, digest_info, fit_digest_to_curve};
use super::tls::{self, TlsSigner};
use crate::fault::{Fault, Result};
use crate::mechanism::table::{self, Capability, Input, invalid_parameter};
use crate::mechanism::{Mechanism, Parameter};
use crate::objects::Object;

/// Maximum digest length, in bytes.
const MAX_DIGEST_LEN: usize = 64;

/// A signature mechanism with its parameter, for keys of one algorithm.
#[derive(Clone, Copy)]
struct Scheme {
    key: KeyAlgorithm,
    mechanism: SignMechanism,
    input: Input,
    /// Length of a signature, in bytes.
    length: usize,
    /// Whether the RSASSA-PSS salt is as long as the hash. The engine signs with no other length.
    has_default_salt_len: bool,
}

/// A signature or MAC in progress.
#[derive(Clone)]
pub(crate) struct Signing {
    signer: SigningKey,
    scheme: Scheme,
    data: Data,
}

#[derive(Clone, Copy)]
enum SigningKey {
    General(KeyId),
    TlsBound(TlsSigner),
}

impl Signing {
    /// Begins a signature.
    ///
    /// # Errors
    ///
    /// `CKR_MECHANISM_INVALID`, `CKR_MECHANISM_PARAM_INVALID`, `CKR_KEY_TYPE_INCONSISTENT`,
    /// `CKR_KEY_FUNCTION_NOT_PERMITTED`.
    pub(crate) fn new(mechanism: &Mechanism, key: &Object) -> Result<Self> {
        let (Object::PrivateKey(key) | Object::SecretKey(key)) = key else {
            return Err(Fault::new(CKR_KEY_TYPE_INCONSISTENT, "only private and secret keys sign"));
        };
        let info = &key.info;
        let scheme = Scheme::new(mechanism, info.algorithm)?;
        if !scheme.has_default_salt_len {
            return Err(invalid_parameter("the salt length must equal the hash length"));
        }
        if info.attributes.has(Attribute::Sign) {
            let signer = SigningKey::General(info.id);
            return Ok(Self { signer, scheme, data: scheme.data() });
        }
        if !info.attributes.has_any(Attributes::TLS_BOUND) {
            return Err(not_permitted(format!("the key {} lacks the attribute sign", info.label)));
        }
        match scheme.input {
            Input::Message | Input::Raw
                if scheme.mechanism != SignMechanism::RsaPkcs1DigestInfo =>
            {
                let signer = SigningKey::TlsBound(TlsSigner::new(info, scheme.mechanism)?);
                Ok(Self { signer, scheme, data: Data::buffered() })
            }
            _ => Err(tls::message_required(info)),
        }
    }

    /// Length of the signature, in bytes.
    pub(crate) fn length(&self) -> usize {
        self.scheme.length
    }

    /// Adds a part of the data.
    pub(crate) fn add(&mut self, part: &[u8]) -> Result<()> {
        self.data.add(part)
    }

    /// Signs the `single_part` input, or else the added parts.
    pub(crate) fn sign(self, engine: &impl Engine, single_part: Option<&[u8]>) -> Result<Vec<u8>> {
        let data = self.data.complete(single_part)?;
        match self.signer {
            SigningKey::General(key) => self.scheme.sign(engine, key, &data),
            SigningKey::TlsBound(signer) => {
                let signature = signer.sign(engine, &data)?;
                match self.scheme.mechanism {
                    SignMechanism::Ecdsa(..) => der_to_fixed(&signature, self.scheme.length / 2),
                    _ => Ok(signature),
                }
            }
        }
    }
}

/// A verification in progress.
#[derive(Clone)]
pub(crate) struct Verifying {
    verifier: Verifier,
    scheme: Scheme,
    data: Data,
}

#[derive(Clone)]
enum Verifier {
    Public(PublicKey),
    /// A secret key, which only the engine has.
    Secret(KeyId),
}

impl Verifying {
    /// Begins a verification.
    ///
    /// # Errors
    ///
    /// As for [`Signing::new`].
    pub(crate) fn new(mechanism: &Mechanism, key: &Object) -> Result<Self> {
        let (verifier, scheme) = match key {
            Object::SecretKey(key) if key.info.attributes.has(Attribute::Verify) => {
                (Verifier::Secret(key.info.id), Scheme::new(mechanism, key.info.algorithm)?)
            }
            Object::SecretKey(key) => {
                let reason = format!("the key {} lacks the attribute verify", key.info.label);
                return Err(not_permitted(reason));
            }
            other => {
                let key = PublicKey::from_object(other)?;
                key.check_can_verify()?;
                let scheme = Scheme::new(mechanism, key.algorithm())?;
                let length = key.modulus_len()?.unwrap_or(scheme.length);
                (Verifier::Public(key), Scheme { length, ..scheme })
            }
        };
        Ok(Self { verifier, scheme, data: scheme.data() })
    }

    /// Adds a part of the data.
    pub(crate) fn add(&mut self, part: &[u8]) -> Result<()> {
        self.data.add(part)
    }

    /// Verifies the signature of the `single_part` input, or else of the added parts.
    ///
    /// # Errors
    ///
    /// `CKR_SIGNATURE_INVALID`, `CKR_SIGNATURE_LEN_RANGE`.
    pub(crate) fn verify(
        self,
        engine: &impl Engine,
        single_part: Option<&[u8]>,
        signature: &[u8],
    ) -> Result<()> {
        let Self { verifier, scheme, data } = self;
        let data = data.complete(single_part)?;
        if signature.len() != scheme.length {
            let reason = format!("a signature by this key has {} bytes", scheme.length);
            return Err(Fault::new(CKR_SIGNATURE_LEN_RANGE, reason));
        }
        let signer = match &verifier {
            Verifier::Public(key) if scheme.has_default_salt_len => {
                let (mechanism, prehashed, data) = scheme.prepare(&data)?;
                return key.verify(mechanism, prehashed, &data, signature);
            }
            Verifier::Secret(key) if scheme.input == Input::Truncated => {
                // The engine verifies only full-length MACs.
                let expected = scheme.sign(engine, *key, &data)?;
                return constant_time::verify_slices_are_equal(&expected, signature)
                    .map_err(|_| wrong_signature());
            }
            // aws-lc-rs verifies only the default salt length, but the engine verifies any.
            Verifier::Public(key) => Signer::PublicKey(key.spki()),
            Verifier::Secret(key) => Signer::Key(*key),
        };
        let (mechanism, prehashed, data) = scheme.prepare(&data)?;
        engine.call(&VerifyData { signer, mechanism, prehashed, data: &data, signature })?;
        Ok(())
    }
}

impl Scheme {
    fn new(mechanism: &Mechanism, key: KeyAlgorithm) -> Result<Self> {
        let capability =
            table::capabilities(mechanism.kind)?.iter().find_map(|capability| match capability {
                Capability::Sign(base, input) => Some((*base, *input)),
                _ => None,
            });
        let (base, input) = capability.ok_or_else(|| {
            let reason = format!("the mechanism {:#x} does not sign", mechanism.kind);
            Fault::new(CKR_MECHANISM_INVALID, reason)
        })?;
        let length = signature_len(base, key);
        let mut scheme = Self { key, mechanism: base, input, length, has_default_salt_len: true };
        match (base, input, &mechanism.parameter) {
            (
                SignMechanism::RsaPss(mechanism_hash),
                _,
                Parameter::Pss { hash, mask: mgf, salt },
            ) => {
                let hash = table::hash_with_mgf(*hash, *mgf)?;
                if input == Input::Message && hash != mechanism_hash {
                    return Err(invalid_parameter(
                        "the parameter's hash does not match the mechanism",
                    ));
                }
                scheme.mechanism = SignMechanism::RsaPss(hash);
                scheme.has_default_salt_len = usize::try_from(*salt) == Ok(hash.digest_len());
            }
            (SignMechanism::RsaPss(_), ..) => {
                return Err(invalid_parameter("RSASSA-PSS requires CK_RSA_PKCS_PSS_PARAMS"));
            }
            (_, Input::Truncated, Parameter::Number(length)) => {
                scheme.length = truncated_len(*length, scheme.length)?;
            }
            (_, Input::Truncated, _) => {
                return Err(invalid_parameter("the MAC length is missing"));
            }
            (_, _, Parameter::None) => {}
            (
                SignMechanism::Ed25519 | SignMechanism::MlDsa,
                _,
                Parameter::Context { hashed: false, context },
            ) if context.is_empty() => {}
            (SignMechanism::Ed25519 | SignMechanism::MlDsa, _, Parameter::Context { .. }) => {
                return Err(invalid_parameter(
                    "the engine signs only messages, and does not support a context",
                ));
            }
            _ => return Err(invalid_parameter("this mechanism has no parameter")),
        }
        if scheme.mechanism.supports_key(key) {
            Ok(scheme)
        } else if base.supports_key(key) {
            Err(invalid_parameter("RSA signs with SHA-256, SHA-384 and SHA-512"))
        } else {
            let reason = format!("a key of type {key} does not support {base}");
            Err(Fault::new(CKR_KEY_TYPE_INCONSISTENT, reason))
        }
    }

    fn data(self) -> Data {
        match (self.input, self.mechanism) {
            (
                Input::Message,
                SignMechanism::RsaPkcs1(hash)
                | SignMechanism::RsaPss(hash)
                | SignMechanism::Ecdsa(hash, _),
            ) => Data::hashed(hash),
            _ => Data::buffered(),
        }
    }

    /// Signs with a key that is not TLS-bound.
    fn sign(self, engine: &impl Engine, key: KeyId, data: &[u8]) -> Result<Vec<u8>> {
        if self.mechanism == SignMechanism::RsaPkcs1DigestInfo
            && !SignMechanism::RsaPkcs1(digest_info(data)?.0).supports_key(self.key)
        {
            let reason = "RSA signs digests of SHA-256, SHA-384 and SHA-512 only";
            return Err(Fault::new(CKR_DATA_INVALID, reason));
        }
        let (mechanism, prehashed, data) = self.prepare(data)?;
        let mut output = engine.call(&SignData { key, mechanism, prehashed, data: &data })?.bytes;
        output.truncate(self.length);
        Ok(output)
    }

    /// Returns the fields of the engine request: the mechanism, whether the data is a digest, and
    /// the data.
    fn prepare(self, data: &[u8]) -> Result<(SignMechanism, bool, Cow<'_, [u8]>)> {
        match (self.input, self.mechanism) {
            (Input::Digest, SignMechanism::Ecdsa(_, encoding)) => {
                let (hash, digest) = raw_ecdsa(self.key, data)?;
                Ok((SignMechanism::Ecdsa(hash, encoding), true, digest))
            }
            (Input::Digest, SignMechanism::RsaPss(hash)) if data.len() != hash.digest_len() => {
                Err(wrong_length(format!("a digest of {hash} has {} bytes", hash.digest_len())))
            }
            (Input::Digest | Input::Message, mechanism) => {
                Ok((mechanism, true, Cow::Borrowed(data)))
            }
            (Input::Raw | Input::Truncated, mechanism) => {
                Ok((mechanism, false, Cow::Borrowed(data)))
            }
        }
    }
}

/// Finds a hash whose digest length is that of `data`. `CKM_ECDSA` also accepts other lengths,
/// which are adjusted to the curve's hash.
fn raw_ecdsa(key: KeyAlgorithm, data: &[u8]) -> Result<(Hash, Cow<'_, [u8]>)> {
    if data.is_empty() || data.len() > MAX_DIGEST_LEN {
        return Err(wrong_length(
            "CKM_ECDSA signs a digest of 1 to 64 bytes; for a message, use CKM_ECDSA_SHA256",
        ));
    }
    if let Some(hash) = Hash::ALL.into_iter().find(|hash| hash.digest_len() == data.len()) {
        return Ok((hash, Cow::Borrowed(data)));
    }
    Ok((curve_hash(key), Cow::Owned(fit_digest_to_curve(key, data))))
}

/// Returns the length of a signature in its PKCS#11 encoding, in bytes.
pub(super) fn signature_len(mechanism: SignMechanism, key: KeyAlgorithm) -> usize {
    match (mechanism, key) {
        (SignMechanism::Hmac(hash), _) => hash.digest_len(),
        (SignMechanism::AesCmac, _) => 16,
        (_, KeyAlgorithm::Rsa2048) => 256,
        (_, KeyAlgorithm::Rsa3072) => 384,
        (_, KeyAlgorithm::Rsa4096) => 512,
        (_, KeyAlgorithm::P256 | KeyAlgorithm::Secp256k1 | KeyAlgorithm::Ed25519) => 64,
        (_, KeyAlgorithm::P384) => 96,
        (_, KeyAlgorithm::P521) => 132,
        (_, KeyAlgorithm::MlDsa44) => 2420,
        (_, KeyAlgorithm::MlDsa65) => 3309,
        (_, KeyAlgorithm::MlDsa87) => 4627,
        // These keys only compute MACs, which are handled above.
        (
            _,
            KeyAlgorithm::Aes128
            | KeyAlgorithm::Aes192
            | KeyAlgorithm::Aes256
            | KeyAlgorithm::GenericSecret(_),
        ) => 0,
    }
}

/// Validates the requested length of a truncated MAC.
fn truncated_len(requested_len: CK_ULONG, full_len: usize) -> Result<usize> {
    usize::try_from(requested_len)
        .ok()
        .filter(|requested_len| (1..=full_len).contains(requested_len))
        .ok_or_else(|| invalid_parameter("the requested MAC length is out of range"))
}

/// Converts an ECDSA signature from DER to r and s of `length` bytes each.
fn der_to_fixed(der: &[u8], length: usize) -> Result<Vec<u8>> {
    ecdsa_to_fixed(der, length).map_err(|NotDer| {
        Fault::new(CKR_DEVICE_ERROR, "the engine's signature is not a DER-encoded ECDSA signature")
    })
}

fn wrong_length(reason: impl Into<Cow<'static, str>>) -> Fault {
    Fault::new(CKR_DATA_LEN_RANGE, reason)
}

fn not_permitted(reason: String) -> Fault {
    Fault::new(CKR_KEY_FUNCTION_NOT_PERMITTED, reason)
}

pub(super) fn wrong_signature() -> Fault {
    Fault::new(CKR_SIGNATURE_INVALID, "the signature does not match the data and key")
}
