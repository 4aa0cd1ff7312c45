//! Everything that a reload replaces, as one immutable value.

mod certificate_source;
mod certificates;
mod inventory;
mod probe;
mod reload;
pub(crate) mod route_list;
mod shared_resources;
mod start_error;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use time::OffsetDateTime;

pub(crate) use inventory::Inventory;
pub(crate) use reload::{Reloaded, Scope};
pub(crate) use shared_resources::{HANDSHAKES_FAIL, Required, SharedResources, StartErrors};
pub use start_error::StartError;

use crate::acme::AcmePlan;
use crate::certs::directory::{CertificateDirectory, Survey};
use crate::certs::files::CertificateFiles;
use crate::certs::health::{CurrentHealth, Dependency, Expiry, Health, KnownKeys, Problem};
use crate::certs::history::History;
use crate::certs::ocsp::{self, Staple};
use crate::certs::retained::RetainedChain;
use crate::certs::served::SiteCertificates;
use crate::config::{HostPattern, Limits, Network, TicketKeySource, Timeouts};
use crate::file_loader::LoadedFiles;
use crate::files::RequiredRoots;
use crate::observe::access_log::AccessLog;
use crate::observe::traces::Exporter;
use crate::peers::clients::Clients;
use crate::sites::Sites;
use crate::spool::SpoolUsage;
use crate::tls::Tls;
use crate::upstream::ServerGroups;
use route_list::ListedSite;

/// One loaded configuration. Each handshake and each request uses the generation that was current
/// when it began.
pub(crate) struct Generation {
    /// Sequence number, starting at 1.
    pub(crate) number: u64,
    pub(crate) tls: Arc<Tls>,
    pub(crate) sites: Arc<Sites>,
    /// The sites and routes for the status page.
    pub(crate) route_list: Vec<ListedSite>,
    /// Whether no site has certificates.
    pub(crate) has_only_plain_sites: bool,
    pub(crate) needs_engines: bool,
    /// Whether the controller's configuration is included. `None` without `[control]`.
    pub(crate) has_document: Option<bool>,
    pub(crate) ticket_keys: TicketKeySource,
    pub(crate) upstreams: ServerGroups,
    pub(crate) timeouts: Timeouts,
    pub(crate) limits: Limits,
    /// Per-client usage, shared by all generations.
    pub(crate) clients: Arc<Clients>,
    /// The space that buffered bodies use, shared by all generations.
    pub(crate) spool_usage: SpoolUsage,
    /// The HTTPS port to which clients of plain HTTP are redirected.
    pub(crate) redirect_port: u16,
    /// The networks whose connections begin with a PROXY header.
    load_balancers: Vec<Network>,
    /// Host names that the admin listener accepts.
    pub(crate) admin_hosts: Vec<HostPattern>,
    pub(crate) access_log: Option<Arc<AccessLog>>,
    /// The other access logs, which sites and routes name.
    pub(crate) site_logs: BTreeMap<PathBuf, Arc<AccessLog>>,
    /// The trace exporter. It is reused across reloads that don't change its settings.
    pub(crate) traces: Option<Arc<Exporter>>,
    /// The certificates that are ordered by ACME.
    pub(crate) acme: Option<Arc<AcmePlan>>,
    /// The certificates that the engines' own CA may renew.
    pub(crate) own_ca: Arc<crate::own_ca::Plan>,
    certificates: CertificateFiles,
    /// The reason for each site that keeps its previous `cert`.
    pub(crate) kept_sources: Vec<String>,
    history: History,
    /// The served chains, by their names in `history`.
    recorded: HashMap<String, Arc<rustls::sign::CertifiedKey>>,
    /// The last good versions of the other files.
    pub(crate) files: LoadedFiles,
    /// The settings that are valid, but probably unintended.
    pub(crate) warnings: Vec<String>,
    /// Each site's certificates, with the reasons why newer ones are held back, and its unusable
    /// files. A site in `directories` is here only if it has such a file or an interim certificate.
    pub(crate) site_certificates: BTreeMap<Box<str>, SiteCertificates>,
    /// Each upstream's client certificate, and the unusable files of upstreams and shared tables.
    pub(crate) client_certs: BTreeMap<Box<str>, SiteCertificates>,
    /// The sites whose certificates are looked up on demand. Directories and their caches are
    /// reused across reloads.
    directories: Vec<SiteDirectory>,
    /// The CAs and certificates for the proxy's own connections, each with the name of its table.
    dependencies: Vec<(Box<str>, Dependency)>,
    required_roots: RequiredRoots,
    /// The state of the certificates' keys, shared by all generations.
    pub(crate) known_keys: Arc<KnownKeys>,
    health: CurrentHealth,
    /// The stapled OCSP responses.
    pub(crate) staples: Vec<Staple>,
}

impl Generation {
    /// Whether a connection from this address begins with a PROXY header, which has the client's
    /// address.
    pub(crate) fn is_load_balancer(&self, peer: IpAddr) -> bool {
        self.load_balancers.iter().any(|network| network.contains(peer))
    }

    /// Returns up to `limit` sites whose certificates expire first, soonest first. For a directory,
    /// only recently requested certificates are considered.
    pub(crate) fn earliest_expiries(&self, limit: usize) -> Vec<Expiry> {
        let looked_up = self.directories.iter().filter_map(|(site, directory)| {
            // The health includes the cluster's sites.
            directory.path()?;
            Some(Expiry { site: site.clone(), not_after: directory.earliest_expiry()? })
        });
        let health = self.health();
        let mut earliest: Vec<_> =
            health.earliest.iter().take(limit).cloned().chain(looked_up).collect();
        earliest.sort_by_key(|expiry| expiry.not_after);
        earliest.truncate(limit);
        earliest
    }

