//! The access control keys of sites and routes.

mod service;
mod warnings;

use std::collections::HashSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;

use http::HeaderValue;
use schemars::JsonSchema;
use serde::de::value::StringDeserializer;
use serde::{Deserialize, Deserializer};

pub use service::{AuthService, CopiedHeader};
pub(super) use warnings::{ineffective_defaults, warnings};

use super::network::{self, Network};
use super::violation::Violation;
use super::{Config, Destination, SiteSettings};

/// The checks that a request must pass.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AccessRules {
    /// A client must pass each of them.
    pub addresses: Vec<AddressFilter>,
    pub password_file: Option<PathBuf>,
    pub service: Option<AuthService>,
    /// The networks that skip the password and the service.
    pub exempt: Vec<Network>,
    /// Whether the request must come from an upstream's `X-Accel-Redirect`.
    pub is_internal: bool,
}

/// The keys `allow` and `deny` of one table, and their files.
#[derive(Clone, Copy)]
pub(super) struct AddressLists<'a> {
    pub(super) allow: Option<&'a [Network]>,
    pub(super) deny: Option<&'a [Network]>,
    pub(super) allow_files: &'a [PathBuf],
    pub(super) deny_files: &'a [PathBuf],
}

/// The `allow` and `deny` lists of one table, combined.
#[derive(Debug, Clone, PartialEq)]
pub struct AddressFilter {
    /// Each network, and whether it is allowed. The first match decides.
    networks: Vec<(Network, bool)>,
    allows_others: bool,
    pub allow_files: Vec<PathBuf>,
    pub deny_files: Vec<PathBuf>,
}

/// The name that a password prompt shows (RFC 7617, section 2).
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema)]
#[schemars(inline, with = "String")]
pub struct Realm {
    /// The value of `WWW-Authenticate`.
    pub challenge: HeaderValue,
}

/// Error parsing the value of an access control key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidAccessSetting(String);

impl AccessRules {
    pub(super) fn from_settings(settings: &SiteSettings) -> Self {
        let has_login = settings.basic_auth.is_some() || settings.forward_auth.is_some();
        let exempt = settings.auth_exempt.iter().flatten().filter(|_| has_login);
        Self {
            addresses: settings.addresses(),
            exempt: exempt.map(Network::canonical).collect(),
            password_file: settings.basic_auth.clone(),
            service: settings.forward_auth.clone(),
            is_internal: settings.is_internal,
        }
    }
}

impl AddressLists<'_> {
    pub(super) fn are_set(self) -> bool {
        self.has_allow() || self.deny.is_some() || !self.deny_files.is_empty()
    }

    pub(super) fn has_allow(self) -> bool {
        self.allow.is_some() || !self.allow_files.is_empty()
    }

    /// Whether the table has `deny = []`.
    pub(super) fn lifts_outer(self) -> bool {
        self.deny.is_some_and(<[_]>::is_empty)
    }

    /// Returns the part of the enclosing tables' lists that still applies beside these.
    pub(super) fn keep(self, outer: Vec<AddressFilter>) -> Vec<AddressFilter> {
        if self.lifts_outer() {
            Vec::new()
        } else if self.has_allow() {
            outer.iter().filter_map(AddressFilter::deny_list).collect()
        } else {
            outer
        }
    }

    /// Returns `None` if the lists allow every address.
    pub(super) fn filter(self) -> Option<AddressFilter> {
        let Self { deny, allow_files, deny_files, .. } = self;
        let allow = self.allow.or(allow_files.first().map(|_| &[][..]));
        let allowed = allow.unwrap_or_default().iter().map(|network| (network.canonical(), true));
        let denied = deny.unwrap_or_default().iter().map(|network| (network.canonical(), false));
        let mut networks: Vec<_> = denied.chain(allowed).collect();
        // The sort is stable, so `deny` wins a tie.
        networks.sort_by_key(|(network, _)| std::cmp::Reverse(network.prefix_length()));
        let allows_family = |address: IpAddr| {
            let covers =
                |network: &Network| network.prefix_length() == 0 && network.contains(address);
            allow.is_none_or(|allow| allow.iter().any(|network| covers(&network.canonical())))
        };
        let is_open = networks.iter().all(|&(_, is_allowed)| is_allowed)
            && deny_files.is_empty()
            && allows_family([0u8; 4].into())
            && allows_family([0u8; 16].into());
        (!is_open).then(|| AddressFilter {
            networks,
            allows_others: allow.is_none(),
            allow_files: allow_files.to_vec(),
            deny_files: deny_files.to_vec(),
        })
    }
}

