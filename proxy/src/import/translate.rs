//! Translates a whole configuration: chooses the servers, and makes a site of each.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;

use super::action::{Action, Case, Keys};
use super::content::Handlers;
use super::directives::{self, Context};
use super::document::{Document, KeyFile, Table};
use super::globals::Globals;
use super::include::Input;
use super::listen::{self, HTTPS_PORT, Listen};
use super::location::Location;
use super::notes::{Note, Notes, Severity};
use super::route_table::{Entry, Matcher};
use super::scope::Scope;
use super::script::Interpreter;
use super::server::Server;
use super::site::{Site, one_or_more};
use super::syntax::{Directive, InputError};
use super::upstream::Upstreams;
use super::variables::Variables;
use super::{internal_redirects, routes};
use crate::certs::chain::Chain;
use crate::config::HostPattern;

/// The host of a default server without a name or a readable certificate (RFC 2606).
const UNNAMED_HOST: &str = "default.invalid";

/// Translates the servers that listen on `address`, or on the most important address.
pub(super) fn translate(
    input: &Input,
    address: Option<SocketAddr>,
) -> Result<Document, InputError> {
    let budget = &input.budget;
    let notes = Notes::new(budget);
    let http_block = input.directives.iter().find(|directive| directive.name == "http");
    let http = Scope::http(http_block.map_or(&input.directives, Directive::children), budget);
    for directive in input.directives.iter().filter(|_| http_block.is_some()) {
        match &*directive.name {
            "http" => {}
            "stream" | "mail" => {
                directives::report(std::slice::from_ref(directive), Context::Http, &notes);
            }
            _ => notes.add(Note::new(Severity::Unneeded, directive, "")),
        }
    }
    directives::report(http.block(), Context::Http, &notes);
    let blocks = http.own("server").iter().take_while(|_| budget.check().is_ok());
    let servers: Vec<_> = blocks.map(|server| Server::new(server, &http)).collect();
    input.file.check(budget)?;
    if servers.is_empty() {
        return Err(input
            .file
            .error("it has no `server` block: name nginx.conf, or a site's file"));
    }
    let selection = Selection::new(&servers, address, &notes);
    input.file.check(budget)?;
    let mut selection = selection.ok_or_else(|| {
        input.file.error("no server has `listen … ssl` for the address of --address")
    })?;
    let scopes: Vec<_> = selection.servers.iter().map(|server| &server.scope).collect();
    let proxy_protocol = selection.listen_with("proxy_protocol");
    let globals = Globals::new(&http, &scopes, proxy_protocol.is_some(), &notes);
    if let Some(listen) =
        proxy_protocol.filter(|_| globals.proxy.get("accept-proxy-protocol-from").is_none())
    {
        notes.changed(listen, "list the load balancers in `accept-proxy-protocol-from`");
    }
    selection.proxy.extend(globals.proxy.clone());
    let proxy = Table::without_source("[proxy]", selection.proxy.clone());
    let upstreams = Upstreams::new(&http, &input.directory);
    let translator = Translator {
        directory: &input.directory,
        port: selection.address.map_or(HTTPS_PORT, |address| address.port()),
        variables: defined_variables(&http, selection.port),
        proxy: &proxy,
        globals: &globals,
        upstreams: &upstreams,
        notes: &notes,
    };
    // In a site's file, the first server is probably not the first of the whole configuration.
    let first = selection.servers.first().map(|server| server.directive);
    let default = selection.default_server().or(first.filter(|_| http_block.is_some()));
    let Sites { tables: sites, key_files, tls } = translator.sites(&selection.servers, default)?;
    input.file.check(budget)?;

    let used: HashSet<_> = sites.iter().flat_map(|table| table.keys.upstream_names()).collect();
    let upstreams = upstreams.tables(|name| used.contains(name));
    let others = [
        ("[tls]", tls),
        ("[timeouts]", globals.timeouts.clone()),
        ("[limits]", globals.limits.clone()),
    ];
    let others = others.into_iter().filter(|(_, keys)| !keys.is_empty());
    let others = others.map(|(header, keys)| Table::without_source(header, keys));
    let tables =
        std::iter::once(proxy.clone()).chain(others).chain(sites).chain(upstreams).collect();
    Ok(Document {
        source: input.file.clone(),
        files: input.files.clone(),
        tables,
        key_files,
        notes: notes.take(),
    })
}

