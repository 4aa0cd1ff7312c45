//! Key tag operations.

use data_encoding::HEXLOWER;
use hsm_kms_records::{Action, KeyRecord};
use serde_json::{Value, json};

use super::keys::edit;
use super::parameters::{Page, invalid_marker, managed_key};
use crate::call::Call;
use crate::error::{Kind, Result};
use crate::fields::{Fields, missing, must_be};

const MAX_TAGS: usize = 50;

pub(super) async fn add(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    fields.value("Tags").ok_or_else(|| missing("Tags"))?;
    edit(call, Action::TagResource, fields, |record| merge(record, fields)).await
}

pub(super) async fn remove(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    fields.value("TagKeys").ok_or_else(|| missing("TagKeys"))?;
    edit(call, Action::UntagResource, fields, |record| {
        for name in fields.list("TagKeys")? {
            record.tags.remove(name.as_str().ok_or_else(|| must_be("TagKeys", "strings"))?);
        }
        Ok(())
    })
    .await
}

pub(super) async fn list(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let key = managed_key(call, Action::ListResourceTags, fields.string("KeyId")?).await?;
    // Markers must be Latin-1, but tags need not be. Hex encoding preserves their order.
    let entries = key.record().tags.iter().map(|(name, value)| {
        (HEXLOWER.encode(name.as_bytes()), json!({ "TagKey": name, "TagValue": value }))
    });
    let page = Page::<String>::from_fields(fields)?;
    if page.after.as_ref().is_some_and(|marker| HEXLOWER.decode(marker.as_bytes()).is_err()) {
        return Err(invalid_marker());
    }
    Ok(page.paginate("Tags", entries))
}

/// Adds the tags of a request to a record.
pub(super) fn merge(record: &mut KeyRecord, fields: Fields<'_>) -> Result<()> {
    for tag in fields.list("Tags")? {
        let tag = Fields::from_value("A tag", tag)?;
        tag.deny_unknown(&["TagKey", "TagValue"])?;
        let name = tag.string("TagKey")?;
        let value = tag.string("TagValue")?;
        let is_reserved = name.to_ascii_lowercase().starts_with("aws:");
        if is_reserved || !(1..=128).contains(&name.chars().count()) || value.chars().count() > 256
        {
            return Err(Kind::InvalidTag.error(format!(
                "A TagKey has 1 to 128 characters and does not begin with aws:, and a TagValue has \
                 at most 256. Change the tag {name:?}."
            )));
        }
        record.tags.insert(name.to_owned(), value.to_owned());
    }
    match record.tags.len() {
        ..=MAX_TAGS => Ok(()),
        _ => Err(Kind::LimitReached.error(format!("A key can have at most {MAX_TAGS} tags."))),
    }
}
