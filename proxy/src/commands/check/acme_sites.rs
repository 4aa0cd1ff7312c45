//! Reports the hosts of ACME sites that have no certificate of their own.

use std::collections::{BTreeMap, HashMap};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use keycore_service::proxy_output::{LAST_ORDER_FAILED, NO_CERTIFICATE_YET};

use super::SiteReport;
use crate::acme;
use crate::certs::chain::{Chain, ChainError};
use crate::certs::health::{Problem, uncovered_site_hosts};
use crate::certs::served::SiteCertificates;
use crate::config::{Config, SiteSettings};
use crate::finding::Finding;
use crate::generation::SharedResources;
use crate::signing::engine_keys::EngineKeys;

/// The state in which the sites with `cert = "acme"` would start.
pub(super) struct AcmeSites {
    certificates: BTreeMap<Box<str>, SiteCertificates>,
    /// Why a certificate is not about to arrive, by its first name.
    obstacles: HashMap<Box<str>, String>,
}

impl AcmeSites {
    pub(super) fn new(config: &Config, keys: &EngineKeys) -> Self {
        let sites = config.acme_sites();
        let is_unwritable = !sites.is_empty() && acme::storage_problem(&config.acme).is_some();
        let obstacles = sites.iter().filter_map(|site| {
            let obstacle = if is_unwritable {
                "nothing is ordered while acme.state-dir is unwritable".to_owned()
            } else {
                acme::last_failure(&config.acme, site)?;
                LAST_ORDER_FAILED.to_owned()
            };
            Some((site.certified_name().into(), obstacle))
        });
        // The start errors include a failure.
        let resources = SharedResources::new(Arc::new(keys.share()));
        Self {
            certificates: resources.map(|it| it.acme_certificates(config)).unwrap_or_default(),
            obstacles: obstacles.collect(),
        }
    }

    /// Reports the hosts that the site's `own` certificate does not serve. That is an error unless
    /// they have an interim certificate or a pending order. Returns the file of an interim one.
    pub(super) fn inspect(
        &self,
        site: &SiteSettings,
        own: Result<&Chain, &ChainError>,
        report: &mut SiteReport,
    ) -> Option<&Path> {
        let certificates = self.certificates.get(site.name())?;
        if certificates.served.iter().any(|it| acme::is_revoked(&it.path)) {
            report.errors.push(Finding::revoked(site.name()).to_string());
        }
        for interim in &certificates.interim {
            let hosts: Vec<_> = interim.hosts.iter().map(ToString::to_string).collect();
            let path = interim.path.display();
            let hosts = hosts.join(", ");
            report.warnings.push(format!("{path} serves {hosts} until the site has its own"));
        }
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
                vec![NO_CERTIFICATE_YET.to_owned()]
            }
            Err(error) => vec![error.to_string()],
        };
        let next = match own {
            Err(_) if problems == [NO_CERTIFICATE_YET] => "it will be ordered",
            _ => "a replacement will be ordered",
        };
        for problem in problems {
            match self.obstacles.get(site.certified_name()) {
                Some(obstacle) => report.errors.push(format!("{problem}; {obstacle}")),
                None => report.warnings.push(format!("{problem}: {next}")),
            }
        }
        certificates.interim.first().map(|interim| &*interim.path)
    }
}
