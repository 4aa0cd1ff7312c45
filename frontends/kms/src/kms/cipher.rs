//! Encrypt, Decrypt and ReEncrypt.

use data_encoding::BASE64;
use hsm_kms_records::{Action, EncryptionContext, KeyUsage};
use keycore_wire::{Attribute, CipherMechanism, Ciphertext, Decrypt, Hash, KeyId};
use serde_json::{Value, json};

use super::algorithms::{self, SYMMETRIC};
use super::blob::{Header, material_id};
use super::parameters::{self, stop_if_dry_run};
use crate::call::Call;
use crate::cluster::Key;
use crate::error::{Kind, Result, ResultExt};
use crate::fields::{Fields, missing};

pub(super) async fn encrypt(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let plaintext = fields.bytes("Plaintext", 1..=4096)?;
    let to = Cipher::for_encryption(call, Action::Encrypt, fields).await?;
    stop_if_dry_run(fields)?;
    let encrypted = call.encrypt(to.version, to.mechanism(), &plaintext).await?;
    Ok(json!({
        "CiphertextBlob": to.blob(&encrypted),
        "KeyId": to.key.arn(),
        "EncryptionAlgorithm": to.algorithm,
    }))
}

pub(super) async fn decrypt(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let blob = fields.bytes("CiphertextBlob", 1..=6144)?;
    let from = Cipher::for_decryption(call, Action::Decrypt, fields, &blob).await?;
    stop_if_dry_run(fields)?;
    let plaintext = from.try_decrypt(&blob, async |request| call.decrypt(request).await).await?;
    Ok(json!({
        "Plaintext": BASE64.encode(plaintext.expose()),
        "KeyId": from.key.arn(),
        "EncryptionAlgorithm": from.algorithm,
        "KeyMaterialId": from.material_id(),
    }))
}

pub(super) async fn re_encrypt(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let blob = fields.bytes("CiphertextBlob", 1..=6144)?;
    let from = Cipher::for_decryption(call, Action::ReEncryptFrom, fields, &blob).await?;
    let to = Cipher::for_encryption(call, Action::ReEncryptTo, fields).await?;
    stop_if_dry_run(fields)?;
    let re_encrypt =
        async |request: Decrypt<'_>| call.re_encrypt(request, to.version, to.mechanism()).await;
    let encrypted = from.try_decrypt(&blob, re_encrypt).await?;
    Ok(json!({
        "CiphertextBlob": to.blob(&encrypted),
        "SourceKeyId": from.key.arn(),
        "SourceEncryptionAlgorithm": from.algorithm,
        "SourceKeyMaterialId": from.material_id(),
        "KeyId": to.key.arn(),
        "DestinationEncryptionAlgorithm": to.algorithm,
        "DestinationKeyMaterialId": to.material_id(),
    }))
}

/// An authorized key version, with an algorithm and an encryption context.
pub(super) struct Cipher<'a> {
    pub(super) key: Key,
    pub(super) version: KeyId,
    pub(super) aad: Vec<u8>,
    algorithm: &'a str,
    /// The OAEP hash, for RSA. RSA ciphertexts have no header, because anyone with the public key
    /// can produce them.
    oaep: Option<Hash>,
}

impl<'a> Cipher<'a> {
    pub(super) async fn for_encryption(
        call: &Call<'_>,
        action: Action,
        fields: Fields<'a>,
    ) -> Result<Self> {
        let requested = KeyParameters::from_fields(action, fields)?;
        let key = requested.named_key(call).await?;
        let version = key.usable_version(KeyUsage::Encrypt, Attribute::Encrypt)?;
        Self::new(key, version, &requested)
    }

    async fn for_decryption(
        call: &Call<'_>,
        action: Action,
        fields: Fields<'a>,
        blob: &[u8],
    ) -> Result<Self> {
        let requested = KeyParameters::from_fields(action, fields)?;
        if requested.algorithm != SYMMETRIC {
            let key = requested.named_key(call).await?;
            let version = key.usable_version(KeyUsage::Encrypt, Attribute::Decrypt)?;
            return Self::new(key, version, &requested);
        }
        let (header, ..) = Header::split(blob).ok_or_else(|| {
            Kind::WrongCiphertext.error(
                "The ciphertext was not encrypted with a symmetric hsm-kms key. For RSA, specify \
                 the key and the encryption algorithm.",
            )
        })?;
        if let Some(name) = requested.key
            && parameters::resolve(call, name).await? != header.key
        {
            return Err(
                Kind::WrongKey.error(format!("The ciphertext was not encrypted with {name}."))
            );
        }
        let key = call.authorized_key(action, header.key, &requested.context).await?.ok_or_else(
            || {
                // Clients match on this exact AWS message.
                Kind::AccessDenied.error(
                    "The ciphertext refers to a customer master key that does not exist, does not \
                 exist in this region, or you are not allowed to access.",
                )
            },
        )?;
        key.usable_version(KeyUsage::Encrypt, Attribute::Decrypt)?;
        let number = key.material.version_number(header.version)?;
        let version = key.readable_version(number, Kind::WrongCiphertext)?;
        Self::new(key, version, &requested)
    }

