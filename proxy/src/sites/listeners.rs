//! The site tables of individual listeners, and the streams in them.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::passthrough::Passthroughs;
use super::{Site, Sites};
use crate::config::{Config, HostPattern, ListenerKind, Rate, SiteSettings, StreamOptions};
use crate::metrics::StreamCounters;
use crate::throttle::SharedBucket;

/// The limit of a stream's PostgreSQL `CancelRequest`s without TLS. They need no authentication,
/// and each opens a connection to every server.
const MAX_CANCEL_RATE: Rate = Rate::per_second(100);

/// The [specificity](Sites::specificity) of `*.`, which exceeds the length of any `**.`.
const WILDCARD: usize = usize::MAX - 1;

/// The part of a [`Site`] that makes it a stream.
pub(crate) struct SiteStream {
    pub(crate) options: StreamOptions,
    pub(crate) counters: Arc<StreamCounters>,
    /// Applies [`MAX_CANCEL_RATE`].
    pub(crate) cancels: SharedBucket,
}

impl SiteStream {
    pub(crate) fn new(options: StreamOptions, counters: Arc<StreamCounters>) -> Self {
        Self { options, counters, cancels: SharedBucket::new(MAX_CANCEL_RATE) }
    }
}

/// A listener's configured address and its table.
pub(super) struct ListenerSites {
    address: SocketAddr,
    /// `None` if the listener serves only the sites without `listen`.
    table: Option<Sites>,
    /// Whether only streams have this address.
    is_for_streams: bool,
}

/// The streams of one listener.
#[derive(Default)]
pub(super) struct Streams {
    /// Its default site is the stream with `default = true`.
    table: Sites,
    all: Vec<Arc<Site>>,
}

impl Site {
    /// Whether this is a stream with `protocol = "postgresql"`.
    pub(crate) fn is_postgresql(&self) -> bool {
        self.stream.as_ref().is_some_and(|stream| stream.options.is_postgresql())
    }

    /// Whether `allow` and `deny` admit this client.
    pub(crate) fn allows(&self, client: IpAddr) -> bool {
        self.access.as_ref().is_none_or(|access| access.allows(client))
    }
}

impl Sites {
    /// Builds the tables of the listeners, after all sites have been added. `previous` is the table
    /// that a reload replaces.
    pub(crate) fn assign_listeners(&mut self, config: &Config, previous: Option<&Self>) {
        let is_open = |address| config.listeners().any(|(known, _)| known == address);
        // A listener that a reload removes still accepts its queued connections. Those of a stream
        // must not get the sites instead.
        let removed = previous.into_iter().flat_map(|previous| &previous.listeners);
        let removed: Vec<_> = removed
            .filter(|listener| listener.is_for_streams && !is_open(listener.address))
            .map(|listener| ListenerSites {
                address: listener.address,
                table: Some(Self::new()),
                is_for_streams: false,
            })
            .collect();
        if self.limited.is_empty() && removed.is_empty() {
            return;
        }
        let listeners = config.listeners().map(|(address, kind)| {
            let is_for_streams =
                kind == ListenerKind::Tls && !config.proxy.listen.contains(&address);
            let table = self.table_for(config, address, is_for_streams);
            ListenerSites { address, table, is_for_streams }
        });
        self.listeners = listeners.chain(removed).collect();
        // A listed site leaves its names to the wildcards of other listeners, unless their clients
        // could then avoid its checks.
        let mut rules = config.sites.iter().map(|site| site.restrictions().access);
        let first = rules.next();
        let has_same_checks = rules.all(|other| Some(other) == first);
        // A controller chooses for each port whether its clients need certificates.
        let has_provided_ca = |site: &&SiteSettings| {
            site.client_ca.as_ref().is_some_and(|ca| config.is_in_document(ca))
        };
        let per_port: HashSet<_> =
            config.sites.iter().filter(has_provided_ca).map(SiteSettings::name).collect();
        let reserves_names = |site: &Site| {
            !site.routes.are_listed()
                || (site.policy.client_certificates.is_some() && !per_port.contains(site.name()))
                || (site.access.is_some() && !has_same_checks)
        };
        for site in self.limited.values().filter(|it| it.stream.is_none() && reserves_names(it)) {
            self.limited_hosts.get_or_insert_default().insert(site);
        }
    }

    fn table_for(
        &self,
        config: &Config,
        address: SocketAddr,
        is_for_streams: bool,
    ) -> Option<Self> {
        let mut own =
            self.limited.values().filter(|site| site.listen.contains(&address)).peekable();
        own.peek()?;
        let mut table = Self::new();
        if !is_for_streams {
            table.exact.clone_from(&self.exact);
            table.wildcard.clone_from(&self.wildcard);
            table.deep.clone_from(&self.deep);
            table.addresses.clone_from(&self.addresses);
            table.any.clone_from(&self.any);
            table.passthroughs = Passthroughs::new(&config.passthroughs);
        }
        for site in own {
            let Some(stream) = &site.stream else {
                table.insert(site);
                continue;
            };
            let streams = table.streams.get_or_insert_default();
            streams.table.insert(site);
            streams.all.push(Arc::clone(site));
            if stream.options.is_default {
                streams.table.default = Some(Arc::clone(site));
            }
        }
        if let Some(host) = &config.tls.default_site {
            table.set_default(host);
        }
        Some(table)
    }

    /// Returns the table of the listener that is bound to this address.
    #[inline]
    pub(crate) fn on(&self, listener: SocketAddr) -> &Self {
        if self.listeners.is_empty() { self } else { self.listener_table(listener).unwrap_or(self) }
    }

