//! The addresses in `proxy_pass` and `grpc_pass`, and `upstream` blocks.

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use super::action::Keys;
use super::document::Table;
use super::notes::{Note, Notes};
use super::scope::Scope;
use super::syntax::Directive;
use super::units;
use super::variables::Variables;
use crate::config::{Config, UpstreamUrl};

/// The argument of `proxy_pass` or `grpc_pass`.
pub(super) struct Target<'a> {
    pub(super) directive: &'a Directive,
    /// The prefix of the related directives: `proxy` or `grpc`.
    pub(super) module: &'static str,
    scheme: &'static str,
    /// A host with an optional port, the name of an `upstream`, or `unix:` and a path.
    pub(super) authority: String,
    pub(super) path: Option<String>,
    /// Whether the argument has variables. Its path then replaces the request's whole target.
    pub(super) has_variables: bool,
}

/// nginx's `upstream` blocks, and the `[[upstream]]` tables that routes use.
pub(super) struct Upstreams<'a> {
    blocks: HashMap<String, &'a Directive>,
    /// The blocks within `stream`.
    stream_blocks: HashMap<String, &'a Directive>,
    directory: &'a Path,
    tables: RefCell<Tables>,
}

#[derive(Default)]
struct Tables {
    /// Each table with its name. The `name` key is added only when the table is printed.
    all: Vec<(String, Table)>,
    /// The names by the text of the keys.
    by_keys: HashMap<String, String>,
    /// The indexes in `all`.
    names: HashMap<String, usize>,
    /// For each start of a name, the lowest number that may be unused.
    numbers: HashMap<String, usize>,
}

impl<'a> Target<'a> {
    pub(super) fn parse(directive: &'a Directive, variables: &Variables<'_>) -> Result<Self, Note> {
        let [argument] = directive.arguments()[..] else { return Err(Note::invalid(directive)) };
        let url = variables.path(directive, argument)?;
        let module = if directive.name == "grpc_pass" { "grpc" } else { "proxy" };
        let (scheme, rest) = url.split_once("://").unwrap_or(("grpc", &url));
        let scheme = match (module, &*scheme.to_ascii_lowercase()) {
            ("proxy", "http") => "http",
            ("proxy", "https") => "https+http1",
            ("grpc", "grpcs") => "https+http2",
            ("grpc", "grpc") => "h2c",
            _ => return Err(Note::invalid(directive)),
        };
        let (authority, path) = match rest.strip_prefix("unix:") {
            Some(socket) => match socket.split_once(':') {
                Some((socket, path)) => (&rest[.."unix:".len() + socket.len()], path),
                None => (rest, ""),
            },
            None => rest.split_at(rest.find(['/', '?', '$']).unwrap_or(rest.len())),
        };
        // Any other variable could be a part of the address.
        let starts_path = ["${request_uri}", "${uri}"].iter().any(|it| path.starts_with(it))
            || variables.pattern_for(path).is_some_and(|regex| regex.as_str().contains("(/"));
        let is_path = !path.starts_with('$') || starts_path;
        let is_open = authority.is_empty() || authority.ends_with([':', '.', '-']);
        if !is_path || is_open || authority.contains('$') {
            return Err(Note::refused(directive, "its address depends on the request"));
        }
        Ok(Self {
            directive,
            module,
            scheme,
            authority: authority.to_owned(),
            path: Some(path.to_owned()).filter(|path| !path.is_empty()),
            has_variables: argument.contains('$'),
        })
    }

    /// Returns nginx's `$proxy_host`, which is the default `Host` header.
    pub(super) fn proxy_host(&self) -> &str {
        let default_port = if self.has_tls() { ":443" } else { ":80" };
        match self.authority.starts_with("unix:") {
            true => "localhost",
            false => self.authority.strip_suffix(default_port).unwrap_or(&self.authority),
        }
    }

    fn has_tls(&self) -> bool {
        self.scheme.starts_with("https") || self.scheme == "tls"
    }

