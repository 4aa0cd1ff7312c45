//! `sys/capabilities-self`: the caller's permissions, in the terms of Vault's policies.

use hsm_kms_records::KmsAction;
use keycore_wire::KeyClass;
use serde_json::{Map, Value};

use super::creation;
use super::parameters::KeyName;
use super::reply::Reply;
use super::route::{Operation, Route};
use crate::call::Call;
use crate::error::{Kind, Result, ResultExt};
use crate::fields::{Fields, missing, must_be};

/// The limit of paths in a request. Each may need a lookup of its key.
const MAX_PATHS: usize = 100;

/// The capabilities in Vault's order, each with its method.
const CAPABILITIES: [(&str, &str); 5] = [
    ("create", "POST"),
    ("delete", "DELETE"),
    ("list", "LIST"),
    ("read", "GET"),
    ("update", "POST"),
];

pub(super) async fn read(call: &Call<'_>, fields: Fields<'_>) -> Result<Reply> {
    let paths = paths(fields)?;
    let mut data = Map::new();
    for &path in &paths {
        let segments: Vec<_> = path.split('/').filter(|part| !part.is_empty()).collect();
        let mut granted = Vec::new();
        for (capability, method) in CAPABILITIES {
            if let Some(route) = Route::find(method, &segments, &call.config().transit_mounts)
                && is_allowed(call, &route, capability == "create").await?
            {
                granted.push(capability);
            }
        }
        if granted.is_empty() {
            granted.push("deny");
        }
        if paths.len() == 1 {
            data.insert("capabilities".to_owned(), granted.clone().into());
        }
        data.insert(path.to_owned(), granted.into());
    }
    Ok(Reply::repeating(data.into()))
}

/// Returns `paths` or `path`: a list, or a string with commas.
fn paths(fields: Fields<'_>) -> Result<Vec<&str>> {
    let paths: Option<Vec<_>> = match fields.value("paths").or(fields.value("path")) {
        None => return Err(missing("paths")),
        Some(Value::Array(paths)) => paths.iter().map(Value::as_str).collect(),
        Some(other) => other.as_str().map(|text| text.split(',').map(str::trim).collect()),
    };
    paths
        .filter(|paths| (1..=MAX_PATHS).contains(&paths.len()) && !paths.contains(&""))
        .ok_or_else(|| must_be("paths", format_args!("1 to {MAX_PATHS} paths")))
}

/// Whether the caller may use a route, or with `creates`, create its key through it.
async fn is_allowed(call: &Call<'_>, route: &Route<'_>, creates: bool) -> Result<bool> {
    use KmsAction as Action;
    use Operation as Op;
    if route.name.is_empty() {
        return Ok(match route.operation {
            _ if creates => false,
            Op::GenerateRandom => call.authorize(Action::GenerateRandom).is_ok(),
            Op::ListKeys => call.authorize(Action::ListAliases).is_ok(),
            _ => true,
        });
    }
    let Ok(name) = &KeyName::new(route.mount, route.name) else { return Ok(false) };
    let may_create = creation::authorize(call, name).is_ok();
    let may = async |action| may_act(call, name, action).await;
    Ok(match route.operation {
        Op::CreateKey => may_create,
        Op::Encrypt if creates => may_create && may(Action::Encrypt).await?,
        _ if creates => false,
        Op::Encrypt => may(Action::Encrypt).await?,
        Op::Decrypt => may(Action::Decrypt).await?,
        Op::Rewrap => may(Action::ReEncryptTo).await? && may(Action::ReEncryptFrom).await?,
        Op::GenerateDataKey => may(Action::GenerateDataKey).await?,
        Op::GenerateDataKeyWithoutPlaintext => may(Action::GenerateDataKeyWithoutPlaintext).await?,
        Op::Sign => may(Action::Sign).await?,
        Op::Verify => may(Action::Verify).await? || may(Action::VerifyMac).await?,
        Op::Hmac => may(Action::GenerateMac).await?,
        Op::ReadKey => match name.key(call, Action::DescribeKey.into()).await {
            Ok(key) if key.spec.algorithm.class() == KeyClass::KeyPair => {
                may(Action::GetPublicKey).await?
            }
            _ => may(Action::DescribeKey).await?,
        },
        Op::ExportPublicKey => may(Action::GetPublicKey).await?,
        Op::ConfigureKey => may(Action::PutKeyPolicy).await?,
        Op::RotateKey => may(Action::RotateKeyOnDemand).await?,
        Op::TrimKey => may(Action::ScheduleKeyDeletion).await? && may(Action::PutKeyPolicy).await?,
        Op::DeleteKey => {
            call.authorize_resource(Action::DeleteAlias, name.alias.as_str()).is_ok()
                && may(Action::DeleteAlias).await?
                && may(Action::ScheduleKeyDeletion).await?
        }
        _ => false,
    })
}

/// Whether the caller may act on a key. It learns that a key is missing only if it may.
async fn may_act(call: &Call<'_>, name: &KeyName<'_>, action: KmsAction) -> Result<bool> {
    let found = Box::pin(name.key(call, action.into())).await.none_if(Kind::NotFound);
    Ok(found.none_if(Kind::AccessDenied)?.is_some())
}
