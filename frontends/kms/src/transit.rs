//! Vault's Transit API at `/v1/transit/`. Its key `NAME` is the key with the alias `alias/NAME`.

use std::time::Duration;

use http::StatusCode;
use hyper::body::Incoming;
use serde_json::{Value, json};

use crate::authentication::Caller;
use crate::body;
use crate::call::{Call, OperationClass};
use crate::cluster::Gateway;
use crate::error::{Error, Kind, Result};
use crate::fields::{self, Fields};
use crate::message::{Request, Response, json_bytes, respond};

mod batch;
mod cipher;
mod keys;
mod parameters;
mod signing;

use batch::Reply;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(50);

/// Size limit of a body. It is read only after the token has been verified.
const MAX_BODY_LEN: usize = 4 << 20;

pub(crate) async fn handle(
    gateway: &Gateway,
    request: &Request,
    body: Incoming,
) -> Result<Response> {
    let cluster = gateway.with_timeout(REQUEST_TIMEOUT);
    let caller = Caller::from_token(cluster, request).await?;
    let body = body::read(body, MAX_BODY_LEN).await.and_then(|body| body::parse(&body));
    let route = Route::from_request(request);
    let id = request.id.to_string();
    let action =
        route.as_ref().map_or_else(|_| "Unknown".into(), |route| format!("{:?}", route.operation));
    let call = &Call::new(cluster, caller, &action, &id, crate::kms::exception);
    let route = route.inspect_err(|_| call.audit_parameter("path", request.head.uri.path()));
    let Route { operation, name, path_parameter } = call.audit_error(route).await?;
    call.audit_parameter("name", name);
    let mut body = call.audit_error(body).await?;
    // hvac repeats the name in the body. Vault uses the one in the path.
    body.fields.remove("name");
    body.fields.extend(path_parameter.map(|(field, value)| (field.to_owned(), value.into())));
    let dispatch = async || operation.dispatch(call, name, Fields(&body.fields)).await;
    let Reply { status, data } = call.run(operation.class(), dispatch).await?;
    let envelope = json!({
        "request_id": id,
        "lease_id": "",
        "renewable": false,
        "lease_duration": 0,
        "data": data,
        "wrap_info": null,
        "warnings": null,
        "auth": null,
    });
    Ok(match status {
        StatusCode::NO_CONTENT => respond(status, "application/json", "".into()),
        _ => respond(status, "application/json", json_bytes(&envelope)),
    })
}

