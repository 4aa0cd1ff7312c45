//! Settings that nginx has for each block, but the proxy only for all sites: client addresses and
//! connection timeouts. Also the definitions that all servers share.

use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use super::action::Keys;
use super::client_address::Trust;
use super::hidden_files::HiddenFiles;
use super::media_types::MediaTypes;
use super::notes::Notes;
use super::scope::Scope;
use super::syntax::{self, Directive};
use super::units;

/// The settings that all imported servers share.
pub(super) struct Globals<'a> {
    pub(super) http: Scope<'a>,
    /// The `limit_req_zone` directives by name.
    pub(super) zones: HashMap<&'a str, &'a Directive>,
    pub(super) trust: Trust,
    /// The types of `http`. A site's file lacks them, and so may a copy of `nginx.conf`.
    pub(super) media_types: Option<MediaTypes>,
    pub(super) hidden_files: HiddenFiles,
    /// The `map`, `geo` and `split_clients` blocks by variable.
    pub(super) maps: Rc<HashMap<String, &'a Directive>>,
    pub(super) proxy: Keys,
    pub(super) limits: Keys,
    pub(super) timeouts: Keys,
}

impl<'a> Globals<'a> {
    pub(super) fn new(
        http: &Scope<'a>,
        servers: &[&Scope<'a>],
        trust: Trust,
        has_types: bool,
        notes: &Notes,
    ) -> Self {
        // In reverse, so that the first definition wins.
        let zones = http.own("limit_req_zone").iter().rev().filter_map(|&definition| {
            Some((parameter(definition, "zone=")?.split(':').next()?, definition))
        });
        let maps = ["map", "geo", "split_clients"].iter().flat_map(|name| http.own(name));
        let maps = maps.filter_map(|&block| {
            Some((block.arguments().pop()?.strip_prefix('$')?.to_ascii_lowercase(), block))
        });
        let mut globals = Self {
            http: http.clone(),
            zones: zones.collect(),
            media_types: has_types.then(|| MediaTypes::new(http)),
            hidden_files: HiddenFiles::default(),
            maps: Rc::new(maps.collect()),
            proxy: trust.keys(),
            trust,
            limits: Keys::default(),
            timeouts: Keys::default(),
        };
        for directive in find_all(http, servers, &["limit_conn"]) {
            let reason = "concurrent requests are not limited; `connections-per-ip` in [limits] \
                          also counts idle connections";
            notes.needed(directive, reason);
        }
        globals.reserve_buffers(servers);
        for (key, names) in [
            ("header", &["client_header_timeout"][..]),
            ("idle", &["keepalive_timeout"]),
            ("upstream-connect", &["proxy_connect_timeout", "grpc_connect_timeout"]),
        ] {
            globals.set_timeout(key, &find_all(http, servers, names), notes);
        }
        globals
    }

    /// Raises the disk space for buffered requests, so that the largest allowed body fits.
    fn reserve_buffers(&mut self, servers: &[&Scope<'a>]) {
        const GIB: u64 = 1 << 30;
        let limits = find_all(&self.http, servers, &["client_max_body_size"]);
        let largest = limits.iter().filter_map(|limit| units::bytes(limit.value())).max();
        if let Some(largest) = largest.filter(|&largest| largest > GIB) {
            self.limits.set("buffer-disk", format!("{}GiB", 2 * largest.div_ceil(GIB)));
        }
    }

    /// Sets a timeout to the longest of `directives`.
    fn set_timeout(&mut self, key: &'static str, directives: &[&Directive], notes: &Notes) {
        let time =
            |directive: &Directive| units::time(directive.value()).filter(|time| !time.is_zero());
        let longest: Option<Duration> =
            directives.iter().filter_map(|directive| time(directive)).max();
        for directive in directives {
            if longest.is_none() || time(directive) != longest {
                notes.ignored(directive, format!("`{key}` in [timeouts] applies to all sites"));
            }
        }
        let is_default = |time: &Duration| key == "header" && *time == Duration::from_secs(10);
        if let Some(longest) = longest.filter(|time| !is_default(time)) {
            self.timeouts.set(key, units::timeout(longest));
        }
    }
}

/// Returns the directives with these names in `http` itself, and at any depth in `servers`.
fn find_all<'a>(http: &Scope<'a>, servers: &[&Scope<'a>], names: &[&str]) -> Vec<&'a Directive> {
    let mut found: Vec<_> = names.iter().flat_map(|name| http.own(name)).copied().collect();
    found.extend(syntax::find_all(servers.iter().map(|server| server.block()).collect(), names));
    found
}

/// Returns the value of a parameter like `zone=`.
pub(super) fn parameter<'a>(directive: &'a Directive, prefix: &str) -> Option<&'a str> {
    directive.arguments().into_iter().find_map(|argument| argument.strip_prefix(prefix))
}
