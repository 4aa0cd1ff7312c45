//! Checks Gateways and their listeners.

use std::collections::BTreeMap;

use kube::core::{Selector, SelectorExt};

use super::condition::Problem;
use super::filters::Scheme;
use super::host::Host;
use super::{CertificateNeed, CertificateState, Issuer, Kind, Objects};
use crate::api::{GROUP, Gateway, GatewayClass, Listener, Name, Reference, RouteNamespaces};

/// The TLS option that selects a certificate whose key is generated in the engines.
const CERTIFICATE_OPTION: &str = "hsm-proxy.example/certificate";

/// The port of the proxies' `admin-listen` in the chart.
const ADMIN_PORT: u16 = 9443;

const ROUTE_KINDS: [Kind; 2] = [Kind::HttpRoute, Kind::GrpcRoute];

/// A Gateway of this controller.
pub(super) struct CheckedGateway<'a> {
    pub(super) name: &'a Name,
    pub(super) source: &'a Gateway,
    /// A problem outside of the listeners, none of which is then accepted.
    pub(super) problem: Option<Problem>,
    pub(super) listeners: Vec<CheckedListener<'a>>,
}

impl<'a> CheckedGateway<'a> {
    pub(super) fn all(objects: &'a Objects, controller_name: &str) -> BTreeMap<&'a Name, Self> {
        let gateways = objects.gateways.iter().filter_map(|(name, source)| {
            let class = Name::new("", source.spec.gateway_class_name.as_str());
            let class = objects.classes.get(&class)?;
            let is_ours = class.spec.controller_name == controller_name;
            is_ours.then(|| (name, Self::new(name, source, class, objects)))
        });
        gateways.collect()
    }

    fn new(name: &'a Name, source: &'a Gateway, class: &GatewayClass, objects: &Objects) -> Self {
        let problem = class_problem(class).or_else(|| gateway_problem(source));
        let listeners = source.spec.listeners.iter();
        let mut listeners: Vec<_> = listeners
            .map(|listener| CheckedListener::new(listener, name, source, objects))
            .collect();
        if problem.is_some() {
            for listener in listeners.iter_mut().filter(|listener| listener.accepted.is_ok()) {
                listener.accepted = Err(Problem::unsupported("the Gateway is not accepted"));
            }
        }
        Self { name, source, problem, listeners }
    }
}

pub(super) struct CheckedListener<'a> {
    pub(super) source: &'a Listener,
    /// `None` if the protocol is not supported.
    pub(super) scheme: Option<Scheme>,
    /// `None` if the name is invalid.
    pub(super) host: Option<Host<'a>>,
    pub(super) accepted: Result<(), Problem>,
    pub(super) conflict: Option<Problem>,
    /// The kinds of routes that may attach.
    pub(super) kinds: Vec<Kind>,
    pub(super) has_unknown_kind: bool,
    namespaces: Namespaces,
    pub(super) certificate: Certificate,
}

impl<'a> CheckedListener<'a> {
    fn new(source: &'a Listener, name: &Name, gateway: &Gateway, objects: &Objects) -> Self {
        let scheme = scheme(source);
        let host = source.hostname.as_deref().map_or(Ok(Host::ANY), Host::parse);
        let conflict = conflict(source, &gateway.spec.listeners);
        let namespaces = Namespaces::new(&source.allowed_routes.namespaces);
        let certificate = match scheme {
            Ok(Scheme::Https) => Certificate::new(source, name, gateway, objects),
            _ => Ok(Certificate::None),
        };
        let is_taken = matches!(source.port, 0 | ADMIN_PORT);
        let port = is_taken.then(|| Problem::new("PortUnavailable", "the port is reserved"));
        let problem = (scheme.as_ref().err())
            .or(port.as_ref())
            .or(conflict.as_ref())
            .or(host.as_ref().err())
            .or(namespaces.as_ref().err())
            .or(certificate.as_ref().err());
        let accepted = problem.cloned().map_or(Ok(()), Err);

        let allowed = &source.allowed_routes.kinds;
        let mut kinds = if scheme.is_ok() { ROUTE_KINDS.to_vec() } else { Vec::new() };
        kinds.retain(|&kind| allowed.is_empty() || allowed.iter().any(|it| is_kind(it, kind)));
        Self {
            source,
            scheme: scheme.ok(),
            host: host.ok(),
            accepted,
            conflict,
            has_unknown_kind: allowed.iter().any(|it| !kinds.iter().any(|&kind| is_kind(it, kind))),
            kinds,
            namespaces: namespaces.unwrap_or(Namespaces::None),
            certificate: certificate.unwrap_or(Certificate::None),
        }
    }