impl AddressFilter {
    /// Returns the networks of `allow`.
    pub fn allowed(&self) -> impl Iterator<Item = &Network> {
        self.networks.iter().filter(|it| it.1).map(|it| &it.0)
    }

    /// Returns the networks of `deny`.
    pub fn denied(&self) -> impl Iterator<Item = &Network> {
        self.networks.iter().filter(|it| !it.1).map(|it| &it.0)
    }

    /// Whether clients that no list names are refused.
    pub fn has_allow_list(&self) -> bool {
        !self.allows_others
    }

    pub fn has_deny_list(&self) -> bool {
        self.denied().next().is_some() || !self.deny_files.is_empty()
    }

    /// Returns the deny list, if there is one. The allow list then only makes exceptions to it.
    pub fn deny_list(&self) -> Option<Self> {
        self.has_deny_list().then(|| Self { allows_others: true, ..self.clone() })
    }

    /// Whether `other` has these lists, or only their deny list.
    pub fn implies(&self, other: &Self) -> bool {
        self == other || self.deny_list().as_ref() == Some(other)
    }

    /// `allowed` and `denied` are the lengths of the longest prefixes that match in the files.
    #[inline]
    pub fn allows(&self, address: IpAddr, mut allowed: Option<u8>, mut denied: Option<u8>) -> bool {
        if let Some((network, is_allowed)) = self.networks.iter().find(|it| it.0.contains(address))
        {
            let longest = if *is_allowed { &mut allowed } else { &mut denied };
            *longest = Some(network.prefix_length()).max(*longest);
        }
        allowed > denied || (denied.is_none() && self.allows_others)
    }
}

impl Default for Realm {
    fn default() -> Self {
        Self { challenge: HeaderValue::from_static("Basic realm=\"Restricted\"") }
    }
}

impl FromStr for Realm {
    type Err = InvalidAccessSetting;

    fn from_str(text: &str) -> Result<Self, InvalidAccessSetting> {
        let escaped = text.replace('\\', "\\\\").replace('"', "\\\"");
        HeaderValue::from_bytes(format!("Basic realm=\"{escaped}\"").as_bytes())
            .map(|challenge| Self { challenge })
            .map_err(|_| InvalidAccessSetting("a realm can't have control characters".to_owned()))
    }
}

impl<'de> Deserialize<'de> for Realm {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// Checks that the upstreams named in `forward-auth` exist.
pub(super) fn validate(config: &Config) -> Result<(), Violation> {
    let names: HashSet<_> = config.upstreams.iter().map(|upstream| &upstream.name).collect();
    let sites = config.sites.iter().map(|site| site.forward_auth.as_ref());
    let routes = config.route_rules.iter().map(|rule| rule.forward_auth.as_ref()?.as_ref());
    let sites = sites.enumerate().map(|service| ("site", service));
    let routes = routes.enumerate().map(|service| ("route", service));
    for (table, (index, service)) in sites.chain(routes) {
        if let Some(AuthService { destination: Destination::Upstream(name), .. }) = service
            && !names.contains(name)
        {
            let message = format!(
                "forward-auth: there is no [[upstream]] named {name}; write such a name and a \
                 path, or a URL like http://127.0.0.1:4180/oauth2/auth"
            );
            return Err(Violation::at_table(table, index, message));
        }
    }
    Ok(())
}

/// Deserializes `allow` or `deny`.
pub(super) fn networks<'de, D: Deserializer<'de>>(
    source: D,
) -> Result<Option<Vec<Network>>, D::Error> {
    network::list(source).map(Some)
}

/// Deserializes a site's key that may be "off".
pub(super) fn unless_off<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    source: D,
) -> Result<Option<T>, D::Error> {
    let text = String::deserialize(source)?;
    match &*text {
        "off" => Ok(None),
        "" => Err(serde::de::Error::custom("the value is empty; to disable it, write \"off\"")),
        _ => T::deserialize(StringDeserializer::new(text)).map(Some),
    }
}

