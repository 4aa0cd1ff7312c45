//! Alias operations. Aliases determine which principals may use a key, so a change must be
//! authorized for the alias and for each key involved.

use std::rc::Rc;

use hsm_kms_records::{Alias, AliasName, KmsAction, Record, Stored};
use keycore_wire::ObjectFilter;
use serde_json::{Value, json};

use super::parameters::{Page, alias_not_found, key_not_found, managed_key, resolve};
use crate::call::Call;
use crate::clock::{self, seconds};
use crate::cluster::Key;
use crate::error::{Kind, Result};
use crate::fields::Fields;

/// The limit of aliases per key. Authorization may compare each with the principal's patterns.
const MAX_ALIASES: usize = 100;

pub(super) async fn create(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let name = name(call, KmsAction::CreateAlias, fields)?;
    let key = target(call, KmsAction::CreateAlias, fields).await?;
    call.cluster.create(&Alias::new(name, key.id(), clock::now())).await?;
    forget_former_alias(call, &key).await
}

pub(super) async fn update(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let (alias, old) = find_alias(call, KmsAction::UpdateAlias, fields).await?;
    let key = target(call, KmsAction::UpdateAlias, fields).await?;
    let purpose = |key: &Key| (key.usage, key.spec.is_symmetric());
    if old.is_some_and(|old| purpose(&old) != purpose(&key)) {
        return Err(
            Kind::Invalid.error("An alias can only be moved to a key of the same type and usage.")
        );
    }
    let update = call.cluster.update(&alias, |alias| {
        (alias.key, alias.updated_at) = (key.id(), clock::now());
        Ok(())
    });
    update.await?;
    forget_former_alias(call, &key).await
}

pub(super) async fn delete(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let (alias, _) = find_alias(call, KmsAction::DeleteAlias, fields).await?;
    call.cluster.delete(&alias).await.map(|()| json!({}))
}

pub(super) async fn list(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    call.authorize(KmsAction::ListAliases)?;
    let Page { limit, after } = Page::from_fields(fields)?;
    let mut selector = ObjectFilter::All;
    if let Some(name) = fields.optional_string("KeyId")? {
        let id = resolve(call, name).await?;
        call.cluster.key(id, true).await?.ok_or_else(|| key_not_found(call, id))?;
        selector = Alias::in_group(&id.to_string());
    }
    let (aliases, next) = call.cluster.page::<Alias>(selector, after, limit).await?;
    let entries = aliases.iter().map(|Stored { record: alias, .. }| {
        json!({
            "AliasName": alias.name,
            "AliasArn": call.config().arn(&alias.name),
            "TargetKeyId": alias.key,
            "CreationDate": seconds(alias.created_at),
            "LastUpdatedDate": seconds(alias.updated_at),
        })
    });
    Ok(Page::reply("Aliases", &entries.collect::<Vec<_>>(), next))
}

/// Ends the permissions that a key kept from the alias under which it was deleted.
async fn forget_former_alias(call: &Call<'_>, key: &Key) -> Result<Value> {
    if key.options().former_alias.is_some() {
        let update = call.cluster.update(&key.stored, |entry| {
            entry.options.former_alias = None;
            Ok(())
        });
        update.await?;
    }
    Ok(json!({}))
}

fn name(call: &Call<'_>, action: KmsAction, fields: Fields<'_>) -> Result<AliasName> {
    let name = fields.string("AliasName")?.parse::<AliasName>();
    let name = name.map_err(|reason| Kind::InvalidAlias.error(format!("AliasName: {reason}")))?;
    call.authorize_resource(action, name.as_str())?;
    Ok(name)
}

/// Returns an alias, and its key unless that has been deleted.
async fn find_alias(
    call: &Call<'_>,
    action: KmsAction,
    fields: Fields<'_>,
) -> Result<(Rc<Stored<Alias>>, Option<Key>)> {
    let name = name(call, action, fields)?;
    let alias = call.cluster.record::<Alias>(name.as_str()).await?;
    let alias = alias.ok_or_else(|| alias_not_found(call, name.as_str()))?;
    let key = call.authorized_key(action.into(), alias.record.key).await?;
    Ok((alias, key))
}

async fn target(call: &Call<'_>, action: KmsAction, fields: Fields<'_>) -> Result<Key> {
    let key = managed_key(call, action, fields).await?;
    key.material.check_not_pending_deletion()?;
    if call.cluster.group::<Alias>(&key.id().to_string()).await?.len() >= MAX_ALIASES {
        return Err(
            Kind::LimitReached.error(format!("A key can have at most {MAX_ALIASES} aliases."))
        );
    }
    Ok(key)
}
