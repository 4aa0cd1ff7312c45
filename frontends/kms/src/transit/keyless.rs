//! random and hash.

use data_encoding::{BASE64, Encoding, HEXLOWER};
use hsm_kms_records::KmsAction;
use keycore_wire::HashAlgorithm;
use serde_json::json;

use super::hash;
use super::reply::Reply;
use crate::call::Call;
use crate::error::Result;
use crate::fields::{Fields, must_be, unsupported};

/// Vault's limit, in bytes.
const MAX_RANDOM_LEN: u32 = 128 * 1024;

pub(super) async fn random(call: &Call<'_>, fields: Fields<'_>) -> Result<Reply> {
    let length = fields.number("bytes", 1..=MAX_RANDOM_LEN)?.unwrap_or(32);
    let encoding = encoding(fields, "base64")?;
    // The engines are the only source.
    fields.choice("source", &[("platform", ()), ("seal", ()), ("all", ())])?;
    call.authorize(KmsAction::GenerateRandom)?;
    Ok(json!({ "random_bytes": encoding.encode(&call.random(length as usize).await?) }).into())
}

/// Hashes the input. This involves no key, so it needs no permission.
pub(super) fn hash(fields: Fields<'_>) -> Result<Reply> {
    let function = hash::from_fields(fields)?;
    if function == HashAlgorithm::Sha1 {
        return Err(unsupported("Hashing with sha1"));
    }
    let encoding = encoding(fields, "hex")?;
    fields.string("input")?;
    Ok(json!({ "sum": encoding.encode(&hash::digest(function, &fields.blob("input")?)?) }).into())
}

fn encoding(fields: Fields<'_>, default: &str) -> Result<Encoding> {
    match fields.optional_string("format")?.unwrap_or(default) {
        "base64" => Ok(BASE64),
        "hex" => Ok(HEXLOWER),
        _ => Err(must_be("format", "base64 or hex")),
    }
}
