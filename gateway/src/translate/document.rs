//! Writes the configuration of a Gateway's proxies.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::GatewayConfig;
use super::attachment::{Attachment, address};
use super::filters::Scheme;
use super::host::Host;
use super::keys::{Keys, hash};
use super::listeners::{CheckedGateway, CheckedListener};
use super::upstreams::Upstream;

/// Writes one site for each listener, with its routes in the order of their precedence.
pub(super) fn write(gateway: &CheckedGateway<'_>, attachments: &[Attachment<'_>]) -> GatewayConfig {
    let sites: Vec<_> = (gateway.listeners.iter().enumerate())
        .filter(|(_, listener)| listener.conflict.is_none())
        .filter_map(|(index, listener)| Some((index, listener, listener.scheme?, listener.host?)))
        .collect();
    let ports = |wanted: Scheme| -> BTreeSet<u16> {
        let sites =
            sites.iter().filter(|(_, it, scheme, _)| *scheme == wanted && it.accepted.is_ok());
        sites.map(|(_, listener, ..)| listener.source.port).collect()
    };
    let tls_ports = ports(Scheme::Https);
    let mut plain_ports = ports(Scheme::Http);
    let infrastructure = &gateway.source.spec.infrastructure;
    let mut config = GatewayConfig {
        text: format!(
            "[proxy]\nlisten = {:?}\nplain-listen = {:?}\n",
            addresses(&tls_ports),
            addresses(&plain_ports)
        ),
        ports: &tls_ports | &plain_ports,
        address: gateway.addresses.first().copied(),
        labels: infrastructure.labels.clone(),
        annotations: infrastructure.annotations.clone(),
        ..GatewayConfig::default()
    };

    let mut upstreams = BTreeMap::<&String, &Upstream<'_>>::new();
    for (index, listener, scheme, host) in sites {
        let port = listener.source.port;
        if !config.ports.contains(&port) {
            continue;
        }
        if host == Host::ANY {
            plain_ports.remove(&port);
        }
        let tls = (scheme == Scheme::Https).then(|| tls_keys(listener, &mut config.files));
        write_site(host, port, tls.as_ref(), &mut config.text);
        if listener.disabled().is_some() || (tls.is_some() && !listener.certificate.exists()) {
            // A site without routes keeps its names from the routes of a wildcard listener.
            continue;
        }

        let mut tables = Vec::new();
        for Attachment { route, listeners, .. } in attachments {
            if let Some(placement) = listeners.get(&index) {
                tables.extend(route.tables.iter().map(|table| (table, &placement.keys)));
                upstreams.extend(&route.upstreams);
            }
        }
        // The sort is stable, so ties go to the oldest route and its first rule, and the backends
        // of a match stay together.
        tables.sort_by_key(|(table, _)| Reverse(table.precedence));
        for (table, site) in tables {
            table.write(site, scheme, port, &mut config.text);
        }
    }
    // Without these sites, unknown hosts would get 421 instead of 404.
    for port in plain_ports {
        write_site(Host::ANY, port, None, &mut config.text);
    }
    let mut client = Keys::default();
    // With an empty file, the upstreams fail. They keep working while a first one is being issued.
    let invalid = gateway.client_certificate.unresolved.as_ref().map(|_| "");
    if let Some(chain) = gateway.client_certificate.chain.or(invalid) {
        client.string("client-cert", &add_file(chain, &mut config.files));
    }
    for upstream in upstreams.into_values() {
        config.backends.insert(upstream.backend.clone());
        if let Some(table) = upstream.table() {
            config.text.extend([table.as_str(), client.as_str()]);
        }
        if let Some(trust) = upstream.trust() {
            trust.add_file(&mut config.files);
        }
    }
    config.version = hash(&config.text);
    config
}

/// Returns the TLS keys of a listener's site. With an empty file, it refuses all handshakes.
fn tls_keys(listener: &CheckedListener<'_>, files: &mut BTreeMap<String, String>) -> Keys {
    let mut keys = Keys::default();
    match (listener.certificate.is_in_cluster, listener.certificate.chain) {
        (true, None) => keys.string("cert", "cluster"),
        (true, Some(chain)) => keys.list("cert", &["cluster".to_owned(), add_file(chain, files)]),
        (false, chain) => keys.string("cert", &add_file(chain.unwrap_or_default(), files)),
    }
    if let Some(trust) = &listener.client_cas {
        keys.string("client-auth", "require");
        keys.string("client-ca", &trust.file_name());
        trust.add_file(files);
    }
    keys
}

/// Returns the file's name, which makes the version depend on the content.
fn add_file(content: &str, files: &mut BTreeMap<String, String>) -> String {
    let name = format!("{}.pem", hash(content));
    files.insert(name.clone(), content.to_owned());
    name
}

fn write_site(host: Host<'_>, port: u16, tls: Option<&Keys>, text: &mut String) {
    let mut keys = Keys::default();
    keys.string("host", &host.to_string());
    keys.list("listen", &addresses(&[port].into()));
    match tls {
        Some(tls) => keys.append(tls),
        None => keys.string("plain", "serve"),
    }
    keys.string("route-order", "listed");
    keys.string("to", "respond:404");
    text.extend(["[[site]]\n", keys.as_str(), "rewrite-location = false\n"]);
}

/// The proxy skips the IPv6 addresses on a host without IPv6.
fn addresses(ports: &BTreeSet<u16>) -> Vec<String> {
    ports.iter().flat_map(|&port| [address(port), format!("[::]:{port}")]).collect()
}
