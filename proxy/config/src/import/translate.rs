//! Translates a whole configuration: makes sites of its servers, and adds the shared tables.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::path::Path;

use toml::Value;

use super::action::{Action, Keys};
use super::certificate::{self, Certificates, Renewal};
use super::client_address::Trust;
use super::directives::{self, Context};
use super::document::{Document, Table};
use super::globals::Globals;
use super::hosts::{Choice, Group, Hosts};
use super::include::Input;
use super::listen::{self, HTTPS_PORT, reaches};
use super::listeners::Listener;
use super::names::Names;
use super::notes::{Note, Notes};
use super::route_table::{Matcher, Route};
use super::routes::{self, Request};
use super::scope::Scope;
use super::server::Server;
use super::sharing::{self, Member, Parent};
use super::site::{Site, SiteTables, one_or_more};
use super::stream::Streams;
use super::summary::{self, Subject};
use super::syntax::{Directive, InputError};
use super::upstream::Upstreams;
use super::{Parsers, access_log, plain};

/// The maximum size of a password file that is examined, in bytes.
const MAX_PASSWORD_FILE: usize = 16 << 20;

/// The fewest TLS servers whose common plain server becomes a site of its own.
const MIN_SHARING_SERVERS: usize = 4;

/// Translates all servers, or those that listen on `address`.
pub(super) fn translate(
    input: &Input,
    address: Option<SocketAddr>,
    parsers: Parsers,
    renewal: Renewal,
) -> Result<Document, InputError> {
    match attempt(input, address, parsers, renewal, true)? {
        (_, true) => Ok(attempt(input, address, parsers, renewal, false)?.0),
        (document, false) => Ok(document),
    }
}

/// Returns the translation, and whether it must be repeated without trusting load balancers.
fn attempt(
    input: &Input,
    address: Option<SocketAddr>,
    parsers: Parsers,
    renewal: Renewal,
    may_trust: bool,
) -> Result<(Document, bool), InputError> {
    let budget = &input.budget;
    let notes = Notes::new(budget);
    for (note, server) in &input.notes {
        notes.for_server(server.as_ref(), || notes.add(note.clone()));
    }
    let Blocks { http, stream, is_complete, mut subjects } = Blocks::new(input, &notes)?;
    let [servers, stream_servers] = [&http, &stream].map(|scope| {
        let blocks = scope.own("server").iter().take_while(|_| budget.check().is_ok());
        blocks.map(|server| Server::new(server, scope)).collect::<Vec<_>>()
    });
    let listeners = Listener::all(&servers, address, &notes);
    input.file.check(budget)?;
    if servers.is_empty() && stream_servers.is_empty() {
        let problem = "it has no `server` block: name nginx.conf, or a site's file";
        return Err(input.file.error(problem));
    }
    if address.is_some_and(|wanted| !listeners.iter().any(|it| it.address == wanted)) {
        return Err(input.file.error("no server can be imported for the address of --address"));
    }
    let names: Vec<_> = servers.iter().map(|server| Names::new(server, &notes)).collect();
    let certificates = Certificates::new(&input.directory, budget, parsers, renewal);
    let hosts = Hosts::new(&servers, &names, &listeners, is_complete, &certificates, &notes);
    let has_types = is_complete && !input.lacks_types;
    let globals = globals(&http, &servers, &listeners, may_trust, has_types, &notes);
    let upstreams = Upstreams::new(&http, &stream, &input.directory);
    let redirect_port = redirect_port(&servers, &listeners);
    let all = listeners.iter().map(|listener| (listener.address, listener.is_tls));
    let translator = Translator {
        directory: &input.directory,
        servers: &servers,
        hosts: &hosts,
        proxy: proxy_table(all, redirect_port, &globals),
        redirect_port,
        globals: &globals,
        upstreams: &upstreams,
        certificates: &certificates,
        parsers,
        password_files: RefCell::default(),
        notes: &notes,
    };
    let with_plain_only = address.is_none() || listeners.iter().all(|it| !it.is_tls);
    let mut sites = translator.sites(with_plain_only)?;
    let mut tls = translator.default_site(&sites, &listeners);
    if with_plain_only {
        let other = translator.other_hosts(&sites, &tls)?;
        sites.extend(other);
    }
    let imported: BTreeSet<_> = sites.iter().flat_map(|site| &site.servers).copied().collect();
    let with_tls = sites.iter().filter(|site| site.has_tls()).map(|site| &servers[site.servers[0]]);
    if let Some(groups) = super::groups::translate(with_tls, &notes) {
        tls.set("groups", groups);
    }
    for listener in listeners.iter().filter(|it| imported.contains(&it.default_server())) {
        hosts.report_lost_default(listener);
    }
    let mut site_subjects: Vec<_> = sites.iter().map(|site| site.subject(&servers)).collect();
    for (index, server) in servers.iter().enumerate() {
        if imported.contains(&index) {
            directives::report(server.scope.block(), Context::Server, &notes);
        } else if translator.report_omitted(index, &names[index], &listeners) {
            let hosts = names[index].hosts.iter().map(|(host, _)| host.clone()).collect();
            site_subjects.push(Subject { hosts, blocks: vec![server.directive], is_http: false });
        }
    }
    let streams = Streams {
        directory: &input.directory,
        certificates: &certificates,
        upstreams: &upstreams,
        notes: &notes,
    };
    let stream_servers = if address.is_none() { &stream_servers[..] } else { &[] };
    let mut forwarded = Forwarded::new(&streams, stream_servers, &mut sites, &listeners);
    site_subjects.append(&mut forwarded.subjects);
    site_subjects.append(&mut subjects);

    let mut addresses = forwarded.addresses;
    addresses.extend(sites.iter().flat_map(|site| &site.addresses));
    let mut proxy = proxy_table(addresses.iter().copied(), redirect_port, &globals);
    let mut listens = imported.iter().flat_map(|&index| &servers[index].listens);
    if listens.any(|listen| listen.has("quic")) {
        proxy.keys.set("http3", true);
    }
    let log = access_logs(&mut sites, &http, &servers, is_complete, &notes);
    let defaults = site_defaults(&mut sites, &globals, &notes);
    // A table of media types may be long, so it follows the sites.
    let (defaults, last) = match defaults.get("media-types") {
        Some(_) => (Keys::default(), Some(Table::without_source("[site-defaults]", defaults))),
        None => (defaults, None),
    };
    let key_files = certificates.take_used();
    let mut acme = Keys::default();
    if key_files.iter().any(|files| files.interim_for.is_some()) {
        acme.set("terms-agreed", true);
    }
    let others = [
        ("[acme]", acme),
        ("[tls]", tls),
        ("[timeouts]", globals.timeouts.clone()),
        ("[limits]", globals.limits.clone()),
        ("[log]", log),
        ("[site-defaults]", defaults),
    ];
    let others = others.into_iter().filter(|(_, keys)| !keys.is_empty());
    let mut tables = vec![proxy];
    tables.extend(others.map(|(header, keys)| Table::without_source(header, keys)));
    tables.extend(sites.into_iter().flat_map(|site| site.into_tables(&addresses)));
    tables.append(&mut forwarded.tables);
    let used: HashSet<_> = tables.iter().flat_map(|table| table.keys.upstream_names()).collect();
    let upstreams = upstreams.tables(|name| used.contains(name));
    tables.extend(upstreams.into_iter().chain(last));
    let notes = notes.take();
    let sites = summary::summarize(site_subjects, &notes, budget);
    input.file.check(budget)?;
    let document = Document {
        source: input.file.clone(),
        files: input.files.clone(),
        tables,
        key_files,
        sites,
        notes: notes.into_iter().map(|(note, _)| note).collect(),
        lists_unneeded: false,
    };
    Ok((document, globals.trust.has_conflict.get()))
}

