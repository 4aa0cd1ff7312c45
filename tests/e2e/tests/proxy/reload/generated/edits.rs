//! Generates configurations, and edits that change several things at once.

use std::collections::BTreeSet;
use std::fmt::Write;

use crate::testbed::Random;

/// The number of sites. The last ones are streams.
pub(super) const SITES: usize = 10;
pub(super) const FIRST_STREAM: usize = 8;

/// The site with a wildcard, which gets [`GUARDED_HOST`] when an edit takes that from its own site.
const WILDCARD_SITE: usize = 0;
const GUARDED_HOST: &str = "admin.wild.test";

/// The sites that always name these files, each with the key of a [`Scope`] and its line.
const FIXED: [(usize, usize, &str); 3] = [
    (1, 3, "allow-file = '@office@'"),
    (2, 2, "basic-auth = '@admins@'"),
    (3, 4, "deny-file = '@bans@'"),
];

/// The alternatives for each group of keys. `@name@` is a path, and `{name}` an address.
const DESTINATIONS: &[&str] = &[
    "to = 'respond:200'\nbody = 'fixed'",
    "to = 'http://{wiki}'",
    "to = 'http://{payroll}'",
    "to = 'files:@public@'",
    "to = 'files:@private@'",
    "to = 'app'",
    "to = 'respond:403'",
];
const STREAM_DESTINATIONS: &[&str] = &["to = 'tcp://{wiki}'", "to = 'tcp://{payroll}'"];
const HEADERS: &[&str] = &["", "add-headers = ['x-mark: 1']", "add-headers = ['x-mark: 2']"];
const PASSWORDS: &[&str] = &["", "basic-auth = '@staff@'", "basic-auth = '@admins@'"];
const ALLOW: &[&str] =
    &["", "", "allow = ['127.0.1.0/24']", "allow-file = '@office@'", "allow-file = '@vpn@'"];
const DENY: &[&str] = &[
    "",
    "",
    "deny = ['127.0.1.2']",
    "deny-file = '@bans@'",
    "deny-file = ['@bans@', '@more-bans@']",
];
const OTHER_CHECKS: &[&str] = &[
    "",
    "",
    "forward-auth = 'http://{auth}/'",
    "auth-exempt = ['127.0.2.0/24']",
    "rate-limits = [{ rate = '1/h', burst = 1, key = '$http_x_visit' }]",
];
const CLIENTS: &[&str] = &[
    "",
    "",
    "",
    "client-auth = 'require'\nclient-ca = '@ca@'",
    "client-auth = 'require'\nclient-ca = '@ca@'\nclient-names = ['bob']",
    "client-auth = 'require'\nclient-ca = '@ca@'\nclient-crl = '@crl-1@'",
    "client-auth = 'require'\nclient-ca = '@ca@'\nclient-crl = '@crl-2@'",
];
const LISTENERS: &[&str] = &["", "", "listen = ['{tls}', '{internal}']"];

#[derive(Clone)]
pub(super) struct Settings {
    sites: Vec<Site>,
    /// The keys of the upstream `app`, which several sites share.
    upstream: String,
    load_balancers: String,
    pub(super) is_include_mistyped: bool,
    has_guarded_host: bool,
}

#[derive(Clone, Debug)]
struct Site {
    has_alias: bool,
    listen: String,
    cert: String,
    clients: String,
    scope: Scope,
    /// The route `/admin`, which is in an included file.
    route: Option<Scope>,
    is_stream: bool,
    has_wildcard: bool,
}

/// The lines for the destination, headers, password, `allow`, `deny` and other checks.
type Scope = [String; 6];