    /// Whether its host can only be in a private network, where certificates are rarely public.
    fn is_private(&self) -> bool {
        let host = self.authority.split(':').next().unwrap_or_default();
        let suffix = host.rsplit_once('.').map(|(_, suffix)| suffix);
        suffix.is_none_or(|suffix| {
            suffix.parse::<u8>().is_ok() || matches!(suffix, "internal" | "lan" | "local")
        })
    }

    /// Returns the URL of a server of this target.
    fn url(&self, address: &str) -> Result<String, Note> {
        let url = match (self.scheme, address.starts_with("unix:")) {
            (scheme, false) => format!("{scheme}://{address}"),
            ("http" | "tcp", true) => address.to_owned(),
            _ => return Err(Note::refused(self.directive, "a Unix socket supports only HTTP/1.1")),
        };
        match url.parse::<UpstreamUrl>() {
            Ok(_) => Ok(url),
            Err(_) => Err(Note::refused(self.directive, "the upstream's address is not valid")),
        }
    }
}

impl<'a> Upstreams<'a> {
    pub(super) fn new(http: &Scope<'a>, stream: &Scope<'a>, directory: &'a Path) -> Self {
        let [blocks, stream_blocks] = [http, stream].map(|scope| {
            let blocks = scope.own("upstream").iter();
            blocks.map(|&block| (block.value().to_ascii_lowercase(), block)).collect()
        });
        Self { blocks, stream_blocks, directory, tables: RefCell::default() }
    }

    /// Returns `to` and `host-header` for the routes to a target.
    pub(super) fn route_keys(
        &self,
        target: &Target<'a>,
        scope: &Scope<'a>,
        variables: &Variables<'_>,
        notes: &Notes,
    ) -> Result<Keys, Note> {
        let host = host_header(target, scope, variables)?;
        let to = self.name_or_url(target, None, scope, variables, notes)?;
        let implied = match to.split_once(':') {
            Some(("unix", _)) => "localhost",
            Some((_, rest)) => rest.trim_start_matches('/'),
            None => &to,
        };
        let host = host.map(|host| if host == implied { "$proxy_host".to_owned() } else { host });
        let mut keys = Keys::default();
        keys.set("to", to);
        if let Some(host) = host {
            keys.set("host-header", host);
        }
        Ok(keys)
    }

    /// Returns the server of an authentication service: a URL, or the name of a table.
    pub(super) fn destination(
        &self,
        target: &Target<'a>,
        scope: &Scope<'a>,
        variables: &Variables<'_>,
        notes: &Notes,
    ) -> Result<String, Note> {
        let host = host_header(target, scope, variables)?.filter(|host| !host.contains('$'));
        self.name_or_url(target, host, scope, variables, notes)
    }

    /// Returns the value of `to` for a stream whose `proxy_pass` leads to `authority`.
    pub(super) fn stream_destination(
        &self,
        pass: &'a Directive,
        authority: &str,
        scope: &Scope<'a>,
        variables: &Variables<'_>,
        notes: &Notes,
    ) -> Result<String, Note> {
        let scheme = if scope.is_on("proxy_ssl") { "tls" } else { "tcp" };
        let target = Target {
            directive: pass,
            module: "proxy",
            scheme,
            authority: authority.to_owned(),
            path: None,
            has_variables: false,
        };
        self.name_or_url(&target, None, scope, variables, notes)
    }

