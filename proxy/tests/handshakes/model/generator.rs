//! Seeded generation of sites and requests.

use super::combination;
use super::edits::Edit;
use super::rules::{ACCESS, ADDRESSES, CONDITIONS, LIMITS};
use super::site::{Request, Site, Table};

const SITES: &[&str] = &[
    "to = 'files:DIR/www'",
    "to = 'files:DIR/www'",
    "to = 'files:DIR/www'",
    "to = 'files:DIR/www' | index = ['index.php', 'index.html']",
    "to = 'http://ONE'",
    "to = 'http://ONE'",
    "to = 'respond:410'",
];

const PREFIXES: &[&str] = &[
    "path = '/admin'",
    "path = '/admin'",
    "path = '/admin'",
    "path = '/admin' | skip-patterns = true",
    "path = '/admin' | skip-patterns = false",
    "path = '/admin/open'",
    "path = '/adm' | match = 'prefix'",
    "path = '/app/'",
    "path = '/'",
    "path = '/admin' | match = 'exact'",
    "path = '/index.html' | match = 'exact'",
    "path = '/index.php' | match = 'exact'",
    "path = '/admin/s.txt' | match = 'exact'",
    "path = '/en' | strip-prefix = true",
    "path = '/en' | strip-prefix = true",
    "path = '/en' | strip-prefix = true | to = 'files:DIR/www/admin'",
    "path = '/en' | rewrite = '/admin'",
    "path = '/app' | strip-prefix = true | restore-prefix = true",
    "path = '/app' | rewrite-uri = '/index.php'",
    "path = '/app' | rewrite-uri = '/admin/s.txt' | reroute = true",
];

const PATTERNS: &[&str] = &[
    "suffix = ['.php'] | to = 'http://TWO'",
    "suffix = ['.php'] | to = 'http://TWO'",
    "suffix = ['.php'] | to = 'http://TWO' | ignore-case = true",
    "suffix = ['.php'] | to = 'http://TWO' | path = '/admin'",
    "suffix = ['.css', '.txt']",
    "suffix = ['.html']",
    "pattern = '^/admin/'",
    "pattern = '^/v1/(.*)$' | rewrite-uri = '/$1'",
    "pattern = '^/v1/(.*)$' | rewrite-uri = '/$1' | reroute = true",
    "pattern = '^/v1/(.*)$' | try-files = ['/$1']",
    "pattern = '^/[^.]*$' | rewrite-uri = '/index.php?p=$uri' | reroute = true",
];

const SELECTORS: &[&str] = &[
    "methods = ['GET']",
    "methods = ['not GET']",
    "scheme = 'https'",
    "match-clients = ['10.0.0.0/8']",
    "match-clients = ['not 10.0.0.0/8']",
    "match-headers = ['Cookie: a=1; b=2']",
    "match-headers = ['not Cookie: ^b=']",
    "match-cookies = ['b: 2']",
    "match-query = ['q: 1']",
    "match-uri = ['q=2']",
    "except-pattern = 'css$'",
    "hosts = ['localhost']",
    "share = 0.0",
    "listen = 'TLS'",
];

const DESTINATIONS: &[&str] = &[
    "to = 'http://ONE'",
    "to = 'http://TWO'",
    "to = 'files:DIR/www'",
    "to = 'files:DIR/other'",
    "to = 'respond:410'",
    "to = 'respond:202' | body = 'fixed'",
    "to = 'redirect:https://away.example/'",
];

const RESTRICTIONS: &[&str] = &[
    "allow = ['10.0.0.0/8']",
    "deny = ['192.0.2.0/24']",
    "allow = ['10.0.0.0/8'] | deny = ['10.9.0.0/16']",
    "allow-file = 'DIR/office' | deny = ['10.9.0.0/16']",
    "deny-file = 'DIR/guests'",
    "allow = ['10.0.0.0/8'] | deny-file = 'DIR/guests'",
    "basic-auth = 'DIR/ann'",
    "basic-auth = 'DIR/bob'",
    "forward-auth = 'http://ONE/service'",
    "forward-auth = 'http://ONE/service' | forward-auth-redirect = 'https://login.example/'",
    "rate-limits = [{ rate = '1/h', key = '$http_x_id' }]",
    "max-requests = '1000000/s'",
    "body-bytes = '10B'",
];

