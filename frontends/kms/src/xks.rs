//! The External Key Store Proxy API, version 1 (`aws/aws-kms-xksproxy-api-spec`), which AWS KMS
//! calls. Unknown fields are ignored, because KMS may add new ones.

use hsm_kms_records::{KmsAction, Pattern, XksPrefix};
use http::{HeaderValue, Method, StatusCode, header};
use hyper::body::Incoming;
use keycore_client::EngineState;
use keycore_wire::{Attributes, KeyAlgorithm, KeyState};
use serde_json::{Value, json};

use crate::authentication::{Caller, SignedApi};
use crate::body;
use crate::call::{Call, OperationClass};
use crate::cluster::{Gateway, Material};
use crate::error::{Error, Kind, Result};
use crate::fields::{Fields, missing, must_be};
use crate::message::{Request, Response, json_bytes, respond};

mod cipher;

/// The part of every path that follows the optional prefix.
pub(crate) const ROOT: &str = "/kms/xks/v1/";

const METADATA: &str = "requestMetadata";

pub(crate) async fn handle(
    gateway: &Gateway,
    request: &Request,
    body: Incoming,
) -> Result<Response> {
    let Route { prefix, name, target } = Route::from_request(request).ok_or_else(|| {
        Kind::UnknownOperation.error("Paths must have the form [/PREFIX]/kms/xks/v1/health.")
    })?;
    if request.head.method != Method::POST {
        return Err(Kind::WrongMethod.error("Requests must use POST."));
    }
    let body = body::read(body, body::MAX_SIGNED_BODY_LEN).await?;
    let cluster = gateway.with_timeout(gateway.config.xks_deadline);
    let caller = Caller::from_signature(cluster, request, &body, SignedApi::Xks { prefix }).await?;
    let body = body::parse(&body);
    let id =
        body.as_ref().ok().and_then(|body| body.fields.get(METADATA)?["kmsRequestId"].as_str());
    let id = id.map_or_else(|| request.id.to_string(), str::to_owned);
    let call = &Call::new(cluster, caller, name, &id, |kind| exception(kind).1);
    let body = call.audit_error(body).await?;
    let fields = Fields(&body.fields);
    let metadata = call.audit_error(metadata(fields)).await?;
    call.audit_parameter(METADATA, metadata.0.clone());
    let class = match target {
        Some((KmsAction::DescribeKey, _)) => OperationClass::Read,
        _ => OperationClass::Use,
    };
    let operation = async || {
        let Some((action, id)) = target else { return health(call).await };
        let key = authorized_key(call, action, id, metadata).await?;
        match action {
            KmsAction::Encrypt => cipher::encrypt(call, &key, fields).await,
            KmsAction::Decrypt => cipher::decrypt(call, &key, fields).await,
            _ => Ok(describe(&key)),
        }
    };
    let reply = call.run(class, operation).await?;
    Ok(respond(StatusCode::OK, "application/json", json_bytes(&reply)))
}

pub(crate) fn error_response(_request: &Request, error: &Error) -> Response {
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
        _ if kind.is_authentication_error() => {
            (Status::UNAUTHORIZED, "AuthenticationFailedException")
        }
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
    /// The action and the external key id; `None` for the health check.
    target: Option<(KmsAction, &'a str)>,
}

impl<'a> Route<'a> {
    fn from_request(request: &'a Request) -> Option<Self> {
        let (prefix, rest) = request.head.uri.path().rsplit_once(ROOT)?;
        if prefix.parse::<XksPrefix>().is_err() || request.head.uri.query().is_some() {
            return None;
        }
        let (name, target) = match *rest.split('/').collect::<Vec<_>>() {
            ["health"] => ("GetHealthStatus", None),
            ["keys", id, "metadata"] => ("GetKeyMetadata", Some((KmsAction::DescribeKey, id))),
            ["keys", id, "encrypt"] => ("Encrypt", Some((KmsAction::Encrypt, id))),
            ["keys", id, "decrypt"] => ("Decrypt", Some((KmsAction::Decrypt, id))),
            _ => return None,
        };
        (!rest.contains('%')).then_some(Self { prefix, name, target })
    }
}

fn metadata(fields: Fields<'_>) -> Result<Fields<'_>> {
    let metadata =
        Fields::from_value(METADATA, fields.value(METADATA).ok_or_else(|| missing(METADATA))?)?;
    metadata.string("kmsOperation")?;
    metadata.string("kmsRequestId")?;
    Ok(metadata)
}

/// Looks up and authorizes an external key, whose id is its label. Labels of KMS keys and of
/// secrets contain a slash, so this API can't address them.
async fn authorized_key(
    call: &Call<'_>,
    action: KmsAction,
    id: &str,
    metadata: Fields<'_>,
) -> Result<Material> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if !(1..=128).contains(&id.len()) || !id.bytes().all(is_allowed) {
        return Err(must_be("externalKeyId", "1 to 128 letters, digits or characters of ._-"));
    }
    call.audit_parameter("externalKeyId", id);
    metadata.string("awsPrincipalArn")?;
    // GetKeyMetadata has neither kmsKeyArn nor kmsViaService: AWS KMS sends it for CreateKey.
    let uses_key = action != KmsAction::DescribeKey;
    if uses_key {
        metadata.string("kmsKeyArn")?;
    }
    call.authorize_resource(action, &format!("xks/{id}"))?;
    authorize_value(metadata, "awsPrincipalArn", &call.caller.principal().aws_principals)?;
    if uses_key {
        authorize_value(metadata, "kmsViaService", &call.caller.principal().via_services)?;
    }
    let not_found = || Kind::NotFound.error(format!("No key has the label {id}."));
    let label = id.parse().map_err(|_| not_found())?;
    let key = call.cluster.versions(&label, call.allow_cached()).await?.ok_or_else(not_found)?;
    Ok(Material::new(format!("The key {id}"), key))
}

fn authorize_value(metadata: Fields<'_>, name: &str, allowed: &[Pattern]) -> Result<()> {
    let value = metadata.optional_string(name)?.unwrap_or_default();
    if allowed.is_empty()
        || value.len() <= 2048 && allowed.iter().any(|pattern| pattern.matches(value))
    {
        return Ok(());
    }
    Err(Kind::AccessDenied.error(format!("This key store does not serve {name} {value:?}.")))
}

fn describe(material: &Material) -> Value {
    let key = &material.key.current;
    let upper_snake_case = |name: &str| name.to_ascii_uppercase().replace('-', "_");
    let spec = match key.algorithm {
        KeyAlgorithm::Aes256 => "AES_256".to_owned(),
        other => upper_snake_case(&other.to_string()),
    };
    let usages =
        key.attributes.and(Attributes::USAGES).iter().map(|usage| upper_snake_case(usage.name()));
    // A key whose use requires quorum approval is reported as disabled: KMS can't wait for
    // approvers.
    let is_usable = material.key.state == KeyState::Enabled && key.quorum_usage < 2;
    json!({
        "keySpec": spec,
        "keyUsage": usages.take(10).collect::<Vec<_>>(),
        "keyStatus": if is_usable { "ENABLED" } else { "DISABLED" },
    })
}

async fn health(call: &Call<'_>) -> Result<Value> {
    call.cluster.check_health().await?;
    let mut engines = call.cluster.gateway.pool.status();
    // At most ten engines can be listed. Usable ones come first, or KMS might consider the key
    // store down.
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
