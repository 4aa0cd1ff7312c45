//! Reports the hosts of ACME sites that have no certificate of their own.

use std::collections::{BTreeMap, HashSet};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use keycore_service::proxy_output::{LAST_ORDER_FAILED, NO_CERTIFICATE_YET};

use super::{Entry, Rule, Section};
use crate::acme;
use crate::certs::chain::{Chain, ChainError};
use crate::certs::health::{Problem, uncovered_site_hosts};
use crate::certs::served::SiteCertificates;
use crate::config::{Config, SiteSettings};
use crate::finding::{Finding, Kind};
use crate::generation::SharedResources;
use crate::signing::engine_keys::EngineKeys;

/// The state in which the sites would start, with the details of those that have `cert = "acme"`.
pub(super) struct AcmeSites {
    certificates: BTreeMap<Box<str>, SiteCertificates>,
    /// The first names of the certificates whose last order has failed.
    failed: HashSet<Box<str>>,
    is_unwritable: bool,
}

impl AcmeSites {
    pub(super) fn new(config: &Config, keys: &EngineKeys) -> Self {
        let sites = config.acme_sites();
        let is_unwritable = !sites.is_empty() && acme::storage_problem(&config.acme).is_some();
        let failed = sites.iter().filter(|site| acme::last_failure(&config.acme, site).is_some());
        // The start errors include a failure.
        let resources = SharedResources::new(Arc::new(keys.share()));
        Self {
            certificates: resources.map(|it| it.served_certificates(config)).unwrap_or_default(),
            failed: failed.map(|site| site.certified_name().into()).collect(),
            is_unwritable,
        }
    }

    /// Returns the chain that a site or upstream is served with instead of the one in `file`.
    pub(super) fn retained(&self, name: &str, file: &Path) -> Option<(Chain, &Problem)> {
        self.certificates.get(name)?.served.iter().find(|it| it.path == file)?.retained_chain()
    }

    pub(super) fn certificates(&self, site: &SiteSettings) -> Option<&SiteCertificates> {
        self.certificates.get(site.name())
    }

    /// Attributes the expiry of an ACME site's certificate to failed orders. There may be no record
    /// of them, because an edit of the CA or the challenge discards it.
    pub(super) fn mark_expiry(&self, report: &mut Section) {
        for entry in report.entries.iter_mut().filter(|it| it.kind == Kind::Expired.into()) {
            entry.needs_order = !self.is_unwritable;
        }
    }

    /// Reports the hosts that the site's `own` certificate does not serve. That is an error unless
    /// they have an interim certificate or a pending order. Returns the file of an interim one.
    pub(super) fn inspect(
        &self,
        site: &SiteSettings,
        own: Result<&Chain, &ChainError>,
        report: &mut Section,
    ) -> Option<&Path> {
        let certificates = self.certificates.get(site.name())?;
        if certificates.served.iter().any(|it| acme::is_revoked(&it.path)) {
            let revoked = Finding::revoked(site.name());
            report.entries.push(Entry {
                is_error: true,
                needs_order: !self.is_unwritable,
                ..Entry::new(&revoked, &revoked)
            });
        }
        for interim in &certificates.interim {
            let hosts: Vec<_> = interim.hosts.iter().map(ToString::to_string).collect();
            let path = interim.path.display();
            let hosts = hosts.join(", ");
            report.warn(Rule::Advice, format!("{path} serves {hosts} until the site has its own"));
        }
        let mut next = "a replacement will be ordered";
        let problems: Vec<_> = match own {
            Ok(chain) => uncovered_site_hosts(chain.names(), site)
                .iter()
                .filter(|problem| match problem {
                    Problem::NameMismatch(host, _) => !certificates.has_interim(host),
                    _ => true,
                })
                .map(ToString::to_string)
                .collect(),
            Err(_) if site.host.iter().all(|host| certificates.has_interim(host)) => Vec::new(),
            Err(ChainError::Unreadable { source, .. })
                if matches!(source.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                next = "it will be ordered";
                vec![NO_CERTIFICATE_YET.to_owned()]
            }
            Err(error) => vec![error.to_string()],
        };
        for problem in problems {
            if self.is_unwritable {
                let obstacle = "nothing is ordered while acme.state-dir is unwritable";
                report.fail(Kind::NoCertificate, format!("{problem}; {obstacle}"));
            } else if self.failed.contains(site.certified_name()) {
                let message = format!("{problem}; {LAST_ORDER_FAILED}");
                let entry = Entry::error(Rule::OrderFailed, site.name(), message);
                report.entries.push(Entry { needs_order: true, ..entry });
            } else {
                report.warn(Rule::OrderPending, format!("{problem}: {next}"));
            }
        }
        certificates.interim.first().map(|interim| &*interim.path)
    }
}
