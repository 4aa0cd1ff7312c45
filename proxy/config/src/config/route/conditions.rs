//! Conditions of routes. An entry of a list is negated if it starts with `not `.

use std::hash::{Hash, Hasher};
use std::net::IpAddr;
use std::str::FromStr;

use http::{HeaderName, Method};
use regex::bytes::{Captures, Regex, RegexBuilder};
use regex_syntax::ParserBuilder;
use regex_syntax::hir::{HirKind, Look};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::config::from_str::deserialize_from_str;
use crate::config::network::{InvalidNetwork, Network};

/// The size limit of one compiled pattern in bytes.
const MAX_COMPILED_SIZE: usize = 1024 * 1024;

/// The size of a pattern's DFA cache after [`Pattern::limit_cache`], instead of 2 MiB per thread.
const SMALL_CACHE_SIZE: usize = 64 * 1024;

/// A regular expression over bytes, in which `.` also matches a line break.
#[derive(Debug, Clone, JsonSchema)]
#[schemars(inline, with = "String")]
pub struct Pattern(Matcher);

#[derive(Debug, Clone)]
enum Matcher {
    Regex(Regex),
    /// A pattern like `^v2$`, which matches one value. Compiling it would cost several times the
    /// time and memory of the rest of its route.
    Literal {
        source: Box<str>,
        value: Box<[u8]>,
    },
}

/// A request method that a route matches.
#[derive(Debug, Clone, PartialEq, Eq, Hash, JsonSchema)]
#[schemars(inline, with = "String")]
pub struct MethodCondition {
    pub method: Method,
    pub is_negated: bool,
}

/// A network of clients that a route matches.
#[derive(Debug, Clone, PartialEq, Eq, Hash, JsonSchema)]
#[schemars(inline, with = "String")]
pub struct ClientCondition {
    network: Network,
    pub is_negated: bool,
}

/// The scheme of the client's URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Scheme {
    Http,
    Https,
}

/// A pattern that a value must match or, if it is negated, must not match.
#[derive(Debug, Clone, PartialEq, Eq, Hash, JsonSchema)]
#[schemars(inline, with = "String")]
pub struct ValueCondition {
    pub pattern: Pattern,
    pub is_negated: bool,
}

/// A header that a route matches, written as `Name: pattern`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, JsonSchema)]
#[schemars(inline, with = "String")]
pub struct HeaderCondition {
    pub name: HeaderName,
    pub value: ValueCondition,
}

/// A query parameter or a cookie that a route matches, written as `name: pattern`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, JsonSchema)]
#[schemars(inline, with = "String")]
pub struct PairCondition {
    pub name: Box<str>,
    pub value: ValueCondition,
}

/// Error parsing a condition of a route.
#[derive(Debug, thiserror::Error)]
pub enum InvalidCondition {
    #[error("{text:?} is not a valid regular expression: {reason}")]
    Pattern { text: String, reason: String },
    #[error("{0:?} is not a method: write each one separately, as in [\"GET\", \"POST\"]")]
    Method(String),
    #[error("{0:?}: write it as \"Name: regular expression\"")]
    Header(String),
    #[error(transparent)]
    Network(#[from] InvalidNetwork),
}

impl Pattern {
    pub fn as_str(&self) -> &str {
        match &self.0 {
            Matcher::Regex(regex) => regex.as_str(),
            Matcher::Literal { source, .. } => source,
        }
    }

    pub fn is_match(&self, text: &[u8]) -> bool {
        match &self.0 {
            Matcher::Regex(regex) => regex.is_match(text),
            Matcher::Literal { value, .. } => **value == *text,
        }
    }

    /// Returns the groups of a match. The pattern must have a group.
    pub fn captures<'t>(&self, text: &'t [u8]) -> Option<Captures<'t>> {
        let Matcher::Regex(regex) = &self.0 else { return None };
        regex.captures(text)
    }

    /// Returns the index of the group with this name or number. Group 0 does not count.
    pub(in crate::config) fn group(&self, name: &str) -> Option<usize> {
        let Matcher::Regex(regex) = &self.0 else { return None };
        match name.parse() {
            Ok(index) => (1..regex.captures_len()).contains(&index).then_some(index),
            Err(_) => regex.capture_names().position(|other| other == Some(name)),
        }
    }

    pub(super) fn group_names(&self) -> Vec<&str> {
        let Matcher::Regex(regex) = &self.0 else { return Vec::new() };
        regex.capture_names().flatten().collect()
    }

    /// Limits the memory that matching can accumulate. Complex patterns become slower.
    pub(super) fn limit_cache(&mut self) {
        if let Matcher::Regex(regex) = &mut self.0
            && let Ok(limited) = builder(regex.as_str()).dfa_size_limit(SMALL_CACHE_SIZE).build()
        {
            *regex = limited;
        }
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for Pattern {}

impl Hash for Pattern {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_str().hash(state);
    }
}