    /// Returns the address of the upstream `authority` in `stream`, if it has only one server.
    pub(super) fn stream_server<'b>(&self, authority: &'b str) -> Option<&'b str>
    where
        'a: 'b,
    {
        let Some(block) = self.stream_blocks.get(&authority.to_ascii_lowercase()) else {
            return Some(authority);
        };
        let mut servers = block.children().iter().filter(|it| it.name == "server");
        servers.next().filter(|_| servers.next().is_none()).map(Directive::value)
    }

    fn name_or_url(
        &self,
        target: &Target<'a>,
        host: Option<String>,
        scope: &Scope<'a>,
        variables: &Variables<'_>,
        notes: &Notes,
    ) -> Result<String, Note> {
        let block = self.block(target);
        let mut keys = self.servers(target, notes)?;
        for server in keys.list("servers") {
            report_hidden(target.directive, &server, notes);
        }
        if keys.get("balance").is_some() {
            keys.extend(retries(target, scope, notes));
        }
        if let Some(host) = host {
            keys.set("host-header", host);
        }
        if target.has_tls() {
            keys.extend(self.tls(target, scope, variables, notes)?);
        }
        if block.is_none() && target.has_variables {
            check_resolver(target, scope, notes);
        }
        if block.is_none() && keys.iter().count() == 1 {
            return target.url(&target.authority);
        }
        let source = block.unwrap_or(target.directive);
        self.add(&target.authority, Table::new("[[upstream]]", source, keys), source, notes)
    }

    /// Returns the tables for which `is_used` returns `true`.
    pub(super) fn tables(&self, is_used: impl Fn(&str) -> bool) -> Vec<Table> {
        let tables = self.tables.borrow();
        let used = tables.all.iter().filter(|(name, _)| is_used(name));
        used.map(|(name, table)| with_name(name, table)).collect()
    }

    /// Returns the servers of the table with the name `to`, or else `to` itself.
    pub(super) fn urls(&self, to: &str) -> Vec<String> {
        let tables = self.tables.borrow();
        match tables.names.get(to) {
            Some(&index) => tables.all[index].1.keys.list("servers"),
            None => vec![to.to_owned()],
        }
    }

    fn block(&self, target: &Target<'_>) -> Option<&'a Directive> {
        let is_stream = matches!(target.scheme, "tcp" | "tls");
        let blocks = if is_stream { &self.stream_blocks } else { &self.blocks };
        blocks.get(&target.authority.to_ascii_lowercase()).copied()
    }

    /// Adds a table unless an equal one exists, and returns its name.
    fn add(
        &self,
        authority: &str,
        table: Table,
        source: &Directive,
        notes: &Notes,
    ) -> Result<String, Note> {
        let Tables { all, by_keys, names, numbers } = &mut *self.tables.borrow_mut();
        let keys = format!("{:?}", table.keys);
        notes.budget.step(keys.len() / 4);
        if let Some(name) = by_keys.get(&keys) {
            return Ok(name.clone());
        }
        let base = authority.to_ascii_lowercase();
        let mut base = base.replace(|c: char| !c.is_ascii_alphanumeric() && c != '_', "-");
        base.truncate(56);
        let numbered =
            |number: usize| if number == 1 { base.clone() } else { format!("{base}-{number}") };
        let number = numbers.entry(base.clone()).or_insert(1);
        while names.contains_key(&numbered(*number)) {
            *number += 1;
        }
        let name = numbered(*number);
        if notes.budget.output(table.size()) {
            Config::parse(&with_name(&name, &table).to_string())
                .map_err(|error| Note::refused(source, error.message()))?;
            names.insert(name.clone(), all.len());
            all.push((name.clone(), table));
            by_keys.insert(keys, name.clone());
        }
        Ok(name)
    }

    /// Returns the keys for a target's servers and their balancing.
    fn servers(&self, target: &Target<'a>, notes: &Notes) -> Result<Keys, Note> {
        let mut keys = Keys::default();
        let Some(block) = self.block(target) else {
            keys.set("servers", vec![target.url(&target.authority)?]);
            return Ok(keys);
        };
        let mut servers: Vec<(String, u32)> = Vec::new();
        let mut positions = HashMap::<String, usize>::new();
        let mut settings = Keys::default();
        settings.set("balance", "round-robin");
        for directive in block.children().iter().take_while(|it| notes.budget.step(it.steps())) {
            match (&*directive.name, &directive.arguments()[..]) {
                ("server", [address, parameters @ ..]) => {
                    let Some(weight) = server(directive, parameters, &mut settings, notes) else {
                        continue;
                    };
                    // In an `upstream` block, the default port is 80 for every scheme.
                    let has_port = address.rsplit(']').next().is_some_and(|end| end.contains(':'));
                    let url =
                        target.url(&format!("{address}{}", if has_port { "" } else { ":80" }))?;
                    let position = *positions.entry(url.clone()).or_insert(servers.len());
                    match servers.get_mut(position) {
                        Some((_, total)) => *total = total.saturating_add(weight),
                        None => servers.push((url, weight)),
                    }
                }
                ("least_conn", _) => settings.set("balance", "least-connections"),
                ("random", _) => settings.set("balance", "power-of-two"),
                ("ip_hash", _) => settings.set("balance", "hash"),
                ("hash", [key, ..]) => {
                    settings.set("balance", "hash");
                    match hash_key(key) {
                        Some(key) => settings.set("hash-by", key),
                        None => notes.changed(directive, "the client's address is hashed instead"),
                    }
                }
                (name, _) if name.starts_with("keepalive") || matches!(name, "ntlm" | "zone") => {
                    notes.unneeded(directive, "");
                }
                _ => notes.ignored(directive, "see [[upstream]] in docs/configuration.md"),
            }
        }
        let (urls, weights): (Vec<_>, Vec<_>) = servers.into_iter().unzip();
        if urls.len() == 1 {
            settings.remove(&["balance", "hash-by"]);
        }
        keys.set("servers", urls);
        if weights.iter().any(|weight| *weight != weights[0]) {
            keys.set("weights", weights);
        }
        keys.extend(settings);
        Ok(keys)
    }

    fn tls(
        &self,
        target: &Target<'a>,
        scope: &Scope<'a>,
        variables: &Variables<'_>,
        notes: &Notes,
    ) -> Result<Keys, Note> {
        let name = |suffix| format!("{}_ssl_{suffix}", target.module);
        let file = |directive: &Directive| {
            let file = variables.constant(directive, directive.value())?;
            Ok::<_, Note>(self.directory.join(file).display().to_string())
        };
        let mut keys = Keys::default();
        let is_verified = scope.is_on(&name("verify"));
        if !is_verified && target.is_private() {
            let reason = "unlike nginx, the proxy verifies the upstream's certificate: requests \
                          get 502 until an [[upstream]] has its `tls-ca` and `tls-name`";
            notes.needed(target.directive, reason);
        } else if !is_verified {
            let reason = "the upstream's certificate is verified, and must be from a public CA";
            notes.changed(target.directive, reason);
        }
        if let Some(directive) = scope.get(&name("trusted_certificate")) {
            keys.set("tls-ca", file(directive)?);
        }
        if let Some(directive) = scope.get(&name("name"))
            && (is_verified || !directive.value().contains('$'))
        {
            let host = variables.constant(directive, directive.value())?;
            keys.set("tls-name", host.split(':').next().unwrap_or_default());
        } else if self.block(target).is_some() && is_verified {
            keys.set("tls-name", &*target.authority);
        }
        if let Some(directive) = scope.get(&name("certificate")) {
            notes.changed(directive, "import its key with `hsm key import --usage tls-client`");
            keys.set("client-cert", file(directive)?);
        }
        Ok(keys)
    }
}