    /// Returns all access logs.
    pub(crate) fn access_logs(&self) -> Vec<Arc<AccessLog>> {
        self.access_log.iter().chain(self.site_logs.values()).cloned().collect()
    }

    /// Returns the number of sites.
    pub(crate) fn site_count(&self) -> usize {
        let others =
            self.directories.iter().filter(|(site, _)| !self.site_certificates.contains_key(site));
        self.site_certificates.len() + others.count()
    }

    /// Returns all certificates loaded from files: the sites' and the upstreams' client
    /// certificates.
    pub(crate) fn all_certificates(&self) -> impl Iterator<Item = (&Box<str>, &SiteCertificates)> {
        self.site_certificates.iter().chain(&self.client_certs)
    }

    /// Returns the state of the certificates at the last check.
    pub(crate) fn health(&self) -> Arc<Health> {
        self.health.get()
    }

    /// Re-evaluates the health of the certificates.
    pub(crate) fn update_health(&self, keys: &KnownKeys, now: OffsetDateTime) {
        for site in self.sites.iter().filter(|site| site.certificates.iter().nth(1).is_some()) {
            if let Some(certificates) = self.site_certificates.get(site.name()) {
                certificates.update_order(&site.certificates, keys, now);
            }
        }
        let mut seen = HashSet::new();
        let sites = self.sites.iter().filter(|site| site.policy.client_certificates.is_some());
        let client_auth = sites.filter(|site| seen.insert(Arc::as_ptr(site))).flat_map(|site| {
            let clients = site.policy.client_certificates.iter();
            clients.flat_map(move |it| it.problems(now)).map(move |problem| (site.name(), problem))
        });
        let directories = self.directories().flat_map(|(site, directory)| {
            directory.warnings(now).into_iter().map(move |problem| (site, problem))
        });
        let outgoing = self.dependencies.iter();
        let outgoing = outgoing.filter_map(|(table, it)| Some((&**table, it.problem(now)?)));
        let other = client_auth.chain(directories).chain(outgoing).chain(self.ocsp_problems(now));
        let other = other.chain(self.required_roots.problems());
        let mut health = Health::new(self.all_certificates(), other, keys, now);
        if let Some(survey) = self.survey() {
            let in_cluster = self.directories().filter(|(_, directory)| directory.path().is_none());
            let in_cluster: HashSet<_> = in_cluster.map(|(site, _)| site).collect();
            health.add_post_quantum(&survey, |name| {
                let negotiated = self.sites.find(name).and_then(|it| it.certificates.negotiated());
                negotiated.is_some_and(|it| it.cluster.is_some())
            });
            health.add_cluster(survey, |name| {
                self.sites.find(name).is_some_and(|site| !in_cluster.contains(site.name()))
            });
        }
        self.health.set(health);
    }

    fn ocsp_problems(&self, now: OffsetDateTime) -> Vec<(&str, Problem)> {
        let responses: HashMap<_, _> =
            self.staples.iter().map(|it| (&it.site, &it.responses[..])).collect();
        let mut all = Vec::new();
        for (name, SiteCertificates { served, .. }) in &self.site_certificates {
            let responses = responses.get(name).copied().unwrap_or_default();
            for it in served.iter().map(|it| &it.certificate) {
                let problems = ocsp::problems(
                    responses,
                    &it.certified_key.cert,
                    &it.defects,
                    served.len(),
                    now,
                );
                all.extend(problems.into_iter().map(|problem| (&**name, problem)));
            }
        }
        all
    }

    /// Whether the state of the cluster's sites has changed since the health was evaluated.
    pub(crate) fn has_new_survey(&self) -> bool {
        self.survey().as_ref().map(Arc::as_ptr) != self.health().cluster.as_ref().map(Arc::as_ptr)
    }

    fn survey(&self) -> Option<Arc<Survey>> {
        self.directories.iter().find_map(|(_, directory)| directory.survey())
    }

    /// Returns the previous certificates that are still served because the ones on disk are held
    /// back.
    pub(crate) fn retained_certificates(&self) -> Vec<RetainedChain> {
        self.all_certificates().flat_map(|(_, site)| site.retained()).collect()
    }

    /// Whether a reload would improve anything, because a held-back certificate, an OCSP response
    /// or another file has become usable. Blocks.
    pub(crate) fn needs_reload(
        &self,
        keys: &KnownKeys,
        now: OffsetDateTime,
        clock_was_set: bool,
    ) -> bool {
        self.all_certificates()
            .any(|(_, site)| site.has_usable_replacement(&self.history, keys, now))
            || self.staples.iter().any(|staple| staple.needs_recheck(now, clock_was_set))
            || self.files.has_recovered()
    }

    /// Returns the sites whose certificates are looked up on demand, by name.
    pub(crate) fn directories(&self) -> impl Iterator<Item = (&str, &CertificateDirectory)> {
        self.directories.iter().map(|(site, directory)| (&**site, &**directory))
    }
}

/// A site's name, and the directory of its certificates.
type SiteDirectory = (Box<str>, Arc<CertificateDirectory>);
