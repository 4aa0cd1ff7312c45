//! Turns changes of objects and certificates into documents for the proxies.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::json;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::api::Name;
use crate::cluster::{Changes, Cluster, Snapshot};
use crate::fleet::{Document, Documents, Fleet};
use crate::health::SharedHealth;
use crate::manifests::{Manifests, short_hash};
use crate::translate::{
    self, Backend, CertificateStates, GatewayConfig, Needs, Objects, Translation,
};

/// How long a new reference to a CA may delay the configurations. Until the CA has been read, its
/// backends and listeners fail.
const CA_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Reconciler {
    pub(crate) controller_name: String,
    pub(crate) cluster: watch::Sender<Cluster>,
    pub(crate) needs: watch::Sender<Needs>,
    pub(crate) certificates: watch::Receiver<CertificateStates>,
    pub(crate) manifests: Rc<Manifests>,
    pub(crate) fleet: Rc<Fleet>,
    pub(crate) health: SharedHealth,
    /// Feeds the tasks that write to the API server, after the proxies have their documents.
    pub(crate) snapshots: watch::Sender<Option<Snapshot>>,
}

impl Reconciler {
    /// Handles all changes that arrived during the previous pass in one pass, without a delay.
    /// Returns only if a task that it depends on has failed.
    pub(crate) async fn run(mut self) {
        let mut cluster = self.cluster.subscribe();
        if cluster.wait_for(Cluster::is_complete).await.is_err() {
            return;
        }
        let mut cache = translate::Cache::default();
        let mut translation: Option<Arc<Translation>> = None;
        let mut certificates = Arc::new(CertificateStates::default());
        let mut has_sent_needs = false;
        let mut held = BTreeSet::new();
        // The backends of the configuration that each Gateway's proxies were last sent.
        let mut backends = BTreeMap::new();
        loop {
            // After a restart, the proxies have CAs that must not disappear.
            let limit = if translation.is_some() { CA_TIMEOUT } else { Duration::MAX };
            let _ = timeout(limit, cluster.wait_for(|cluster| self.request_cas(cluster))).await;
            let mut changes = Changes::default();
            self.cluster.send_if_modified(|cluster| {
                changes = std::mem::take(&mut cluster.changes);
                false
            });
            let objects = Arc::clone(&cluster.borrow_and_update().objects);
            let generated = Arc::clone(&cluster.borrow().generated);
            if changes.inputs || !has_sent_needs {
                let needs = translate::certificate_needs(&objects, &self.controller_name);
                if !has_sent_needs || *self.needs.borrow() != needs {
                    has_sent_needs = true;
                    self.needs.send_replace(needs);
                }
            }
            if *self.certificates.borrow_and_update() != *certificates {
                certificates = Arc::new(self.certificates.borrow().clone());
                changes.inputs = true;
            }

            let must_translate = match translation {
                Some(_) => changes.inputs,
                // After a restart, the proxies have certificates that must not disappear.
                None => {
                    certificates.is_loaded
                        && self
                            .needs
                            .borrow()
                            .keys()
                            .all(|need| certificates.needs.contains_key(need))
                }
            };
            if must_translate {
                let started = Instant::now();
                let name = self.controller_name.clone();
                let inputs = (Arc::clone(&objects), Arc::clone(&certificates));
                let job = spawn_blocking(move || {
                    (translate::translate(&inputs.0, &name, &inputs.1, &mut cache), cache)
                });
                let Ok(result) = job.await else { return };
                translation = Some(Arc::new(result.0));
                cache = result.1;
                held = self.awaiting_certificates(&objects, &certificates);
                self.record(started);
            }

            if let Some(translation) = translation.clone() {
                let Translation { gateways, unreadable, .. } = &*translation;
                let exists = |it: &Name| gateways.contains_key(it) || unreadable.contains(it);
                self.fleet.retain(exists);
                backends.retain(|gateway, _| exists(gateway));
                for gateway in gateways.keys().chain(unreadable) {
                    let is_new = must_translate && !held.contains(gateway);
                    let config = gateways.get(gateway).filter(|_| is_new);
                    backends.extend(config.map(|it| (gateway.clone(), it.backends.clone())));
                    if let Some(backends) = backends.get(gateway) {
                        self.publish(gateway, config, backends, &changes.endpoints);
                    }
                }
                let snapshot = Some(Snapshot { objects, generated, translation });
                if *self.snapshots.borrow() != snapshot {
                    self.snapshots.send_replace(snapshot);
                }
            }

            let result = tokio::select! {
                result = cluster.changed() => result,
                result = self.certificates.changed() => result,
            };
            if result.is_err() {
                return;
            }
        }
    }

