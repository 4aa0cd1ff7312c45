//! Certificates from cert-manager. The engines generate a key for each one, and sign its CSR.
//!
//! A `CertificateRequest` is immutable and is processed once. cert-manager neither retries nor
//! renews it, so this module does.

use std::cell::RefCell;

use data_encoding::BASE64;
use hsm_certs::{AlternativeName, RemoteKey, ServerNames, Subject, UriName};
use http::StatusCode;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use keycore_client::blocking::Client;
use keycore_wire::{
    Attribute, Attributes, GenerateKey, KeyAlgorithm, KeyInfo, KeyLabel, KeySelector, KeyTemplate,
};
use kube::Api;
use kube::api::{ApiResource, DeleteParams, DynamicObject, GroupVersionKind, PostParams, TypeMeta};
use serde_json::{Value, json};

use super::chain::Chain;
use super::context::{Context, Progress};
use super::engines::{find_key, idempotency_key};
use super::error::{CertificateError, ContentError, api_call, api_call_opt};
use super::records::{Asset, Issuance, Record, RecordHandle};
use crate::api::Name;
use crate::translate::Issuer;

const GROUP: &str = "cert-manager.io";
const KIND: &str = "CertificateRequest";

/// The bounds of the delay after a failed request, in seconds. The lower one also limits how often
/// a short-lived certificate is renewed.
const MIN_DELAY: i64 = 60;
const MAX_DELAY: i64 = 6 * 3600;

/// The domain of the names in the Gateways' client certificates.
const CLIENT_DOMAIN: &str = "gateway.hsm.internal";

/// The names and the purpose of a requested certificate.
#[derive(Clone)]
pub(super) struct Profile {
    usage: Attribute,
    subject: Subject,
    hosts: Vec<String>,
    names: Option<ServerNames>,
    uri: Option<UriName>,
}

impl Profile {
    pub(super) fn server(hosts: &[String]) -> Result<Self, CertificateError> {
        let names = hosts.iter().map(|host| host.parse().map(AlternativeName::Dns));
        let names = ServerNames::new(names.collect::<Result<Vec<_>, _>>()?)?;
        Ok(Self {
            usage: Attribute::TlsServer,
            subject: Subject { common_name: names.common_name(), organization: None },
            hosts: hosts.to_vec(),
            names: Some(names),
            uri: None,
        })
    }

    /// A tenant that could choose these names could impersonate any client of the issuer's CA.
    pub(super) fn client(Name { namespace, name }: &Name) -> Result<Self, CertificateError> {
        // A name that is too long is omitted, because a shortened one could be another Gateway's.
        let common_name = format!("{name}.{namespace}.{CLIENT_DOMAIN}").parse().ok();
        Ok(Self {
            usage: Attribute::TlsClient,
            subject: Subject { common_name, organization: None },
            hosts: Vec::new(),
            names: None,
            uri: Some(format!("spiffe://{CLIENT_DOMAIN}/ns/{namespace}/gateway/{name}").parse()?),
        })
    }
}

