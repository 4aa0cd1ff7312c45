//! The API of AWS KMS: JSON 1.1 at `POST /`, with the operation in `X-Amz-Target`.

use std::time::Duration;

use hsm_kms_records::KmsAction;
use http::{HeaderValue, Method, StatusCode};
use hyper::body::Incoming;
use serde_json::{Value, json};

use crate::authentication::{Caller, SignedApi};
use crate::body;
use crate::call::{Call, OperationClass};
use crate::cluster::Gateway;
use crate::error::{Error, Kind, Result};
use crate::fields::{Fields, unsupported};
use crate::message::{Request, Response, json_bytes, respond};

mod algorithms;
mod aliases;
mod blob;
mod cipher;
mod conditions;
mod data_keys;
mod empty_lists;
mod encapsulation;
mod import;
mod keys;
mod parameters;
mod policies;
mod rotation;
mod signing;
mod tags;
mod validation;

pub(crate) use blob::DOMAIN as AAD_DOMAIN;
use validation::Parameters;

/// Timeout for the engine calls of a request. SDKs wait for a minute, and generating an RSA-4096
/// key takes seconds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(50);

/// Parameters that are copied verbatim to the audit log. None is secret.
const AUDITED_PARAMETERS: [&str; 31] = [
    "AliasName",
    "BypassPolicyLockoutSafetyCheck",
    "Description",
    "DestinationEncryptionContext",
    "DestinationKeyId",
    "DryRun",
    "EncapsulationAlgorithm",
    "EncryptionAlgorithm",
    "EncryptionContext",
    "ExpirationModel",
    "ImportType",
    "KeyId",
    "KeyPairSpec",
    "KeySpec",
    "KeyUsage",
    "MacAlgorithm",
    "MessageType",
    "NumberOfBytes",
    "Origin",
    "PendingWindowInDays",
    "Policy",
    "RotationPeriodInDays",
    "SigningAlgorithm",
    "SourceEncryptionContext",
    "SourceKeyId",
    "TagKeys",
    "Tags",
    "TargetKeyId",
    "ValidTo",
    "WrappingAlgorithm",
    "WrappingKeySpec",
];

/// Generates `dispatch` from a table of operation class, name, handler, required parameters and
/// optional parameters.
macro_rules! operations {
    ($($class:ident $name:ident $function:path [$($required:ident)*] [$($optional:ident)*];)*) => {
        async fn dispatch(call: &Call<'_>, name: &str, fields: Fields<'_>) -> Result<Value> {
            let (class, parameters) = match name {
                $(stringify!($name) => (OperationClass::$class, Parameters {
                    required: &[$(stringify!($required)),*],
                    all: &[$(stringify!($required),)* $(stringify!($optional),)*],
                }),)*
                _ => return call.audit_error(Err(unknown_operation(name))).await,
            };
            let operation = async || {
                parameters.validate(name, fields)?;
                if !fields.list("GrantTokens")?.is_empty() {
                    return Err(Kind::InvalidGrantToken.error("Grants are not offered."));
                }
                if fields.flag("DryRun")? {
                    // A dry run never uses the key, so no engine would report stale metadata.
                    call.bypass_cache();
                }
                match name {
                    $(stringify!($name) => Box::pin($function(call, fields)).await,)*
                    _ => Err(unknown_operation(name)),
                }
            };
            call.run(class, operation).await
        }
    };
}

