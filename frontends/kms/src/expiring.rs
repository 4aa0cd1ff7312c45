//! Warns before the gateway's client certificate or the cluster's CA expires.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use keycore_service::expiry::{self, Expiry};
use keycore_service::metrics::Page;

use crate::config::HsmSettings;

const INTERVAL: Duration = Duration::from_secs(5);

/// The number of certificates that expire soon or have expired.
pub(crate) struct ExpiringCertificates(Arc<AtomicUsize>);

impl ExpiringCertificates {
    /// Watches the files in `settings` on a thread, because a file system may hang.
    pub(crate) fn watch(settings: &HsmSettings) -> Self {
        let this = Self(Arc::default());
        if settings.tls_certificate.is_none() {
            return this;
        }
        let count = Arc::clone(&this.0);
        let settings = settings.clone();
        let watch = move || {
            let mut logged = Vec::new();
            loop {
                let current = warnings(&settings);
                for warning in current.iter().filter(|warning| !logged.contains(*warning)) {
                    tracing::warn!("{warning}");
                }
                count.store(current.len(), Relaxed);
                logged = current;
                std::thread::sleep(INTERVAL);
            }
        };
        if let Err(error) = std::thread::Builder::new().name("expiry".to_owned()).spawn(watch) {
            tracing::warn!(%error, "can't start the thread that warns of expiring certificates");
        }
        this
    }

    pub(crate) fn write(&self, page: &mut Page) {
        let help = "Certificates in tls-certificate and tls-ca that expire soon or have expired.";
        page.gauge("hsm_kms_expiring_certificates", help).value(self.0.load(Relaxed));
    }
}

/// Reads the files, and returns a warning for each certificate that expires soon or has expired.
pub(crate) fn warnings(settings: &HsmSettings) -> Vec<String> {
    let expiries =
        Expiry::from_client_files(settings.tls_ca.as_deref(), settings.tls_certificate.as_deref());
    let warnings = expiries.iter().filter_map(|expiry| expiry.warning(expiry::now()));
    warnings.map(|text| format!("{text}: renew it, or remote engines become unreachable")).collect()
}
