//! Writes the configuration of a Gateway's proxies.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;

use super::attachment::{Attachment, address};
use super::filters::Scheme;
use super::host::Host;
use super::keys::Keys;
use super::listeners::{Certificate, CheckedGateway};
use super::{CertificateNeed, CertificateState, GatewayConfig};

/// Writes one site for each accepted listener, with its routes in the order of their precedence.
pub(super) fn write(
    gateway: &CheckedGateway<'_>,
    attachments: &[Attachment<'_>],
    certificates: &BTreeMap<CertificateNeed, CertificateState>,
) -> GatewayConfig {
    let sites: Vec<_> = (gateway.listeners.iter().enumerate())
        .filter(|(_, listener)| listener.accepted.is_ok())
        .filter_map(|(index, listener)| Some((index, listener, listener.scheme?, listener.host?)))
        .collect();
    let ports = |wanted: Scheme| -> BTreeSet<u16> {
        let sites = sites.iter().filter(|(_, _, scheme, _)| *scheme == wanted);
        sites.map(|(_, listener, ..)| listener.source.port).collect()
    };
    let tls_ports = ports(Scheme::Https);
    let mut plain_ports = ports(Scheme::Http);
    let infrastructure = &gateway.source.spec.infrastructure;
    let mut config = GatewayConfig {
        text: format!(
            "[proxy]\nlisten = [{}]\nplain-listen = [{}]\n",
            addresses(&tls_ports),
            addresses(&plain_ports)
        ),
        ports: &tls_ports | &plain_ports,
        labels: infrastructure.labels.clone(),
        annotations: infrastructure.annotations.clone(),
        ..GatewayConfig::default()
    };

    for (index, listener, scheme, host) in sites {
        let port = listener.source.port;
        if host == Host::ANY {
            plain_ports.remove(&port);
        }
        let certificate = match (&listener.certificate, listener.certificate.state(certificates)) {
            (Certificate::None, _) => None,
            (_, Some(CertificateState::Interim { chain_pem, .. })) => {
                let name = format!("{}.pem", hash(chain_pem));
                config.files.insert(name.clone(), chain_pem.clone());
                Some(name)
            }
            (Certificate::Cluster | Certificate::Needed(CertificateNeed::Acme { .. }), _) => {
                Some("cluster".to_owned())
            }
            (_, Some(CertificateState::Ready { chain_pem, .. })) => {
                // The name makes the version depend on the content.
                let name = format!("{}.pem", hash(chain_pem));
                config.files.insert(name.clone(), chain_pem.clone());
                Some(name)
            }
            _ => {
                // A site without routes keeps its names from the routes of a wildcard listener.
                write_site(host, port, Some("cluster"), &mut config.text);
                continue;
            }
        };
        write_site(host, port, certificate.as_deref(), &mut config.text);

        let mut tables = Vec::new();
        for Attachment { route, listeners, .. } in attachments {
            if let Some(placement) = listeners.get(&index) {
                tables.extend(route.tables.iter().map(|table| (table, &placement.keys)));
                config.backends.extend(route.backends.iter().cloned());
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
    config.version = hash(&config.text);
    config
}

fn write_site(host: Host<'_>, port: u16, certificate: Option<&str>, text: &mut String) {
    let mut keys = Keys::default();
    keys.string("host", &host.to_string());
    keys.list("listen", &[address(port)]);
    match certificate {
        Some(certificate) => keys.string("cert", certificate),
        None => keys.string("plain", "serve"),
    }
    keys.string("route-order", "listed");
    keys.string("to", "respond:404");
    text.extend(["[[site]]\n", keys.as_str(), "rewrite-location = false\n"]);
}

fn addresses(ports: &BTreeSet<u16>) -> String {
    ports.iter().map(|&port| format!("\"{}\"", address(port))).collect::<Vec<_>>().join(", ")
}

fn hash(text: &str) -> String {
    HEXLOWER.encode(&digest(&SHA256, text.as_bytes()).as_ref()[..16])
}
