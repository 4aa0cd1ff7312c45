//! Settings that nginx has for each block, but the proxy only for all sites: client addresses, rate
//! limits and connection timeouts.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use super::access::Network;
use super::action::Keys;
use super::notes::{Note, Notes};
use super::scope::Scope;
use super::syntax::{self, Directive};
use super::units;

/// The settings that all imported servers share.
pub(super) struct Globals<'a> {
    http: Scope<'a>,
    /// The `limit_req_zone` directives by name.
    zones: HashMap<&'a str, &'a Directive>,
    real_ip: Option<RealIp>,
    /// The zone of `limits.requests-per-ip`.
    client_zone: Option<&'a str>,
    pub(super) proxy: Keys,
    pub(super) limits: Keys,
    pub(super) timeouts: Keys,
}

/// The trusted load balancers, and where they report the client's address.
#[derive(PartialEq)]
struct RealIp {
    networks: BTreeSet<String>,
    header: String,
}

/// A `limit_req` with its zone.
struct RateLimit<'a> {
    directive: &'a Directive,
    zone: &'a str,
    is_per_client: bool,
    per_minute: u64,
    /// The rate in the proxy's syntax.
    rate: String,
}

impl<'a> Globals<'a> {
    pub(super) fn new(
        http: &Scope<'a>,
        servers: &[&Scope<'a>],
        has_proxy_protocol: bool,
        notes: &Notes,
    ) -> Self {
        // In reverse, so that the first definition wins.
        let zones = http.own("limit_req_zone").iter().rev().filter_map(|&definition| {
            Some((parameter(definition, "zone=")?.split(':').next()?, definition))
        });
        let mut globals = Self {
            http: http.clone(),
            zones: zones.collect(),
            real_ip: None,
            client_zone: None,
            proxy: Keys::default(),
            limits: Keys::default(),
            timeouts: Keys::default(),
        };
        globals.trust_load_balancers(servers, has_proxy_protocol, notes);
        globals.limit_clients(servers, notes);
        globals.reserve_buffers(servers);
        for (key, names) in [
            ("header", &["client_header_timeout"][..]),
            ("idle", &["keepalive_timeout"]),
            ("upstream-connect", &["proxy_connect_timeout", "grpc_connect_timeout"]),
        ] {
            globals.set_timeout(key, &find_all(http, servers, names), notes);
        }
        globals
    }

    /// Fails if `allow` and `deny` would test another address than they do in nginx.
    pub(super) fn check_client_address(&self, scope: &Scope<'a>) -> Result<(), Note> {
        let Some(directive) = scope.get("set_real_ip_from") else { return Ok(()) };
        let is_recursive = scope.get("real_ip_recursive").is_some_and(|flag| flag.value() == "on");
        match RealIp::from_scope(scope) {
            // A client in a trusted network could claim any address, which nginx would ignore.
            Some(own) if own.header == "x-forwarded-for" && !is_recursive => Err(Note::refused(
                directive,
                "`allow` and `deny` would skip all trusted addresses of X-Forwarded-For: add \
                 `real_ip_recursive on` if no client is in these networks",
            )),
            Some(own) if self.real_ip.as_ref() == Some(&own) => Ok(()),
            _ => Err(Note::refused(directive, "`allow` and `deny` would test another address")),
        }
    }

    /// Returns the value of `max-requests` for a block.
    pub(super) fn max_requests(
        &self,
        scope: &Scope<'a>,
        notes: &Notes,
    ) -> Result<Option<String>, Note> {
        let mut limits = self.rate_limits(scope)?;
        limits.retain(|limit| Some(limit.zone) != self.client_zone);
        for limit in limits.iter().filter(|limit| limit.is_per_client) {
            let reason = "`max-requests` applies this rate to all clients together: raise it, or \
                          use `requests-per-ip` in [limits]";
            notes.changed(limit.directive, reason);
        }
        Ok(limits.into_iter().min_by_key(|limit| limit.per_minute).map(|limit| limit.rate))
    }

    fn trust_load_balancers(
        &mut self,
        servers: &[&Scope<'a>],
        has_proxy_protocol: bool,
        notes: &Notes,
    ) {
        let first = servers.first().and_then(|server| RealIp::from_scope(server));
        self.real_ip = first.filter(|first| {
            servers.iter().all(|server| RealIp::from_scope(server).as_ref() == Some(first))
                && (has_proxy_protocol || first.header != "proxy_protocol")
        });
        let Some(RealIp { networks, header }) = &self.real_ip else {
            for directive in find_all(&self.http, servers, &["set_real_ip_from"]) {
                notes.ignored(directive, "all servers must trust the same networks and header");
            }
            return;
        };
        let networks: Vec<_> = networks.iter().cloned().collect();
        if header == "proxy_protocol" {
            self.proxy.set("accept-proxy-protocol-from", networks);
        } else {
            self.proxy.set("accept-forwarded-from", networks);
            self.proxy.set("forwarded-header", &**header);
        }
    }

    /// Translates the limits for each client that all servers have.
    fn limit_clients(&mut self, servers: &[&Scope<'a>], notes: &Notes) {
        let limits = |server: &Scope<'a>| self.rate_limits(server).unwrap_or_default();
        let is_shared = |limit: &RateLimit<'_>| {
            limit.is_per_client
                && servers
                    .iter()
                    .all(|server| limits(server).iter().any(|own| own.zone == limit.zone))
        };
        let candidates = servers.first().map(|server| limits(server)).unwrap_or_default();
        if let Some(limit) =
            candidates.into_iter().filter(is_shared).min_by_key(|limit| limit.per_minute)
        {
            self.client_zone = Some(limit.zone);
            self.limits.set("requests-per-ip", limit.rate);
        }
        for directive in find_all(&self.http, servers, &["limit_conn"]) {
            notes.ignored(
                directive,
                "see `connections-per-ip` in [limits], which counts idle ones too",
            );
        }
    }

    /// Raises the disk space for buffered requests, so that the largest allowed body fits.
    fn reserve_buffers(&mut self, servers: &[&Scope<'a>]) {
        const GIB: u64 = 1 << 30;
        let limits = find_all(&self.http, servers, &["client_max_body_size"]);
        let largest = limits.iter().filter_map(|limit| units::bytes(limit.value())).max();
        if let Some(largest) = largest.filter(|&largest| largest > GIB) {
            self.limits.set("buffer-disk", format!("{}GiB", 2 * largest.div_ceil(GIB)));
        }
    }

    fn rate_limits(&self, scope: &Scope<'a>) -> Result<Vec<RateLimit<'a>>, Note> {
        let parse = |directive: &'a Directive| {
            let zone = parameter(directive, "zone=")?;
            let definition = *self.zones.get(zone)?;
            scope.budget().step(definition.steps());
            let (count, unit) = parameter(definition, "rate=")?.split_once("r/")?;
            let per_minute =
                count.parse::<u64>().ok()?.checked_mul(if unit == "s" { 60 } else { 1 })?;
            let key = definition.value();
            let is_per_client = key.contains('$') && !matches!(key, "$server_name" | "$host");
            let rate = format!("{count}/{unit}");
            Some(RateLimit { directive, zone, is_per_client, per_minute, rate })
        };
        let directives =
            scope.all("limit_req").iter().filter(|_| !scope.is_on("limit_req_dry_run"));
        let missing = |directive| Note::refused(directive, "its limit_req_zone was not found");
        let directives = directives.take_while(|_| scope.budget().check().is_ok());
        directives.map(|&directive| parse(directive).ok_or_else(|| missing(directive))).collect()
    }

    /// Sets a timeout to the longest of `directives`.
    fn set_timeout(&mut self, key: &'static str, directives: &[&Directive], notes: &Notes) {
        let time =
            |directive: &Directive| units::time(directive.value()).filter(|time| !time.is_zero());
        let longest: Option<Duration> =
            directives.iter().filter_map(|directive| time(directive)).max();
        for directive in directives {
            if longest.is_none() || time(directive) != longest {
                notes.ignored(directive, format!("`{key}` in [timeouts] applies to all sites"));
            }
        }
        if let Some(longest) = longest {
            self.timeouts.set(key, units::timeout(longest));
        }
    }
}

impl RealIp {
    /// Returns `None` if the block trusts nobody, or a host name.
    fn from_scope(scope: &Scope<'_>) -> Option<Self> {
        let trusted = scope.all("set_real_ip_from").iter().filter(|from| from.value() != "unix:");
        let networks = trusted.map(|from| Some(Network::parse(from.value())?.to_string()));
        let networks = networks.collect::<Option<BTreeSet<_>>>().filter(|all| !all.is_empty())?;
        let header = scope.get("real_ip_header").map_or("X-Real-IP", Directive::value);
        Some(Self { networks, header: header.to_ascii_lowercase() })
    }
}

/// Returns the directives with these names in `http` itself, and at any depth in `servers`.
fn find_all<'a>(http: &Scope<'a>, servers: &[&Scope<'a>], names: &[&str]) -> Vec<&'a Directive> {
    let mut found: Vec<_> = names.iter().flat_map(|name| http.own(name)).copied().collect();
    found.extend(syntax::find_all(servers.iter().map(|server| server.block()).collect(), names));
    found
}

fn parameter<'a>(directive: &'a Directive, prefix: &str) -> Option<&'a str> {
    directive.arguments().into_iter().find_map(|argument| argument.strip_prefix(prefix))
}
