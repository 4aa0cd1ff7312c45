//! Warnings before certificates, revocation lists and passwords expire. Times are Unix time in
//! seconds.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use keycore_files::{Kind, MAX_CERTIFICATE_FILE, pem_of_kind};

const DAY: i64 = 86_400;

/// How long before an expiry the warning begins, unless a third of the lifetime is shorter.
const WARNING_PERIOD: i64 = 30 * DAY;

/// The expiry of something that a server depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expiry {
    subject: String,
    warns_from: i64,
    expires_at: i64,
}

impl Expiry {
    /// Creates an expiry. `subject` begins the warning, for example "the password of hsm".
    pub fn new(subject: String, valid_from: Option<i64>, expires_at: i64) -> Self {
        let third = valid_from.map_or(WARNING_PERIOD, |from| expires_at.saturating_sub(from) / 3);
        let warns_from = expires_at.saturating_sub(third.clamp(0, WARNING_PERIOD));
        Self { subject, warns_from, expires_at }
    }

    /// Returns the expiry of a certificate in DER; `None` if it is malformed. The subject is
    /// `role`, followed by the certificate's name.
    pub fn from_certificate(role: &str, der: &[u8]) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        let subject = format!("{role} ({})", certificate.subject());
        let validity = certificate.validity();
        let valid_from = Some(validity.not_before.timestamp());
        Some(Self::new(subject, valid_from, validity.not_after.timestamp()))
    }

    /// Returns the expiry of each certificate in a PEM file; none if the file is unusable.
    pub fn from_chain_file(path: &Path) -> Vec<Self> {
        let role = format!("the certificate in {}", path.display());
        let pem = keycore_files::read_secret(path, MAX_CERTIFICATE_FILE).ok();
        let blocks = pem.and_then(|pem| pem_of_kind(&pem, Kind::Certificate).ok());
        blocks.iter().flatten().filter_map(|der| Self::from_certificate(&role, der)).collect()
    }

    /// Returns the last expiry in a PEM file of trust anchors, which has both the old and the new
    /// one during a rotation.
    pub fn from_ca_file(path: &Path) -> Option<Self> {
        Self::from_chain_file(path).into_iter().max_by_key(Self::expires_at)
    }

    /// Returns the expiries in the files of a TLS client.
    pub fn from_client_files(ca: Option<&Path>, certificate: Option<&Path>) -> Vec<Self> {
        let chain = certificate.map(Self::from_chain_file).unwrap_or_default();
        chain.into_iter().chain(ca.and_then(Self::from_ca_file)).collect()
    }

    /// Returns the description of what expires.
    pub fn subject(&self) -> &str {
        &self.subject
    }

    /// Returns the last second of the validity period.
    pub fn expires_at(&self) -> i64 {
        self.expires_at
    }

    /// Returns whether the validity period is over.
    pub fn has_expired(&self, now: i64) -> bool {
        now > self.expires_at
    }

    /// Returns a warning in the last 30 days or the last third of the lifetime, whichever is
    /// shorter, and afterwards. Its text changes once a day.
    pub fn warning(&self, now: i64) -> Option<String> {
        let subject = &self.subject;
        match self.expires_at.saturating_sub(now) {
            ..0 => Some(format!("{subject} has expired")),
            _ if now < self.warns_from => None,
            0..=DAY => Some(format!("{subject} expires within a day")),
            left => Some(format!("{subject} expires within {} days", (left - 1) / DAY + 1)),
        }
    }
}

/// Returns the current time.
pub fn now() -> i64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(elapsed.as_secs()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_period_suits_the_lifetime() {
        for (lifetime, left, expected) in [
            (Some(365), 31 * DAY, None),
            (Some(365), 30 * DAY, Some("it expires within 30 days")),
            (None, 30 * DAY - 1, Some("it expires within 30 days")),
            (Some(6), 2 * DAY + 1, None),
            (Some(6), 2 * DAY, Some("it expires within 2 days")),
            (Some(1), DAY / 2, None),
            (Some(1), DAY / 4, Some("it expires within a day")),
            (Some(1), -1, Some("it has expired")),
        ] {
            let expiry = Expiry::new("it".to_owned(), lifetime.map(|days| -days * DAY), 0);
            assert_eq!(expiry.warning(-left).as_deref(), expected, "{lifetime:?} {left}");
        }
    }
}
