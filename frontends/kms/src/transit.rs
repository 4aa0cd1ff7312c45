//! Vault's Transit API at `/v1/`. The key `NAME` of a mount is the KMS key with an alias that ends
//! in `/NAME`.

use std::time::Duration;

use http::StatusCode;
use hyper::body::Incoming;
use serde_json::json;

use crate::authentication::{self, Caller};
use crate::body;
use crate::call::Call;
use crate::cluster::Gateway;
use crate::error::{Error, Kind, Result};
use crate::fields::Fields;
use crate::message::{Request, Response, json_bytes, respond};

mod batch;
mod capabilities;
mod cipher;
mod conversion;
mod creation;
mod description;
mod hash;
mod keyless;
mod keys;
mod mounts;
mod parameters;
mod reply;
mod route;
mod scheme;
mod signing;
mod system;

use parameters::KeyName;
use reply::Reply;
use route::{Operation, Route};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(50);

/// Size limit of a body. It is read only after the token has been verified.
const MAX_BODY_LEN: usize = 4 << 20;

pub(crate) async fn handle(
    gateway: &Gateway,
    request: &Request,
    body: Incoming,
) -> Result<Response> {
    if let Some(response) = system::status(gateway, request) {
        return Ok(response);
    }
    let cluster = gateway.with_timeout(REQUEST_TIMEOUT);
    let caller = Caller::from_token(cluster, request).await?;
    let body = body::read(body, MAX_BODY_LEN).await.and_then(|body| body::parse(&body));
    let route = Route::from_request(request, &gateway.config.transit_mounts);
    let id = request.id.to_string();
    let action =
        route.as_ref().map_or_else(|_| "Unknown".into(), |route| format!("{:?}", route.operation));
    let call = &Call::new(cluster, caller, &action, &id, crate::kms::exception);
    let route = route.inspect_err(|_| call.audit_parameter("path", request.head.uri.path()));
    let route = call.audit_error(route).await?;
    call.audit_parameter("name", route.name);
    if route.mount.path != "transit" && !route.name.is_empty() {
        call.audit_parameter("mount", &*route.mount.path);
    }
    let mut body = call.audit_error(body).await?;
    // hvac repeats the name in the body. Vault uses the one in the path.
    body.fields.remove("name");
    let accepted = route.operation.parameters();
    let converted = conversion::convert_request(&mut body.fields, &route.parameters, accepted);
    let warning = call.audit_error(converted).await?;
    let operation = async || dispatch(call, request, &route, Fields(&body.fields)).await;
    let mut reply = call.run(route.operation.class(), operation).await?;
    reply.warnings.extend(warning);
    Ok(reply.into_response(&id))
}

pub(crate) fn error_response(request: &Request, error: &Error) -> Response {
    let is_read = matches!(request.head.method.as_str(), "GET" | "LIST");
    let status = match error.kind {
        kind if kind.is_authentication_error() => StatusCode::FORBIDDEN,
        Kind::AccessDenied => StatusCode::FORBIDDEN,
        Kind::NotFound if is_read => StatusCode::NOT_FOUND,
        Kind::UnknownOperation => StatusCode::NOT_FOUND,
        Kind::WrongMethod => StatusCode::METHOD_NOT_ALLOWED,
        Kind::Throttled => StatusCode::TOO_MANY_REQUESTS,
        Kind::Timeout | Kind::Internal => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::BAD_REQUEST,
    };
    let message = match status {
        StatusCode::FORBIDDEN => format!("permission denied: {error}"),
        _ => error.to_string(),
    };
    respond(status, "application/json", json_bytes(&json!({ "errors": [message] })))
}

/// Runs the handler. Each future is boxed, so that a request allocates and wipes only the state of
/// its own operation.
async fn dispatch(
    call: &Call<'_>,
    request: &Request,
    route: &Route<'_>,
    fields: Fields<'_>,
) -> Result<Reply> {
    use Operation as Op;
    let name = || KeyName::new(route.mount, route.name);
    match route.operation {
        Op::Encrypt => Box::pin(cipher::encrypt(call, &name()?, fields)).await,
        Op::Decrypt => Box::pin(cipher::decrypt(call, &name()?, fields)).await,
        Op::Rewrap => Box::pin(cipher::rewrap(call, &name()?, fields)).await,
        Op::GenerateDataKey => Box::pin(cipher::data_key(call, &name()?, fields, true)).await,
        Op::GenerateDataKeyWithoutPlaintext => {
            Box::pin(cipher::data_key(call, &name()?, fields, false)).await
        }
        Op::Sign => Box::pin(signing::sign(call, &name()?, fields)).await,
        Op::Verify => Box::pin(signing::verify(call, &name()?, fields)).await,
        Op::Hmac => Box::pin(signing::hmac(call, &name()?, fields)).await,
        Op::GenerateRandom => Box::pin(keyless::random(call, fields)).await,
        Op::Hash => keyless::hash(fields),
        Op::CreateKey => Box::pin(creation::create(call, &name()?, fields)).await,
        Op::ReadKey => Box::pin(description::read(call, &name()?)).await,
        Op::ExportPublicKey => {
            Box::pin(description::export_public_key(call, &name()?, fields)).await
        }
        Op::ListKeys => Box::pin(description::list(call, route.mount, fields)).await,
        Op::ConfigureKey => Box::pin(keys::configure(call, &name()?, fields)).await,
        Op::RotateKey => Box::pin(keys::rotate(call, &name()?)).await,
        Op::TrimKey => Box::pin(keys::trim(call, &name()?, fields)).await,
        Op::DeleteKey => Box::pin(keys::delete(call, &name()?)).await,
        Op::LookUpToken => Ok(system::look_up_token(&call.caller, authentication::token(request)?)),
        Op::RenewToken => Ok(system::renew_token(&call.caller, authentication::token(request)?)),
        Op::ReadCapabilities => Box::pin(capabilities::read(call, fields)).await,
        Op::ListMounts => Ok(mounts::list(&call.config().transit_mounts)),
        Op::ListVisibleMounts => Ok(mounts::list_visible(&call.config().transit_mounts)),
        Op::ReadMount => Ok(mounts::read(route.mount)),
        Op::FindMount => Ok(mounts::find(route.mount)),
        Op::ReadMountTuning => Ok(mounts::read_tuning()),
        Op::EnableMount => mounts::enable(fields),
        Op::ConfigureCache => mounts::configure_cache(fields),
        Op::ConfigureKeys => mounts::configure_keys(fields),
    }
}
