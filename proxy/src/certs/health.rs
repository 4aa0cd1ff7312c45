//! Certificate health, as reported by the log, `/readyz`, the metrics, the status page and
//! `hsm-proxy check`.

mod dependency;
mod known_keys;
mod summary;

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use time::{Duration, OffsetDateTime};

use crate::certs::chain::{abbreviate_names, names_cover};
use crate::config::{HostPattern, SiteSettings};
use crate::file_loader::{Effect, FileProblem};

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
}

/// A certificate's validity period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Validity {
    pub(crate) not_before: OffsetDateTime,
    pub(crate) not_after: OffsetDateTime,
}

impl Problem {
    /// Whether clients are refused, or get an older certificate than the one in the file. Otherwise
    /// it is a warning.
    pub(crate) fn is_error(&self) -> bool {
        !matches!(self, Self::KeyExpires(_) | Self::ExpiresSoon(_) | Self::DependencyExpires(_))
    }

    /// The impact on clients; 0 if they notice nothing.
    pub(crate) fn severity(&self) -> u8 {
        match self {
            Self::Key(_) | Self::Pending(_) => 3,
            // Users can click through a browser warning, and some programs verify nothing.
            Self::Expired(_) | Self::NotYetValid(_) | Self::DependencyExpired(_) => 2,
            Self::NameMismatch(..) => 1,
            Self::File(file) => match file.effect {
                Effect::AllRefused => 3,
                Effect::SomeRefused => 2,
                Effect::Substituted => 0,
            },
            Self::Stale { .. }
            | Self::KeyExpires(_)
            | Self::ExpiresSoon(_)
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

    /// Returns the label used in metrics and in JSON.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Key(_) => "no-key",
            Self::Expired(_) | Self::DependencyExpired(_) => "expired",
            Self::NotYetValid(_) => "not-yet-valid",
            Self::NameMismatch(..) => "other-name",
            Self::Pending(_) => "no-certificate",
            Self::Stale { .. } => "stale",
            Self::File(file) if file.effect == Effect::Substituted => "stale-file",
            Self::File(_) => "unusable-file",
            Self::KeyExpires(_) => "key-ends",
            Self::ExpiresSoon(_) | Self::DependencyExpires(_) => "expires-soon",
        }
    }

    /// The key for deduplicating a site's log lines: the kind of problem and, for a stale
    /// certificate or a dependency, the cause.
    fn log_key(&self) -> (&'static str, Arc<str>) {
        match self {
            Self::Stale { kind, .. } => (self.kind(), (*kind).into()),
            Self::DependencyExpired(text)
            | Self::DependencyExpires(text)
            | Self::File(FileProblem { reason: text, .. }) => (self.kind(), Arc::clone(text)),
            problem => (problem.kind(), Arc::default()),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key(reason)
            | Self::File(FileProblem { reason, .. })
            | Self::DependencyExpired(reason)
            | Self::DependencyExpires(reason) => f.write_str(reason),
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
                 expires: get a certificate for the new key before that",
                format_time(*time)
            ),
            Self::ExpiresSoon(time) => write!(f, "the certificate expires on {}", time.date()),
        }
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

#[cfg(test)]
mod tests;
