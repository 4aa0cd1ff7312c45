//! `set_real_ip_from`. nginx has it for each block, but the proxy trusts a load balancer for all
//! sites or for none.

use std::cell::Cell;
use std::collections::BTreeSet;

use super::access::Network;
use super::action::{Action, Keys};
use super::notes::{Note, Notes};
use super::route_table::Route;
use super::scope::Scope;
use super::syntax::{self, Directive};

const DIRECTIVES: [&str; 3] = ["real_ip_header", "real_ip_recursive", "set_real_ip_from"];

/// The load balancers that the proxy trusts.
pub(super) struct Trust {
    shared: Option<RealIp>,
    has_proxy_protocol: bool,
    /// Whether a server that does not trust them uses the client's address.
    pub(super) has_conflict: Cell<bool>,
}

/// The trusted load balancers, and where they report the client's address.
#[derive(PartialEq)]
struct RealIp {
    networks: BTreeSet<String>,
    header: String,
    /// Whether trusted addresses in the header are skipped.
    is_recursive: bool,
}

impl Trust {
    /// Trusts the load balancers on which all `servers` with `set_real_ip_from` agree.
    pub(super) fn new(servers: &[&Scope<'_>], has_proxy_protocol: bool) -> Self {
        let mut trust = Self { shared: None, has_proxy_protocol, has_conflict: Cell::new(false) };
        let mut all = servers.iter().filter_map(|server| trust.of_server(server));
        let shared = all.next().filter(|first| all.all(|other| other == *first));
        trust.shared = shared;
        trust
    }

    /// Returns the keys of `[proxy]`.
    pub(super) fn keys(&self) -> Keys {
        let mut keys = Keys::default();
        let Some(RealIp { networks, header, is_recursive }) = &self.shared else { return keys };
        let networks: Vec<_> = networks.iter().cloned().collect();
        if header == "proxy_protocol" {
            keys.set("accept-proxy-protocol-from", networks);
        } else {
            keys.set("accept-forwarded-from", networks);
            keys.set("forwarded-header", &**header);
            if !is_recursive {
                keys.set("forwarded-address", "last");
            }
        }
        keys
    }

    /// Refuses the routes of a server that would test another address than nginx does.
    pub(super) fn check<'a>(&self, server: &Scope<'a>, routes: &mut [Route<'a>], notes: &Notes) {
        let mut sources = syntax::find_all(vec![server.block()], &["set_real_ip_from"]);
        sources.extend(server.get("set_real_ip_from"));
        let Some(&source) = sources.first() else {
            let is_affected = self.shared.is_some() && routes.iter().any(uses_address);
            return self.has_conflict.set(self.has_conflict.get() || is_affected);
        };
        if self.shared.is_some() && self.of_server(server) == self.shared {
            return;
        }
        notes.needed(source, "all servers and locations must trust the same networks and header");
        for route in routes.iter_mut().filter(|route| tests_address(route)) {
            let reason = Note::refused(source, "the client's address would be another one");
            route.selector.remove(&["match-clients"]);
            route.action = Action::refusal(route.action.source, reason, notes);
        }
    }

    /// Returns `None` if a server trusts nobody or a host name, or if its locations differ.
    fn of_server(&self, server: &Scope<'_>) -> Option<RealIp> {
        let trusted = server.all("set_real_ip_from").iter().filter(|from| from.value() != "unix:");
        let networks = trusted.map(|from| Some(Network::parse(from.value())?.to_string()));
        let networks = networks.collect::<Option<BTreeSet<_>>>().filter(|all| !all.is_empty())?;
        let header = server.get("real_ip_header").map_or("X-Real-IP", Directive::value);
        let header = header.to_ascii_lowercase();
        let locations = server.own("location").iter().map(|it| it.children()).collect();
        let is_supported = syntax::find_all(locations, &DIRECTIVES).is_empty()
            && (self.has_proxy_protocol || header != "proxy_protocol");
        let is_recursive = server.is_on("real_ip_recursive");
        is_supported.then_some(RealIp { networks, header, is_recursive })
    }
}

fn tests_address(Route { selector, action, .. }: &Route<'_>) -> bool {
    selector.get("match-clients").is_some() || !action.keys.select(&["allow", "deny"]).is_empty()
}

/// Whether a route tests, counts or passes on the client's address.
fn uses_address(route: &Route<'_>) -> bool {
    let text = format!("{:?}{:?}", route.selector, route.action.keys).to_ascii_lowercase();
    tests_address(route)
        || route.action.forwards()
        || !route.action.keys.select(&["forward-auth", "rate-limits"]).is_empty()
        || ["remote_addr", "forwarded", "real_ip", "real-ip"].iter().any(|it| text.contains(it))
}
