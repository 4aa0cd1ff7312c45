//! Encrypt, Decrypt and ReEncrypt.

use data_encoding::BASE64;
use hsm_kms_records::{Action, EncryptionContext, KeyUsage};
use keycore_wire::{Attribute, CipherMechanism, Ciphertext, Decrypt, Hash, KeyId};
use serde_json::{Value, json};

use super::algorithms::{self, SYMMETRIC};
use super::blob::{Header, material_id};
use super::parameters::{self, end_dry_run};
use crate::call::Call;
use crate::cluster::Key;
use crate::error::{Except, Kind, Result};
use crate::fields::{Fields, missing};

pub(super) async fn encrypt(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let plaintext = fields.bytes("Plaintext", 1..=4096)?;
    let to = Cipher::for_encryption(call, Action::Encrypt, fields).await?;
    end_dry_run(fields)?;
    let sealed = call.encrypt(to.version, to.mechanism(), &plaintext).await?;
    Ok(json!({
        "CiphertextBlob": to.blob(&sealed),
        "KeyId": to.key.arn(),
        "EncryptionAlgorithm": to.algorithm,
    }))
}

pub(super) async fn decrypt(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let blob = fields.bytes("CiphertextBlob", 1..=6144)?;
    let from = Cipher::for_decryption(call, Action::Decrypt, fields, &blob).await?;
    end_dry_run(fields)?;
    let plaintext = from.open(&blob, async |opening| call.decrypt(opening).await).await?;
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
    end_dry_run(fields)?;
    let seal =
        async |opening: Decrypt<'_>| call.re_encrypt(opening, to.version, to.mechanism()).await;
    let sealed = from.open(&blob, seal).await?;
    Ok(json!({
        "CiphertextBlob": to.blob(&sealed),
        "SourceKeyId": from.key.arn(),
        "SourceEncryptionAlgorithm": from.algorithm,
        "SourceKeyMaterialId": from.material_id(),
        "KeyId": to.key.arn(),
        "DestinationEncryptionAlgorithm": to.algorithm,
        "DestinationKeyMaterialId": to.material_id(),
    }))
}

/// A version of a key that the caller may use, with an algorithm and an encryption context.
pub(super) struct Cipher<'a> {
    pub(super) key: Key,
    pub(super) version: KeyId,
    pub(super) aad: Vec<u8>,
    algorithm: &'a str,
    /// Set for RSA, whose ciphertexts are bare, as anyone with the public key makes them.
    oaep: Option<Hash>,
}

impl<'a> Cipher<'a> {
    pub(super) async fn for_encryption(
        call: &Call<'_>,
        action: Action,
        fields: Fields<'a>,
    ) -> Result<Self> {
        let asked = Asked::of(action, fields)?;
        let key = asked.named_key(call).await?;
        let version = key.ready(KeyUsage::Encrypt, Attribute::Encrypt)?;
        Self::new(key, version, &asked)
    }

    async fn for_decryption(
        call: &Call<'_>,
        action: Action,
        fields: Fields<'a>,
        blob: &[u8],
    ) -> Result<Self> {
        let asked = Asked::of(action, fields)?;
        if asked.algorithm != SYMMETRIC {
            let key = asked.named_key(call).await?;
            let version = key.ready(KeyUsage::Encrypt, Attribute::Decrypt)?;
            return Self::new(key, version, &asked);
        }
        let (header, ..) = Header::split(blob).ok_or_else(|| {
            Kind::WrongCiphertext.because(
                "The ciphertext was not encrypted with a symmetric hsm-kms key. For RSA, specify \
                 the key and the encryption algorithm.",
            )
        })?;
        if let Some(name) = asked.key
            && parameters::resolve(call, name).await? != header.key
        {
            return Err(
                Kind::WrongKey.because(format!("The ciphertext was not encrypted with {name}."))
            );
        }
        let key = call.key_for(action, header.key, &asked.context).await?.ok_or_else(|| {
            // Clients know these words of AWS.
            Kind::AccessDenied.because(
                "The ciphertext refers to a customer master key that does not exist, does not \
                 exist in this region, or you are not allowed to access.",
            )
        })?;
        key.ready(KeyUsage::Encrypt, Attribute::Decrypt)?;
        let number = key.material.number_of(header.version)?;
        let version = key.readable_version(number, Kind::WrongCiphertext)?;
        Self::new(key, version, &asked)
    }

    fn new(key: Key, version: KeyId, asked: &Asked<'a>) -> Result<Self> {
        let oaep = algorithms::find(&key, algorithms::of_encryption(&key), asked.algorithm)?;
        if oaep.is_some() && !asked.context.is_empty() {
            return Err(Kind::Invalid.because("RSA keys do not support an encryption context."));
        }
        let aad = Header { key: key.id(), version }.aad(&asked.context);
        Ok(Self { key, version, aad, algorithm: asked.algorithm, oaep })
    }

    pub(super) fn mechanism(&self) -> CipherMechanism<'_> {
        match self.oaep {
            Some(hash) => CipherMechanism::RsaOaep { hash, label: &[] },
            None => CipherMechanism::AesGcm { aad: &self.aad },
        }
    }

    pub(super) fn blob(&self, sealed: &Ciphertext) -> String {
        match self.oaep {
            Some(_) => BASE64.encode(&sealed.bytes),
            None => {
                BASE64.encode(&Header { key: self.key.id(), version: self.version }.join(sealed))
            }
        }
    }

    pub(super) fn material_id(&self) -> Option<String> {
        self.oaep.is_none().then(|| material_id(self.version))
    }

    /// Makes an `attempt` with the version that the blob names. A ciphertext of RSA names none, so
    /// each version is tried, the newest first: `hsm key rotate --keep` rotates such keys, too.
    async fn open<T>(
        &self,
        blob: &[u8],
        attempt: impl AsyncFn(Decrypt<'_>) -> Result<T>,
    ) -> Result<T> {
        let mechanism = self.mechanism();
        if let (None, Some((_, iv, data))) = (self.oaep, Header::split(blob)) {
            let opened = attempt(Decrypt { key: self.version, mechanism, iv, data }).await;
            return opened.map_err(|error| match error.kind {
                Kind::WrongCiphertext => error.saying(
                    "The encryption context does not match the one used to encrypt, or the \
                     ciphertext was modified.",
                ),
                _ => error,
            });
        }
        for key in self.key.readable_versions() {
            let opened = attempt(Decrypt { key, mechanism, iv: &[], data: blob }).await;
            if let Some(opened) = opened.except(Kind::WrongCiphertext)? {
                return Ok(opened);
            }
        }
        Err(self.key.material.foreign_ciphertext())
    }
}

/// What a request says about one of its keys.
struct Asked<'a> {
    action: Action,
    key_field: &'static str,
    key: Option<&'a str>,
    context: EncryptionContext<'a>,
    algorithm: &'a str,
}

impl<'a> Asked<'a> {
    fn of(action: Action, fields: Fields<'a>) -> Result<Self> {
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
            key: fields.optional_text(key_field)?,
            context: parameters::context(fields, context)?,
            algorithm: fields.optional_text(algorithm)?.unwrap_or(SYMMETRIC),
        })
    }

    async fn named_key(&self, call: &Call<'_>) -> Result<Key> {
        let name = self.key.ok_or_else(|| missing(self.key_field))?;
        parameters::key(call, self.action, name, &self.context).await
    }
}
