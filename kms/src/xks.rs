//! The External Key Store Proxy API, version 1 (`aws/aws-kms-xksproxy-api-spec`): AWS KMS itself
//! calls it. Unknown fields are taken, because KMS may add some.

use hsm_kms_records::{Action, Pattern, XksPrefix};
use http::{HeaderValue, Method, StatusCode, header};
use hyper::body::Incoming;
use keycore_client::EngineState;
use keycore_wire::{Attributes, KeyAlgorithm, KeyState};
use serde_json::{Value, json};

use crate::authentication::Caller;
use crate::body;
use crate::call::{Call, Effect};
use crate::cluster::{Gateway, Material};
use crate::error::{Error, Kind, Result};
use crate::fields::{Fields, missing, must_be};
use crate::message::{Request, Response, json_bytes, respond};

mod cipher;

/// What all paths have behind their prefix.
pub(crate) const ROOT: &str = "/kms/xks/v1/";

const METADATA: &str = "requestMetadata";

pub(crate) async fn answer(
    gateway: &Gateway,
    request: &Request,
    body: Incoming,
) -> Result<Response> {
    let Route { prefix, name, target } = Route::of(request).ok_or_else(|| {
        Kind::UnknownOperation.because("Paths must have the form [/PREFIX]/kms/xks/v1/health.")
    })?;
    if request.head.method != Method::POST {
        return Err(Kind::WrongMethod.because("Requests must use POST."));
    }
    let body = body::read(body, body::MAX_SIGNED).await?;
    let cluster = gateway.within(gateway.config.xks_deadline);
    let caller = Caller::by_signature(cluster, request, &body, Some(prefix)).await?;
    let body = body::parse(&body);
    let id = body.as_ref().ok().and_then(|it| it.fields.get(METADATA)?["kmsRequestId"].as_str());
    let id = id.map_or_else(|| request.id.to_string(), str::to_owned);
    let call = &Call::new(cluster, caller, name, &id, |kind| exception(kind).1);
    let body = call.check(body).await?;
    let fields = Fields(&body.fields);
    let metadata = call.check(metadata(fields)).await?;
    call.note(METADATA, metadata.0.clone());
    let effect = match target {
        Some((Action::DescribeKey, _)) => Effect::Manage,
        _ => Effect::Use,
    };
    let operation = async || {
        let Some((action, id)) = target else { return health(call).await };
        let key = key_for(call, action, id, metadata).await?;
        match action {
            Action::Encrypt => cipher::encrypt(call, &key, fields).await,
            Action::Decrypt => cipher::decrypt(call, &key, fields).await,
            _ => Ok(describe(&key)),
        }
    };
    let reply = call.run(effect, operation).await?;
    Ok(respond(StatusCode::OK, "application/json", json_bytes(&reply)))
}

pub(crate) fn refusal(_request: &Request, error: &Error) -> Response {
    let (status, name) = exception(error.kind);
    let printable = error.message.chars().map(|c| if matches!(c, ' '..='~') { c } else { '?' });
    let body = json!({ "errorName": name, "errorMessage": String::from_iter(printable.take(511)) });
    let mut response = respond(status, "application/json", json_bytes(&body));
    if error.kind == Kind::WrongMethod {
        response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("POST"));
    }
    response
}

fn exception(kind: Kind) -> (StatusCode, &'static str) {
    use StatusCode as Status;
    match kind {
        _ if kind.is_of_authentication() => (Status::UNAUTHORIZED, "AuthenticationFailedException"),
        Kind::AccessDenied => (Status::FORBIDDEN, "AccessDeniedException"),
        Kind::UnknownOperation => (Status::NOT_FOUND, "InvalidUriPathException"),
        Kind::WrongMethod => (Status::METHOD_NOT_ALLOWED, "UnsupportedOperationException"),
        Kind::TooLarge => (Status::NOT_IMPLEMENTED, "UnsupportedOperationException"),
        Kind::NotFound => (Status::NOT_FOUND, "KeyNotFoundException"),
        Kind::Disabled | Kind::WrongState => (Status::BAD_REQUEST, "InvalidStateException"),
        Kind::WrongUsage => (Status::BAD_REQUEST, "InvalidKeyUsageException"),
        Kind::WrongCiphertext => (Status::BAD_REQUEST, "InvalidCiphertextException"),
        Kind::Throttled => (Status::TOO_MANY_REQUESTS, "ThrottlingException"),
        Kind::Timeout => (Status::SERVICE_UNAVAILABLE, "DependencyTimeoutException"),
        Kind::Internal | Kind::LimitReached => (Status::INTERNAL_SERVER_ERROR, "InternalException"),
        _ => (Status::BAD_REQUEST, "ValidationException"),
    }
}

struct Route<'a> {
    prefix: &'a str,
    /// The operation's name in the specification.
    name: &'static str,
    /// What is done, and the id of the external key; none for the health check.
    target: Option<(Action, &'a str)>,
}

