//! Parameters shared by many operations: key ids, encryption contexts, pagination and dry runs.

use core::str::FromStr;

use hsm_kms_records::{Action, Alias, EncryptionContext, Uuid};
use serde_json::{Value, json};

use crate::call::{Call, NO_CONTEXT};
use crate::cluster::Key;
use crate::error::{Error, Kind, Result};
use crate::fields::{Fields, must_be};

/// Size limit of an encryption context in bytes. Each pair counts four extra bytes.
const MAX_CONTEXT_LEN: usize = 8192;

/// Finds a key by its id, an alias, or the ARN of either, and authorizes `action`.
pub(super) async fn key(
    call: &Call<'_>,
    action: Action,
    name: &str,
    context: &EncryptionContext<'_>,
) -> Result<Key> {
    let id = resolve(call, name).await?;
    call.authorized_key(action, id, context).await?.ok_or_else(|| key_not_found(call, id))
}

/// Like [`key`], but rejects aliases, as AWS does for key management operations.
pub(super) async fn managed_key(call: &Call<'_>, action: Action, name: &str) -> Result<Key> {
    if resource(call, name)?.starts_with("alias/") {
        let reason = format!("{} requires a key id or key ARN, not an alias.", action.name());
        return Err(Kind::Invalid.error(reason));
    }
    key(call, action, name, NO_CONTEXT).await
}

pub(super) async fn resolve(call: &Call<'_>, name: &str) -> Result<Uuid> {
    let resource = resource(call, name)?;
    if resource.starts_with("alias/") {
        let alias = call.cluster.record::<Alias>(resource).await?;
        return Ok(alias.ok_or_else(|| alias_not_found(call, resource))?.record.key);
    }
    let id = resource.strip_prefix("key/").unwrap_or(resource).parse();
    id.map_err(|reason| {
        Kind::NotFound.error(format!("Invalid keyId '{name}': {reason}, or alias/NAME"))
    })
}

fn resource<'a>(call: &Call<'_>, name: &'a str) -> Result<&'a str> {
    if !name.starts_with("arn:") {
        return Ok(name);
    }
    let prefix = call.config().arn("");
    name.strip_prefix(&prefix).ok_or_else(|| {
        Kind::NotFound.error(format!("Key '{name}' does not exist: ARNs here begin with {prefix}"))
    })
}

/// The Kubernetes encryption provider matches on "does not exist".
pub(super) fn key_not_found(call: &Call<'_>, id: Uuid) -> Error {
    Kind::NotFound.error(format!("Key '{}key/{id}' does not exist", call.config().arn("")))
}

pub(super) fn alias_not_found(call: &Call<'_>, name: &str) -> Error {
    Kind::NotFound.error(format!("Alias {} is not found.", call.config().arn(name)))
}

pub(super) fn context<'a>(fields: Fields<'a>, name: &str) -> Result<EncryptionContext<'a>> {
    let mut context = EncryptionContext::new();
    let mut size = 0;
    let Some(pairs) = fields.value(name) else { return Ok(context) };
    for (key, value) in Fields::from_value(name, pairs)?.0 {
        let value = value.as_str().ok_or_else(|| must_be(name, "a map of strings"))?;
        size += 4 + key.len() + value.len();
        context.insert(key, value);
    }
    match size {
        ..=MAX_CONTEXT_LEN => Ok(context),
        _ => Err(must_be(name, format_args!("at most {MAX_CONTEXT_LEN} bytes"))),
    }
}

/// Fails with [`Kind::DryRun`] if `DryRun` is set.
pub(super) fn stop_if_dry_run(fields: Fields<'_>) -> Result<()> {
    match fields.flag("DryRun")? {
        true => Err(Kind::DryRun.error("The request would have been tried, but DryRun is set.")),
        false => Ok(()),
    }
}

/// The pagination parameters of a list operation.
pub(super) struct Page<Marker> {
    pub(super) limit: usize,
    /// The last entry of the previous page.
    pub(super) after: Option<Marker>,
}

impl<Marker: FromStr + ToString + Ord> Page<Marker> {
    pub(super) fn from_fields(fields: Fields<'_>) -> Result<Self> {
        let invalid = |_| invalid_marker();
        Ok(Self {
            limit: fields.number("Limit", 1..=1000)?.unwrap_or(100) as usize,
            after: fields
                .optional_string("Marker")?
                .map(str::parse)
                .transpose()
                .map_err(invalid)?,
        })
    }

    /// Builds the reply for this page from the complete list, which must be sorted by marker.
    pub(super) fn paginate(&self, name: &str, all: impl Iterator<Item = (Marker, Value)>) -> Value {
        let mut rest = all.filter(|(marker, _)| Some(marker) > self.after.as_ref());
        let (mut markers, entries): (Vec<_>, Vec<_>) = rest.by_ref().take(self.limit).unzip();
        Self::reply(name, &entries, rest.next().and(markers.pop()))
    }

    pub(super) fn reply(name: &str, entries: &[Value], next: Option<Marker>) -> Value {
        let next = next.map(|marker| marker.to_string());
        json!({ name: entries, "Truncated": next.is_some(), "NextMarker": next })
    }
}

pub(super) fn invalid_marker() -> Error {
    Kind::InvalidMarker.error("Marker must be the last page's NextMarker.")
}
