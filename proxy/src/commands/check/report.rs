//! The results of a check, as text.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use keycore_service::proxy_output::{SITE_ERROR, SITE_WARNING, WARNING};

/// The results for all sites, in the configuration's order.
#[derive(Debug, Clone)]
pub struct Report {
    /// One report per certificate of each `[[site]]`, followed by one per `client-cert` of an
    /// `[[upstream]]`, one per device of the engines, one for `[traces]` if its files are unusable,
    /// one for `[control]`, one for a refused login, one for any other errors that would keep the
    /// proxy from starting, one for other unusable files, and one for CAA records that exclude the
    /// ACME account.
    pub sites: Vec<SiteReport>,
    /// Warnings that belong to no site, such as unreachable upstreams and world-writable files.
    pub warnings: Vec<String>,
}

/// The result for one certificate.
#[derive(Debug, Clone, Default)]
pub struct SiteReport {
    /// The site's hosts, comma-separated, or the name of the upstream or the device.
    pub hosts: String,
    /// The certificate's file, if the site has more than one.
    pub file: Option<PathBuf>,
    /// The key's algorithm, or a device's description; empty if no certificate could be read.
    pub key: String,
    /// Whole days until the certificate or its issuer expires, or its key is deleted.
    pub days_left: Option<i64>,
    /// Duration of the test signature. For the first site, this includes connecting and logging in.
    pub proof: Option<Duration>,
    /// Problems that prevent the site from working, one line each.
    pub errors: Vec<String>,
    /// Problems that need attention but don't prevent the site from working.
    pub warnings: Vec<String>,
}

impl Report {
    /// Whether no errors were found.
    pub fn is_good(&self) -> bool {
        self.sites.iter().all(|site| site.errors.is_empty())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.sites.iter().try_for_each(|site| site.fmt(f))?;
        self.warnings.iter().try_for_each(|warning| writeln!(f, "{WARNING}{warning}"))
    }
}

/// One line, and an indented one for each problem.
impl fmt::Display for SiteReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = match (&self.errors[..], &self.warnings[..]) {
            ([], []) => "ok",
            ([], _) => WARNING,
            _ => "FAILED",
        };
        write!(f, "{verdict:8}{}", self.hosts)?;
        if let Some(file) = &self.file {
            write!(f, ", {}", file.display())?;
        }
        if !self.key.is_empty() {
            write!(f, ": {}", self.key)?;
        }
        if let Some(days) = self.days_left {
            match u64::try_from(days) {
                Ok(left) => write!(f, ", {left} days left")?,
                Err(_) => write!(f, ", expired {} days ago", days.unsigned_abs())?,
            }
        }
        if self.proof.is_some() {
            f.write_str(", key proven")?;
        }
        writeln!(f)?;
        self.errors.iter().try_for_each(|error| writeln!(f, "{SITE_ERROR}{error}"))?;
        self.warnings.iter().try_for_each(|warning| writeln!(f, "{SITE_WARNING}{warning}"))
    }
}
