//! Notices the end of an outage that has failed an order, so that the retry need not wait.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::{AcmeClient, AcmeSite};
use crate::acme::dns::update_method_warning;
use crate::acme::error::AcmeError;
use crate::acme::on_blocking_thread;

/// The time between tests.
const INTERVAL: Duration = Duration::from_secs(10);

impl AcmeClient {
    /// Returns when the outage behind `failure` has ended; never without a failure.
    pub(super) async fn outage_ended(&self, site: &AcmeSite, failure: Option<&AcmeError>) {
        let Some(failure) = failure else { return std::future::pending().await };
        sleep(INTERVAL).await;
        while self.is_outage(site, failure).await {
            sleep(INTERVAL).await;
        }
    }

    /// Whether a test that places no order fails in the same place as `failure`. That excludes
    /// failed validations and refused orders, which CAs limit.
    pub(super) async fn is_outage(&self, site: &AcmeSite, failure: &AcmeError) -> bool {
        let keys = Arc::clone(&self.keys);
        let settings = self.settings_of(site);
        match failure {
            _ if failure.retry_after().is_some() => false,
            AcmeError::Engine(_) => {
                let label = site.key_label(&settings);
                on_blocking_thread(move || Ok(keys.find(&label?)?)).await.is_err()
            }
            AcmeError::Dns(_) => {
                let test = move || Ok(update_method_warning(&settings, &*keys)?);
                !matches!(on_blocking_thread(test).await, Ok(None))
            }
            _ if failure.status().is_some_and(|it| !it.is_server_error()) => false,
            AcmeError::HttpStatus { .. }
            | AcmeError::Unreachable { .. }
            | AcmeError::RequestTimeout { .. }
            | AcmeError::Directory { .. } => {
                self.directory.is_unavailable(&self.https, &settings.directory, INTERVAL).await
            }
            _ => false,
        }
    }
}
