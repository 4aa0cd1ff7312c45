//! The servers of a `stream` block, which become `[[stream]]` and `[[passthrough]]` tables.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use super::access::{self, Addresses};
use super::action::Keys;
use super::certificate::Certificates;
use super::directives::is_listed;
use super::document::Table;
use super::hosts::UNNAMED_HOST;
use super::listen;
use super::names::Names;
use super::notes::{Note, Notes};
use super::scope::Scope;
use super::server::Server;
use super::site::one_or_more;
use super::syntax::Directive;
use super::units;
use super::upstream::Upstreams;
use super::variables::{SiteFacts, Variables};
use crate::config::{Config, HostPattern};

/// The default of `proxy_timeout`.
const DEFAULT_IDLE: Duration = Duration::from_secs(10 * 60);

const TRANSLATED: &str = "
    allow deny listen map proxy_next_upstream proxy_next_upstream_timeout proxy_next_upstream_tries
    proxy_pass proxy_protocol proxy_ssl proxy_ssl_certificate proxy_ssl_name
    proxy_ssl_trusted_certificate proxy_ssl_verify proxy_timeout server server_name ssl_alpn
    ssl_certificate ssl_certificate_key ssl_client_certificate ssl_crl ssl_ocsp ssl_preread
    ssl_protocols ssl_stapling_file ssl_trusted_certificate ssl_verify_client ssl_verify_depth
    upstream";

const UNNEEDED: &str = "
    access_log error_log limit_conn_log_level limit_conn_zone log_format map_hash_*
    open_log_file_cache preread_* proxy_buffer_size proxy_half_close proxy_protocol_timeout
    proxy_socket_* proxy_ssl_certificate_* proxy_ssl_ciphers proxy_ssl_protocols
    proxy_ssl_server_name proxy_ssl_session_reuse resolver* server_names_hash_* ssl_certificate_*
    ssl_ciphers ssl_dhparam ssl_ecdh_curve ssl_prefer_server_ciphers ssl_session_* ssl_stapling*
    tcp_nodelay variables_hash_*";

const IGNORED: &str = "
    proxy_bind proxy_connect_timeout proxy_download_rate proxy_ssl_verify_depth proxy_upload_rate
    ssl_conf_command ssl_handshake_timeout ssl_password_file";

/// Translates the servers of `stream`.
pub(super) struct Streams<'a, 'b> {
    pub(super) directory: &'b Path,
    pub(super) certificates: &'b Certificates<'b>,
    pub(super) upstreams: &'b Upstreams<'a>,
    pub(super) notes: &'b Notes,
}

/// A server with `ssl_preread`, which chooses the destination by SNI.
pub(super) struct Router<'a> {
    pub(super) addresses: BTreeSet<SocketAddr>,
    pass: &'a Directive,
    /// The address of each host's server.
    hosts: BTreeMap<String, &'a str>,
    default: Option<&'a str>,
}

