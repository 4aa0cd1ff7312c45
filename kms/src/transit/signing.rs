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
use super::parameters::{self, Versioned, asked_version, check_is_latest};
use crate::call::Call;
use crate::cluster::Key;
use crate::error::{Kind, Result};
use crate::fields::{Fields, must_be, not_offered};

/// The parameters that choose the hash.
const OF_HASH: &[&str] = &["algorithm", "hash_algorithm"];

/// The further parameters of a signature's [`Scheme`].
const OF_SIGNATURE: &[&str] =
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
    let batch = Batch::of(fields, &["input"], &[OF_HASH, OF_SIGNATURE, &["key_version"]].concat())?;
    let key = parameters::key(call, Action::Sign, name).await?;
    let version = key.ready(KeyUsage::Sign, Attribute::Sign)?;
    let (number, scheme) = (asked_version(&key, fields)?, Scheme::of_signature(&key, fields)?);
    check_is_latest(&key, number)?;
    let one = async |input: Fields<'_>| {
        let signature = scheme.sign(call, number, version, input).await?;
        Ok(json!({ "signature": signature, "key_version": number }))
    };
    batch.answer(call, one).await
}

pub(super) async fn hmac(call: &Call<'_>, name: &str, fields: Fields<'_>) -> Result<Reply> {
    let batch = Batch::of(fields, &["input"], &["algorithm", "key_version"])?;
    let key = key_for_hmac(call, Action::GenerateMac, name).await?;
    let (number, scheme) = (asked_version(&key, fields)?, Scheme::of_hmac(fields)?);
    let secret = match key.usage {
        KeyUsage::Mac => check_is_latest(&key, number).and(key.material.ready(Attribute::Sign))?,
        _ => provide_hmac_secret(call, &key, number).await?,
    };
    let one = async |input| Ok(json!({ "hmac": scheme.sign(call, number, secret, input).await? }));
    batch.answer(call, one).await
}

pub(super) async fn verify(call: &Call<'_>, name: &str, fields: Fields<'_>) -> Result<Reply> {
    let of_each = ["input", "signature", "hmac"];
    let batch = Batch::of(fields, &of_each, &[OF_HASH, OF_SIGNATURE].concat())?;
    let has = |input: Fields<'_>, field| input.value(field).is_some_and(|value| value != "");
    let is_hmac = has(batch.first(), "hmac");
    let (scheme, key, field, other) = if is_hmac {
        Batch::of(fields, &of_each, OF_HASH)?;
        let key = key_for_hmac(call, Action::VerifyMac, name).await?;
        (Scheme::of_hmac(fields)?, key, "hmac", "signature")
    } else {
        let key = parameters::key(call, Action::Verify, name).await?;
        key.ready(KeyUsage::Sign, Attribute::Verify)?;
        (Scheme::of_signature(&key, fields)?, key, "signature", "hmac")
    };
    let verdict = |is_valid: bool| {
        if !is_valid {
            call.fail_input(if is_hmac { Kind::WrongMac } else { Kind::WrongSignature });
        }
        json!({ "valid": is_valid })
    };
    let one = async |input: Fields<'_>| {
        if has(input, other) {
            return Err(must_be(other, format_args!("absent in a request with {field}")));
        }
        let mut proof = Versioned::read(&key, input, field, scheme.base64)?;
        if is_hmac && key.usage != KeyUsage::Mac {
            match call.cluster.versions(&key.id().hmac_label(proof.number), true).await? {
                Some(secret) => proof.version = secret.current.id,
                None => return Ok(verdict(false)),
            }
        }
        let data = scheme.data(input)?;
        Ok(verdict(call.verify(scheme.request(proof.version, &data), &proof.bytes).await?))
    };
    batch.answer(call, one).await
}

/// The engines don't know that a secret for HMACs belongs to the key, so its state is read anew.
async fn key_for_hmac(call: &Call<'_>, action: Action, name: &str) -> Result<Key> {
    call.bypass_cache();
    let key = parameters::key(call, action, name).await?;
    key.material.check_enabled()?;
    Ok(key)
}

/// In Vault each version of any key has a secret for HMACs. Here it is made at its first use.
async fn provide_hmac_secret(call: &Call<'_>, key: &Key, number: u32) -> Result<KeyId> {
    if key.record().transit.last_hmac_version < number {
        let note = call.cluster.change(&key.stored, |record| {
            record.transit.last_hmac_version = number.max(record.transit.last_hmac_version);
            Ok(())
        });
        note.await?;
    }
    let label = key.id().hmac_label(number);
    call.cluster.provide(label, KeyAlgorithm::GenericSecret(32), Attributes::SIGN).await
}

/// How the inputs of a request are signed.
struct Scheme {
    mechanism: SignMechanism,
    input: Input,
    base64: &'static Encoding,
}

enum Input {
    /// The engine gets the whole message.
    Message,
    /// The gateway hashes it, so it may be longer than the engine takes.
    ToHash(&'static Algorithm),
    /// The client has hashed it to so many bytes.
    Digest(usize),
}

impl Scheme {
    fn of_hmac(fields: Fields<'_>) -> Result<Self> {
        let mechanism = SignMechanism::Hmac(hash(fields)?.0);
        Ok(Self { mechanism, input: Input::Message, base64: const { &BASE64 } })
    }

    fn of_signature(key: &Key, fields: Fields<'_>) -> Result<Self> {
        let (hash, function) = hash(fields)?;
        let (encoding, base64) = fields.choice("marshaling_algorithm", &MARSHALINGS)?;
        // The salt is as long as the hash, which those who verify with `auto` accept, too.
        fields.choice("salt_length", &[("auto", ()), ("hash", ())])?;
        let rsa =
            [("pss", SignMechanism::RsaPss(hash)), ("pkcs1v15", SignMechanism::RsaPkcs1(hash))];
        let prehashed = fields.flag("prehashed")?;
        let hashed =
            if prehashed { Input::Digest(hash.digest_len()) } else { Input::ToHash(function) };
        let (mechanism, input) = match key.spec.algorithm {
            sort if sort.is_rsa() => (fields.choice("signature_algorithm", &rsa)?, hashed),
            sort if sort.is_ec() => (SignMechanism::Ecdsa(hash, encoding), hashed),
            sort if prehashed => return Err(not_offered(format_args!("prehashed with {sort}"))),
            sort if sort.is_ml_dsa() => (SignMechanism::MlDsa, Input::Message),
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
        Ok(Versioned::text(number, &signature, self.base64))
    }

    fn data(&self, input: Fields<'_>) -> Result<Vec<u8>> {
        input.text("input")?;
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
