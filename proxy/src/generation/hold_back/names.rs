//! Finds the sites that get other names through an edit outside their own table. Does no I/O.

use std::collections::HashSet;
use std::net::SocketAddr;

use crate::config::{Config, HostPattern, SiteSettings};
use crate::sites::Site;

/// The changes of one edit to the way in which names are assigned to sites.
pub(super) struct NameChanges<'a> {
    /// The hosts that a site, stream or passthrough no longer serves as it did.
    released: Vec<&'a HostPattern>,
    /// The previous and the edited `tls.default-site`.
    defaults: [Option<&'a HostPattern>; 2],
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Service {
    Http,
    Https,
    Stream,
    Passthrough,
}

impl<'a> NameChanges<'a> {
    pub(super) fn new(previous: &'a Config, edited: &'a Config) -> Self {
        let released = claims(previous).difference(&claims(edited)).map(|it| it.0).collect();
        Self { released, defaults: [previous, edited].map(|it| it.tls.default_site.as_ref()) }
    }

    /// Whether they concern `site`. A more specific wildcard may get a name first. That is ignored,
    /// which can only cause an edit to apply.
    pub(super) fn affect(&self, site: &SiteSettings) -> bool {
        let is_default =
            site.is_default || self.defaults.iter().flatten().any(|it| site.host.contains(it));
        if is_default || site.host.iter().any(HostPattern::is_any) {
            return self.defaults[0] != self.defaults[1] || !self.released.is_empty();
        }
        if site.stream.as_ref().is_some_and(|it| it.is_default) {
            return !self.released.is_empty();
        }
        self.released.iter().any(|it| Site::hosts_match(&site.host, it.as_str()))
    }
}

/// Returns each host with what it is served by, and on which listeners.
fn claims(config: &Config) -> HashSet<(&HostPattern, Service, &[SocketAddr])> {
    let mut all = HashSet::new();
    for site in &config.sites {
        let services: &[_] = match (&site.stream, site.has_tls()) {
            (Some(_), _) => &[Service::Stream],
            (None, true) => &[Service::Http, Service::Https],
            (None, false) => &[Service::Http],
        };
        for host in &site.host {
            all.extend(services.iter().map(|&service| (host, service, &site.listen[..])));
        }
    }
    for host in config.passthroughs.iter().flat_map(|it| &it.host) {
        all.insert((host, Service::Passthrough, &[][..]));
    }
    all
}
