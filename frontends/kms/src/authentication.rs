//! Authenticates requests by SigV4 signature or Transit token.

use std::rc::Rc;

use hsm_kms_records::{AccessKey, AccessKeyId, Credential, Principal, Stored};
use subtle::ConstantTimeEq;
use time::OffsetDateTime;

use crate::cluster::Cluster;
use crate::error::{Error, Kind, Result};
use crate::message::Request;
use crate::sigv4::Signature;

/// An authenticated principal and its access key. Only this module can construct one.
pub(crate) struct Caller {
    access_key: Rc<Stored<AccessKey>>,
    principal: Rc<Stored<Principal>>,
    uses_tls: bool,
}

impl Caller {
    /// Authenticates a request by its SigV4 signature.
    pub(crate) async fn from_signature(
        cluster: Cluster<'_>,
        request: &Request,
        body: &[u8],
        api: SignedApi<'_>,
    ) -> Result<Self> {
        let service = match api {
            SignedApi::Kms => "kms",
            SignedApi::Sts => "sts",
            SignedApi::Xks { .. } => "kms-xks-proxy",
        };
        let signature = Signature::parse(request, body, service, OffsetDateTime::now_utc())?;
        let access_key = find_access_key(cluster, signature.access_key).await?;
        let credential = &access_key.record.credential;
        let secret = credential.secret().ok_or_else(|| wrong_api(credential))?;
        let date_key = cluster.date_key(secret, signature.day).await?;
        signature.verify(date_key.as_deref().ok_or_else(invalid_credentials)?)?;
        match (credential, api) {
            (Credential::Kms { .. }, SignedApi::Kms | SignedApi::Sts) => {}
            (Credential::Xks { prefix, .. }, SignedApi::Xks { prefix: requested })
                if prefix.as_str() == requested => {}
            (Credential::Xks { prefix, .. }, SignedApi::Xks { .. }) => {
                let reason = format!("This access key is for the path {prefix}/kms/xks/v1.");
                return Err(Kind::UnknownOperation.error(reason));
            }
            _ => return Err(wrong_api(credential)),
        }
        Self::from_access_key(cluster, request, access_key).await
    }

    /// Authenticates a request to the Transit API.
    pub(crate) async fn from_token(cluster: Cluster<'_>, request: &Request) -> Result<Self> {
        let token = token(request)?;
        let access_key =
            find_access_key(cluster, token.split_once('.').ok_or_else(invalid_credentials)?.0)
                .await?;
        let Credential::Transit { token_hash } = &access_key.record.credential else {
            return Err(wrong_api(&access_key.record.credential));
        };
        if token_hash.ct_ne(&Credential::token_hash(token)).into() {
            return Err(invalid_credentials());
        }
        Self::from_access_key(cluster, request, access_key).await
    }

    async fn from_access_key(
        cluster: Cluster<'_>,
        request: &Request,
        access_key: Rc<Stored<AccessKey>>,
    ) -> Result<Self> {
        let principal = cluster.record(access_key.record.principal.as_str()).await?;
        let uses_tls = request.header("x-forwarded-proto") == Some("https");
        Ok(Self { access_key, principal: principal.ok_or_else(invalid_credentials)?, uses_tls })
    }

    /// Returns whether a reverse proxy received the request over TLS. The gateway listens only
    /// locally, and hsm-proxy overwrites the header, so a remote client can't forge this.
    pub(crate) fn uses_tls(&self) -> bool {
        self.uses_tls
    }

    pub(crate) fn principal(&self) -> &Principal {
        &self.principal.record
    }

    pub(crate) fn access_key(&self) -> &AccessKey {
        &self.access_key.record
    }
}

/// An API whose requests are signed.
#[derive(Clone, Copy)]
pub(crate) enum SignedApi<'a> {
    Kms,
    Sts,
    Xks { prefix: &'a str },
}

/// Returns the Transit token of a request, without verifying it.
pub(crate) fn token(request: &Request) -> Result<&str> {
    // Ceph sends the header twice.
    let mut values = request.head.headers.get_all("x-vault-token").iter();
    let token = match values.next().filter(|value| !value.is_empty()) {
        Some(first) if values.all(|other| other == first) => first.to_str().ok(),
        Some(_) => return Err(invalid_credentials()),
        None => request.header("authorization").and_then(|value| value.strip_prefix("Bearer ")),
    };
    token.ok_or_else(|| Kind::NoCredentials.error("missing client token"))
}

/// Looks up an access key. All of them are cached as one group, so requests with invented ids cause
/// no per-id lookups in the engines.
async fn find_access_key(cluster: Cluster<'_>, id: &str) -> Result<Rc<Stored<AccessKey>>> {
    id.parse::<AccessKeyId>().map_err(|_| invalid_credentials())?;
    if let Some(found) = cluster.group("").await?.get(id) {
        return Ok(Rc::clone(found));
    }
    // The key may have been created since the cache was filled.
    cluster.refresh_on_unknown_key().await?;
    cluster.group("").await?.get(id).cloned().ok_or_else(invalid_credentials)
}

fn invalid_credentials() -> Error {
    Kind::UnknownClient.error("The access key or token is not valid.")
}

fn wrong_api(credential: &Credential) -> Error {
    Kind::UnknownClient
        .error(format!("This access key was created with --for {}.", credential.api()))
}
