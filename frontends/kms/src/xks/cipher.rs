//! Encrypt and Decrypt of the XKS API.

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::BASE64;
use keycore_wire::{Attribute, CipherMechanism, Decrypt, KeyAlgorithm, KeyId};
use serde_json::{Value, json};
use subtle::ConstantTimeEq;

use crate::call::Call;
use crate::cluster::Material;
use crate::error::{Kind, Result, ResultExt};
use crate::fields::{Fields, must_be};

const MAX_TEXT_LEN: usize = 4300;
const MAX_AAD_LEN: usize = 8192;
const TAG_LEN: usize = 16;

/// First byte of `ciphertextMetadata`. The id of the key's version follows.
const FORMAT: u8 = 1;

pub(super) async fn encrypt(call: &Call<'_>, key: &Material, fields: Fields<'_>) -> Result<Value> {
    let (plaintext, client_aad) = text_and_aad(call, fields, "plaintext")?;
    let integrity = "ciphertextDataIntegrityValueAlgorithm";
    fields.choice(integrity, &[("SHA_256", ())])?;
    let version = usable_version(key, Attribute::Encrypt)?;
    let metadata = [&[FORMAT][..], &version.0].concat();
    let mechanism = CipherMechanism::AesGcm { aad: &aad(&client_aad, &metadata) };
    let encrypted = call.encrypt(version, mechanism, &plaintext).await?;
    let (ciphertext, tag) = encrypted.bytes.split_at(encrypted.bytes.len().saturating_sub(TAG_LEN));
    let mut reply = json!({
        "ciphertext": BASE64.encode(ciphertext),
        "ciphertextMetadata": BASE64.encode(&metadata),
        "initializationVector": BASE64.encode(&encrypted.iv),
        "authenticationTag": BASE64.encode(tag),
    });
    if fields.value(integrity).is_some() {
        // Hash first, then verify by decrypting, so that a bit flip between the two steps is
        // detected.
        reply["ciphertextDataIntegrityValue"] =
            integrity_value([&client_aad, &metadata, &encrypted.iv, ciphertext, tag]).into();
        call.audit_parameter("integrityCheck", true);
        let check = Decrypt { key: version, mechanism, iv: &encrypted.iv, data: &encrypted.bytes };
        let decrypted = call.decrypt(check).await.none_if(Kind::WrongCiphertext)?;
        if decrypted.is_none_or(|decrypted| decrypted.expose().ct_ne(&plaintext).into()) {
            return Err(Kind::Internal.error("A new ciphertext did not decrypt."));
        }
    }
    Ok(reply)
}

pub(super) async fn decrypt(call: &Call<'_>, key: &Material, fields: Fields<'_>) -> Result<Value> {
    let (ciphertext, client_aad) = text_and_aad(call, fields, "ciphertext")?;
    let [iv, tag, metadata] = ["initializationVector", "authenticationTag", "ciphertextMetadata"]
        .map(|name| fields.bytes(name, 0..=usize::MAX));
    let iv = iv?;
    let tag = tag?;
    let metadata = metadata?;
    if !matches!(iv.len(), 12 | 16) {
        return Err(must_be("initializationVector", "12 or 16 bytes"));
    }
    if tag.len() != TAG_LEN {
        return Err(must_be("authenticationTag", "16 bytes"));
    }
    if metadata.len() > 20 {
        return Err(must_be("ciphertextMetadata", "at most 20 bytes"));
    }
    usable_version(key, Attribute::Decrypt)?;
    let version = match metadata.strip_prefix(&[FORMAT]).map(TryInto::try_into) {
        Some(Ok(version)) if iv.len() == 12 => KeyId(version),
        _ => {
            return Err(
                Kind::WrongCiphertext.error("The ciphertext was not produced by this key store.")
            );
        }
    };
    key.version_number(version)?;
    let mechanism = CipherMechanism::AesGcm { aad: &aad(&client_aad, &metadata) };
    let data = &[ciphertext, tag].concat();
    let plaintext = call.decrypt(Decrypt { key: version, mechanism, iv: &iv, data }).await?;
    Ok(json!({ "plaintext": BASE64.encode(plaintext.expose()) }))
}

fn text_and_aad(call: &Call<'_>, fields: Fields<'_>, name: &str) -> Result<(Vec<u8>, Vec<u8>)> {
    if fields.string("encryptionAlgorithm")? != "AES_GCM" {
        return Err(must_be("encryptionAlgorithm", "AES_GCM"));
    }
    fields.string(name)?;
    let aad = fields.bytes("additionalAuthenticatedData", 0..=MAX_AAD_LEN)?;
    call.audit_parameter("aadSha256", BASE64.encode(digest(&SHA256, &aad).as_ref()));
    Ok((fields.bytes(name, 0..=MAX_TEXT_LEN)?, aad))
}

fn usable_version(key: &Material, usage: Attribute) -> Result<KeyId> {
    match key.key.current.algorithm {
        KeyAlgorithm::Aes256 => key.usable_version(usage),
        other => Err(Kind::WrongUsage.error(format!("{} is {other}, not AES-256.", key.name))),
    }
}

/// Returns the AAD for GCM: both parts, each prefixed with its length. The caller has checked the
/// lengths.
fn aad(client_aad: &[u8], metadata: &[u8]) -> Vec<u8> {
    [&(client_aad.len() as u16).to_be_bytes()[..], client_aad, &[metadata.len() as u8], metadata]
        .concat()
}

fn integrity_value(parts: [&[u8]; 5]) -> String {
    BASE64.encode(digest(&SHA256, &parts.concat()).as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integrity_value_matches_appendix_c() {
        let [iv, ciphertext, tag] =
            ["HMrlRw85cAJUd5Ax", "ghxkK1txeDNn3q8Y", "vBxN2ncH1oEkR8WVXpmyYQ=="]
                .map(|text| BASE64.decode(text.as_bytes()).unwrap());
        let client_aad = b"project=nile,department=marketing";
        let value = integrity_value([client_aad, b"key_version=1", &iv, &ciphertext, &tag]);
        assert_eq!(value, "qHA/ImC9h5HsLRXqCyPmWgYx7tzyoTplzILbP0fPXsc=");
    }

    #[test]
    fn aad_parts_are_length_prefixed() {
        assert_eq!(aad(b"ab", b"c"), b"\0\x02ab\x01c");
    }
}
