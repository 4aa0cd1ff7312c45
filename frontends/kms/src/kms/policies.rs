//! Key policy operations.

use hsm_kms_records::{KmsAction, Policy, Principal};
use keycore_wire::MAX_OBJECT;
use serde_json::{Value, json};

use super::parameters::{Page, managed_key};
use crate::call::Call;
use crate::cluster::{Key, KeyProperties};
use crate::error::{Kind, Result, ResultExt};
use crate::fields::Fields;

/// The name of a key's only policy.
const POLICY_NAME: &str = "default";

pub(super) async fn read(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let text = match &key(call, KmsAction::GetKeyPolicy, fields).await?.record().policy {
        Some(policy) => policy.to_string(),
        None => Policy::default_text(&call.config().account),
    };
    Ok(json!({ "Policy": text, "PolicyName": POLICY_NAME }))
}

pub(super) async fn put(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let key = key(call, KmsAction::PutKeyPolicy, fields).await?;
    let policy = validate(call, key.properties(), fields).await?;
    let update = call.cluster.update(&key.stored, |entry| {
        entry.key.policy.clone_from(&policy);
        Ok(())
    });
    update.await.map(|()| json!({}))
}

pub(super) async fn list(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    key(call, KmsAction::ListKeyPolicies, fields).await?;
    Ok(Page::from_fields(fields)?.paginate("PolicyNames", [(0_u8, POLICY_NAME.into())].into_iter()))
}

/// Parses the policy in a request. It must name only known principals, and must not lock the caller
/// out.
pub(super) async fn validate(
    call: &Call<'_>,
    key: KeyProperties<'_>,
    fields: Fields<'_>,
) -> Result<Option<Policy>> {
    let malformed = |reason: String| Kind::MalformedPolicy.error(reason);
    let text = fields.string("Policy")?;
    if text.len() > MAX_OBJECT {
        return Err(
            Kind::LimitReached.error(format!("A policy must be at most {MAX_OBJECT} bytes."))
        );
    }
    let policy = text.parse::<Policy>().map_err(|reason| malformed(reason.to_string()))?;
    let arn = call.config().arn(format_args!("key/{}", key.entry.key.id));
    policy.check_resources(&arn).map_err(|reason| malformed(reason.to_string()))?;
    let own_account = &call.config().account;
    for (account, user) in policy.principals() {
        if account != own_account {
            return Err(malformed(format!(
                "The policy names the account {account}; this is {own_account}."
            )));
        }
        if let Some(user) = user
            && call.cluster.record::<Principal>(user.as_str()).await?.is_none()
        {
            return Err(malformed(format!("The policy names the unknown principal {user}.")));
        }
    }
    let mut changed = key.entry.clone();
    changed.key.policy = Some(policy);
    let key = KeyProperties { entry: &changed, ..key };
    let lockout_check = call.authorize_key(KmsAction::PutKeyPolicy.into(), key).await;
    if lockout_check.none_if(Kind::AccessDenied)?.is_none()
        && !fields.flag("BypassPolicyLockoutSafetyCheck")?
    {
        return Err(Kind::MalformedPolicy.error(
            "With this policy you could not change the key's policy again. Allow yourself \
             kms:PutKeyPolicy, or set BypassPolicyLockoutSafetyCheck.",
        ));
    }
    Ok(changed.key.policy)
}

async fn key(call: &Call<'_>, action: KmsAction, fields: Fields<'_>) -> Result<Key> {
    if fields.optional_string("PolicyName")?.is_some_and(|name| name != POLICY_NAME) {
        return Err(
            Kind::NotFound.error(format!("A key has one policy, which is named {POLICY_NAME}."))
        );
    }
    managed_key(call, action, fields).await
}