operations! {
    Use Encrypt cipher::encrypt
        [KeyId Plaintext] [EncryptionContext EncryptionAlgorithm GrantTokens DryRun];
    Use Decrypt cipher::decrypt
        [CiphertextBlob] [KeyId EncryptionContext EncryptionAlgorithm GrantTokens DryRun];
    Use ReEncrypt cipher::re_encrypt
        [CiphertextBlob DestinationKeyId]
        [SourceKeyId SourceEncryptionContext SourceEncryptionAlgorithm GrantTokens
         DestinationEncryptionContext DestinationEncryptionAlgorithm DryRun];
    Use GenerateDataKey data_keys::key::<true>
        [KeyId] [EncryptionContext KeySpec NumberOfBytes GrantTokens DryRun];
    Use GenerateDataKeyWithoutPlaintext data_keys::key::<false>
        [KeyId] [EncryptionContext KeySpec NumberOfBytes GrantTokens DryRun];
    Use GenerateDataKeyPair data_keys::pair::<true>
        [KeyId KeyPairSpec] [EncryptionContext GrantTokens DryRun];
    Use GenerateDataKeyPairWithoutPlaintext data_keys::pair::<false>
        [KeyId KeyPairSpec] [EncryptionContext GrantTokens DryRun];
    Use GenerateRandom data_keys::random [NumberOfBytes] [];
    Use Sign signing::sign [KeyId Message SigningAlgorithm] [MessageType GrantTokens DryRun];
    Use Verify signing::verify
        [KeyId Message SigningAlgorithm Signature] [MessageType GrantTokens DryRun];
    Use GenerateMac signing::generate_mac [KeyId Message MacAlgorithm] [GrantTokens DryRun];
    Use VerifyMac signing::verify_mac [KeyId Message MacAlgorithm Mac] [GrantTokens DryRun];
    Use Encapsulate encapsulation::encapsulate [KeyId EncapsulationAlgorithm] [GrantTokens DryRun];
    Use Decapsulate encapsulation::decapsulate
        [KeyId SharedSecretCiphertextBlob EncapsulationAlgorithm] [GrantTokens DryRun];

    Change CreateKey keys::create
        [] [Description KeySpec CustomerMasterKeySpec KeyUsage Origin MultiRegion Tags
            Policy BypassPolicyLockoutSafetyCheck];
    Read DescribeKey keys::describe [KeyId] [GrantTokens];
    Read GetPublicKey keys::public_key [KeyId] [GrantTokens];
    Read ListKeys keys::list [] [Limit Marker];
    Change UpdateKeyDescription keys::update_description [KeyId Description] [];
    Change EnableKey keys::set_enabled::<true> [KeyId] [];
    Change DisableKey keys::set_enabled::<false> [KeyId] [];
    Change ScheduleKeyDeletion keys::schedule_deletion [KeyId] [PendingWindowInDays];
    Change CancelKeyDeletion keys::cancel_deletion [KeyId] [];

    Change GetParametersForImport import::parameters [KeyId WrappingAlgorithm WrappingKeySpec] [];
    Change ImportKeyMaterial import::import
        [KeyId ImportToken EncryptedKeyMaterial]
        [ExpirationModel ValidTo ImportType KeyMaterialDescription KeyMaterialId];
    Change DeleteImportedKeyMaterial import::delete [KeyId] [KeyMaterialId];

    Change EnableKeyRotation rotation::enable [KeyId] [RotationPeriodInDays];
    Change DisableKeyRotation rotation::disable [KeyId] [];
    Read GetKeyRotationStatus rotation::status [KeyId] [];
    Change RotateKeyOnDemand rotation::on_demand [KeyId] [];
    Read ListKeyRotations rotation::list [KeyId] [IncludeKeyMaterial Limit Marker];

    Change CreateAlias aliases::create [AliasName TargetKeyId] [];
    Change UpdateAlias aliases::update [AliasName TargetKeyId] [];
    Change DeleteAlias aliases::delete [AliasName] [];
    Read ListAliases aliases::list [] [KeyId Limit Marker];

    Change TagResource tags::add [KeyId Tags] [];
    Change UntagResource tags::remove [KeyId TagKeys] [];
    Read ListResourceTags tags::list [KeyId] [Limit Marker];

    Read GetKeyPolicy policies::read [KeyId] [PolicyName];
    Change PutKeyPolicy policies::put [KeyId Policy] [PolicyName BypassPolicyLockoutSafetyCheck];
    Read ListKeyPolicies policies::list [KeyId] [Limit Marker];

    Read ListGrants empty_lists::grants
        [KeyId] [GrantId GranteePrincipal GranteeServicePrincipal Limit Marker];
    Read ListRetirableGrants empty_lists::retirable_grants
        [] [RetiringPrincipal RetiringServicePrincipal Limit Marker];
    Read DescribeCustomKeyStores empty_lists::custom_key_stores
        [] [CustomKeyStoreId CustomKeyStoreName Limit Marker];
}