    /// Requests the CAs that the objects refer to, and returns whether all have been looked up.
    fn request_cas(&self, cluster: &Cluster) -> bool {
        if !cluster.changes.inputs {
            return true;
        }
        let needs = translate::ca_needs(&cluster.objects, &self.controller_name);
        let are_known = needs.iter().all(|need| cluster.objects.ca_bundles.contains_key(need));
        cluster.ca_needs.send_if_modified(|old| std::mem::replace(old, needs) != *old);
        are_known
    }

    /// Returns the Gateways with a certificate that has not been looked up yet. They keep their
    /// documents for that moment, or a new `certificateRef` would interrupt the listener.
    fn awaiting_certificates(
        &self,
        objects: &Objects,
        known: &CertificateStates,
    ) -> BTreeSet<Name> {
        let are_known = |needs: &Needs| needs.keys().all(|need| known.needs.contains_key(need));
        if are_known(&self.needs.borrow()) {
            return BTreeSet::new();
        }
        let mut single = objects.clone();
        let mut awaiting = BTreeSet::new();
        for (name, gateway) in &objects.gateways {
            single.gateways = [(name.clone(), Arc::clone(gateway))].into();
            if !are_known(&translate::certificate_needs(&single, &self.controller_name)) {
                awaiting.insert(name.clone());
            }
        }
        awaiting
    }

    /// Without a new `config`, only the endpoints are updated.
    fn publish(
        &self,
        gateway: &Name,
        config: Option<&GatewayConfig>,
        backends: &BTreeSet<Backend>,
        changed_services: &BTreeSet<Name>,
    ) {
        let cluster = self.cluster.borrow();
        let now = Instant::now();
        let old = self.fleet.documents(gateway);
        let is_translated = config.is_some();
        if let Some(config) = config {
            let unchanged = old.map(|old| old.config).filter(|old| old.version == config.version);
            let documents = Documents {
                config: unchanged.unwrap_or_else(|| config_document(config)),
                endpoints: endpoints_document(backends, &cluster),
                has_ports: !config.ports.is_empty(),
            };
            self.fleet.publish(gateway, documents, now);
        } else if let Some(old) = old
            && backends.iter().any(|backend| changed_services.contains(&backend.service))
        {
            let endpoints = endpoints_document(backends, &cluster);
            self.fleet.publish(gateway, Documents { endpoints, ..old }, now);
        }
        let service = self.manifests.name(gateway);
        if is_translated || changed_services.contains(&service) {
            self.fleet.set_pods(gateway, &pods(&cluster, &service), now);
        }
    }

    fn record(&self, started: Instant) {
        let mut health = self.health.borrow_mut();
        if !std::mem::replace(&mut health.is_configured, true) {
            tracing::info!("serving configurations");
        }
        health.translations += 1;
        health.translation_time = started.elapsed();
    }
}

fn config_document(config: &GatewayConfig) -> Rc<Document> {
    let GatewayConfig { version, text, files, .. } = config;
    let json = json!({"version": version, "text": text, "files": files}).to_string();
    Rc::new(Document { version: version.clone(), json })
}

fn endpoints_document(backends: &BTreeSet<Backend>, cluster: &Cluster) -> Rc<Document> {
    let namespaces: BTreeSet<_> =
        backends.iter().map(|backend| backend.service.namespace.as_str()).collect();
    let slices = namespaces.into_iter().flat_map(|namespace| cluster.slices_in(namespace));
    let addresses = json!(translate::endpoints(backends, slices)).to_string();
    let version = short_hash(&addresses);
    let json = format!(r#"{{"version":"{version}","addresses":{addresses}}}"#);
    Rc::new(Document { version, json })
}

/// Returns the pods behind a Service that are not terminating, and whether each is ready.
fn pods<'a>(cluster: &'a Cluster, service: &'a Name) -> BTreeMap<&'a str, bool> {
    let endpoints = cluster.slices_of(service).flat_map(|slice| &slice.endpoints);
    let pods = endpoints.filter_map(|endpoint| {
        let pod = endpoint.target_ref.as_ref()?.name.as_deref()?;
        let conditions = endpoint.conditions.clone().unwrap_or_default();
        (conditions.terminating != Some(true)).then_some((pod, conditions.ready != Some(false)))
    });
    pods.collect()
}
