//! Certificates from Secrets, whose keys are imported into the engines.
//!
//! Only referenced Secrets are read, and none is watched or cached. A poll fetches only the
//! Secret's version, so a key enters this process when the Secret changes, and after a restart.

use std::alloc::System;

use http::Request;
use http::header::{ACCEPT, CONNECTION};
use k8s_openapi::api::core::v1::Secret;
use keycore_wire::{
    Attribute, Attributes, ImportKey, KeyLabel, KeyTemplate, PlainKey, RefusalCode,
};
use serde_json::Value;
use zeroizing_alloc::ZeroAlloc;

use super::chain::Chain;
use super::context::{Context, Progress, SecretAccess};
use super::engines::{idempotency_key, is_refusal};
use super::error::{CertificateError, ContentError, api_call_opt};
use super::private_key::PrivateKey;
use super::records::{Asset, RecordHandle};
use crate::api::{Name, is_object_name};

/// A Secret passes through buffers of rustls, hyper and serde_json, which wipe nothing. So all
/// memory is wiped when it is freed.
#[global_allocator]
static ALLOCATOR: ZeroAlloc<System> = ZeroAlloc(System);

/// The format of `kubectl get`. Unlike the metadata, it has no annotations, in which `kubectl
/// apply` leaves a copy of the key.
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";

/// The result of reading a Secret.
#[derive(Default)]
pub(super) struct SecretSource {
    /// The version that was last read, and why it was rejected.
    last_read: Option<(String, Option<ContentError>)>,
}

impl SecretSource {
    /// Follows the Secret. After an error that is not the Secret's fault, the old chain remains.
    pub(super) async fn poll(
        &mut self,
        context: &Context,
        handle: &mut RecordHandle,
        name: &Name,
        usage: Attribute,
        now: i64,
    ) -> Result<Progress, CertificateError> {
        let result = self.update(context, handle, name, usage, now).await;
        if let Err(
            CertificateError::SecretsDisabled
            | CertificateError::NoSecret
            | CertificateError::Content(_),
        ) = result
        {
            handle.record.chain = None;
            handle.record.use_only(&[], now);
        }
        result.map(|()| Progress::Done)
    }

    async fn update(
        &mut self,
        context: &Context,
        handle: &mut RecordHandle,
        name: &Name,
        usage: Attribute,
        now: i64,
    ) -> Result<(), CertificateError> {
        if context.secrets == SecretAccess::None {
            return Err(CertificateError::SecretsDisabled);
        }
        let path = path(name).ok_or(CertificateError::NoSecret)?;
        let version = read_version(context, &path).await?;
        if let Some((_, error)) = self.last_read.as_ref().filter(|(last, _)| *last == version) {
            if let Some(error) = error {
                return Err(error.clone().into());
            }
            if let Some(chain) = &handle.record.chain
                && context.engines.has_key(chain.key(), usage).await?
            {
                return Ok(());
            }
        }
        let result = import(context, handle, &path, usage, now).await;
        self.last_read = match &result {
            Ok(()) => Some((version, None)),
            Err(CertificateError::Content(error)) => Some((version, Some(error.clone()))),
            Err(_) => None,
        };
        result
    }
}

/// Reads the Secret, imports its key unless the engines have it, and records its chain.
async fn import(
    context: &Context,
    handle: &mut RecordHandle,
    path: &str,
    usage: Attribute,
    now: i64,
) -> Result<(), CertificateError> {
    let (chain, key) = parse(&read(context, path).await?)?;
    let label = format!("hsm-gateway-import-{}", context.records.derive_id(&key.spki));
    let label: KeyLabel = label.parse().map_err(CertificateError::internal)?;
    let asset = Asset::Key(label.clone());
    context.records.reserve(handle, &asset, now).await?;
    if !context.engines.has_key(chain.key(), usage).await? {
        let request = ImportKey {
            idempotency_key: idempotency_key()?,
            template: KeyTemplate::new(label, Attributes::of(&[usage])),
            key: PlainKey::Pkcs8(key.pkcs8),
        };
        let imported =
            context.engines.run(move |client| match client.borrow_mut().call(&request) {
                Err(error) if is_refusal(&error, RefusalCode::InvalidKey) => {
                    Err(ContentError::UnsupportedKey.into())
                }
                imported => Ok(imported?),
            });
        // The task of another Secret may have imported the same key meanwhile.
        if let Err(error) = imported.await
            && !context.engines.has_key(chain.key(), usage).await?
        {
            return Err(error);
        }
    }
    handle.record.chain = Some(chain);
    handle.record.use_only(&[asset], now);
    Ok(())
}

