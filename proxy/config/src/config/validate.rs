//! Checks of listeners and sites that involve several keys.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;

use super::violation::Violation;
use super::{Config, Destination, HostPattern, Scheme};

pub(super) fn validate(config: &Config) -> Result<(), Violation> {
    listeners(config)?;
    hosts(config)?;
    directories(config)?;
    redirects(config)?;
    default_site(config)?;
    cnsa2(config)?;
    groups(config)?;
    engine_name(config)?;
    client_certificates(config)?;
    requests(config)
}

fn requests(config: &Config) -> Result<(), Violation> {
    for (index, site) in config.sites.iter().enumerate() {
        if let Some(reason) = site.violation() {
            return Err(Violation::at_table("site", index, reason));
        }
    }
    Ok(())
}

fn engine_name(config: &Config) -> Result<(), Violation> {
    if config.hsm.tls_name.as_ref().is_some_and(|name| name.uri().is_some()) {
        let message = "hsm.tls-name can't be a URI: write a DNS name or an IP address of the \
                       cluster's certificate";
        return Err(Violation::at_key("hsm", "tls-name", message));
    }
    Ok(())
}

fn groups(config: &Config) -> Result<(), Violation> {
    let message = match &config.tls.groups {
        Some(_) if config.is_cnsa2() => {
            "tls.preset = \"cnsa2\" has only the group mlkem1024: remove tls.groups"
        }
        Some(groups) if groups.is_empty() => {
            "tls.groups is empty, so every handshake would fail: name a group, or remove the key"
        }
        _ => return Ok(()),
    };
    Err(Violation::at_key("tls", "groups", message))
}

fn cnsa2(config: &Config) -> Result<(), Violation> {
    for (index, site) in config.sites.iter().enumerate().filter(|_| config.is_cnsa2()) {
        let reason = if site.min_tls == Some(super::MinTls::Tls12) {
            "tls.preset = \"cnsa2\" has no TLS 1.2: remove min-tls"
        } else if config.may_order(site)
            && site.acme.apply(&config.acme).key_type != Some(super::AcmeKeyAlgorithm::MlDsa87)
        {
            "tls.preset = \"cnsa2\" needs acme.key-type = \"ml-dsa-87\", and a CA that supports it"
        } else {
            continue;
        };
        return Err(Violation::at_table("site", index, reason));
    }
    Ok(())
}

fn client_certificates(config: &Config) -> Result<(), Violation> {
    for (index, site) in config.sites.iter().enumerate() {
        let reason = match (site.client_auth, &site.client_ca) {
            (Some(_), None) => {
                "client-auth needs client-ca: the CAs whose certificates are accepted"
            }
            (None, Some(_)) => "client-ca needs client-auth: \"require\" or \"request\"",
            (None, None) if !site.client_crl.is_empty() => {
                "client-crl needs client-auth and client-ca"
            }
            (None, None) if !site.client_names.is_empty() => {
                "client-names needs client-auth and client-ca"
            }
            _ => continue,
        };
        return Err(Violation::at_table("site", index, reason));
    }
    Ok(())
}

fn listeners(config: &Config) -> Result<(), Violation> {
    let proxy = &config.proxy;
    let proxy_error = |key, message: String| Err(Violation::at_key("proxy", key, message));
    let is_empty = config.sites.is_empty() && config.passthroughs.is_empty();
    if proxy.listen.is_empty() && config.needs_tls_listener() && !is_empty {
        return proxy_error(
            "listen",
            "proxy.listen is empty: name at least one address, like \"[::]:443\"".to_owned(),
        );
    }
    if proxy.http3_port.is_some() && !proxy.http3 {
        return proxy_error("http3-port", "proxy.http3-port needs http3 = true".to_owned());
    }
    let mut seen = HashSet::new();
    for (key, addresses) in [
        ("listen", &proxy.listen[..]),
        ("plain-listen", &proxy.redirect_listen),
        ("admin-listen", proxy.admin_listen.as_slice()),
    ] {
        for address in addresses {
            if address.port() != 0 && !seen.insert(address) {
                return proxy_error(key, format!("{address} is listed twice"));
            }
        }
    }
    if let Some(wildcard) = proxy.admin_hosts.iter().find(|host| host.wildcard_suffix().is_some()) {
        return proxy_error(
            "admin-hosts",
            format!("proxy.admin-hosts has {}: wildcards are not allowed", wildcard.as_str()),
        );
    }
    Ok(())
}