impl<'a> Streams<'a, '_> {
    /// Returns the table of a server that terminates TLS. `is_free` tells unused addresses.
    pub(super) fn stream(
        &self,
        server: &Server<'a>,
        is_free: impl Fn(SocketAddr) -> bool,
    ) -> Result<(Vec<String>, Table), Note> {
        let Server { directive, scope, .. } = server;
        let (addresses, pass) = self.common(server)?;
        if let Some(listen) = server.listens.iter().find(|listen| !listen.has("ssl")) {
            return Err(Note::refused(listen.directive, "only streams with TLS are supported"));
        }
        if !addresses.iter().all(|address| is_free(*address)) {
            return Err(Note::refused(directive, "its address is in use; see docs/streams.md"));
        }
        let sources = self.certificates.sources(directive, scope)?;
        let names = Names::new(server, self.notes).hosts.into_iter().map(|(host, _)| host);
        let mut hosts: Vec<_> = names.collect();
        if hosts.is_empty() {
            hosts = self.certificates.names(&sources).unwrap_or_default();
        }
        let mut seen = HashSet::new();
        hosts.retain(|host| seen.insert(host.clone()));
        if hosts.is_empty() {
            self.notes.changed(directive, "replace its host by a name of its certificate");
            hosts.push(UNNAMED_HOST.to_owned());
        }
        let variables = Variables::new(SiteFacts::default(), &self.notes.budget);
        let authority = variables.constant(pass, pass.value())?;
        let to = self.upstreams.stream_destination(pass, &authority, scope, &variables, self.notes);
        let mut keys = Keys::default();
        keys.set("listen", addresses.iter().map(ToString::to_string).collect::<Vec<_>>());
        keys.set("host", one_or_more(hosts.clone()));
        keys.set("cert", "/a.pem");
        keys.set("to", to?);
        keys.set("default", true);
        keys.extend(server.tls(self.directory, self.notes)?);
        match access::addresses(scope)? {
            Addresses::All => {}
            Addresses::None => keys.set("deny", vec!["0.0.0.0/0", "::/0"]),
            Addresses::Some(rules) => keys.extend(rules),
        }
        keys.set_list("alpn", scope.get("ssl_alpn").map(Directive::arguments).unwrap_or_default());
        let idle = scope.get("proxy_timeout").and_then(|timeout| units::time(timeout.value()));
        keys.set("idle", units::timeout(idle.unwrap_or(DEFAULT_IDLE)));
        keys.extend(self.proxy_protocol(scope));
        let mut table = Table::new("[[stream]]", directive, keys);
        let mut text = table.to_string();
        for name in table.keys.upstream_names() {
            text += &format!("[[upstream]]\nname = '{name}'\nservers = ['tcp://localhost:1']\n");
        }
        Config::parse(&text).map_err(|error| Note::refused(directive, error.message()))?;
        let cert = self.certificates.use_for(&hosts[0], &sources, scope, self.notes);
        table.keys.set("cert", one_or_more(cert));
        Ok((hosts, table))
    }

    /// Reads a server with `ssl_preread`, whose `proxy_pass` must be a `map` of the server name.
    pub(super) fn router(&self, server: &Server<'a>) -> Result<Router<'a>, Note> {
        let scope = &server.scope;
        let (addresses, pass) = self.common(server)?;
        if let Some(rule) = scope.get("deny") {
            return Err(Note::refused(rule, "a passthrough can't restrict its clients"));
        }
        let arguments = ["$ssl_preread_server_name", pass.value()];
        let map = scope.all("map").iter().find(|map| map.arguments() == arguments);
        let reason = "it must be a `map` of $ssl_preread_server_name; see [[passthrough]]";
        let entries = map.ok_or_else(|| Note::refused(pass, reason))?.children();
        let has_wildcards = entries.iter().any(|entry| entry.name == "hostnames");
        let mut router = Router { addresses, pass, hosts: BTreeMap::new(), default: None };
        for entry in entries.iter().filter(|entry| !entry.value().is_empty()) {
            let target = self.upstreams.stream_server(entry.value()).filter(|it| !it.contains('$'));
            let mut names = vec![entry.name.clone()];
            if let Some(domain) = entry.name.strip_prefix('.').filter(|_| has_wildcards) {
                names = vec![domain.to_owned(), format!("*.{domain}")];
            }
            for name in names.iter().take_while(|_| self.notes.budget.hold(512)) {
                let host = name.parse::<HostPattern>().ok();
                let host = host.filter(|it| !it.is_any() && (has_wildcards || !name.contains('*')));
                match (target, host) {
                    (Some(target), _) if name == "default" => router.default = Some(target),
                    (Some(target), Some(host)) => {
                        router.hosts.insert(host.to_string(), target);
                    }
                    _ => return Err(Note::refused(entry, "it must map a host to one server")),
                }
            }
        }
        Ok(router)
    }

    /// Returns the passthroughs of a router, without the hosts for which `is_own` returns `true`,
    /// given their destination.
    pub(super) fn passthroughs(
        &self,
        server: &Server<'a>,
        router: &Router<'a>,
        is_own: impl Fn(Option<&str>, &str) -> bool,
    ) -> Result<Vec<Table>, Note> {
        if router.default.is_some_and(|target| !is_own(None, target)) {
            self.notes.add(Note::refused(router.pass, "only the listed names are passed through"));
        }
        let mut by_target = BTreeMap::<_, Vec<_>>::new();
        for (host, target) in router.hosts.iter().filter(|(host, to)| !is_own(Some(host), to)) {
            by_target.entry(*target).or_default().push(host.clone());
        }
        let table = |(target, hosts): (&str, Vec<String>)| {
            let scheme = if target.starts_with("unix:") { "" } else { "tcp://" };
            let mut keys = Keys::default();
            keys.set("host", one_or_more(hosts));
            keys.set("to", format!("{scheme}{target}"));
            keys.extend(self.proxy_protocol(&server.scope));
            let table = Table::new("[[passthrough]]", server.directive, keys);
            let parsed = Config::parse(&table.to_string());
            parsed.map(|_| table).map_err(|error| Note::refused(router.pass, error.message()))
        };
        by_target.into_iter().map(table).collect()
    }

    /// Reports the directives of a server, and returns its addresses and its `proxy_pass`.
    fn common(&self, server: &Server<'a>) -> Result<(BTreeSet<SocketAddr>, &'a Directive), Note> {
        for directive in server.scope.levels().flat_map(Scope::block) {
            match &*directive.name {
                name if !self.notes.budget.step(40) || is_listed(name, TRANSLATED) => {}
                name if is_listed(name, UNNEEDED) => self.notes.unneeded(directive, ""),
                name if is_listed(name, IGNORED) => {
                    self.notes.ignored(directive, "streams have no such setting");
                }
                "limit_conn" => {
                    self.notes.needed(directive, "see `connections-per-ip` in [limits]");
                }
                _ => return Err(Note::refused(directive, "it is not supported in a stream")),
            }
        }
        let mut addresses = BTreeSet::new();
        for listen in &server.listens {
            let address =
                listen.address.filter(|_| !listen.has("udp") && !listen.has("proxy_protocol"));
            let reason = "only TCP addresses without a PROXY header are imported";
            addresses.insert(address.ok_or_else(|| Note::refused(listen.directive, reason))?);
        }
        let all = addresses.clone();
        addresses
            .retain(|it| listen::wildcard(*it).is_none_or(|wildcard| !all.contains(&wildcard)));
        let pass = server.scope.get("proxy_pass");
        Ok((
            addresses,
            pass.ok_or_else(|| Note::refused(server.directive, "it has no proxy_pass"))?,
        ))
    }

    fn proxy_protocol(&self, scope: &Scope<'a>) -> Keys {
        let mut keys = Keys::default();
        if let Some(directive) = scope.get("proxy_protocol").filter(|it| it.value() != "off") {
            self.notes.changed(directive, "the server must accept version 2 of the PROXY protocol");
            keys.set("proxy-protocol", "v2");
        }
        keys
    }
}

impl Router<'_> {
    /// Returns the address to which it forwards the connections for `host`.
    pub(super) fn target(&self, host: &str) -> Option<&str> {
        let wildcard = || self.hosts.get(&format!("*.{}", host.split_once('.')?.1));
        self.hosts.get(host).or_else(wildcard).copied().or(self.default)
    }
}
