//! ACME errors, and the CA's problem documents.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hsm_certs::{AlternativeName, ServerNames};
use http::StatusCode;
use keycore_wire::{AcmeText, InvalidName, KeyId, KeyLabel};
use serde::Deserialize;
use serde_json::Value;
use time::OffsetDateTime;

use crate::certs::chain::{ChainError, abbreviate_names};
use crate::outgoing::trust::TrustError;

/// An error in an ACME order. The variants are grouped by where the fix is needed: in the engines,
/// in the DNS, on this machine, or at the CA.
#[derive(Debug, thiserror::Error)]
pub(super) enum AcmeError {
    // The engines.
    #[error(transparent)]
    Engine(#[from] keycore_client::Error),
    #[error(transparent)]
    Encoding(#[from] hsm_certs::Error),
    #[error(
        "the key labelled {0} is disabled or has the wrong type: run hsm key enable {0}, or else \
         configure another label. Another account key means another account, which CAA records \
         must allow"
    )]
    WrongKey(String),
    #[error(
        "the account key {0} is neither P-384 nor P-256, and no other type works: set an unused \
         acme.account-key for a new account, which CAA records must allow"
    )]
    AccountKeyType(KeyLabel),
    #[error(
        "the account key {0} is in a device, and its replacement would not be: run hsm device \
         bind DEVICE --owner USER --usage tls-server,tls-client,sign"
    )]
    AccountLeavesDevice(KeyLabel),
    #[error(
        "the key {label} was imported or is extractable, so no certificate is ordered for it. \
         Rename it (hsm key set-attribute id:{id} --label NEW) or delete it, and the proxy \
         generates a new key. \
         If you did not create it, run hsm user recover and revoke its certificates"
    )]
    ImportedOrExtractableKey { label: KeyLabel, id: KeyId },
    #[error(transparent)]
    TooLarge(#[from] hsm_certs::SiteTooLarge),
    #[error("another proxy has taken the order over, or the site was changed")]
    ClaimLost,
    #[error("the other proxies' certificate is not used, because {0}")]
    UnusableSharedCertificate(&'static str),
    #[error("the object {0} keeps being changed, or was renamed; see hsm object list")]
    UnwritableObject(keycore_wire::GivenLabel),
    #[error("tls-alpn-01 needs a new key, unlike http-01 and dns-01: {0}")]
    NoChallengeKey(keycore_client::Error),
    // The DNS.
    #[error("dns-01: {}", sanitize(.0))]
    Dns(String),
    // This machine.
    #[error("acme.ca: {0}")]
    Trust(#[from] TrustError),
    #[error("{}: {source}", .path.display())]
    File { path: PathBuf, source: io::Error },
    /// An attempt failed before it contacted the CA, so it can be repeated without backoff.
    #[error("{0}")]
    Unprepared(Box<Self>),
    #[error("acme.eab-key-file: {0}")]
    MacKey(String),
    #[error("an attempt was interrupted")]
    Interrupted,
    #[error(transparent)]
    Runtime(io::Error),
    #[error("can't send {}: {rule}", sanitize(text))]
    Unsendable { text: String, rule: InvalidName },
    // The CA.
    #[error("the CA has no account for acme.account-key: check that and acme.directory")]
    NoAccount,
    #[error(
        "the account {0} is lost: its key was deleted, the CA has lost it, or an intruder has \
         taken it over. The next order registers a new one, and so does hsm-proxy acme account \
         --accept"
    )]
    AccountLost(AcmeText),
    #[error(
        "the CA offers no key rollover: for a new account with a new key, set another \
         acme.account-key, and update the CAA records"
    )]
    NoKeyChange,
    #[error(
        "{host} can't be reached: {reason}{}",
        trust_hint(source), reason = sanitize(&source.to_string())
    )]
    Unreachable { host: String, source: io::Error },
    #[error("{host} did not answer within {after:?}")]
    RequestTimeout { host: String, after: Duration },
    #[error(
        "refusing to contact the CA's address {}:{port}: it is not at the host and port of \
         acme.directory",
        sanitize(host)
    )]
    ForeignOrigin { host: String, port: u16 },
    #[error("the order did not complete within {0:?}")]
    AttemptTimeout(Duration),
    /// Fetching the directory failed. All tasks that need it share the failure.
    #[error("{failure}")]
    Directory { failure: Arc<Self>, fetched_at: Instant },
    #[error("the CA responded: {problem}")]
    Refused { status: StatusCode, problem: Problem, retry_after: Option<Duration> },
    /// An error response without a problem document. It may come from a load balancer in front of
    /// the CA, and so says nothing about the order.
    #[error(
        "the CA responded: status {status}{}",
        reason.as_ref().map(|it| format!(": {}", sanitize(it))).unwrap_or_default()
    )]
    HttpStatus { status: StatusCode, reason: Option<String>, retry_after: Option<Duration> },
    /// The order reached a final state without a certificate (RFC 8555, section 7.1.6).
    #[error("the CA marked the order as invalid: {0}")]
    OrderInvalid(Problem),
    #[error("the CA could not validate {name}: {problem}", name = sanitize(name))]
    ValidationFailed { name: String, problem: Problem },
    #[error("the CA did not validate {name} within {after:?}")]
    ValidationTimeout { name: AlternativeName, after: Duration },
    /// An order for all names failed for this reason, and one for fewer names succeeded.
    #[error("renewed without {}: {}", abbreviate_names(names), printable(reason))]
    NamesOmitted { names: Vec<Box<str>>, reason: String, retry_after: Option<Duration> },
    #[error(
        "{0}; if a CDN or load balancer terminates TLS in front of the proxy, set \
         proxy.plain-listen, so that the proxy can try http-01"
    )]
    NoOtherChallenge(Box<Self>),
    #[error(
        "the CA offers no {kind} challenge for {name}{}",
        other_challenge_hint(*.other), name = sanitize(name)
    )]
    NoSuchChallenge { name: String, kind: &'static str, other: Option<&'static str> },
    #[error("{setting}: the CA has no profile {profile:?}; it offers {}", sanitize(offered))]
    NoSuchProfile { setting: &'static str, profile: String, offered: String },
    #[error(
        "the site's key is in a device, and devices don't support ML-DSA: set the site's \
         acme.post-quantum-profile to \"\""
    )]
    KeyInDevice,
    #[error("invalid response from the CA: {0}")]
    Malformed(&'static str),
    #[error("the issued certificate: {0}")]
    Chain(#[from] ChainError),
    #[error("the issued certificate: {0}")]
    Certificates(hsm_certs::Error),
    #[error("the CA issued a certificate for a different key")]
    KeyMismatch,
    #[error(
        "clients would refuse the issued certificate, so the current one stays: {}",
        printable(.0)
    )]
    Untrusted(String),
    #[error("the order's certificate is the one that it should replace")]
    AlreadyInstalled,
    #[error("the issued certificate is not for {0}")]
    NameMismatch(String),
    #[error(
        "the issued certificate is not valid now (valid from {from} to {until}): check this \
         machine's clock"
    )]
    NotValidNow { from: OffsetDateTime, until: OffsetDateTime },
    #[error(
        "the CA requires authorization for an identifier that was not ordered: {}",
        sanitize(.0)
    )]
    NotOrdered(String),
}

