//! Checks Gateways and their listeners.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube::core::{Selector, SelectorExt};

use super::certificate::{Certificate, Resolver};
use super::condition::Problem;
use super::filters::Scheme;
use super::host::Host;
use super::trust::Trust;
use super::{CertificateStates, Kind, Objects};
use crate::api::{GROUP, Gateway, GatewayClass, Listener, Name, Reference, RouteNamespaces};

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
    /// The addresses that it requests.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) client_certificate: Certificate<'a>,
}

impl<'a> CheckedGateway<'a> {
    /// Checks the Gateways of a controller, except for the unreadable ones.
    pub(super) fn all(
        objects: &'a Objects,
        controller_name: &str,
        states: &'a CertificateStates,
    ) -> BTreeMap<&'a Name, Self> {
        let gateways = objects.gateways.iter().filter_map(|(name, source)| {
            let class = Name::new("", source.spec.gateway_class_name.as_str());
            let class = objects.classes.get(&class)?;
            let is_ours = class.spec.controller_name == controller_name;
            let resolver = Resolver { gateway: name, objects, states };
            (is_ours && source.error.is_none() && class.error.is_none())
                .then(|| (name, Self::new(source, class, &resolver)))
        });
        gateways.collect()
    }

    fn new(source: &'a Gateway, class: &GatewayClass, resolver: &Resolver<'a>) -> Self {
        let addresses = addresses(source);
        let problem = class_problem(class).or_else(|| gateway_problem(source));
        let problem = problem.or_else(|| addresses.clone().err());
        let listeners = source.spec.listeners.iter();
        let mut listeners: Vec<_> =
            listeners.map(|listener| CheckedListener::new(listener, source, resolver)).collect();
        if problem.is_some() {
            for listener in listeners.iter_mut().filter(|listener| listener.accepted.is_ok()) {
                listener.accepted = Err(Problem::unsupported("the Gateway is not accepted"));
            }
        }
        let reference = source.spec.tls.backend.client_certificate_ref.as_ref();
        Self {
            name: resolver.gateway,
            source,
            problem,
            listeners,
            addresses: addresses.unwrap_or_default(),
            client_certificate: reference.map(|it| resolver.client(it)).unwrap_or_default(),
        }
    }
}

pub(super) struct CheckedListener<'a> {
    pub(super) source: &'a Listener,
    /// `None` if the protocol is not supported.
    pub(super) scheme: Option<Scheme>,
    /// `None` if the name is invalid.
    pub(super) host: Option<Host<'a>>,
    /// Whether the listener opens its port. See [`rejected`](Self::rejected) for its status.
    pub(super) accepted: Result<(), Problem>,
    pub(super) conflict: Option<Problem>,
    /// The kinds of routes that may attach.
    pub(super) kinds: Vec<Kind>,
    pub(super) has_unknown_kind: bool,
    namespaces: Namespaces,
    pub(super) certificate: Certificate<'a>,
    /// Present if clients need a certificate.
    pub(super) client_cas: Option<Trust<'a>>,
}

impl<'a> CheckedListener<'a> {
    fn new(source: &'a Listener, gateway: &Gateway, resolver: &Resolver<'a>) -> Self {
        let scheme = scheme(source);
        let host = source.hostname.as_deref().map_or(Ok(Host::ANY), Host::parse);
        let conflict = conflict(source, &gateway.spec.listeners);
        let namespaces = Namespaces::new(&source.allowed_routes.namespaces);
        let (certificate, client_cas) = match scheme {
            Ok(Scheme::Https) => {
                (resolver.listener(source), client_cas(source.port, gateway, resolver))
            }
            _ => (Ok(Certificate::default()), Ok(None)),
        };
        let is_taken = matches!(source.port, 0 | ADMIN_PORT);
        let port = is_taken.then(|| Problem::new("PortUnavailable", "the port is reserved"));
        let problem = (scheme.as_ref().err())
            .or(port.as_ref())
            .or(conflict.as_ref())
            .or(host.as_ref().err())
            .or(namespaces.as_ref().err())
            .or(client_cas.as_ref().err())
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
            certificate: certificate.unwrap_or_default(),
            client_cas: client_cas.unwrap_or_default(),
        }
    }

    /// Returns the reason why the listener's status is not `Accepted`. Without a usable client CA,
    /// it still keeps its port, its names and its certificate. With invalid TLS options, it
    /// keeps serving its last valid certificate.
    pub(super) fn rejected(&self) -> Option<Problem> {
        self.disabled().or_else(|| self.certificate.rejected.clone())
    }

    /// Returns the reason why the listener serves no routes, even if it has a certificate.
    pub(super) fn disabled(&self) -> Option<Problem> {
        self.accepted.clone().err().or_else(|| self.client_cas.as_ref()?.problem())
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
    let message = "spec.infrastructure.parametersRef is not supported";
    gateway.spec.infrastructure.parameters_ref.map(|_| Problem::new("InvalidParameters", message))
}

fn addresses(gateway: &Gateway) -> Result<Vec<IpAddr>, Problem> {
    let unsupported = || Problem::new("UnsupportedAddress", "only IP addresses can be requested");
    let all = gateway.spec.addresses.iter();
    if all.clone().any(|address| address.r#type.as_deref().is_some_and(|it| it != "IPAddress")) {
        return Err(unsupported());
    }
    // Without a value, the load balancer chooses.
    let values = all.map(|address| &address.value).filter(|value| !value.is_empty());
    values.map(|value| value.parse().map_err(|_| unsupported())).collect()
}

fn client_cas<'a>(
    port: u16,
    gateway: &Gateway,
    resolver: &Resolver<'a>,
) -> Result<Option<Trust<'a>>, Problem> {
    let frontend = &gateway.spec.tls.frontend;
    let per_port = frontend.per_port.iter().find(|it| it.port == port);
    let Some(validation) = &per_port.map_or(&frontend.default, |it| &it.tls).validation else {
        return Ok(None);
    };
    if validation.mode.as_deref().is_some_and(|mode| mode != "AllowValidOnly") {
        return Err(Problem::unsupported("the mode of client validation must be AllowValidOnly"));
    }
    let references = &validation.ca_certificate_refs;
    Ok(Some(Trust::new(references, Kind::Gateway, &resolver.gateway.namespace, resolver.objects)))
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