/// Requests a certificate if one is due, and follows the request.
pub(super) async fn poll(
    context: &Context,
    handle: &mut RecordHandle,
    profile: Profile,
    issuer: &Issuer,
    now: i64,
) -> Result<Progress, CertificateError> {
    if let Some(chain) = &handle.record.chain
        && !context.engines.has_key(chain.key(), profile.usage).await?
    {
        handle.record.chain = None;
    }
    let Issuance { serial, failures, renew_at, .. } = handle.record.issuance;
    if let Some(chain) = &handle.record.chain
        && now < renew_at
        && has_requested_type(context, chain.key(), issuer).await?
    {
        // The request remains if its deletion has failed.
        delete_request(&context.client, &mut handle.record).await?;
        return Ok(Progress::Done);
    }
    if handle.record.issuance.retry_at.is_some_and(|retry_at| now >= retry_at) {
        delete_request(&context.client, &mut handle.record).await?;
    }

    let id = handle.id.clone();
    let label = |serial: u32| {
        format!("hsm-gateway-{id}-{serial}").parse::<KeyLabel>().map_err(CertificateError::internal)
    };
    let key = label(serial)?;
    let keys = [Asset::Key(key.clone()), Asset::Key(label(serial.saturating_sub(1))?)];
    context.records.reserve(handle, &keys[0], now).await?;
    handle.record.use_only(&keys, now);
    let request = format!("hsm-gateway-{id}-{serial}-{failures}");
    let request = handle.record.issuance.request.get_or_insert(request).clone();
    context.records.save(handle).await?;

    let api = requests(&context.client, &handle.record);
    let object = match api_call_opt(api.get(&request)).await? {
        Some(object) => object,
        None => {
            let key = key.clone();
            let algorithm = issuer.key;
            let requested = profile.clone();
            let csr =
                context.engines.run(move |it| sign_csr(it, key, algorithm, &requested)).await?;
            let object = new_request(&request, &csr, profile.usage, issuer);
            handle.record.issuance.retry_at = None;
            match api_call(api.create(&PostParams::default(), &object)).await {
                Err(error) if error.has_status(StatusCode::NOT_FOUND) => {
                    return Err(CertificateError::NoCertManager);
                }
                created => created?,
            }
        }
    };
    let issued = match Outcome::from_status(&object.data["status"]) {
        Outcome::Waiting(reason) => {
            return Ok(Progress::Waiting(format!("{KIND} {request} is pending: {reason}")));
        }
        Outcome::Denied(reason) => return Err(CertificateError::Denied { request, reason }),
        Outcome::Failed(reason) => Err(reason),
        Outcome::Issued(pem) => {
            // Tenants can create requests, so the CSR in this one is not trusted.
            let spki = context.engines.run(move |client| public_key(client, key)).await?;
            accept(&pem, &spki, &profile.hosts, now).map_err(|error| error.to_string())
        }
    };
    let record = &mut handle.record;
    match issued {
        Ok(chain) if now < chain.not_before => {
            Ok(Progress::Waiting(format!("the certificate of {KIND} {request} is not valid yet")))
        }
        Ok(chain) => {
            record.issuance = Issuance {
                serial: serial.saturating_add(1),
                request: Some(request),
                renew_at: now + ((chain.not_after - now) * 2 / 3).max(MIN_DELAY),
                ..Issuance::default()
            };
            record.chain = Some(chain);
            record.use_only(&keys[..1], now);
            context.records.save(handle).await?;
            delete_request(&context.client, &mut handle.record).await?;
            Ok(Progress::Done)
        }
        Err(reason) => {
            if record.issuance.retry_at.is_none() {
                record.issuance.retry_at = Some(now + retry_delay(failures));
                record.issuance.failures = failures.saturating_add(1);
            }
            Err(CertificateError::Request { request, reason })
        }
    }
}

/// Deletes the record's request, if it has one.
pub(super) async fn delete_request(
    client: &kube::Client,
    record: &mut Record,
) -> Result<(), CertificateError> {
    if let Some(name) = &record.issuance.request {
        api_call_opt(requests(client, record).delete(name, &DeleteParams::default())).await?;
    }
    record.issuance.request = None;
    record.issuance.retry_at = None;
    Ok(())
}

/// The state of a request.
#[derive(Debug, Eq, PartialEq)]
enum Outcome {
    Waiting(String),
    /// Final, because an approver would deny the same request again.
    Denied(String),
    Failed(String),
    /// Contains the chain in PEM.
    Issued(Vec<u8>),
}

