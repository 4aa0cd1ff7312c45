//! Writes the statuses of Gateway API objects. Configurations never wait for this task.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use k8s_openapi::api::core::v1::Service;
use keycore_service::Throttle;
use kube::Resource;
use kube::core::Request;
use kube::core::params::{Patch, PatchParams};
use serde::Deserialize;
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::api::{BackendTlsPolicy, Gateway, GatewayClass, GrpcRoute, HttpRoute, Name};
use crate::api_server::{self, ApiError, FIELD_MANAGER};
use crate::cluster::Snapshot;
use crate::fleet::Fleet;
use crate::health::SharedHealth;
use crate::manifests::Manifests;
use crate::translate::{Kind, Proxies, StatusUpdate};

const MAX_CONCURRENT_WRITES: usize = 4;

/// After this time, the remaining updates are computed again, so that none is long outdated.
const MIN_BATCH_TIME: Duration = Duration::from_secs(2);

const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

pub(crate) struct StatusWriter {
    client: kube::Client,
    manifests: Rc<Manifests>,
    fleet: Rc<Fleet>,
    health: SharedHealth,
    attempts: BTreeMap<(Kind, Name), Attempt>,
    log: Throttle,
}

impl StatusWriter {
    pub(crate) fn new(
        client: kube::Client,
        manifests: Rc<Manifests>,
        fleet: Rc<Fleet>,
        health: SharedHealth,
    ) -> Self {
        Self { client, manifests, fleet, health, attempts: BTreeMap::new(), log: Throttle::new() }
    }

    pub(crate) async fn run(
        mut self,
        mut snapshots: watch::Receiver<Option<Snapshot>>,
        mut provision_errors: watch::Receiver<BTreeMap<Name, String>>,
    ) {
        // The inputs for which no update remains.
        let mut finished = None;
        loop {
            let snapshot = snapshots.borrow_and_update().clone();
            let inputs = snapshot.map(|it| self.inputs(it, &provision_errors.borrow_and_update()));
            if let Some(inputs) = inputs.filter(|inputs| finished.as_ref() != Some(inputs)) {
                finished = None;
                let started = Instant::now();
                let job = inputs.clone();
                let Ok(updates) = spawn_blocking(move || job.updates()).await else { return };
                // This reads all objects. Leave most of the CPU to translations and writes.
                let cost = started.elapsed();
                let next_pass = Instant::now() + 2 * cost;
                let is_finished = self.write_all(updates, MIN_BATCH_TIME.max(4 * cost)).await;
                sleep(next_pass.saturating_duration_since(Instant::now())).await;
                if !is_finished {
                    continue;
                }
                finished = self.health.borrow().status_errors.is_empty().then_some(inputs);
            }
            tokio::select! {
                Ok(()) = snapshots.changed() => {}
                Ok(()) = provision_errors.changed() => {}
                () = self.fleet.changed.notified() => {}
                // Retries become due, and proxies overdue.
                () = sleep(Duration::from_secs(1)) => {}
            }
        }
    }

    fn inputs(&self, snapshot: Snapshot, provision_errors: &BTreeMap<Name, String>) -> Inputs {
        let mut proxies = BTreeMap::new();
        let mut loading = BTreeSet::new();
        for (gateway, config) in &snapshot.translation.gateways {
            let summary = self.fleet.summary(gateway, Instant::now());
            let service = snapshot.objects.services.get(&self.manifests.name(gateway));
            let addresses = service.map(Arc::as_ref).and_then(addresses).unwrap_or_default();
            let error = summary.error.or_else(|| provision_errors.get(gateway).cloned());
            let published = self.fleet.documents(gateway);
            if summary.is_loading || published.is_none_or(|it| it.config.version != config.version)
            {
                loading.insert(gateway.clone());
            }
            proxies.insert(gateway.clone(), Proxies { addresses, serving: summary.serving, error });
        }
        Inputs { snapshot, proxies, loading }
    }

