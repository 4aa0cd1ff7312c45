//! Signatures and authentication codes: how they are made and verified.

use std::borrow::Cow;

use aws_lc_rs::constant_time;
use cryptoki_sys::{
    CK_ULONG, CKR_DATA_INVALID, CKR_DATA_LEN_RANGE, CKR_DEVICE_ERROR,
    CKR_KEY_FUNCTION_NOT_PERMITTED, CKR_KEY_TYPE_INCONSISTENT, CKR_MECHANISM_INVALID,
    CKR_SIGNATURE_INVALID, CKR_SIGNATURE_LEN_RANGE,
};
use keycore_wire::der::{NotDer, ecdsa_numbers};
use keycore_wire::{
    Attribute, Attributes, Hash, KeyAlgorithm, KeyId, SignData, SignMechanism, Signer, VerifyData,
};

use super::data::Data;
use super::engine::Engine;
use super::public_key::{PublicKey, curve_number, digest_info, own_hash};
use super::tls::{self, TlsSigner};
use crate::fault::{Fault, Result};
use crate::mechanism::table::{self, Input, Use, invalid_parameter};
use crate::mechanism::{Mechanism, Parameter};
use crate::objects::Object;

/// Longest digest, in bytes.
const LONGEST_DIGEST: usize = 64;

/// A signature mechanism with its parameter, for keys of one algorithm.
#[derive(Clone, Copy)]
struct Scheme {
    key: KeyAlgorithm,
    mechanism: SignMechanism,
    input: Input,
    /// Length of a signature, in bytes.
    length: usize,
    /// Whether the salt of RSASSA-PSS is as long as the hash. The engine makes no others.
    has_usual_salt: bool,
}

/// A signature or an authentication code that is being made.
#[derive(Clone)]
pub(crate) struct Signing {
    signer: SigningKey,
    scheme: Scheme,
    data: Data,
}