pub(crate) fn error_response(request: &Request, error: &Error) -> Response {
    let is_read = matches!(request.head.method.as_str(), "GET" | "LIST");
    let status = match error.kind {
        kind if kind.is_authentication_error() => StatusCode::FORBIDDEN,
        Kind::AccessDenied => StatusCode::FORBIDDEN,
        Kind::NotFound if is_read => StatusCode::NOT_FOUND,
        Kind::UnknownOperation => StatusCode::NOT_FOUND,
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

/// A Transit operation. The variant names are the action names in the audit log.
#[derive(Debug, Clone, Copy)]
enum Operation {
    Encrypt,
    Decrypt,
    Rewrap,
    GenerateDataKey,
    GenerateDataKeyWithoutPlaintext,
    Sign,
    Verify,
    Hmac,
    CreateKey,
    ReadKey,
    ListKeys,
    ConfigureKey,
    RotateKey,
    DeleteKey,
    LookUpToken,
}

impl Operation {
    fn class(self) -> OperationClass {
        match self {
            Self::CreateKey
            | Self::ReadKey
            | Self::ListKeys
            | Self::ConfigureKey
            | Self::RotateKey
            | Self::DeleteKey => OperationClass::Manage,
            _ => OperationClass::Use,
        }
    }

    /// Runs the handler. Each future is boxed, so that a request allocates and wipes only the state
    /// of its own operation.
    async fn dispatch(self, call: &Call<'_>, name: &str, fields: Fields<'_>) -> Result<Reply> {
        match self {
            Self::Encrypt => Box::pin(cipher::encrypt(call, name, fields)).await,
            Self::Decrypt => Box::pin(cipher::decrypt(call, name, fields)).await,
            Self::Rewrap => Box::pin(cipher::rewrap(call, name, fields)).await,
            Self::GenerateDataKey => Box::pin(cipher::data_key(call, name, fields, true)).await,
            Self::GenerateDataKeyWithoutPlaintext => {
                Box::pin(cipher::data_key(call, name, fields, false)).await
            }
            Self::Sign => Box::pin(signing::sign(call, name, fields)).await,
            Self::Verify => Box::pin(signing::verify(call, name, fields)).await,
            Self::Hmac => Box::pin(signing::hmac(call, name, fields)).await,
            Self::CreateKey => Box::pin(keys::create(call, name, fields)).await,
            Self::ReadKey => Box::pin(keys::read(call, name)).await,
            Self::ListKeys => Box::pin(keys::list(call)).await,
            Self::ConfigureKey => Box::pin(keys::configure(call, name, fields)).await,
            Self::RotateKey => Box::pin(keys::rotate(call, name, fields)).await,
            Self::DeleteKey => Box::pin(keys::delete(call, name)).await,
            Self::LookUpToken => Ok(describe_token(&call.caller).into()),
        }
    }
}

struct Route<'a> {
    operation: Operation,
    /// The key's name; empty if the operation has no key.
    name: &'a str,
    /// The name and value of a parameter that is given as the last path segment.
    path_parameter: Option<(&'static str, &'a str)>,
}

impl<'a> Route<'a> {
    fn from_request(request: &'a Request) -> Result<Self> {
        use Operation as Op;
        // These headers can't be ignored: they select another namespace's key, or request a wrapped
        // response.
        for field in ["x-vault-namespace", "x-vault-wrap-ttl"] {
            if request.head.headers.get(field).is_some_and(|value| !value.is_empty()) {
                return Err(fields::unsupported(field));
            }
        }
        let http_method = request.head.method.as_str();
        let uri = &request.head.uri;
        let method = match (http_method, uri.query()) {
            ("GET" | "LIST", Some("list=true" | "list=1")) => "LIST",
            (_, Some(_)) => return Err(fields::unsupported("A query other than list=true")),
            ("PUT", None) => "POST",
            (other, None) => other,
        };
        let parts: Vec<_> = uri.path().split('/').filter(|part| !part.is_empty()).collect();
        let route = |operation, name| Self { operation, name, path_parameter: None };
        let with = |operation, name, field, path_parameter| Self {
            operation,
            name,
            path_parameter: Some((field, path_parameter)),
        };
        Ok(match (method, parts.strip_prefix(&["v1", "transit"]).unwrap_or(&parts)) {
            ("POST", &["encrypt", name]) => route(Op::Encrypt, name),
            ("POST", &["decrypt", name]) => route(Op::Decrypt, name),
            ("POST", &["rewrap", name]) => route(Op::Rewrap, name),
            ("POST", &["datakey", "plaintext", name]) => route(Op::GenerateDataKey, name),
            ("POST", &["datakey", "wrapped", name]) => {
                route(Op::GenerateDataKeyWithoutPlaintext, name)
            }
            ("POST", &["sign", name]) => route(Op::Sign, name),
            ("POST", &["sign", name, hash]) => with(Op::Sign, name, "hash_algorithm", hash),
            ("POST", &["verify", name]) => route(Op::Verify, name),
            ("POST", &["verify", name, hash]) => with(Op::Verify, name, "hash_algorithm", hash),
            ("POST", &["hmac", name]) => route(Op::Hmac, name),
            ("POST", &["hmac", name, hash]) => with(Op::Hmac, name, "algorithm", hash),
            ("POST", &["keys", name]) => route(Op::CreateKey, name),
            ("GET", &["keys", name]) => route(Op::ReadKey, name),
            ("LIST", ["keys"]) => route(Op::ListKeys, ""),
            ("POST", &["keys", name, "config"]) => route(Op::ConfigureKey, name),
            ("POST", &["keys", name, "rotate"]) => route(Op::RotateKey, name),
            ("DELETE", &["keys", name]) => route(Op::DeleteKey, name),
            ("GET", ["v1", "auth", "token", "lookup-self"]) => route(Op::LookUpToken, ""),
            _ => {
                return Err(Kind::UnknownOperation.error(format!(
                    "{http_method} {} is not offered by hsm-kms. The endpoints under /v1/transit/ \
                     are keys, encrypt, decrypt, rewrap, datakey, sign, verify and hmac.",
                    uri.path()
                )));
            }
        })
    }
}

/// Implements `lookup-self`, which clients call to validate a token. Tokens never need renewal.
fn describe_token(caller: &Caller) -> Value {
    let access_key = caller.access_key();
    json!({
        "accessor": access_key.id,
        "display_name": access_key.principal,
        "creation_time": access_key.created_at.0 / 1000,
        "expire_time": null,
        "ttl": 0,
        "renewable": false,
        "type": "service",
    })
}
