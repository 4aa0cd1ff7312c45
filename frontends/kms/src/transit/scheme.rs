//! The algorithm that the parameters of sign, verify and hmac select.

use data_encoding::{BASE64, BASE64URL_NOPAD, Encoding};
use hsm_kms_records::{KeySpec, RequestKey};
use keycore_wire::{
    EcdsaEncoding, HashAlgorithm, KeyAlgorithm, KeyId, MAX_CRYPTO_INPUT, SignAlgorithm,
};

use super::hash;
use super::parameters::Versioned;
use crate::call::{Call, ConditionValues, SignInput};
use crate::error::Result;
use crate::fields::{Fields, must_be, unsupported};

static MARSHALINGS: [(&str, (EcdsaEncoding, &Encoding)); 2] =
    [("asn1", (EcdsaEncoding::Der, &BASE64)), ("jws", (EcdsaEncoding::Fixed, &BASE64URL_NOPAD))];

pub(super) struct Scheme {
    algorithm: SignAlgorithm,
    /// A second algorithm that verification accepts.
    alternative: Option<SignAlgorithm>,
    hash: HashAlgorithm,
    input: Input,
    pub(super) base64: &'static Encoding,
}

#[derive(PartialEq)]
enum Input {
    /// The engine receives the whole message.
    Message,
    /// The gateway hashes the message, so it may exceed the engine's size limit.
    ToHash,
    /// The client sends a digest.
    Digest,
}

impl Scheme {
    pub(super) fn for_hmac(fields: Fields<'_>) -> Result<Self> {
        let hash = hash::from_fields(fields)?;
        let algorithm = SignAlgorithm::Hmac(hash);
        let base64 = const { &BASE64 };
        Ok(Self { algorithm, alternative: None, hash, input: Input::Message, base64 })
    }

    pub(super) fn for_signature(spec: KeySpec, fields: Fields<'_>) -> Result<Self> {
        let hash = hash::from_fields(fields)?;
        let (encoding, base64) = fields.choice("marshaling_algorithm", &MARSHALINGS)?;
        let salt_len = salt_length(fields, hash)?;
        let prehashed = fields.flag("prehashed")?;
        let hashed = if prehashed { Input::Digest } else { Input::ToHash };
        let paddings = [("pss", true), ("pkcs1v15", false)];
        let mut alternative = None;
        let (algorithm, input) = match spec.algorithm {
            key if key.is_rsa() && fields.choice("signature_algorithm", &paddings)? => {
                let pss = |salt_len| SignAlgorithm::RsaPss { hash, salt_len };
                let max = max_salt_length(key, hash);
                if salt_len > Some(max) {
                    return Err(must_be("salt_length", format_args!("at most {max} for this key")));
                }
                // `auto` signs with the length of the hash here, and with the maximum in Vault.
                let algorithm = pss(salt_len.unwrap_or(hash.digest_len() as u16));
                alternative = (salt_len.is_none() && algorithm.basic().is_none()).then(|| pss(max));
                (algorithm, hashed)
            }
            key if key.is_rsa() => (SignAlgorithm::RsaPkcs1(hash), hashed),
            key if key.is_ec() => (SignAlgorithm::Ecdsa(hash, encoding), hashed),
            key if prehashed => return Err(unsupported(format_args!("prehashed with {key}"))),
            key if key.is_ml_dsa() => (SignAlgorithm::MlDsa, Input::Message),
            _ => (SignAlgorithm::Ed25519, Input::Message),
        };
        Ok(Self { algorithm, alternative, hash, input, base64 })
    }

    /// Refuses a signature algorithm that only verifies.
    pub(super) fn check_can_sign(&self) -> Result<()> {
        match self.hash == HashAlgorithm::Sha1 && self.input != Input::Message {
            true => Err(unsupported("Signing with sha1")),
            false => Ok(()),
        }
    }

    /// Returns the algorithm and the message type, as the KMS API would name them.
    pub(super) fn condition_values(&self) -> ConditionValues {
        let hash = hash::kms_name(self.hash);
        let algorithm = match self.algorithm {
            SignAlgorithm::Hmac(_) => {
                return vec![(RequestKey::MacAlgorithm, format!("HMAC_{hash}"))];
            }
            SignAlgorithm::RsaPss { .. } => format!("RSASSA_PSS_{hash}"),
            SignAlgorithm::RsaPkcs1(_) => format!("RSASSA_PKCS1_V1_5_{hash}"),
            SignAlgorithm::Ecdsa(..) => format!("ECDSA_{hash}"),
            SignAlgorithm::MlDsa => "ML_DSA_SHAKE_256".to_owned(),
            _ => "ED25519_SHA_512".to_owned(),
        };
        let message_type = if self.input == Input::Digest { "DIGEST" } else { "RAW" };
        vec![
            (RequestKey::SigningAlgorithm, algorithm),
            (RequestKey::MessageType, message_type.to_owned()),
        ]
    }

    /// Signs with `key`, which is the version `number`.
    pub(super) async fn sign(
        &self,
        call: &Call<'_>,
        number: u32,
        key: KeyId,
        input: Fields<'_>,
    ) -> Result<String> {
        let signature = call.sign_with(self.request(key, &self.data(input)?)).await?;
        Ok(Versioned::encode(number, &signature, self.base64))
    }

    pub(super) async fn verify(
        &self,
        call: &Call<'_>,
        signature: &Versioned,
        input: Fields<'_>,
    ) -> Result<bool> {
        let data = self.data(input)?;
        let request = self.request(signature.version, &data);
        for algorithm in [self.algorithm].into_iter().chain(self.alternative) {
            if call.verify_with(SignInput { algorithm, ..request }, &signature.bytes).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn data(&self, input: Fields<'_>) -> Result<Vec<u8>> {
        input.string("input")?;
        let digest_len = self.hash.digest_len();
        match self.input {
            Input::Message => input.bytes("input", 0..=MAX_CRYPTO_INPUT),
            Input::Digest => input.bytes("input", digest_len..=digest_len),
            Input::ToHash => hash::digest(self.hash, &input.blob("input")?),
        }
    }

    fn request<'a>(&self, key: KeyId, data: &'a [u8]) -> SignInput<'a> {
        SignInput { key, algorithm: self.algorithm, prehashed: self.input != Input::Message, data }
    }
}

/// Returns the length of the PSS salt, or `None` for `auto`. The numbers 0 and -1 are Go's names
/// for `auto` and `hash`.
fn salt_length(fields: Fields<'_>, hash: HashAlgorithm) -> Result<Option<u16>> {
    let text = fields.optional_string("salt_length")?.unwrap_or("auto").to_ascii_lowercase();
    match (&*text, text.parse()) {
        ("auto", _) | (_, Ok(0)) => Ok(None),
        ("hash" | "-1", _) => Ok(Some(hash.digest_len() as u16)),
        (_, Ok(length)) => Ok(Some(length)),
        _ => Err(must_be("salt_length", "auto, hash or a number of bytes")),
    }
}

/// Returns the longest salt that fits (RFC 8017, section 9.1.1).
fn max_salt_length(key: KeyAlgorithm, hash: HashAlgorithm) -> u16 {
    let modulus_len = match key {
        KeyAlgorithm::Rsa2048 => 256,
        KeyAlgorithm::Rsa3072 => 384,
        _ => 512,
    };
    modulus_len - 2 - hash.digest_len() as u16
}
