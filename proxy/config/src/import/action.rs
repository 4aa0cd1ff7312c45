//! The destination and settings of requests, as the keys of a route.

use toml::Value;

use super::explore::Test;
use super::notes::{Note, Notes};
use super::pcre::Regex;
use super::syntax::Directive;
use crate::config::UpstreamName;

/// The keys of a table, in the order in which they are printed.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Keys(Vec<(&'static str, Value)>);

/// The destination and settings of some requests.
#[derive(Clone)]
pub(super) struct Action<'a> {
    /// The block or directive that it translates.
    pub(super) source: &'a Directive,
    pub(super) keys: Keys,
    pub(super) rewrite: Option<Rewrite>,
    /// The pattern whose captures the keys use.
    pub(super) pattern: Option<Regex>,
    /// The path to which `try_files` redirects internally if a file is missing.
    pub(super) fallback: Option<(&'a Directive, String)>,
    /// The files other than the requested one that `try_files` serves without a redirect.
    pub(super) tried: Vec<String>,
    /// The reason why the requests are refused, although nginx may serve them.
    pub(super) refusal: Option<Note>,
}

/// Replaces a prefix of the path.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Rewrite {
    pub(super) from: String,
    pub(super) to: String,
}

/// An action for the requests that pass all of the tests. In a list of cases, the first match
/// applies.
#[derive(Clone)]
pub(super) struct Case<'a> {
    pub(super) tests: Vec<Test>,
    pub(super) action: Action<'a>,
}

impl Keys {
    pub(super) fn set(&mut self, key: &'static str, value: impl Into<Value>) {
        match self.0.iter_mut().find(|(name, _)| *name == key) {
            Some((_, old)) => *old = value.into(),
            None => self.0.push((key, value.into())),
        }
    }

    /// Sets a key unless `values` is empty.
    pub(super) fn set_list(&mut self, key: &'static str, values: Vec<impl Into<Value>>) {
        if !values.is_empty() {
            self.set(key, values);
        }
    }

    pub(super) fn get(&self, key: &str) -> Option<&Value> {
        self.0.iter().find(|(name, _)| *name == key).map(|(_, value)| value)
    }

    /// Returns the strings of an array.
    pub(super) fn list(&self, key: &str) -> Vec<String> {
        let values = self.get(key).and_then(Value::as_array).into_iter().flatten();
        values.filter_map(Value::as_str).map(str::to_owned).collect()
    }

    /// Returns a copy of these keys.
    pub(super) fn select(&self, keys: &[&str]) -> Self {
        Self(self.0.iter().filter(|(name, _)| keys.contains(name)).cloned().collect())
    }

    /// Returns the names of the `[[upstream]]` tables that these keys refer to.
    pub(super) fn upstream_names(&self) -> impl Iterator<Item = &str> {
        let values = ["to", "fallback", "forward-auth"].map(|key| self.get(key)?.as_str());
        let names = values.into_iter().flatten().filter_map(|value| value.split('/').next());
        names.filter(|name| name.parse::<UpstreamName>().is_ok())
    }

    pub(super) fn remove(&mut self, keys: &[&str]) {
        self.0.retain(|(name, _)| !keys.contains(name));
    }

