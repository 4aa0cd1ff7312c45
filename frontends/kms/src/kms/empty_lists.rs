//! Lists of grants and custom key stores. Neither can be created, but tools list them anyway.

use hsm_kms_records::KmsAction;
use serde_json::{Value, json};

use super::parameters::{invalid_marker, managed_key};
use crate::call::Call;
use crate::error::{Kind, Result};
use crate::fields::Fields;

pub(super) async fn grants(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    managed_key(call, KmsAction::ListGrants, fields).await?;
    empty_list("Grants", fields)
}

pub(super) async fn retirable_grants(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    call.authorize(KmsAction::ListRetirableGrants)?;
    empty_list("Grants", fields)
}

pub(super) async fn custom_key_stores(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    call.authorize(KmsAction::DescribeCustomKeyStores)?;
    if fields.value("CustomKeyStoreId").or(fields.value("CustomKeyStoreName")).is_some() {
        return Err(Kind::UnknownKeyStore.error("hsm-kms has no custom key stores."));
    }
    empty_list("CustomKeyStores", fields)
}

fn empty_list(name: &str, fields: Fields<'_>) -> Result<Value> {
    match fields.value("Marker") {
        Some(_) => Err(invalid_marker()),
        None => Ok(json!({ name: [], "Truncated": false })),
    }
}
