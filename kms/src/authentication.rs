//! Finds out whose request it is.

use std::rc::Rc;

use hsm_kms_records::{AccessKey, AccessKeyId, Credential, Principal, Stored};
use subtle::ConstantTimeEq;
use time::OffsetDateTime;

use crate::cluster::Cluster;
use crate::error::{Error, Kind, Result};
use crate::message::Request;
use crate::sigv4::Signature;

/// A principal whose access key has proved the request. Only this module makes one.
pub(crate) struct Caller {
    access_key: Rc<Stored<AccessKey>>,
    principal: Rc<Stored<Principal>>,
}

impl Caller {
    /// Checks a request to the KMS API, or to the XKS API if it has an `xks_prefix`.
    pub(crate) async fn by_signature(
        cluster: Cluster<'_>,
        request: &Request,
        body: &[u8],
        xks_prefix: Option<&str>,
    ) -> Result<Self> {
        let service = if xks_prefix.is_some() { "kms-xks-proxy" } else { "kms" };
        let signature = Signature::read(request, body, service, OffsetDateTime::now_utc())?;
        let access_key = find(cluster, signature.access_key).await?;
        let credential = &access_key.record.credential;
        let secret = credential.secret().ok_or_else(|| for_another_api(credential))?;
        signature.verify(&cluster.day_key(secret, signature.day).await?.ok_or_else(unknown)?)?;
        match (credential, xks_prefix) {
            (Credential::Kms { .. }, None) => {}
            (Credential::Xks { prefix, .. }, Some(asked)) if prefix.as_str() == asked => {}
            (Credential::Xks { prefix, .. }, Some(_)) => {
                let why = format!("This access key is for the path {prefix}/kms/xks/v1.");
                return Err(Kind::UnknownOperation.because(why));
            }
            _ => return Err(for_another_api(credential)),
        }
        Self::of(cluster, access_key).await
    }

    /// Checks a request to the Transit API.
    pub(crate) async fn by_token(cluster: Cluster<'_>, request: &Request) -> Result<Self> {
        let bearer = || request.field("authorization")?.strip_prefix("Bearer ");
        let token = request.field("x-vault-token").or_else(bearer);
        let token = token.ok_or_else(|| Kind::NoCredentials.because("missing client token"))?;
        let access_key = find(cluster, token.split_once('.').ok_or_else(unknown)?.0).await?;
        let Credential::Transit { token_hash } = &access_key.record.credential else {
            return Err(for_another_api(&access_key.record.credential));
        };
        if token_hash.ct_ne(&Credential::token_hash(token)).into() {
            return Err(unknown());
        }
        Self::of(cluster, access_key).await
    }

    async fn of(cluster: Cluster<'_>, access_key: Rc<Stored<AccessKey>>) -> Result<Self> {
        let principal = cluster.record(access_key.record.principal.as_str()).await?;
        Ok(Self { access_key, principal: principal.ok_or_else(unknown)? })
    }

    pub(crate) fn principal(&self) -> &Principal {
        &self.principal.record
    }

    pub(crate) fn access_key(&self) -> &AccessKey {
        &self.access_key.record
    }
}

/// All access keys are read together, so that made-up ids cost the engines nothing.
async fn find(cluster: Cluster<'_>, id: &str) -> Result<Rc<Stored<AccessKey>>> {
    id.parse::<AccessKeyId>().map_err(|_| unknown())?;
    if let Some(found) = cluster.group("").await?.get(id) {
        return Ok(Rc::clone(found));
    }
    // It may have been made a moment ago.
    cluster.refresh_for_stranger().await?;
    cluster.group("").await?.get(id).cloned().ok_or_else(unknown)
}

fn unknown() -> Error {
    Kind::UnknownClient.because("The access key or token is not valid.")
}

fn for_another_api(credential: &Credential) -> Error {
    Kind::UnknownClient
        .because(format!("This access key was created with --for {}.", credential.api()))
}