/// The blocks at the top of a configuration.
struct Blocks<'a> {
    http: Scope<'a>,
    stream: Scope<'a>,
    /// Whether the input is `nginx.conf`, and not a site's file.
    is_complete: bool,
    /// The other blocks, like `mail`.
    subjects: Vec<Subject<'a>>,
}

impl<'a> Blocks<'a> {
    fn new(input: &'a Input, notes: &Notes) -> Result<Self, InputError> {
        let mut http = None;
        let mut stream = None;
        for directive in &input.directives {
            let block = match &*directive.name {
                "http" => &mut http,
                "stream" => &mut stream,
                _ => continue,
            };
            if block.replace(directive.children()).is_some() {
                return Err(directive.position.error("nginx allows this block only once"));
            }
        }
        let mut subjects = Vec::new();
        for directive in input.directives.iter().filter(|it| http.is_some() || it.name == "mail") {
            if !matches!(&*directive.name, "http" | "stream") {
                directives::report_main(directive, notes)?;
                if directive.block.is_some() && !matches!(&*directive.name, "events" | "mgmt") {
                    let blocks = vec![directive];
                    subjects.push(Subject { hosts: Vec::new(), blocks, is_http: false });
                }
            }
        }
        let is_complete = http.is_some();
        let http = Scope::http(http.unwrap_or(&input.directives), &input.budget);
        directives::report(http.block(), Context::Http, notes);
        let stream = Scope::http(stream.unwrap_or_default(), &input.budget);
        Ok(Self { http, stream, is_complete, subjects })
    }
}

/// An address, and whether it has TLS.
type Address = (SocketAddr, bool);

/// A site with its origin.
struct Imported {
    tables: SiteTables,
    hosts: Vec<String>,
    /// The index of its TLS server, and then that of a different plain one.
    servers: Vec<usize>,
    addresses: BTreeSet<Address>,
    /// Whether another site has some of its hosts, on other addresses.
    shares_hosts: bool,
}

