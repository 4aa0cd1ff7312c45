//! Whether the caller may: by its own rights, and by the key's policy.

use hsm_kms_records::{Action, Alias, EncryptionContext, KeyRecord, Question, Uuid, Verdict};

use super::Call;
use crate::cluster::Key;
use crate::error::{Error, Kind, Result};

/// For operations that have no encryption context.
pub(crate) const NO_CONTEXT: &EncryptionContext<'static> = &EncryptionContext::new();

impl Call<'_> {
    /// Finds a key, if the caller may do this with it. Operations get their keys from here.
    pub(crate) async fn key_for(
        &self,
        action: Action,
        id: Uuid,
        context: &EncryptionContext<'_>,
    ) -> Result<Option<Key>> {
        let Some(key) = self.cluster.key(id, self.may_be_cached()).await? else { return Ok(None) };
        self.note(
            if action == Action::ReEncryptFrom { "sourceKeyArn" } else { "keyArn" },
            key.arn(),
        );
        self.permit_with(action, key.record(), context).await?;
        Ok(Some(key))
    }

    /// Checks an action that concerns no key.
    pub(crate) fn permit(&self, action: Action) -> Result<()> {
        match self.caller.principal().may(action) {
            true => Ok(()),
            false => Err(self.denial(action, "*", "that is not among its actions")),
        }
    }

    /// Checks an action on something without a policy: `alias/NAME` or `xks/LABEL`.
    pub(crate) fn permit_on(&self, action: Action, name: &str) -> Result<()> {
        self.permit(action)?;
        match self.caller.principal().has_key(name) {
            true => Ok(()),
            false => Err(self.denial(action, name, "that is not among its keys")),
        }
    }

    /// Checks an action on a key.
    pub(crate) async fn permit_with(
        &self,
        action: Action,
        key: &KeyRecord,
        context: &EncryptionContext<'_>,
    ) -> Result<()> {
        let principal = self.caller.principal();
        let arn = || self.config().arn(format_args!("key/{}", key.id));
        let verdict = key.policy.as_ref().map_or(Verdict::LeftToPrincipal, |policy| {
            let (account, principal) = (&self.config().account, &principal.name);
            policy.decide(&Question { account, principal, action, key: &arn(), context })
        });
        let why = match verdict {
            Verdict::Allowed => return Ok(()),
            Verdict::Denied => "the key policy denies it",
            Verdict::NotAllowed => "the key policy does not allow it",
            Verdict::LeftToPrincipal if !principal.may(action) => "that is not among its actions",
            Verdict::LeftToPrincipal if self.is_among_keys(key).await? => return Ok(()),
            Verdict::LeftToPrincipal => "that is not among its keys",
        };
        Err(self.denial(action, &arn(), why))
    }

    async fn is_among_keys(&self, key: &KeyRecord) -> Result<bool> {
        let (principal, id) = (self.caller.principal(), key.id.to_string());
        Ok(principal.has_keys_of(key.creator.as_ref())
            || principal.has_key(&format!("key/{id}"))
            || self.cluster.group::<Alias>(&id).await?.keys().any(|it| principal.has_key(it)))
    }

    fn denial(&self, action: Action, resource: &str, why: &str) -> Error {
        Kind::AccessDenied.because(format!(
            "User: {} is not authorized to perform: kms:{} on resource: {resource} because {why}",
            self.principal_arn,
            action.name(),
        ))
    }
}
