//! Matches the cluster's certificates to the configured sites.

use std::sync::Arc;

use crate::config::{HostPattern, SiteAcmeSettings, SiteSettings};

/// A host of a `[[site]]` with `cert = "cluster"`, and the site's ACME settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::acme) struct ClusterHost {
    pattern: HostPattern,
    pub(super) overrides: Arc<SiteAcmeSettings>,
}

impl ClusterHost {
    pub(in crate::acme) fn from_site(site: &SiteSettings) -> Vec<Self> {
        let overrides = Arc::new(site.acme.clone());
        let host = |pattern| Self { pattern, overrides: Arc::clone(&overrides) };
        site.host.iter().cloned().map(host).collect()
    }

    /// Returns the most specific host that can serve the certificate for `name`.
    pub(in crate::acme) fn find<'a>(hosts: &'a [Self], name: &str) -> Option<&'a Self> {
        let candidates = hosts.iter().filter(|host| includes(&host.pattern, name));
        candidates.min_by_key(|host| (host.pattern.as_str() != name, host.pattern.is_any()))
    }
}

/// Whether a `[[site]]` with this host can serve the certificate for `name`.
fn includes(host: &HostPattern, name: &str) -> bool {
    fn parent(name: &str) -> Option<&str> {
        name.split_once('.').map(|(_, parent)| parent)
    }
    let either_is_wildcard = host.wildcard_suffix().is_some() || name.starts_with("*.");
    host.is_any()
        || host.as_str() == name
        || either_is_wildcard && parent(name) == parent(host.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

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
        ] {
            assert_eq!(includes(&host.parse().unwrap(), name), expected, "{host} {name}");
        }
    }

    #[test]
    fn the_most_specific_site_provides_the_settings() {
        let hosts = ["*", "*.a.example", "x.a.example"].map(|pattern| ClusterHost {
            pattern: pattern.parse().unwrap(),
            overrides: Arc::default(),
        });
        for (name, expected) in [
            ("x.a.example", "x.a.example"),
            ("y.a.example", "*.a.example"),
            ("*.a.example", "*.a.example"),
            ("b.example", "*"),
        ] {
            assert_eq!(ClusterHost::find(&hosts, name).unwrap().pattern.as_str(), expected);
        }
    }
}
