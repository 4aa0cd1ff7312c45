//! The error type of all commands, with its exit codes and advice.

use std::borrow::Cow;
use std::io;
use std::path::PathBuf;

use keycore_audit::{ManagementError, VerifyError};
use keycore_client::{EngineFailure, Error as ClientError, FailureKind, NoSocket, TlsError};
use keycore_wire::{Blame, QuorumToken, Refusal, RefusalCode};
use serde_json::{Value, json};

pub(crate) const AUDIT_DAMAGE_ADVICE: &str =
    "keep the files as they are; docs/audit-log.md lists the causes";

/// The error of a failed command.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CliError {
    /// An engine or connection error.
    #[error(transparent)]
    Engine(#[from] ClientError),
    /// A socket directory contains no engine socket.
    #[error(
        "no engine's socket in {}{}",
        .directory.display(),
        .source.as_ref().map(|e| format!(": {e}")).unwrap_or_default()
    )]
    NoSocket { directory: PathBuf, source: Option<io::Error> },
    /// The TLS files for remote engines can't be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A certificate or a request could not be created.
    #[error(transparent)]
    Certificate(hsm_certs::Error),
    /// The audit log can't be read, or is not valid.
    #[error(transparent)]
    Audit(#[from] VerifyError),
    /// An error about the audit log, with text and JSON fields about what is still readable.
    #[error("{error}")]
    WithCoverage { error: Box<Self>, text: String, json: Value },
    /// The arguments contradict each other in a way that clap can't check.
    #[error("{0}")]
    Usage(String),
    /// There is no user to log in as, or no password.
    #[error("{problem}")]
    NotLoggedIn { problem: String, advice: String },
    /// Other users can read a file or a directory with secrets.
    #[error("{} {problem}", .path.display())]
    Exposed { path: PathBuf, problem: String, advice: String },
    /// A file's content is invalid.
    #[error("{}: {problem}", .path.display())]
    Content { path: PathBuf, problem: String, advice: Option<String> },
    /// A file can't be read.
    #[error("can't read {}: {source}", .path.display())]
    Read { path: PathBuf, source: io::Error },
    /// A file can't be written.
    #[error("can't write {}: {source}", .path.display())]
    Write { path: PathBuf, source: io::Error },
    /// The output file already exists.
    #[error("{} exists already and was left alone", .path.display())]
    Exists { path: PathBuf },
    /// The output file for a secret already exists. `--force` does not replace it.
    #[error("{} exists already, and was left alone", .path.display())]
    KeyExists { path: PathBuf },
    /// The command did nothing, because it was not confirmed or a precondition is not met.
    #[error("{problem}: nothing was done")]
    NotPerformed { problem: &'static str, advice: Option<&'static str> },
    /// An engine error with more specific advice than [`engine_advice`] has.
    #[error("{error}")]
    Advised { error: ClientError, advice: Cow<'static, str> },
    /// `hsm pkcs11 check` found a problem.
    #[error("{problem}")]
    Pkcs11 { problem: String, advice: &'static str },
    /// Engines stopped because a self-test failed.
    #[error("a self-test failed: {}", .0.join("; "))]
    SelfTest(Vec<String>),
    /// The change was only proposed, and needs the approval of other users.
    #[error("proposed as token {}", .0.id)]
    Proposed(Box<QuorumToken>),
    /// `--wait` could not confirm that the change was applied everywhere.
    #[error("the change is made, but may not have taken effect everywhere: {0}")]
    Unconfirmed(String),
    /// A step of `hsm setup` failed.
    #[error("{problem}")]
    Setup { exit: u8, problem: String, advice: String },
    /// The system's random generator failed.
    #[error("the system's random number generator failed")]
    NoRandom,
}

impl CliError {
    /// Exit code: the engine refused the request's content, or the user declined.
    pub(crate) const REFUSED: u8 = 1;
    /// Exit code: wrong arguments. clap uses it as well.
    pub(crate) const USAGE: u8 = 2;
    /// Exit code: the content of a file is bad (EX_DATAERR).
    pub(crate) const DATA: u8 = 65;
    /// Exit code: a file can't be read (EX_NOINPUT).
    pub(crate) const READ: u8 = 66;
    /// Exit code: no engine answers (EX_UNAVAILABLE).
    pub(crate) const NO_ENGINE: u8 = 69;
    /// Exit code: a bug in hsm or in the engine (EX_SOFTWARE).
    pub(crate) const INTERNAL: u8 = 70;
    /// Exit code: a file can't be written (EX_CANTCREAT).
    pub(crate) const WRITE: u8 = 73;
    /// Exit code: a temporary failure; check the state and retry (EX_TEMPFAIL).
    pub(crate) const TEMPORARY: u8 = 75;
    /// Exit code: not logged in, or not permitted (EX_NOPERM).
    pub(crate) const PERMISSION: u8 = 77;

    /// Creates the error for a step of `hsm setup`, with one of the exit codes above.
    pub(crate) fn setup(exit: u8, problem: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::Setup { exit, problem: problem.into(), advice: advice.into() }
    }

    /// Returns the exit code, as documented in `docs/cli.md`.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Self::Engine(error) | Self::Advised { error, .. } => engine_exit_code(error),
            Self::WithCoverage { error, .. } => error.exit_code(),
            Self::NoSocket { .. } => Self::NO_ENGINE,
            // A missing log is not evidence of tampering.
            Self::Audit(VerifyError::Io { .. } | VerifyError::Empty(_)) => Self::READ,
            Self::Audit(_) | Self::Certificate(_) | Self::Content { .. } => Self::DATA,
            Self::Usage(_) | Self::Tls(TlsError::Incomplete { .. }) => Self::USAGE,
            Self::Tls(TlsError::TooOpen { .. }) => Self::PERMISSION,
            Self::Tls(TlsError::Unreadable { .. }) => Self::READ,
            Self::Tls(_) => Self::DATA,
            Self::NotLoggedIn { .. } | Self::Exposed { .. } => Self::PERMISSION,
            Self::Read { .. } => Self::READ,
            Self::Write { .. } | Self::Exists { .. } | Self::KeyExists { .. } => Self::WRITE,
            Self::NotPerformed { .. } | Self::Proposed(_) | Self::Pkcs11 { .. } => Self::REFUSED,
            Self::Unconfirmed(_) => Self::TEMPORARY,
            Self::Setup { exit, .. } => *exit,
            Self::NoRandom | Self::SelfTest(_) => Self::INTERNAL,
        }
    }

    /// Formats the error and its advice as text.
    pub(crate) fn text(&self) -> String {
        let mut text = format!("hsm: {self}\n");
        if let Some(advice) = self.advice() {
            text.push_str(&format!("     {advice}\n"));
        }
        if let Self::WithCoverage { text: coverage, .. } = self {
            text.push_str(&format!("{coverage}\n"));
        }
        text
    }

    /// Formats the error as JSON. `error_code` is the exit code, and a refusal also has its own
    /// code and name.
    pub(crate) fn json(&self) -> Value {
        let mut object = json!({ "error_code": self.exit_code(), "data": self.to_string() });
        if let Some(advice) = self.advice() {
            object["advice"] = advice.into();
        }
        if let Some(Refusal { code, .. }) = self.refusal() {
            object["refusal"] = json!({ "code": code.code(), "name": code.name() });
        }
        if let Self::WithCoverage { json: Value::Object(fields), .. } = self {
            for (name, value) in fields {
                object[name] = value.clone();
            }
        }
        object
    }

    /// Returns the engine's refusal, if there was one.
    pub(crate) fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Engine(error) | Self::Advised { error, .. } => match error {
                ClientError::Refused(refusal) | ClientError::Login(refusal) => Some(refusal),
                _ => None,
            },
            _ => None,
        }
    }

    pub(crate) fn is_refusal(&self, code: RefusalCode) -> bool {
        self.refusal().is_some_and(|refusal| refusal.code == code)
    }

    /// Returns whether the engine is unreachable, so that another request would only time out.
    pub(crate) fn is_lost_connection(&self) -> bool {
        let (Self::Engine(error) | Self::Advised { error, .. }) = self else { return false };
        matches!(
            error,
            ClientError::NoEngine { .. }
                | ClientError::DeadlineExceeded
                | ClientError::OutcomeUnknown { .. }
        )
    }

    /// Adapts the error to a file that not even `--force` replaces.
    pub(crate) fn without_force_hint(self) -> Self {
        match self {
            Self::Exists { path } => Self::KeyExists { path },
            other => other,
        }
    }

    pub(crate) fn advice(&self) -> Option<String> {
        match self {
            Self::Engine(error) => engine_advice(error).map(str::to_owned),
            Self::WithCoverage { error, .. } => error.advice(),
            Self::Advised { advice, .. } => Some(advice.clone().into_owned()),
            Self::NotLoggedIn { advice, .. } | Self::Exposed { advice, .. } => Some(advice.clone()),
            Self::Setup { advice, .. } => Some(advice.clone()),
            Self::Content { advice, .. } => advice.clone(),
            Self::Tls(TlsError::Incomplete { .. }) => Some(
                "specify all three: --tls-ca, --tls-certificate and --tls-key, or $HSM_TLS_CA, \
                 $HSM_TLS_CERTIFICATE and $HSM_TLS_KEY"
                    .to_owned(),
            ),
            Self::NoSocket { source: Some(source), .. }
                if source.kind() == io::ErrorKind::PermissionDenied =>
            {
                Some(SOCKET_ACCESS_ADVICE.to_owned())
            }
            Self::NoSocket { .. } => Some(
                "start hsm-engine, or specify its sockets: --engine SOCKET, or \
                 $HSM_ENGINES".to_owned(),
            ),
            Self::Audit(VerifyError::Io { .. } | VerifyError::Empty(_)) => Some(
                "the log is in audit/ of the engine's state-dir, which its user and root may read: \
                 name it with --dir"
                    .to_owned(),
            ),
            Self::Audit(VerifyError::Broken { .. }) => Some(AUDIT_DAMAGE_ADVICE.to_owned()),
            Self::SelfTest(_) => Some(
                "an engine whose self-test has failed stops working: restart it, and \
                 replace the machine if it fails again".to_owned(),
            ),
            Self::Unconfirmed(_) => Some(
                "don't repeat it: hsm cluster info shows each engine's progress".to_owned(),
            ),
            Self::Exists { .. } => Some("pass --force to replace it".to_owned()),
            Self::KeyExists { .. } => Some("a file that may contain a secret is never replaced: \
                                            name another file".to_owned()),
            Self::Pkcs11 { advice, .. } => Some((*advice).to_owned()),
            Self::NotPerformed { advice, .. } => advice.map(str::to_owned),
            Self::Certificate(hsm_certs::Error::TlsBound { .. }) => Some(
                "see hsm cert csr and hsm cert issue, or hsm key generate-asymmetric-pair --usage \
                 sign"
                    .to_owned(),
            ),
            _ => None,
        }
    }
}

