//! The state of the controller's tasks, for `/readyz` and `/metrics`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use keycore_service::metrics::Page;

pub(crate) type SharedHealth = Rc<RefCell<Health>>;

#[derive(Default)]
pub(crate) struct Health {
    /// Whether the first configurations are published.
    pub(crate) is_configured: bool,
    pub(crate) is_leader: bool,
    /// Whether the last request for the Lease got no answer. A watch takes a minute to notice that.
    pub(crate) is_disconnected: bool,
    pub(crate) lease_error: Option<String>,
    pub(crate) watches: BTreeMap<String, WatchHealth>,
    pub(crate) translations: u64,
    pub(crate) translation_time: Duration,
    pub(crate) status_writes: u64,
    pub(crate) status_errors: Vec<String>,
    pub(crate) provision_errors: Vec<String>,
    pub(crate) expiry_warnings: Vec<String>,
    pub(crate) tls_error: Option<String>,
    pub(crate) refused_connections: u64,
}

impl Health {
    /// Returns the reasons why changes in Kubernetes don't reach the proxies.
    pub(crate) fn errors(&self) -> Vec<&str> {
        let mut errors: Vec<_> =
            self.watches.values().filter_map(|watch| watch.error.as_deref()).collect();
        errors.extend(self.lease_error.as_deref());
        if errors.is_empty() && !self.is_configured {
            errors.push("waiting for the first state of the certificates");
        }
        errors
    }

    /// Returns whether another replica may have much newer documents.
    pub(crate) fn is_stale(&self) -> bool {
        self.is_disconnected
            || (!self.is_leader && self.watches.values().any(|watch| watch.error.is_some()))
    }

    /// Returns the problems that leave the controller ready: the first few of each kind.
    pub(crate) fn warnings(&self) -> impl Iterator<Item = &str> {
        [&self.status_errors, &self.provision_errors, &self.expiry_warnings]
            .into_iter()
            .flat_map(|messages| messages.iter().take(10))
            .chain(&self.tls_error)
            .map(String::as_str)
            .chain(keycore_service::log::warning())
    }

    pub(crate) fn write(&self, page: &mut Page) {
        let help = "Whether changes in Kubernetes reach the proxies.";
        page.gauge("hsm_gateway_ready", help).value(u8::from(self.errors().is_empty()));
        let help = "Whether this replica holds the Lease, and therefore writes.";
        page.gauge("hsm_gateway_leader", help).value(u8::from(self.is_leader));
        let mut family = page.gauge("hsm_gateway_watch_up", "Whether the resource is watched.");
        for (resource, watch) in &self.watches {
            family.series(&[("resource", resource)], u8::from(watch.error.is_none()));
        }
        let help = "Time since the API server last answered for the resource.";
        let mut family = page.gauge("hsm_gateway_watch_age_seconds", help);
        for (resource, watch) in &self.watches {
            family.series(&[("resource", resource)], watch.contact.elapsed().as_secs());
        }
        let help = "Translations of the objects into configurations.";
        page.counter("hsm_gateway_translations_total", help).value(self.translations);
        let help = "Duration of the last translation.";
        page.gauge("hsm_gateway_translation_seconds", help)
            .value(self.translation_time.as_secs_f64());
        let help = "Statuses that were written.";
        page.counter("hsm_gateway_status_writes_total", help).value(self.status_writes);
        let help = "Objects whose status can't be written.";
        page.gauge("hsm_gateway_failing_status_writes", help).value(self.status_errors.len());
        let help =
            "Failing writes of generated objects, stalled rollouts, Gateways over the limit.";
        page.gauge("hsm_gateway_failing_provisions", help).value(self.provision_errors.len());
        let help = "Certificates in the controller's TLS files that expire soon or have expired.";
        page.gauge("hsm_gateway_expiring_certificates", help).value(self.expiry_warnings.len());
        let help = "Whether the control server's TLS files are unusable, so older ones are in use.";
        page.gauge("hsm_gateway_unusable_tls_files", help)
            .value(u8::from(self.tls_error.is_some()));
        let help = "Connections that were over the limit or failed their handshake.";
        page.counter("hsm_gateway_refused_connections_total", help).value(self.refused_connections);
        let help = "Log lines that were dropped because standard error failed or was too slow.";
        page.counter("hsm_gateway_dropped_log_lines_total", help)
            .value(keycore_service::log::dropped_lines());
    }
}

pub(crate) struct WatchHealth {
    pub(crate) contact: Instant,
    pub(crate) error: Option<String>,
}
