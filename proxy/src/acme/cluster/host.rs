//! Matches the cluster's certificates to the configured sites.

use std::collections::HashMap;
use std::sync::Arc;

use crate::config::{AcmeSettings, AcmeUrl, Config, HostPattern, SiteAcmeSettings, SiteSettings};

/// The hosts of the `[[site]]` tables with `cert = "cluster"`, and their sites' ACME settings.
/// A host of another CA has none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::acme) struct ClusterHosts {
    by_pattern: HashMap<Box<str>, Option<Arc<SiteAcmeSettings>>>,
    /// The first host below each domain, which can serve a wildcard certificate for that domain.
    by_parent: HashMap<Box<str>, Option<Arc<SiteAcmeSettings>>>,
}

impl ClusterHosts {
    pub(in crate::acme) fn new<'a>(sites: impl Iterator<Item = &'a SiteSettings>) -> Self {
        let mut hosts = Self::default();
        for site in sites {
            let overrides = Arc::new(site.acme.clone());
            for host in &site.host {
                hosts.by_pattern.insert(host.as_str().into(), Some(Arc::clone(&overrides)));
                if let Some((_, parent)) = host.as_str().split_once('.') {
                    hosts
                        .by_parent
                        .entry(parent.into())
                        .or_insert_with(|| Some(Arc::clone(&overrides)));
                }
            }
        }
        hosts
    }

    /// Returns the hosts for whose stored sites this proxy orders certificates.
    pub(in crate::acme) fn from_config(config: &Config) -> Self {
        let stored = config.sites.iter().filter(|site| site.cert.is_ordered_in_cluster());
        Self::new(stored.filter(|site| config.may_order(site)))
    }

    /// Like [`Self::from_config`], for the hosts of one CA.
    pub(in crate::acme) fn for_directory(config: &Config, directory: &AcmeUrl) -> Self {
        let mut hosts = Self::from_config(config);
        for overrides in hosts.by_pattern.values_mut().chain(hosts.by_parent.values_mut()) {
            overrides.take_if(|it| it.directory(&config.acme) != directory);
        }
        hosts
    }

    /// Returns the hosts that also order a post-quantum certificate.
    pub(in crate::acme) fn with_post_quantum(&self, defaults: &AcmeSettings) -> Self {
        let mut hosts = self.clone();
        for overrides in hosts.by_pattern.values_mut().chain(hosts.by_parent.values_mut()) {
            overrides.take_if(|it| it.post_quantum_profile(defaults).is_none());
        }
        hosts
    }

    pub(in crate::acme) fn is_empty(&self) -> bool {
        self.by_pattern.values().all(Option::is_none)
    }

    /// Returns the settings of the most specific host that can serve the certificate for `name`.
    pub(in crate::acme) fn find(&self, name: &str) -> Option<&Arc<SiteAcmeSettings>> {
        let by_wildcard = || match name.split_once('.')? {
            ("*", parent) => self.by_parent.get(parent),
            (_, parent) => self.by_pattern.get(format!("*.{parent}").as_str()),
        };
        let by_domain = || {
            HostPattern::parent_domains(name)
                .find_map(|domain| self.by_pattern.get(format!("**.{domain}").as_str()))
        };
        let specific = self.by_pattern.get(name).or_else(by_wildcard).or_else(by_domain);
        specific.or_else(|| self.by_pattern.get("*"))?.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a site whose ACME profile is its host.
    fn site(host: &str) -> SiteSettings {
        let keys = format!("host = '{host}'\ncert = 'cluster'\nto = 'http://a'\n");
        toml::from_str(&format!("{keys}acme.profile = '{host}'")).unwrap()
    }

    #[test]
    fn a_proxy_orders_only_what_it_may_serve() {
        for (host, name, expected) in [
            ("*", "a.example", true),
            ("a.example", "a.example", true),
            ("a.example", "b.example", false),
            ("*.a.example", "x.a.example", true),
            ("*.a.example", "*.a.example", true),
            ("x.a.example", "*.a.example", true),
            ("*.a.example", "a.example", false),
            ("*.a.example", "y.x.a.example", false),
            ("**.a.example", "y.x.a.example", true),
            ("**.a.example", "a.example", false),
        ] {
            let hosts = ClusterHosts::new([site(host)].iter());
            assert_eq!(hosts.find(name).is_some(), expected, "{host} {name}");
        }
    }

    #[test]
    fn the_most_specific_site_provides_the_settings() {
        let hosts = ClusterHosts::new(["*", "*.a.example", "x.a.example"].map(site).iter());
        for (name, expected) in [
            ("x.a.example", "x.a.example"),
            ("y.a.example", "*.a.example"),
            ("*.a.example", "*.a.example"),
            ("b.example", "*"),
        ] {
            assert_eq!(hosts.find(name).unwrap().profile.as_deref(), Some(expected));
        }
    }
}