/// Maximum length of a stored error message, in bytes.
const MAX_STORED_LEN: usize = MAX_DETAIL_LEN + 500;

/// Whether the engines can sign, but not store a change.
pub(super) fn is_read_only(error: &keycore_client::Error) -> bool {
    use keycore_wire::RefusalCode::{ReadOnly, StoreUnavailable};
    let keycore_client::Error::Refused(refusal) = error else { return false };
    matches!(refusal.code, ReadOnly | StoreUnavailable)
}

impl AcmeError {
    /// Returns the message to store with the site.
    pub(super) fn stored_text(&self) -> String {
        let mut text = self.to_string();
        text.truncate(text.floor_char_boundary(MAX_STORED_LEN));
        text
    }

    /// Returns how long the CA asks to wait before the next request.
    pub(super) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Refused { retry_after, .. }
            | Self::HttpStatus { retry_after, .. }
            | Self::NamesOmitted { retry_after, .. } => *retry_after,
            Self::Directory { failure, fetched_at } => {
                Some(failure.retry_after()?.saturating_sub(fetched_at.elapsed()))
            }
            _ => None,
        }
    }

    /// Whether this order can no longer succeed, so that a new one is needed. Overload, rate limits
    /// and responses without a problem document don't count.
    pub(super) fn is_fatal_for_order(&self) -> bool {
        match self {
            Self::Refused { status, problem, .. } => {
                let transient = ["rateLimited", "serverInternal", "badNonce"];
                may_be_final(*status) && !transient.iter().any(|kind| problem.is(kind))
            }
            Self::OrderInvalid(_)
            | Self::ValidationFailed { .. }
            | Self::NoSuchChallenge { .. }
            | Self::Malformed(_)
            | Self::Unsendable { .. }
            | Self::ForeignOrigin { .. }
            | Self::Chain(_)
            | Self::Certificates(_)
            | Self::TooLarge(_)
            | Self::KeyMismatch
            | Self::AlreadyInstalled
            | Self::NameMismatch(_)
            | Self::NotOrdered(_) => true,
            // A certificate that is not valid yet can be fetched again once this machine's clock is
            // correct.
            Self::NotValidNow { until, .. } => *until <= OffsetDateTime::now_utc(),
            _ => false,
        }
    }

    /// Returns the status of the CA's error response.
    pub(super) fn status(&self) -> Option<StatusCode> {
        match self {
            Self::Refused { status, .. } | Self::HttpStatus { status, .. } => Some(*status),
            _ => None,
        }
    }

    /// Whether the CA has refused the request for a reason other than overload.
    pub(super) fn is_refusal(&self) -> bool {
        self.status().is_some_and(may_be_final)
    }

    /// Whether the CA may not know a new object yet. Let's Encrypt reads from lagging replicas.
    pub(super) fn may_be_lag(&self) -> bool {
        matches!(self.status(), Some(StatusCode::NOT_FOUND | StatusCode::CONFLICT))
    }

    /// Whether the CA has failed to deliver an order or certificate, which may exist nonetheless.
    pub(super) fn is_inconclusive(&self) -> bool {
        self.is_refusal() || matches!(self, Self::Malformed(_) | Self::Certificates(_))
    }

    /// Whether the order might succeed with the other one of TLS-ALPN-01 and HTTP-01.
    pub(super) fn depends_on_challenge(&self) -> bool {
        match self {
            Self::ValidationFailed { name, problem } => {
                !name.starts_with('*') && !problem.is("dns") && !problem.is("caa")
            }
            Self::NoSuchChallenge { other, .. } => other.is_some(),
            Self::NoChallengeKey(_) => true,
            _ => false,
        }
    }

    /// Whether an order's other names may be validated although one has failed with this error.
    pub(super) fn concerns_one_name(&self) -> bool {
        matches!(
            self,
            Self::ValidationFailed { .. }
                | Self::ValidationTimeout { .. }
                | Self::NoSuchChallenge { .. }
                | Self::Dns(_)
        )
    }

    /// Whether the CA may count the attempt against a name.
    pub(super) fn is_failed_validation(&self) -> bool {
        matches!(
            self,
            Self::ValidationFailed { .. }
                | Self::ValidationTimeout { .. }
                | Self::NoOtherChallenge(_)
                | Self::NamesOmitted { .. }
        )
    }

    /// Whether the CA has judged the order, so that another proxy would fail in the same way.
    pub(super) fn is_verdict(&self) -> bool {
        self.is_failed_validation()
            || self.is("rateLimited")
            || matches!(self, Self::OrderInvalid(_))
            || matches!(self, Self::Refused { status, .. } if may_be_final(*status))
    }

    /// Whether the order should be abandoned after several such errors in a row.
    pub(super) fn is_fatal_if_repeated(&self) -> bool {
        match self {
            Self::AttemptTimeout(_) | Self::ValidationTimeout { .. } => true,
            Self::HttpStatus { status, .. } => may_be_final(*status),
            _ => false,
        }
    }

    /// Whether the CA refused the request with a problem of this kind.
    pub(super) fn is(&self, kind: &str) -> bool {
        matches!(self, Self::Refused { problem, .. } if problem.is(kind))
    }
}