impl FromStr for Pattern {
    type Err = InvalidCondition;

    fn from_str(text: &str) -> Result<Self, InvalidCondition> {
        if let Some(value) = only_match(text) {
            return Ok(Self(Matcher::Literal { source: text.into(), value }));
        }
        builder(text).build().map(|regex| Self(Matcher::Regex(regex))).map_err(|error| {
            // A syntax error has several lines, and the last one names the cause.
            let message = error.to_string();
            let cause = message.lines().last().unwrap_or_default().trim_start_matches("error: ");
            InvalidCondition::Pattern { text: text.to_owned(), reason: cause.to_owned() }
        })
    }
}

impl MethodCondition {
    /// Whether a request has this method, negated or not. GET includes HEAD. Case is ignored, as in
    /// many web frameworks.
    pub fn matches(&self, method: &Method) -> bool {
        let is = |expected: &Method| method.as_str().eq_ignore_ascii_case(expected.as_str());
        is(&self.method) || (self.method == Method::GET && is(&Method::HEAD))
    }
}

impl FromStr for MethodCondition {
    type Err = InvalidCondition;

    fn from_str(text: &str) -> Result<Self, InvalidCondition> {
        let (is_negated, name) = split_negation(text);
        let method = name.to_ascii_uppercase().parse().ok().filter(|_| !name.contains(['|', '*']));
        let method = method.ok_or_else(|| InvalidCondition::Method(text.to_owned()))?;
        Ok(Self { method, is_negated })
    }
}

impl ClientCondition {
    /// Whether the network contains an address, negated or not.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.network.contains(address)
    }

    /// Whether the network contains all of another one, negated or not.
    pub(super) fn covers(&self, other: &Self) -> bool {
        self.network.covers(&other.network)
    }
}

impl FromStr for ClientCondition {
    type Err = InvalidCondition;

    fn from_str(text: &str) -> Result<Self, InvalidCondition> {
        let (is_negated, network) = split_negation(text);
        Ok(Self { network: network.parse::<Network>()?.canonical(), is_negated })
    }
}

impl ValueCondition {
    pub fn holds(&self, value: &[u8]) -> bool {
        self.pattern.is_match(value) != self.is_negated
    }
}

impl FromStr for ValueCondition {
    type Err = InvalidCondition;

    fn from_str(text: &str) -> Result<Self, InvalidCondition> {
        let (is_negated, pattern) = split_negation(text);
        Ok(Self { pattern: pattern.parse()?, is_negated })
    }
}

impl FromStr for HeaderCondition {
    type Err = InvalidCondition;

    fn from_str(text: &str) -> Result<Self, InvalidCondition> {
        let PairCondition { name, value } = text.parse()?;
        let name = name.parse().map_err(|_| InvalidCondition::Header(text.to_owned()))?;
        Ok(Self { name, value })
    }
}

impl FromStr for PairCondition {
    type Err = InvalidCondition;

    fn from_str(text: &str) -> Result<Self, InvalidCondition> {
        let (is_negated, pair) = split_negation(text);
        // A name such as `a=1` or `$arg_a` is a mistake, and its route would never match.
        let is_name = |name: &str| {
            !name.is_empty() && !name.contains([' ', '=']) && !name.starts_with("$arg_")
        };
        let pair = pair.split_once(':').filter(|(name, _)| is_name(name));
        let (name, pattern) = pair.ok_or_else(|| InvalidCondition::Header(text.to_owned()))?;
        let value = ValueCondition { pattern: pattern.trim().parse()?, is_negated };
        Ok(Self { name: name.into(), value })
    }
}

/// Returns the value that a pattern matches, if it is a literal between `^` and `$`.
fn only_match(pattern: &str) -> Option<Box<[u8]>> {
    if !pattern.starts_with('^') || !pattern.ends_with('$') {
        return None;
    }
    let parsed = ParserBuilder::new().unicode(false).utf8(false).build().parse(pattern).ok()?;
    let HirKind::Concat(parts) = parsed.kind() else { return None };
    let [start, middle, end] = parts.as_slice() else { return None };
    match (start.kind(), middle.kind(), end.kind()) {
        (HirKind::Look(Look::Start), HirKind::Literal(value), HirKind::Look(Look::End)) => {
            Some(value.0.clone())
        }
        _ => None,
    }
}

fn builder(pattern: &str) -> RegexBuilder {
    let mut builder = RegexBuilder::new(pattern);
    builder.unicode(false).dot_matches_new_line(true).size_limit(MAX_COMPILED_SIZE);
    builder
}

fn split_negation(text: &str) -> (bool, &str) {
    text.strip_prefix("not ").map_or((false, text), |rest| (true, rest.trim_start()))
}

deserialize_from_str!(Pattern, MethodCondition, ClientCondition);
deserialize_from_str!(ValueCondition, HeaderCondition, PairCondition);
