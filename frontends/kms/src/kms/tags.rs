//! Key tag operations.

use std::collections::BTreeSet;

use data_encoding::HEXLOWER;
use hsm_kms_records::{KeyRecord, KmsAction};
use serde_json::{Value, json};

use super::keys::edit;
use super::parameters::{Page, invalid_marker, managed_key};
use crate::call::Call;
use crate::error::{Kind, Result};
use crate::fields::Fields;

const MAX_TAGS: usize = 50;

pub(super) async fn add(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    edit(call, KmsAction::TagResource, fields, |record| merge(record, fields)).await
}

pub(super) async fn remove(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    edit(call, KmsAction::UntagResource, fields, |record| {
        for name in fields.list("TagKeys")?.iter().filter_map(Value::as_str) {
            record.tags.remove(name);
        }
        Ok(())
    })
    .await
}

pub(super) async fn list(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let key = managed_key(call, KmsAction::ListResourceTags, fields).await?;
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
    let mut seen = BTreeSet::new();
    for tag in fields.list("Tags")? {
        let tag = Fields::from_value("A tag", tag)?;
        let name = tag.string("TagKey")?;
        if name.to_ascii_lowercase().starts_with("aws:") {
            return Err(Kind::InvalidTag.error(format!("The TagKey {name:?} begins with aws:.")));
        }
        if !seen.insert(name) {
            return Err(Kind::InvalidTag.error(format!("The TagKey {name:?} appears twice.")));
        }
        record.tags.insert(name.to_owned(), tag.string("TagValue")?.to_owned());
    }
    match record.tags.len() {
        ..=MAX_TAGS => Ok(()),
        _ => Err(Kind::InvalidTag.error(format!("A key can have at most {MAX_TAGS} tags."))),
    }
}
