//! Parameters shared by many operations: key names and versions.

use data_encoding::Encoding;
use hsm_kms_records::{Action, Alias, AliasName};
use keycore_wire::KeyId;
use serde_json::Value;

use crate::call::{Call, NO_CONTEXT};
use crate::cluster::Key;
use crate::error::{Kind, Result};
use crate::fields::{Fields, must_be, unsupported};

/// Rejects parameters that are in none of the lists. Empty and false values are ignored, because
/// clients send them for features that they don't use.
pub(super) fn deny_unknown(fields: Fields<'_>, lists: &[&[&str]]) -> Result<()> {
    let is_off = |value: &Value| {
        value.is_null() || value == false || value == "false" || value == "" || value == 0
    };
    let is_known = |name: &str| lists.iter().any(|list| list.contains(&name));
    match fields.0.iter().find(|(name, value)| !is_off(value) && !is_known(name)) {
        Some((other, _)) => {
            Err(unsupported(format_args!("For this request, the parameter {other}")))
        }
        None => Ok(()),
    }
}

pub(super) fn alias(name: &str) -> Result<AliasName> {
    let alias = format!("alias/{name}").parse();
    alias.map_err(|_| must_be("A key's name", "1 to 250 letters, digits or characters of _-."))
}

/// Finds a key by its name, and authorizes `action`.
pub(super) async fn key(call: &Call<'_>, action: Action, name: &str) -> Result<Key> {
    let alias = alias(name)?;
    if let Some(found) = call.cluster.record::<Alias>(alias.as_str()).await?
        && let Some(key) = call.authorized_key(action, found.record.key, NO_CONTEXT).await?
    {
        return Ok(key);
    }
    call.authorize_resource(action, alias.as_str())?;
    Err(Kind::NotFound.error(format!("encryption key not found: {name}")))
}

/// Returns the version to encrypt or sign with: `key_version`, or the newest by default.
pub(super) fn requested_version(key: &Key, fields: Fields<'_>) -> Result<u32> {
    match fields.number("key_version", 0..=u32::MAX)? {
        None | Some(0) => Ok(key.material.latest()),
        Some(number) => key.check_writable(number).map(|()| number),
    }
}

/// Rejects older versions, because the engines encrypt and sign only with the newest.
pub(super) fn check_is_latest(key: &Key, number: u32) -> Result<()> {
    match key.material.latest() {
        latest if latest == number => Ok(()),
        latest => Err(must_be("key_version", format_args!("that of the newest version, {latest}"))),
    }
}

/// A ciphertext, a signature or an HMAC: `vault:v1:` and Base64.
pub(super) struct Versioned {
    pub(super) number: u32,
    pub(super) version: KeyId,
    pub(super) bytes: Vec<u8>,
}

impl Versioned {
    pub(super) fn parse(
        key: &Key,
        input: Fields<'_>,
        name: &str,
        base64: &Encoding,
    ) -> Result<Self> {
        let parts = input.string(name)?.trim().strip_prefix("vault:v").and_then(|rest| {
            let (number, bytes) = rest.split_once(':')?;
            Some((number.parse().ok()?, base64.decode(bytes.as_bytes()).ok()?))
        });
        let (number, bytes) = parts.ok_or_else(|| must_be(name, "like vault:v1:BASE64"))?;
        Ok(Self { number, version: key.readable_version(number, Kind::Invalid)?, bytes })
    }

    pub(super) fn encode(number: u32, bytes: &[u8], base64: &Encoding) -> String {
        format!("vault:v{number}:{}", base64.encode(bytes))
    }
}
