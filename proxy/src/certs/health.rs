//! The state of the certificates: one answer for the log, `/readyz`, the metrics, the status page
//! and `hsm-proxy check`.

mod known_keys;
mod summary;

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use time::{Duration, OffsetDateTime};

use crate::certs::chain::{cover, some_names};
use crate::config::{HostPattern, SiteSettings};

pub(crate) use known_keys::{KeyState, KnownKeys};
pub(crate) use summary::{CurrentHealth, Expiry, Health, LoggedProblems, SiteProblem};

/// How long before an expiry the warnings begin. For certificates of a few weeks or less, they
/// begin when a third of the lifetime is left.
const EXPIRES_SOON: Duration = Duration::days(14);

/// What is wrong with a certificate, or will be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Problem {
    /// Its key does not sign, and why.
    Key(Arc<str>),
    Expired(OffsetDateTime),
    NotYetValid(OffsetDateTime),
    /// The certificate does not cover this host of the site. The text has the names that it covers.
    OtherName(HostPattern, Arc<str>),
    /// There is no certificate yet, and why.
    Pending(Arc<str>),
    /// Another certificate is in the file and is not served. `kind` says why in one word, `reason`
    /// in a sentence.
    Stale {
        kind: &'static str,
        reason: Arc<str>,
    },
    /// Its key was rotated, and is deleted before the certificate ends.
    KeyEnds(OffsetDateTime),
    ExpiresSoon(OffsetDateTime),
}

/// When a certificate is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Validity {
    pub(crate) not_before: OffsetDateTime,
    pub(crate) not_after: OffsetDateTime,
}

impl Problem {
    /// Whether clients are refused, or get an older certificate than the one in the file. Otherwise
    /// it is a warning.
    pub(crate) fn is_error(&self) -> bool {
        !matches!(self, Self::KeyEnds(_) | Self::ExpiresSoon(_))
    }

    /// How bad it is for clients; 0 if they notice nothing.
    pub(crate) fn weight(&self) -> u8 {
        match self {
            Self::Key(_) | Self::Pending(_) => 3,
            // People may ignore the warning of their browser, and some programs verify nothing.
            Self::Expired(_) | Self::NotYetValid(_) => 2,
            Self::OtherName(..) => 1,
            Self::Stale { .. } | Self::KeyEnds(_) | Self::ExpiresSoon(_) => 0,
        }
    }

    /// Its name in metrics and in JSON.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Key(_) => "no-key",
            Self::Expired(_) => "expired",
            Self::NotYetValid(_) => "not-yet-valid",
            Self::OtherName(..) => "other-name",
            Self::Pending(_) => "no-certificate",
            Self::Stale { .. } => "stale",
            Self::KeyEnds(_) => "key-ends",
            Self::ExpiresSoon(_) => "expires-soon",
        }
    }

    /// What distinguishes the problems of a site in the log: the kind, and why a certificate is
    /// held back.
    fn logged_as(&self) -> (&'static str, &'static str) {
        match self {
            Self::Stale { kind, .. } => (self.kind(), kind),
            problem => (problem.kind(), ""),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key(reason) => f.write_str(reason),
            Self::Expired(at) => write!(f, "the certificate expired on {}", at.date()),
            Self::NotYetValid(from) => {
                write!(f, "the certificate is not valid before {}", minute(*from))
            }
            Self::OtherName(host, names) => {
                write!(f, "the certificate is not for {host}; its names: {names}")
            }
            Self::Pending(reason) => write!(f, "there is no certificate yet: {reason}"),
            Self::Stale { reason, .. } => {
                write!(f, "the previous certificate is served, not the one in the file: {reason}")
            }
            Self::KeyEnds(at) => write!(
                f,
                "the certificate's key was rotated and is deleted on {}, before the certificate \
                 expires: get a certificate for the new key before that",
                minute(*at)
            ),
            Self::ExpiresSoon(at) => write!(f, "the certificate expires on {}", at.date()),
        }
    }
}

fn minute(at: OffsetDateTime) -> String {
    format!("{} at {:02}:{:02} UTC", at.date(), at.hour(), at.minute())
}

impl Validity {
    /// The problems that come from its dates and its key, the worst first.
    pub(crate) fn problems(
        self,
        key: &KeyState,
        now: OffsetDateTime,
    ) -> impl Iterator<Item = Problem> + use<> {
        let Self { not_before, not_after } = self;
        let of_key = match key {
            KeyState::Unusable(reason) => Some(Problem::Key(Arc::clone(reason))),
            KeyState::Signs { until: Some(until) } if *until < not_after => {
                Some(Problem::KeyEnds(*until))
            }
            KeyState::Signs { .. } | KeyState::Unknown => None,
        };
        let of_dates = if now > not_after {
            Some(Problem::Expired(not_after))
        } else if now < not_before {
            Some(Problem::NotYetValid(not_before))
        } else if not_after - now < EXPIRES_SOON.min((not_after - not_before) / 3) {
            Some(Problem::ExpiresSoon(not_after))
        } else {
            None
        };
        of_key.into_iter().chain(of_dates)
    }

    /// Returns when clients begin to refuse the certificate: when it expires, or when its key is
    /// deleted.
    pub(crate) fn end(self, key: &KeyState) -> OffsetDateTime {
        match key {
            KeyState::Signs { until: Some(until) } => self.not_after.min(*until),
            _ => self.not_after,
        }
    }
}

/// Returns a problem for each host of the site that a certificate with these names does not cover.
/// A certificate for IP addresses alone is for clients that connect by address. They get the
/// default site, whose host names do not matter then.
pub(crate) fn other_names_of(names: &[Box<str>], site: &SiteSettings) -> Vec<Problem> {
    let is_by_address =
        !names.is_empty() && names.iter().all(|name| name.parse::<IpAddr>().is_ok());
    if site.is_default && is_by_address { Vec::new() } else { other_names(names, &site.host) }
}

/// Returns a problem for each of these hosts that a certificate with these names does not cover.
pub(crate) fn other_names(names: &[Box<str>], hosts: &[HostPattern]) -> Vec<Problem> {
    let missing = hosts.iter().filter(|host| !host.is_any() && !cover(names, host));
    missing.map(|host| Problem::OtherName(host.clone(), some_names(names).into())).collect()
}

#[cfg(test)]
mod tests;
