//! Creates and verifies signatures and MACs.

use std::borrow::Cow;

use aws_lc_rs::{constant_time, digest};
use cryptoki_sys::{
    CK_RV, CK_ULONG, CKR_DATA_INVALID, CKR_DATA_LEN_RANGE, CKR_DEVICE_ERROR,
    CKR_KEY_FUNCTION_NOT_PERMITTED, CKR_KEY_TYPE_INCONSISTENT, CKR_MECHANISM_INVALID,
    CKR_SIGNATURE_INVALID, CKR_SIGNATURE_LEN_RANGE,
};
use keycore_wire::der::{NotDer, ecdsa_to_fixed};
use keycore_wire::{
    Attribute, Attributes, AuditContext, Hash, KeyAlgorithm, KeyId, KeyInfo, MAX_CRYPTO_INPUT,
    MAX_UPLOADED_MESSAGE, ML_DSA_MU_LEN, SignAlgorithm, SignData, SignExtended, SignUploaded,
    Signer, UsageOption, VerifyData, VerifyExtended, VerifyUploaded,
};

use super::data::Data;
use super::engine::Engine;
use super::public_key::{PublicKey, curve_hash, digest_info, fit_digest_to_curve};
use super::tls::{self, TlsSigner};
use crate::config::key_policy::{KeyOption, PREFER_ADVICE};
use crate::fault::{Fault, Result};
use crate::mechanism::parameters::mgf1_hash;
use crate::mechanism::table::{self, Capability, Input, invalid_parameter};
use crate::mechanism::{Mechanism, Parameter};
use crate::objects::Object;

/// Maximum digest length, in bytes.
const MAX_DIGEST_LEN: usize = 64;

/// A signature mechanism with its parameter, for keys of one algorithm.
#[derive(Clone)]
struct Scheme {
    key: KeyAlgorithm,
    algorithm: SignAlgorithm,
    input: Input,
    /// Length of a signature, in bytes.
    length: usize,
    /// The context of Ed25519 or ML-DSA.
    context: Vec<u8>,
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
    General {
        id: KeyId,
        allows_sha1: bool,
    },
    /// A key that signs only messages that the engine can check.
    Bound(TlsSigner),
}

