//! Encrypt, Decrypt and ReEncrypt.

use data_encoding::BASE64;
use hsm_kms_records::{KeyUsage, KmsAction};
use keycore_wire::{Attribute, CipherMechanism, Ciphertext, Decrypt, Hash, KeyId};
use serde_json::{Value, json};

use super::algorithms::{self, SYMMETRIC};
use super::blob::{Header, material_id};
use super::conditions::KeyFields;
use super::parameters::{self, KeyRequest, stop_if_dry_run};
use crate::call::Call;
use crate::cluster::Key;
use crate::error::{Kind, Result, ResultExt};
use crate::fields::Fields;

pub(super) async fn encrypt(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let plaintext = fields.blob("Plaintext")?;
    let to = Cipher::for_encryption(call, KmsAction::Encrypt, fields).await?;
    stop_if_dry_run(fields)?;
    let encrypted = call.encrypt(to.version, to.mechanism(), &plaintext).await?;
    Ok(json!({
        "CiphertextBlob": to.blob(&encrypted),
        "KeyId": to.key.arn(),
        "EncryptionAlgorithm": to.algorithm,
    }))
}

pub(super) async fn decrypt(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let blob = fields.blob("CiphertextBlob")?;
    let source = Source::new(call, KmsAction::Decrypt, fields, &blob).await?;
    let from = Cipher::for_decryption(call, &source).await?;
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
    let blob = fields.blob("CiphertextBlob")?;
    let mut source = Source::new(call, KmsAction::ReEncryptFrom, fields, &blob).await?;
    let mut destination = KeyRequest::named(call, KmsAction::ReEncryptTo, fields).await?;
    destination.is_same_key = Some(source.request.id == destination.id);
    source.request.is_same_key = destination.is_same_key;
    let from = Cipher::for_decryption(call, &source).await?;
    let algorithm = algorithm(KmsAction::ReEncryptTo, fields)?;
    let to = Cipher::newest(call, &destination, algorithm, Attribute::Encrypt).await?;
    stop_if_dry_run(fields)?;
    let re_encrypt = async |request: Decrypt<'_>| {
        call.re_encrypt(request, None, to.version, to.mechanism()).await
    };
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
        action: KmsAction,
        fields: Fields<'a>,
    ) -> Result<Self> {
        let request = KeyRequest::named(call, action, fields).await?;
        Self::newest(call, &request, algorithm(action, fields)?, Attribute::Encrypt).await
    }

    async fn for_decryption(call: &Call<'_>, source: &Source<'a>) -> Result<Self> {
        let Source { request, algorithm, version } = source;
        let Some(version) = *version else {
            return Self::newest(call, request, algorithm, Attribute::Decrypt).await;
        };
        let key = request.find(call).await?.ok_or_else(|| {
            // Clients match on this exact AWS message.
            Kind::AccessDenied.error(
                "The ciphertext refers to a customer master key that does not exist, does not \
                 exist in this region, or you are not allowed to access.",
            )
        })?;
        key.usable_version(KeyUsage::Encrypt, Attribute::Decrypt)?;
        let version = key.readable_version(key.version_number(version)?, Kind::WrongCiphertext)?;
        Self::new(key, version, request, algorithm)
    }

    /// Selects the newest version of the requested key, which must have the attribute `usage`.
    async fn newest(
        call: &Call<'_>,
        request: &KeyRequest<'_>,
        algorithm: &'a str,
        usage: Attribute,
    ) -> Result<Self> {
        let key = request.key(call).await?;
        let version = key.usable_version(KeyUsage::Encrypt, usage)?;
        Self::new(key, version, request, algorithm)
    }

    fn new(key: Key, version: KeyId, request: &KeyRequest<'_>, algorithm: &'a str) -> Result<Self> {
        let oaep = algorithms::find(&key, algorithms::for_encryption(&key), algorithm)?;
        if oaep.is_some() && !request.context.is_empty() {
            return Err(Kind::Invalid.error("RSA keys do not support an encryption context."));
        }
        let aad = Header::new(&key, version).aad(&request.context);
        Ok(Self { key, version, aad, algorithm, oaep })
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
            None => BASE64.encode(&Header::new(&self.key, self.version).join(encrypted)),
        }
    }

    pub(super) fn material_id(&self) -> Option<String> {
        self.oaep.is_none().then(|| material_id(&self.key, self.version))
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

/// The key that decrypts a request's ciphertext, before it is authorized.
struct Source<'a> {
    request: KeyRequest<'a>,
    algorithm: &'a str,
    /// The version that a symmetric ciphertext names.
    version: Option<KeyId>,
}

impl<'a> Source<'a> {
    async fn new(
        call: &Call<'_>,
        action: KmsAction,
        fields: Fields<'a>,
        blob: &[u8],
    ) -> Result<Self> {
        let algorithm = algorithm(action, fields)?;
        if algorithm != SYMMETRIC {
            let request = KeyRequest::named(call, action, fields).await?;
            return Ok(Self { request, algorithm, version: None });
        }
        let (header, ..) = Header::split(blob).ok_or_else(|| {
            Kind::WrongCiphertext.error(
                "The ciphertext was not encrypted with a symmetric hsm-kms key. For RSA, specify \
                 the key and the encryption algorithm.",
            )
        })?;
        if let Some(name) = fields.optional_string(KeyFields::new(action).key)?
            && parameters::resolve(call, name).await? != header.key
        {
            return Err(
                Kind::WrongKey.error(format!("The ciphertext was not encrypted with {name}."))
            );
        }
        let request = KeyRequest::with_id(action, fields, header.key);
        Ok(Self { request, algorithm, version: Some(header.version) })
    }
}

fn algorithm(action: KmsAction, fields: Fields<'_>) -> Result<&str> {
    Ok(fields.optional_string(KeyFields::new(action).algorithm)?.unwrap_or(SYMMETRIC))
}