/// The other settings that the model interprets.
const SETTINGS: &[&str] = &[
    "deny = []",
    "basic-auth = 'off'",
    "forward-auth = 'off'",
    "rate-limits = []",
    "body-bytes = '1MiB'",
    "plain = 'serve'",
    "plain = 'redirect'",
    "index = ['index.php']",
    "try-files = ['$uri', '$uri.html', '$uri/']",
    "try-files = ['$uri', '/admin/s.txt']",
    "fallback = '/index.html'",
    "fallback = '/index.php'",
    "fallback = '/admin/index.html'",
    "fallback = 'http://ONE'",
    "dotfiles = true",
    "add-request-headers = ['X-Added: 1']",
];

const EXEMPTIONS: &[&str] =
    &["auth-exempt = ['10.0.0.0/8']", "auth-exempt = ['10.9.0.0/16']", "auth-exempt = []"];

const CORS: &[&str] = &[
    "cors = { origins = ['https://a.example'], credentials = true }",
    "cors = { origins = ['https://a.example', 'https://b.example'] }",
    "cors = 'off'",
];

const RESPONSE_HEADERS: &[&str] = &[
    "add-headers = ['on-success X-Success: 1', 'Cache-Control: max-age=60']",
    "add-headers = ['CDN-Cache-Control: max-age=60', 'Cache-Control: max-age=0, s-maxage=60']",
    "append-headers = ['Surrogate-Control: max-age=60']",
];

/// Settings that must not change where a request goes, or whether it is admitted.
const NEUTRAL: &[&str] = &[
    "append-request-headers = ['Cookie: t=1']",
    "remove-request-headers = ['Authorization', 'Cookie']",
    "forward-auth-headers = ['Remote-User']",
    "basic-auth-realm = 'Staff'",
    "remove-headers = ['Server'] | hsts = 'max-age=1'",
    "access-log = 'off' | intercept-errors = [401, 404]",
    "access-log = 'DIR/log'",
    "host-header = 'internal.example'",
    "buffer-requests = true | buffer-responses = true",
    "compress = ['gzip'] | compress-min-size = '1B' | precompressed = true",
    "error-pages = 'DIR/errors' | media-types = ['css: text/plain']",
    "cookie-attributes = ['*: Secure'] | cookie-paths = ['/a/: /'] | forward-body = true",
    "rewrite-destination = true | rewrite-location = false",
    "stall = '90s' | upstream-response = '90s' | exchange-timeout = '90s'",
    "upgrades = ['tcp'] | tunnel-idle = '90s'",
];

/// The keys of the new route in an [`Edit::Setting`].
const ADDED_SETTINGS: &[&str] =
    &["upstream-response = '90s'", "stall = '90s'", "add-headers = ['X-Edited: 1']"];

/// The keys of the new route in an [`Edit::Limit`].
const ADDED_LIMITS: &[&str] = &[
    "body-bytes = '1GiB'",
    "body-bytes = '10B'",
    "max-requests = '1000000/s'",
    "rate-limits = [{ rate = '1000000/s' }]",
    "add-request-headers = ['X-Edited: 1']",
];

const ADDED_RESTRICTIONS: &[&str] = &[
    "deny = ['10.9.0.0/16']",
    "deny-file = 'DIR/guests'",
    "allow = ['10.0.0.0/8']",
    "basic-auth = 'DIR/ann'",
    "forward-auth = 'http://ONE/service'",
];

const PATHS: &str = "/ /index.html /index.php /a.css /s.txt /.hidden /missing /admin /admin/ \
    /admin/index.php /admin/a.css /admin/s.txt /admin/users /admin/open/s.txt /app /app/ \
    /app/page /app/index.php";

/// Near misses of a path, as replacements.
const SPELLINGS: &[(&str, &str)] = &[
    ("admin", "ADMIN"),
    ("admin", "%61dmin"),
    ("admin", "admin;x"),
    ("admin/", "admin%2F"),
    ("admin/", "admin//"),
    ("admin/", "admin/../"),
    ("/admin", "/x/../admin"),
    ("/admin", "/x/%2e%2e/admin"),
    ("/admin", "/x/..;/admin"),
    ("/", "/./"),
    (".php", ".PHP"),
    (".php", ".php/a.css"),
    (".php", ".php;.css"),
    (".css", ".css;x"),
    (".txt", ".txt/"),
];

/// A `SplitMix64` generator.
pub(super) struct Generator(pub(super) u64);

