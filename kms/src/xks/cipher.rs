//! Encrypt and Decrypt of the XKS API.

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::BASE64;
use keycore_wire::{Attribute, CipherMechanism, Decrypt, KeyAlgorithm, KeyId};
use serde_json::{Value, json};
use subtle::ConstantTimeEq;

use crate::call::Call;
use crate::cluster::Material;
use crate::error::{Except, Kind, Result};
use crate::fields::{Fields, must_be};

const MAX_TEXT: usize = 4300;
const MAX_AAD: usize = 8192;
const TAG: usize = 16;

/// First byte of `ciphertextMetadata`. The id of the key's version follows.
const FORMAT: u8 = 1;

pub(super) async fn encrypt(call: &Call<'_>, key: &Material, fields: Fields<'_>) -> Result<Value> {
    let (plaintext, theirs) = text_and_aad(call, fields, "plaintext")?;
    let integrity = "ciphertextDataIntegrityValueAlgorithm";
    fields.choice(integrity, &[("SHA_256", ())])?;
    let version = ready(key, Attribute::Encrypt)?;
    let metadata = [&[FORMAT][..], &version.0].concat();
    let mechanism = CipherMechanism::AesGcm { aad: &aad(&theirs, &metadata) };
    let sealed = call.encrypt(version, mechanism, &plaintext).await?;
    let (ciphertext, tag) = sealed.bytes.split_at(sealed.bytes.len().saturating_sub(TAG));
    let mut reply = json!({
        "ciphertext": BASE64.encode(ciphertext),
        "ciphertextMetadata": BASE64.encode(&metadata),
        "initializationVector": BASE64.encode(&sealed.iv),
        "authenticationTag": BASE64.encode(tag),
    });
    if fields.value(integrity).is_some() {
        // Hashed first and decrypted then, so that a bit that flips in between is noticed.
        reply["ciphertextDataIntegrityValue"] =
            integrity_value([&theirs, &metadata, &sealed.iv, ciphertext, tag]).into();
        call.note("integrityCheck", true);
        let check = Decrypt { key: version, mechanism, iv: &sealed.iv, data: &sealed.bytes };
        let opened = call.decrypt(check).await.except(Kind::WrongCiphertext)?;
        if opened.is_none_or(|opened| opened.expose().ct_ne(&plaintext).into()) {
            return Err(Kind::Internal.because("A new ciphertext did not decrypt."));
        }
    }
    Ok(reply)
}

pub(super) async fn decrypt(call: &Call<'_>, key: &Material, fields: Fields<'_>) -> Result<Value> {
    let (ciphertext, theirs) = text_and_aad(call, fields, "ciphertext")?;
    let [iv, tag, metadata] = ["initializationVector", "authenticationTag", "ciphertextMetadata"]
        .map(|name| fields.bytes(name, 0..=usize::MAX));
    let (iv, tag, metadata) = (iv?, tag?, metadata?);
    if !matches!(iv.len(), 12 | 16) {
        return Err(must_be("initializationVector", "12 or 16 bytes"));
    }
    if tag.len() != TAG {
        return Err(must_be("authenticationTag", "16 bytes"));
    }
    if metadata.len() > 20 {
        return Err(must_be("ciphertextMetadata", "at most 20 bytes"));
    }
    ready(key, Attribute::Decrypt)?;
    let version = match metadata.strip_prefix(&[FORMAT]).map(TryInto::try_into) {
        Some(Ok(version)) if iv.len() == 12 => KeyId(version),
        _ => {
            return Err(
                Kind::WrongCiphertext.because("The ciphertext was not produced by this key store.")
            );
        }
    };
    key.number_of(version)?;
    let mechanism = CipherMechanism::AesGcm { aad: &aad(&theirs, &metadata) };
    let data = &[ciphertext, tag].concat();
    let plaintext = call.decrypt(Decrypt { key: version, mechanism, iv: &iv, data }).await?;
    Ok(json!({ "plaintext": BASE64.encode(plaintext.expose()) }))
}

fn text_and_aad(call: &Call<'_>, fields: Fields<'_>, name: &str) -> Result<(Vec<u8>, Vec<u8>)> {
    if fields.text("encryptionAlgorithm")? != "AES_GCM" {
        return Err(must_be("encryptionAlgorithm", "AES_GCM"));
    }
    fields.text(name)?;
    let aad = fields.bytes("additionalAuthenticatedData", 0..=MAX_AAD)?;
    call.note("aadSha256", BASE64.encode(digest(&SHA256, &aad).as_ref()));
    Ok((fields.bytes(name, 0..=MAX_TEXT)?, aad))
}

fn ready(key: &Material, usage: Attribute) -> Result<KeyId> {
    match key.key.current.algorithm {
        KeyAlgorithm::Aes256 => key.ready(usage),
        other => Err(Kind::WrongUsage.because(format!("{} is {other}, not AES-256.", key.name))),
    }
}

/// What GCM authenticates: both, each behind its length. The lengths have been checked.
fn aad(theirs: &[u8], metadata: &[u8]) -> Vec<u8> {
    [&(theirs.len() as u16).to_be_bytes()[..], theirs, &[metadata.len() as u8], metadata].concat()
}

fn integrity_value(parts: [&[u8]; 5]) -> String {
    BASE64.encode(digest(&SHA256, &parts.concat()).as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_integrity_value_is_that_of_appendix_c() {
        let [iv, ciphertext, tag] =
            ["HMrlRw85cAJUd5Ax", "ghxkK1txeDNn3q8Y", "vBxN2ncH1oEkR8WVXpmyYQ=="]
                .map(|text| BASE64.decode(text.as_bytes()).unwrap());
        let theirs = b"project=nile,department=marketing";
        let value = integrity_value([theirs, b"key_version=1", &iv, &ciphertext, &tag]);
        assert_eq!(value, "qHA/ImC9h5HsLRXqCyPmWgYx7tzyoTplzILbP0fPXsc=");
    }

    #[test]
    fn each_part_of_the_aad_has_its_length() {
        assert_eq!(aad(b"ab", b"c"), b"\0\x02ab\x01c");
    }
}