impl From<NoSocket> for CliError {
    fn from(NoSocket { directory, source }: NoSocket) -> Self {
        Self::NoSocket { directory, source }
    }
}

impl From<ManagementError> for CliError {
    fn from(error: ManagementError) -> Self {
        let advice = Some(AUDIT_DAMAGE_ADVICE.to_owned());
        match error {
            ManagementError::Log(error) => Self::Audit(error),
            ManagementError::Damaged { path, problem } => {
                Self::Content { path, problem: problem.to_owned(), advice }
            }
            other => Self::Content { path: "audit log".into(), problem: other.to_string(), advice },
        }
    }
}

impl From<hsm_certs::Error> for CliError {
    fn from(error: hsm_certs::Error) -> Self {
        match error {
            hsm_certs::Error::Engine(error) => Self::Engine(error),
            error => Self::Certificate(error),
        }
    }
}

fn engine_exit_code(error: &ClientError) -> u8 {
    match error {
        ClientError::Refused(refusal) | ClientError::Login(refusal) => match refusal.code.blame() {
            Blame::Content => CliError::REFUSED,
            Blame::Credentials => CliError::PERMISSION,
            Blame::Engine
                if refusal.code.is_retryable() && refusal.code != RefusalCode::Internal =>
            {
                CliError::TEMPORARY
            }
            // hsm has forwarded an out-of-range value from the user.
            Blame::Request if refusal.code == RefusalCode::Malformed => CliError::DATA,
            Blame::Engine | Blame::Request => CliError::INTERNAL,
        },
        ClientError::Identity(_) => CliError::PERMISSION,
        ClientError::NoEngine { .. } => CliError::NO_ENGINE,
        ClientError::DeadlineExceeded | ClientError::OutcomeUnknown { .. } => CliError::TEMPORARY,
        ClientError::TooLarge { .. } => CliError::DATA,
        _ => CliError::INTERNAL,
    }
}