    pub(super) fn extend(&mut self, other: Self) {
        for (key, value) in other.0 {
            self.set(key, value);
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(&'static str, Value)> {
        self.0.iter()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Estimates the memory of the keys in bytes, once their text is escaped.
    pub(super) fn size(&self) -> usize {
        fn size(value: &Value) -> usize {
            let text = value.as_str().unwrap_or_default();
            let escapes = 6 * text.bytes().filter(u8::is_ascii_control).count();
            let items: usize = value.as_array().into_iter().flatten().map(size).sum();
            let fields = value.as_table().into_iter().flatten().map(|(_, value)| 64 + size(value));
            64 + text.len() + escapes + items + fields.sum::<usize>()
        }
        self.0.iter().map(|(_, value)| size(value)).sum()
    }
}

impl<'a> Action<'a> {
    pub(super) fn new(source: &'a Directive, to: impl Into<String>) -> Self {
        let keys = Keys(vec![("to", Value::String(to.into()))]);
        Self {
            source,
            keys,
            rewrite: None,
            pattern: None,
            fallback: None,
            tried: Vec::new(),
            refusal: None,
        }
    }

    /// Creates the action for requests that can't be translated, and reports the reason.
    pub(super) fn refusal(source: &'a Directive, reason: Note, notes: &Notes) -> Self {
        notes.add(reason.clone());
        Self { refusal: Some(reason), ..Self::new(source, "respond:403") }
    }

    /// Creates the action that selects the route again for a new path and query.
    pub(super) fn reroute(source: &'a Directive, target: String) -> Self {
        let keys = Keys(vec![("rewrite-uri", target.into()), ("reroute", true.into())]);
        Self { keys, ..Self::new(source, "") }
    }

    pub(super) fn is_reroute(&self) -> bool {
        self.keys.get("reroute").is_some()
    }

    /// Returns the value of `rewrite-uri`.
    pub(super) fn new_uri(&self) -> Option<&str> {
        self.keys.get("rewrite-uri")?.as_str()
    }

    /// Returns text that all rewritten paths start with, if it rewrites them.
    pub(super) fn mapped_prefix(&self) -> Option<&str> {
        let whole = self.new_uri().and_then(|uri| uri.split(['$', '?']).next());
        whole.or(self.rewrite.as_ref().map(|rewrite| &*rewrite.to))
    }

    /// Returns the status of a `respond:` destination.
    pub(super) fn status(&self) -> Option<u16> {
        self.to().strip_prefix("respond:")?.parse().ok()
    }

    pub(super) fn is_upstream(&self) -> bool {
        !self.is_fixed() && !self.serves_files() && !self.is_reroute()
    }

    /// Whether its destination or its fallback is an upstream.
    pub(super) fn forwards(&self) -> bool {
        let fallback = self.keys.get("fallback").and_then(Value::as_str);
        self.is_upstream() || fallback.is_some_and(|to| !to.starts_with('/'))
    }

    pub(super) fn to(&self) -> &str {
        self.keys.get("to").and_then(Value::as_str).unwrap_or_default()
    }

    pub(super) fn serves_files(&self) -> bool {
        self.to().starts_with("files:")
    }

    /// Whether the proxy answers with a fixed response or a redirect.
    pub(super) fn is_fixed(&self) -> bool {
        let kind = self.to().split_once(':').map_or("", |(kind, _)| kind);
        kind == "respond" || kind.starts_with("redirect")
    }

    /// Whether a request that passes the access control of `other` also passes this action's.
    pub(super) fn admits_clients_of(&self, other: &Self) -> bool {
        let own = self.checks();
        own.is_empty() || own == other.checks()
    }

    /// Returns the keys of its access control.
    pub(super) fn checks(&self) -> Keys {
        self.keys.select(&["allow", "deny", "basic-auth", "forward-auth", "internal"])
    }

    /// Estimates the memory of a copy in bytes.
    pub(super) fn size(&self) -> usize {
        let rewrite = self.rewrite.as_ref().map_or(0, |it| it.from.len() + it.to.len());
        let fallback = self.fallback.as_ref().map_or(0, |(_, path)| path.len());
        let tried: usize = self.tried.iter().map(|name| 32 + name.len()).sum();
        let refusal = self.refusal.as_ref().map_or(0, Note::size);
        512 + self.keys.size() + rewrite + fallback + tried + refusal
    }
}

/// Actions are equal if they have the same effect, whatever their source.
impl PartialEq for Action<'_> {
    fn eq(&self, other: &Self) -> bool {
        let page = |action: &Self| action.fallback.as_ref().map(|(_, page)| page.clone());
        (&self.keys, &self.rewrite, &self.pattern, &self.refusal, page(self))
            == (&other.keys, &other.rewrite, &other.pattern, &other.refusal, page(other))
    }
}

impl Rewrite {
    pub(super) fn new(from: impl Into<String>, to: impl Into<String>) -> Self {
        Self { from: from.into(), to: to.into() }
    }

    /// Returns the rewritten path, or `None` if `path` does not have the prefix.
    pub(super) fn apply(&self, path: &str) -> Option<String> {
        path.strip_prefix(&self.from).map(|rest| format!("{}{rest}", self.to))
    }
}

impl<'a> Case<'a> {
    /// Creates a case that matches all requests.
    pub(super) fn new(action: Action<'a>) -> Self {
        Self { tests: Vec::new(), action }
    }

    /// Whether no request gets past this case.
    pub(super) fn answers_all(&self) -> bool {
        self.tests.is_empty() && !self.action.is_reroute()
    }

    /// Estimates the memory of the case and of the routes that it becomes, in bytes.
    pub(super) fn size(&self) -> usize {
        3 * (self.action.size() + self.tests.iter().map(Test::size).sum::<usize>())
    }
}
