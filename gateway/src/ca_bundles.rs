//! Polls the ConfigMaps with the CAs that policies and Gateways refer to. A watch would need the
//! right to list all ConfigMaps, and the memory to hold them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use futures_util::{StreamExt, stream};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Resource;
use kube::core::Request;
use kube::core::params::GetParams;
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::api::Name;
use crate::api_server::{self, ApiError};
use crate::health::{SharedHealth, WatchHealth};
use crate::translate::{CaBundle, CaBundles, CaError};

const POLL_SECONDS: u64 = 5;

const MAX_CONCURRENT_READS: usize = 8;

/// The name of the resource in `/readyz` and the metrics.
const RESOURCE: &str = "ca-configmaps";

/// Reports the bundles in `needs` to `handle` whenever they change, until the sender is dropped. A
/// bundle that can't be read keeps its last content.
pub(crate) async fn follow(
    client: kube::Client,
    health: SharedHealth,
    mut needs: watch::Receiver<BTreeSet<Name>>,
    handle: impl Fn(CaBundles),
) {
    let client = &client;
    let mut bundles = CaBundles::new();
    let mut versions = BTreeMap::<Name, String>::new();
    let mut polled = 0;
    loop {
        let previous = bundles.clone();
        let mut names = needs.borrow_and_update().clone();
        bundles.retain(|name, _| names.contains(name));
        versions.retain(|name, _| names.contains(name));
        let known = &versions.clone();
        let (period, _) = period_and_rest();
        let is_due = std::mem::replace(&mut polled, period) != period;
        names.retain(|name| is_due || !bundles.contains_key(name));
        let mut reads = stream::iter(names)
            .map(|name| async move { (read(client, &name, known.get(&name)).await, name) })
            .buffer_unordered(MAX_CONCURRENT_READS);
        let mut failure = None;
        while let Some((result, name)) = reads.next().await {
            match result {
                Ok(None) => {}
                Ok(Some(Content { metadata, data })) => {
                    let bundle = CaBundle::from_pem(data.get("ca.crt").map_or("", String::as_str));
                    versions.insert(name.clone(), metadata.resource_version);
                    bundles.insert(name, bundle.map(Arc::new));
                }
                Err(error) if error.code() == Some(404) => {
                    versions.remove(&name);
                    bundles.insert(name, Err(CaError::NotFound));
                }
                Err(error) => {
                    failure = Some(format!("can't get the ConfigMap {name}: {error}"));
                    // After a restart, the proxies may have the bundle, so wait for the next poll.
                    if health.borrow().is_configured || error.code() == Some(403) {
                        bundles.entry(name).or_insert(Err(CaError::Unreadable));
                    }
                }
            }
        }
        if is_due || failure.is_some() {
            record(&health, failure);
        }
        if bundles != previous {
            handle(bundles.clone());
        }
        if let Ok(Err(_)) = timeout(period_and_rest().1, needs.changed()).await {
            return;
        }
    }
}

/// Returns the number of the current poll interval, and its remaining time. These follow the wall
/// clock, so that all replicas see a change at the same time.
fn period_and_rest() -> (u64, Duration) {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    let period = now.as_secs() / POLL_SECONDS;
    (period, Duration::from_secs((period + 1) * POLL_SECONDS) - now)
}

/// Skips most of the metadata, in which the owner can store values that `ConfigMap` rejects.
#[derive(Deserialize)]
struct Content {
    metadata: Version,
    #[serde(default)]
    data: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Version {
    resource_version: String,
}

/// Returns `None` if the ConfigMap still has the version `known`, without downloading its data.
async fn read(
    client: &kube::Client,
    name: &Name,
    known: Option<&String>,
) -> Result<Option<Content>, ApiError> {
    let collection = Request::new(ConfigMap::url_path(&(), Some(&name.namespace)));
    let params = GetParams::default();
    if let Some(known) = known {
        let request = collection.get_metadata(&name.name, &params);
        if api_server::send::<Content>(client, request).await?.metadata.resource_version == *known {
            return Ok(None);
        }
    }
    api_server::send::<Content>(client, collection.get(&name.name, &params)).await.map(Some)
}

fn record(health: &SharedHealth, error: Option<String>) {
    let mut health = health.borrow_mut();
    let initial = WatchHealth { contact: Instant::now(), error: None };
    let watch = health.watches.entry(RESOURCE.to_owned()).or_insert(initial);
    match &error {
        None => watch.contact = Instant::now(),
        Some(message) if watch.error.is_none() => tracing::warn!("{message}"),
        Some(_) => {}
    }
    watch.error = error;
}
