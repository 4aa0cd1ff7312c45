//! `allow`, `deny`, `auth_basic` and `satisfy`, and the headers for `auth_request`.

use std::collections::{BTreeSet, HashSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use super::action::Keys;
use super::budget::Budget;
use super::explore::Check;
use super::headers;
use super::notes::{Note, Notes};
use super::scope::Scope;
use super::syntax::Directive;
use super::variables::{self, Variables};
use crate::config::{self, MAX_NETWORKS};

/// The headers that the proxy sends to an authentication service, with their values in nginx.
const AUTH_HEADERS: &[(&str, &[&str])] = &[
    ("x-forwarded-for", &["$remote_addr", "$proxy_add_x_forwarded_for"]),
    ("x-forwarded-host", &["$host", "$http_host"]),
    ("x-forwarded-method", &["$request_method"]),
    ("x-forwarded-proto", &["https"]),
    ("x-forwarded-uri", &["$request_uri"]),
    ("x-original-method", &["$request_method"]),
    ("x-original-uri", &["$request_uri"]),
    ("x-original-url", &["https://$host$request_uri", "https://$http_host$request_uri"]),
    ("x-real-ip", &["$remote_addr"]),
];

/// Headers that only tell an authentication service that the client uses TLS.
const TLS_HEADERS: [(&str, &str); 2] = [("x-forwarded-ssl", "on"), ("x-scheme", "https")];

/// The meaning of a block's `allow` and `deny` directives.
pub(super) enum Addresses {
    All,
    None,
    /// The keys `allow` and `deny`.
    Some(Keys),
}

/// An IP network without host bits.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Network {
    address: IpAddr,
    pub(super) length: u32,
}

/// Whether passing one of several checks is enough. Fails if those are not the address and a login.
pub(super) fn satisfies_any(scope: &Scope<'_>, variables: &Variables<'_>) -> Result<bool, Note> {
    let Some(satisfy) = scope.with_value("satisfy", "any") else { return Ok(false) };
    let has_service = scope.get("auth_request").is_some_and(|auth| auth.value() != "off");
    match (realm(scope, variables)?.is_some(), has_service) {
        (true, true) => Err(Note::refused(satisfy, "the proxy requires both logins")),
        (has_password, has_service) => Ok(has_password || has_service),
    }
}

/// Whether the first of `allow` and `deny` that matches the client is an `allow`.
pub(super) fn is_allowed(scope: &Scope<'_>, variables: &Variables<'_>) -> Result<bool, Note> {
    let directives = address_rules(scope);
    for run in directives.chunk_by(|a, b| a.name == b.name) {
        let mut all: Vec<Network> = Vec::new();
        for directive in run {
            all.extend(networks(directive)?);
        }
        let texts = all.iter().map(ToString::to_string).collect();
        if all.ends_with(&Network::ALL)
            || (!all.is_empty() && variables.decide(Check::Clients(texts)))
        {
            return Ok(run[0].name == "allow");
        }
    }
    Ok(false)
}

/// Returns the `allow` and `deny` directives that apply, in the order of the file.
fn address_rules<'a>(scope: &Scope<'a>) -> Vec<&'a Directive> {
    let Some(owner) = scope.innermost(&["allow", "deny"]) else { return Vec::new() };
    let mut directives = [owner.own("allow"), owner.own("deny")].concat();
    // They are elements of one slice.
    directives.sort_by_key(|directive| std::ptr::from_ref(*directive));
    directives
}

fn networks(directive: &Directive) -> Result<Vec<Network>, Note> {
    Ok(match directive.arguments()[..] {
        ["all"] => Network::ALL.to_vec(),
        ["unix:"] => Vec::new(),
        [text] => vec![Network::parse(text).ok_or_else(|| Note::invalid(directive))?],
        _ => return Err(Note::invalid(directive)),
    })
}