/// The servers that are imported, and their addresses.
struct Selection<'a, 'b> {
    address: Option<SocketAddr>,
    /// The port of all addresses, if they have only one.
    port: Option<u16>,
    servers: Vec<&'b Server<'a>>,
    /// The keys of `[proxy]`.
    proxy: Keys,
}

impl<'a, 'b> Selection<'a, 'b> {
    /// Returns `None` if no server has TLS on the `wanted` address.
    fn new(all: &'b [Server<'a>], wanted: Option<SocketAddr>, notes: &Notes) -> Option<Self> {
        // `ssl` on one `listen` applies to all servers of that address.
        let tls = all.iter().flat_map(|server| {
            let listens = server.listens.iter();
            listens.filter(|listen| listen.has("ssl") || server.scope.is_on("ssl"))
        });
        let tls: BTreeSet<_> = tls.filter_map(Listen::tcp_address).collect();
        let by_address = servers_by_address(all);
        let tls: BTreeMap<_, _> =
            tls.into_iter().map(|own| (own, by_address[&own].len())).collect();
        if wanted.is_some_and(|address| !tls.contains_key(&address)) {
            return None;
        }
        let shadowing = shadowing_addresses(all, &by_address);
        let (shadowed, tls): (BTreeMap<_, _>, BTreeMap<_, _>) =
            tls.into_iter().partition(|(address, _)| shadowing.contains_key(address));
        let address = match wanted {
            Some(wanted) => Some(wanted).filter(|address| tls.contains_key(address)),
            None => listen::primary_address(&tls),
        };
        let is_selected = |server: &&Server<'_>| address.is_some_and(|own| server.listens_on(own));
        let servers: Vec<_> = all.iter().filter(is_selected).collect();
        let is_shared = |own: &SocketAddr| {
            address.is_none_or(|address| by_address[&address].is_subset(&by_address[own]))
        };
        let shared: BTreeSet<_> = tls.keys().copied().filter(is_shared).collect();

        let mut redirects = BTreeSet::new();
        let mut redirect_port = None;
        for server in all {
            let is_imported = is_selected(&server);
            if is_imported {
                directives::report(server.scope.block(), Context::Server, notes);
            }
            let redirect = server.https_redirect();
            let mut is_redirected = false;
            for listen in server.listens.iter().filter(|listen| !listen.has("quic")) {
                let refuse = |reason: &str| notes.add(Note::refused(listen.directive, reason));
                match (listen.address, redirect) {
                    (None, _) => refuse("only IP addresses and ports are supported"),
                    (Some(own), _) if is_imported && shared.contains(&own) => {}
                    (Some(own), _) if shadowed.contains_key(&own) => refuse(&format!(
                        "{own} is not served, because nginx has other servers on {}: write the \
                         addresses that this server should have",
                        shadowing[&own]
                    )),
                    (Some(own), _) if tls.contains_key(&own) => refuse(&format!(
                        "all sites share the proxy's addresses, so {own} is not served: import it \
                         with --address for another proxy"
                    )),
                    (Some(own), Some(_)) => {
                        redirects.insert(own);
                        is_redirected = true;
                    }
                    (Some(own), None) if is_imported => {
                        redirects.insert(own);
                        notes.changed(listen.directive, "plain HTTP is redirected to HTTPS");
                    }
                    (Some(_), None) => refuse("the server is left out: plain HTTP is not served"),
                }
            }
            if let Some(redirect) = redirect.filter(|_| is_redirected) {
                let port = redirect_target(server, redirect, is_imported, notes);
                redirect_port = redirect_port.or(port);
            }
        }

        let port = address.map(|address| address.port());
        let port = port.filter(|&port| shared.iter().all(|address| address.port() == port));
        let mut selection = Self { address, port, servers, proxy: Keys::default() };
        selection.proxy.set_list("listen", listen::to_strings(&shared));
        if selection.listen_with("quic").is_some() {
            selection.proxy.set("http3", true);
        }
        selection.proxy.set_list("redirect-listen", listen::to_strings(&redirects));
        let port = redirect_port.or(address.map(|address| address.port()));
        if let Some(port) = port.filter(|&port| port != HTTPS_PORT && !redirects.is_empty()) {
            selection.proxy.set("redirect-port", i64::from(port));
        }
        Some(selection)
    }

    fn listen_with(&self, parameter: &str) -> Option<&'a Directive> {
        let address = self.address?;
        let listen = self.servers.iter().find_map(|server| server.listen_with(address, parameter));
        listen.map(|listen| listen.directive)
    }

    fn default_server(&self) -> Option<&'a Directive> {
        let address = self.address?;
        let is_default = |server: &&&Server<'a>| {
            ["default_server", "default"]
                .iter()
                .any(|flag| server.listen_with(address, flag).is_some())
        };
        self.servers.iter().find(is_default).map(|server| server.directive)
    }
}

