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
mod issuer;
mod private_key;
mod records;
mod reports;
mod secret;
mod task;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use keycore_service::metrics::Page;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::translate::{CertificateNeed, CertificateState};
use context::Context;
pub(crate) use context::SecretAccess;
pub(crate) use engines::EngineSettings;
use engines::Engines;
pub(crate) use error::CertificateError;
use records::{Record, Records};
use reports::{Health, Report, Reports};
use task::Task;

/// How often finished tasks are replaced, and a failure to list the records is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The part of the controller's settings that concerns certificates.
#[derive(Clone, Debug)]
pub(crate) struct CertificateSettings {
    pub(crate) controller_name: String,
    /// The controller's namespace, for the ConfigMaps.
    pub(crate) namespace: String,
    pub(crate) secrets: SecretAccess,
    pub(crate) hsm: EngineSettings,
}

/// A handle to the tasks that [`spawn`] has started.
#[derive(Clone)]
pub(crate) struct Certificates(Arc<Context>);

impl Certificates {
    /// Returns the state of each certificate. One that has not been checked yet is absent.
    pub(crate) fn states(&self) -> watch::Receiver<BTreeMap<CertificateNeed, CertificateState>> {
        self.0.reports.subscribe()
    }

    pub(crate) fn write_metrics(&self, page: &mut Page) {
        self.0.reports.write_metrics(page);
        page.gauge("hsm_gateway_unusable_credential_files", "Files in [hsm] that can't be used.")
            .value(self.0.engines.unusable_files());
    }
}

/// Checks the files in `[hsm]`, without connecting.
pub(crate) fn check(settings: &CertificateSettings) -> Result<(), CertificateError> {
    Engines::new(&settings.hsm).map(drop)
}

/// Starts providing the certificates in `needs`, until its sender is dropped.
///
/// The set must be complete, because all other certificates are eventually removed. An empty
/// initial value is ignored.
pub(crate) fn spawn(
    settings: &CertificateSettings,
    client: kube::Client,
    needs: watch::Receiver<BTreeSet<CertificateNeed>>,
) -> Result<Certificates, CertificateError> {
    let engines = Engines::new(&settings.hsm)?;
    engines.watch_files();
    let context = Arc::new(Context {
        records: Records::new(client.clone(), &settings.namespace, &settings.controller_name),
        reports: Reports::default(),
        secrets: settings.secrets,
        client,
        engines,
    });
    tokio::spawn(supervise(Arc::clone(&context), needs));
    Ok(Certificates(context))
}

/// Runs a task for each need, and for each record that remains to be cleaned up.
async fn supervise(context: Arc<Context>, mut needs: watch::Receiver<BTreeSet<CertificateNeed>>) {
    let is_empty = needs.borrow().is_empty();
    if is_empty && needs.changed().await.is_err() {
        return;
    }
    load_records(&context, &needs).await;
    let mut tasks = BTreeMap::<String, watch::Sender<Option<CertificateNeed>>>::new();
    loop {
        let current = needs.borrow_and_update().clone();
        let mut wanted: BTreeMap<_, _> =
            context.records.ids().into_iter().map(|id| (id, None)).collect();
        wanted.extend(tasks.keys().map(|id| (id.clone(), None)));
        wanted.extend(current.into_iter().map(|need| (context.records.id(&need), Some(need))));
        tasks.retain(|_, task| !task.is_closed());
        for (id, need) in wanted {
            if let Some(task) = tasks.get(&id) {
                task.send_if_modified(|old| std::mem::replace(old, need) != *old);
            } else if let Some(record) =
                context.records.get(&id).or_else(|| need.as_ref().map(Record::new))
            {
                let (sender, receiver) = watch::channel(need);
                tokio::spawn(Task::new(Arc::clone(&context), id.clone(), record).run(receiver));
                tasks.insert(id, sender);
            }
        }
        loop {
            match timeout(RETRY_INTERVAL, needs.changed()).await {
                Ok(Ok(())) => break,
                Ok(Err(_)) => return,
                // A task may have exited just as its certificate was needed again.
                Err(_) if tasks.values().any(watch::Sender::is_closed) => break,
                Err(_) => {}
            }
        }
    }
}

/// Loads the records, and retries until that succeeds.
async fn load_records(context: &Context, needs: &watch::Receiver<BTreeSet<CertificateNeed>>) {
    let mut reported = BTreeSet::new();
    while let Err(error) = context.records.load().await {
        tracing::warn!(%error, "can't list the ConfigMaps of the certificates");
        // Reporting any other error would remove certificates that the proxies still serve.
        if error.has_status(http::StatusCode::FORBIDDEN) {
            reported.extend(needs.borrow().iter().cloned());
            let report = Report::new(None, Health::Failing, Some(error.to_string()), false);
            reported.iter().for_each(|need| context.reports.set(need, report.clone()));
        }
        sleep(RETRY_INTERVAL).await;
    }
    reported.iter().for_each(|need| context.reports.remove(need));
}
