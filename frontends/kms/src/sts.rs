//! `GetCallerIdentity` of AWS STS, which tools call to check their credentials and to learn their
//! account. It uses the query protocol: a form at `POST /`, answered in XML.

use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::BASE32_NOPAD;
use http::{HeaderValue, Method, StatusCode};
use hyper::body::Incoming;

use crate::authentication::{Caller, SignedApi};
use crate::body;
use crate::call::{Call, OperationClass};
use crate::cluster::Gateway;
use crate::error::{Error, Kind, Result};
use crate::message::{Request, Response, respond};

/// Timeout for the engine calls of a request. SDKs wait for a minute.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(50);

const NAMESPACE: &str = "https://sts.amazonaws.com/doc/2011-06-15/";

/// Returns whether a request to `/` is for this API and not for KMS.
pub(crate) fn is_addressed(request: &Request) -> bool {
    !request.head.headers.contains_key("x-amz-target")
        && request.header("authorization").is_some_and(|value| value.contains("/sts/aws4_request"))
}

pub(crate) async fn handle(
    gateway: &Gateway,
    request: &Request,
    body: Incoming,
) -> Result<Response> {
    if request.head.method != Method::POST || request.head.uri.query().is_some() {
        return Err(Kind::UnknownOperation.error("Send POST / with the parameters in the body."));
    }
    let body = body::read(body, body::MAX_SIGNED_BODY_LEN).await?;
    let cluster = gateway.with_timeout(REQUEST_TIMEOUT);
    let caller = Caller::from_signature(cluster, request, &body, SignedApi::Sts).await?;
    let form = String::from_utf8_lossy(&body);
    let action = form.split('&').find_map(|pair| pair.strip_prefix("Action=")).unwrap_or_default();
    let id = request.id.to_string();
    let call = Call::new(cluster, caller, action, &id, error_code);
    // As at AWS, this needs no permission.
    let operation = async || match action {
        "GetCallerIdentity" => Ok(()),
        _ => Err(Kind::UnknownOperation.error(format!(
            "The STS action {action:?} is not offered by hsm-kms; only GetCallerIdentity is."
        ))),
    };
    call.run(OperationClass::Use, operation).await?;
    let account = &gateway.config.account;
    let arn = call.caller.principal().name.arn(account);
    let user_id = &BASE32_NOPAD.encode(digest(&SHA256, arn.as_bytes()).as_ref())[..17];
    let document = format!(
        "<GetCallerIdentityResponse xmlns=\"{NAMESPACE}\"><GetCallerIdentityResult>\
         <Arn>{arn}</Arn><UserId>HSMU{user_id}</UserId><Account>{account}</Account>\
         </GetCallerIdentityResult><ResponseMetadata><RequestId>{id}</RequestId>\
         </ResponseMetadata></GetCallerIdentityResponse>"
    );
    Ok(response(StatusCode::OK, request, document))
}

pub(crate) fn error_response(request: &Request, error: &Error) -> Response {
    let (status, party) = match error.kind {
        Kind::Timeout | Kind::Internal => (StatusCode::INTERNAL_SERVER_ERROR, "Receiver"),
        kind if kind.is_authentication_error() => (StatusCode::FORBIDDEN, "Sender"),
        _ => (StatusCode::BAD_REQUEST, "Sender"),
    };
    let code = error_code(error.kind);
    let message = error.message.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let document = format!(
        "<ErrorResponse xmlns=\"{NAMESPACE}\"><Error><Type>{party}</Type><Code>{code}</Code>\
         <Message>{message}</Message></Error><RequestId>{}</RequestId></ErrorResponse>",
        request.id
    );
    response(status, request, document)
}

fn response(status: StatusCode, request: &Request, document: String) -> Response {
    let mut response = respond(status, "text/xml", document.into());
    if let Ok(id) = HeaderValue::try_from(request.id.to_string()) {
        response.headers_mut().insert("x-amzn-requestid", id);
    }
    response
}

fn error_code(kind: Kind) -> &'static str {
    match kind {
        Kind::NoCredentials => "MissingAuthenticationToken",
        Kind::IncompleteSignature => "IncompleteSignature",
        Kind::UnknownClient => "InvalidClientTokenId",
        Kind::WrongRequestSignature => "SignatureDoesNotMatch",
        Kind::UnknownOperation => "InvalidAction",
        Kind::Throttled => "Throttling",
        Kind::Timeout | Kind::Internal => "InternalFailure",
        _ => "ValidationError",
    }
}