#[derive(Clone, Copy)]
enum SigningKey {
    Any(KeyId),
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
        let scheme = Scheme::of(mechanism, info.algorithm)?;
        if !scheme.has_usual_salt {
            return Err(invalid_parameter("the salt length must equal the hash length"));
        }
        if info.attributes.has(Attribute::Sign) {
            let signer = SigningKey::Any(info.id);
            return Ok(Self { signer, scheme, data: scheme.data() });
        }
        if !info.attributes.has_any(Attributes::TLS_BOUND) {
            return Err(not_permitted(format!("the key {} lacks the attribute sign", info.label)));
        }
        match scheme.input {
            Input::Message | Input::Whole
                if scheme.mechanism != SignMechanism::RsaPkcs1DigestInfo =>
            {
                let signer = SigningKey::TlsBound(TlsSigner::new(info, scheme.mechanism)?);
                Ok(Self { signer, scheme, data: Data::whole() })
            }
            _ => Err(tls::needs_the_message(info)),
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

    /// Signs `whole`, or the parts if there is none.
    pub(crate) fn sign(self, engine: &impl Engine, whole: Option<&[u8]>) -> Result<Vec<u8>> {
        let data = self.data.complete(whole)?;
        match self.signer {
            SigningKey::Any(key) => self.scheme.make(engine, key, &data),
            SigningKey::TlsBound(signer) => {
                let signature = signer.sign(engine, &data)?;
                match self.scheme.mechanism {
                    SignMechanism::Ecdsa(..) => fixed(&signature, self.scheme.length / 2),
                    _ => Ok(signature),
                }
            }
        }
    }
}

/// A signature or an authentication code that is being verified.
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
    /// Begins to verify.
    ///
    /// # Errors
    ///
    /// As [`Signing::new`].
    pub(crate) fn new(mechanism: &Mechanism, key: &Object) -> Result<Self> {
        let (verifier, scheme) = match key {
            Object::SecretKey(key) if key.info.attributes.has(Attribute::Verify) => {
                (Verifier::Secret(key.info.id), Scheme::of(mechanism, key.info.algorithm)?)
            }
            Object::SecretKey(key) => {
                let reason = format!("the key {} lacks the attribute verify", key.info.label);
                return Err(not_permitted(reason));
            }
            other => {
                let key = PublicKey::of(other)?;
                key.check_verifies()?;
                let scheme = Scheme::of(mechanism, key.algorithm())?;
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

    /// Verifies the signature of `whole`, or of the parts if there is none.
    ///
    /// # Errors
    ///
    /// `CKR_SIGNATURE_INVALID`, `CKR_SIGNATURE_LEN_RANGE`.
    pub(crate) fn verify(
        self,
        engine: &impl Engine,
        whole: Option<&[u8]>,
        signature: &[u8],
    ) -> Result<()> {
        let Self { verifier, scheme, data } = self;
        let data = data.complete(whole)?;
        if signature.len() != scheme.length {
            let reason = format!("a signature by this key has {} bytes", scheme.length);
            return Err(Fault::new(CKR_SIGNATURE_LEN_RANGE, reason));
        }
        let signer = match &verifier {
            Verifier::Public(key) if scheme.has_usual_salt => {
                let (mechanism, prehashed, data) = scheme.prepare(&data)?;
                return key.verify(mechanism, prehashed, &data, signature);
            }
            Verifier::Secret(key) if scheme.input == Input::Shortened => {
                // The engine verifies whole codes only.
                let code = scheme.make(engine, *key, &data)?;
                return constant_time::verify_slices_are_equal(&code, signature)
                    .map_err(|_| wrong_signature());
            }
            // aws-lc-rs verifies only the usual salt, the engine any.
            Verifier::Public(key) => Signer::PublicKey(key.spki()),
            Verifier::Secret(key) => Signer::Key(*key),
        };
        let (mechanism, prehashed, data) = scheme.prepare(&data)?;
        engine.ask(&VerifyData { signer, mechanism, prehashed, data: &data, signature })?;
        Ok(())
    }
}

impl Scheme {
    fn of(mechanism: &Mechanism, key: KeyAlgorithm) -> Result<Self> {
        let signs = table::uses(mechanism.kind)?.iter().find_map(|a_use| match a_use {
            Use::Sign(signs, input) => Some((*signs, *input)),
            _ => None,
        });
        let (signs, input) = signs.ok_or_else(|| {
            let reason = format!("the mechanism {:#x} does not sign", mechanism.kind);
            Fault::new(CKR_MECHANISM_INVALID, reason)
        })?;
        let length = signature_len(signs, key);
        let mut scheme = Self { key, mechanism: signs, input, length, has_usual_salt: true };
        match (signs, input, &mechanism.parameter) {
            (SignMechanism::RsaPss(own), _, Parameter::Pss { hash, mask, salt }) => {
                let hash = table::hash_with_mask(*hash, *mask)?;
                if input == Input::Message && hash != own {
                    return Err(invalid_parameter(
                        "the parameter's hash does not match the mechanism",
                    ));
                }
                scheme.mechanism = SignMechanism::RsaPss(hash);
                scheme.has_usual_salt = usize::try_from(*salt) == Ok(hash.digest_len());
            }
            (SignMechanism::RsaPss(_), ..) => {
                return Err(invalid_parameter("RSASSA-PSS has a CK_RSA_PKCS_PSS_PARAMS"));
            }
            (_, Input::Shortened, Parameter::Number(length)) => {
                scheme.length = shortened(*length, scheme.length)?;
            }
            (_, Input::Shortened, _) => {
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
        if scheme.mechanism.is_of(key) {
            Ok(scheme)
        } else if signs.is_of(key) {
            Err(invalid_parameter("RSA signs with SHA-256, SHA-384 and SHA-512"))
        } else {
            let reason = format!("a key of type {key} does not support {signs}");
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
            _ => Data::whole(),
        }
    }

    /// Signs by a key that signs anything.
    fn make(self, engine: &impl Engine, key: KeyId, data: &[u8]) -> Result<Vec<u8>> {
        if self.mechanism == SignMechanism::RsaPkcs1DigestInfo
            && !SignMechanism::RsaPkcs1(digest_info(data)?.0).is_of(self.key)
        {
            let reason = "RSA signs digests of SHA-256, SHA-384 and SHA-512 only";
            return Err(Fault::new(CKR_DATA_INVALID, reason));
        }
        let (mechanism, prehashed, data) = self.prepare(data)?;
        let mut made = engine.ask(&SignData { key, mechanism, prehashed, data: &data })?.bytes;
        made.truncate(self.length);
        Ok(made)
    }

    /// Returns what the engine is asked to sign: the mechanism, whether the data is a digest, and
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
            (Input::Whole | Input::Shortened, mechanism) => {
                Ok((mechanism, false, Cow::Borrowed(data)))
            }
        }
    }
}

/// Finds a hash whose digests have the length of `data`. CKM_ECDSA also takes other lengths: these
/// are brought to that of the curve's own hash.
fn raw_ecdsa(key: KeyAlgorithm, data: &[u8]) -> Result<(Hash, Cow<'_, [u8]>)> {
    if data.is_empty() || data.len() > LONGEST_DIGEST {
        return Err(wrong_length(
            "CKM_ECDSA signs a digest of 1 to 64 bytes; for a message, use CKM_ECDSA_SHA256",
        ));
    }
    if let Some(hash) = Hash::ALL.into_iter().find(|hash| hash.digest_len() == data.len()) {
        return Ok((hash, Cow::Borrowed(data)));
    }
    Ok((own_hash(key), Cow::Owned(curve_number(key, data))))
}

/// Length of a signature in the encoding of PKCS#11, in bytes.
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
        // No other mechanism signs with these.
        (
            _,
            KeyAlgorithm::Aes128
            | KeyAlgorithm::Aes192
            | KeyAlgorithm::Aes256
            | KeyAlgorithm::GenericSecret(_),
        ) => 0,
    }
}

/// Checks the length that a caller wants of an authentication code.
fn shortened(wanted: CK_ULONG, whole: usize) -> Result<usize> {
    usize::try_from(wanted)
        .ok()
        .filter(|wanted| (1..=whole).contains(wanted))
        .ok_or_else(|| invalid_parameter("the requested MAC length is out of range"))
}

/// Converts an ECDSA signature from DER to r and s of `length` bytes each.
fn fixed(der: &[u8], length: usize) -> Result<Vec<u8>> {
    ecdsa_numbers(der, length).map_err(|NotDer| {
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