impl Signing {
    /// Begins a signature.
    ///
    /// # Errors
    ///
    /// `CKR_MECHANISM_INVALID`, `CKR_MECHANISM_PARAM_INVALID`, `CKR_KEY_TYPE_INCONSISTENT`,
    /// `CKR_KEY_FUNCTION_NOT_PERMITTED`.
    pub(crate) fn new(mechanism: &Mechanism, object: &Object) -> Result<Self> {
        let (Object::PrivateKey(key) | Object::SecretKey(key)) = object else {
            return Err(Fault::new(CKR_KEY_TYPE_INCONSISTENT, "only private and secret keys sign"));
        };
        let info = &key.info;
        let scheme = Scheme::new(mechanism, info.algorithm, None)?;
        let signing = if info.attributes.has(Attribute::Sign) {
            let allows_sha1 = key.usage.contains(&UsageOption::Sha1Sign);
            check_sha1(scheme.algorithm, allows_sha1, CKR_KEY_FUNCTION_NOT_PERMITTED)?;
            Self {
                signer: SigningKey::General { id: info.id, allows_sha1 },
                data: scheme.data(),
                scheme,
            }
        } else {
            let signer = SigningKey::Bound(bound_signer(info, &scheme)?);
            Self { signer, scheme, data: Data::buffered(MAX_CRYPTO_INPUT) }
        };
        object.check_mechanism(mechanism.kind)?;
        Ok(signing)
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
            SigningKey::General { id, allows_sha1 } => {
                let (algorithm, data) = self.scheme.prepare(&data)?;
                check_sha1(algorithm, allows_sha1, CKR_DATA_INVALID)?;
                let mut signature = sign(engine, id, algorithm, &data)?;
                signature.truncate(self.scheme.length);
                Ok(signature)
            }
            SigningKey::Bound(signer) => {
                let signature = signer.sign(engine, &data)?;
                match self.scheme.algorithm {
                    SignAlgorithm::Ecdsa(..) => der_to_fixed(&signature, self.scheme.length / 2),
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
    pub(crate) fn new(mechanism: &Mechanism, object: &Object) -> Result<Self> {
        let (verifier, scheme) = match object {
            Object::SecretKey(key) if key.info.attributes.has(Attribute::Verify) => {
                (Verifier::Secret(key.info.id), Scheme::new(mechanism, key.info.algorithm, None)?)
            }
            Object::SecretKey(key) => {
                let reason = format!("the key {} lacks the attribute verify", key.info.label);
                return Err(not_permitted(reason));
            }
            other => {
                let key = PublicKey::from_object(other)?;
                key.check_can_verify()?;
                let scheme = Scheme::new(mechanism, key.algorithm(), key.modulus_len()?)?;
                (Verifier::Public(key), scheme)
            }
        };
        object.check_mechanism(mechanism.kind)?;
        Ok(Self { verifier, data: scheme.data(), scheme })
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
        let (algorithm, data) = scheme.prepare(&data)?;
        match verifier {
            Verifier::Public(key) => key.verify(algorithm, &data, signature),
            // The engine verifies only full-length MACs.
            Verifier::Secret(key) if scheme.input == Input::Truncated => {
                let mut expected = sign(engine, key, algorithm, &data)?;
                expected.truncate(scheme.length);
                constant_time::verify_slices_are_equal(&expected, signature)
                    .map_err(|_| wrong_signature())
            }
            Verifier::Secret(key) => verify_mac(engine, key, algorithm, &data, signature),
        }
    }
}

impl Scheme {
    /// `modulus_len` overrides the size in `key`, for an RSA public key of any size.
    fn new(mechanism: &Mechanism, key: KeyAlgorithm, modulus_len: Option<usize>) -> Result<Self> {
        let capability =
            table::capabilities(mechanism.kind)?.iter().find_map(|capability| match capability {
                Capability::Sign(algorithm, input) => Some((*algorithm, *input)),
                _ => None,
            });
        let name = || table::name(mechanism.kind);
        let (algorithm, input) = capability.ok_or_else(|| {
            Fault::new(CKR_MECHANISM_INVALID, format!("{} does not sign", name()))
        })?;
        if !algorithm.supports_key(key) {
            let reason = format!("a key of type {key} does not support {}", name());
            return Err(Fault::new(CKR_KEY_TYPE_INCONSISTENT, reason));
        }
        let length = modulus_len.unwrap_or_else(|| signature_len(algorithm, key));
        let mut scheme = Self { key, algorithm, input, length, context: Vec::new() };
        match (algorithm, input, &mechanism.parameter) {
            (
                SignAlgorithm::RsaPss { hash: mechanism_hash, .. },
                _,
                Parameter::Pss { hash, mask: mgf, salt },
            ) => {
                let hash = table::hash(*hash)?;
                let mgf1 = mgf1_hash(*mgf)?;
                if input == Input::Message && hash != mechanism_hash {
                    return Err(invalid_parameter(
                        "the parameter's hash does not match the mechanism",
                    ));
                }
                let max = length.saturating_sub(hash.digest_len() + 2);
                let salt_len = u16::try_from(*salt).ok().filter(|salt| usize::from(*salt) <= max);
                let salt_len = salt_len.ok_or_else(|| {
                    invalid_parameter(format!(
                        "with this key and hash, a salt has at most {max} bytes"
                    ))
                })?;
                scheme.algorithm = match mgf1 == hash {
                    true => SignAlgorithm::RsaPss { hash, salt_len },
                    false => SignAlgorithm::RsaPssMgf1 { hash, salt_len, mgf1 },
                };
            }
            (SignAlgorithm::RsaPss { .. }, ..) => {
                return Err(invalid_parameter("RSASSA-PSS requires CK_RSA_PKCS_PSS_PARAMS"));
            }
            (_, Input::Truncated, Parameter::Number(length)) => {
                scheme.length = truncated_len(*length, scheme.length)?;
            }
            (_, Input::Truncated, _) => return Err(invalid_parameter("the MAC length is missing")),
            (_, _, Parameter::None) => {}
            (
                SignAlgorithm::Ed25519 | SignAlgorithm::MlDsa,
                _,
                Parameter::Context { hashed: false, context },
            ) if context.is_empty() => {}
            (
                SignAlgorithm::Ed25519 | SignAlgorithm::MlDsa,
                _,
                Parameter::Context { hashed, context },
            ) => {
                let length = u8::try_from(context.len())
                    .map_err(|_| invalid_parameter("a context has at most 255 bytes"))?;
                scheme.algorithm = match (algorithm, hashed) {
                    (SignAlgorithm::Ed25519, false) => SignAlgorithm::Ed25519Ctx(length),
                    (SignAlgorithm::Ed25519, true) => SignAlgorithm::Ed25519Ph(length),
                    (_, false) => SignAlgorithm::MlDsaCtx(length),
                    (_, true) => return Err(invalid_parameter("CKM_ML_DSA signs no digests")),
                };
                scheme.context.clone_from(context);
            }
            (SignAlgorithm::MlDsaMu, _, Parameter::Context { context, .. })
                if context.is_empty() => {}
            (SignAlgorithm::MlDsaMu, ..) => {
                return Err(invalid_parameter(
                    "CKM_ML_DSA_EXTERNAL_MU accepts CK_SIGN_ADDITIONAL_CONTEXT, except with \
                     CKH_DETERMINISTIC_REQUIRED or a context, which belongs into mu",
                ));
            }
            (SignAlgorithm::Ed25519, ..) => return Err(mechanism.wrong_structure()),
            (SignAlgorithm::MlDsa, ..) => {
                return Err(invalid_parameter(
                    "CKM_ML_DSA accepts CK_SIGN_ADDITIONAL_CONTEXT, except with \
                     CKH_DETERMINISTIC_REQUIRED: its signatures are randomized",
                ));
            }
            _ => return Err(invalid_parameter("this mechanism has no parameter")),
        }
        Ok(scheme)
    }

    fn data(&self) -> Data {
        match (self.input, self.algorithm.prehash()) {
            (Input::Message, Some(hash)) => Data::hashed(hash),
            (Input::Digest, _) | (_, Some(_)) => Data::buffered(MAX_CRYPTO_INPUT),
            (_, None) => Data::buffered(MAX_UPLOADED_MESSAGE - self.context.len()),
        }
    }

    /// Returns the algorithm and its input: the digest for RSA and ECDSA, and else the message.
    fn prepare<'a>(&self, data: &'a [u8]) -> Result<(SignAlgorithm, Cow<'a, [u8]>)> {
        match (self.input, self.algorithm) {
            (Input::Digest, SignAlgorithm::Ecdsa(_, encoding)) => {
                let (hash, digest) = raw_ecdsa(self.key, data)?;
                Ok((SignAlgorithm::Ecdsa(hash.into(), encoding), digest))
            }
            (
                Input::Digest,
                SignAlgorithm::RsaPss { hash, .. } | SignAlgorithm::RsaPssMgf1 { hash, .. },
            ) if data.len() != hash.digest_len() => {
                Err(wrong_length(format!("a digest of {hash} has {} bytes", hash.digest_len())))
            }
            (_, SignAlgorithm::MlDsaMu) if data.len() != ML_DSA_MU_LEN => {
                Err(wrong_length(format!("an external mu has {ML_DSA_MU_LEN} bytes")))
            }
            (Input::DigestInfo, _) => {
                let (hash, digest) = digest_info(data)?;
                Ok((SignAlgorithm::RsaPkcs1(hash), Cow::Borrowed(digest)))
            }
            (_, algorithm) if self.context.is_empty() => Ok((algorithm, Cow::Borrowed(data))),
            (_, algorithm) => Ok((algorithm, Cow::Owned([&self.context[..], data].concat()))),
        }
    }
}

/// Returns the signer for a key without the attribute `sign`. A TLS key signs handshakes, and any
/// usable key pair signs its own certification request.
fn bound_signer(info: &KeyInfo, scheme: &Scheme) -> Result<TlsSigner> {
    const SIGNS_CSR: Attributes =
        Attributes::of(&[Attribute::Decrypt, Attribute::Unwrap, Attribute::Derive]);
    let has_message = matches!(scheme.input, Input::Message | Input::Raw);
    if info.attributes.has_any(Attributes::TLS_BOUND) {
        return if has_message {
            TlsSigner::new(info, scheme.algorithm)
        } else {
            Err(tls::message_required(info, scheme.algorithm))
        };
    }
    let signs_csr = info.attributes.has_any(SIGNS_CSR);
    let signer = TlsSigner::new(info, scheme.algorithm).ok();
    signer.filter(|_| has_message && signs_csr).ok_or_else(|| {
        let advice = if signs_csr && info.spki_sha256.is_some() {
            ". For its certificate request, use `hsm cert csr` or OpenSSL's provider"
        } else {
            ""
        };
        let label = &info.label;
        not_permitted(format!("the key {label} lacks the attribute sign{advice}. {PREFER_ADVICE}"))
    })
}

/// Signs with `SignData` if that can express the algorithm. The audit log names the request.
fn sign(
    engine: &impl Engine,
    key: KeyId,
    algorithm: SignAlgorithm,
    data: &[u8],
) -> Result<Vec<u8>> {
    let prehashed = algorithm.prehash().is_some() || algorithm == SignAlgorithm::MlDsaMu;
    let signature = match algorithm.basic() {
        _ if data.len() > MAX_CRYPTO_INPUT => {
            engine.call_with_message(data, &SignUploaded { key, algorithm, sha256: sha256(data) })
        }
        Some(mechanism) => engine.call(&SignData { key, mechanism, prehashed, data }),
        None => engine.call(&SignExtended {
            context: AuditContext::default(),
            key,
            algorithm,
            prehashed,
            data,
        }),
    };
    Ok(signature?.bytes)
}

fn verify_mac(
    engine: &impl Engine,
    key: KeyId,
    algorithm: SignAlgorithm,
    data: &[u8],
    signature: &[u8],
) -> Result<()> {
    let signer = Signer::Key(key);
    let prehashed = false;
    let context = AuditContext::default();
    let verified = match algorithm.basic() {
        _ if data.len() > MAX_CRYPTO_INPUT => engine.call_with_message(
            data,
            &VerifyUploaded { key, algorithm, sha256: sha256(data), signature },
        ),
        Some(mechanism) => {
            engine.call(&VerifyData { signer, mechanism, prehashed, data, signature })
        }
        None => {
            engine.call(&VerifyExtended { context, signer, algorithm, prehashed, data, signature })
        }
    };
    verified.map(drop)
}

fn sha256(data: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest::digest(&digest::SHA256, data).as_ref());
    hash
}

/// Refuses RSA with SHA-1 with `code`, unless the key allows it.
fn check_sha1(algorithm: SignAlgorithm, allows_sha1: bool, code: CK_RV) -> Result<()> {
    if allows_sha1 || !algorithm.is_rsa_with_sha1() {
        return Ok(());
    }
    let reason = format!(
        "RSA signs with SHA-1 only if the key has the attribute sha1-sign; prefer SHA-256. For new \
         keys, list CKM_SHA1_RSA_PKCS in CKA_ALLOWED_MECHANISMS, {}",
        KeyOption::Sha1Sign.advice()
    );
    Err(Fault::new(code, reason))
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
pub(super) fn signature_len(mechanism: SignAlgorithm, key: KeyAlgorithm) -> usize {
    match (mechanism, key) {
        (SignAlgorithm::Hmac(hash), _) => hash.digest_len(),
        (SignAlgorithm::AesCmac, _) => 16,
        (_, KeyAlgorithm::Rsa2048) => 256,
        (_, KeyAlgorithm::Rsa3072) => 384,
        (_, KeyAlgorithm::Rsa4096) => 512,
        (_, KeyAlgorithm::P256 | KeyAlgorithm::Secp256k1 | KeyAlgorithm::Ed25519) => 64,
        (_, KeyAlgorithm::P384) => 96,
        (_, KeyAlgorithm::P521) => 132,
        (_, KeyAlgorithm::MlDsa44) => 2420,
        (_, KeyAlgorithm::MlDsa65) => 3309,
        (_, KeyAlgorithm::MlDsa87) => 4627,
        // MACs are handled above, and ML-KEM keys don't sign.
        (
            _,
            KeyAlgorithm::Aes128
            | KeyAlgorithm::Aes192
            | KeyAlgorithm::Aes256
            | KeyAlgorithm::GenericSecret(_)
            | KeyAlgorithm::MlKem512
            | KeyAlgorithm::MlKem768
            | KeyAlgorithm::MlKem1024,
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