    /// Whether routes of this kind and namespace may attach.
    pub(super) fn allows(
        &self,
        kind: Kind,
        namespace: &str,
        gateway: &Name,
        objects: &Objects,
    ) -> bool {
        self.kinds.contains(&kind)
            && match &self.namespaces {
                Namespaces::None => false,
                Namespaces::Same => namespace == gateway.namespace,
                Namespaces::All => true,
                Namespaces::Selected(selector) => {
                    objects.namespaces.get(&Name::new("", namespace)).is_some_and(|namespace| {
                        let labels = namespace.metadata.labels.as_ref();
                        selector.matches(labels.unwrap_or(&BTreeMap::new()))
                    })
                }
            }
    }
}

/// The source of a listener's certificate.
pub(super) enum Certificate {
    /// The listener has no TLS, or is not accepted.
    None,
    /// The sites that are stored in the cluster.
    Cluster,
    Needed(CertificateNeed),
    Unresolved(Problem),
}

impl Certificate {
    fn new(
        listener: &Listener,
        name: &Name,
        gateway: &Gateway,
        objects: &Objects,
    ) -> Result<Self, Problem> {
        let tls = &listener.tls;
        let frontend = &gateway.spec.tls.frontend;
        let per_port = frontend.per_port.iter().find(|it| it.port == listener.port);
        if per_port.map_or(&frontend.default, |it| &it.tls).validation.is_some() {
            return Err(Problem::unsupported("client certificate validation is not supported"));
        }
        if tls.mode.as_deref().is_some_and(|mode| mode != "Terminate") {
            return Err(Problem::unsupported("tls.mode must be Terminate"));
        }
        if let Some(key) = tls.options.keys().find(|key| *key != CERTIFICATE_OPTION) {
            let message = format!("the only TLS option is {CERTIFICATE_OPTION}, not {key:?}");
            return Err(Problem::unsupported(message));
        }
        match (tls.options.get(CERTIFICATE_OPTION), &tls.certificate_refs[..]) {
            (Some(option), []) => Self::from_option(option, listener, name),
            (None, [reference]) => Ok(Self::from_reference(reference, name, objects)),
            _ => Err(Problem::unsupported(format!(
                "set either the TLS option {CERTIFICATE_OPTION} or one entry of certificateRefs"
            ))),
        }
    }

    fn from_option(option: &str, listener: &Listener, gateway: &Name) -> Result<Self, Problem> {
        let host = listener.hostname.clone().ok_or_else(|| {
            Problem::unsupported("the listener needs a hostname to request a certificate for")
        });
        let issuer = match option.split_once('/') {
            None if option == "cluster" => return Ok(Self::Cluster),
            None if option == "acme" => {
                let namespace = gateway.namespace.clone();
                return Ok(Self::Needed(CertificateNeed::Acme { namespace, host: host? }));
            }
            Some((kind @ ("Issuer" | "ClusterIssuer"), name)) => Some((kind, name)),
            _ => None,
        };
        let is_name = |name: &str| {
            (1..=253).contains(&name.len())
                && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
        };
        let Some((kind, name)) = issuer.filter(|(_, name)| is_name(name)) else {
            return Err(Problem::unsupported(format!(
                "{CERTIFICATE_OPTION} must be acme, cluster, Issuer/NAME or ClusterIssuer/NAME"
            )));
        };
        let gateway = gateway.clone();
        let group = "cert-manager.io".to_owned();
        let issuer =
            Issuer { group, kind: kind.into(), name: name.into(), key: None, duration: None };
        Ok(Self::Needed(CertificateNeed::Issuer { gateway, hosts: vec![host?], issuer }))
    }