/// Reports a `files:` or `unix:` destination that the packaged service can't reach.
pub(super) fn report_hidden(source: &Directive, to: &str, notes: &Notes) {
    let Some(path) = to.strip_prefix("files:").or_else(|| to.strip_prefix("unix:")) else { return };
    let is_below = |tops: [&str; 2]| tops.iter().any(|top| Path::new(path).starts_with(top));
    if is_below(["/home", "/root"]) || (to.starts_with("unix:") && is_below(["/tmp", "/var/tmp"])) {
        let reason = "the systemd unit hides home and temporary directories: use /srv or /run";
        notes.needed(source, reason);
    }
}

/// Translates `proxy_next_upstream` and its limits, for an upstream with several servers.
fn retries(target: &Target<'_>, scope: &Scope<'_>, notes: &Notes) -> Keys {
    let get = |suffix| scope.get(&format!("{}_next_upstream{suffix}", target.module));
    let mut keys = Keys::default();
    let tries = get("_tries").and_then(|tries| tries.value().parse::<u8>().ok());
    if let Some(retries) = tries.and_then(|tries| tries.checked_sub(1)) {
        keys.set("retries", i64::from(retries.min(10)));
    }
    if let Some(directive) = get("") {
        let arguments = directive.arguments();
        if arguments.contains(&"off") {
            keys.set("retries", 0);
        } else if arguments.iter().any(|it| it.starts_with("http_") || *it == "non_idempotent") {
            notes.changed(
                directive,
                "see `retry-statuses`; only requests that are safe to repeat are retried",
            );
        }
    }
    if let Some(directive) = get("_timeout").filter(|timeout| timeout.value() != "0") {
        notes.ignored(directive, "see `retries` in [[upstream]]");
    }
    keys
}

