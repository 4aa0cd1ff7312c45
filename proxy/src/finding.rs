//! Findings: everything that needs an operator's attention.
//!
//! Each rule is written once, beside the state that it judges, and yields a [`Finding`]. `check`,
//! reloads, the log, `/readyz`, the metrics and the status page render findings.

use std::fmt::{self, Display};

use serde::{Deserialize, Serialize, Serializer};

use crate::labels::labels;

/// A problem, and its remedy. It is displayed without its subject.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    pub(crate) kind: Kind,
    /// The name of a site, an upstream server, an engine or a table of the configuration.
    pub(crate) subject: String,
    pub(crate) severity: Severity,
    pub(crate) cause: String,
    pub(crate) remedy: &'static str,
}

/// The urgency of a finding, the highest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Severity {
    /// Clients or changes fail now.
    Critical,
    Warning,
}

labels! {
    /// The rule behind a finding. Findings of equal severity are listed in this order.
    #[derive(PartialOrd, Ord, Hash)]
    pub(crate) enum Kind {
        NotReady = "not-ready",
        BrokenChain = "broken-chain",
        NoKey = "no-key",
        NoCertificate = "no-certificate",
        Expired = "expired",
        NotYetValid = "not-yet-valid",
        OtherName = "other-name",
        UnusableFile = "unusable-file",
        UpstreamDown = "upstream-down",
        Store = "store",
        Device = "device",
        LoginFailing = "login-failing",
        Overload = "overload",
        ConnectionLimit = "connection-limit",
        UploadMemory = "upload-memory",
        EngineDown = "engine-down",
        EngineSlow = "engine-slow",
        EngineWarning = "engine-warning",
        ConfigBehind = "config-behind",
        Stale = "stale",
        StaleFile = "stale-file",
        NoIntermediates = "no-intermediates",
        KeyType = "key-type",
        NotStapled = "not-stapled",
        ServerFailing = "server-failing",
        RequestsFailing = "requests-failing",
        RenewalFailing = "renewal-failing",
        PostQuantum = "post-quantum",
        KeyEnds = "key-ends",
        ExpiresSoon = "expires-soon",
        UpgradeFailed = "upgrade-failed",
    }
}

impl Finding {
    /// Creates a warning, with the usual remedy of its kind.
    pub(crate) fn warning(kind: Kind, subject: impl Display, cause: impl Display) -> Self {
        let subject = subject.to_string();
        // The cause may quote a peer or a certificate.
        let cause = cause.to_string().replace(keycore_files::is_unprintable, " ");
        Self { kind, subject, severity: Severity::Warning, cause, remedy: kind.remedy() }
    }

    pub(crate) fn critical(kind: Kind, subject: impl Display, cause: impl Display) -> Self {
        Self { severity: Severity::Critical, ..Self::warning(kind, subject, cause) }
    }

    pub(crate) fn revoked(site: &str) -> Self {
        Self {
            remedy: "run `hsm-proxy renew` for the site",
            ..Self::critical(Kind::RenewalFailing, site, "its certificate was revoked")
        }
    }

    pub(crate) fn failed_order(site: &str, reason: &str) -> Self {
        Self::warning(Kind::RenewalFailing, site, format_args!("the last order failed: {reason}"))
    }
}

impl Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.cause, self.remedy)
    }
}

impl Kind {
    pub(crate) fn remedy(self) -> &'static str {
        match self {
            Self::NotReady => "fix the other findings, or run `hsm-proxy check`",
            Self::BrokenChain => {
                "install a TLS certificate followed only by the intermediates that came with it"
            }
            Self::NoKey => "make the key usable, or install a certificate for another key",
            Self::NoCertificate => "wait for it, and run `hsm-proxy check` if it does not arrive",
            Self::Expired | Self::ExpiresSoon => "renew it",
            Self::NotYetValid => "check this machine's clock, or install a current certificate",
            Self::OtherName => "install a certificate for all of the site's hosts",
            Self::UnusableFile | Self::StaleFile => {
                "correct the path, or fix the file or its permissions"
            }
            Self::UpstreamDown => "repair at least one of its servers, or stop draining one",
            Self::Store => {
                "run `hsm-engine store status` on the engine's machine; if another key machine is \
                 lost, `hsm setup --remove-machine` removes it"
            }
            Self::Device => "check the device, and the log of its hsm-device-link",
            Self::LoginFailing => {
                "fix the cause, and don't restart the proxy before `hsm-proxy check` succeeds"
            }
            Self::EngineDown => "check that hsm-engine runs and is unsealed, and see its log",
            Self::Overload => {
                "add cores to the engines or the proxy, whichever is busy, or use a faster key"
            }
            Self::ConnectionLimit => "raise the limit if there is memory for it, or add a proxy",
            Self::UploadMemory => {
                "give the proxy more memory, or set buffer-requests if the uploads are not gRPC"
            }
            Self::EngineSlow => "check the engine's CPU quota, its memory and the network to it",
            Self::EngineWarning => "run `hsm cluster info` to confirm the repair",
            Self::ConfigBehind => "run `hsm-proxy reload`, which gives the reason",
            Self::Stale => "fix the file, and keep the previous key until then",
            Self::NoIntermediates => {
                "install the full chain from the CA: the certificate, and then its intermediates"
            }
            Self::KeyType => "give the site a certificate with a P-256, P-384 or RSA key",
            Self::NotStapled => "fetch a current response into the site's `ocsp` file",
            Self::ServerFailing => {
                "check the application and its address, and any health-check and health-host"
            }
            Self::RequestsFailing => "see the logs of the application and the proxy",
            Self::RenewalFailing => "fix the cause, then run `hsm-proxy renew` for the site",
            Self::UpgradeFailed => "fix the cause, which the log has, and send SIGUSR2 again",
            Self::PostQuantum => "renew or replace it, and keep a classical certificate beside it",
            Self::KeyEnds => "get a certificate for the new key before that",
        }
    }
}

impl Serialize for Kind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.label())
    }
}