impl Outcome {
    fn from_status(status: &Value) -> Self {
        let condition = |kind: &str| {
            let mut all = status["conditions"].as_array().into_iter().flatten();
            all.find(|condition| condition["type"] == kind).unwrap_or(&Value::Null)
        };
        let is_true = |kind: &str| condition(kind)["status"] == "True";
        let message = |kind: &str| {
            condition(kind)["message"].as_str().unwrap_or("no message from cert-manager").to_owned()
        };
        let reason = &condition("Ready")["reason"];
        if is_true("Denied") {
            Self::Denied(message("Denied"))
        } else if reason == "Denied" {
            Self::Denied(message("Ready"))
        } else if is_true("InvalidRequest") {
            Self::Failed(message("InvalidRequest"))
        } else if reason == "Failed" {
            Self::Failed(message("Ready"))
        } else if !is_true("Approved") {
            Self::Waiting("it needs approval".to_owned())
        } else if is_true("Ready") {
            let encoded = status["certificate"].as_str().unwrap_or_default();
            Self::Issued(BASE64.decode(encoded.as_bytes()).unwrap_or_default())
        } else {
            Self::Waiting(message("Ready"))
        }
    }
}

fn requests(client: &kube::Client, record: &Record) -> Api<DynamicObject> {
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, "v1", KIND));
    Api::namespaced_with(client.clone(), &record.namespace, &resource)
}

fn new_request(name: &str, csr: &str, usage: Attribute, issuer: &Issuer) -> DynamicObject {
    let purpose = if usage == Attribute::TlsClient { "client auth" } else { "server auth" };
    DynamicObject {
        types: Some(TypeMeta { api_version: format!("{GROUP}/v1"), kind: KIND.to_owned() }),
        metadata: ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() },
        data: json!({ "spec": {
            "request": BASE64.encode(csr.as_bytes()),
            "issuerRef": { "group": issuer.group, "kind": issuer.kind, "name": issuer.name },
            "duration": issuer.duration.map(|duration| format!("{}s", duration.as_secs())),
            // cert-manager's webhook requires the same usages as in the CSR.
            "usages": ["digital signature", purpose],
        }}),
    }
}

/// Generates the key unless an earlier attempt has, and returns its CSR in PEM.
fn sign_csr(
    client: &RefCell<Client>,
    label: KeyLabel,
    algorithm: Option<KeyAlgorithm>,
    Profile { usage, subject, names, uri, .. }: &Profile,
) -> Result<String, CertificateError> {
    let key = match find_key(client, KeySelector::Label(label.clone()))? {
        Some(key) => key,
        None => generate(client, KeyTemplate::new(label, Attributes::of(&[*usage])), algorithm)?,
    };
    if !key.is_confined() {
        return Err(CertificateError::ForeignKey(key.label));
    }
    let key = RemoteKey::load(client, KeySelector::Id(key.id))?;
    Ok(hsm_certs::request_with_uris(&key, subject, names.as_ref(), uri.as_slice())?)
}

/// Generates a key. Without a `requested` type it is P-384, or P-256 if a device lacks that.
fn generate(
    client: &RefCell<Client>,
    template: KeyTemplate,
    requested: Option<KeyAlgorithm>,
) -> Result<KeyInfo, CertificateError> {
    let algorithm = requested.unwrap_or(hsm_certs::DEFAULT_KEY_ALGORITHM);
    let request = GenerateKey { idempotency_key: idempotency_key()?, algorithm, template };
    let generated = client.borrow_mut().call(&request);
    match generated {
        Err(refusal) if requested.is_none() && hsm_certs::is_key_type_refused(&refusal) => {
            tracing::warn!(%refusal, "generating a P-256 key, which is no longer recommended");
            generate(client, request.template, Some(hsm_certs::FALLBACK_KEY_ALGORITHM))
        }
        generated => Ok(generated?),
    }
}

/// Whether a certificate's key has the type that `issuer` requests.
async fn has_requested_type(
    context: &Context,
    key: KeySelector,
    issuer: &Issuer,
) -> Result<bool, CertificateError> {
    // Other types have a record of their own. Without a type, any key stays until the renewal.
    if issuer.key != Some(KeyAlgorithm::P256) {
        return Ok(true);
    }
    let key = context.engines.run(move |client| find_key(client, key)).await?;
    Ok(key.is_some_and(|key| key.algorithm == KeyAlgorithm::P256))
}

