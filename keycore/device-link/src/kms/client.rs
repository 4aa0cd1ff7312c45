//! Calls of the KMS JSON API, and the meaning of their errors.

use std::fmt;
use std::sync::Arc;

use http::{Method, StatusCode};
use serde_json::Value;
use time::OffsetDateTime;

use super::connection::{Connection, Endpoint};
use super::credentials::CredentialSource;
use super::sigv4;
use crate::failure::{Failure, Fault};

/// The exceptions that mean that no request with these credentials will succeed.
const AUTHENTICATION_ERRORS: [&str; 6] = [
    "ExpiredTokenException",
    "IncompleteSignatureException",
    "InvalidClientTokenId",
    "InvalidSignatureException",
    "MissingAuthenticationTokenException",
    "UnrecognizedClientException",
];

/// The address of KMS, and the credentials for it.
pub(super) struct Service {
    region: String,
    endpoint: Endpoint,
    credentials: CredentialSource,
}

impl Service {
    /// `variable` looks up the environment variables that AWS's own tools use. Connects nowhere.
    pub(super) fn new(
        region: String,
        last_good: Option<&[u8]>,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, Fault> {
        let url = variable("AWS_ENDPOINT_URL_KMS").or_else(|| variable("AWS_ENDPOINT_URL"));
        let url = url.unwrap_or_else(|| default_url(&region));
        let endpoint = Endpoint::new(&url, variable("AWS_CA_BUNDLE").as_deref())?;
        if !endpoint.is_confidential() {
            let reason = "the KMS endpoint must use https, unless it is a loopback address";
            return Err(Fault::Device(reason.into()));
        }
        Ok(Self { region, endpoint, credentials: CredentialSource::new(last_good, variable)? })
    }
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AWS KMS in {}, at {}", self.region, self.endpoint.authority())
    }
}

/// One connection to KMS.
pub(super) struct Client {
    service: Arc<Service>,
    connection: Connection,
}

impl Client {
    pub(super) fn new(service: Arc<Service>) -> Result<Self, Fault> {
        Ok(Self { connection: Connection::new(service.endpoint.clone())?, service })
    }

    /// Makes a call that may be sent twice, if the server has closed the idle connection.
    pub(super) fn call(&mut self, action: &str, parameters: &Value) -> Result<Value, ApiError> {
        let Service { region, endpoint, credentials } = &*self.service;
        let body = parameters.to_string();
        let mut headers = vec![
            ("content-type", "application/x-amz-json-1.1".to_owned()),
            ("host", endpoint.authority().to_owned()),
            ("x-amz-target", format!("TrentService.{action}")),
        ];
        let scope = sigv4::Scope { region, service: "kms", time: OffsetDateTime::now_utc() };
        sigv4::sign(&Method::POST, &mut headers, body.as_bytes(), &*credentials.get()?, &scope);
        let (status, body) = self.connection.send(&Method::POST, "/", &headers, body.into())?;
        let response: Value = serde_json::from_slice(&body).unwrap_or_default();
        if status.is_success() {
            return Ok(response);
        }
        // The type may have a namespace, and services differ in the case of `message`.
        let name = response["__type"].as_str().and_then(|name| name.rsplit('#').next());
        let message = response["message"].as_str().or(response["Message"].as_str());
        Err(ApiError::Exception {
            action: action.to_owned(),
            status,
            name: name.unwrap_or(status.as_str()).to_owned(),
            message: message.or(status.canonical_reason()).unwrap_or_default().to_owned(),
        })
    }

    /// Makes a call on a connection of its own. It is never sent twice, and no buffer that held its
    /// secrets outlives it.
    pub(super) fn call_once(&self, action: &str, parameters: &Value) -> Result<Value, ApiError> {
        Self::new(Arc::clone(&self.service))?.call(action, parameters)
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ApiError {
    #[error("KMS answers {action} with {name}: {message}")]
    Exception { action: String, status: StatusCode, name: String, message: String },
    #[error("the response of KMS has no valid {0}")]
    Malformed(&'static str),
    #[error(transparent)]
    NoResponse(#[from] Fault),
}

impl ApiError {
    pub(super) fn is(&self, exception: &str) -> bool {
        matches!(self, Self::Exception { name, .. } if name == exception)
    }

    /// Returns whether the call certainly had no effect.
    pub(super) fn is_refusal(&self) -> bool {
        matches!(self, Self::Exception { status, .. } if status.is_client_error())
    }
}

impl From<ApiError> for Fault {
    fn from(error: ApiError) -> Self {
        let reason = error.to_string();
        let ApiError::Exception { status, name, .. } = error else { return Self::Device(reason) };
        match (name.as_str(), status.as_u16()) {
            (name, _) if AUTHENTICATION_ERRORS.contains(&name) => Self::Device(reason),
            ("ThrottlingException", _) | (_, 429) => Failure::Busy(reason).into(),
            ("NotFoundException", _) => Failure::NotFound(reason).into(),
            (_, 500..) => Failure::Unavailable(reason).into(),
            // Without an exception's name, the response is not from KMS.
            (name, _) if name == status.as_str() => Self::Device(reason),
            _ => Failure::Refused(reason).into(),
        }
    }
}

fn default_url(region: &str) -> String {
    let domain = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
    format!("https://kms.{region}.{domain}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_urls_follow_the_partition() {
        assert_eq!(default_url("eu-west-1"), "https://kms.eu-west-1.amazonaws.com");
        assert_eq!(default_url("cn-north-1"), "https://kms.cn-north-1.amazonaws.com.cn");
    }

    #[test]
    fn only_problems_of_the_connection_or_the_credentials_restart_the_child() {
        let fault = |status, name: &str| {
            let status = StatusCode::from_u16(status).unwrap();
            let [action, name, message] = ["Sign", name, ""].map(str::to_owned);
            Fault::from(ApiError::Exception { action, status, name, message })
        };
        assert!(matches!(fault(400, "ThrottlingException"), Fault::Request(Failure::Busy(_))));
        assert!(matches!(fault(400, "DisabledException"), Fault::Request(Failure::Refused(_))));
        assert!(matches!(
            fault(500, "KMSInternalException"),
            Fault::Request(Failure::Unavailable(_))
        ));
        assert!(matches!(fault(400, "ExpiredTokenException"), Fault::Device(_)));
        assert!(matches!(fault(404, "404"), Fault::Device(_)));
    }
}
