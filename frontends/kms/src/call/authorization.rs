//! Authorizes actions by the principal's permissions and the key policy.

use hsm_kms_records::{AccessRequest, Action, Alias, EncryptionContext, KeyRecord, Uuid, Verdict};

use super::Call;
use crate::cluster::Key;
use crate::error::{Error, Kind, Result};

/// The empty encryption context, for operations that have none.
pub(crate) const NO_CONTEXT: &EncryptionContext<'static> = &EncryptionContext::new();

impl Call<'_> {
    /// Looks up a key and authorizes `action` on it. Operations must obtain their keys here.
    pub(crate) async fn authorized_key(
        &self,
        action: Action,
        id: Uuid,
        context: &EncryptionContext<'_>,
    ) -> Result<Option<Key>> {
        let Some(key) = self.cluster.key(id, self.allow_cached()).await? else { return Ok(None) };
        self.audit_parameter(
            if action == Action::ReEncryptFrom { "sourceKeyArn" } else { "keyArn" },
            key.arn(),
        );
        self.authorize_key(action, key.record(), context).await?;
        Ok(Some(key))
    }

    /// Authorizes an action that involves no key.
    pub(crate) fn authorize(&self, action: Action) -> Result<()> {
        match self.caller.principal().allows_action(action) {
            true => Ok(()),
            false => Err(self.access_denied(action, "*", "that is not among its actions")),
        }
    }

    /// Authorizes an action on a resource without a policy: `alias/NAME` or `xks/LABEL`.
    pub(crate) fn authorize_resource(&self, action: Action, name: &str) -> Result<()> {
        self.authorize(action)?;
        match self.caller.principal().allows_key(name) {
            true => Ok(()),
            false => Err(self.access_denied(action, name, "that is not among its keys")),
        }
    }

    /// Authorizes an action on a key.
    pub(crate) async fn authorize_key(
        &self,
        action: Action,
        key: &KeyRecord,
        context: &EncryptionContext<'_>,
    ) -> Result<()> {
        let principal = self.caller.principal();
        let arn = || self.config().arn(format_args!("key/{}", key.id));
        let verdict = key.policy.as_ref().map_or(Verdict::LeftToPrincipal, |policy| {
            let account = &self.config().account;
            let principal = &principal.name;
            policy.decide(&AccessRequest { account, principal, action, key: &arn(), context })
        });
        let reason = match verdict {
            Verdict::Allowed => return Ok(()),
            Verdict::Denied => "the key policy denies it",
            Verdict::NotAllowed => "the key policy does not allow it",
            Verdict::LeftToPrincipal if !principal.allows_action(action) => {
                "that is not among its actions"
            }
            Verdict::LeftToPrincipal if self.matches_key_patterns(key).await? => return Ok(()),
            Verdict::LeftToPrincipal => "that is not among its keys",
        };
        Err(self.access_denied(action, &arn(), reason))
    }

    async fn matches_key_patterns(&self, key: &KeyRecord) -> Result<bool> {
        let principal = self.caller.principal();
        let id = key.id.to_string();
        Ok(principal.allows_keys_created_by(key.creator.as_ref())
            || principal.allows_key(&format!("key/{id}"))
            || self
                .cluster
                .group::<Alias>(&id)
                .await?
                .keys()
                .any(|alias| principal.allows_key(alias)))
    }

    fn access_denied(&self, action: Action, resource: &str, reason: &str) -> Error {
        Kind::AccessDenied.error(format!(
            "User: {} is not authorized to perform: kms:{} on resource: {resource} because \
             {reason}",
            self.principal_arn,
            action.name(),
        ))
    }
}
