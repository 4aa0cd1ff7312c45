//! Decides whose ACME challenges the proxy answers: those of the names that it orders.
//!
//! The challenges of other names belong to another ACME client, such as cert-manager or certbot,
//! and are routed like any request.

use std::sync::Arc;

use http::request::Parts;

use super::routes::HeldEntries;
use super::{Site, Sites};

/// The sites and streams of all listeners that order certificates, by host. A CA validates a name
/// on port 80 or 443, which need not be one of its site's listeners.
#[derive(Default)]
pub(super) struct OrderingSites {
    /// Those with `cert = "acme"`, which order their own hosts.
    configured: Sites,
    /// Those that order the matching names among the cluster's sites.
    stored: Sites,
    /// Those whose certificates a controller obtains.
    provided: Sites,
}

impl OrderingSites {
    pub(super) fn insert(&mut self, site: &Arc<Site>) {
        if site.is_provided {
            self.provided.insert(site);
        }
        if site.is_ordered_in_cluster {
            self.stored.insert(site);
        } else if site.challenges.is_some() {
            self.configured.insert(site);
        }
    }
}

impl Sites {
    /// Returns the site that orders a certificate for `host`, if any does. The result of a site in
    /// the cluster is only a candidate: see [`Site::orders`].
    pub(crate) fn ordering_site(&self, host: &str) -> Option<&Arc<Site>> {
        let OrderingSites { configured, stored, .. } = self.ordering.as_deref()?;
        // A wildcard is validated in DNS, and is no order for the names that it covers.
        if configured.has_exact(host) { configured.find(host) } else { stored.find(host) }
    }

    /// Whether another ACME client may order `host` too, because a controller provides its
    /// certificate. A wildcard does not share the names that have an ordering site of their own.
    pub(crate) fn shares_challenges(&self, host: &str) -> bool {
        self.ordering.as_deref().is_some_and(|OrderingSites { configured, stored, provided }| {
            !configured.has_exact(host)
                && provided.find(host).is_some()
                && (provided.has_exact(host) || !stored.has_exact(host))
        })
    }
}

impl Site {
    /// Whether the route of a challenge names its token, as that of cert-manager's solver does.
    pub(crate) fn has_solver(&self, request: &Parts) -> bool {
        let held = HeldEntries::default();
        let entry = self.routes.find(request, &held).ok().and_then(|selection| selection.entry);
        entry.is_some_and(|entry| *entry.route.path == *request.uri.path())
    }

    /// Whether this [ordering site](Sites::ordering_site) of `host` does order that name.
    pub(crate) async fn orders(&self, host: &str) -> bool {
        let Some(challenges) = &self.challenges else { return false };
        let name = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
        !self.is_ordered_in_cluster || challenges.orders_stored_site(&name).await
    }
}