    /// Writes the updates that are due. Returns false if `time` ran out first.
    async fn write_all(&mut self, updates: Vec<StatusUpdate>, time: Duration) -> bool {
        let started = Instant::now();
        let mut previous = std::mem::take(&mut self.attempts);
        let mut due = Vec::new();
        for update in updates {
            let key = (update.kind, update.name.clone());
            let last = previous.remove(&key).filter(|it| it.version == update.resource_version);
            let is_due = last.as_ref().is_none_or(|last| match &last.outcome {
                Outcome::Superseded => false,
                Outcome::Unchanged(status) => *status != update.status,
                Outcome::Failed { retry_at, .. } => started >= *retry_at,
            });
            self.attempts.extend(last.map(|last| (key, last)));
            if is_due {
                due.push(update);
            }
        }

        let mut remaining = due.len();
        let client = &self.client;
        let in_time = due.into_iter().take_while(|_| started.elapsed() < time);
        let mut writes = stream::iter(in_time)
            .map(|update| async move {
                let result = write(client, &update).await;
                (update, result)
            })
            .buffer_unordered(MAX_CONCURRENT_WRITES);
        while let Some((update, result)) = writes.next().await {
            remaining -= 1;
            let StatusUpdate { kind, name, resource_version: version, status } = update;
            let key = (kind, name);
            self.health.borrow_mut().status_writes += u64::from(result.is_ok());
            let outcome = match result {
                Ok(stored) if stored.as_ref() == Some(&version) => Outcome::Unchanged(status),
                Ok(_) => Outcome::Superseded,
                Err(error) if matches!(error.code(), Some(404 | 409)) => Outcome::Superseded,
                Err(error) => {
                    let message = format!("can't write the status of {kind:?} {}: {error}", key.1);
                    if let Some(suppressed) = self.log.admit() {
                        tracing::warn!(suppressed, "{message}");
                    }
                    let failures = match self.attempts.get(&key).map(|last| &last.outcome) {
                        Some(Outcome::Failed { failures, .. }) => failures + 1,
                        _ => 1,
                    };
                    let retry_at = Instant::now() + api_server::backoff(failures, MAX_RETRY_DELAY);
                    Outcome::Failed { message, failures, retry_at }
                }
            };
            self.attempts.insert(key, Attempt { version, outcome });
        }

        let errors = self.attempts.values().filter_map(|attempt| match &attempt.outcome {
            Outcome::Failed { message, .. } => Some(message.clone()),
            _ => None,
        });
        self.health.borrow_mut().status_errors = errors.collect();
        remaining == 0
    }
}

/// Everything that statuses depend on.
#[derive(Clone, PartialEq)]
struct Inputs {
    snapshot: Snapshot,
    proxies: BTreeMap<Name, Proxies>,
    /// The Gateways whose status stays as it is until their proxies have acknowledged.
    loading: BTreeSet<Name>,
}

impl Inputs {
    fn updates(&self) -> Vec<StatusUpdate> {
        let now = OffsetDateTime::now_utc();
        let now = now.replace_nanosecond(0).unwrap_or(now).format(&Rfc3339).unwrap_or_default();
        let Snapshot { objects, translation, .. } = &self.snapshot;
        let mut updates = translation.statuses(objects, &self.proxies, &now);
        updates
            .retain(|update| update.kind != Kind::Gateway || !self.loading.contains(&update.name));
        // Classes and Gateways don't wait for thousands of routes.
        updates.sort_by_key(|update| update.kind);
        updates
    }
}

/// The last write to a version of an object.
struct Attempt {
    version: String,
    outcome: Outcome,
}

enum Outcome {
    /// A newer version exists, from this write or a conflicting one. When the watch delivers it,
    /// its status is computed again.
    Superseded,
    /// The API server changed nothing, as when an older CRD lacks a field.
    Unchanged(Value),
    Failed {
        message: String,
        failures: u32,
        retry_at: Instant,
    },
}

/// The reply to a write. Its other fields may hold anything that the object's owner wrote.
#[derive(Deserialize)]
struct Stored {
    metadata: StoredMetadata,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredMetadata {
    resource_version: Option<String>,
}

/// Writes a status unless the object has changed, and returns the object's new version.
async fn write(client: &kube::Client, update: &StatusUpdate) -> Result<Option<String>, ApiError> {
    let namespace = Some(update.name.namespace.as_str());
    let path = match update.kind {
        Kind::GatewayClass => GatewayClass::url_path(&(), None),
        Kind::Gateway => Gateway::url_path(&(), namespace),
        Kind::HttpRoute => HttpRoute::url_path(&(), namespace),
        Kind::BackendTlsPolicy => BackendTlsPolicy::url_path(&(), namespace),
        Kind::GrpcRoute => GrpcRoute::url_path(&(), namespace),
    };
    let params =
        PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..Default::default() };
    let metadata = json!({"resourceVersion": update.resource_version});
    let patch = Patch::Merge(json!({"metadata": metadata, "status": update.status}));
    let request =
        Request::new(path).patch_subresource("status", &update.name.name, &params, &patch);
    let stored: Stored = api_server::send(client, request).await?;
    Ok(stored.metadata.resource_version)
}

/// Returns the addresses of a Service's load balancer, or its cluster IPs if it needs none.
fn addresses(service: &Service) -> Option<Vec<String>> {
    let spec = service.spec.as_ref()?;
    if spec.type_.as_deref() != Some("LoadBalancer") {
        return Some(
            spec.cluster_ips.as_ref()?.iter().filter(|ip| *ip != "None").cloned().collect(),
        );
    }
    let ingress = service.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?;
    Some(ingress.iter().filter_map(|it| it.ip.clone().or_else(|| it.hostname.clone())).collect())
}
