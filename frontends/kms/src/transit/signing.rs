//! sign, verify and hmac.

use aws_lc_rs::digest::{self, Algorithm};
use data_encoding::{BASE64, BASE64URL_NOPAD, Encoding};
use hsm_kms_records::{Action, KeyUsage};
use keycore_wire::{
    Attribute, Attributes, EcdsaEncoding, Hash, KeyAlgorithm, KeyId, MAX_CRYPTO_INPUT, SignData,
    SignMechanism,
};
use serde_json::json;

use super::batch::{Batch, Reply};
use super::parameters::{self, Versioned, check_is_latest, requested_version};
use crate::call::Call;
use crate::cluster::Key;
use crate::error::{Kind, Result};
use crate::fields::{Fields, must_be, unsupported};

/// The parameters that select the hash.
const HASH_PARAMETERS: &[&str] = &["algorithm", "hash_algorithm"];

/// The other parameters of a signature's [`Scheme`].
const SIGNATURE_PARAMETERS: &[&str] =
    &["marshaling_algorithm", "prehashed", "salt_length", "signature_algorithm"];

static HASHES: [(&str, (Hash, &Algorithm)); 4] = [
    ("sha2-256", (Hash::Sha256, &digest::SHA256)),
    ("sha2-224", (Hash::Sha224, &digest::SHA224)),
    ("sha2-384", (Hash::Sha384, &digest::SHA384)),
    ("sha2-512", (Hash::Sha512, &digest::SHA512)),
];

static MARSHALINGS: [(&str, (EcdsaEncoding, &Encoding)); 2] =
    [("asn1", (EcdsaEncoding::Der, &BASE64)), ("jws", (EcdsaEncoding::Fixed, &BASE64URL_NOPAD))];

pub(super) async fn sign(call: &Call<'_>, name: &str, fields: Fields<'_>) -> Result<Reply> {
    let batch = Batch::parse(
        fields,
        &["input"],
        &[HASH_PARAMETERS, SIGNATURE_PARAMETERS, &["key_version"]].concat(),
    )?;
    let key = parameters::key(call, Action::Sign, name).await?;
    let version = key.usable_version(KeyUsage::Sign, Attribute::Sign)?;
    let number = requested_version(&key, fields)?;
    let scheme = Scheme::for_signature(&key, fields)?;
    check_is_latest(&key, number)?;
    let process = async |input: Fields<'_>| {
        let signature = scheme.sign(call, number, version, input).await?;
        Ok(json!({ "signature": signature, "key_version": number }))
    };
    batch.run(call, process).await
}

pub(super) async fn hmac(call: &Call<'_>, name: &str, fields: Fields<'_>) -> Result<Reply> {
    let batch = Batch::parse(fields, &["input"], &["algorithm", "key_version"])?;
    let key = key_for_hmac(call, Action::GenerateMac, name).await?;
    let number = requested_version(&key, fields)?;
    let scheme = Scheme::for_hmac(fields)?;
    let secret = match key.usage {
        KeyUsage::Mac => {
            check_is_latest(&key, number).and(key.material.usable_version(Attribute::Sign))?
        }
        _ => hmac_secret(call, &key, number).await?,
    };
    let process =
        async |input| Ok(json!({ "hmac": scheme.sign(call, number, secret, input).await? }));
    batch.run(call, process).await
}

pub(super) async fn verify(call: &Call<'_>, name: &str, fields: Fields<'_>) -> Result<Reply> {
    let per_input = ["input", "signature", "hmac"];
    let batch =
        Batch::parse(fields, &per_input, &[HASH_PARAMETERS, SIGNATURE_PARAMETERS].concat())?;
    let has = |input: Fields<'_>, field| input.value(field).is_some_and(|value| value != "");
    let is_hmac = has(batch.first(), "hmac");
    let (scheme, key, field, other) = if is_hmac {
        Batch::parse(fields, &per_input, HASH_PARAMETERS)?;
        let key = key_for_hmac(call, Action::VerifyMac, name).await?;
        (Scheme::for_hmac(fields)?, key, "hmac", "signature")
    } else {
        let key = parameters::key(call, Action::Verify, name).await?;
        key.usable_version(KeyUsage::Sign, Attribute::Verify)?;
        (Scheme::for_signature(&key, fields)?, key, "signature", "hmac")
    };
    let verdict = |is_valid: bool| {
        if !is_valid {
            call.record_failed_input(if is_hmac { Kind::WrongMac } else { Kind::WrongSignature });
        }
        json!({ "valid": is_valid })
    };
    let process = async |input: Fields<'_>| {
        if has(input, other) {
            return Err(must_be(other, format_args!("absent in a request with {field}")));
        }
        let mut signature = Versioned::parse(&key, input, field, scheme.base64)?;
        if is_hmac && key.usage != KeyUsage::Mac {
            match call.cluster.versions(&key.id().hmac_label(signature.number), true).await? {
                Some(secret) => signature.version = secret.current.id,
                None => return Ok(verdict(false)),
            }
        }
        let data = scheme.data(input)?;
        Ok(verdict(call.verify(scheme.request(signature.version, &data), &signature.bytes).await?))
    };
    batch.run(call, process).await
}

