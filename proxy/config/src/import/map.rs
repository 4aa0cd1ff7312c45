//! `map` and `geo`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::access::Network;
use super::budget::Budget;
use super::condition::{self, Comparison};
use super::explore::Check;
use super::pcre::Regex;
use super::syntax::Directive;
use super::value::Value;
use super::variables::{VariableError, Variables};

/// The most keys with the same value that are joined in one pattern.
const MAX_JOINED_KEYS: usize = 100;

/// A block that derives a variable from another one.
pub(super) struct Map {
    input: String,
    /// The keys with their values, in the order in which nginx tries them.
    entries: Vec<(Key, String)>,
    default: String,
}

enum Key {
    Texts(Regex),
    /// A regular expression, which nginx does not try for an empty input.
    Pattern(Regex),
    Networks(Vec<String>),
}

impl Map {
    /// Returns `None` if the block is not supported.
    pub(super) fn parse(directive: &Directive, budget: &Budget) -> Option<Self> {
        let entries = directive.children();
        if !budget.hold(entries.iter().map(|it| 64 * (it.steps() + it.name.len())).sum()) {
            return None;
        }
        match (&*directive.name, &directive.arguments()[..]) {
            ("map", [input, _]) => Self::from_map(input, entries, budget),
            ("geo", [_] | ["$remote_addr", _]) => Self::from_geo(entries),
            _ => None,
        }
    }

    /// Returns the value, or `None` if routes can't test the input.
    pub(super) fn value(&self, variables: &Variables<'_>) -> Result<Option<Value>, VariableError> {
        let mut variables = variables.clone();
        let input = variables.substitute(&self.input)?;
        // A map like `{ default $scheme; https https; }` needs no test on a TLS site.
        let scheme = if variables.site.is_tls { "https" } else { "http" };
        if self.default == "$scheme" && self.entries.iter().all(|(_, value)| value == scheme) {
            return variables.get("scheme").map(Some);
        }
        // Without a load balancer these headers are empty, so no address would ever match.
        let is_address = matches!(&*self.input, "$http_x_forwarded_for" | "$http_x_real_ip");
        let mut values = self.entries.iter().map(|(_, value)| value).chain([&self.default]);
        if is_address && input.as_text() == Some("") && !values.any(|value| value.contains('$')) {
            return Ok(None);
        }
        let had_lost_captures = variables.explorer.has_lost_captures.get();
        let empty = Comparison::Equals(String::new());
        let mut chosen = None;
        for entry @ (key, value) in &self.entries {
            let mut test = |comparison: &Comparison| {
                let needs_captures = condition::may_use_captures(comparison, value);
                condition::compare(&mut variables, &input, comparison, false, needs_captures)
            };
            let matches = match key {
                Key::Pattern(regex) if regex.is_match("") && test(&empty) != Some(false) => {
                    test(&empty).map(|_| false)
                }
                Key::Texts(regex) | Key::Pattern(regex) => {
                    test(&Comparison::Matches(regex.clone()))
                }
                Key::Networks(networks) => Some(variables.decide(Check::Clients(networks.clone()))),
            };
            match matches {
                Some(true) => chosen = Some(entry),
                Some(false) => continue,
                None => return Ok(None),
            }
            break;
        }
        let value = variables.substitute(chosen.map_or(&self.default, |(_, value)| value));
        let is_pattern = matches!(chosen, Some((Key::Pattern(_), _)));
        variables.explorer.has_lost_captures.set(had_lost_captures || is_pattern);
        value.map(Some)
    }