impl Imported {
    fn subject<'a>(&self, servers: &[Server<'a>]) -> Subject<'a> {
        let blocks = self.servers.iter().map(|&index| servers[index].directive).collect();
        Subject { hosts: self.hosts.clone(), blocks, is_http: true }
    }

    fn has_tls(&self) -> bool {
        self.tables.site.keys.get("cert").is_some()
    }

    /// Returns the tables, with `listen` unless the site has `all` addresses that can reach it.
    fn into_tables(self, all: &BTreeSet<Address>) -> impl Iterator<Item = Table> + use<> {
        let has_tls = self.has_tls();
        let SiteTables { mut site, mut routes, .. } = self.tables;
        if let Some((address, _)) = self.addresses.first().filter(|_| self.shares_hosts) {
            for route in &mut routes {
                let mut keys = route.keys.select(&["site"]);
                keys.set("listen", address.to_string());
                keys.extend(std::mem::take(&mut route.keys));
                route.keys = keys;
            }
        }
        if self.shares_hosts
            || all.iter().any(|it| (has_tls || !it.1) && !self.addresses.contains(it))
        {
            let own: Vec<_> = self.addresses.iter().map(|it| it.0.to_string()).collect();
            let mut keys = site.keys.select(&["host"]);
            keys.set("listen", own);
            keys.extend(site.keys);
            site.keys = keys;
        }
        std::iter::once(site).chain(routes)
    }
}

struct Translator<'a, 'b> {
    parsers: Parsers,
    directory: &'b Path,
    servers: &'b [Server<'a>],
    hosts: &'b Hosts<'a, 'b>,
    /// `[proxy]` with all addresses that sites may have.
    proxy: Table,
    redirect_port: u16,
    globals: &'b Globals<'a>,
    upstreams: &'b Upstreams<'a>,
    certificates: &'b Certificates<'b>,
    /// The problem of each password file that was read.
    password_files: RefCell<HashMap<String, Option<String>>>,
    notes: &'b Notes,
}

/// Hosts whose plain HTTP requests have the same routes.
struct Part<'a> {
    hosts: Vec<String>,
    plain: Vec<Route<'a>>,
    plain_servers: BTreeSet<usize>,
    addresses: BTreeSet<Address>,
}

