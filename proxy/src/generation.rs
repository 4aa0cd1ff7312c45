//! Everything that a reload replaces, as one immutable value.

mod certificates;
mod shared_resources;
mod start_error;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use time::OffsetDateTime;

pub(crate) use shared_resources::SharedResources;
pub use start_error::StartError;

use crate::acme::AcmePlan;
use crate::certs::directory::CertificateDirectory;
use crate::certs::files::CertificateFiles;
use crate::certs::health::{CurrentHealth, Expiry, Health, KnownKeys};
use crate::certs::kept::KeptChain;
use crate::certs::ocsp::Staple;
use crate::certs::served::SiteCertificates;
use crate::config::{HostPattern, Limits, Network, TicketKeySource, Timeouts};
use crate::metrics::GenerationGuard;
use crate::observe::access_log::AccessLog;
use crate::observe::traces::Exporter;
use crate::peers::clients::Clients;
use crate::sites::Sites;
use crate::tls::Tls;
use crate::upstream::ServerGroups;

/// One configuration in service. Each new connection takes the current generation, and keeps it to
/// its end.
pub(crate) struct Generation {
    /// The number of the generation. A process begins with 1.
    pub(crate) number: u64,
    pub(crate) tls: Arc<Tls>,
    pub(crate) sites: Arc<Sites>,
    pub(crate) ticket_keys: TicketKeySource,
    pub(crate) upstreams: ServerGroups,
    pub(crate) timeouts: Timeouts,
    pub(crate) limits: Limits,
    /// The counts for each client. All generations share them.
    pub(crate) clients: Arc<Clients>,
    /// The HTTPS port to which clients of plain HTTP are redirected.
    pub(crate) redirect_port: u16,
    /// The networks whose connections begin with a PROXY header.
    load_balancers: Vec<Network>,
    /// The names under which the admin listener answers.
    pub(crate) admin_hosts: Vec<HostPattern>,
    pub(crate) access_log: Option<Arc<AccessLog>>,
    /// Sends spans to the collector. Stays over reloads that change nothing about it.
    pub(crate) traces: Option<Arc<Exporter>>,
    /// The certificates that are ordered by ACME.
    pub(crate) acme: Option<Arc<AcmePlan>>,
    certificates: CertificateFiles,
    /// By site: the certificates that it serves, and why others are held back.
    pub(crate) certificates_of: BTreeMap<Box<str>, SiteCertificates>,
    /// By upstream: the certificate that the proxy shows to its servers.
    pub(crate) shown: BTreeMap<Box<str>, SiteCertificates>,
    /// The sites whose certificates are in directories. A directory stays over reloads, with what
    /// it remembers.
    directories: Vec<LookedUp>,
    health: CurrentHealth,
    /// The OCSP responses of the sites that name some.
    pub(crate) staples: Vec<Staple>,
    _counted: GenerationGuard,
}

impl Generation {
    /// Whether a connection from this address begins with a PROXY header, which has the client's
    /// address.
    pub(crate) fn is_load_balancer(&self, peer: IpAddr) -> bool {
        self.load_balancers.iter().any(|network| network.contains(peer))
    }

    /// Returns the `most` certificates that expire first, the soonest first. Of those in a
    /// directory, only the ones count that clients asked for lately.
    pub(crate) fn soonest(&self, most: usize) -> Vec<Expiry> {
        let looked_up = self.directories.iter().filter_map(|(site, directory)| {
            Some(Expiry { site: site.clone(), not_after: directory.earliest_expiry()? })
        });
        let health = self.health();
        let mut soonest: Vec<_> =
            health.soonest.iter().take(most).cloned().chain(looked_up).collect();
        soonest.sort_by_key(|expiry| expiry.not_after);
        soonest.truncate(most);
        soonest
    }

    /// Returns the number of sites.
    pub(crate) fn site_count(&self) -> usize {
        self.certificates_of.len() + self.directories.len()
    }

    /// Returns the certificates from files: those of each site, and those that upstreams' servers
    /// are shown.
    pub(crate) fn all_certificates(&self) -> impl Iterator<Item = (&Box<str>, &SiteCertificates)> {
        self.certificates_of.iter().chain(&self.shown)
    }

    /// Returns the state of the certificates at the last check.
    pub(crate) fn health(&self) -> Arc<Health> {
        self.health.get()
    }

    /// Checks the state of the certificates now.
    pub(crate) fn look_at_certificates(&self, keys: &KnownKeys, now: OffsetDateTime) {
        self.health.set(Health::new(self.all_certificates(), keys, now));
    }

    /// Returns the certificates that are served in place of what is in their files.
    pub(crate) fn kept_certificates(&self) -> Vec<KeptChain> {
        self.all_certificates().flat_map(|(_, site)| site.kept()).collect()
    }

    /// Whether a reload would serve something better: a certificate that was held back, or an OCSP
    /// response whose time has come.
    pub(crate) fn can_be_renewed(
        &self,
        keys: &KnownKeys,
        now: OffsetDateTime,
        clock_was_set: bool,
    ) -> bool {
        self.all_certificates().any(|(_, site)| site.can_be_renewed(keys, now))
            || self.staples.iter().any(|staple| staple.needs_recheck(now, clock_was_set))
    }

    /// Whether the proxy can serve any client: some site may have a key that signs, or connections
    /// are passed on.
    pub(crate) fn has_working_site(&self) -> bool {
        !self.health().no_site_signs
            || !self.directories.is_empty()
            || self.sites.has_passthroughs()
    }
}

/// A site's name, and the directory of its certificates.
type LookedUp = (Box<str>, Arc<CertificateDirectory>);