/// Whether a response with this status may be final. Server errors and rate limits are temporary.
fn may_be_final(status: StatusCode) -> bool {
    !status.is_server_error() && status != StatusCode::TOO_MANY_REQUESTS
}

/// Returns advice if the connection failed because the server's certificate is not trusted.
fn trust_hint(error: &io::Error) -> &'static str {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(_)) => "; for a private CA, set acme.ca to its root",
        _ => "",
    }
}

fn other_challenge_hint(other: Option<&str>) -> String {
    other
        .map(|kind| format!("; it offers {kind}: set acme.challenge = \"{kind}\""))
        .unwrap_or_default()
}

/// A problem document, which explains why the CA rejected a request (RFC 8555, section 6.7; RFC
/// 9457).
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Value")]
pub(super) struct Problem {
    kind: String,
    detail: String,
    /// The descriptions of the first few subproblems.
    subproblems: Box<[String]>,
    /// The names that the subproblems are about (RFC 8555, section 6.7.1).
    pub(super) identifiers: Box<[AlternativeName]>,
    /// The URL of a page for the operator, if an action such as accepting new terms is required
    /// (RFC 8555, section 7.3.3).
    instance: Box<str>,
}

/// The prefix of the types of ACME's problems.
const NAMESPACE: &str = "urn:ietf:params:acme:error:";

/// Maximum number of characters of remote text that are logged.
const MAX_TEXT_LEN: usize = 300;

/// The same for a problem's description. If Let's Encrypt has paused a name, it ends with a long
/// link that resumes it.
const MAX_DETAIL_LEN: usize = 2000;

/// Sanitizes remote text for the log, and truncates it.
pub(super) fn sanitize(text: &str) -> String {
    printable(text).chars().take(MAX_TEXT_LEN).collect()
}

