//! encrypt, decrypt, rewrap and datakey.

use data_encoding::BASE64;
use hsm_kms_records::{Action, KeyUsage};
use keycore_wire::{Attribute, CipherMechanism, Ciphertext, Decrypt, Hash, MAX_CRYPTO_INPUT};
use serde_json::{Value, json};

use super::batch::{Batch, Reply};
use super::keys;
use super::parameters::{self, Versioned, check_is_latest, requested_version};
use crate::call::{Call, NO_CONTEXT};
use crate::cluster::Key;
use crate::error::{Kind, Result};
use crate::fields::{Fields, must_be, unsupported};

/// The domain separator at the start of the AAD. Without it, this API could decrypt KMS
/// ciphertexts, and bypass policies that require an encryption context.
const DOMAIN: &[u8] = b"\xff\xfftransit\0";

const NONCE_LEN: usize = 12;

pub(super) async fn encrypt(call: &Call<'_>, name: &str, fields: Fields<'_>) -> Result<Reply> {
    let batch = Batch::parse(fields, &["plaintext", "associated_data", "key_version"], &["type"])?;
    let key = match parameters::key(call, Action::Encrypt, name).await {
        // As in Vault, encrypting with an unknown name creates the key, if the client may do so.
        Err(error)
            if error.kind == Kind::NotFound && keys::authorize_creation(call, name).is_ok() =>
        {
            fields.choice("type", &[("aes256-gcm96", ())])?;
            Box::pin(keys::create_if_absent(call, name, fields)).await?;
            parameters::key(call, Action::Encrypt, name).await?
        }
        found => found?,
    };
    let version = key.usable_version(KeyUsage::Encrypt, Attribute::Encrypt)?;
    let process = async |input: Fields<'_>| {
        check_is_latest(&key, requested_version(&key, input)?)?;
        input.string("plaintext")?;
        let plaintext = input.bytes("plaintext", 0..=MAX_CRYPTO_INPUT)?;
        let aad = Aad::new(&key, input)?;
        Ok(result(&key, &call.encrypt(version, aad.mechanism(), &plaintext).await?))
    };
    batch.run(call, process).await
}

pub(super) async fn decrypt(call: &Call<'_>, name: &str, fields: Fields<'_>) -> Result<Reply> {
    let batch = Batch::parse(fields, &["ciphertext", "associated_data"], &[])?;
    let key = parameters::key(call, Action::Decrypt, name).await?;
    key.usable_version(KeyUsage::Encrypt, Attribute::Decrypt)?;
    let process = async |input: Fields<'_>| {
        let encrypted = Versioned::parse(&key, input, "ciphertext", &BASE64)?;
        let plaintext = call.decrypt(Aad::new(&key, input)?.decrypt_request(&encrypted)?).await?;
        Ok(json!({ "plaintext": BASE64.encode(plaintext.expose()) }))
    };
    batch.run(call, process).await
}

pub(super) async fn rewrap(call: &Call<'_>, name: &str, fields: Fields<'_>) -> Result<Reply> {
    let batch = Batch::parse(fields, &["ciphertext", "associated_data", "key_version"], &[])?;
    let key = parameters::key(call, Action::ReEncryptTo, name).await?;
    call.authorize_key(Action::ReEncryptFrom, key.record(), NO_CONTEXT).await?;
    let version = key.usable_version(KeyUsage::Encrypt, Attribute::Encrypt)?;
    let process = async |input: Fields<'_>| {
        check_is_latest(&key, requested_version(&key, input)?)?;
        let encrypted = Versioned::parse(&key, input, "ciphertext", &BASE64)?;
        let aad = Aad::new(&key, input)?;
        Ok(result(
            &key,
            &call.re_encrypt(aad.decrypt_request(&encrypted)?, version, aad.mechanism()).await?,
        ))
    };
    batch.run(call, process).await
}

pub(super) async fn data_key(
    call: &Call<'_>,
    name: &str,
    fields: Fields<'_>,
    with_plaintext: bool,
) -> Result<Reply> {
    parameters::deny_unknown(fields, &[&["bits", "associated_data", "key_version"]])?;
    let bits @ (128 | 256 | 512) = fields.number("bits", 128..=512)?.unwrap_or(256) else {
        return Err(must_be("bits", "128, 256 or 512"));
    };
    let action = match with_plaintext {
        true => Action::GenerateDataKey,
        false => Action::GenerateDataKeyWithoutPlaintext,
    };
    let key = parameters::key(call, action, name).await?;
    let version = key.usable_version(KeyUsage::Encrypt, Attribute::Encrypt)?;
    check_is_latest(&key, requested_version(&key, fields)?)?;
    let aad = Aad::new(&key, fields)?.0.ok_or_else(|| unsupported("datakey with an RSA key"))?;
    let created = call.data_key(version, &aad, bits as u16 / 8, with_plaintext).await?;
    let mut result = result(&key, &created.ciphertext);
    if let Some(plaintext) = created.plaintext {
        result["plaintext"] = BASE64.encode(plaintext.expose()).into();
    }
    Ok(result.into())
}

fn result(key: &Key, encrypted: &Ciphertext) -> Value {
    let number = key.material.latest();
    let bytes = [&encrypted.iv[..], &encrypted.bytes].concat();
    json!({ "ciphertext": Versioned::encode(number, &bytes, &BASE64), "key_version": number })
}

/// The additional authenticated data for GCM; `None` for RSA.
struct Aad(Option<Vec<u8>>);

impl Aad {
    fn new(key: &Key, input: Fields<'_>) -> Result<Self> {
        let client_aad = input.bytes("associated_data", 0..=8192)?;
        match key.spec.is_symmetric() {
            true => Ok(Self(Some([DOMAIN, &client_aad].concat()))),
            false if client_aad.is_empty() => Ok(Self(None)),
            false => Err(unsupported("associated_data with an RSA key")),
        }
    }

    fn mechanism(&self) -> CipherMechanism<'_> {
        match &self.0 {
            Some(aad) => CipherMechanism::AesGcm { aad },
            None => CipherMechanism::RsaOaep { hash: Hash::Sha256, label: &[] },
        }
    }

    fn decrypt_request<'a>(&'a self, encrypted: &'a Versioned) -> Result<Decrypt<'a>> {
        let parts = encrypted.bytes.split_at_checked(if self.0.is_some() { NONCE_LEN } else { 0 });
        let (iv, data) = parts.ok_or_else(|| Kind::Invalid.error("ciphertext is too short."))?;
        Ok(Decrypt { key: encrypted.version, mechanism: self.mechanism(), iv, data })
    }
}