/// Advice for a user who may not open a socket or its directory.
const SOCKET_ACCESS_ADVICE: &str = "this user may not open the engine's socket: see socket-access \
                                    in its configuration, and the groups of this user";

/// Advice if a machine can't reach the shared store.
const SHARED_STORE_ADVICE: &str = "run this on another machine, or name one with --engine; on this \
                                   one, see hsm cluster info and the log of hsm-store-link";

/// Returns whether an engine accepted a connection and closed it without replying.
pub(crate) fn any_closed_connection(engines: &[EngineFailure]) -> bool {
    engines.iter().any(|engine| engine.kind == FailureKind::Closed)
}

/// Returns advice on connecting. Errors from engines that responded take precedence, because they
/// are more specific.
fn connection_advice(engines: &[EngineFailure]) -> &'static str {
    let any = |kind| engines.iter().any(|engine| engine.kind == kind);
    if any(FailureKind::UntrustedCertificate) {
        "is --tls-ca the trust anchor of this cluster, and is its certificate for the name in \
         --engine, or in --tls-name?"
    } else if any(FailureKind::NotAdmitted) {
        "hsm setup --list on a key machine shows the admitted machines; with a trust anchor of \
         your own, see allow-clients"
    } else if any(FailureKind::TlsAlert) {
        "the engine rejected the client certificate: --tls-certificate must be issued by the \
         cluster's trust anchor"
    } else if any(FailureKind::UidNotAllowed) {
        "run hsm as a user that the engine allows, or add this user's id (id -u) to allow-uids \
         in its configuration"
    } else if any(FailureKind::Closed) {
        "an engine listens there and closed the connection: see its log; it may not allow this \
         uid (allow-uids)"
    } else if any(FailureKind::PermissionDenied) {
        SOCKET_ACCESS_ADVICE
    } else {
        "is hsm-engine running, and may you open its socket? Specify the socket with --engine \
         SOCKET"
    }
}