/// Returns the indexes of the servers that listen on each TCP address.
fn servers_by_address(all: &[Server<'_>]) -> BTreeMap<SocketAddr, BTreeSet<usize>> {
    let mut by_address = BTreeMap::<_, BTreeSet<_>>::new();
    for (index, server) in all.iter().enumerate() {
        for address in server.listens.iter().filter_map(Listen::tcp_address) {
            by_address.entry(address).or_default().insert(index);
        }
    }
    by_address
}

/// Maps wildcard addresses to an address within them on which nginx does not serve all of their
/// servers. A specific `listen` takes all connections to its address, but the proxy would serve
/// those servers there.
fn shadowing_addresses(
    all: &[Server<'_>],
    by_address: &BTreeMap<SocketAddr, BTreeSet<usize>>,
) -> BTreeMap<SocketAddr, SocketAddr> {
    let mut shadowing = BTreeMap::new();
    let mut seen = HashSet::new();
    for address in all.iter().flat_map(|server| &server.listens).filter_map(Listen::tcp_address) {
        if let Some(wildcard) = listen::wildcard(address)
            && !address.ip().is_loopback()
            && seen.insert(address)
            && by_address.get(&wildcard).is_some_and(|it| !it.is_subset(&by_address[&address]))
        {
            shadowing.entry(wildcard).or_insert(address);
        }
    }
    shadowing
}

/// Returns the port to which a plain HTTP server redirects, and reports how `redirect-listen`
/// differs from that server.
fn redirect_target(
    server: &Server<'_>,
    (directive, target): (&Directive, &str),
    is_imported: bool,
    notes: &Notes,
) -> Option<u16> {
    let (authority, path) = ["$request_uri", "$request_uri?", "/$1", "$1"]
        .into_iter()
        .find_map(|path| Some((target.strip_suffix(path)?, path)))
        .unwrap_or((target, ""));
    let (host, port) = authority.split_once(':').unwrap_or((authority, "443"));
    let names = server.scope.own("server_name");
    let is_only_name = matches!(names, [names] if names.arguments() == [host]);
    let is_same_host = matches!(host, "$host" | "$http_host" | "$server_name") || is_only_name;
    if !is_imported {
        if path.is_empty() || !is_same_host {
            notes.changed(directive, "plain HTTP is redirected to the same host and path");
        }
        // A server's own `return` runs before all locations.
        let is_redirect = |step: &Directive| matches!(&*step.name, "return" | "rewrite");
        if !server.scope.block().iter().any(is_redirect) {
            let (redirecting, other): (Vec<_>, Vec<_>) =
                server.scope.own("location").iter().copied().partition(|location| {
                    location.arguments() == ["/"] && location.children().iter().any(is_redirect)
                });
            for block in other.into_iter().chain(redirecting.is_empty().then_some(server.directive))
            {
                notes.add(Note::refused(block, "plain HTTP is only redirected to HTTPS"));
            }
        }
    }
    port.parse().ok().filter(|_| is_same_host)
}

/// Returns the variables of all servers. A `map` may hide a variable of the request.
fn defined_variables(http: &Scope<'_>, port: Option<u16>) -> Variables {
    let mut variables = Variables::new(port, http.budget());
    variables.set("scheme", "https");
    variables.set("https", "on");
    for directive in ["map", "geo", "split_clients"].iter().flat_map(|name| http.own(name)) {
        let name = directive.arguments().pop().unwrap_or_default();
        variables.set_unknown(name.trim_start_matches('$'));
    }
    variables
}

struct Translator<'a, 'b> {
    directory: &'b Path,
    port: u16,
    variables: Variables,
    proxy: &'b Table,
    globals: &'b Globals<'a>,
    upstreams: &'b Upstreams<'a>,
    notes: &'b Notes,
}

#[derive(Default)]
struct Sites {
    tables: Vec<Table>,
    key_files: Vec<KeyFile>,
    /// The keys of `[tls]`.
    tls: Keys,
}

impl<'a> Translator<'a, '_> {
    fn sites(
        &self,
        servers: &[&Server<'a>],
        default: Option<&Directive>,
    ) -> Result<Sites, InputError> {
        let mut sites = Sites::default();
        let mut listed_files = HashSet::new();
        let mut claimed = HashSet::new();
        // The names of servers that are left out, and the certificates of wildcard names.
        let mut omitted = Vec::new();
        let mut wildcards = BTreeMap::new();
        let mut default_site = None;
        let mut has_all_names = true;
        let is_default =
            |server: &Server<'_>| default.is_some_and(|own| std::ptr::eq(own, server.directive));
        // A default server without a name can only use one that no other server has.
        let mut servers = servers.to_vec();
        servers.sort_by_cached_key(|server| {
            is_default(server) && server.hosts(self.notes).0.is_empty()
        });
        for server in servers {
            let is_default = is_default(server);
            let (mut hosts, is_complete) = server.hosts(self.notes);
            has_all_names &= is_complete || is_default;
            // Like nginx, give a name to the first server that has it.
            hosts.retain(|host| claimed.insert(host.clone()));
            server.directive.position.check(&self.notes.budget)?;
            let key_files: Rc<[KeyFile]> = match server.key_files(self.directory) {
                Ok(key_files) => key_files.into(),
                // Without a default site, the handshakes for unknown names fail.
                Err(_) if hosts.is_empty() && server.scope.is_on("ssl_reject_handshake") => {
                    continue;
                }
                Err(reason) => {
                    self.notes.add(reason.clone());
                    has_all_names &= hosts.is_empty();
                    omitted.extend(hosts.into_iter().map(|host| (host, server, reason.clone())));
                    continue;
                }
            };
            let has_host_condition = server.directive.contains(&|directive| {
                directive.name == "if"
                    && directive.arguments().iter().any(|word| is_host_variable(word))
            });
            let is_default = is_default && !has_host_condition;
            if hosts.is_empty() && is_default && has_all_names {
                hosts.extend(self.name_from_certificate(server, &key_files[0], &claimed));
            }
            if hosts.is_empty() {
                let reason = "it is left out: it has no name of its own";
                self.notes.add(Note::refused(server.directive, reason));
                continue;
            }
            if is_default {
                default_site = Some((server.directive, hosts[0].clone()));
            }
            for suffix in hosts.iter().filter_map(|host| host.strip_prefix("*.")) {
                wildcards.insert(suffix.to_owned(), Rc::clone(&key_files));
            }
            // With a site for each name, `$host` is constant.
            for hosts in hosts.chunks(if has_host_condition { 1 } else { hosts.len() }) {
                let tables = || self.site(server, hosts, has_host_condition, &key_files);
                sites.tables.extend(self.within_budget(server, tables)?);
            }
            let new = key_files.iter().filter(|&files| listed_files.insert(files.clone()));
            sites.key_files.extend(new.cloned());
        }
        // The requests for a server that is left out must not reach a wildcard or the default site.
        for (host, server, reason) in omitted {
            if let Some(key_files) = host.split_once('.').and_then(|(_, rest)| wildcards.get(rest))
            {
                let hosts = [host];
                let site = self.new_site(server, &hosts, key_files);
                let tables = || site.tables(self.refuse_all(server, reason));
                sites.tables.extend(self.within_budget(server, tables)?);
            }
        }
        match default_site {
            Some((_, host)) if has_all_names => sites.tls.set("default-site", host),
            Some((server, _)) => self.notes.changed(
                server,
                "it is not the default site, which would also get the names of other servers",
            ),
            None => {}
        }
        Ok(sites)
    }

    /// Runs the translation of a site, and charges its tables to the budget.
    fn within_budget(
        &self,
        server: &Server<'a>,
        translate: impl FnOnce() -> Vec<Table>,
    ) -> Result<Vec<Table>, InputError> {
        let budget = &self.notes.budget;
        let tables = budget.scoped(translate);
        budget.output(tables.iter().map(Table::size).sum());
        server.directive.position.check(budget).map(|()| tables)
    }

    /// Returns a host for a server that has no name: one of its certificate that is not `claimed`.
    fn name_from_certificate(
        &self,
        server: &Server<'a>,
        files: &KeyFile,
        claimed: &HashSet<String>,
    ) -> Option<String> {
        let Ok(chain) = Chain::load(&files.certificate) else {
            let reason = format!("replace the host {UNNAMED_HOST} by a name of its certificate");
            self.notes.changed(server.directive, reason);
            return Some(UNNAMED_HOST.to_owned());
        };
        let hosts = chain.names().iter().filter_map(|name| name.parse::<HostPattern>().ok());
        hosts
            .map(|host| host.to_string())
            .find(|host| !host.contains('*') && !claimed.contains(host))
    }

    fn site(
        &self,
        server: &Server<'a>,
        hosts: &[String],
        has_host_condition: bool,
        key_files: &[KeyFile],
    ) -> Vec<Table> {
        let mut site = self.new_site(server, hosts, key_files);
        let entries = server.tls(self.directory, self.notes).and_then(|tls| {
            site.keys.extend(tls);
            self.entries(server, hosts, has_host_condition)
        });
        site.tables(entries.unwrap_or_else(|reason| self.refuse_all(server, reason)))
    }

    fn new_site<'c>(
        &'c self,
        server: &Server<'a>,
        hosts: &'c [String],
        key_files: &[KeyFile],
    ) -> Site<'a, 'c> {
        let certificates = key_files.iter().map(|files| files.certificate.display().to_string());
        let mut keys = Keys::default();
        keys.set("cert", one_or_more(certificates.collect()));
        Site { server: server.directive, hosts, keys, proxy: self.proxy, notes: self.notes }
    }

    fn entries(
        &self,
        server: &Server<'a>,
        hosts: &[String],
        has_host_condition: bool,
    ) -> Result<Vec<Entry<'a>>, Note> {
        let scope = &server.scope;
        scope.check()?;
        let root = Location::tree(server.directive, scope.clone())?;
        let only_host = Some(&hosts[0]).filter(|host| hosts.len() == 1 && !host.contains('*'));
        let origin = only_host.filter(|host| *host != UNNAMED_HOST).map(|host| match self.port {
            HTTPS_PORT => format!("https://{host}"),
            port => format!("https://{host}:{port}"),
        });
        let mut variables = self.variables.clone();
        variables.set("server_name", &server.first_name());
        if let Some(host) = only_host.filter(|_| has_host_condition) {
            variables.set("host", host);
        }
        if scope.with_value("ssl_verify_client", "on").is_some() {
            variables.set("ssl_client_verify", "SUCCESS");
        }
        let origin = origin.as_deref();
        let script = Interpreter { scope, origin, notes: self.notes }.run(variables);
        let handlers = Handlers {
            root: &root,
            auth_paths: &server.auth_paths,
            variables: &script.variables,
            origin,
            directory: self.directory,
            globals: self.globals,
            upstreams: self.upstreams,
            notes: self.notes,
        };
        let mut entries = routes::flatten(&handlers, &script);
        internal_redirects::check(&mut entries, self.notes);
        Ok(entries)
    }

    fn refuse_all(&self, server: &Server<'a>, reason: Note) -> Vec<Entry<'a>> {
        let cases = vec![Case::new(Action::refusal(server.directive, reason, self.notes))];
        vec![Entry {
            path: "/".to_owned(),
            matcher: Matcher::Prefix { skips_patterns: None },
            cases,
        }]
    }
}

fn is_host_variable(word: &str) -> bool {
    word.trim_matches(['(', ')']).eq_ignore_ascii_case("$host")
}
