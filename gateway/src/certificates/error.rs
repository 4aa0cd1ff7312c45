//! The reasons why a certificate can't be obtained. They appear in the status of its listeners.

use std::time::Duration;

use http::StatusCode;
use keycore_wire::{Attribute, KeyLabel};

/// Timeout for one request to the API server.
const API_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, thiserror::Error)]
pub(crate) enum CertificateError {
    #[error("[hsm]: {0}")]
    Identity(#[from] keycore_client::IdentityError),
    #[error("[hsm] tls-ca, tls-certificate, tls-key: {0}")]
    Tls(#[from] keycore_client::TlsError),
    #[error(transparent)]
    Engine(#[from] keycore_client::Error),
    #[error("the API server refused: {message}")]
    ApiRefused { code: u16, message: String },
    #[error("the request to the API server failed: {0}")]
    Api(Box<kube::Error>),
    #[error("the API server did not answer in time")]
    ApiTimeout,
    #[error("internal error: {0}")]
    Internal(String),
    #[error(transparent)]
    Name(#[from] hsm_certs::InvalidCertificateName),
    #[error(transparent)]
    SiteTooLarge(#[from] hsm_certs::SiteTooLarge),
    #[error(transparent)]
    Content(#[from] ContentError),
    #[error(
        "namespace {namespace} has reached its limit of {limit} keys and ACME sites; unused ones \
         are removed after a day"
    )]
    Quota { namespace: String, limit: usize },
    #[error("the key {0} is disabled, or its usage is not {1}; see hsm key list")]
    UnusableKey(KeyLabel, Attribute),
    #[error("the key {0} was not generated in the engines; rename or delete it")]
    ForeignKey(KeyLabel),
    #[error("the certificate's key was deleted from the engines")]
    DeletedKey,
    #[error("the stored site is damaged; delete it: hsm object delete site:{0}")]
    DamagedSite(String),
    #[error("the ACME order failed, and will be retried: {0}")]
    Order(String),
    #[error("cert-manager is not installed: the API server has no CertificateRequests")]
    NoCertManager,
    #[error("CertificateRequest {request} was denied; delete it to request again: {reason}")]
    Denied { request: String, reason: String },
    #[error("CertificateRequest {request} failed; delete it to retry without delay: {reason}")]
    Request { request: String, reason: String },
    #[error(
        "the controller may not read Secrets: use the TLS option hsm-proxy.example/certificate, \
         or set the chart's gateway.secrets=import"
    )]
    SecretsDisabled,
    #[error("the Secret does not exist")]
    NoSecret,
}

impl CertificateError {
    /// Whether the error says nothing about the certificate or its source.
    pub(super) fn is_transient(&self) -> bool {
        matches!(self, Self::Engine(_) | Self::Api(_) | Self::ApiTimeout)
            || matches!(self, Self::ApiRefused { code: 429 | 500.., .. })
    }

    pub(super) fn has_status(&self, status: StatusCode) -> bool {
        matches!(self, Self::ApiRefused { code, .. } if *code == status.as_u16())
    }

    pub(super) fn internal(error: impl std::error::Error) -> Self {
        Self::Internal(error.to_string())
    }
}

impl From<hsm_certs::Error> for CertificateError {
    fn from(error: hsm_certs::Error) -> Self {
        match error {
            hsm_certs::Error::Engine(error) => Self::Engine(error),
            other => Self::internal(other),
        }
    }
}

/// An unusable certificate or private key. The messages never quote a private key.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum ContentError {
    #[error("the Secret has no {0}")]
    Missing(&'static str),
    #[error("the certificate chain is larger than {0} KiB")]
    TooLarge(usize),
    #[error("the certificate chain is invalid: {0}")]
    InvalidChain(String),
    #[error("tls.key must contain exactly one unencrypted private key in PEM")]
    InvalidKey,
    #[error(
        "the key in tls.key is damaged or unsupported: use RSA of 2048, 3072 or 4096 bits, P-256, \
         P-384, P-521 or Ed25519"
    )]
    UnsupportedKey,
    #[error("the certificate does not belong to the private key")]
    KeyMismatch,
    #[error("the certificate is not for {0}")]
    NameMismatch(String),
    #[error("the certificate has expired")]
    Expired,
}

/// Awaits a request to the API server, with a timeout.
pub(super) async fn api_call<T>(
    request: impl Future<Output = kube::Result<T>>,
) -> Result<T, CertificateError> {
    match tokio::time::timeout(API_TIMEOUT, request).await {
        Ok(Ok(reply)) => Ok(reply),
        Ok(Err(kube::Error::Api(status))) => {
            Err(CertificateError::ApiRefused { code: status.code, message: status.message })
        }
        Ok(Err(error)) => Err(CertificateError::Api(Box::new(error))),
        Err(_) => Err(CertificateError::ApiTimeout),
    }
}

/// Like [`api_call`], but returns `None` if the object does not exist.
pub(super) async fn api_call_opt<T>(
    request: impl Future<Output = kube::Result<T>>,
) -> Result<Option<T>, CertificateError> {
    match api_call(request).await {
        Err(error) if error.has_status(StatusCode::NOT_FOUND) => Ok(None),
        reply => reply.map(Some),
    }
}
