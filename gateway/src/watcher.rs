//! Lists and watches one resource.
//!
//! `kube::runtime::watcher` doesn't report that a watch has resumed, which `/readyz` needs.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{APIGroup, APIResourceList};
use kube::Resource;
use kube::core::params::{GetParams, ListParams, WatchParams};
use kube::core::{ObjectList, Request, WatchEvent};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Map, Value};
use tokio::time::{sleep, sleep_until, timeout};

use crate::api::{GROUP, Name, OPTIONAL};
use crate::api_server::{self, ApiError};
use crate::health::{SharedHealth, WatchHealth};

/// The API server ends each watch after this time. One that lasts [`WATCH_GRACE`] longer has lost
/// its connection, for example to a load balancer that drops idle ones silently.
const WATCH_SECONDS: u32 = 60;
const WATCH_GRACE: Duration = Duration::from_secs(10);

const MAX_RETRY_DELAY: Duration = Duration::from_secs(4);

/// How often the controller checks whether a missing CRD has been installed.
const CRD_POLL_INTERVAL: Duration = Duration::from_secs(2);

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
    pub(crate) async fn follow<K: DeserializeOwned>(
        self,
        client: kube::Client,
        health: SharedHealth,
        mut handle: impl FnMut(Event<K>),
    ) {
        let error = Some(format!("{} are not listed yet", self.name));
        let initial = WatchHealth { contact: Instant::now(), error };
        health.borrow_mut().watches.insert(self.name.clone(), initial);
        let mut version = None::<String>;
        let mut failures = 0;
        loop {
            let started = tokio::time::Instant::now();
            let result = match &mut version {
                None => self.list(&client).await.map(|(objects, listed)| {
                    version = Some(listed);
                    handle(Event::Listed(objects));
                }),
                Some(listed) if listed.is_empty() => {
                    self.await_crd(&client, &health).await.map(|()| version = None)
                }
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
            // 404: the CRD was deleted.
            if matches!(error.code(), Some(404 | 410 | 504)) || is_malformed(&error) {
                version = None;
            }
            if error.code() != Some(410) || failures > 0 {
                self.record(&health, Some(self.explain(&error)));
            }
            failures += 1;
            sleep(api_server::backoff(failures, MAX_RETRY_DELAY)).await;
        }
    }

    /// Returns all objects, and the version from which to watch. That is empty if the resource is
    /// optional and its CRD is missing.
    pub(crate) async fn list<K: DeserializeOwned>(
        &self,
        client: &kube::Client,
    ) -> Result<(Store<K>, String), ApiError> {
        let mut objects = Store::new();
        let mut params = ListParams::default().limit(PAGE_SIZE);
        params.label_selector.clone_from(&self.label_selector);
        loop {
            let request = Request::new(&self.path).list(&params);
            let page: ObjectList<Item> = match api_server::send(client, request).await {
                Err(error) if error.code() == Some(404) && self.is_absent(client).await? => {
                    return Ok((Store::new(), String::new()));
                }
                page => page?,
            };
            let items = page.items.into_iter().map(|item| item.parse::<K>(&self.name));
            objects.extend(items.filter_map(|(name, object)| Some((name, object?))));
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                return Ok((objects, page.metadata.resource_version.unwrap_or_default()));
            }
        }
    }

    /// Whether the resource is optional, and certainly has no objects. A 404 doesn't prove that: an
    /// older CRD serves its policies only under another version.
    async fn is_absent(&self, client: &kube::Client) -> Result<bool, ApiError> {
        if !OPTIONAL.contains(&self.name.as_str()) {
            return Ok(false);
        }
        let discover = |path: &str, name: &str| Request::new(path).get(name, &GetParams::default());
        let group: APIGroup = api_server::send(client, discover("/apis", GROUP)).await?;
        let root = format!("/apis/{GROUP}");
        for version in group.versions.into_iter().map(|it| it.version) {
            let served: APIResourceList =
                api_server::send(client, discover(&root, &version)).await?;
            if served.resources.iter().any(|resource| resource.name == self.name) {
                let path = format!("{root}/{version}/{}", self.name);
                let request = Request::new(&path).list(&ListParams::default().limit(1));
                let page: ObjectList<IgnoredAny> = api_server::send(client, request).await?;
                if path == self.path || !page.items.is_empty() {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    async fn await_crd(
        &self,
        client: &kube::Client,
        health: &SharedHealth,
    ) -> Result<(), ApiError> {
        while self.is_absent(client).await? {
            self.record(health, None);
            sleep(CRD_POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn watch<K: DeserializeOwned>(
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
            client.request_events::<Item>(request.map_err(kube::Error::BuildRequest)?).await?;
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
            if let Some(Value::String(current)) = object.metadata.fields.get("resourceVersion") {
                version.clone_from(current);
            }
            let (name, object) = object.parse::<K>(&self.name);
            handle(Event::Changed(name, object.filter(|_| exists)));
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

/// An object in a list or an event. Its owner can store values that `K` rejects, such as a time in
/// the year 9999, and those must not fail the list or watch of all other objects.
#[derive(Clone, Deserialize)]
struct Item {
    metadata: Metadata,
    #[serde(flatten)]
    fields: Map<String, Value>,
}

impl Item {
    /// Returns the name, and the object unless it is malformed.
    fn parse<K: DeserializeOwned>(self, resource: &str) -> (Name, Option<Arc<K>>) {
        let text = |key: &str| self.metadata.fields.get(key).and_then(Value::as_str);
        let name =
            Name::new(text("namespace").unwrap_or_default(), text("name").unwrap_or_default());
        let mut fields = self.fields;
        fields.insert("metadata".to_owned(), self.metadata.fields.into());
        let object = serde_json::from_value(fields.into())
            .inspect_err(|error| tracing::warn!(resource, %name, %error, "ignoring an object"));
        (name, object.ok().map(Arc::new))
    }
}

/// Skips the fields that are often larger than the rest of an object, and nested to any depth.
#[derive(Clone, Deserialize)]
struct Metadata {
    #[serde(default, rename = "managedFields")]
    _managed_fields: IgnoredAny,
    #[serde(default, rename = "annotations")]
    _annotations: IgnoredAny,
    #[serde(default, rename = "ownerReferences")]
    _owner_references: IgnoredAny,
    #[serde(flatten)]
    fields: Map<String, Value>,
}
