//! Lists and watches one resource.
//!
//! `kube::runtime::watcher` doesn't report that a watch has resumed, which `/readyz` needs.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use kube::Resource;
use kube::core::params::{ListParams, WatchParams};
use kube::core::{ObjectList, Request, WatchEvent};
use serde::de::DeserializeOwned;
use tokio::time::{sleep, sleep_until, timeout};

use crate::api::Name;
use crate::api_server::{self, ApiError};
use crate::health::{SharedHealth, WatchHealth};

/// The API server ends each watch after this time. One that lasts [`WATCH_GRACE`] longer has lost
/// its connection, for example to a load balancer that drops idle ones silently.
const WATCH_SECONDS: u32 = 60;
const WATCH_GRACE: Duration = Duration::from_secs(10);

const MAX_RETRY_DELAY: Duration = Duration::from_secs(4);

/// Objects per response. This bounds the memory for their unused fields.
const PAGE_SIZE: u32 = 250;

pub(crate) type Store<K> = BTreeMap<Name, Arc<K>>;

pub(crate) enum Event<K> {
    /// All objects. They replace the known ones.
    Listed(Store<K>),
    /// An object was added, modified or, with `None`, deleted.
    Changed(Name, Option<Arc<K>>),
}

/// A collection of objects in the API server.
#[derive(Clone)]
pub(crate) struct Source {
    /// The name in messages and metrics.
    pub(crate) name: String,
    pub(crate) path: String,
    pub(crate) label_selector: Option<String>,
}

impl Source {
    /// Returns the objects of a kind in all namespaces.
    pub(crate) fn all<K: Resource<DynamicType = ()>>() -> Self {
        Self {
            name: K::plural(&()).into_owned(),
            path: K::url_path(&(), None),
            label_selector: None,
        }
    }

    /// Reports all objects and then each change to `handle`. Retries after any error, and never
    /// returns.
    pub(crate) async fn follow<K: Resource + Clone + DeserializeOwned>(
        self,
        client: kube::Client,
        health: SharedHealth,
        mut handle: impl FnMut(Event<K>),
    ) {
        let error = Some(format!("{} are not listed yet", self.name));
        let initial = WatchHealth { contact: Instant::now(), error };
        health.borrow_mut().watches.insert(self.name.clone(), initial);
        let mut version = None;
        let mut failures = 0;
        loop {
            let started = tokio::time::Instant::now();
            let result = match &mut version {
                None => self.list(&client).await.map(|(objects, listed)| {
                    version = Some(listed);
                    handle(Event::Listed(objects));
                }),
                Some(version) => {
                    let limit = Duration::from_secs(WATCH_SECONDS.into()) + WATCH_GRACE;
                    let watch = self.watch(&client, &health, version, &mut handle);
                    let result = timeout(limit, watch).await.unwrap_or(Err(ApiError::Timeout));
                    // Don't spin on a server that closes each watch at once.
                    sleep_until(started + Duration::from_millis(250)).await;
                    if started.elapsed() > MAX_RETRY_DELAY || result.is_ok() {
                        failures = 0;
                    }
                    result
                }
            };
            let Err(error) = result else { continue };
            // 410: the version is too old. 504: it is too new, after a restore of etcd.
            if matches!(error.code(), Some(410 | 504)) || is_malformed(&error) {
                version = None;
            }
            if error.code() != Some(410) || failures > 0 {
                self.record(&health, Some(self.explain(&error)));
            }
            failures += 1;
            sleep(api_server::backoff(failures, MAX_RETRY_DELAY)).await;
        }
    }

    /// Returns all objects, and the version from which to watch.
    pub(crate) async fn list<K: Resource + Clone + DeserializeOwned>(
        &self,
        client: &kube::Client,
    ) -> Result<(Store<K>, String), ApiError> {
        let mut objects = Store::new();
        let mut params = ListParams::default().limit(PAGE_SIZE);
        params.label_selector.clone_from(&self.label_selector);
        loop {
            let request = Request::new(&self.path).list(&params);
            let page: ObjectList<K> = api_server::send(client, request).await?;
            objects.extend(page.items.into_iter().map(stripped));
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                return Ok((objects, page.metadata.resource_version.unwrap_or_default()));
            }
        }
    }

    async fn watch<K: Resource + Clone + DeserializeOwned>(
        &self,
        client: &kube::Client,
        health: &SharedHealth,
        version: &mut String,
        handle: &mut impl FnMut(Event<K>),
    ) -> Result<(), ApiError> {
        let mut params = WatchParams::default().timeout(WATCH_SECONDS);
        params.label_selector.clone_from(&self.label_selector);
        let request = Request::new(&self.path).watch(&params, version);
        let events =
            client.request_events::<K>(request.map_err(kube::Error::BuildRequest)?).await?;
        let mut events = pin!(events);
        self.record(health, None);
        while let Some(event) = events.next().await {
            let (object, exists) = match event? {
                WatchEvent::Added(object) | WatchEvent::Modified(object) => (object, true),
                WatchEvent::Deleted(object) => (object, false),
                WatchEvent::Bookmark(bookmark) => {
                    *version = bookmark.metadata.resource_version;
                    continue;
                }
                WatchEvent::Error(status) => return Err(ApiError::Refused(status)),
            };
            if let Some(current) = &object.meta().resource_version {
                version.clone_from(current);
            }
            let (name, object) = stripped(object);
            handle(Event::Changed(name, exists.then_some(object)));
        }
        Ok(())
    }

    /// Returns a message for a failed list or watch.
    pub(crate) fn explain(&self, error: &ApiError) -> String {
        let advice = match error.code() {
            Some(403) => "; allow the controller's service account to list and watch them",
            Some(404) => "; install the standard CRDs of the Gateway API, v1.6",
            _ => "",
        };
        format!("can't watch {}: {error}{advice}", self.name)
    }

    fn record(&self, health: &SharedHealth, error: Option<String>) {
        let mut health = health.borrow_mut();
        let Some(watch) = health.watches.get_mut(&self.name) else { return };
        match &error {
            None if watch.error.is_some() => tracing::info!("watching {}", self.name),
            Some(message) if watch.error != error => tracing::warn!("{message}"),
            _ => {}
        }
        if error.is_none() {
            watch.contact = Instant::now();
        }
        watch.error = error;
    }
}

/// Returns whether an event couldn't be parsed. A resumed watch would only repeat it.
fn is_malformed(error: &ApiError) -> bool {
    matches!(error, ApiError::Client(error) if matches!(**error, kube::Error::SerdeError(_)))
}

/// Removes the metadata that is often larger than the rest of an object.
fn stripped<K: Resource>(mut object: K) -> (Name, Arc<K>) {
    let metadata = object.meta_mut();
    metadata.managed_fields = None;
    metadata.annotations = None;
    metadata.owner_references = None;
    (Name::of(metadata), Arc::new(object))
}