fn engine_advice(error: &ClientError) -> Option<&'static str> {
    let refusal = match error {
        ClientError::Refused(refusal) | ClientError::Login(refusal) => refusal,
        ClientError::NoEngine { engines } => return Some(connection_advice(engines)),
        ClientError::DeadlineExceeded => {
            return Some("the engine may be overloaded: try again, or raise --timeout");
        }
        _ => return None,
    };
    if refusal.is_device_unavailable() {
        return Some("hsm cluster info shows the state of each device");
    }
    Some(match refusal.code {
        RefusalCode::BadCredentials => {
            "check user name and password; too many failed attempts lock the account"
        }
        RefusalCode::AccountLocked => {
            "an admin unlocks it with a new password: hsm user change-password NAME; an admin's \
             own account allows one more attempt after a pause"
        }
        RefusalCode::QuorumRequired => {
            "hsm login, then propose it: hsm quorum token-sign generate -- COMMAND; run it again \
             once it is approved"
        }
        RefusalCode::SecondFactorRequired => {
            "first hsm login --user NAME --mfa-key FILE, then the command again: it uses that \
             session"
        }
        RefusalCode::LoginThrottled => {
            "too many failed logins by this user of the machine: wait a minute"
        }
        RefusalCode::TooManySessions => {
            "see hsm session list, end one with hsm session end, or raise max-user-sessions"
        }
        RefusalCode::QuorumUnreachable => {
            "approvers register keys with hsm user change-quorum token-sign register; see hsm \
             quorum token-sign list-quorum-values"
        }
        RefusalCode::NotLoggedIn | RefusalCode::SessionEnded => {
            "log in again: hsm login --user NAME"
        }
        RefusalCode::PermissionDenied => {
            "admins manage users, crypto users have keys: is this the right --user? See hsm user \
             list"
        }
        RefusalCode::NotFound => {
            "only your own keys and sessions are found by their names, keys that are shared with \
             you by their ids: see hsm key list \
             and hsm session list, and hsm user list for users"
        }
        RefusalCode::WrongClusterState => {
            "hsm cluster info shows its state: hsm cluster init and activate come first, in this \
             order, once each"
        }
        RefusalCode::Sealed => {
            "hsm cluster info shows what it is waiting for; then hsm cluster \
             unseal"
        }
        RefusalCode::UnsealSecretUnfit => {
            "see unseal-file in the engine's configuration, or choose another method: hsm cluster \
             init --help"
        }
        RefusalCode::InvalidAttributes | RefusalCode::AttributeFixed => {
            "docs/keys.md lists which usages and attributes are compatible, and which can be \
             changed"
        }
        RefusalCode::NotATlsHandshake => {
            "a key of usage tls-server or tls-client signs TLS handshakes for its side and its \
             own CSR; generate one with --usage sign for this"
        }
        RefusalCode::CutOff | RefusalCode::ReadOnly => SHARED_STORE_ADVICE,
        // The engine's own store or the shared one: only the refusal's text says which.
        RefusalCode::StoreUnavailable => {
            "hsm cluster info shows whether changes still fail; see the engine's log and, with \
             several machines, hsm-engine store status on its machine"
        }
        RefusalCode::AuditUnavailable => {
            "free space on the disk of the engine's state-dir if it is full; see the engine's \
             log for details"
        }
        RefusalCode::BackupsUnavailable => {
            "see [backup] in the engine's configuration, and its directory"
        }
        RefusalCode::OwnsKeys => {
            "log in as that user and delete them: hsm key list, hsm key delete, hsm object list, \
             hsm object delete; or delete all: hsm key zeroize"
        }
        RefusalCode::LastAdmin => "create another admin first: hsm user create NAME --role admin",
        RefusalCode::Internal => "see the engine's log for details",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(code: RefusalCode) -> CliError {
        CliError::Engine(ClientError::Refused(Refusal::new(code, "why")))
    }

    #[test]
    fn errors_map_to_exit_codes() {
        for (failure, code) in [
            (refused(RefusalCode::NotFound), 1),
            (refused(RefusalCode::PermissionDenied), 77),
            (refused(RefusalCode::Overloaded), 75),
            (refused(RefusalCode::Internal), 70),
            (refused(RefusalCode::Malformed), 65),
            (refused(RefusalCode::UnknownOperation), 70),
            (CliError::Engine(ClientError::NoEngine { engines: Vec::new() }), 69),
            (CliError::Usage(String::new()), 2),
        ] {
            assert_eq!(failure.exit_code(), code, "{failure}");
        }
    }

    #[test]
    fn advice_matches_the_connection_error() {
        let advice = |kind| {
            let endpoint = keycore_client::Endpoint::Unix("/x".into());
            let engines = vec![EngineFailure::new(endpoint, kind, "failed")];
            CliError::Engine(ClientError::NoEngine { engines }).text()
        };
        for (kind, pattern) in [
            (FailureKind::UntrustedCertificate, "--tls-ca"),
            (FailureKind::TlsAlert, "--tls-certificate"),
            (FailureKind::Closed, "allow-uids"),
            (FailureKind::UidNotAllowed, "id -u"),
            (FailureKind::PermissionDenied, "socket-access"),
            (FailureKind::NotListening, "is hsm-engine running"),
        ] {
            assert!(advice(kind).contains(pattern), "{}", advice(kind));
        }
    }

    #[test]
    fn permission_error_does_not_suggest_starting_an_engine() {
        let message = |kind: io::ErrorKind| {
            CliError::NoSocket { directory: "/run/hsm-engine".into(), source: Some(kind.into()) }
                .text()
        };
        assert!(message(io::ErrorKind::PermissionDenied).contains("socket-access"));
        assert!(message(io::ErrorKind::NotFound).contains("start hsm-engine"));
    }

    #[test]
    fn json_has_the_refusal_and_text_has_the_advice() {
        let failure = refused(RefusalCode::NotFound);
        let json = failure.json();
        assert_eq!((&json["error_code"], &json["refusal"]["code"]), (&json!(1), &json!(64)));
        assert_eq!(json["refusal"]["name"], "NotFound");
        assert!(
            failure.text().starts_with("hsm: the engine refused: why\n     only your own keys")
        );
    }
}
