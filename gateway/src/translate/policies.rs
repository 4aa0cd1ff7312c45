//! Checks BackendTLSPolicies, and finds the one that applies to a backend.

use std::collections::{BTreeMap, BTreeSet};

use super::condition::Problem;
use super::host::Host;
use super::keys::Keys;
use super::matches::unknown_type;
use super::trust::Trust;
use super::validation::Cache;
use super::{Backend, Kind, Objects};
use crate::api::{BackendTlsPolicy, Name, Reference, SubjectAltName};

/// The most ConfigMaps that the controller polls for the policies of one namespace.
const MAX_NAMESPACE_BUNDLES: usize = 64;

const NEAR_MISS: &str = "write its target with group \"\" and kind Service";

/// All policies. An invalid one keeps its targets, which then get no requests.
pub(super) struct Policies<'a> {
    /// Oldest first.
    all: Vec<Policy<'a>>,
    /// The targets in each Service, oldest first.
    targets: BTreeMap<Name, Vec<Target<'a>>>,
    /// By namespace, the index of a policy whose targets are unknown. It covers all Services.
    unreadable: BTreeMap<&'a str, usize>,
}

struct Target<'a> {
    policy: usize,
    /// The name of a port, or `None` for all.
    section: Option<&'a str>,
    exists: bool,
    /// Whether the group or the kind is misspelled. The Service then needs another policy.
    is_near_miss: bool,
}

impl Target<'_> {
    fn names(&self, section: Option<&str>) -> bool {
        !self.is_near_miss && self.section == section
    }
}

impl<'a> Policies<'a> {
    pub(super) fn new(objects: &'a Objects) -> Self {
        let mut sources: Vec<_> = objects.policies.iter().collect();
        sources.sort_by_key(|&(name, source)| (&source.metadata.creation_timestamp, name));
        let mut policies =
            Self { all: Vec::new(), targets: BTreeMap::new(), unreadable: BTreeMap::new() };
        let mut bundles = BTreeMap::<&str, BTreeSet<Name>>::new();
        for (name, source) in sources {
            let bundles = bundles.entry(&name.namespace).or_default();
            policies.add(Policy::new(name, source, objects, bundles), objects);
        }
        policies
    }

    /// Invalidates the policies whose names the proxy would refuse.
    pub(super) fn checked(mut self, cache: &mut Cache) -> Self {
        for policy in &mut self.all {
            let Ok(keys) = &policy.keys else { continue };
            let table = "[[upstream]]\nname = \"a\"\nservers = [\"https://a\"]\n";
            if let Err(problem) = cache.check(&[table, keys.as_str()].concat()) {
                policy.keys = Err(invalid(problem.message));
            }
        }
        self
    }

    /// Returns the ConfigMaps that the policies refer to.
    pub(super) fn needs(&self) -> impl Iterator<Item = &Name> {
        self.all.iter().flat_map(|policy| &policy.trust).flat_map(|trust| &trust.needs)
    }

    /// Returns the policies that target a Service, whether or not they apply.
    pub(super) fn of_service(&self, service: &Name) -> impl Iterator<Item = &Policy<'a>> {
        let indexes = self.targets.get(service).into_iter().flatten().map(|it| it.policy);
        let unreadable = self.unreadable.get(service.namespace.as_str()).copied();
        indexes.chain(unreadable).map(|index| &self.all[index])
    }

    /// Returns the TLS settings of a backend, or `None` if it may be sent plain text.
    pub(super) fn tls(&'a self, backend: &Backend) -> Result<Option<BackendTls<'a>>, Problem> {
        let Backend { service, port_name, .. } = backend;
        let unmet = |index: usize, cause: &str| {
            let policy = self.all[index].name;
            let message = format!("BackendTLSPolicy {policy} of Service {service}: {cause}");
            Problem::new("UnsupportedProtocol", message)
        };
        let targets = self.targets.get(service).map(Vec::as_slice).unwrap_or_default();
        let find = |section: Option<&str>| {
            targets.iter().find(|target| target.names(section)).map(|target| target.policy)
        };
        let unreadable = self.unreadable.get(service.namespace.as_str()).copied();
        let Some(index) = unreadable.or_else(|| find(Some(port_name))).or_else(|| find(None))
        else {
            // A misspelled or renamed port must not turn TLS off.
            return match targets.iter().find(|target| !target.exists || target.is_near_miss) {
                Some(target) if target.is_near_miss => Err(unmet(target.policy, NEAR_MISS)),
                Some(target) => Err(unmet(target.policy, "no port has its sectionName")),
                None => Ok(None),
            };
        };
        let policy = &self.all[index];
        let keys = policy.keys.as_ref().map_err(|problem| unmet(index, &problem.message))?;
        Ok(Some(BackendTls { keys, trust: policy.trust.as_ref() }))
    }

    fn add(&mut self, mut policy: Policy<'a>, objects: &Objects) {
        let Policy { name, source, .. } = policy;
        let index = self.all.len();
        if source.error.is_some() && source.spec.target_refs.is_empty() {
            self.unreadable.entry(&name.namespace).or_insert(index);
        }
        for reference in &source.spec.target_refs {
            let Reference { group, kind, namespace, name: service, .. } = &reference.target;
            let group = group.as_deref().unwrap_or_default();
            let kind = kind.as_deref().unwrap_or("Service");
            if !may_mean_service(group, kind)
                || namespace.as_ref().is_some_and(|it| *it != name.namespace)
            {
                continue;
            }
            let is_near_miss = !matches!((group, kind), ("" | "core", "Service"));
            let service = Name::new(&name.namespace, service.as_deref().unwrap_or_default());
            let section = reference.section_name.as_deref().filter(|it| !it.is_empty());
            let spec = objects.services.get(&service).and_then(|it| it.spec.as_ref());
            let mut ports = spec.into_iter().flat_map(|spec| &spec.ports).flatten();
            let exists = ports.any(|port| section.is_none() || port.name.as_deref() == section);
            let targets = self.targets.entry(service.clone()).or_default();
            let first = targets.iter().find(|target| target.names(section));
            if is_near_miss {
                policy.unattached.get_or_insert(invalid(NEAR_MISS));
            } else if let Some(older) = first.and_then(|target| self.all.get(target.policy)) {
                let message = format!("the older policy {} applies to {service}", older.name);
                policy.unattached.get_or_insert(Problem::new("Conflicted", message));
            } else if !exists {
                let message = format!("Service {service} or its port does not exist");
                policy.unattached.get_or_insert(Problem::new("TargetNotFound", message));
            }
            targets.push(Target { policy: index, section, exists, is_near_miss });
        }
        self.all.push(policy);
    }
}

