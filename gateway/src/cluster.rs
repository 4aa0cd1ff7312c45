//! The controller's copy of the Kubernetes objects, and what has changed in it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Resource;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::api::{
    BackendTlsPolicy, Gateway, GatewayClass, GrpcRoute, HttpRoute, Name, Object, ReferenceGrant,
};
use crate::ca_bundles;
use crate::health::SharedHealth;
use crate::manifests::{Manifests, Observed, Part};
use crate::translate::{Objects, Translation};
use crate::watcher::{Event, Source, Store};

/// The objects that the controller has generated.
pub(crate) type Generated = BTreeMap<Part, Store<Observed>>;

#[derive(Default)]
pub(crate) struct Cluster {
    pub(crate) objects: Arc<Objects>,
    slices: Store<EndpointSlice>,
    pub(crate) generated: Arc<Generated>,
    pub(crate) changes: Changes,
    /// The ConfigMaps to read into `objects`.
    pub(crate) ca_needs: watch::Sender<BTreeSet<Name>>,
    /// The number of watches that have not completed their first list.
    unlisted: usize,
}

impl Cluster {
    /// Starts the watches as `tasks`, and returns the copy that they update.
    pub(crate) fn watch(
        client: &kube::Client,
        manifests: &Manifests,
        health: &SharedHealth,
        tasks: &mut JoinSet<()>,
    ) -> watch::Sender<Self> {
        let mut watches = Watches { client, health, tasks, cluster: watch::Sender::default() };
        watches.input::<GatewayClass>(|objects| &mut objects.classes, same_spec);
        watches.input::<Gateway>(|objects| &mut objects.gateways, same_spec);
        watches.input::<HttpRoute>(|objects| &mut objects.http_routes, same_spec);
        watches.input::<GrpcRoute>(|objects| &mut objects.grpc_routes, same_spec);
        watches.input::<ReferenceGrant>(|objects| &mut objects.grants, same_spec);
        watches.input::<BackendTlsPolicy>(|objects| &mut objects.policies, same_spec);
        watches.input::<Namespace>(
            |objects| &mut objects.namespaces,
            |old, new| old.metadata.labels == new.metadata.labels,
        );
        watches.input::<Service>(|objects| &mut objects.services, |old, new| old.spec == new.spec);
        watches.spawn(Source::all::<EndpointSlice>(), Self::update_slices);
        watches.ca_bundles();
        for part in Part::ALL {
            watches.spawn(manifests.source(part), move |cluster, event| {
                let store = Arc::make_mut(&mut cluster.generated).entry(part).or_default();
                update(store, event, |_, _| {});
            });
        }
        watches.cluster
    }

    /// Returns the collections that [`watch`](Self::watch) reads.
    pub(crate) fn sources(manifests: &Manifests) -> impl Iterator<Item = Source> {
        [
            Source::all::<GatewayClass>(),
            Source::all::<Gateway>(),
            Source::all::<HttpRoute>(),
            Source::all::<GrpcRoute>(),
            Source::all::<ReferenceGrant>(),
            Source::all::<BackendTlsPolicy>(),
            Source::all::<Namespace>(),
            Source::all::<Service>(),
            Source::all::<EndpointSlice>(),
        ]
        .into_iter()
        .chain(Part::ALL.map(|part| manifests.source(part)))
    }

    /// Returns whether every resource has been listed. Until then, an absent object may exist.
    pub(crate) fn is_complete(&self) -> bool {
        self.unlisted == 0
    }

    /// Returns the slices in a namespace.
    pub(crate) fn slices_in(&self, namespace: &str) -> impl Iterator<Item = &EndpointSlice> {
        self.slices
            .range(Name::new(namespace, "")..)
            .take_while(move |(name, _)| name.namespace == namespace)
            .map(|(_, slice)| &**slice)
    }

    /// Returns the slices of a Service.
    pub(crate) fn slices_of(&self, service: &Name) -> impl Iterator<Item = &EndpointSlice> {
        self.slices_in(&service.namespace)
            .filter(move |slice| service_of(slice).as_ref() == Some(service))
    }

