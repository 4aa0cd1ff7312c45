//! encrypt, decrypt, rewrap and datakey.

use data_encoding::BASE64;
use hsm_kms_records::{Action, KeyUsage};
use keycore_wire::{Attribute, CipherMechanism, Ciphertext, Decrypt, Hash, MAX_CRYPTO_INPUT};
use serde_json::{Value, json};

use super::batch::{Batch, Reply};
use super::keys;
use super::parameters::{self, Versioned, asked_version, check_is_latest};
use crate::call::{Call, NO_CONTEXT};
use crate::cluster::Key;
use crate::error::{Kind, Result};
use crate::fields::{Fields, must_be, not_offered};

/// Begins the AAD, so that this API opens no ciphertext of the KMS API: policies that demand an
/// encryption context there could be avoided here.
const DOMAIN: &[u8] = b"\xff\xfftransit\0";

const NONCE: usize = 12;

pub(super) async fn encrypt(call: &Call<'_>, name: &str, fields: Fields<'_>) -> Result<Reply> {
    let batch = Batch::of(fields, &["plaintext", "associated_data", "key_version"], &["type"])?;
    let key = match parameters::key(call, Action::Encrypt, name).await {
        // As in Vault, a client that may create the key does so by its first encryption.
        Err(error) if error.kind == Kind::NotFound && keys::permit_creation(call, name).is_ok() => {
            fields.choice("type", &[("aes256-gcm96", ())])?;
            Box::pin(keys::provide(call, name, fields)).await?;
            parameters::key(call, Action::Encrypt, name).await?
        }
        found => found?,
    };
    let version = key.ready(KeyUsage::Encrypt, Attribute::Encrypt)?;
    let one = async |input: Fields<'_>| {
        check_is_latest(&key, asked_version(&key, input)?)?;
        input.text("plaintext")?;
        let plaintext = input.bytes("plaintext", 0..=MAX_CRYPTO_INPUT)?;
        let aad = Aad::of(&key, input)?;
        Ok(result(&key, &call.encrypt(version, aad.mechanism(), &plaintext).await?))
    };
    batch.answer(call, one).await
}

pub(super) async fn decrypt(call: &Call<'_>, name: &str, fields: Fields<'_>) -> Result<Reply> {
    let batch = Batch::of(fields, &["ciphertext", "associated_data"], &[])?;
    let key = parameters::key(call, Action::Decrypt, name).await?;
    key.ready(KeyUsage::Encrypt, Attribute::Decrypt)?;
    let one = async |input: Fields<'_>| {
        let sealed = Versioned::read(&key, input, "ciphertext", &BASE64)?;
        let plaintext = call.decrypt(Aad::of(&key, input)?.opening(&sealed)?).await?;
        Ok(json!({ "plaintext": BASE64.encode(plaintext.expose()) }))
    };
    batch.answer(call, one).await
}

pub(super) async fn rewrap(call: &Call<'_>, name: &str, fields: Fields<'_>) -> Result<Reply> {
    let batch = Batch::of(fields, &["ciphertext", "associated_data", "key_version"], &[])?;
    let key = parameters::key(call, Action::ReEncryptTo, name).await?;
    call.permit_with(Action::ReEncryptFrom, key.record(), NO_CONTEXT).await?;
    let version = key.ready(KeyUsage::Encrypt, Attribute::Encrypt)?;
    let one = async |input: Fields<'_>| {
        check_is_latest(&key, asked_version(&key, input)?)?;
        let sealed = Versioned::read(&key, input, "ciphertext", &BASE64)?;
        let aad = Aad::of(&key, input)?;
        Ok(result(&key, &call.re_encrypt(aad.opening(&sealed)?, version, aad.mechanism()).await?))
    };
    batch.answer(call, one).await
}

pub(super) async fn data_key(
    call: &Call<'_>,
    name: &str,
    fields: Fields<'_>,
    with_plaintext: bool,
) -> Result<Reply> {
    parameters::only(fields, &[&["bits", "associated_data", "key_version"]])?;
    let bits @ (128 | 256 | 512) = fields.number("bits", 128..=512)?.unwrap_or(256) else {
        return Err(must_be("bits", "128, 256 or 512"));
    };
    let action = match with_plaintext {
        true => Action::GenerateDataKey,
        false => Action::GenerateDataKeyWithoutPlaintext,
    };
    let key = parameters::key(call, action, name).await?;
    let version = key.ready(KeyUsage::Encrypt, Attribute::Encrypt)?;
    check_is_latest(&key, asked_version(&key, fields)?)?;
    let aad = Aad::of(&key, fields)?.0.ok_or_else(|| not_offered("datakey with an RSA key"))?;
    let made = call.data_key(version, &aad, bits as u16 / 8, with_plaintext).await?;
    let mut result = result(&key, &made.ciphertext);
    if let Some(plaintext) = made.plaintext {
        result["plaintext"] = BASE64.encode(plaintext.expose()).into();
    }
    Ok(result.into())
}

fn result(key: &Key, sealed: &Ciphertext) -> Value {
    let (number, bytes) = (key.material.latest(), [&sealed.iv[..], &sealed.bytes].concat());
    json!({ "ciphertext": Versioned::text(number, &bytes, &BASE64), "key_version": number })
}

/// What GCM authenticates; none for RSA.
struct Aad(Option<Vec<u8>>);

impl Aad {
    fn of(key: &Key, input: Fields<'_>) -> Result<Self> {
        let theirs = input.bytes("associated_data", 0..=8192)?;
        match key.spec.is_symmetric() {
            true => Ok(Self(Some([DOMAIN, &theirs].concat()))),
            false if theirs.is_empty() => Ok(Self(None)),
            false => Err(not_offered("associated_data with an RSA key")),
        }
    }

    fn mechanism(&self) -> CipherMechanism<'_> {
        match &self.0 {
            Some(aad) => CipherMechanism::AesGcm { aad },
            None => CipherMechanism::RsaOaep { hash: Hash::Sha256, label: &[] },
        }
    }

    fn opening<'a>(&'a self, sealed: &'a Versioned) -> Result<Decrypt<'a>> {
        let parts = sealed.bytes.split_at_checked(if self.0.is_some() { NONCE } else { 0 });
        let (iv, data) = parts.ok_or_else(|| Kind::Invalid.because("ciphertext is too short."))?;
        Ok(Decrypt { key: sealed.version, mechanism: self.mechanism(), iv, data })
    }
}
