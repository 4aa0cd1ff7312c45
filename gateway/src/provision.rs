//! Creates, repairs and deletes the objects that run each Gateway's proxies.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use kube::core::params::{DeleteParams, Patch, PatchParams, Preconditions};
use kube::core::{ObjectMeta, Request};
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::api::Name;
use crate::api_server::{self, ApiError, FIELD_MANAGER};
use crate::cluster::Snapshot;
use crate::health::SharedHealth;
use crate::manifests::{Manifests, Observed, Part, Spec};

const MAX_CONCURRENT_WRITES: usize = 4;

const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// A created object that no watch reports within this time was deleted again.
const CREATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause after writes. It limits the load if another controller keeps reverting them.
const WRITE_PAUSE: Duration = Duration::from_millis(250);

type Key = (Part, Name);

pub(crate) struct Provisioner {
    pub(crate) client: kube::Client,
    pub(crate) manifests: Rc<Manifests>,
    pub(crate) controller_name: String,
    pub(crate) max_gateways: usize,
    pub(crate) health: SharedHealth,
    /// The reason why a Gateway's objects are missing or outdated.
    pub(crate) errors: watch::Sender<BTreeMap<Name, String>>,
}

impl Provisioner {
    pub(crate) async fn run(&self, mut snapshots: watch::Receiver<Option<Snapshot>>) {
        let mut attempts = BTreeMap::new();
        loop {
            let snapshot = snapshots.borrow_and_update().clone();
            if let Some(snapshot) = snapshot {
                self.converge(&snapshot, &mut attempts).await;
            }
            if let Ok(Err(_)) = timeout(Duration::from_secs(1), snapshots.changed()).await {
                return;
            }
        }
    }

    async fn converge(&self, snapshot: &Snapshot, attempts: &mut BTreeMap<Key, Attempt>) {
        let (goals, refused) = self.plan(snapshot, attempts);
        attempts.retain(|key, _| goals.contains_key(key));
        let now = Instant::now();
        let due: Vec<_> = goals
            .into_iter()
            .filter(|(key, goal)| attempts.get(key).is_none_or(|last| last.is_due(goal, now)))
            .collect();
        let has_written = !due.is_empty();
        let mut writes = stream::iter(due)
            .map(|(key, goal)| async move {
                let result = self.write(&key, &goal, observed(snapshot, &key)).await;
                (key, goal, result)
            })
            .buffer_unordered(MAX_CONCURRENT_WRITES);
        while let Some((key, goal, result)) = writes.next().await {
            let last = attempts.remove(&key);
            if result.as_ref().is_err_and(|error| error.code() == Some(409)) {
                // The next pass has the object's new version.
                continue;
            }
            let verb = if goal.spec.is_some() { "apply" } else { "delete" };
            let error = result.err().map(|it| format!("can't {verb} {:?} {}: {it}", key.0, key.1));
            let mut failures = 0;
            if let Some(message) = &error {
                if last.as_ref().is_none_or(|last| last.error != error) {
                    tracing::warn!("{message}");
                }
                failures = last.map_or(0, |last| last.failures) + 1;
            }
            attempts.insert(key, Attempt { goal, time: Instant::now(), failures, error });
        }
        self.report(snapshot, refused, attempts);
        if has_written {
            sleep(WRITE_PAUSE).await;
        }
    }

    /// Returns the goal for each object, and the Gateways that are over the limit.
    fn plan(
        &self,
        snapshot: &Snapshot,
        attempts: &BTreeMap<Key, Attempt>,
    ) -> (BTreeMap<Key, Goal>, Vec<Name>) {
        let Snapshot { objects, generated, translation } = snapshot;
        let mut goals = BTreeMap::new();
        for (part, store) in generated.iter() {
            for (name, object) in store {
                let observed = Some(fingerprint(&object.metadata));
                goals.insert((*part, name.clone()), Goal { spec: None, observed });
            }
        }
        let existing: BTreeSet<_> =
            goals.keys().chain(attempts.keys()).map(|(_, name)| name.clone()).collect();

        // A Gateway that can't be read may still be this controller's, so its objects remain.
        let kept: BTreeSet<_> =
            translation.unreadable.iter().map(|it| self.manifests.name(it)).collect();
        goals.retain(|(_, name), _| !kept.contains(name));
        let max_gateways = self.max_gateways.saturating_sub(kept.intersection(&existing).count());

        let mut candidates = Vec::new();
        for (name, gateway) in &objects.gateways {
            let class = objects.classes.get(&Name::new("", &gateway.spec.gateway_class_name));
            let Some(class) = class.filter(|it| it.spec.controller_name == self.controller_name)
            else {
                continue;
            };
            let is_new = !existing.contains(&self.manifests.name(name));
            let config = translation.gateways.get(name).filter(|config| !config.ports.is_empty());
            if !is_new || config.is_some() {
                let created = &gateway.metadata.creation_timestamp;
                candidates.push((is_new, created, name, class, config));
            }
        }
        // A Gateway that has proxies never loses them to another one.
        candidates.sort_by_key(|&(is_new, created, name, ..)| (is_new, created, name));

        let mut refused = Vec::new();
        for (index, (is_new, _, gateway, class, config)) in candidates.into_iter().enumerate() {
            if is_new && index >= max_gateways {
                refused.push(gateway.clone());
                continue;
            }
            let name = self.manifests.name(gateway);
            let Some(config) = config else {
                // A Gateway without a valid listener keeps its address and its idle proxies.
                goals.retain(|(_, other), _| *other != name);
                continue;
            };
            let spec = Spec {
                gateway: gateway.clone(),
                class: class.metadata.name.clone().zip(class.metadata.uid.clone()),
                ports: config.ports.clone(),
                address: config.address,
                labels: config.labels.clone(),
                annotations: config.annotations.clone(),
            };
            for part in Part::ALL.into_iter().filter(|part| self.manifests.has(*part)) {
                goals.entry((part, name.clone())).or_default().spec = Some(spec.clone());
            }
        }
        (goals, refused)
    }