impl Settings {
    pub(super) fn new(random: &mut Random) -> Self {
        let mut sites: Vec<_> =
            (0..SITES).map(|index| Site::new(random, index >= FIRST_STREAM)).collect();
        for (index, key, line) in FIXED {
            sites[index].scope = Scope::default();
            "to = 'http://{payroll}'".clone_into(&mut sites[index].scope[0]);
            line.clone_into(&mut sites[index].scope[key]);
            sites[index].clients.clear();
        }
        sites[WILDCARD_SITE].has_wildcard = true;
        // The certificate does not cover the wildcard.
        sites[WILDCARD_SITE].cert.clear();
        Self {
            sites,
            has_guarded_host: true,
            upstream: upstream(random),
            load_balancers: "accept-forwarded-file = '@lb@'".to_owned(),
            is_include_mistyped: false,
        }
    }

    /// Changes several settings of most sites.
    pub(super) fn edit(&mut self, random: &mut Random) {
        self.sites.iter_mut().for_each(|site| site.edit(random));
        for (index, key, line) in FIXED {
            line.clone_into(&mut self.sites[index].scope[key]);
        }
        self.has_guarded_host = random.one_in(2);
        if random.one_in(2) {
            self.upstream = upstream(random);
        }
    }

    /// Makes a mistake in one path.
    pub(super) fn mistype(&mut self, random: &mut Random) {
        if random.one_in(8) {
            self.is_include_mistyped = true;
            return;
        }
        let mut lines = vec![&mut self.upstream, &mut self.load_balancers];
        for Site { scope, route, clients, .. } in &mut self.sites {
            lines.extend(scope.iter_mut().chain(route.iter_mut().flatten()).chain([clients]));
        }
        lines.retain(|line| line.contains('@'));
        let index = random.below(lines.len());
        mistype(lines[index], random);
    }

    /// Returns the files of restrictions.
    pub(super) fn files(&self) -> BTreeSet<String> {
        let [mut text, included] = self.texts();
        if !self.is_include_mistyped {
            text += &included;
        }
        let names = text.split('@').skip(1).step_by(2);
        let others = ["cert", "public", "private"];
        names.filter(|name| !others.contains(&super::world::stem(name))).map(Into::into).collect()
    }

    pub(super) fn lacks_site_root(&self) -> bool {
        self.sites.iter().any(|site| site.scope[0].contains(".typo"))
    }

    /// Returns the main file, and the included one.
    pub(super) fn texts(&self) -> [String; 2] {
        let Self { upstream, load_balancers, .. } = self;
        let pattern = if self.is_include_mistyped { "*.tmol" } else { "*.toml" };
        let mut main = format!(
            "include = 'routes/{pattern}'\ntimeouts.sign = '9s'\n{{engines}}\n\
             [proxy]\nlisten = ['{{tls}}']\nplain-listen = ['{{external}}', '{{internal}}']\n\
             admin-listen = '{{admin}}'\nworkers = 1\n{load_balancers}\n\
             [[upstream]]\nname = 'app'\ntls-name = 'localhost'\n{upstream}\n"
        );
        let mut included = "# Routes\n".to_owned();
        for (index, site) in self.sites.iter().enumerate() {
            let (site, route) = site.tables(index);
            main += &site;
            included += &route;
        }
        let guarded = if self.has_guarded_host { GUARDED_HOST } else { "other.test" };
        writeln!(main, "[[site]]\nhost = ['www.wild.test', '{guarded}']").unwrap();
        main += "plain = 'serve'\nto = 'respond:403'\n";
        [main, included]
    }
}

impl Site {
    fn new(random: &mut Random, is_stream: bool) -> Self {
        let has_tls = is_stream || !random.one_in(5);
        Self {
            has_alias: random.one_in(2),
            listen: pick(random, LISTENERS),
            cert: if has_tls { "cert = '@cert@'" } else { "" }.to_owned(),
            clients: pick(random, CLIENTS),
            scope: [0, 1, 2, 3, 4, 5].map(|key| value(random, key, is_stream)),
            route: (!is_stream && random.one_in(2)).then(|| route(random)),
            is_stream,
            has_wildcard: false,
        }
    }