    fn from_map(input: &str, block: &[Directive], budget: &Budget) -> Option<Self> {
        let mut default = "";
        let mut has_hostnames = false;
        let mut texts = BTreeMap::<&str, Vec<String>>::new();
        let mut wildcards: Vec<(&str, &str)> = Vec::new();
        let mut patterns: Vec<(String, &str)> = Vec::new();
        for entry in block {
            let key = &*entry.name;
            let value = match (key, &entry.arguments()[..]) {
                ("hostnames" | "volatile", []) => {
                    has_hostnames |= key == "hostnames";
                    continue;
                }
                (_, [value]) => *value,
                _ => return None,
            };
            if key == "default" {
                default = value;
            } else if let Some(pcre) = key.strip_prefix('~') {
                let caseless = pcre.strip_prefix('*').map(|pcre| format!("(?i){pcre}"));
                patterns.push((caseless.unwrap_or_else(|| pcre.to_owned()), value));
            } else if has_hostnames && (key.starts_with(['*', '.']) || key.ends_with('*')) {
                wildcards.push((key, value));
            } else {
                let key = key.strip_prefix('\\').unwrap_or(key);
                texts.entry(value).or_default().push(regex::escape(key));
            }
        }
        let regex = |pcre: &str, ignore_case| Regex::new(pcre, ignore_case, budget);
        let mut entries = Vec::new();
        // Only the keys that may hide another one need a test for the default value.
        if wildcards.is_empty() && patterns.is_empty() {
            texts.remove(default);
        }
        for (value, keys) in texts {
            for keys in keys.chunks(MAX_JOINED_KEYS).take_while(|_| budget.check().is_ok()) {
                let pcre = match keys {
                    [key] => format!("^{key}\\z"),
                    _ => format!("^(?:{})\\z", keys.join("|")),
                };
                let has_letters = keys.iter().any(|key| key.contains(char::is_alphabetic));
                entries.push((Key::Texts(regex(&pcre, has_letters)), value.to_owned()));
            }
        }
        wildcards.sort_by_key(|(key, _)| (key.ends_with('*'), Reverse(key.len())));
        for (key, value) in wildcards.into_iter().take_while(|_| budget.check().is_ok()) {
            entries.push((Key::Texts(regex(&format!("^{}$", host_pcre(key)), true)), value.into()));
        }
        let can_join = |(pcre, value): &(String, &str)| {
            let pcre = pcre.strip_prefix("(?i)").unwrap_or(pcre);
            !pcre.contains("(?") && !pcre.contains("\\Q") && !value.contains('$')
        };
        let runs = patterns.chunk_by(|a, b| a.1 == b.1 && can_join(a) && can_join(b));
        let runs = runs.flat_map(|run| run.chunks(MAX_JOINED_KEYS));
        for run in runs.take_while(|_| budget.check().is_ok()) {
            let groups: Vec<_> = run.iter().map(|(pcre, _)| format!("(?:{pcre})")).collect();
            let pcre = if run.len() == 1 { run[0].0.clone() } else { groups.join("|") };
            entries.push((Key::Pattern(regex(&pcre, false)), run[0].1.to_owned()));
        }
        Some(Self { input: input.to_owned(), entries, default: default.to_owned() })
    }

    fn from_geo(block: &[Directive]) -> Option<Self> {
        let mut default = "";
        let mut rules = Vec::new();
        for entry in block {
            let [value] = entry.arguments()[..] else { return None };
            match &*entry.name {
                _ if value.contains('$') => return None,
                "default" => default = value,
                network => rules.push((Network::parse(network)?, value)),
            }
        }
        // The most specific network wins, and of two equal ones the last.
        rules.reverse();
        rules.sort_by_key(|(network, _)| Reverse(network.length));
        while rules.pop_if(|(_, value)| *value == default).is_some() {}
        let entries = rules.chunk_by(|a, b| a.1 == b.1).map(|run| {
            let networks = run.iter().map(|(network, _)| network.to_string());
            (Key::Networks(networks.collect()), run[0].1.to_owned())
        });
        Some(Self { input: String::new(), entries: entries.collect(), default: default.into() })
    }
}

/// Returns a pattern without anchors for a name like `a.org`, `*.a.org`, `.a.org` or `www.*`.
pub(super) fn host_pcre(name: &str) -> String {
    if let Some(domain) = name.strip_prefix('.') {
        return format!("(?:[^/:]*\\.)?{}", regex::escape(domain));
    }
    name.split('*').map(regex::escape).collect::<Vec<_>>().join("[^/:]+")
}
