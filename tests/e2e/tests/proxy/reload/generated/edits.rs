//! Generates configurations, and edits that change several things at once.

use std::collections::BTreeSet;
use std::fmt::Write;

use crate::testbed::Random;

/// The number of sites. The last ones are streams.
pub(super) const SITES: usize = 10;
pub(super) const FIRST_STREAM: usize = 8;

/// The files that can be damaged where they are. Several sites name each.
const FILES: [&str; 11] = [
    "staff",
    "admins",
    "office",
    "vpn",
    "bans",
    "more-bans",
    "ca",
    "crl-1",
    "crl-2",
    "servers",
    "lb",
];

/// The site with a wildcard, which gets [`GUARDED_HOST`] when an edit takes that from its own site.
const WILDCARD_SITE: usize = 0;
const GUARDED_HOST: &str = "admin.wild.test";

/// The site that begins each round with a private destination behind [`Settings::widened`].
const PRIVATE_SITE: usize = 1;

/// The files whose contents an edit changes, each with a key of a [`Scope`] and its line.
const WIDENED: [(&str, usize, &str); 3] = [
    ("office", 3, "allow-file = '@office@'"),
    ("admins", 2, "basic-auth = '@admins@'"),
    ("bans", 4, "deny-file = '@bans@'"),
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
    pub(super) sites: Vec<Site>,
    /// The keys of the upstream `app`, which several sites share.
    upstream: String,
    load_balancers: String,
    pub(super) is_include_mistyped: bool,
    pub(super) damaged: BTreeSet<&'static str>,
    has_guarded_host: bool,
    /// The file that admits more clients from the first edit on.
    pub(super) widened: &'static str,
}

#[derive(Clone, Debug)]
pub(super) struct Site {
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
    pub(super) fn new(random: &mut Random, round: usize) -> Self {
        let mut sites: Vec<_> =
            (0..SITES).map(|index| Site::new(random, index >= FIRST_STREAM)).collect();
        let (widened, key, line) = WIDENED[round % WIDENED.len()];
        for index in [WILDCARD_SITE, PRIVATE_SITE] {
            sites[index].scope = Scope::default();
            "to = 'http://{payroll}'".clone_into(&mut sites[index].scope[0]);
            sites[index].clients.clear();
        }
        line.clone_into(&mut sites[PRIVATE_SITE].scope[key]);
        sites[WILDCARD_SITE].has_wildcard = true;
        // The certificate does not cover the wildcard.
        sites[WILDCARD_SITE].cert.clear();
        Self {
            sites,
            has_guarded_host: true,
            widened,
            upstream: upstream(random),
            load_balancers: "accept-forwarded-file = '@lb@'".to_owned(),
            is_include_mistyped: false,
            damaged: BTreeSet::new(),
        }
    }

    /// Makes the edit with the number `step` of a round.
    pub(super) fn edit(&mut self, random: &mut Random, step: usize) {
        for (index, site) in self.sites.iter_mut().enumerate() {
            if step == 0 && matches!(index, WILDCARD_SITE | PRIVATE_SITE) {
                "to = 'files:@public.typo@'".clone_into(&mut site.scope[0]);
            } else {
                site.edit(random);
            }
        }
        self.has_guarded_host &= random.one_in(2);
        if random.one_in(2) {
            self.upstream = upstream(random);
        }
        if random.one_in(4) {
            mistype(&mut self.upstream, random);
        }
        if random.one_in(12) {
            mistype(&mut self.load_balancers, random);
        }
        if random.one_in(2) {
            let name = *random.pick(&FILES);
            self.damaged.extend((step > 0 || name != self.widened).then_some(name));
        }
        self.is_include_mistyped = random.one_in(10);
    }

    pub(super) fn names_unusable_file(&self, index: usize) -> bool {
        let (site, route) = self.sites[index].tables(index);
        let mut text = site + &route + &self.load_balancers;
        if text.contains("'app'") {
            text += &self.upstream;
        }
        text.contains(".typo") || self.damaged.iter().any(|it| text.contains(&format!("@{it}@")))
    }

    /// Whether a site names the widened file before and after an edit that changes a destination.
    pub(super) fn moves_behind_widened_file(&self, earlier: &Self, index: usize) -> bool {
        let [new, old] = [self, earlier].map(|it| &it.sites[index]);
        let names_file = |site: &Site| {
            let (site, route) = site.tables(index);
            (site + &route).contains(&format!("@{}@", self.widened))
        };
        names_file(new) && names_file(old) && new.scope[0] != old.scope[0]
    }

    /// Replaces each mistyped `cert` by the certificate that the running proxy has for its hosts.
    pub(super) fn with_served_certificate(&self) -> Self {
        let mut settings = self.clone();
        settings.sites.iter_mut().for_each(|site| site.cert = site.cert.replace(".typo", ""));
        settings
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

    /// Changes up to four settings, and often mistypes a path.
    fn edit(&mut self, random: &mut Random) {
        if random.one_in(4) {
            return self.narrow(random);
        }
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
                4..=6 if self.cert.is_empty() && !self.has_wildcard => {
                    self.cert = "cert = '@cert.typo@'".to_owned();
                }
                choice => {
                    // Destinations and headers change more often than each restriction.
                    let key = if choice < 14 { choice % 2 } else { 2 + random.below(4) };
                    scope[key] = value(random, key, self.is_stream);
                }
            }
        }
        let lines = self.scope.iter_mut().chain(self.route.iter_mut().flatten());
        let mut with_files: Vec<_> =
            lines.chain([&mut self.clients]).filter(|it| it.contains('@')).collect();
        if !with_files.is_empty() && !random.one_in(3) {
            let index = random.below(with_files.len());
            mistype(with_files[index], random);
        }
    }

    /// Names a stricter file with a mistake, and makes an edit that is safe only with that file.
    fn narrow(&mut self, random: &mut Random) {
        let [to, _, password, allow, ..] = &mut self.scope;
        let (stricter, line, other) = match password.is_empty() || random.one_in(3) {
            true => (allow, "allow-file = '@vpn.typo@'", password),
            false => (password, "basic-auth = '@admins.typo@'", allow),
        };
        line.clone_into(stricter);
        if random.one_in(2) {
            other.clear();
        }
        *to = value(random, 0, self.is_stream);
    }

    /// Whether the hosts, or a check that names no file, differ.
    pub(super) fn has_other_inline_rules(&self, other: &Self) -> bool {
        self.has_alias != other.has_alias || self.scope[5] != other.scope[5]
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
            format!("[[route]]\nsite = '{name}'\npath = '/admin'\n{}\n", scope.join("\n"))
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
    if !lines[..end].ends_with(".typo") {
        lines.insert_str(end, ".typo");
    }
}
