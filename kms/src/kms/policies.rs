//! Reading and writing key policies.

use hsm_kms_records::{Action, KeyRecord, Policy, Principal};
use keycore_wire::MAX_OBJECT;
use serde_json::{Value, json};

use super::parameters::{Page, managed_key};
use crate::call::{Call, NO_CONTEXT};
use crate::cluster::Key;
use crate::error::{Except, Kind, Result};
use crate::fields::Fields;

/// A key has one policy, of this name.
const NAME: &str = "default";

pub(super) async fn read(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let text = match &key(call, Action::GetKeyPolicy, fields).await?.record().policy {
        Some(policy) => policy.to_string(),
        None => Policy::default_text(&call.config().account),
    };
    Ok(json!({ "Policy": text, "PolicyName": NAME }))
}

pub(super) async fn put(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let key = key(call, Action::PutKeyPolicy, fields).await?;
    let policy = accept(call, key.record(), fields).await?;
    let change = call.cluster.change(&key.stored, |record| {
        record.policy.clone_from(&policy);
        Ok(())
    });
    change.await.map(|()| json!({}))
}

pub(super) async fn list(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    key(call, Action::ListKeyPolicies, fields).await?;
    Ok(Page::of(fields)?.cut("PolicyNames", [(0_u8, NAME.into())].into_iter()))
}

/// The policy of a request, if it names known principals and does not lock the caller out.
pub(super) async fn accept(
    call: &Call<'_>,
    key: &KeyRecord,
    fields: Fields<'_>,
) -> Result<Option<Policy>> {
    let malformed = |why: String| Kind::MalformedPolicy.because(why);
    let text = fields.text("Policy")?;
    if text.len() > MAX_OBJECT {
        return Err(
            Kind::LimitReached.because(format!("A policy must be at most {MAX_OBJECT} bytes."))
        );
    }
    let policy = text.parse::<Policy>().map_err(|why| malformed(why.to_string()))?;
    let arn = call.config().arn(format_args!("key/{}", key.id));
    policy.check_resources(&arn).map_err(|why| malformed(why.to_string()))?;
    let own = &call.config().account;
    for (account, user) in policy.principals() {
        if account != own {
            return Err(malformed(format!(
                "The policy names the account {account}; this is {own}."
            )));
        }
        if let Some(user) = user
            && call.cluster.record::<Principal>(user.as_str()).await?.is_none()
        {
            return Err(malformed(format!("The policy names the unknown principal {user}.")));
        }
    }
    let changed = KeyRecord { policy: Some(policy), ..key.clone() };
    let again = call.permit_with(Action::PutKeyPolicy, &changed, NO_CONTEXT).await;
    if again.except(Kind::AccessDenied)?.is_none()
        && !fields.flag("BypassPolicyLockoutSafetyCheck")?
    {
        return Err(Kind::MalformedPolicy.because(
            "With this policy you could not change the key's policy again. Allow yourself \
             kms:PutKeyPolicy, or set BypassPolicyLockoutSafetyCheck.",
        ));
    }
    Ok(changed.policy)
}

async fn key(call: &Call<'_>, action: Action, fields: Fields<'_>) -> Result<Key> {
    if fields.optional_text("PolicyName")?.is_some_and(|name| name != NAME) {
        return Err(Kind::NotFound.because(format!("A key has one policy, which is named {NAME}.")));
    }
    managed_key(call, action, fields.text("KeyId")?).await
}
