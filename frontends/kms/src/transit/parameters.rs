//! Parameters shared by many operations: key names, versions and the rotation period.

use data_encoding::Encoding;
use hsm_kms_records::{Alias, AliasName, KeySpec, KeyUsage, KmsAction, RequestKey};
use keycore_wire::{Attribute, KeyId};

use crate::call::{Access, Call, ConditionValues};
use crate::clock::DAY_SECS;
use crate::cluster::Key;
use crate::config::Mount;
use crate::error::{Error, Kind, Result};
use crate::fields::{Fields, must_be};

pub(super) const ROTATION_PERIOD: &str = "auto_rotate_period";

/// The name of a key in a mount.
pub(super) struct KeyName<'a> {
    pub(super) mount: &'a Mount,
    pub(super) name: &'a str,
    pub(super) alias: AliasName,
}

impl<'a> KeyName<'a> {
    pub(super) fn new(mount: &'a Mount, name: &'a str) -> Result<Self> {
        let alias = [&mount.alias_prefix, name].concat().parse().map_err(|_| {
            let max = 256_usize.saturating_sub(mount.alias_prefix.len());
            must_be("A key's name", format_args!("1 to {max} letters, digits or characters of _-."))
        })?;
        Ok(Self { mount, name, alias })
    }

    /// Finds the key, and authorizes `access`.
    pub(super) async fn key(&self, call: &Call<'_>, access: Access<'_>) -> Result<Key> {
        let values = &|spec| self.with_alias(access, spec);
        if let Some(found) = call.cluster.record::<Alias>(self.alias.as_str()).await?
            && let Some(key) =
                call.authorized_key(Access { values, ..access }, found.record.key).await?
        {
            return Ok(key);
        }
        call.authorize_resource(access.action, self.alias.as_str())?;
        Err(self.not_found())
    }

    /// Authorizes a further action on the key.
    pub(super) async fn authorize(
        &self,
        call: &Call<'_>,
        access: Access<'_>,
        key: &Key,
    ) -> Result<()> {
        let values = &|spec| self.with_alias(access, spec);
        call.authorize_key(Access { values, ..access }, key.properties()).await
    }

    /// Returns the version with this number if it can sign or encrypt, whichever `usage` is.
    pub(super) async fn writable_version(
        &self,
        call: &Call<'_>,
        key: &Key,
        number: u32,
        usage: Attribute,
    ) -> Result<KeyId> {
        let version = key.version(number)?;
        let latest = key.material.latest();
        let reason = if number == latest {
            return Ok(version);
        } else if !self.mount.settings.use_old_versions {
            "this mount does not have use-old-versions in the configuration of hsm-kms"
        } else if Box::pin(call.cluster.has_usage(key, version, usage)).await? {
            return Ok(version);
        } else {
            "this version lost its usage permanently, as in a rotation without use-old-versions"
        };
        Err(must_be("key_version", format_args!("that of the newest version, {latest}: {reason}")))
    }

    pub(super) fn not_found(&self) -> Error {
        Kind::NotFound.error(format!("encryption key not found: {}", self.name))
    }

    /// Adds `kms:RequestAlias` to the values of `access`. AWS sets it for no management action.
    fn with_alias(&self, access: Access<'_>, spec: KeySpec) -> Result<ConditionValues> {
        let mut values = (access.values)(spec)?;
        if !matches!(
            access.action,
            KmsAction::PutKeyPolicy
                | KmsAction::EnableKeyRotation
                | KmsAction::DisableKeyRotation
                | KmsAction::RotateKeyOnDemand
                | KmsAction::ScheduleKeyDeletion
        ) {
            values.push((RequestKey::RequestAlias, self.alias.to_string()));
        }
        Ok(values)
    }
}

/// Returns the newest version if the key has this usage. Unlike in the KMS API, an RSA key may have
/// both usages.
pub(super) fn usable_version(key: &Key, usage: KeyUsage, attribute: Attribute) -> Result<KeyId> {
    if !key.spec.algorithm.is_rsa() || key.usage == usage {
        return key.usable_version(usage, attribute);
    }
    key.material.usable_version(attribute).map_err(|error| match error.kind {
        Kind::WrongUsage => {
            let wanted = if usage == KeyUsage::Sign { "sign" } else { "encrypt" };
            error.with_message(&format!(
                "{} is an RSA key that can't {wanted}. Create another with usage={wanted}, or set \
                 rsa-usage for the mount in the configuration of hsm-kms.",
                key.arn()
            ))
        }
        _ => error,
    })
}

/// Returns `auto_rotate_period` in seconds. 0 disables automatic rotation.
pub(super) fn rotation_period(fields: Fields<'_>) -> Result<Option<u32>> {
    match fields.number(ROTATION_PERIOD, 0..=3650 * DAY_SECS) {
        Ok(period @ (None | Some(0 | 3600..))) => Ok(period),
        _ => Err(must_be(ROTATION_PERIOD, "0, or from 1h to 3650d")),
    }
}

/// Returns the version to encrypt or sign with: `key_version`, or the newest by default.
pub(super) fn requested_version(key: &Key, fields: Fields<'_>) -> Result<u32> {
    match fields.integer("key_version")? {
        None | Some(0) => Ok(key.material.latest()),
        Some(number) => key.check_writable(number).map(|()| number),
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