    fn listener_table(&self, bound: SocketAddr) -> Option<&Self> {
        let with_port = |port| {
            self.listeners
                .iter()
                .find(|it| (it.address.ip(), it.address.port()) == (bound.ip(), port))
        };
        // With port 0, the kernel has chosen the port.
        with_port(bound.port()).or_else(|| with_port(0))?.table.as_ref()
    }

    /// Like [`Self::for_request`] in the table of `listener`. No wildcard or default site serves
    /// the name of another listener's site, whose upstream it may share.
    #[inline]
    pub(crate) fn for_tls_request(
        &self,
        listener: SocketAddr,
        sni: Option<&str>,
        server: IpAddr,
        host: &str,
    ) -> Option<&Arc<Site>> {
        let table = self.on(listener);
        let sni = table.handshake_host(sni, server);
        if self.is_served_elsewhere(table, host) { None } else { table.for_request(sni, host) }
    }

    /// Returns the site that answers or redirects a request for `host` on a listener without TLS.
    ///
    /// The default site gets unknown hosts only if it serves plain HTTP. Neither it nor a wildcard
    /// serves the name of a passthrough or of another listener's site, which may require TLS.
    pub(crate) fn for_plain_request(&self, listener: SocketAddr, host: &str) -> Option<&Arc<Site>> {
        let table = self.on(listener);
        let default = || table.default_site().filter(|site| site.plain.site_serves());
        let site = table.find(host).or_else(default)?;
        let is_foreign =
            || table.find_passthrough(host).is_some() || self.is_served_elsewhere(table, host);
        (!site.plain.serves_any() || !is_foreign()).then_some(site)
    }

    /// Whether a request for `host` on a connection for `sni` gets 404 instead of 421. The Gateway
    /// API requires that if no other connection to this listener would help.
    #[cold]
    pub(crate) fn is_unknown(&self, sni: Option<&str>, host: &str) -> bool {
        sni.and_then(|name| self.find_with_tls(name)).is_some_and(|site| site.routes.are_listed())
            && self.find_with_tls(host).is_none()
            && self.find_passthrough(host).is_none()
            && self.find_stream(host).is_none()
    }

    /// Whether a site of other listeners matches `host` better than any site in `table`.
    #[inline]
    fn is_served_elsewhere(&self, table: &Self, host: &str) -> bool {
        let is_more_specific = |other: &Self| other.specificity(host) > table.specificity(host);
        self.limited_hosts.as_deref().is_some_and(is_more_specific)
    }

    /// Returns the site or stream with this name in logs, whatever its listeners.
    pub(crate) fn named(&self, name: &str) -> Option<&Arc<Site>> {
        let deep = || self.deep.get(name.strip_prefix("**.")?);
        self.limited.get(name).or_else(deep).or_else(|| self.find(name))
    }

    /// Returns the streams of a listener's table.
    pub(crate) fn streams(&self) -> &[Arc<Site>] {
        self.streams.as_ref().map_or(&[], |streams| &streams.all)
    }

    /// Returns the PostgreSQL stream of a listener's table, unless there are several.
    pub(crate) fn only_postgresql(&self) -> Option<&Arc<Site>> {
        let mut streams = self.streams().iter().filter(|site| site.is_postgresql());
        streams.next().filter(|_| streams.next().is_none())
    }

    /// Returns the streams of a listener's table, by host.
    pub(super) fn stream_table(&self) -> Option<&Self> {
        self.streams.as_ref().map(|streams| &streams.table)
    }

    /// Returns the stream of a listener's table for a client that sent `sni`. `None` if the client
    /// belongs to a site, or to nobody.
    pub(crate) fn stream_for(&self, sni: Option<&str>) -> Option<&Arc<Site>> {
        let Streams { table, .. } = self.streams.as_deref()?;
        let Some(name) = sni else {
            return table.default.as_ref().or(match self.streams() {
                [only]
                    if self.default_with_tls().is_none()
                        && only.certificates.lookup().is_none() =>
                {
                    Some(only)
                }
                _ => None,
            });
        };
        self.find_stream(name)
            .or_else(|| table.default.as_ref().filter(|_| self.find_with_tls(name).is_none()))
    }

    /// Returns the stream with this host, unless a site with TLS has a more specific one.
    pub(super) fn find_stream(&self, host: &str) -> Option<&Arc<Site>> {
        let streams = &self.streams.as_ref()?.table;
        let stream = streams.find(host)?;
        (self.find_with_tls(host).is_none() || streams.specificity(host) > self.specificity(host))
            .then_some(stream)
    }

    /// Whether a site or stream has this host, other than through `*` or `**.`.
    pub(super) fn is_listed(&self, host: &str) -> bool {
        std::iter::once(self).chain(self.stream_table()).any(|it| it.specificity(host) >= WILDCARD)
    }

    /// Whether a site has this host, other than through a wildcard.
    pub(super) fn has_exact(&self, host: &str) -> bool {
        self.specificity(host) > WILDCARD
    }

    /// Ranks the match for `host`: an exact name, then `*.`, then the longest `**.`, then `*`.
    fn specificity(&self, host: &str) -> usize {
        let name = match HostPattern::address_in_brackets(host) {
            Some(address) => address.to_string(),
            None => host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase(),
        };
        let parent = name.split_once('.').filter(|(label, _)| !label.is_empty());
        if self.exact.contains_key(&*name) {
            usize::MAX
        } else if parent.is_some_and(|(_, parent)| self.wildcard.contains_key(parent)) {
            WILDCARD
        } else {
            self.find_deep(&name).map_or(0, |(len, _)| len)
        }
    }
}
