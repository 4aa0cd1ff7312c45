//! encrypt, decrypt, rewrap and datakey.

use data_encoding::BASE64;
use hsm_kms_records::{KeySpec, KeyUsage, KmsAction, RequestKey};
use http::StatusCode;
use keycore_wire::{
    Attribute, CipherMechanism, Ciphertext, Decrypt, Hash, KeyId, MAX_CRYPTO_INPUT, Secret,
};
use serde_json::{Value, json};

use super::batch::{Batch, Failure};
use super::creation;
use super::parameters::{KeyName, Versioned, requested_version, usable_version};
use super::reply::Reply;
use crate::call::{Access, Call, ConditionValues};
use crate::cluster::Key;
use crate::error::{Error, Kind, Result};
use crate::fields::{Fields, must_be, unsupported};
use crate::kms;

/// The domain separator at the start of the AAD. Without it, this API could decrypt KMS
/// ciphertexts, and bypass policies that require an encryption context.
const DOMAIN: &[u8] = b"\xff\xfftransit\0";

/// The domain separator of an AAD that continues with the length and the bytes of a `context`.
const DOMAIN_WITH_CONTEXT: &[u8] = b"\xff\xfftransit\x01";

/// Size limit of `associated_data` and of `context`, in bytes.
const MAX_AAD_LEN: usize = 8192;

const NONCE_LEN: usize = 12;

pub(super) async fn encrypt(
    call: &Call<'_>,
    name: &KeyName<'_>,
    fields: Fields<'_>,
) -> Result<Reply> {
    let batch = parse_batch(fields)?;
    let key = match name.key(call, access(KmsAction::Encrypt)).await {
        // As in Vault, encrypting with an unknown name creates the key, if the client may do so.
        Err(error) if error.kind == Kind::NotFound && creation::authorize(call, name).is_ok() => {
            Box::pin(creation::create_for_encryption(call, name, fields, batch.first())).await?;
            name.key(call, access(KmsAction::Encrypt)).await?
        }
        found => found?,
    };
    usable_version(&key, KeyUsage::Encrypt, Attribute::Encrypt)?;
    let process = async |input: Fields<'_>| {
        let (number, version, binding) = destination(call, name, &key, input).await?;
        input.string("plaintext")?;
        let plaintext = input.bytes("plaintext", 0..=MAX_CRYPTO_INPUT)?;
        Ok(result(number, &call.encrypt(version, binding.mechanism(), &plaintext).await?))
    };
    batch.run(call, Failure { status: StatusCode::BAD_REQUEST, field: None }, process).await
}

pub(super) async fn decrypt(
    call: &Call<'_>,
    name: &KeyName<'_>,
    fields: Fields<'_>,
) -> Result<Reply> {
    let batch = parse_batch(fields)?;
    let key = name.key(call, access(KmsAction::Decrypt)).await?;
    usable_version(&key, KeyUsage::Encrypt, Attribute::Decrypt)?;
    let process = async |input: Fields<'_>| {
        let encrypted = Versioned::parse(&key, input, "ciphertext", &BASE64)?;
        let binding = Binding::new(&key, encrypted.number, input)?;
        let request = binding.decrypt_request(&encrypted)?;
        let plaintext = match &binding.subkey_info {
            Some(info) => Box::pin(call.decrypt_with_subkey(request, info)).await,
            None => call.decrypt(request).await,
        };
        let plaintext = plaintext.map_err(explain_mismatch)?;
        Ok(json!({ "plaintext": BASE64.encode(plaintext.expose()) }))
    };
    let field = Some(("plaintext", "".into()));
    batch.run(call, Failure { status: StatusCode::BAD_REQUEST, field }, process).await
}

pub(super) async fn rewrap(
    call: &Call<'_>,
    name: &KeyName<'_>,
    fields: Fields<'_>,
) -> Result<Reply> {
    let batch = parse_batch(fields)?;
    let values = &|spec| {
        let mut values = algorithm(spec);
        values.push((RequestKey::ReEncryptOnSameKey, true.to_string()));
        Ok(values)
    };
    let key = name.key(call, Access { values, ..KmsAction::ReEncryptTo.into() }).await?;
    name.authorize(call, Access { values, ..KmsAction::ReEncryptFrom.into() }, &key).await?;
    usable_version(&key, KeyUsage::Encrypt, Attribute::Encrypt)?;
    let process = async |input: Fields<'_>| {
        let (number, version, to) = destination(call, name, &key, input).await?;
        let encrypted = Versioned::parse(&key, input, "ciphertext", &BASE64)?;
        let from = Binding::new(&key, encrypted.number, input)?;
        let request = from.decrypt_request(&encrypted)?;
        let info = from.subkey_info.as_deref();
        let rewrapped = call.re_encrypt(request, info, version, to.mechanism()).await;
        Ok(result(number, &rewrapped.map_err(explain_mismatch)?))
    };
    batch.run(call, Failure { status: StatusCode::BAD_REQUEST, field: None }, process).await
}

