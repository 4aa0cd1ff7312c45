//! Obtains the listeners' certificates, and keeps their private keys in the engines.
//!
//! Each certificate has its own task, which polls its source: a stored site for ACME, a
//! cert-manager `CertificateRequest`, or a Secret. The task's state is in a ConfigMap. After a
//! restart, the last chain is therefore available even if the engines are not.

mod acme;
mod chain;
mod context;
mod engines;
mod error;
mod handover;
mod issuer;
mod private_key;
mod records;
mod reports;
mod secret;
mod sites;
mod supervisor;
mod task;

use std::rc::Rc;
use std::sync::Arc;

use keycore_service::metrics::Page;
use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::fleet::Fleet;
use crate::health::SharedHealth;
use crate::lease::Role;
use crate::translate::{CertificateStates, Needs};
use crate::watcher::Source;
use context::Context;
pub(crate) use context::SecretAccess;
pub(crate) use engines::EngineSettings;
use engines::Engines;
pub(crate) use error::CertificateError;
use records::Records;
use reports::Reports;
use supervisor::Supervisor;

/// The part of the controller's settings that concerns certificates.
#[derive(Clone, Debug)]
pub(crate) struct CertificateSettings {
    pub(crate) controller_name: String,
    /// The controller's namespace, for the ConfigMaps.
    pub(crate) namespace: String,
    pub(crate) secrets: SecretAccess,
    pub(crate) hsm: EngineSettings,
}

/// A handle to the certificates of all Gateways.
#[derive(Clone)]
pub(crate) struct Certificates(Arc<Context>);

impl Certificates {
    /// Reads the files in `[hsm]`, without connecting.
    pub(crate) fn new(
        settings: &CertificateSettings,
        client: kube::Client,
    ) -> Result<Self, CertificateError> {
        Ok(Self(Arc::new(Context {
            controller_name: settings.controller_name.clone(),
            engines: Engines::new(&settings.hsm)?,
            records: Records::new(client.clone(), &settings.namespace, &settings.controller_name),
            reports: Reports::default(),
            states: watch::Sender::default(),
            secrets: settings.secrets,
            client,
        })))
    }

    /// Provides the certificates in `needs`, whose initial value is ignored.
    ///
    /// The needs must be complete, because all other certificates are eventually removed.
    pub(crate) async fn run(
        self,
        needs: watch::Receiver<Needs>,
        cluster: watch::Receiver<Cluster>,
        roles: watch::Receiver<Role>,
        fleet: Rc<Fleet>,
        health: SharedHealth,
    ) {
        self.0.engines.watch_files();
        let supervisor = Supervisor { context: Arc::clone(&self.0), needs, cluster, fleet };
        let observe = |event| self.0.records.observe(event);
        tokio::select! {
            () = supervisor.run(roles) => {}
            () = self.0.engines.retry_logins() => {}
            () = self.source().follow(self.0.client.clone(), health, observe) => {}
        }
    }

    /// Returns the collection of the records.
    pub(crate) fn source(&self) -> Source {
        self.0.records.source()
    }

    /// Returns the state of each certificate.
    pub(crate) fn states(&self) -> watch::Receiver<CertificateStates> {
        self.0.states.subscribe()
    }

    pub(crate) fn write_metrics(&self, page: &mut Page) {
        self.0.reports.write_metrics(page);
        page.gauge("hsm_gateway_unusable_credential_files", "Files in [hsm] that can't be used.")
            .value(self.0.engines.unusable_files());
        page.gauge("hsm_gateway_login_failing", "Whether the controller can't get a new session.")
            .value(u8::from(self.0.engines.is_login_failing()));
    }
}

/// Deletes the pending requests to cert-manager. The records remain, like the keys that they list.
pub(crate) async fn delete_requests(
    settings: &CertificateSettings,
    client: &kube::Client,
) -> Result<(), CertificateError> {
    let records = Records::new(client.clone(), &settings.namespace, &settings.controller_name);
    records.load().await?;
    for mut record in records.all().into_values() {
        issuer::delete_request(client, &mut record).await?;
    }
    Ok(())
}