pub(crate) async fn handle(
    gateway: &Gateway,
    request: &Request,
    body: Incoming,
) -> Result<Response> {
    let is_post = request.head.method == Method::POST && request.head.uri.query().is_none();
    let name =
        request.header("x-amz-target").and_then(|target| target.strip_prefix("TrentService."));
    let Some(name) = name.filter(|_| is_post) else {
        let reason = "This is hsm-kms. Send POST / with X-Amz-Target: TrentService.OPERATION.";
        return Err(Kind::UnknownOperation.error(reason));
    };
    let body = body::read(body, body::MAX_SIGNED_BODY_LEN).await?;
    let cluster = gateway.with_timeout(REQUEST_TIMEOUT);
    let caller = Caller::from_signature(cluster, request, &body, SignedApi::Kms).await?;
    let id = request.id.to_string();
    let call = Call::new(cluster, caller, name, &id, exception);
    let body = call.audit_error(body::parse(&body)).await?;
    for (name, value) in
        body.fields.iter().filter(|(name, _)| AUDITED_PARAMETERS.contains(&name.as_str()))
    {
        // CloudTrail writes parameter names in lower camel case.
        call.audit_parameter(&(name[..1].to_ascii_lowercase() + &name[1..]), value.clone());
    }
    let mut reply = dispatch(&call, name, Fields(&body.fields)).await?;
    drop_nulls(&mut reply);
    Ok(response(StatusCode::OK, id, &reply))
}

pub(crate) fn error_response(request: &Request, error: &Error) -> Response {
    let status = match error.kind {
        Kind::Timeout | Kind::Internal => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::BAD_REQUEST,
    };
    let body = json!({ "__type": exception(error.kind), "message": error.message });
    response(status, request.id.to_string(), &body)
}

fn response(status: StatusCode, id: String, body: &Value) -> Response {
    let mut response = respond(status, "application/x-amz-json-1.1", json_bytes(body));
    if let Ok(id) = HeaderValue::try_from(id) {
        response.headers_mut().insert("x-amzn-requestid", id);
    }
    response
}

/// Removes null fields, which AWS omits.
fn drop_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(drop_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(drop_nulls),
        _ => {}
    }
}

fn unknown_operation(operation: &str) -> Error {
    match KmsAction::UNSUPPORTED.contains(&operation) {
        true => unsupported(operation),
        false => Kind::UnknownOperation.error(format!("There is no operation {operation}.")),
    }
}

pub(crate) fn exception(kind: Kind) -> &'static str {
    match kind {
        Kind::NoCredentials => "MissingAuthenticationTokenException",
        Kind::IncompleteSignature => "IncompleteSignatureException",
        Kind::UnknownClient => "UnrecognizedClientException",
        Kind::WrongRequestSignature => "InvalidSignatureException",
        Kind::AccessDenied => "AccessDeniedException",
        Kind::UnknownOperation | Kind::WrongMethod => "UnknownOperationException",
        Kind::InvalidJson => "SerializationException",
        Kind::Invalid | Kind::TooLarge => "ValidationException",
        Kind::Unsupported => "UnsupportedOperationException",
        Kind::InvalidAlias => "InvalidAliasNameException",
        Kind::InvalidArn => "InvalidArnException",
        Kind::InvalidImportToken => "InvalidImportTokenException",
        Kind::ExpiredImportToken => "ExpiredImportTokenException",
        Kind::InvalidGrantToken => "InvalidGrantTokenException",
        Kind::InvalidMarker => "InvalidMarkerException",
        Kind::InvalidTag => "TagException",
        Kind::MalformedPolicy => "MalformedPolicyDocumentException",
        Kind::NotFound => "NotFoundException",
        Kind::UnknownKeyStore => "CustomKeyStoreNotFoundException",
        Kind::AlreadyExists => "AlreadyExistsException",
        Kind::Disabled => "DisabledException",
        Kind::WrongState => "KMSInvalidStateException",
        Kind::WrongUsage => "InvalidKeyUsageException",
        Kind::WrongKey => "IncorrectKeyException",
        Kind::WrongKeyMaterial => "IncorrectKeyMaterialException",
        Kind::WrongCiphertext => "InvalidCiphertextException",
        Kind::WrongSignature => "KMSInvalidSignatureException",
        Kind::WrongMac => "KMSInvalidMacException",
        Kind::LimitReached => "LimitExceededException",
        Kind::DryRun => "DryRunOperationException",
        Kind::Throttled => "ThrottlingException",
        Kind::Timeout => "DependencyTimeoutException",
        Kind::Internal => "KMSInternalException",
    }
}
