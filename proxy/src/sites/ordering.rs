//! Decides whose ACME challenges the proxy answers: those of the names that it orders.
//!
//! The challenges of other names belong to another ACME client, such as cert-manager or certbot,
//! and are routed like any request.

use std::sync::Arc;

use super::{Site, Sites};

/// The sites and streams of all listeners that order certificates, by host. A CA validates a name
/// on port 80 or 443, which need not be one of its site's listeners.
#[derive(Default)]
pub(super) struct OrderingSites {
    /// Those with `cert = "acme"`, which order their own hosts.
    configured: Sites,
    /// Those that order the matching names among the cluster's sites.
    stored: Sites,
}

impl OrderingSites {
    pub(super) fn insert(&mut self, site: &Arc<Site>) {
        if site.is_ordered_in_cluster { &mut self.stored } else { &mut self.configured }
            .insert(site);
    }
}

impl Sites {
    /// Returns the site that orders a certificate for `host`, if any does. The result of a site in
    /// the cluster is only a candidate: see [`Site::orders`].
    pub(crate) fn ordering_site(&self, host: &str) -> Option<&Arc<Site>> {
        let OrderingSites { configured, stored } = self.ordering.as_deref()?;
        // A wildcard is validated in DNS, and is no order for the names that it covers.
        if configured.has_exact(host) { configured.find(host) } else { stored.find(host) }
    }
}

impl Site {
    /// Whether this [ordering site](Sites::ordering_site) of `host` does order that name.
    pub(crate) async fn orders(&self, host: &str) -> bool {
        let Some(challenges) = &self.challenges else { return false };
        let name = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
        !self.is_ordered_in_cluster || challenges.orders_stored_site(&name).await
    }
}