    /// Changes up to four settings.
    fn edit(&mut self, random: &mut Random) {
        for _ in 0..random.below(5) {
            let scope = match &mut self.route {
                Some(route) if random.one_in(3) => route,
                _ => &mut self.scope,
            };
            match random.below(20) {
                0 if !self.has_wildcard => self.has_alias = !self.has_alias,
                1 => self.listen = pick(random, LISTENERS),
                2 => self.clients = pick(random, CLIENTS),
                3 if !self.is_stream => self.route = random.one_in(2).then(|| route(random)),
                choice => {
                    // Destinations and headers change more often than each restriction.
                    let key = if choice < 14 { choice % 2 } else { 2 + random.below(4) };
                    scope[key] = value(random, key, self.is_stream);
                }
            }
        }
    }

    /// Returns the site's table, and that of its route.
    fn tables(&self, index: usize) -> (String, String) {
        let Self { listen, cert, clients, .. } = self;
        let [name, alias] = hosts(index);
        let mut hosts = vec![&*name];
        if self.has_wildcard {
            hosts.push("*.wild.test");
        } else if self.has_alias {
            hosts.push(&alias);
        }
        let mut site = match self.is_stream {
            true => "[[stream]]\nlisten = ['{tls}']\n".to_owned(),
            false => format!("[[site]]\n{listen}\n"),
        };
        writeln!(site, "host = {hosts:?}\n{cert}\n{}", self.scope.join("\n")).unwrap();
        if !cert.is_empty() && !clients.is_empty() {
            writeln!(site, "{clients}").unwrap();
        } else if !self.is_stream {
            site += "plain = 'serve'\n";
        }
        let route = self.route.as_ref().map(|scope| {
            let mut keys = scope.join("\n");
            // A route that states nothing is an error, and so is one that inherits a refusal.
            let inherits_refusal = scope[0].is_empty() && self.scope[0].contains("respond:403");
            if inherits_refusal || keys.trim().is_empty() {
                keys += "\nto = 'http://{wiki}'";
            }
            format!("[[route]]\nsite = '{name}'\npath = '/admin'\n{keys}\n")
        });
        (site, route.unwrap_or_default())
    }
}

/// Returns a site's name and its alias.
pub(super) fn hosts(index: usize) -> [String; 2] {
    let [name, alias] = ["site", "alias"].map(|name| format!("{name}{index}.example.org"));
    [name, if index == WILDCARD_SITE { GUARDED_HOST.to_owned() } else { alias }]
}

fn pick(random: &mut Random, values: &[&str]) -> String {
    (*random.pick(values)).to_owned()
}

/// Returns an element of a [`Scope`].
fn value(random: &mut Random, key: usize, is_stream: bool) -> String {
    let alternatives = match is_stream {
        true => [STREAM_DESTINATIONS, &[""], &[""], ALLOW, DENY, &[""]],
        false => [DESTINATIONS, HEADERS, PASSWORDS, ALLOW, DENY, OTHER_CHECKS],
    };
    pick(random, alternatives[key])
}

/// Returns a route that inherits about half of its settings.
fn route(random: &mut Random) -> Scope {
    [0, 1, 2, 3, 4, 5].map(|key| match random.below(8) {
        0 if key == 2 => "basic-auth = 'off'".to_owned(),
        0..4 => String::new(),
        _ => value(random, key, false),
    })
}

fn upstream(random: &mut Random) -> String {
    let server = random.pick(&["{blue}", "{green}"]);
    format!("servers = ['https://{server}']\ntls-ca = '@servers@'")
}

/// Changes one of the paths in `lines` to one that does not exist.
fn mistype(lines: &mut String, random: &mut Random) {
    let ends: Vec<_> = lines.match_indices('@').skip(1).step_by(2).map(|it| it.0).collect();
    let end = *random.pick(&ends);
    lines.insert_str(end, &format!(".typo{}", random.below(1000)));
}
