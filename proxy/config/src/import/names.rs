//! `server_name`, and nginx's search for the server of a host.

use std::collections::HashMap;

use super::budget::Budget;
use super::notes::Notes;
use super::pcre::Regex;
use super::server::Server;
use super::syntax::Directive;
use crate::config::HostPattern;

/// The names of a server.
#[derive(Default)]
pub(super) struct Names<'a> {
    /// The names that a site can have, with their directives.
    pub(super) hosts: Vec<(String, &'a Directive)>,
    /// The others, which get their hosts from the certificate.
    pub(super) patterns: Vec<Pattern<'a>>,
}

/// A name like `app.*` or `~^app\d`.
pub(super) struct Pattern<'a> {
    pub(super) directive: &'a Directive,
    pub(super) text: &'a str,
    /// `None` for a name that ends in `.*`.
    regex: Option<Regex>,
}

/// The names of the servers on one address.
pub(super) struct NameTable<'a, 'b> {
    hosts: HashMap<&'b str, usize>,
    /// In the order of their precedence.
    patterns: Vec<(&'b Pattern<'a>, usize)>,
    budget: &'b Budget,
}

impl<'a> Names<'a> {
    pub(super) fn new(server: &Server<'a>, notes: &Notes) -> Self {
        let mut names = Self::default();
        for &directive in server.scope.own("server_name") {
            for text in directive.arguments() {
                if notes.budget.hold(512 + 8 * text.len()) {
                    names.add(directive, text, notes);
                }
            }
        }
        // With TLS, no certificate of a wildcard is valid for longer names either.
        let is_plain = !server.listens.iter().any(|listen| listen.has("ssl"));
        if let Some((host, directive)) = names.hosts.iter().find(|(host, _)| host.contains('*'))
            && is_plain
            && server.https_redirect().is_none_or(|(_, target)| !target.starts_with('$'))
        {
            notes.changed(directive, format!("{host} matches one label; *{host} matches more"));
        }
        names
    }

    fn add(&mut self, directive: &'a Directive, text: &'a str, notes: &Notes) {
        if text.eq_ignore_ascii_case("$hostname") {
            // Like a pattern, it keeps the default site from getting its requests.
            let regex = Some(Regex::equal_to(text, &notes.budget));
            return self.patterns.push(Pattern { directive, text, regex });
        }
        let regex = text.strip_prefix('~').map(|regex| Regex::new(regex, true, &notes.budget));
        if regex.is_some() || text.ends_with(".*") {
            return self.patterns.push(Pattern { directive, text, regex });
        }
        let name = text.trim_matches(['[', ']']);
        let names = match name.strip_prefix('.') {
            Some(domain) => vec![domain.to_owned(), format!("*{name}")],
            None if matches!(name, "" | "_") => Vec::new(),
            None => vec![name.to_owned()],
        };
        for name in names {
            match name.parse::<HostPattern>() {
                Ok(host) if !host.is_any() => self.hosts.push((host.to_string(), directive)),
                _ => notes.unneeded(directive, format!("{name} is not a host name")),
            }
        }
    }

    /// Whether no name is a public one, so that clients probably reach it as the default server.
    pub(super) fn is_anonymous(&self) -> bool {
        let is_local = |host: &str| !host.contains('.') || host.parse::<std::net::IpAddr>().is_ok();
        self.patterns.is_empty() && self.hosts.iter().all(|(host, _)| is_local(host))
    }

    /// Whether its hosts match all that nginx's names match. A wildcard matches one label in the
    /// proxy, and several in nginx.
    pub(super) fn is_complete(&self) -> bool {
        self.patterns.is_empty() && !self.hosts.iter().any(|(host, _)| host.contains('*'))
    }
}

impl Pattern<'_> {
    pub(super) fn matches(&self, host: &str) -> bool {
        let Some(regex) = &self.regex else {
            let start = self.text.trim_end_matches('*');
            return host.get(..start.len()).is_some_and(|own| own.eq_ignore_ascii_case(start));
        };
        // Two labels without a common letter or length stand for a wildcard.
        regex.is_lossless && ["a", "other"].iter().all(|it| regex.is_match(&host.replace('*', it)))
    }

    /// Returns the hosts that it may match, given one name of a certificate. For a wildcard, its
    /// own words are tried as the first label.
    pub(super) fn candidates(&self, name: &str) -> Vec<String> {
        let Some(suffix) = name.strip_prefix("*.").filter(|_| !self.matches(name)) else {
            return vec![name.to_owned()];
        };
        let words = self.text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
        let hosts = words.filter_map(|word| format!("{word}.{suffix}").parse::<HostPattern>().ok());
        hosts.map(|host| host.to_string()).collect()
    }
}

impl<'a, 'b> NameTable<'a, 'b> {
    /// Indexes the names of the `servers` with these indexes. The first to have a name keeps it.
    pub(super) fn new(names: &'b [Names<'a>], servers: &[usize], budget: &'b Budget) -> Self {
        let mut hosts = HashMap::new();
        let mut patterns = Vec::new();
        for &index in servers {
            let own = &names[index];
            if !budget.hold(64 * (own.hosts.len() + own.patterns.len())) {
                break;
            }
            for (host, _) in &own.hosts {
                hosts.entry(host.as_str()).or_insert(index);
            }
            patterns.extend(own.patterns.iter().map(|pattern| (pattern, index)));
        }
        patterns.sort_by_key(|(pattern, _)| match pattern.regex {
            Some(_) => usize::MAX,
            None => usize::MAX - pattern.text.len(),
        });
        Self { hosts, patterns, budget }
    }

    /// Returns the index of the server that has a name for `host`.
    pub(super) fn find(&self, host: &str) -> Option<usize> {
        self.budget.step(20);
        let mut wildcards = host.match_indices('.').map(|(at, _)| format!("*{}", &host[at..]));
        let listed = self.hosts.get(host).or_else(|| wildcards.find_map(|it| self.hosts.get(&*it)));
        let mut patterns = self.patterns.iter().take_while(|_| self.budget.step(2));
        listed.copied().or_else(|| patterns.find(|(it, _)| it.matches(host)).map(|it| it.1))
    }
}
