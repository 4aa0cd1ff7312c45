//! Settings that nginx has for each block, but the proxy only for all sites: client addresses and
//! connection timeouts. Also the definitions that all servers share.

use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;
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
    pub(super) zones: HashMap<&'a str, &'a Directive>,
    real_ip: Option<RealIp>,
    /// The `map`, `geo` and `split_clients` blocks by variable.
    pub(super) maps: Rc<HashMap<String, &'a Directive>>,
    pub(super) proxy: Keys,
    pub(super) limits: Keys,
    pub(super) timeouts: Keys,
}

/// The trusted load balancers, and where they report the client's address.
#[derive(PartialEq)]
struct RealIp {
    networks: BTreeSet<String>,
    header: String,
    /// Whether trusted addresses in the header are skipped.
    is_recursive: bool,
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
        let maps = ["map", "geo", "split_clients"].iter().flat_map(|name| http.own(name));
        let maps = maps.filter_map(|&block| {
            Some((block.arguments().pop()?.strip_prefix('$')?.to_ascii_lowercase(), block))
        });
        let mut globals = Self {
            http: http.clone(),
            zones: zones.collect(),
            real_ip: None,
            maps: Rc::new(maps.collect()),
            proxy: Keys::default(),
            limits: Keys::default(),
            timeouts: Keys::default(),
        };
        globals.trust_load_balancers(servers, has_proxy_protocol, notes);
        for directive in find_all(http, servers, &["limit_conn"]) {
            let reason = "concurrent requests are not limited; `connections-per-ip` in [limits] \
                          also counts idle connections";
            notes.needed(directive, reason);
        }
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
        match RealIp::from_scope(scope) {
            Some(own) if self.real_ip.as_ref() == Some(&own) => Ok(()),
            _ => Err(Note::refused(directive, "`allow` and `deny` would test another address")),
        }
    }

    fn trust_load_balancers(
        &mut self,
        servers: &[&Scope<'a>],
        has_proxy_protocol: bool,
        notes: &Notes,
    ) {
        // A server that only redirects has no use for the client's address.
        let is_indifferent = |server: &&Scope<'a>| {
            server.get("set_real_ip_from").is_none()
                && (!server.own("return").is_empty() || !forwards(server))
        };
        let servers = &servers.iter().copied().filter(|it| !is_indifferent(it)).collect::<Vec<_>>();
        let first = servers.first().and_then(|server| RealIp::from_scope(server));
        self.real_ip = first.filter(|first| {
            servers.iter().all(|server| RealIp::from_scope(server).as_ref() == Some(first))
                && (has_proxy_protocol || first.header != "proxy_protocol")
        });
        let Some(RealIp { networks, header, is_recursive }) = &self.real_ip else {
            for directive in find_all(&self.http, servers, &["set_real_ip_from"]) {
                notes.needed(directive, "all servers must trust the same networks and header");
            }
            return;
        };
        let networks: Vec<_> = networks.iter().cloned().collect();
        if header == "proxy_protocol" {
            self.proxy.set("accept-proxy-protocol-from", networks);
        } else {
            self.proxy.set("accept-forwarded-from", networks);
            self.proxy.set("forwarded-header", &**header);
            if !is_recursive {
                self.proxy.set("forwarded-address", "last");
            }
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
        let is_default = |time: &Duration| key == "header" && *time == Duration::from_secs(10);
        if let Some(longest) = longest.filter(|time| !is_default(time)) {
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
        let is_recursive = scope.is_on("real_ip_recursive");
        Some(Self { networks, header: header.to_ascii_lowercase(), is_recursive })
    }
}

/// Whether a server passes on or tests the addresses of its clients.
fn forwards(server: &Scope<'_>) -> bool {
    let inherited = ["allow", "auth_request", "deny", "limit_req"];
    let names = [&inherited[..], &["grpc_pass", "proxy_pass"]].concat();
    server.innermost(&inherited).is_some()
        || !syntax::find_all(vec![server.block()], &names).is_empty()
}

/// Returns the directives with these names in `http` itself, and at any depth in `servers`.
fn find_all<'a>(http: &Scope<'a>, servers: &[&Scope<'a>], names: &[&str]) -> Vec<&'a Directive> {
    let mut found: Vec<_> = names.iter().flat_map(|name| http.own(name)).copied().collect();
    found.extend(syntax::find_all(servers.iter().map(|server| server.block()).collect(), names));
    found
}

/// Returns the value of a parameter like `zone=`.
pub(super) fn parameter<'a>(directive: &'a Directive, prefix: &str) -> Option<&'a str> {
    directive.arguments().into_iter().find_map(|argument| argument.strip_prefix(prefix))
}
