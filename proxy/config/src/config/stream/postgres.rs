//! The servers and warnings of streams with `protocol = "postgresql"`.

use std::collections::HashSet;

use crate::config::{
    Config, Destination, SiteSettings, StreamOptions, UpstreamProtocol, UpstreamScheme, UpstreamUrl,
};

/// Marks the `tls://` servers of these streams, so that every connection to them begins with an
/// `SSLRequest`, also that of a health check.
pub(in crate::config) fn mark_servers(config: &mut Config) {
    let urls = streams(config).flat_map(|(site, _)| servers(config, site));
    let urls: HashSet<_> = urls.filter(|url| has_tls(url)).cloned().collect();
    let named = config.upstreams.iter_mut().flat_map(|upstream| &mut upstream.servers);
    let direct = config.sites.iter_mut().filter_map(|site| match &mut site.to {
        Destination::Server(url) => Some(url),
        _ => None,
    });
    for url in named.chain(direct).filter(|url| urls.contains(&**url)) {
        url.set_protocol(UpstreamProtocol::Postgresql);
    }
}

/// Returns warnings about the features of PostgreSQL that change behind a proxy.
pub(in crate::config) fn warnings(config: &Config) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut addresses = HashSet::new();
    for (site, StreamOptions { name, .. }) in streams(config) {
        let servers = servers(config, site);
        let mut advice = String::new();
        if !servers.iter().all(has_tls) {
            advice += ". hostssl rules don't match, because the upstream has no TLS";
        }
        if servers.iter().any(has_tls) {
            advice += ". With a tls:// upstream, clients need channel_binding=disable";
        }
        warnings.push(format!(
            "stream {name}: trust or peer in pg_hba.conf would admit remote clients as the proxy, \
             so require scram-sha-256{advice}. channel_binding=require can't work"
        ));
        for address in &site.listen {
            if !addresses.insert(address) {
                warnings.push(format!(
                    "{address} has several PostgreSQL streams, so psql can't cancel queries: give \
                     each an address of its own"
                ));
            }
        }
    }
    warnings
}

fn streams(config: &Config) -> impl Iterator<Item = (&SiteSettings, &StreamOptions)> {
    let streams = config.sites.iter().filter_map(|site| Some((site, site.stream.as_deref()?)));
    streams.filter(|(_, options)| options.is_postgresql())
}

fn servers<'a>(config: &'a Config, site: &'a SiteSettings) -> &'a [UpstreamUrl] {
    match &site.to {
        Destination::Server(url) => std::slice::from_ref(url),
        Destination::Upstream(name) => {
            let upstream = config.upstreams.iter().find(|upstream| upstream.name == *name);
            upstream.map_or(&[], |upstream| &upstream.servers)
        }
        _ => &[],
    }
}

fn has_tls(url: &UpstreamUrl) -> bool {
    url.scheme() == UpstreamScheme::Https
}