/// Deserializes a route's key that may be "off".
#[expect(clippy::option_option, reason = "\"off\" differs from an absent key")]
pub(super) fn override_or_off<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    source: D,
) -> Result<Option<Option<T>>, D::Error> {
    unless_off(source).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(keys: &str) -> Result<Config, String> {
        Config::parse(&format!(
            "[[site]]\nhost = 'a.example'\ncert = '/c'\nto = 'http://b'\n{keys}"
        ))
        .map_err(|error| error.to_string())
    }

    fn filter(keys: &str) -> Option<AddressFilter> {
        AccessRules::from_settings(&parse(keys).unwrap().sites[0]).addresses.pop()
    }

    #[test]
    fn the_most_specific_network_decides() {
        let nested = "allow = ['10.0.0.0/8', '10.1.2.3']\ndeny = ['10.1.0.0/16']";
        for (keys, allowed, denied) in [
            (nested, &["10.0.0.1", "10.1.2.3"][..], &["10.1.0.1", "11.0.0.1", "::1"][..]),
            ("deny = ['10.0.0.0/8']", &["11.0.0.1", "::1"], &["10.0.0.1", "::ffff:10.0.0.1"]),
            ("deny = ['::ffff:10.0.0.0/104']", &["11.0.0.1"], &["10.0.0.1", "::ffff:10.0.0.1"]),
            ("allow = ['10.0.0.1']\ndeny = ['10.0.0.1']", &[], &["10.0.0.1"]),
            ("allow = ['::/0']", &["2001:db8::1"], &["10.0.0.1", "::ffff:10.0.0.1"]),
            ("allow = []", &[], &["10.0.0.1", "::1"]),
        ] {
            let filter = filter(keys).unwrap();
            let allows = |address: &&str| filter.allows(address.parse().unwrap(), None, None);
            assert!(allowed.iter().all(allows) && !denied.iter().any(allows), "{keys}");
        }
        for open in ["", "deny = []", "allow = ['0.0.0.0/0', '::/0']"] {
            assert_eq!(filter(open), None, "{open}");
        }
    }

    #[test]
    fn deny_lists_accumulate_and_keep_an_allow_list() {
        let office = "allow = ['10.1.0.0/16']";
        let excepted = "allow = ['10.1.0.0/16', '10.1.9.1']\ndeny = ['10.1.9.0/24']";
        let clients = ["10.1.0.1", "10.1.9.1", "10.1.9.2", "192.0.2.1"];
        for (outer, inner, expected) in [
            (office, "deny = ['10.1.9.0/24']", [true, false, false, false]),
            (office, "allow = ['192.0.2.0/24']", [false, false, false, true]),
            ("deny = ['10.1.9.0/24']", office, [true, false, false, false]),
            ("deny = ['10.1.9.0/24']", "allow = ['10.1.9.1']", [false; 4]),
            ("deny = ['10.1.9.1']", "deny = ['10.1.9.2']", [true, false, false, true]),
            (excepted, "allow = ['0.0.0.0/0']", [true, true, false, true]),
            (excepted, "deny = []", [true; 4]),
            (excepted, "deny = []\nallow = ['10.1.9.2']", [false, false, true, false]),
        ] {
            let route = "[[route]]\nsite = 'a.example'\npath = '/a'";
            for keys in [
                format!("{inner}\n{route}\nhsts = 'off'\n[site-defaults]\n{outer}"),
                format!("{route}\n{inner}\n[site-defaults]\n{outer}"),
                format!("{outer}\n{route}\n{inner}"),
            ] {
                let config = parse(&keys).unwrap();
                let filters = config.route_rules[0].apply(&config.sites[0]).addresses();
                let allows = |client: &str| {
                    filters.iter().all(|it| it.allows(client.parse().unwrap(), None, None))
                };
                assert_eq!(clients.map(allows), expected, "{keys}");
            }
        }
    }

    #[test]
    fn the_files_of_the_defaults_are_watched_beside_those_of_a_site() {
        let config = parse("deny-file = '/a'\n[site-defaults]\nallow-file = '/b'").unwrap();
        let files: Vec<_> = config.files().collect();
        assert!(files.contains(&"/a".into()) && files.contains(&"/b".into()), "{files:?}");
    }

    #[test]
    fn a_site_inherits_all_files() {
        let config = parse("[site-defaults]\ndeny-file = ['/a', '/b']").unwrap();
        assert_eq!(config.sites[0].deny_files, ["/a", "/b"].map(PathBuf::from));
        assert_eq!(config.network_files().count(), 2);
    }

    #[test]
    fn a_realm_is_quoted() {
        let realm: Realm = r#"a "b" \"#.parse().unwrap();
        assert_eq!(realm.challenge, r#"Basic realm="a \"b\" \\""#);
    }

    #[test]
    fn invalid_settings_are_rejected_with_advice() {
        let route = "[[route]]\nsite = 'a.example'\npath = '/a'";
        for (keys, expected) in [
            ("allow = ['all']", "is not a network"),
            ("cors = { origins = ['*'], credentials = true }", "list the origins"),
            ("cors = { origins = ['null'] }", "every website"),
            ("cors = { origins = ['https://*.a.example'] }", "is not an origin"),
            ("cors = { origins = ['https://a.example/app'] }", "is not an origin"),
            ("cors = { origins = ['a.example'] }", "is not an origin"),
            ("cors = { origins = ['*'], methods = ['GET, PUT'] }", "separately"),
            ("cors = { origins = ['*'], headers = ['*'] }", "omit"),
            ("deny-file = []", "at least one file"),
            ("access-log = '/log/$host'", "variables"),
            ("intercept-errors = [200]", "400"),
            ("basic-auth = ''", "write \"off\""),
            ("basic-auth-realm = \"a\\nb\"", "control characters"),
            ("forward-auth = '/oauth2/auth'", "write it as"),
            ("forward-auth = '127.0.0.1:4180/auth'", "write it as"),
            ("forward-auth = 'http://a/auth?rd=$request_uri'", "variables"),
            ("forward-auth = 'sso/auth'", "no [[upstream]] named sso"),
            ("forward-auth-headers = ['Content-Length']", "only the proxy"),
            ("forward-auth-headers = ['X-User>Host']", "only the proxy"),
            ("auth_basic = 'Staff'", "`basic-auth`"),
            ("auth_basic_user_file = '/f'", "`basic-auth`"),
            ("auth_request = '/auth'", "`forward-auth`"),
            ("copy_headers = []", "`forward-auth-headers`"),
            ("whitelist = []", "`allow`"),
        ] {
            for keys in [keys.to_owned(), format!("{route}\n{keys}")] {
                let error = parse(&keys).unwrap_err();
                assert!(error.contains(expected), "{keys}: {error}");
            }
        }
    }

    #[test]
    fn password_files_are_watched() {
        let keys =
            "basic-auth = '/p'\n[[route]]\nsite = 'a.example'\npath = '/a'\nbasic-auth = '/q'";
        let files: Vec<_> = parse(keys).unwrap().files().collect();
        assert!(files.contains(&"/p".into()) && files.contains(&"/q".into()), "{files:?}");
    }
}