fn hosts(config: &Config) -> Result<(), Violation> {
    let mut seen = HashMap::<_, Vec<usize>>::new();
    for (index, site) in config.sites.iter().enumerate().filter(|(_, site)| site.stream.is_none()) {
        let shares_address = |&other: &usize| {
            site.listen.is_empty()
                || site.listen.iter().any(|&address| config.sites[other].listens_on(address))
        };
        for host in &site.host {
            let owners = seen.entry(host).or_default();
            if let Some(before) = owners.iter().copied().find(shares_address) {
                let owner = if before == index {
                    "this site".to_owned()
                } else {
                    format!("site {}", before + 1)
                };
                let message = format!("host {host} belongs to {owner} already");
                return Err(Violation::at_table("site", index, message).with_other(before));
            }
            owners.push(index);
        }
    }
    Ok(())
}

/// Rejects redirect loops. A redirect to another path of the same site is allowed if a route may
/// handle it.
fn redirects(config: &Config) -> Result<(), Violation> {
    let ports: HashSet<u16> = config.proxy.listen.iter().map(SocketAddr::port).collect();
    let by_host = config.sites_by_host();
    for (index, (site, routes)) in config.sites_with_routes().enumerate() {
        let hosts: HashSet<_> = site.host.iter().map(HostPattern::as_str).collect();
        let is_shared = site.host.iter().any(|it| by_host.get(it).is_some_and(|all| all.len() > 1));
        let is_own_port = |port| {
            if is_shared {
                site.has_tls() && site.listen.iter().any(|address| address.port() == port)
            } else {
                port == config.proxy.redirect_port || ports.contains(&port)
            }
        };
        let is_this_site = |(host, port): (String, u16)| {
            hosts.contains(host.to_ascii_lowercase().trim_matches(['[', ']'])) && is_own_port(port)
        };
        let for_https = routes.iter().filter(|route| route.scheme != Some(Scheme::Http));
        let destinations =
            std::iter::once(&site.to).chain(for_https.filter_map(|route| route.to.as_ref()));
        for to in destinations {
            if let Destination::Redirect(redirect) = to
                && (redirect.is_relative() || redirect.https().is_some_and(is_this_site))
                && (routes.is_empty() || redirect.keeps_whole_path())
            {
                let message = format!(
                    "{redirect} leads to this site again, which would cause a redirect loop"
                );
                return Err(Violation::at_table("site", index, message));
            }
        }
    }
    Ok(())
}

fn directories(config: &Config) -> Result<(), Violation> {
    for (index, site) in config.sites.iter().enumerate() {
        let any = site.host.iter().any(HostPattern::is_any);
        let reason = match site.cert.is_looked_up() {
            false if any && site.cert.is_acme() => {
                "host \"*\" needs a directory of certificates, certificate files or cert = \
                 \"cluster\": no CA issues a certificate for all names"
            }
            true if site.host.iter().any(|host| host.address().is_some()) => {
                "certificates from a directory or the cluster are found by SNI, which can't carry \
                 an IP address: give the address a site with a certificate file or \"acme\""
            }
            true if !site.ocsp.is_empty() => {
                "ocsp requires explicit certificate files: certificates from a directory or the \
                 cluster have no stapled responses"
            }
            _ => continue,
        };
        return Err(Violation::at_table("site", index, reason));
    }
    let is_any = |hosts: &[HostPattern]| hosts.iter().any(HostPattern::is_any);
    let message = "host \"*\" is only for a [[site]]";
    if let Some(index) =
        config.passthroughs.iter().position(|passthrough| is_any(&passthrough.host))
    {
        return Err(Violation::at_table("passthrough", index, message));
    }
    if is_any(&config.proxy.admin_hosts) {
        return Err(Violation::at_key("proxy", "admin-hosts", message));
    }
    Ok(())
}

fn default_site(config: &Config) -> Result<(), Violation> {
    let Some(name) = &config.tls.default_site else { return Ok(()) };
    let sites = config.sites.iter().filter(|site| site.stream.is_none());
    let sites = sites.filter(|site| site.host.contains(name));
    let reason = match sites.max_by_key(|site| site.cert.is_looked_up()) {
        Some(site) if site.cert.is_looked_up() => {
            "whose certificates are in a directory or in the cluster, so it has no single \
             certificate"
        }
        Some(_) => return Ok(()),
        None => {
            "which is not the host of any [[site]]: use a host exactly as it is written in the site"
        }
    };
    let message = format!("tls.default-site is {name}, {reason}");
    Err(Violation::at_key("tls", "default-site", message))
}