impl<'a> Route<'a> {
    fn of(request: &'a Request) -> Option<Self> {
        let (prefix, rest) = request.head.uri.path().rsplit_once(ROOT)?;
        if prefix.parse::<XksPrefix>().is_err() || request.head.uri.query().is_some() {
            return None;
        }
        let (name, target) = match *rest.split('/').collect::<Vec<_>>() {
            ["health"] => ("GetHealthStatus", None),
            ["keys", id, "metadata"] => ("GetKeyMetadata", Some((Action::DescribeKey, id))),
            ["keys", id, "encrypt"] => ("Encrypt", Some((Action::Encrypt, id))),
            ["keys", id, "decrypt"] => ("Decrypt", Some((Action::Decrypt, id))),
            _ => return None,
        };
        (!rest.contains('%')).then_some(Self { prefix, name, target })
    }
}

fn metadata(fields: Fields<'_>) -> Result<Fields<'_>> {
    let metadata = Fields::of(METADATA, fields.value(METADATA).ok_or_else(|| missing(METADATA))?)?;
    metadata.text("kmsOperation")?;
    metadata.text("kmsRequestId")?;
    Ok(metadata)
}

/// The id of an external key is its label. The labels of KMS keys and of secrets have a slash, so
/// this API can't name them.
async fn key_for(
    call: &Call<'_>,
    action: Action,
    id: &str,
    metadata: Fields<'_>,
) -> Result<Material> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if !(1..=128).contains(&id.len()) || !id.bytes().all(is_allowed) {
        return Err(must_be("externalKeyId", "1 to 128 letters, digits or characters of ._-"));
    }
    call.note("externalKeyId", id);
    metadata.text("awsPrincipalArn")?;
    // GetKeyMetadata has neither kmsKeyArn nor kmsViaService: AWS KMS sends it for CreateKey.
    let uses_key = action != Action::DescribeKey;
    if uses_key {
        metadata.text("kmsKeyArn")?;
    }
    call.permit_on(action, &format!("xks/{id}"))?;
    permit_value(metadata, "awsPrincipalArn", &call.caller.principal().aws_principals)?;
    if uses_key {
        permit_value(metadata, "kmsViaService", &call.caller.principal().via_services)?;
    }
    let not_found = || Kind::NotFound.because(format!("No key has the label {id}."));
    let label = id.parse().map_err(|_| not_found())?;
    let key = call.cluster.versions(&label, call.may_be_cached()).await?.ok_or_else(not_found)?;
    Ok(Material { name: format!("The key {id}"), key })
}

fn permit_value(metadata: Fields<'_>, name: &str, allowed: &[Pattern]) -> Result<()> {
    let value = metadata.optional_text(name)?.unwrap_or_default();
    if allowed.is_empty() || value.len() <= 2048 && allowed.iter().any(|it| it.matches(value)) {
        return Ok(());
    }
    Err(Kind::AccessDenied.because(format!("This key store does not serve {name} {value:?}.")))
}

fn describe(material: &Material) -> Value {
    let key = &material.key.current;
    let capitals = |name: &str| name.to_ascii_uppercase().replace('-', "_");
    let spec = match key.algorithm {
        KeyAlgorithm::Aes256 => "AES_256".to_owned(),
        other => capitals(&other.to_string()),
    };
    let usages = key.attributes.and(Attributes::USAGES).iter().map(|it| capitals(it.name()));
    // KMS can't wait for people to approve each use.
    let is_usable = material.key.state == KeyState::Enabled && key.quorum_usage < 2;
    json!({
        "keySpec": spec,
        "keyUsage": usages.take(10).collect::<Vec<_>>(),
        "keyStatus": if is_usable { "ENABLED" } else { "DISABLED" },
    })
}

async fn health(call: &Call<'_>) -> Result<Value> {
    call.cluster.prove_health().await?;
    let mut engines = call.cluster.gateway.pool.status();
    // Only ten can be listed. If all of those were unavailable, KMS would give the key store up.
    engines.sort_by_key(|engine| !engine.state.is_usable());
    let details = engines.iter().take(10).map(|engine| {
        let status = match engine.state {
            EngineState::Connected { .. } => "ACTIVE",
            EngineState::Suspect { .. } => "DEGRADED",
            EngineState::Connecting | EngineState::Down { .. } => "UNAVAILABLE",
        };
        json!({ "id": engine.endpoint.to_string(), "model": "hsm-engine", "healthStatus": status })
    });
    Ok(json!({
        "xksProxyFleetSize": call.config().xks_fleet_size,
        "xksProxyVendor": "hsm-proxy",
        "xksProxyModel": concat!("hsm-kms ", env!("CARGO_PKG_VERSION")),
        "ekmVendor": "hsm-proxy",
        "ekmFleetDetails": details.collect::<Vec<_>>(),
    }))
}