impl Generator {
    pub(super) fn site(&mut self) -> Site {
        let mut site = Site { keys: Table::default(), routes: Vec::new() };
        site.keys.set(self.pick(SITES));
        self.maybe(&mut site.keys, 12, &["route-order = 'listed'"]);
        self.maybe(&mut site.keys, 40, &["plain = 'serve'"]);
        self.settings(&mut site.keys, 25);
        if !is_valid(&site, &Table::default()) {
            return self.site();
        }
        let count = 1 + self.below(6);
        while site.routes.len() < count {
            let route = self.route();
            if route.has(&["listen"]) {
                site.keys.set("listen = ['TLS', 'PLAIN']");
            }
            if is_valid(&site, &route) && !site.routes.iter().any(|it| is_duplicate(it, &route)) {
                site.routes.push(route);
            }
        }
        if site.lacks_destination() { self.site() } else { site }
    }

    pub(super) fn site_with_nginx_order(&mut self) -> Site {
        let site = self.site();
        if site.is_listed() { self.site_with_nginx_order() } else { site }
    }

    /// Returns a valid edit, the edited site, and the index of the route that is new or changed.
    pub(super) fn edit(&mut self, site: &Site) -> (Edit, Site, Option<usize>) {
        loop {
            let (edit, rows) = self.pick(&[
                (Edit::Setting, ADDED_SETTINGS),
                (Edit::Limit, ADDED_LIMITS),
                (Edit::Restriction, ADDED_RESTRICTIONS),
                (Edit::Restriction, ADDED_RESTRICTIONS),
            ]);
            let mut added = Table::default();
            added.set(self.pick(rows));
            let (key, value) = added.0[0];
            let mut edited = site.clone();
            let index = self.below(site.routes.len() + 1);
            let is_new_route = edit != Edit::Restriction || self.below(2) == 0;
            if is_new_route {
                let route = self.selector();
                if site.routes.iter().any(|other| is_duplicate(other, &route)) {
                    continue;
                }
                edited.routes.insert(index, route);
            }
            // A second restriction of one kind replaces the first, on purpose.
            let kind = if key == "allow" { &["allow", "allow-file"] } else { &[key][..] };
            let has_kind = |it: &Table| it.has(kind) && it.get(key) != Some("off");
            let is_replacing = edit == Edit::Restriction
                && !key.starts_with("deny")
                && site.routes.iter().chain([&site.keys]).any(has_kind);
            let table = edited.routes.get_mut(index).unwrap_or(&mut edited.keys);
            if is_replacing || table.has(&[key, "reroute"]) {
                continue;
            }
            table.put(key, value);
            if !edited.lacks_destination() {
                let index = (index < edited.routes.len()).then_some(index);
                return (edit, edited, index);
            }
        }
    }

    /// Returns a route that only selects requests.
    fn selector(&mut self) -> Table {
        let mut route = self.route();
        route.0.retain(|(key, _)| {
            (combination::SELECTORS.contains(key) || CONDITIONS.contains(key))
                && !["first", "listen", "hosts", "share"].contains(key)
        });
        let is_exact = route.get("match") == Some("exact");
        if is_exact && route.has(&["except-pattern"]) { self.selector() } else { route }
    }

    fn route(&mut self) -> Table {
        let mut route = Table::default();
        let rows = if self.below(100) < 30 { PATTERNS } else { PREFIXES };
        route.set(self.pick(rows));
        self.maybe(&mut route, 20, SELECTORS);
        if !route.has(&["reroute"]) {
            if !route.has(&["to"]) {
                self.maybe(&mut route, 35, DESTINATIONS);
            }
            self.settings(&mut route, 50);
        }
        if may_be_first(&route) {
            self.maybe(&mut route, 35, &["first = true"]);
        }
        route
    }

    fn settings(&mut self, table: &mut Table, percent_restricted: usize) {
        self.maybe(table, percent_restricted, RESTRICTIONS);
        self.maybe(table, 10, RESTRICTIONS);
        self.maybe(table, 35, SETTINGS);
        self.maybe(table, 25, RESPONSE_HEADERS);
        self.maybe(table, 12, EXEMPTIONS);
        self.maybe(table, 20, CORS);
        self.maybe(table, 10, NEUTRAL);
    }