    fn update_slices(&mut self, event: Event<EndpointSlice>) {
        let has_names = |slice: &EndpointSlice| slice.address_type == "FQDN";
        let mut affects_names = false;
        update(&mut self.slices, event, |old, new| {
            for slice in old.into_iter().chain(new) {
                self.changes.endpoints.extend(service_of(slice));
                affects_names |= has_names(slice);
            }
        });
        if affects_names {
            let slices = self.slices.values().filter(|slice| has_names(slice));
            let services: BTreeSet<_> = slices.filter_map(|slice| service_of(slice)).collect();
            self.changes.inputs |= services != self.objects.fqdn_services;
            Arc::make_mut(&mut self.objects).fqdn_services = services;
        }
    }
}

/// The changes that the proxies have not received yet.
#[derive(Default)]
pub(crate) struct Changes {
    /// Whether an input of the translation has changed.
    pub(crate) inputs: bool,
    /// The Services whose slices have changed.
    pub(crate) endpoints: BTreeSet<Name>,
}

/// Complete lists of objects, with a translation of exactly their specs.
#[derive(Clone)]
pub(crate) struct Snapshot {
    pub(crate) objects: Arc<Objects>,
    pub(crate) generated: Arc<Generated>,
    pub(crate) translation: Arc<Translation>,
}

impl PartialEq for Snapshot {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.objects, &other.objects)
            && Arc::ptr_eq(&self.generated, &other.generated)
            && Arc::ptr_eq(&self.translation, &other.translation)
    }
}

struct Watches<'a> {
    client: &'a kube::Client,
    health: &'a SharedHealth,
    tasks: &'a mut JoinSet<()>,
    cluster: watch::Sender<Cluster>,
}

impl Watches<'_> {
    /// Watches an input of the translation. `is_same` compares the fields that it depends on.
    fn input<K: Resource<DynamicType = ()> + DeserializeOwned + 'static>(
        &mut self,
        store: fn(&mut Objects) -> &mut Store<K>,
        is_same: fn(&K, &K) -> bool,
    ) {
        self.spawn(Source::all::<K>(), move |cluster, event| {
            update(store(Arc::make_mut(&mut cluster.objects)), event, |old, new| {
                cluster.changes.inputs |= !old.zip(new).is_some_and(|(old, new)| is_same(old, new));
            });
        });
    }

    fn ca_bundles(&mut self) {
        let needs = self.cluster.borrow().ca_needs.subscribe();
        let cluster = self.cluster.clone();
        let handle = move |bundles| {
            cluster.send_modify(|cluster| {
                Arc::make_mut(&mut cluster.objects).ca_bundles = bundles;
                cluster.changes.inputs = true;
            });
        };
        let health = Rc::clone(self.health);
        self.tasks.spawn_local(ca_bundles::follow(self.client.clone(), health, needs, handle));
    }

    fn spawn<K: DeserializeOwned + 'static>(
        &mut self,
        source: Source,
        apply: impl Fn(&mut Cluster, Event<K>) + 'static,
    ) {
        self.cluster.send_modify(|cluster| cluster.unlisted += 1);
        let cluster = self.cluster.clone();
        let mut is_first = true;
        let handle = move |event: Event<K>| {
            cluster.send_modify(|cluster| {
                apply(cluster, event);
                cluster.unlisted -= usize::from(std::mem::take(&mut is_first));
            });
        };
        self.tasks.spawn_local(source.follow(self.client.clone(), Rc::clone(self.health), handle));
    }
}

/// Applies an event, and calls `changed` with the old and new version of each affected object.
fn update<K>(
    store: &mut Store<K>,
    event: Event<K>,
    mut changed: impl FnMut(Option<&K>, Option<&K>),
) {
    match event {
        Event::Changed(name, new) => {
            let old = match &new {
                Some(new) => store.insert(name, Arc::clone(new)),
                None => store.remove(&name),
            };
            changed(old.as_deref(), new.as_deref());
        }
        Event::Listed(objects) => {
            let mut previous = std::mem::replace(store, objects);
            for (name, new) in store.iter() {
                changed(previous.remove(name).as_deref(), Some(&**new));
            }
            for old in previous.values() {
                changed(Some(&**old), None);
            }
        }
    }
}

/// Compares the specs too, because a restore of etcd can repeat a generation.
fn same_spec<S: PartialEq>(old: &Object<S>, new: &Object<S>) -> bool {
    old.metadata.uid == new.metadata.uid
        && old.metadata.generation == new.metadata.generation
        && old.spec == new.spec
        && old.error == new.error
}

fn service_of(slice: &EndpointSlice) -> Option<Name> {
    let service = slice.metadata.labels.as_ref()?.get("kubernetes.io/service-name")?;
    Some(Name::new(slice.metadata.namespace.as_ref()?, service))
}
