//! Certificate health, as reported by the log, `/readyz`, the metrics, the status page and
//! `hsm-proxy check`.

mod advice;
mod defects;
mod dependency;
mod known_keys;
mod summary;

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use keycore_wire::KeyAlgorithm;
use time::{Duration, OffsetDateTime};

use crate::certs::chain::{abbreviate_names, names_cover};
use crate::config::{HostPattern, SiteSettings};
use crate::file_loader::{Effect, FileProblem};
use crate::finding::{Finding, Kind};

pub(crate) use advice::{advice, has_ml_dsa_key};
pub(crate) use defects::{Defects, is_issued_by};
pub(super) use defects::{is_public, linked, missing_issuer};
pub(crate) use dependency::Dependency;
pub(crate) use known_keys::{KeyState, KnownKeys};
pub(crate) use summary::{CurrentHealth, Expiry, Health, LoggedProblems, SiteProblem};

/// How long before an expiry the warnings begin. For certificates of a few weeks or less, they
/// begin when a third of the lifetime is left.
const EXPIRY_WARNING_PERIOD: Duration = Duration::days(14);

/// A current or upcoming problem with a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Problem {
    /// The key can't sign, for this reason.
    Key(Arc<str>),
    /// The file begins with a CA's certificate, whose key the engines don't have.
    LeafNotFirst,
    /// The chain has another of the [`Defects`].
    BrokenChain(Arc<str>),
    /// The file lacks an intermediate, or has another CA. Clients may trust the issuer itself.
    NoIntermediates(Arc<str>),
    /// The chain has a signature that only old clients accept.
    WeakSignature(Arc<str>),
    /// The site has a key of this type, and none that all browsers support.
    KeyType(KeyAlgorithm),
    /// The certificate for one of a directory's names is unusable. The text begins with that name.
    Lookup(Arc<str>),
    /// `client-crl` has no usable list for a CA in `client-ca`, which may have no clients.
    NoRevocationList(Arc<str>),
    /// An authenticated client was refused for lack of a usable revocation list.
    ClientsRefused(Arc<str>),
    Expired(OffsetDateTime),
    NotYetValid(OffsetDateTime),
    /// The certificate does not cover this host of the site. The text has the names that it covers.
    NameMismatch(HostPattern, Arc<str>),
    /// There is no certificate yet, for this reason.
    Pending(Arc<str>),
    /// The file contains a replacement that is not served. `kind` gives the cause in one word,
    /// `reason` in a sentence.
    Stale {
        kind: &'static str,
        reason: Arc<str>,
    },
    /// A file or directory that the site needs can't be used.
    File(FileProblem),
    /// The key was rotated, and will be deleted before the certificate expires.
    KeyExpires(OffsetDateTime),
    ExpiresSoon(OffsetDateTime),
    /// A [`Dependency`] has expired, so handshakes fail.
    DependencyExpired(Arc<str>),
    /// A [`Dependency`] expires soon, or has expired without failing the site's handshakes.
    DependencyExpires(Arc<str>),
    /// The same for a root or cross-signature in a chain, which clients may not need.
    UpperCaExpires(Arc<str>),
    /// A directory has lost the certificate of a name.
    Absent(Arc<str>),
    EmptyDirectory(Arc<str>),
    /// The site's `files:` root has no entry.
    EmptyRoot(Arc<str>),
    /// An OCSP response is configured or required, but not stapled.
    NotStapled(Arc<str>),
    /// The last order for a site of the cluster has failed.
    OrderFailed,
    /// A negotiated certificate has this problem. Its clients can get the site's usual one.
    Negotiated(Box<Self>),
}

/// A certificate's validity period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Validity {
    pub(crate) not_before: OffsetDateTime,
    pub(crate) not_after: OffsetDateTime,
}

impl Problem {
    /// Turns the problem of a negotiated certificate into a warning.
    pub(crate) fn of_negotiated(self) -> Self {
        Self::Negotiated(Box::new(self))
    }

    /// Reports why clients can't get a negotiated certificate as they should.
    pub(crate) fn unusable_negotiated(reason: impl fmt::Display) -> Self {
        Self::BrokenChain(reason.to_string().into()).of_negotiated()
    }

    /// Whether clients are refused, or get an older certificate than the one in the file. Otherwise
    /// it is a warning.
    pub(crate) fn is_error(&self) -> bool {
        self.severity() > 0 || self.is_stale()
    }

    pub(crate) fn finding(&self, site: &str) -> Finding {
        let finding = match self.severity() {
            0 => Finding::warning(self.kind(), site, self),
            _ => Finding::critical(self.kind(), site, self),
        };
        let remedy = match self {
            Self::UpperCaExpires(_) => "install the CA's current chain, which may omit it",
            Self::Absent(_) => {
                "install the file; after a deliberate removal, run `hsm-proxy reload`"
            }
            Self::EmptyDirectory(_) => "add a file HOST.pem, or remove the site",
            Self::EmptyRoot(_) => "restore or mount its files; if it needs none, use `respond:404`",
            Self::WeakSignature(_) => "have the CA issue it again with SHA-256",
            Self::Stale { kind, .. } => stale_remedy(kind),
            Self::NoRevocationList(_) | Self::ClientsRefused(_) => {
                "give client-crl a current list from each CA in a client's chain"
            }
            _ => finding.remedy,
        };
        Finding { remedy, ..finding }
    }