    fn from_reference(reference: &Reference, gateway: &Name, objects: &Objects) -> Self {
        let Some(secret) = reference.in_core_group("Secret", &gateway.namespace) else {
            let message = "certificateRefs must refer to a Secret";
            return Self::Unresolved(Problem::new("InvalidCertificateRef", message));
        };
        if !objects.permits(Kind::Gateway, &gateway.namespace, "Secret", &secret) {
            let message = format!("no ReferenceGrant permits the use of the Secret {secret}");
            return Self::Unresolved(Problem::new("RefNotPermitted", message));
        }
        Self::Needed(CertificateNeed::Secret(secret))
    }

    /// Returns the progress of a certificate that the controller obtains, once there is any.
    pub(super) fn state<'s>(
        &self,
        states: &'s BTreeMap<CertificateNeed, CertificateState>,
    ) -> Option<&'s CertificateState> {
        match self {
            Self::Needed(need) => states.get(need),
            Self::None | Self::Cluster | Self::Unresolved(_) => None,
        }
    }
}

/// The namespaces whose routes may attach to a listener.
enum Namespaces {
    None,
    Same,
    All,
    Selected(Selector),
}

impl Namespaces {
    fn new(source: &RouteNamespaces) -> Result<Self, Problem> {
        match (source.from.as_deref().unwrap_or("Same"), &source.selector) {
            ("Same", _) => Ok(Self::Same),
            ("All", _) => Ok(Self::All),
            ("Selector", Some(selector)) => {
                Selector::try_from(selector.clone()).map(Self::Selected).map_err(|error| {
                    Problem::unsupported(format!("the namespace selector is invalid: {}", error.0))
                })
            }
            _ => Err(Problem::unsupported(
                "allowedRoutes.namespaces.from must be Same, All, or Selector with a selector",
            )),
        }
    }
}

pub(super) fn class_problem(class: &GatewayClass) -> Option<Problem> {
    let message = "the parametersRef of a GatewayClass is not supported; set the chart's values";
    class.spec.parameters_ref.map(|_| Problem::new("InvalidParameters", message))
}

fn gateway_problem(gateway: &Gateway) -> Option<Problem> {
    let (reason, field) = if gateway.spec.infrastructure.parameters_ref.is_some() {
        ("InvalidParameters", "infrastructure.parametersRef")
    } else if !gateway.spec.addresses.is_empty() {
        ("UnsupportedAddress", "addresses")
    } else if gateway.spec.tls.backend.client_certificate_ref.is_some() {
        ("Invalid", "tls.backend")
    } else {
        return None;
    };
    Some(Problem::new(reason, format!("spec.{field} is not supported")))
}

fn scheme(listener: &Listener) -> Result<Scheme, Problem> {
    match listener.protocol.as_str() {
        "HTTP" => Ok(Scheme::Http),
        "HTTPS" => Ok(Scheme::Https),
        _ => Err(Problem::new("UnsupportedProtocol", "the protocol must be HTTP or HTTPS")),
    }
}

/// Finds another listener that conflicts with this one. Neither is accepted.
fn conflict(listener: &Listener, all: &[Listener]) -> Option<Problem> {
    let mut others = all.iter().filter(|other| {
        other.port == listener.port && !std::ptr::eq(*other, listener) && scheme(other).is_ok()
    });
    scheme(listener).ok()?;
    others.find_map(|other| {
        let (reason, what) = if other.protocol != listener.protocol {
            ("ProtocolConflict", "with another protocol")
        } else if other.hostname == listener.hostname {
            ("HostnameConflict", "and hostname")
        } else {
            return None;
        };
        Some(Problem::new(reason, format!("the listener {} has this port {what}", other.name)))
    })
}

fn is_kind(reference: &Reference, kind: Kind) -> bool {
    reference.group.as_deref().is_none_or(|group| group == GROUP)
        && reference.kind.as_deref() == Some(kind.name())
}