    /// Returns the site with one more restriction, which replaces no key of the site or a route.
    pub(super) fn restricted(&mut self, site: &Site) -> Option<Site> {
        let mut restriction = Table::default();
        restriction.set(self.pick(RESTRICTIONS));
        let mut keys: Vec<_> = restriction.0.iter().map(|(key, _)| *key).collect();
        if restriction.has(&ADDRESSES) {
            keys = ADDRESSES.to_vec();
        }
        let mut stricter = site.clone();
        let index = self.below(site.routes.len() + 1);
        let table = stricter.routes.get_mut(index).unwrap_or(&mut stricter.keys);
        let is_new = !table.has(&keys) && !site.keys.has(&keys) && !table.has(&["reroute"]);
        restriction.0.retain(|(key, _)| !table.has(&[*key]));
        table.0.extend(restriction.0);
        let is_valid = stricter.routes.iter().all(|it| is_valid(&stricter, it));
        (is_new && is_valid && !stricter.lacks_destination()).then_some(stricter)
    }

    /// Returns a request that is aimed at one of the site's routes.
    pub(super) fn request(&mut self, site: &Site) -> Request {
        self.request_for(site, None)
    }

    /// Like [`Self::request`], for the route at `index` if there is one.
    pub(super) fn request_for(&mut self, site: &Site, index: Option<usize>) -> Request {
        let route = &site.routes[index.unwrap_or_else(|| self.below(site.routes.len()))];
        let is_versioned = route.get("pattern").is_some_and(|it| it.starts_with("^/v1"));
        let prefix = if is_versioned { "/v1" } else { route.get("path").unwrap_or("/") };
        let all: Vec<_> = PATHS.split(' ').collect();
        let below: Vec<_> = all.iter().copied().filter(|it| it.starts_with(prefix)).collect();
        let mut path = match self.below(4) {
            0 => self.pick(&all).to_owned(),
            _ if is_versioned || below.is_empty() || route.has(&["strip-prefix", "rewrite"]) => {
                prefix.to_owned() + self.pick(&all)
            }
            _ => self.pick(&below).to_owned(),
        };
        if self.below(100) < 30 {
            let fitting: Vec<_> = SPELLINGS.iter().filter(|it| path.contains(it.0)).collect();
            let (ordinary, odd) = self.pick(&fitting);
            path = path.replacen(ordinary, odd, 1);
        }
        Request {
            scheme: if self.below(8) == 0 { "http" } else { "https" },
            method: if self.below(5) == 0 { self.pick(&["POST", "OPTIONS"]) } else { "GET" },
            origin: self.pick(&["https://a.example", "https://a.example", "https://b.example"]),
            path,
            query: self.pick(&["", "", "", "?q=1", "?q=2", "?q=2&q=1"]),
            client: self.pick(&["10.0.0.1", "10.0.0.1", "10.9.0.1", "192.0.2.1"]),
            user: self.pick(&[None, None, Some("ann"), Some("root"), Some("root")]),
            cookies: self.pick(&[&[][..], &["a=1; b=2"], &["a=1", "b=2"], &["b=2", "a=1"]]),
            has_token: self.below(2) == 0,
            has_body: self.below(8) == 0,
        }
    }

    fn maybe(&mut self, table: &mut Table, percent: usize, rows: &[&'static str]) {
        if self.below(100) < percent {
            table.set(self.pick(rows));
        }
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from(mixed >> 33).unwrap() % limit
    }
}

/// Whether the manual allows this route in the site.
fn is_valid(site: &Site, route: &Table) -> bool {
    let owner = if route.has(&["to"]) { route } else { &site.keys };
    let has_files = owner.get("to").unwrap().starts_with("files:");
    let needs_files = [route, owner].iter().any(|it| it.has(&["fallback", "try-files"]));
    let suits_order = if site.is_listed() {
        let restricts = route.has(&ACCESS) || route.has(LIMITS) || route.has(&["plain"]);

        !(restricts || route.has(&["first", "skip-patterns"]))
            && route.get("to") != Some("respond:410")
    } else {
        let selects = |key| combination::SELECTORS.contains(key) || CONDITIONS.contains(key);
        let states_nothing = !route.0.is_empty() && route.0.iter().all(|(key, _)| selects(key));
        !route.has(&["hosts", "share"]) && !states_nothing
    };
    suits_order
        && (has_files || !needs_files)
        && !(route.has(&["except-pattern"]) && route.get("match") == Some("exact"))
}

fn may_be_first(route: &Table) -> bool {
    route.has(&["reroute"]) || route.get("to").is_some_and(|to| to.starts_with("re"))
}

fn is_duplicate(one: &Table, other: &Table) -> bool {
    let keys = ["path", "match", "suffix", "pattern", "ignore-case"];
    keys.iter().all(|key| one.get(key) == other.get(key))
        && [one, other].iter().all(|it| !it.has(CONDITIONS) && !it.has(&["first"]))
}
