//! Parameters that many operations have: names of keys, encryption contexts, pages, dry runs.

use core::str::FromStr;

use hsm_kms_records::{Action, Alias, EncryptionContext, Uuid};
use serde_json::{Value, json};

use crate::call::{Call, NO_CONTEXT};
use crate::cluster::Key;
use crate::error::{Error, Kind, Result};
use crate::fields::{Fields, must_be};

/// Most bytes of an encryption context, in which each pair counts four more.
const MAX_CONTEXT: usize = 8192;

/// Finds a key by its id, an alias, or the ARN of either, and checks the permission.
pub(super) async fn key(
    call: &Call<'_>,
    action: Action,
    name: &str,
    context: &EncryptionContext<'_>,
) -> Result<Key> {
    let id = resolve(call, name).await?;
    call.key_for(action, id, context).await?.ok_or_else(|| no_key(call, id))
}

/// The same without aliases, which AWS does not take where a key is managed.
pub(super) async fn managed_key(call: &Call<'_>, action: Action, name: &str) -> Result<Key> {
    if resource(call, name)?.starts_with("alias/") {
        let why = format!("{} requires a key id or key ARN, not an alias.", action.name());
        return Err(Kind::Invalid.because(why));
    }
    key(call, action, name, NO_CONTEXT).await
}

pub(super) async fn resolve(call: &Call<'_>, name: &str) -> Result<Uuid> {
    let resource = resource(call, name)?;
    if resource.starts_with("alias/") {
        let alias = call.cluster.record::<Alias>(resource).await?;
        return Ok(alias.ok_or_else(|| no_alias(call, resource))?.record.key);
    }
    let id = resource.strip_prefix("key/").unwrap_or(resource).parse();
    id.map_err(|why| {
        Kind::NotFound.because(format!("Invalid keyId '{name}': {why}, or alias/NAME"))
    })
}

fn resource<'a>(call: &Call<'_>, name: &'a str) -> Result<&'a str> {
    if !name.starts_with("arn:") {
        return Ok(name);
    }
    let own = call.config().arn("");
    name.strip_prefix(&own).ok_or_else(|| {
        Kind::NotFound.because(format!("Key '{name}' does not exist: ARNs here begin with {own}"))
    })
}

/// The encryption provider of Kubernetes looks for "does not exist".
pub(super) fn no_key(call: &Call<'_>, id: Uuid) -> Error {
    Kind::NotFound.because(format!("Key '{}key/{id}' does not exist", call.config().arn("")))
}

pub(super) fn no_alias(call: &Call<'_>, name: &str) -> Error {
    Kind::NotFound.because(format!("Alias {} is not found.", call.config().arn(name)))
}

pub(super) fn context<'a>(fields: Fields<'a>, name: &str) -> Result<EncryptionContext<'a>> {
    let (mut context, mut size) = (EncryptionContext::new(), 0);
    let Some(pairs) = fields.value(name) else { return Ok(context) };
    for (key, value) in Fields::of(name, pairs)?.0 {
        let value = value.as_str().ok_or_else(|| must_be(name, "a map of strings"))?;
        size += 4 + key.len() + value.len();
        context.insert(key, value);
    }
    match size {
        ..=MAX_CONTEXT => Ok(context),
        _ => Err(must_be(name, format_args!("at most {MAX_CONTEXT} bytes"))),
    }
}

/// Ends a request that was only to be checked.
pub(super) fn end_dry_run(fields: Fields<'_>) -> Result<()> {
    match fields.flag("DryRun")? {
        true => Err(Kind::DryRun.because("The request would have been tried, but DryRun is set.")),
        false => Ok(()),
    }
}

/// The part of a list that is asked for.
pub(super) struct Page<Marker> {
    pub(super) limit: usize,
    /// The last entry of the page before.
    pub(super) after: Option<Marker>,
}

impl<Marker: FromStr + ToString + Ord> Page<Marker> {
    pub(super) fn of(fields: Fields<'_>) -> Result<Self> {
        let wrong = |_| wrong_marker();
        Ok(Self {
            limit: fields.number("Limit", 1..=1000)?.unwrap_or(100) as usize,
            after: fields.optional_text("Marker")?.map(str::parse).transpose().map_err(wrong)?,
        })
    }

    /// The reply for a whole list, which is sorted by its markers.
    pub(super) fn cut(&self, name: &str, all: impl Iterator<Item = (Marker, Value)>) -> Value {
        let mut rest = all.filter(|(marker, _)| Some(marker) > self.after.as_ref());
        let (mut markers, entries): (Vec<_>, Vec<_>) = rest.by_ref().take(self.limit).unzip();
        Self::reply(name, &entries, rest.next().and(markers.pop()))
    }

    pub(super) fn reply(name: &str, entries: &[Value], next: Option<Marker>) -> Value {
        let next = next.map(|marker| marker.to_string());
        json!({ name: entries, "Truncated": next.is_some(), "NextMarker": next })
    }
}

pub(super) fn wrong_marker() -> Error {
    Kind::InvalidMarker.because("Marker must be the last page's NextMarker.")
}