pub(super) async fn data_key(
    call: &Call<'_>,
    name: &KeyName<'_>,
    fields: Fields<'_>,
    with_plaintext: bool,
) -> Result<Reply> {
    let bits @ (128 | 256 | 512) = fields.number("bits", 128..=512)?.unwrap_or(256) else {
        return Err(must_be("bits", "128, 256 or 512"));
    };
    let length = bits as u16 / 8;
    let action = match with_plaintext {
        true => KmsAction::GenerateDataKey,
        false => KmsAction::GenerateDataKeyWithoutPlaintext,
    };
    let key = name.key(call, access(action)).await?;
    usable_version(&key, KeyUsage::Encrypt, Attribute::Encrypt)?;
    let (number, version, binding) = destination(call, name, &key, fields).await?;
    let (encrypted, plaintext) = if let Some(aad) = &binding.aad {
        let created = call.data_key(version, aad, length, with_plaintext).await?;
        (created.ciphertext, created.plaintext)
    } else {
        // The engines generate data keys only under AES keys.
        let plaintext = Secret::new(call.random(length.into()).await?);
        let encrypted = call.encrypt(version, binding.mechanism(), plaintext.expose()).await?;
        (encrypted, with_plaintext.then_some(plaintext))
    };
    let mut result = result(number, &encrypted);
    if let Some(plaintext) = plaintext {
        result["plaintext"] = BASE64.encode(plaintext.expose()).into();
    }
    Ok(result.into())
}

/// Returns the number and id of the version that encrypts an input, and the input's binding.
async fn destination(
    call: &Call<'_>,
    name: &KeyName<'_>,
    key: &Key,
    input: Fields<'_>,
) -> Result<(u32, KeyId, Binding)> {
    let number = requested_version(key, input)?;
    let version = name.writable_version(call, key, number, Attribute::Encrypt).await?;
    let binding = Binding::new(key, number, input)?;
    // The import of a derived key adds a version for this reason.
    match binding.subkey_info {
        Some(_) => Err(Kind::WrongState.error("This version only decrypts; rotate the key.")),
        None => Ok((number, version, binding)),
    }
}

fn explain_mismatch(error: Error) -> Error {
    match error.kind {
        Kind::WrongCiphertext => error.with_message(
            "message authentication failed: the key, context or associated_data differs from \
             that of the encryption, or the ciphertext was modified.",
        ),
        _ => error,
    }
}

fn parse_batch(fields: Fields<'_>) -> Result<Batch<'_>> {
    let batch = Batch::parse(fields)?;
    batch.check_uniform("context")?;
    // The client would believe that its ciphertexts are bound to this context.
    if fields.value("context").is_some() && batch.first().value("context").is_none() {
        return Err(must_be("context", "in each entry of batch_input, not beside it"));
    }
    Ok(batch)
}

fn access(action: KmsAction) -> Access<'static> {
    Access { values: &|spec| Ok(algorithm(spec)), ..action.into() }
}

fn algorithm(spec: KeySpec) -> ConditionValues {
    let name = if spec.algorithm.is_rsa() { "RSAES_OAEP_SHA_256" } else { "SYMMETRIC_DEFAULT" };
    vec![(RequestKey::EncryptionAlgorithm, name.to_owned())]
}

fn result(number: u32, encrypted: &Ciphertext) -> Value {
    let bytes = [&encrypted.iv[..], &encrypted.bytes].concat();
    json!({ "ciphertext": Versioned::encode(number, &bytes, &BASE64), "key_version": number })
}

/// The way in which a ciphertext is bound to `associated_data` and `context`.
struct Binding {
    /// The additional authenticated data for GCM; `None` for RSA.
    aad: Option<Vec<u8>>,
    /// The context from which Vault derived the key of this ciphertext.
    subkey_info: Option<Vec<u8>>,
}

impl Binding {
    fn new(key: &Key, version: u32, input: Fields<'_>) -> Result<Self> {
        let client_aad = input.bytes("associated_data", 0..=MAX_AAD_LEN)?;
        let context = input.bytes("context", 0..=MAX_AAD_LEN)?;
        let with_aad = |aad| Ok(Self { aad: Some(aad), subkey_info: None });
        if !key.spec.is_symmetric() {
            return match client_aad.is_empty() {
                true => Ok(Self { aad: None, subkey_info: None }),
                false => Err(unsupported("associated_data with an RSA key")),
            };
        }
        let is_derived = key.options().derived;
        if is_derived && context.is_empty() {
            return Err(
                Kind::Invalid.error("missing 'context' for key derivation: the key is derived")
            );
        }
        match key.options().vault_versions {
            Some((_, last)) if version <= last => {
                // Vault's format has no domain separator, so the other API's must be refused.
                if client_aad.starts_with(kms::AAD_DOMAIN) {
                    return Err(unsupported(
                        "associated_data that begins like that of the KMS API",
                    ));
                }
                Ok(Self { aad: Some(client_aad), subkey_info: is_derived.then_some(context) })
            }
            // Vault ignored the context of this key, so its clients may send it inconsistently.
            Some(_) if !is_derived => with_aad([DOMAIN, &client_aad].concat()),
            _ if context.is_empty() => with_aad([DOMAIN, &client_aad].concat()),
            _ => {
                let length = (context.len() as u32).to_be_bytes();
                with_aad([DOMAIN_WITH_CONTEXT, &length, &context, &client_aad].concat())
            }
        }
    }

    fn mechanism(&self) -> CipherMechanism<'_> {
        match &self.aad {
            Some(aad) => CipherMechanism::AesGcm { aad },
            None => CipherMechanism::RsaOaep { hash: Hash::Sha256, label: &[] },
        }
    }

    fn decrypt_request<'a>(&'a self, encrypted: &'a Versioned) -> Result<Decrypt<'a>> {
        let parts =
            encrypted.bytes.split_at_checked(if self.aad.is_some() { NONCE_LEN } else { 0 });
        let (iv, data) = parts.ok_or_else(|| Kind::Invalid.error("ciphertext is too short."))?;
        Ok(Decrypt { key: encrypted.version, mechanism: self.mechanism(), iv, data })
    }
}