    /// The impact on clients; 0 if they notice nothing.
    pub(crate) fn severity(&self) -> u8 {
        match self {
            Self::Key(_) | Self::Pending(_) | Self::LeafNotFirst => 4,
            // Users can click through a browser warning, and some programs verify nothing.
            Self::Expired(_) | Self::NotYetValid(_) | Self::DependencyExpired(_) => 3,
            Self::ClientsRefused(_) => 3,
            // Some browsers fetch a missing intermediate.
            Self::BrokenChain(_) => 2,
            Self::NameMismatch(..) => 1,
            Self::File(file) => match file.effect {
                Effect::AllRefused => 4,
                Effect::SomeRefused => 3,
                Effect::NothingToServe if file.is_error => 3,
                Effect::Substituted | Effect::NothingToServe => 0,
            },
            Self::Stale { .. }
            | Self::NoIntermediates(_)
            | Self::WeakSignature(_)
            | Self::KeyType(_)
            | Self::Lookup(_)
            | Self::NoRevocationList(_)
            | Self::KeyExpires(_)
            | Self::ExpiresSoon(_)
            | Self::UpperCaExpires(_)
            | Self::Absent(_)
            | Self::EmptyDirectory(_)
            | Self::EmptyRoot(_)
            | Self::NotStapled(_)
            | Self::Negotiated(_)
            | Self::OrderFailed
            | Self::DependencyExpires(_) => 0,
        }
    }

    /// Whether something else is used instead of what a file holds.
    fn is_stale(&self) -> bool {
        matches!(
            self,
            Self::Stale { .. } | Self::File(FileProblem { effect: Effect::Substituted, .. })
        )
    }

    pub(crate) fn kind(&self) -> Kind {
        match self {
            Self::Key(_) => Kind::NoKey,
            Self::LeafNotFirst | Self::BrokenChain(_) | Self::WeakSignature(_) => Kind::BrokenChain,
            Self::NoIntermediates(_) => Kind::NoIntermediates,
            Self::Expired(_) | Self::DependencyExpired(_) => Kind::Expired,
            Self::NotYetValid(_) => Kind::NotYetValid,
            Self::NameMismatch(..) => Kind::OtherName,
            Self::Pending(_) | Self::Absent(_) | Self::EmptyDirectory(_) => Kind::NoCertificate,
            Self::KeyType(_) => Kind::KeyType,
            Self::NotStapled(_) => Kind::NotStapled,
            Self::OrderFailed => Kind::RenewalFailing,
            Self::Negotiated(_) => Kind::PostQuantum,
            Self::Stale { .. } => Kind::Stale,
            Self::File(file) if file.effect == Effect::Substituted => Kind::StaleFile,
            Self::File(_)
            | Self::Lookup(_)
            | Self::EmptyRoot(_)
            | Self::NoRevocationList(_)
            | Self::ClientsRefused(_) => Kind::UnusableFile,
            Self::KeyExpires(_) => Kind::KeyEnds,
            Self::ExpiresSoon(_) | Self::DependencyExpires(_) | Self::UpperCaExpires(_) => {
                Kind::ExpiresSoon
            }
        }
    }