    async fn write(
        &self,
        (part, name): &Key,
        goal: &Goal,
        current: Option<&Observed>,
    ) -> Result<(), ApiError> {
        let Some(spec) = &goal.spec else {
            let uid = goal.observed.as_ref().and_then(|observed| observed.uid.clone());
            let mut params = DeleteParams::background();
            params.preconditions = Some(Preconditions { uid, resource_version: None });
            let request =
                Request::new(self.manifests.source(*part).path).delete(&name.name, &params);
            tracing::info!("deleting {part:?} {name}");
            return match api_server::send::<IgnoredAny>(&self.client, request).await {
                Err(error) if !matches!(error.code(), Some(404 | 409)) => Err(error),
                _ => Ok(()),
            };
        };
        apply(
            &self.client,
            &self.manifests,
            *part,
            spec,
            current,
            PatchParams::apply(FIELD_MANAGER),
        )
        .await
    }

    fn report(&self, snapshot: &Snapshot, refused: Vec<Name>, attempts: &BTreeMap<Key, Attempt>) {
        let mut messages = Vec::new();
        let mut errors = BTreeMap::new();
        for gateway in refused {
            let message = format!(
                "no proxies for {gateway}: the limit is {} Gateways; delete one, or raise the \
                 controller's max-gateways",
                self.max_gateways
            );
            if !self.errors.borrow().contains_key(&gateway) {
                tracing::warn!("{message}");
            }
            messages.push(message.clone());
            errors.insert(gateway, message);
        }
        for gateway in snapshot.translation.gateways.keys() {
            let key = (Part::Deployment, self.manifests.name(gateway));
            let Some(reason) = observed(snapshot, &key).and_then(Observed::stall) else { continue };
            let message = format!(
                "the rollout of Deployment {} has stalled; see its pods' events and logs: {reason}",
                key.1
            );
            if !self.errors.borrow().contains_key(gateway) {
                tracing::warn!("{message}");
            }
            messages.push(message.clone());
            errors.insert(gateway.clone(), message);
        }
        for attempt in attempts.values() {
            messages.extend(attempt.error.clone());
            // A single failure, as during a restart of the API server, is not worth a status.
            if let (Some(spec), Some(error), 2..) =
                (&attempt.goal.spec, &attempt.error, attempt.failures)
            {
                errors.insert(spec.gateway.clone(), error.clone());
            }
        }
        self.health.borrow_mut().provision_errors = messages;
        if *self.errors.borrow() != errors {
            self.errors.send_replace(errors);
        }
    }
}

/// Applies an object on the server, and takes back the fields that others have changed.
pub(crate) async fn apply(
    client: &kube::Client,
    manifests: &Manifests,
    part: Part,
    spec: &Spec,
    current: Option<&Observed>,
    params: PatchParams,
) -> Result<(), ApiError> {
    let name = manifests.name(&spec.gateway).name;
    let mut manifest = manifests.build(part, spec);
    if let Some(current) = current.filter(|current| current.spec.replicas.is_some())
        && manifest["spec"]["replicas"].is_null()
    {
        // Omitting a number that an earlier template had would reset it to 1. The version keeps
        // this from reverting an autoscaler's change.
        manifest["spec"]["replicas"] = json!(current.spec.replicas);
        manifest["metadata"]["resourceVersion"] = json!(current.metadata.resource_version);
    }
    let patch = Patch::Apply(manifest);
    let request = Request::new(manifests.source(part).path).patch(&name, &params.force(), &patch);
    api_server::send::<IgnoredAny>(client, request).await.map(drop)
}

#[derive(Default, PartialEq)]
struct Goal {
    /// `None` if the object must be deleted.
    spec: Option<Spec>,
    /// `None` if the object doesn't exist.
    observed: Option<ObjectMeta>,
}

/// The last write of an object.
struct Attempt {
    goal: Goal,
    time: Instant,
    failures: u32,
    error: Option<String>,
}

impl Attempt {
    /// The controller's own change is observed too, and causes one more write without effect.
    fn is_due(&self, goal: &Goal, now: Instant) -> bool {
        if self.goal != *goal {
            true
        } else if self.error.is_some() {
            now >= self.time + api_server::backoff(self.failures, MAX_RETRY_DELAY)
        } else {
            goal.observed.is_none() && now >= self.time + CREATION_TIMEOUT
        }
    }
}

fn observed<'a>(snapshot: &'a Snapshot, (part, name): &Key) -> Option<&'a Observed> {
    snapshot.generated.get(part)?.get(name).map(AsRef::as_ref)
}

/// Returns the metadata that reveals an edit. With a generation, status updates can be ignored.
fn fingerprint(metadata: &ObjectMeta) -> ObjectMeta {
    let mut fingerprint = metadata.clone();
    if fingerprint.generation.is_some() {
        fingerprint.resource_version = None;
    }
    fingerprint
}