/// Translates `allow` and `deny`. nginx applies the first match, and the proxy the most specific
/// one. They agree once the networks within an earlier one are dropped.
pub(super) fn addresses(scope: &Scope<'_>) -> Result<Addresses, Note> {
    let mut rules: Vec<(Network, bool)> = Vec::new();
    let mut earlier = HashSet::new();
    let mut lengths = BTreeSet::<u32>::new();
    let mut add = |network: Network, is_allowed| {
        let mut shorter = lengths.range(..=network.length);
        if !shorter.any(|&length| earlier.contains(&network.widen(length))) {
            earlier.insert(network);
            lengths.insert(network.length);
            rules.push((network, is_allowed));
        }
    };
    for directive in address_rules(scope) {
        for network in networks(directive)? {
            add(network, directive.name == "allow");
        }
    }
    for network in Network::ALL {
        add(network, true);
    }
    let (allowed, denied): (Vec<_>, Vec<_>) = rules.iter().partition(|(_, is_allowed)| *is_allowed);
    if denied.is_empty() {
        return Ok(Addresses::All);
    }
    if allowed.is_empty() {
        return Ok(Addresses::None);
    }
    let texts = |rules: &[(Network, bool)]| -> Vec<String> {
        rules.iter().map(|(network, _)| network.to_string()).collect()
    };
    let mut keys = Keys::default();
    // Without `allow`, the proxy admits all other clients. With it, it denies them.
    if allowed.iter().map(|(network, _)| *network).ne(Network::ALL) {
        keys.set("allow", texts(&allowed));
    }
    let denied: Vec<_> = denied.into_iter().filter(|(network, _)| network.length > 0).collect();
    keys.set_list("deny", texts(&denied));
    Ok(Addresses::Some(keys))
}

/// Returns the value of `allow` that admits all clients.
pub(super) fn everybody() -> Vec<String> {
    Network::ALL.iter().map(ToString::to_string).collect()
}

/// Whether the lists in `own` refuse all clients that the `deny` in `other` refuses. There may be
/// false negatives.
pub(super) fn makes_redundant(own: &Keys, other: &Keys, budget: &Budget) -> bool {
    let set = |keys: &Keys, key| {
        let networks = keys.list(key);
        budget.step(2 * networks.len());
        HashSet::<String>::from_iter(networks)
    };
    let denied = set(other, "deny");
    if denied.is_empty() {
        return true;
    }
    // A narrower network in `allow` is an exception to `deny`.
    let mut exceptions = set(other, "allow");
    exceptions.extend(everybody());
    denied.is_subset(&set(own, "deny")) && set(own, "allow").is_subset(&exceptions)
}

/// Returns an `allow` that admits the same clients as `allow` and `deny` together, unless it would
/// be too long.
pub(super) fn admitted(lists: &Keys, budget: &Budget) -> Option<Vec<String>> {
    let mut rules = Vec::new();
    for (key, is_allowed) in [("deny", false), ("allow", true)] {
        for text in lists.list(key) {
            let canonical = text.parse::<config::Network>().ok()?.canonical();
            rules.push((Network::parse(&canonical.to_string())?, is_allowed));
        }
    }
    let allows_others = lists.get("allow").is_none();
    let mut admitted = Vec::new();
    let mut pending = Vec::from(Network::ALL.map(|all| (all, allows_others, rules.clone())));
    pending.reverse();
    // Halves each network until no rule divides it.
    while let Some((network, mut is_allowed, mut rules)) = pending.pop() {
        if !budget.step(4 + rules.len()) || admitted.len() > MAX_NETWORKS {
            return None;
        }
        if let Some((_, own)) = rules.iter().find(|(other, _)| *other == network) {
            is_allowed = *own;
        }
        rules.retain(|(it, _)| it.length > network.length && it.widen(network.length) == network);
        // The proxy would read these addresses as IPv4.
        let is_mapped = network.length >= 96 && network.address != network.address.to_canonical();
        if rules.iter().any(|(_, inner)| *inner != is_allowed) {
            let [low, high] = network.halves();
            pending.extend([(high, is_allowed, rules.clone()), (low, is_allowed, rules)]);
        } else if is_allowed && !is_mapped {
            admitted.push(network.to_string());
        }
    }
    (admitted.len() <= MAX_NETWORKS).then_some(admitted)
}

/// Translates `auth_basic`. A relative file name starts at `directory`.
pub(super) fn basic_auth(
    scope: &Scope<'_>,
    variables: &Variables,
    directory: &Path,
) -> Result<Keys, Note> {
    let mut keys = Keys::default();
    let Some((directive, realm)) = realm(scope, variables)? else { return Ok(keys) };
    let file = scope.get("auth_basic_user_file");
    let file = file.ok_or_else(|| Note::refused(directive, "auth_basic_user_file is missing"))?;
    variables.check_testable(file)?;
    let path = directory.join(variables.constant(file, file.value())?);
    keys.set("basic-auth", path.display().to_string());
    keys.set("basic-auth-realm", realm);
    Ok(keys)
}