/// Replaces the characters that could control a terminal, or reorder or hide text.
pub(super) fn printable(text: &str) -> String {
    text.replace(keycore_files::is_unprintable, " ")
}

impl Problem {
    /// Whether the problem is of this kind, which is given without [`NAMESPACE`].
    pub(super) fn is(&self, kind: &str) -> bool {
        self.kind.strip_prefix(NAMESPACE) == Some(kind)
    }

    /// Whether the problem has neither a type nor a description.
    pub(super) fn is_empty(&self) -> bool {
        self.kind.is_empty() && self.detail.is_empty() && self.subproblems.is_empty()
    }
}

impl From<Value> for Problem {
    /// Reads each field by itself, so that a null or malformed one hides no other.
    fn from(json: Value) -> Self {
        let subproblems = json["subproblems"].as_array().into_iter().flatten().filter_map(|it| {
            let detail = text_of(&it["detail"]).or_else(|| text_of(&it["type"]))?;
            Some(match text_of(&it["identifier"]["value"]) {
                Some(name) if !detail.contains(&name) => format!("{name}: {detail}"),
                _ => detail,
            })
        });
        let identifiers = json["subproblems"].as_array().into_iter().flatten();
        let identifiers =
            identifiers.filter_map(|it| it["identifier"]["value"].as_str()?.parse().ok());
        let kind = text_of(&json["type"]);
        // A title alone may come from a load balancer.
        let title = text_of(&json["title"]).filter(|_| kind.is_some());
        Self {
            kind: kind.unwrap_or_default(),
            detail: text_of(json.get("detail").unwrap_or(&json)).or(title).unwrap_or_default(),
            subproblems: subproblems.take(3).collect(),
            identifiers: identifiers.take(ServerNames::MAX).collect(),
            instance: text_of(&json["instance"]).unwrap_or_default().into(),
        }
    }
}

fn text_of(json: &Value) -> Option<String> {
    json.as_str().filter(|it| !it.is_empty()).map(str::to_owned)
}

impl fmt::Display for Problem {
    /// Writes one line, with the CA's text sanitized.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let detail = if self.detail.is_empty() { "no reason" } else { &self.detail };
        write!(f, "{:.MAX_DETAIL_LEN$}", printable(detail))?;
        for subproblem in &self.subproblems {
            write!(f, "; {}", sanitize(subproblem))?;
        }
        if self.is("userActionRequired") && !self.instance.is_empty() {
            write!(f, "; see {}", sanitize(&self.instance))?;
        }
        let kind = self.kind.strip_prefix(NAMESPACE).unwrap_or(&self.kind);
        if kind.is_empty() { Ok(()) } else { write!(f, " ({})", sanitize(kind)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_from_the_ca_cannot_forge_log_lines() {
        let name = format!("a\nERROR {}", "x".repeat(10_000));
        let line = AcmeError::NotOrdered(name.clone()).to_string();
        assert!(!line.contains('\n') && line.len() < 400, "{line}");
        let line = AcmeError::ValidationFailed { name, problem: Problem::default() }.to_string();
        assert!(!line.contains('\n') && line.len() < 400, "{line}");
    }

    #[test]
    fn the_link_that_resumes_a_paused_name_is_stored_whole() {
        let detail =
            format!("{} https://ca.example/unpause?jwt={}", "a".repeat(300), "b".repeat(900));
        let problem = Problem { detail: detail.clone(), ..Problem::default() };
        let status = StatusCode::TOO_MANY_REQUESTS;
        let error = AcmeError::Refused { status, problem, retry_after: None };
        assert!(error.stored_text().ends_with(&detail));
    }

    #[test]
    fn a_problem_is_one_short_line() {
        let text = serde_json::json!({
            "type": "urn:ietf:params:acme:error:rateLimited",
            "detail": format!("too\nmany {}", "x".repeat(10_000)),
            "subproblems": [{ "detail": "for a.example" }, {}, { "detail": "b" }],
            "unknown": 1,
        });
        let problem: Problem = serde_json::from_value(text).unwrap();
        assert!(problem.is("rateLimited") && !problem.is("badNonce"));
        let line = problem.to_string();
        assert!(line.starts_with("too many x") && line.len() < MAX_DETAIL_LEN + 100, "{line}");
        assert!(line.ends_with("; for a.example; b (rateLimited)"), "{line}");
        assert_eq!(serde_json::from_str::<Problem>("{}").unwrap().to_string(), "no reason");
        let terms = concat!(
            r#"{"type":"urn:ietf:params:acme:error:userActionRequired","#,
            r#""detail":"new terms","instance":"https://ca.example/terms"}"#
        );
        let terms: Problem = serde_json::from_str(terms).unwrap();
        assert_eq!(
            terms.to_string(),
            "new terms; see https://ca.example/terms (userActionRequired)"
        );
    }
}
