//! Parameters shared by many operations: key ids, encryption contexts, pagination and dry runs.

use core::str::FromStr;

use hsm_kms_records::{Alias, EncryptionContext, KmsAction, RequestKey, Uuid};
use serde_json::{Value, json};

use super::conditions::{self, KeyFields};
use crate::call::{Access, Call};
use crate::cluster::Key;
use crate::error::{Error, Kind, Result};
use crate::fields::Fields;

/// One action of a request, and the key that it is for.
pub(super) struct KeyRequest<'a> {
    action: KmsAction,
    fields: Fields<'a>,
    pub(super) id: Uuid,
    pub(super) context: EncryptionContext<'a>,
    /// For `ReEncrypt`: whether the source is also the destination.
    pub(super) is_same_key: Option<bool>,
}

impl<'a> KeyRequest<'a> {
    /// Resolves the key that the request names by its id, an alias, or the ARN of either.
    pub(super) async fn named(
        call: &Call<'_>,
        action: KmsAction,
        fields: Fields<'a>,
    ) -> Result<Self> {
        let id = resolve(call, fields.string(KeyFields::new(action).key)?).await?;
        Ok(Self::with_id(action, fields, id))
    }

    pub(super) fn with_id(action: KmsAction, fields: Fields<'a>, id: Uuid) -> Self {
        let pairs = fields.value(KeyFields::new(action).context).and_then(Value::as_object);
        let pairs = pairs.into_iter().flatten();
        let context = pairs.filter_map(|(key, value)| Some((&**key, value.as_str()?))).collect();
        Self { action, fields, id, context, is_same_key: None }
    }

    /// Looks up the key, and authorizes the action.
    pub(super) async fn find(&self, call: &Call<'_>) -> Result<Option<Key>> {
        let &Self { action, fields, id, ref context, is_same_key } = self;
        let values = &|_| {
            let mut values = conditions::values(action, fields)?;
            if let Some(name) = fields.optional_string(KeyFields::new(action).key)?
                && let Some(alias) = as_alias(call, name)?
            {
                values.push((RequestKey::RequestAlias, alias.to_owned()));
            }
            values
                .extend(is_same_key.map(|same| (RequestKey::ReEncryptOnSameKey, same.to_string())));
            Ok(values)
        };
        call.authorized_key(Access { action, context, values }, id).await
    }

    /// Like [`Self::find`], but the key must exist.
    pub(super) async fn key(&self, call: &Call<'_>) -> Result<Key> {
        self.find(call).await?.ok_or_else(|| key_not_found(call, self.id))
    }
}

/// Finds the key that a request names, and authorizes `action`.
pub(super) async fn key(call: &Call<'_>, action: KmsAction, fields: Fields<'_>) -> Result<Key> {
    KeyRequest::named(call, action, fields).await?.key(call).await
}

/// Like [`key`], but rejects aliases, as AWS does for key management operations.
pub(super) async fn managed_key(
    call: &Call<'_>,
    action: KmsAction,
    fields: Fields<'_>,
) -> Result<Key> {
    if as_alias(call, fields.string(KeyFields::new(action).key)?)?.is_some() {
        let kind = match action {
            KmsAction::CreateAlias | KmsAction::UpdateAlias => Kind::Invalid,
            _ => Kind::InvalidArn,
        };
        let action = action.name();
        return Err(kind.error(format!("{action} requires a key id or key ARN, not an alias.")));
    }
    key(call, action, fields).await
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

/// Returns `alias/NAME` if `name` is an alias or its ARN.
fn as_alias<'a>(call: &Call<'_>, name: &'a str) -> Result<Option<&'a str>> {
    Ok(Some(resource(call, name)?).filter(|resource| resource.starts_with("alias/")))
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
            limit: fields.integer("Limit")?.unwrap_or(100) as usize,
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