    fn new(key: Key, version: KeyId, requested: &KeyParameters<'a>) -> Result<Self> {
        let oaep = algorithms::find(&key, algorithms::for_encryption(&key), requested.algorithm)?;
        if oaep.is_some() && !requested.context.is_empty() {
            return Err(Kind::Invalid.error("RSA keys do not support an encryption context."));
        }
        let aad = Header { key: key.id(), version }.aad(&requested.context);
        Ok(Self { key, version, aad, algorithm: requested.algorithm, oaep })
    }

    pub(super) fn mechanism(&self) -> CipherMechanism<'_> {
        match self.oaep {
            Some(hash) => CipherMechanism::RsaOaep { hash, label: &[] },
            None => CipherMechanism::AesGcm { aad: &self.aad },
        }
    }

    pub(super) fn blob(&self, encrypted: &Ciphertext) -> String {
        match self.oaep {
            Some(_) => BASE64.encode(&encrypted.bytes),
            None => {
                BASE64.encode(&Header { key: self.key.id(), version: self.version }.join(encrypted))
            }
        }
    }

    pub(super) fn material_id(&self) -> Option<String> {
        self.oaep.is_none().then(|| material_id(self.version))
    }

    /// Calls `attempt` with the version that the blob names. An RSA ciphertext names none, so each
    /// version is tried, newest first. RSA keys get versions from `hsm key rotate --keep`.
    async fn try_decrypt<T>(
        &self,
        blob: &[u8],
        attempt: impl AsyncFn(Decrypt<'_>) -> Result<T>,
    ) -> Result<T> {
        let mechanism = self.mechanism();
        if let (None, Some((_, iv, data))) = (self.oaep, Header::split(blob)) {
            let decrypted = attempt(Decrypt { key: self.version, mechanism, iv, data }).await;
            return decrypted.map_err(|error| match error.kind {
                Kind::WrongCiphertext => error.with_message(
                    "The encryption context does not match the one used to encrypt, or the \
                     ciphertext was modified.",
                ),
                _ => error,
            });
        }
        for key in self.key.versions_to_decrypt_or_verify() {
            let decrypted = attempt(Decrypt { key, mechanism, iv: &[], data: blob }).await;
            if let Some(decrypted) = decrypted.none_if(Kind::WrongCiphertext)? {
                return Ok(decrypted);
            }
        }
        Err(self.key.material.wrong_key_error())
    }
}

/// The parameters of a request that refer to one of its keys.
struct KeyParameters<'a> {
    action: Action,
    key_field: &'static str,
    key: Option<&'a str>,
    context: EncryptionContext<'a>,
    algorithm: &'a str,
}

impl<'a> KeyParameters<'a> {
    fn from_fields(action: Action, fields: Fields<'a>) -> Result<Self> {
        let [key_field, context, algorithm] = match action {
            Action::ReEncryptFrom => {
                ["SourceKeyId", "SourceEncryptionContext", "SourceEncryptionAlgorithm"]
            }
            Action::ReEncryptTo => [
                "DestinationKeyId",
                "DestinationEncryptionContext",
                "DestinationEncryptionAlgorithm",
            ],
            _ => ["KeyId", "EncryptionContext", "EncryptionAlgorithm"],
        };
        Ok(Self {
            action,
            key_field,
            key: fields.optional_string(key_field)?,
            context: parameters::context(fields, context)?,
            algorithm: fields.optional_string(algorithm)?.unwrap_or(SYMMETRIC),
        })
    }

    async fn named_key(&self, call: &Call<'_>) -> Result<Key> {
        let name = self.key.ok_or_else(|| missing(self.key_field))?;
        parameters::key(call, self.action, name, &self.context).await
    }
}