/// Returns the `auth_basic` that applies with its realm, unless that is "off".
fn realm<'a>(
    scope: &Scope<'a>,
    variables: &Variables<'_>,
) -> Result<Option<(&'a Directive, String)>, Note> {
    let Some(directive) = scope.get("auth_basic") else { return Ok(None) };
    variables.check_testable(directive)?;
    let realm = variables.constant(directive, directive.value())?;
    // Unlike a flag, the realm is case-sensitive.
    Ok((realm != "off").then_some((directive, realm)))
}

/// Fails if the location of an `auth_request` sets a header that the proxy does not send. The
/// service would get the client's header of that name instead, and trust it.
pub(super) fn check_auth_headers(
    scope: &Scope<'_>,
    variables: &Variables,
    notes: &Notes,
) -> Result<(), Note> {
    for directive in scope.all("proxy_set_header") {
        let [name, value] = directive.arguments()[..] else { return Err(Note::invalid(directive)) };
        if headers::is_automatic(name) || name.eq_ignore_ascii_case("host") {
            continue;
        }
        let value = variables.template(directive, value)?.replace("$scheme", "https");
        let is_sent = |(header, values): &(&str, &[&str])| {
            name.eq_ignore_ascii_case(header) && values.contains(&&*value)
        };
        let variable = format!("http_{}", name.to_ascii_lowercase().replace('-', "_"));
        let is_unchanged = value.strip_prefix('$') == Some(&*variable);
        if TLS_HEADERS.contains(&(&name.to_ascii_lowercase(), &value)) {
            notes.ignored(directive, "the service gets X-Forwarded-Proto instead");
        } else if is_unchanged || AUTH_HEADERS.iter().any(is_sent) || variable == "http_proxy" {
            continue;
        } else if variables::is_forwarded_header(&variable)
            && !variables.site.has_load_balancer
            && !AUTH_HEADERS.iter().any(|(header, _)| name.eq_ignore_ascii_case(header))
        {
            // The proxy drops the client's header of this name.
            notes.changed(directive, format!("the service does not get {name}"));
        } else {
            let reason =
                format!("`forward-auth` can't set {name}; remove it if the service allows");
            return Err(Note::refused(directive, reason));
        }
    }
    Ok(())
}

impl Network {
    const ALL: [Self; 2] = [
        Self { address: IpAddr::V4(Ipv4Addr::UNSPECIFIED), length: 0 },
        Self { address: IpAddr::V6(Ipv6Addr::UNSPECIFIED), length: 0 },
    ];

    /// Parses an address or a network. Like nginx, it clears the host bits.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (address, length) = text.split_once('/').map_or((text, None), |(a, l)| (a, Some(l)));
        let address: IpAddr = address.parse().ok()?;
        let bits = address_bits(address);
        let length = length.map_or(Some(bits), |length| length.parse().ok())?;
        (length <= bits).then(|| Self { address: truncate(address, length), length })
    }

    /// Returns the network with a shorter prefix that contains this one.
    fn widen(self, length: u32) -> Self {
        Self { address: truncate(self.address, length), length }
    }

    /// Splits a network that has more than one address.
    fn halves(self) -> [Self; 2] {
        let length = self.length + 1;
        let bit = address_bits(self.address) - length;
        let high = match self.address {
            IpAddr::V4(address) => Ipv4Addr::from_bits(address.to_bits() | (1 << bit)).into(),
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() | (1 << bit)).into(),
        };
        [self.address, high].map(|address| Self { address, length })
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.length == address_bits(self.address) {
            true => write!(f, "{}", self.address),
            false => write!(f, "{}/{}", self.address, self.length),
        }
    }
}

fn address_bits(address: IpAddr) -> u32 {
    if address.is_ipv4() { Ipv4Addr::BITS } else { Ipv6Addr::BITS }
}

/// Clears all but the first `length` bits.
fn truncate(address: IpAddr, length: u32) -> IpAddr {
    match address {
        IpAddr::V4(address) => {
            Ipv4Addr::from_bits(address.to_bits() & !u32::MAX.unbounded_shr(length)).into()
        }
        IpAddr::V6(address) => {
            Ipv6Addr::from_bits(address.to_bits() & !u128::MAX.unbounded_shr(length)).into()
        }
    }
}