/// The settings of a valid policy.
#[derive(Clone, Copy)]
pub(super) struct BackendTls<'a> {
    /// For an `[[upstream]]` table.
    pub(super) keys: &'a Keys,
    /// `None` for the system's roots.
    pub(super) trust: Option<&'a Trust<'a>>,
}

pub(super) struct Policy<'a> {
    pub(super) name: &'a Name,
    pub(super) source: &'a BackendTlsPolicy,
    keys: Result<Keys, Problem>,
    trust: Option<Trust<'a>>,
    /// The first target to which it does not apply.
    unattached: Option<Problem>,
}

impl<'a> Policy<'a> {
    /// `bundles` has the ConfigMaps of the namespace's older policies, and gains those of this one.
    fn new(
        name: &'a Name,
        source: &'a BackendTlsPolicy,
        objects: &'a Objects,
        bundles: &mut BTreeSet<Name>,
    ) -> Self {
        let references = &source.spec.validation.ca_certificate_refs;
        let trust = Trust::new(references, Kind::BackendTlsPolicy, &name.namespace, objects);
        let added = trust.needs.iter().filter(|need| !bundles.contains(need)).count();
        if bundles.len() + added > MAX_NAMESPACE_BUNDLES {
            let keys = Err(invalid(format!(
                "the namespace's policies refer to more than {MAX_NAMESPACE_BUNDLES} ConfigMaps"
            )));
            return Self { name, source, keys, trust: None, unattached: None };
        }
        bundles.extend(trust.needs.iter().cloned());
        let trust = (!references.is_empty()).then_some(trust);
        Self { name, source, keys: keys(source, trust.as_ref()), trust, unattached: None }
    }

    pub(super) fn rejected(&self) -> Option<&Problem> {
        self.unattached.as_ref().or(self.keys.as_ref().err())
    }

    pub(super) fn unresolved(&self) -> Option<&Problem> {
        self.trust.as_ref()?.unresolved.as_ref()
    }
}

/// Whether a target can't be another vendor's kind. The group of a custom resource has a dot, and
/// Kubernetes has no other Service in its own groups.
fn may_mean_service(group: &str, kind: &str) -> bool {
    let domain = format!(".{group}").to_ascii_lowercase();
    let is_reserved = domain.ends_with(".k8s.io") || domain.ends_with(".kubernetes.io");
    let is_service = ["service", "services", "svc"].contains(&&*kind.to_ascii_lowercase());
    !group.contains('.') || (is_reserved && is_service)
}

fn keys(source: &BackendTlsPolicy, trust: Option<&Trust<'_>>) -> Result<Keys, Problem> {
    if let Some(error) = &source.error {
        return Err(invalid(error));
    }
    if let Some(option) = source.spec.options.keys().next() {
        return Err(invalid(format!("the option {option:?} is not supported")));
    }
    let validation = &source.spec.validation;
    let mut keys = Keys::default();
    match (trust, validation.well_known_ca_certificates.as_str()) {
        (None, "System") => {}
        (Some(trust), "") => match trust.problem() {
            Some(problem) => return Err(problem),
            None => keys.string("tls-ca", &trust.file_name()),
        },
        _ => {
            return Err(invalid("set either caCertificateRefs or wellKnownCACertificates: System"));
        }
    }
    let hostname = Host::precise(&validation.hostname).map_err(|it| invalid(it.message))?;
    keys.string("tls-name", hostname);
    let names: Result<Vec<_>, _> = validation.subject_alt_names.iter().map(alt_name).collect();
    keys.list("tls-verify-names", &names.map_err(|problem| invalid(problem.message))?);
    Ok(keys)
}

fn alt_name(name: &SubjectAltName) -> Result<String, Problem> {
    match name.r#type.as_str() {
        "Hostname" => Host::parse(&name.hostname).map(|_| name.hostname.clone()),
        "URI" if name.uri.contains("://") => Ok(name.uri.clone()),
        "URI" => Err(invalid(format!("{:?} is not an absolute URI", name.uri))),
        other => Err(unknown_type(other)),
    }
}

fn invalid(message: impl Into<String>) -> Problem {
    Problem::new("Invalid", message)
}
