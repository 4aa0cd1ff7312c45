//! Resolves the backends of routes. This is the only place that chooses between TLS and plain text.

use super::condition::Problem;
use super::keys::{Keys, hash};
use super::policies::{BackendTls, Policies};
use super::trust::Trust;
use super::{Backend, Kind, Objects};
use crate::api::Name;

/// Estimates of the proxy's memory for an upstream with TLS, and of the system's roots in PEM.
const UPSTREAM_BYTES: usize = 4096;
const SYSTEM_ROOTS_BYTES: usize = 256 * 1024;

/// A backend, and the protocol in which the proxy speaks to it.
#[derive(Clone)]
pub(super) struct Upstream<'a> {
    pub(super) backend: Backend,
    scheme: &'static str,
    tls: Option<BackendTls<'a>>,
}

impl<'a> Upstream<'a> {
    /// Resolves a port of a Service that a route of `kind` is permitted to use.
    pub(super) fn new(
        name: &Name,
        number: u16,
        kind: Kind,
        objects: &Objects,
        policies: &'a Policies<'a>,
    ) -> Result<Self, Problem> {
        let problem = |reason, what: &str| Problem::new(reason, format!("Service {name} {what}"));
        let service = objects.services.get(name).and_then(|service| service.spec.as_ref());
        let service = service.ok_or_else(|| problem("BackendNotFound", "does not exist"))?;
        // It could name any host that the proxy can reach, without a ReferenceGrant.
        if service.type_.as_deref() == Some("ExternalName") {
            return Err(problem("InvalidKind", "is an ExternalName, which is not supported"));
        }
        let port = service.ports.iter().flatten().find(|port| {
            port.port == i32::from(number) && port.protocol.as_deref().is_none_or(|it| it == "TCP")
        });
        let port =
            port.ok_or_else(|| problem("BackendNotFound", &format!("has no TCP port {number}")))?;
        let port_name = port.name.clone().unwrap_or_default();
        let backend = Backend { service: name.clone(), port: number, port_name };
        let tls = policies.tls(&backend)?;

        let protocol = port.app_protocol.as_deref().unwrap_or("http").to_ascii_lowercase();
        let unsupported = |why: &str| {
            let what = format!("has the appProtocol {protocol:?}, which {why}");
            problem("UnsupportedProtocol", &what)
        };
        let protocol = protocol.strip_prefix("kubernetes.io/").unwrap_or(&protocol);
        let (plain, encrypted) = match (protocol, kind) {
            ("https" | "tls" | "wss", _) if tls.is_none() => {
                return Err(unsupported("requires a BackendTLSPolicy"));
            }
            ("h2c" | "http2" | "grpc", _)
            | ("http" | "https" | "tcp" | "tls" | "grpc-web", Kind::GrpcRoute) => {
                ("h2c", "https+http2")
            }
            ("http" | "https" | "tcp" | "tls" | "grpc-web", _) => ("http", "https"),
            ("ws" | "wss", Kind::HttpRoute) => ("http", "https+http1"),
            _ => return Err(unsupported("is not supported")),
        };
        Ok(Self { backend, scheme: if tls.is_some() { encrypted } else { plain }, tls })
    }

    /// Returns the `to` of a route: a URL, or with TLS the name of the [table](Self::table).
    pub(super) fn destination(&self) -> String {
        if self.tls.is_none() {
            return self.url();
        }
        let Name { namespace, name } = &self.backend.service;
        format!("{namespace:.15}_{name:.15}_{}", hash(&self.url()))
    }

    /// Returns the `[[upstream]]` table of a backend with TLS, without a client certificate.
    pub(super) fn table(&self) -> Option<String> {
        let tls = self.tls?;
        let mut keys = Keys::default();
        keys.string("name", &self.destination());
        keys.list("servers", &[self.url()]);
        Some(["[[upstream]]\n", keys.as_str(), tls.keys.as_str()].concat())
    }

    pub(super) fn trust(&self) -> Option<&'a Trust<'a>> {
        self.tls?.trust
    }

    /// Returns the names and sizes of the table and its CA file, which several routes may share.
    pub(super) fn sizes(&self) -> impl Iterator<Item = (String, usize)> {
        // Each upstream has its own index of the roots.
        let index = self.trust().map_or(SYSTEM_ROOTS_BYTES, Trust::size) / 8;
        let table = self.tls.map(|_| (self.destination(), UPSTREAM_BYTES + index));
        table.into_iter().chain(self.trust().map(|trust| (trust.file_name(), trust.size())))
    }

    fn url(&self) -> String {
        format!("{}://{}", self.scheme, self.backend.host())
    }
}