impl<'a> Translator<'a, '_> {
    fn sites(&self, with_plain_only: bool) -> Result<Vec<Imported>, InputError> {
        let mut groups = self.hosts.groups(with_plain_only);
        let shared =
            if with_plain_only { self.separate_plain(&mut groups) } else { HashSet::new() };
        let mut sites = Vec::new();
        let server_of = |group: &Group| group.tls.as_ref().map(|tls| tls.server);
        let is_same = |a: &Group, b: &Group| a.tls.is_some() && server_of(a) == server_of(b);
        let mut wildcards = HashMap::new();
        for group in &groups {
            let suffixes = group.hosts.iter().filter_map(|host| host.strip_prefix("*."));
            wildcards.extend(suffixes.filter_map(|suffix| Some((suffix, server_of(group)?))));
        }
        for groups in groups.chunk_by(is_same) {
            let Some(first) = groups[0].tls.as_ref().or(groups[0].plain.as_ref()) else { continue };
            let translate = || match server_of(&groups[0]) {
                Some(server) => self.tls_sites(server, groups, &wildcards),
                None => self.sites_of(None, groups, false),
            };
            sites.append(&mut self.within_budget(first.server, translate)?);
        }
        for site in &mut sites {
            site.shares_hosts = site.hosts.iter().any(|host| shared.contains(host));
        }
        Ok(sites)
    }

    /// Gives a plain server with several locations a group of its own, if it would be repeated in
    /// many sites. Returns the hosts that are then in two groups.
    fn separate_plain(&self, groups: &mut Vec<Group>) -> HashSet<String> {
        let mut users = HashMap::<&Choice, BTreeSet<usize>>::new();
        for (tls, plain) in groups.iter().filter_map(|it| it.tls.as_ref().zip(it.plain.as_ref())) {
            users.entry(plain).or_default().insert(tls.server);
        }
        let is_worthwhile = |(plain, tls): &(&Choice, BTreeSet<usize>)| {
            let scope = &self.servers[plain.server].scope;
            tls.len() >= MIN_SHARING_SERVERS
                && !tls.contains(&plain.server)
                && scope.own("location").len() > 1
                && scope.own("return").is_empty()
        };
        let chosen = users.into_iter().filter(is_worthwhile).map(|(plain, _)| plain);
        let Some(plain) = chosen.min_by_key(|it| (it.server, &it.addresses)).cloned() else {
            return HashSet::new();
        };
        let mut hosts = Vec::new();
        for group in groups.iter_mut().filter(|group| group.tls.is_some()) {
            if group.plain.take_if(|own| *own == plain).is_some() {
                hosts.extend_from_slice(&group.hosts);
            }
        }
        groups.push(Group { hosts: hosts.clone(), tls: None, plain: Some(plain) });
        hosts.into_iter().collect()
    }

    /// Returns the sites of a TLS server. `wildcards` has the server of each wildcard's suffix.
    fn tls_sites(
        &self,
        index: usize,
        groups: &[Group],
        wildcards: &HashMap<&str, usize>,
    ) -> Vec<Imported> {
        let server = &self.servers[index];
        let hosts = || groups.iter().flat_map(|group| &group.hosts);
        let (sources, refusal) = match self.hosts.sources(index) {
            Ok(sources) => (sources, None),
            // The requests for a server that is left out must not reach a wildcard.
            Err(reason) => {
                let wildcard = hosts().find_map(|host| wildcards.get(host.split_once('.')?.1));
                let Some(Ok(sources)) = wildcard.map(|&other| self.hosts.sources(other)) else {
                    return Vec::new();
                };
                (sources, Some(reason))
            }
        };
        let names: Vec<_> = hosts().cloned().collect();
        let acme = self.certificates.use_as_interim(&names, &sources, self.notes);
        // A site is validated without `[acme]`, so it gets these keys afterwards.
        let cert = match acme {
            Some(_) => vec!["interim.pem".to_owned()],
            None => self.certificates.use_for(&names[0], &sources, &server.scope, self.notes),
        };
        let mut keys = Keys::default();
        keys.set("cert", one_or_more(cert));
        let tls = refusal.map_or_else(|| server.tls(self.directory, self.notes), Err);
        let refusal = tls.map(|tls| keys.extend(tls)).err();
        let is_default = self.hosts.tls_default() == Some(index);
        let mut sites = self.sites_of(Some((index, &keys, refusal.as_ref())), groups, is_default);
        if let Some(acme) = acme {
            sites.iter_mut().for_each(|site| site.tables.site.keys.extend(acme.clone()));
            return sites;
        }
        let has_webroot = sites.iter().any(|site| plain::has_webroot(&site.tables.routes));
        for source in &sources {
            source.check_renewal(&server.scope, has_webroot, self.notes);
        }
        sites
    }

    /// Returns a site for each [`Part`] of the groups. `tls` has the index of their TLS server, its
    /// keys, and any reason to refuse its requests.
    fn sites_of(
        &self,
        tls: Option<(usize, &Keys, Option<&Note>)>,
        groups: &[Group],
        is_default: bool,
    ) -> Vec<Imported> {
        let site = |mut part: Part<'a>| {
            let tls_server = tls.map(|(index, ..)| index);
            let others = part.plain_servers.iter().copied().filter(|it| Some(*it) != tls_server);
            let servers: Vec<_> = tls_server.into_iter().chain(others).collect();
            let server = &self.servers[*servers.first()?];
            let mut keys = tls.map(|(_, keys, _)| keys.clone()).unwrap_or_default();
            if server.passes_underscores() {
                keys.set("drop-underscore-headers", false);
            }
            if let Some(plain) = servers.get(1).map(|&index| &self.servers[index])
                && plain.passes_underscores() != server.passes_underscores()
                && part.plain.iter().any(|route| !route.action.is_fixed())
            {
                let reason = "it gets `underscores_in_headers` from the server with TLS";
                self.notes.changed(plain.directive, reason);
            }
            let secure = match tls {
                Some((.., Some(reason))) => self.refuse_all(server, reason.clone()),
                Some(_) => self.routes(server, &part.hosts, &part.addresses, true, is_default),
                None => Vec::new(),
            };
            if keys.get("client-auth") == Some(&"require".into()) {
                for route in part.plain.drain(..).filter(|route| !route.action.is_fixed()) {
                    let reason = "a site that requires client certificates serves no plain HTTP";
                    self.notes.add(Note::refused(route.action.source, reason));
                }
            }
            let site = Site {
                server: server.directive,
                hosts: &part.hosts,
                keys,
                proxy: &self.proxy,
                timeouts: &self.globals.timeouts,
                notes: self.notes,
            };
            let tables = site.tables(plain::merge(secure, part.plain, self.notes));
            if self.globals.proxy.get("accept-forwarded-from").is_some()
                && let Some(source) = server.scope.get("set_real_ip_from")
                && tables.routes.iter().any(|route| route.keys.get("scheme").is_some())
            {
                let reason = "the load balancer's X-Forwarded-Proto selects the routes of a scheme";
                self.notes.changed(source, reason);
            }
            let Part { hosts, addresses, .. } = part;
            Some(Imported { tables, hosts, servers, addresses, shares_hosts: false })
        };
        self.parts(groups, is_default).into_iter().filter_map(site).collect()
    }

    fn parts(&self, groups: &[Group], is_default: bool) -> Vec<Part<'a>> {
        let budget = &self.notes.budget;
        let mut parts: Vec<Part<'a>> = Vec::new();
        for Group { hosts, tls, plain } in groups {
            let mut addresses = BTreeSet::new();
            for (choice, is_tls) in [(tls, true), (plain, false)] {
                let own = choice.iter().flat_map(|choice| &choice.addresses);
                addresses.extend(own.map(|address| (*address, is_tls)));
            }
            let index = plain.as_ref().map(|plain| plain.server);
            let server = index.map(|index| &self.servers[index]);
            let is_shared = tls.as_ref().map(|tls| tls.server) == index;
            // certbot redirects each host by its own `if`. For one host, that test is constant.
            let tests_host = |it: &&Directive| it.arguments().iter().any(|it| it.contains("$host"));
            let is_split = server.is_some_and(|it| it.scope.own("if").iter().any(tests_host));
            let chunks = hosts.chunks(if is_split && !is_shared { 1 } else { hosts.len() });
            for hosts in chunks.take_while(|_| budget.check().is_ok()) {
                let is_default = hosts == ["*"] || (is_default && is_shared);
                let routes = server.map(|it| self.routes(it, hosts, &addresses, false, is_default));
                let mut plain = routes.unwrap_or_default();
                if tls.is_some() {
                    plain::remove_upgrade(&mut plain, hosts, self.redirect_port, self.notes);
                }
                let is_equal = |part: &&mut Part<'a>| {
                    let pairs = part.plain.iter().zip(&plain).take_while(|_| budget.step(20));
                    let equal = pairs.filter(|(a, b)| {
                        a.selector == b.selector && a.action.keys == b.action.keys
                    });
                    budget.step(4)
                        && part.addresses == addresses
                        && part.plain.len() == plain.len()
                        && equal.count() == plain.len()
                };
                if let Some(part) = parts.iter_mut().find(is_equal) {
                    part.hosts.extend_from_slice(hosts);
                    part.plain_servers.extend(index);
                } else {
                    let plain_servers = index.into_iter().collect();
                    let addresses = addresses.clone();
                    parts.push(Part { hosts: hosts.to_vec(), plain, plain_servers, addresses });
                }
            }
        }
        parts
    }

    /// Returns the routes of a server for its addresses with or without TLS.
    fn routes(
        &self,
        server: &Server<'a>,
        hosts: &[String],
        addresses: &BTreeSet<Address>,
        is_tls: bool,
        is_default: bool,
    ) -> Vec<Route<'a>> {
        let ports = addresses.iter().filter(|it| it.1 == is_tls).map(|it| it.0.port());
        let ports: BTreeSet<_> = ports.collect();
        let request = Request {
            server,
            hosts,
            port: ports.first().copied().filter(|_| ports.len() == 1),
            is_tls,
            is_default,
            directory: self.directory,
            globals: self.globals,
            upstreams: self.upstreams,
            notes: self.notes,
        };
        let plain = self.proxy.keys.list("plain-listen");
        self.notes.budget.step(plain.len());
        let plain = plain.iter().filter_map(|address| address.parse::<SocketAddr>().ok());
        let foreign: Vec<_> = plain.filter(|it| !addresses.contains(&(*it, false))).collect();
        self.notes.for_server(Some(&server.directive.position), || {
            let routes = routes::translate(&request);
            let routes = routes.unwrap_or_else(|reason| self.refuse_all(server, reason));
            for route in &routes {
                self.check_passwords(&route.action);
                self.check_own_upstream(&route.action, hosts, &foreign);
            }
            let default = server.listens.iter().find(|listen| listen.has("default_server"));
            if let Some(listen) = default.filter(|_| is_default && hosts != ["*"])
                && routes.iter().any(|route| route.action.keys.get("forward-auth").is_some())
            {
                self.notes.changed(listen.directive, "unknown hosts get 421 from `forward-auth`");
            }
            routes
        })
    }

    fn refuse_all(&self, server: &Server<'a>, reason: Note) -> Vec<Route<'a>> {
        let mut selector = Keys::default();
        selector.set("path", "/");
        let action = Action::refusal(server.directive, reason, self.notes);
        let matcher = Matcher::Prefix { skips_patterns: None };
        vec![Route { selector, action, prefix: "/".to_owned(), matcher }]
    }

    /// Reports an upstream that gets one of a site's `hosts` on an address of the proxy itself.
    /// `foreign` has the plain addresses that don't serve the site.
    fn check_own_upstream(&self, action: &Action<'a>, hosts: &[String], foreign: &[SocketAddr]) {
        if foreign.is_empty() {
            return;
        }
        let text = |key: &str| action.keys.get(key).and_then(Value::as_str);
        let host = text("host-header").unwrap_or("$host").replace(['{', '}'], "");
        let host = host.split(':').next().unwrap_or_default();
        if !matches!(host, "$host" | "$http_host") && !hosts.iter().any(|own| own == host) {
            return;
        }
        for url in self.upstreams.urls(text("fallback").unwrap_or(action.to())) {
            if let Some(target) = url.strip_prefix("http://")
                && self.notes.budget.step(foreign.len())
                && foreign.iter().any(|address| reaches(target, *address))
            {
                let reason = format!(
                    "{target} is the proxy itself, which answers this site's names there with \
                     421: set `host-header`, or move that server's routes here"
                );
                self.notes.needed(action.source, reason);
            }
        }
    }

    /// Reports the users whose passwords the proxy can't verify.
    fn check_passwords(&self, action: &Action<'a>) {
        let Some(path) = action.keys.get("basic-auth").and_then(Value::as_str) else { return };
        let examine = || {
            let text =
                certificate::read_regular(path.as_ref(), MAX_PASSWORD_FILE, &self.notes.budget)?;
            let (line, problem) = (self.parsers.first_unusable_password)(&text)?;
            Some(format!("{path}:{line}: {problem}"))
        };
        let mut files = self.password_files.borrow_mut();
        if let Some(problem) = files.entry(path.to_owned()).or_insert_with(examine) {
            self.notes.add(Note::refused(action.source, problem.clone()));
        }
    }

    /// Runs the translation of a server's sites, and charges their tables to the budget.
    fn within_budget(
        &self,
        index: usize,
        translate: impl FnOnce() -> Vec<Imported>,
    ) -> Result<Vec<Imported>, InputError> {
        let budget = &self.notes.budget;
        let position = &self.servers[index].directive.position;
        let sites = self.notes.for_server(Some(position), || budget.scoped(translate));
        budget.output(sites.iter().flat_map(|site| site.tables.tables()).map(Table::size).sum());
        budget.output(sites.iter().map(|site| 256 * site.addresses.len()).sum());
        position.check(budget).map(|()| sites)
    }

    /// Returns the keys of `[tls]`.
    fn default_site(&self, sites: &[Imported], listeners: &[Listener<'a>]) -> Keys {
        let mut keys = Keys::default();
        let default = self.hosts.tls_default().filter(|&index| self.hosts.sources(index).is_ok());
        let site = sites.iter().find(|it| it.has_tls() && it.servers.first() == default.as_ref());
        let Some(site) = site else { return keys };
        let served: HashSet<_> = sites.iter().map(|site| site.servers[0]).collect();
        let is_safe = |listener: &Listener<'a>| {
            // Handshakes for the names of a server that is left out must fail.
            let is_omitted = |&it: &usize| !served.contains(&it) && self.hosts.sources(it).is_err();
            self.hosts.has_all_names(listener) && !listener.servers.iter().any(is_omitted)
        };
        let mut own =
            listeners.iter().filter(|it| site.addresses.contains(&(it.address, it.is_tls)));
        let serves_plain = site.tables.site.keys.get("plain").is_some();
        if own.all(|it| {
            if it.is_tls { is_safe(it) } else { !serves_plain || self.hosts.has_all_names(it) }
        }) {
            keys.set("default-site", site.hosts[0].as_str());
        } else {
            let reason = "it is not the default site, which would also get other servers' names";
            self.notes.changed(self.servers[site.servers[0]].directive, reason);
        }
        keys
    }

    /// Returns the site for the other hosts of plain HTTP, unless 421 is as good an answer.
    fn other_hosts(&self, sites: &[Imported], tls: &Keys) -> Result<Vec<Imported>, InputError> {
        let host = tls.get("default-site").and_then(Value::as_str);
        let default = sites.iter().find(|site| Some(site.hosts[0].as_str()) == host);
        // Without such a site, the default site gets these hosts if it serves plain HTTP.
        let serving = default.filter(|site| site.tables.site.keys.get("plain").is_some());
        let is_needed = |Choice { server: index, .. }: &Choice| {
            let server = &self.servers[*index];
            match serving {
                Some(site) => site.servers.last() != Some(index),
                None => match server.https_redirect().filter(|_| !server.has_plain_pages()) {
                    // Without a default site, a redirect to the same host leads nowhere.
                    Some((_, target)) => {
                        self.hosts.is_catch_all(*index)
                            && (default.is_some() || !target.starts_with('$'))
                    }
                    None => !server.refuses_all() && !is_status_page(server),
                },
            }
        };
        // Only one site can have these hosts, and a redirect is missed least.
        let mut needed = self.hosts.plain_defaults();
        needed.retain(is_needed);
        let redirects = |choice: &Choice| {
            let server = &self.servers[choice.server];
            server.https_redirect().is_some() && !server.has_plain_pages()
        };
        needed.sort_by_cached_key(redirects);
        let mut needed = needed.into_iter();
        let Some(choice) = needed.next() else { return Ok(Vec::new()) };
        for other in needed.filter(|other| !redirects(other)) {
            let reason = "it gets only its own names, because another site has the host \"*\"";
            self.notes.needed(self.servers[other.server].directive, reason);
        }
        let index = choice.server;
        let is_hidden = |site: &Imported| {
            site.has_tls()
                && !site.shares_hosts
                && choice.addresses.iter().any(|it| !site.addresses.contains(&(*it, false)))
        };
        if sites.iter().any(is_hidden) {
            let reason = "it does not get the names of sites on other addresses, which get 421";
            self.notes.changed(self.servers[index].directive, reason);
        }
        let group = Group { hosts: vec!["*".to_owned()], tls: None, plain: Some(choice) };
        self.within_budget(index, || self.sites_of(None, &[group], false))
    }

    /// Reports a server that is part of no site. Returns whether that makes a difference.
    fn report_omitted(&self, index: usize, names: &Names<'a>, listeners: &[Listener<'a>]) -> bool {
        let server = &self.servers[index];
        let own = listeners.iter().filter(|it| self.notes.budget.step(1) && it.has(index));
        let own: Vec<_> = own.collect();
        let has_tls = own.iter().any(|listener| listener.is_tls);
        let rejects = has_tls && server.scope.is_on("ssl_reject_handshake");
        let harmless = if own.is_empty() {
            // Each `listen` has a note.
            return true;
        } else if rejects || server.refuses_all() {
            "the proxy refuses unknown names itself"
        } else if !self.hosts.is_reachable(index) {
            "no request reaches it"
        } else if !has_tls && names.hosts.is_empty() && server.https_redirect().is_some() {
            "none of its names has a site with TLS"
        } else if is_status_page(server) {
            self.notes.ignored(server.directive, "see `admin-listen` in [proxy] for a status page");
            return true;
        } else {
            let reason = "it is left out: it has no name of its own";
            let refusal = self.hosts.sources(index).err().filter(|_| has_tls);
            self.notes.add(refusal.unwrap_or_else(|| Note::refused(server.directive, reason)));
            return true;
        };
        self.notes.unneeded(server.directive, harmless);
        false
    }
}