/// Looks up the key without the cache. The engines can't enforce its state, because they don't know
/// that the HMAC secret belongs to it.
async fn key_for_hmac(call: &Call<'_>, action: Action, name: &str) -> Result<Key> {
    call.bypass_cache();
    let key = parameters::key(call, action, name).await?;
    key.material.check_enabled()?;
    Ok(key)
}

/// Returns the HMAC secret of a key version, generating it on first use. In Vault, every version of
/// every key has one.
async fn hmac_secret(call: &Call<'_>, key: &Key, number: u32) -> Result<KeyId> {
    if key.record().transit.last_hmac_version < number {
        let update = call.cluster.update(&key.stored, |record| {
            record.transit.last_hmac_version = number.max(record.transit.last_hmac_version);
            Ok(())
        });
        update.await?;
    }
    let label = key.id().hmac_label(number);
    call.cluster.get_or_generate(label, KeyAlgorithm::GenericSecret(32), Attributes::SIGN).await
}

/// The signing parameters of a request.
struct Scheme {
    mechanism: SignMechanism,
    input: Input,
    base64: &'static Encoding,
}

enum Input {
    /// The engine receives the whole message.
    Message,
    /// The gateway hashes the message, so it may exceed the engine's size limit.
    ToHash(&'static Algorithm),
    /// The client sends a digest of this length.
    Digest(usize),
}

impl Scheme {
    fn for_hmac(fields: Fields<'_>) -> Result<Self> {
        let mechanism = SignMechanism::Hmac(hash(fields)?.0);
        Ok(Self { mechanism, input: Input::Message, base64: const { &BASE64 } })
    }

    fn for_signature(key: &Key, fields: Fields<'_>) -> Result<Self> {
        let (hash, function) = hash(fields)?;
        let (encoding, base64) = fields.choice("marshaling_algorithm", &MARSHALINGS)?;
        // The salt always has the length of the hash, which verifiers that use `auto` also accept.
        fields.choice("salt_length", &[("auto", ()), ("hash", ())])?;
        let rsa =
            [("pss", SignMechanism::RsaPss(hash)), ("pkcs1v15", SignMechanism::RsaPkcs1(hash))];
        let prehashed = fields.flag("prehashed")?;
        let hashed =
            if prehashed { Input::Digest(hash.digest_len()) } else { Input::ToHash(function) };
        let (mechanism, input) = match key.spec.algorithm {
            algorithm if algorithm.is_rsa() => {
                (fields.choice("signature_algorithm", &rsa)?, hashed)
            }
            algorithm if algorithm.is_ec() => (SignMechanism::Ecdsa(hash, encoding), hashed),
            algorithm if prehashed => {
                return Err(unsupported(format_args!("prehashed with {algorithm}")));
            }
            algorithm if algorithm.is_ml_dsa() => (SignMechanism::MlDsa, Input::Message),
            _ => (SignMechanism::Ed25519, Input::Message),
        };
        Ok(Self { mechanism, input, base64 })
    }

    async fn sign(
        &self,
        call: &Call<'_>,
        number: u32,
        key: KeyId,
        input: Fields<'_>,
    ) -> Result<String> {
        let signature = call.sign(self.request(key, &self.data(input)?)).await?;
        Ok(Versioned::encode(number, &signature, self.base64))
    }

    fn data(&self, input: Fields<'_>) -> Result<Vec<u8>> {
        input.string("input")?;
        match self.input {
            Input::Message => input.bytes("input", 0..=MAX_CRYPTO_INPUT),
            Input::Digest(length) => input.bytes("input", length..=length),
            Input::ToHash(function) => {
                Ok(digest::digest(function, &input.bytes("input", 0..=usize::MAX)?)
                    .as_ref()
                    .to_vec())
            }
        }
    }

    fn request<'a>(&self, key: KeyId, data: &'a [u8]) -> SignData<'a> {
        let prehashed = !matches!(self.input, Input::Message);
        SignData { key, mechanism: self.mechanism, prehashed, data }
    }
}

fn hash(fields: Fields<'_>) -> Result<(Hash, &'static Algorithm)> {
    let name =
        if fields.value("hash_algorithm").is_some() { "hash_algorithm" } else { "algorithm" };
    fields.choice(name, &HASHES)
}