/// Returns the Secret's path in the API; `None` if no Secret can have this name.
fn path(name: &Name) -> Option<String> {
    let Name { namespace, name } = name;
    (is_object_name(namespace) && is_object_name(name))
        .then(|| format!("/api/v1/namespaces/{namespace}/secrets/{name}"))
}

async fn read_version(context: &Context, path: &str) -> Result<String, CertificateError> {
    let request = Request::get(format!("{path}?includeObject=None")).header(ACCEPT, TABLE);
    let table: Value = send(context, request).await?;
    let version = table["metadata"]["resourceVersion"].as_str().map(str::to_owned);
    version.ok_or_else(|| CertificateError::Internal("the Secret has no version".to_owned()))
}

async fn read(context: &Context, path: &str) -> Result<Secret, CertificateError> {
    // A pooled connection would keep the response in its read buffer.
    send(context, Request::get(path).header(CONNECTION, "close")).await
}

/// Unlike kube's typed requests, this never logs a response that it can't parse.
async fn send<T: serde::de::DeserializeOwned>(
    context: &Context,
    request: http::request::Builder,
) -> Result<T, CertificateError> {
    let request = request.body(Vec::new()).map_err(CertificateError::internal)?;
    let text = api_call_opt(context.client.request_text(request)).await?;
    serde_json::from_str(&text.ok_or(CertificateError::NoSecret)?)
        .map_err(|_| CertificateError::Internal("the API server's response is invalid".to_owned()))
}

fn parse(secret: &Secret) -> Result<(Chain, PrivateKey), ContentError> {
    let entry = |name: &'static str| {
        let value = secret.data.as_ref().and_then(|data| data.get(name));
        value.filter(|value| !value.0.is_empty()).ok_or(ContentError::Missing(name))
    };
    let key = PrivateKey::from_pem(&entry("tls.key")?.0)?;
    Ok((Chain::for_key(&entry("tls.crt")?.0, &key.spki)?, key))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    fn parse_entries(certificate: &str, key: &str) -> Result<Chain, ContentError> {
        let data = [("tls.crt", certificate), ("tls.key", key)];
        let data = data.map(|(name, text)| (name.to_owned(), ByteString(text.into())));
        parse(&Secret { data: Some(data.into()), ..Secret::default() }).map(|(chain, _)| chain)
    }

    #[test]
    fn a_certificate_is_accepted_only_with_its_own_key() {
        let [own, other] = ["a.example", "b.example"]
            .map(|name| rcgen::generate_simple_self_signed([name.to_owned()]).unwrap());
        let key = own.signing_key.serialize_pem();
        // The leaf moves to the front, and a key in tls.crt doesn't reach the proxies.
        let bundle = format!("{}{key}{}", other.cert.pem(), own.cert.pem());
        assert_eq!(parse_entries(&bundle, &key).unwrap().pem, own.cert.pem() + &other.cert.pem());
        assert_eq!(parse_entries(&other.cert.pem(), &key), Err(ContentError::KeyMismatch));
        assert_eq!(parse_entries(&other.cert.pem(), ""), Err(ContentError::Missing("tls.key")));
        assert!(matches!(parse_entries("Hello", &key), Err(ContentError::InvalidChain(_))));
    }

    #[test]
    fn a_reference_cannot_leave_its_namespace() {
        let expected = "/api/v1/namespaces/a/secrets/www.tls-1";
        assert_eq!(path(&Name::new("a", "www.tls-1")).as_deref(), Some(expected));
        for name in ["", "..", "x/../../../b/secrets/tls", "x?watch=1", "x%2f"] {
            assert_eq!(path(&Name::new("a", name)), None, "{name}");
        }
    }
}