/// Returns a key's SubjectPublicKeyInfo. For a deleted key it is empty, and matches no certificate.
fn public_key(client: &RefCell<Client>, label: KeyLabel) -> Result<Vec<u8>, CertificateError> {
    match find_key(client, KeySelector::Label(label))? {
        Some(key) if !key.is_confined() => Err(CertificateError::ForeignKey(key.label)),
        Some(key) => Ok(RemoteKey::load(client, KeySelector::Id(key.id))?.subject().spki()),
        None => Ok(Vec::new()),
    }
}

/// Checks an issued chain, because an issuer may change anything that was requested.
fn accept(pem: &[u8], spki: &[u8], hosts: &[String], now: i64) -> Result<Chain, ContentError> {
    let chain = Chain::for_key(pem, spki)?;
    match hosts.iter().find(|host| !chain.covers(host)) {
        Some(host) => Err(ContentError::NameMismatch(host.clone())),
        None if chain.not_after <= now => Err(ContentError::Expired),
        None => Ok(chain),
    }
}

/// Quadruples with each failure, to stay below Let's Encrypt's five failed validations an hour.
fn retry_delay(failures: u32) -> i64 {
    MIN_DELAY.saturating_mul(4_i64.saturating_pow(failures)).min(MAX_DELAY)
}

#[cfg(test)]
mod tests {
    use rcgen::PublicKeyData;

    use super::*;

    #[test]
    fn only_an_approved_and_ready_request_is_issued() {
        let approved = ("Approved", "True", "Policy");
        let ready = ("Ready", "True", "Issued");
        let waiting = |text: &str| Outcome::Waiting(text.to_owned());
        for (conditions, expected) in [
            (vec![], waiting("it needs approval")),
            (vec![ready], waiting("it needs approval")),
            (vec![approved, ("Ready", "False", "Pending")], waiting("Ready")),
            (vec![approved, ready], Outcome::Issued(b"pem".to_vec())),
            (vec![("Denied", "True", "Policy"), ready], Outcome::Denied("Denied".to_owned())),
            (vec![("Ready", "False", "Denied")], Outcome::Denied("Ready".to_owned())),
            (vec![approved, ("Ready", "False", "Failed")], Outcome::Failed("Ready".to_owned())),
            (
                vec![approved, ("InvalidRequest", "True", "BadConfig")],
                Outcome::Failed("InvalidRequest".to_owned()),
            ),
        ] {
            let conditions = conditions.into_iter().map(|(kind, status, reason)| {
                json!({ "type": kind, "status": status, "reason": reason, "message": kind })
            });
            let status =
                json!({ "conditions": conditions.collect::<Vec<_>>(), "certificate": "cGVt" });
            assert_eq!(Outcome::from_status(&status), expected, "{status}");
        }
        assert_eq!(Outcome::from_status(&Value::Null), waiting("it needs approval"));
    }

    #[test]
    fn an_issued_chain_must_match_the_key_and_the_host() {
        let issued = rcgen::generate_simple_self_signed(["*.a.example".to_owned()]).unwrap();
        let pem = issued.cert.pem();
        let spki = issued.signing_key.subject_public_key_info();
        let error = |spki: &[u8], host: &str, now| {
            accept(pem.as_bytes(), spki, &["www.a.example", host].map(str::to_owned), now).err()
        };
        assert_eq!(error(&spki, "*.a.example", 0), None);
        assert_eq!(error(&[], "*.a.example", 0), Some(ContentError::KeyMismatch));
        assert!(matches!(error(&spki, "b.example", 0), Some(ContentError::NameMismatch(_))));
        assert_eq!(error(&spki, "*.a.example", i64::MAX), Some(ContentError::Expired));
    }

    #[test]
    fn the_retry_delay_grows_to_its_limit() {
        assert_eq!([0, 1, 2, 5, u32::MAX].map(retry_delay), [60, 240, 960, MAX_DELAY, MAX_DELAY]);
    }
}