    /// The key for deduplicating a site's log lines: the kind of problem and, for a stale
    /// certificate or a dependency, the cause.
    fn log_key(&self) -> (Kind, Arc<str>) {
        match self {
            Self::Stale { kind, .. } => (self.kind(), (*kind).into()),
            Self::DependencyExpired(text)
            | Self::BrokenChain(text)
            | Self::Lookup(text)
            | Self::NoRevocationList(text)
            | Self::ClientsRefused(text)
            | Self::Absent(text)
            | Self::UpperCaExpires(text)
            | Self::DependencyExpires(text)
            | Self::File(FileProblem { reason: text, .. }) => (self.kind(), Arc::clone(text)),
            Self::Negotiated(problem) => (self.kind(), problem.to_string().into()),
            problem => (problem.kind(), Arc::default()),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LeafNotFirst => f.write_str("the file begins with a CA, not with the leaf"),
            Self::Key(reason)
            | Self::BrokenChain(reason)
            | Self::NoIntermediates(reason)
            | Self::WeakSignature(reason)
            | Self::Lookup(reason)
            | Self::NoRevocationList(reason)
            | Self::ClientsRefused(reason)
            | Self::Absent(reason)
            | Self::EmptyDirectory(reason)
            | Self::EmptyRoot(reason)
            | Self::NotStapled(reason)
            | Self::UpperCaExpires(reason)
            | Self::DependencyExpired(reason)
            | Self::DependencyExpires(reason) => f.write_str(reason),
            Self::OrderFailed => f.write_str("its order failed; see hsm site show"),
            Self::Negotiated(problem) => write!(f, "the post-quantum certificate: {problem}"),
            Self::File(problem) => write!(f, "{problem}"),
            Self::KeyType(algorithm) => {
                write!(f, "browsers such as Chromium don't support the key type {algorithm}")
            }
            Self::Expired(time) => write!(f, "the certificate expired on {}", time.date()),
            Self::NotYetValid(from) => {
                write!(f, "the certificate is not valid before {}", format_time(*from))
            }
            Self::NameMismatch(host, names) => {
                write!(f, "the certificate is not for {host}; its names: {names}")
            }
            Self::Pending(reason) => write!(f, "there is no certificate yet: {reason}"),
            Self::Stale { reason, .. } => {
                write!(f, "the previous certificate is served, not the one in the file: {reason}")
            }
            Self::KeyExpires(time) => write!(
                f,
                "the certificate's key was rotated and is deleted on {}, before the certificate \
                 expires",
                format_time(*time)
            ),
            Self::ExpiresSoon(time) => write!(f, "the certificate expires on {}", time.date()),
        }
    }
}

/// Returns the remedy for a replacement that was refused for this kind of problem.
fn stale_remedy(label: &str) -> &'static str {
    match Kind::ALL.into_iter().find(|kind| kind.label() == label) {
        Some(kind) => kind.remedy(),
        None if label == "unproven" => Kind::EngineDown.remedy(),
        None => Kind::Stale.remedy(),
    }
}

fn format_time(time: OffsetDateTime) -> String {
    format!("{} at {:02}:{:02} UTC", time.date(), time.hour(), time.minute())
}

impl Validity {
    /// Returns the problems with the certificate's key and validity period.
    pub(crate) fn problems(
        self,
        key: &KeyState,
        now: OffsetDateTime,
    ) -> impl Iterator<Item = Problem> + use<> {
        let Self { not_before, not_after } = self;
        let key_problem = match key {
            KeyState::Unusable(reason) => Some(Problem::Key(Arc::clone(reason))),
            KeyState::Signs { until: Some(until) } if *until < not_after => {
                Some(Problem::KeyExpires(*until))
            }
            KeyState::Signs { .. } | KeyState::Unknown => None,
        };
        let date_problem = if now > not_after {
            Some(Problem::Expired(not_after))
        } else if now < not_before {
            Some(Problem::NotYetValid(not_before))
        } else if not_after - now < EXPIRY_WARNING_PERIOD.min((not_after - not_before) / 3) {
            Some(Problem::ExpiresSoon(not_after))
        } else {
            None
        };
        key_problem.into_iter().chain(date_problem)
    }

    /// Returns when clients begin to refuse the certificate: when it expires, or when its key is
    /// deleted.
    pub(crate) fn usable_until(self, key: &KeyState) -> OffsetDateTime {
        match key {
            KeyState::Signs { until: Some(until) } => self.not_after.min(*until),
            _ => self.not_after,
        }
    }
}

/// Returns a problem for each host of the site that `names` does not cover. The default site's DNS
/// names are exempt if its certificate has only IP addresses: it is then meant for clients that
/// connect by address.
pub(crate) fn uncovered_site_hosts(names: &[Box<str>], site: &SiteSettings) -> Vec<Problem> {
    let is_by_address =
        !names.is_empty() && names.iter().all(|name| name.parse::<IpAddr>().is_ok());
    let mut problems = uncovered_hosts(names, &site.host);
    if site.is_default && is_by_address {
        problems
            .retain(|it| matches!(it, Problem::NameMismatch(host, _) if host.address().is_some()));
    }
    problems
}

/// Returns a problem for each of these hosts that a certificate with these names does not cover.
pub(crate) fn uncovered_hosts(names: &[Box<str>], hosts: &[HostPattern]) -> Vec<Problem> {
    let missing = hosts.iter().filter(|host| !host.is_any() && !names_cover(names, host));
    missing
        .map(|host| Problem::NameMismatch(host.clone(), abbreviate_names(names).into()))
        .collect()
}

/// Returns a problem if browsers support none of a site's keys. A site with only ML-DSA keys is
/// not meant for them.
pub(crate) fn key_type_problem(keys: impl Iterator<Item = KeyAlgorithm>) -> Option<Problem> {
    let mut problem = None;
    for key in keys {
        match key {
            KeyAlgorithm::Ed25519 | KeyAlgorithm::P521 => problem = Some(Problem::KeyType(key)),
            KeyAlgorithm::MlDsa44 | KeyAlgorithm::MlDsa65 | KeyAlgorithm::MlDsa87 => {}
            _ => return None,
        }
    }
    problem
}

#[cfg(test)]
mod tests;