/// Reports the `resolver` that nginx asks for the name in a `proxy_pass` with variables.
fn check_resolver(target: &Target<'_>, scope: &Scope<'_>, notes: &Notes) {
    let host = target.authority.split(':').next().unwrap_or_default();
    let is_name = !host.starts_with('[') && host != "unix" && host.parse::<Ipv4Addr>().is_err();
    let Some(resolver) = scope.get("resolver").filter(|_| is_name) else { return };
    let address = resolver.value().trim_end_matches(":53");
    let reason = "upstreams are looked up by /etc/resolv.conf and /etc/hosts instead";
    // Docker and systemd put their own resolvers into /etc/resolv.conf.
    if address.parse::<SocketAddr>().is_ok() {
        notes.needed(resolver, reason);
    } else if !matches!(address, "127.0.0.11" | "127.0.0.53") {
        notes.changed(resolver, reason);
    }
}

/// Returns the `Host` header for the upstream, or `None` for the client's.
fn host_header(
    target: &Target<'_>,
    scope: &Scope<'_>,
    variables: &Variables<'_>,
) -> Result<Option<String>, Note> {
    let headers = scope.all(&format!("{}_set_header", target.module));
    let Some(directive) = headers.iter().find(|header| header.value().eq_ignore_ascii_case("host"))
    else {
        return Ok(Some(target.proxy_host().to_owned()));
    };
    let [_, value] = directive.arguments()[..] else { return Err(Note::invalid(directive)) };
    let port = target.authority.rsplit_once(':').map(|(_, port)| port);
    let port = port.filter(|port| port.parse::<u16>().is_ok());
    let port = port.unwrap_or(if target.has_tls() { "443" } else { "80" });
    let host = variables.template(directive, &value.replace("$proxy_port", port))?;
    Ok(match &*host {
        "$host" | "$http_host" => None,
        "" => Some(target.proxy_host().to_owned()),
        _ => Some(host),
    })
}

/// Translates the parameters of a `server`. Returns its weight, or `None` if it gets no requests.
fn server(
    directive: &Directive,
    parameters: &[&str],
    settings: &mut Keys,
    notes: &Notes,
) -> Option<u32> {
    let mut weight = 1;
    for parameter in parameters {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        match (name, value.parse::<u32>(), units::time(value)) {
            ("down", ..) => return None,
            ("backup", ..) => {
                notes.ignored(directive, "add it to `servers` and `backup` of the [[upstream]]");
                return None;
            }
            ("weight", Ok(number), _) => weight = number,
            ("max_fails", Ok(number), _) => settings.set("max-failures", number),
            ("fail_timeout", _, Some(time)) if time.is_zero() => settings.set("max-failures", 0),
            ("fail_timeout", _, Some(time)) => settings.set("eject", units::timeout(time)),
            ("resolve", ..) => {}
            _ => notes.changed(directive, format!("its parameter {name} is left out")),
        }
    }
    Some(weight)
}

fn hash_key(variable: &str) -> Option<String> {
    let name = variable.strip_prefix('$')?;
    match name.split_once('_').filter(|(_, rest)| !rest.contains(['$', ':']))? {
        ("http", header) => Some(format!("header:{}", header.replace('_', "-"))),
        ("cookie", cookie) => Some(format!("cookie:{cookie}")),
        ("remote", "addr") | ("binary", "remote_addr") => Some("client-address".to_owned()),
        _ => None,
    }
}

fn with_name(name: &str, table: &Table) -> Table {
    let mut keys = Keys::default();
    keys.set("name", name);
    keys.extend(table.keys.clone());
    Table { keys, ..table.clone() }
}