/// The translation of the servers in `stream`.
#[derive(Default)]
struct Forwarded<'a> {
    tables: Vec<Table>,
    subjects: Vec<Subject<'a>>,
    /// The addresses of passthroughs, which are those of `[proxy]`.
    addresses: BTreeSet<Address>,
}

impl<'a> Forwarded<'a> {
    fn new(
        streams: &Streams<'a, '_>,
        servers: &[Server<'a>],
        sites: &mut [Imported],
        listeners: &[Listener<'a>],
    ) -> Self {
        let notes = streams.notes;
        let mut all = Self::default();
        let mut bound: Vec<_> = listeners.iter().map(|listener| listener.address).collect();
        for server in servers.iter().take_while(|_| notes.budget.check().is_ok()) {
            let is_free = |address| {
                notes.budget.step(bound.len())
                    && !bound.iter().any(|it| listen::overlap(*it, address))
            };
            let hosts = notes.for_server(Some(&server.directive.position), || {
                let hosts = if server.scope.is_on("ssl_preread") {
                    all.add_router(streams, server, sites, is_free)
                } else {
                    streams.stream(server, is_free).map(|(hosts, table)| {
                        all.tables.push(table);
                        hosts
                    })
                };
                hosts.map_err(|reason| notes.add(reason)).ok()
            });
            if hosts.is_some() {
                bound.extend(server.listens.iter().filter_map(|listen| listen.address));
            }
            let hosts = hosts.unwrap_or_default();
            all.subjects.push(Subject { hosts, blocks: vec![server.directive], is_http: false });
        }
        notes.budget.output(all.tables.iter().map(Table::size).sum());
        all
    }

    /// Adds the passthroughs of a server with `ssl_preread`, and returns their hosts. The sites to
    /// which it forwards get its addresses.
    fn add_router(
        &mut self,
        streams: &Streams<'a, '_>,
        server: &Server<'a>,
        sites: &mut [Imported],
        is_free: impl Fn(SocketAddr) -> bool,
    ) -> Result<Vec<String>, Note> {
        let router = streams.router(server)?;
        let tls = sites.iter().flat_map(|site| &site.addresses).filter(|it| it.1);
        let tls: BTreeSet<_> = tls.map(|it| it.0).collect();
        let is_public = router.addresses.iter().any(|address| address.ip().is_unspecified());
        if !self.addresses.is_empty()
            || !router.addresses.iter().all(|address| is_free(*address))
            || !(is_public || tls.iter().all(|address| address.ip().is_loopback()))
        {
            let reason = "passthroughs are served on all TLS addresses; see [[passthrough]]";
            return Err(Note::refused(server.directive, reason));
        }
        let known: HashSet<_> = sites.iter().flat_map(|site| site.hosts.clone()).collect();
        let is_own = |host: Option<&str>, target: &str| {
            let is_own = tls.iter().any(|address| reaches(target, *address));
            let conflict = host.filter(|host| !is_own && known.contains(*host));
            if let Some(host) = conflict {
                let reason = format!("{host} is not passed through, because a site has it");
                streams.notes.add(Note::refused(server.directive, reason));
            }
            is_own || conflict.is_some()
        };
        let tables = streams.passthroughs(server, &router, is_own)?;
        let addresses = router.addresses.iter().map(|address| (*address, true));
        for site in sites {
            let is_forwarded = |host: &String| {
                let mut own = site.addresses.iter().filter(|it| it.1);
                router.target(host).is_some_and(|target| own.any(|it| reaches(target, it.0)))
            };
            if site.hosts.iter().all(is_forwarded) {
                site.addresses.extend(addresses.clone());
            } else if site.hosts.iter().any(is_forwarded) {
                let reason = format!("it forwards only some names of {}", site.hosts[0]);
                streams.notes.add(Note::refused(server.directive, reason));
            }
        }
        self.addresses.extend(addresses);
        let hosts = tables.iter().flat_map(|table| match table.keys.get("host") {
            Some(Value::String(host)) => vec![host.clone()],
            _ => table.keys.list("host"),
        });
        let hosts = hosts.collect();
        self.tables.extend(tables);
        Ok(hosts)
    }
}

/// Translates the settings that all sites share.
fn globals<'a>(
    http: &Scope<'a>,
    servers: &[Server<'a>],
    listeners: &[Listener<'a>],
    may_trust: bool,
    has_types: bool,
    notes: &Notes,
) -> Globals<'a> {
    let indexes: BTreeSet<_> = listeners.iter().flat_map(|listener| &listener.servers).collect();
    let servers = indexes.into_iter().map(|&index| &servers[index]);
    let scopes: Vec<_> = servers.filter(|it| !it.refuses_all()).map(|it| &it.scope).collect();
    let proxy_protocol = listeners.iter().find_map(|listener| listener.proxy_protocol);
    let trust = Trust::new(if may_trust { &scopes } else { &[] }, proxy_protocol.is_some());
    let globals = Globals::new(http, &scopes, trust, has_types, notes);
    if let Some(listen) = proxy_protocol {
        if globals.proxy.get("accept-proxy-protocol-from").is_none() {
            notes.needed(
                listen.directive,
                "list the load balancers in `accept-proxy-protocol-from`",
            );
        } else if listeners.iter().any(|listener| listener.proxy_protocol.is_none()) {
            notes.changed(
                listen.directive,
                "the load balancers must send a PROXY header to all ports",
            );
        }
    }
    globals
}

/// Returns the port to which the first plain server redirects its own hosts, or else the TLS port.
fn redirect_port(servers: &[Server<'_>], listeners: &[Listener<'_>]) -> u16 {
    let plain = listeners.iter().filter(|it| !it.is_tls).take(1).flat_map(|it| &it.servers);
    let mut targets = plain.filter_map(|&index| servers[index].https_redirect());
    let port = targets.find_map(|(_, target)| match target.split('/').next()?.split_once(':') {
        Some((_, port)) => port.split('$').next()?.parse().ok(),
        None => Some(HTTPS_PORT),
    });
    let tls = listeners.iter().find(|listener| listener.is_tls);
    port.or(tls.map(|listener| listener.address.port())).unwrap_or(HTTPS_PORT)
}

fn proxy_table(
    addresses: impl Iterator<Item = Address>,
    redirect_port: u16,
    globals: &Globals<'_>,
) -> Table {
    let (tls, plain): (Vec<_>, Vec<_>) = addresses.partition(|it| it.1);
    let mut keys = Keys::default();
    let has_redirects = !tls.is_empty() && !plain.is_empty();
    for (key, addresses) in [("listen", tls), ("plain-listen", plain)] {
        keys.set_list(key, addresses.iter().map(|it| it.0.to_string()).collect());
    }
    if has_redirects && redirect_port != HTTPS_PORT {
        keys.set("redirect-port", i64::from(redirect_port));
    }
    keys.extend(globals.proxy.clone());
    Table::without_source("[proxy]", keys)
}

/// Returns the keys of `[site-defaults]`: nginx's defaults, and the settings that most sites have.
fn site_defaults(sites: &mut [Imported], globals: &Globals<'_>, notes: &Notes) -> Keys {
    let mut defaults = Keys::default();
    if !sites.is_empty() {
        defaults.set("drop-underscore-headers", true);
        defaults.set("refuse-invalid-paths", true);
    }
    let has_files = sites.iter().any(|site| site.tables.uses & sharing::FILES != 0);
    let types = globals.media_types.as_ref().filter(|_| has_files);
    let mut types = types.map(|types| types.defaults(&globals.http, notes)).unwrap_or_default();
    let members = sites.iter_mut().map(|Imported { tables, .. }| Member {
        keys: std::mem::take(&mut tables.site.keys),
        uses: tables.uses,
    });
    let mut members: Vec<_> = members.collect();
    defaults.extend(sharing::share(&mut members, Parent::Defaults, &notes.budget));
    types.extend(defaults.list("media-types"));
    defaults.remove(&["media-types"]);
    defaults.set_list("media-types", types);
    for (site, member) in sites.iter_mut().zip(members) {
        site.tables.site.keys = member.keys;
    }
    defaults
}

/// Gives each site the log of its first server, and returns the keys of `[log]`.
fn access_logs(
    sites: &mut [Imported],
    http: &Scope<'_>,
    servers: &[Server<'_>],
    is_complete: bool,
    notes: &Notes,
) -> Keys {
    let imported: BTreeSet<_> = sites.iter().flat_map(|site| &site.servers).copied().collect();
    let scopes: Vec<_> = imported.iter().map(|&index| &servers[index].scope).collect();
    let log = access_log::translate(http, &scopes, is_complete, notes);
    for site in sites {
        let server = site.servers.first().map(|&index| &servers[index].scope);
        if let Some(own) = server.and_then(|server| access_log::site_log(server, &log)) {
            let merged = site.servers.iter().skip(1).filter(|_| own == "off");
            let lost = merged.flat_map(|&index| servers[index].scope.own("access_log"));
            for directive in lost.filter(|it| !access_log::is_off(it)) {
                notes.changed(directive, "another server of this site turns its `access-log` off");
            }
            site.tables.site.keys.set("access-log", own);
        }
    }
    log
}

/// Whether a server only has nginx's status page.
fn is_status_page(server: &Server<'_>) -> bool {
    let has = |name| server.directive.contains(&|directive| directive.name == name);
    let is_health_check = |it: &Directive| it.name == "return" && it.value().starts_with('2');
    has("stub_status")
        && !["alias", "proxy_pass", "root"].into_iter().any(has)
        && !server.directive.contains(&is_health_check)
}
