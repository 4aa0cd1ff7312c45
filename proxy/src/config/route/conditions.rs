//! Conditions of routes: regular expressions, methods and headers.

use std::hash::{Hash, Hasher};
use std::str::FromStr;

use http::{HeaderName, Method};
use regex::bytes::{Regex, RegexBuilder};
use schemars::JsonSchema;

use crate::config::from_str::deserialize_from_str;

/// The size limit of one compiled pattern in bytes.
const MAX_COMPILED_SIZE: usize = 1024 * 1024;

/// A regular expression over bytes, in which `.` also matches a line break.
#[derive(Debug, Clone, JsonSchema)]
#[schemars(inline, with = "String")]
pub(crate) struct Pattern(Regex);

/// A request method that a route matches.
#[derive(Debug, Clone, PartialEq, Eq, Hash, JsonSchema)]
#[schemars(inline, with = "String")]
pub(crate) struct MethodCondition(Method);

/// A header that a route matches, written as `Name: pattern`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, JsonSchema)]
#[schemars(inline, with = "String")]
pub(crate) struct HeaderCondition {
    pub(crate) name: HeaderName,
    pub(crate) value: Pattern,
}

/// Error parsing a condition of a route.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidCondition {
    #[error("{text:?} is not a valid regular expression: {reason}")]
    Pattern { text: String, reason: String },
    #[error("{0:?} is not a method: write each one separately, as in [\"GET\", \"POST\"]")]
    Method(String),
    #[error("{0:?}: write it as \"Name: regular expression\"")]
    Header(String),
}

impl Pattern {
    pub(crate) fn as_str(&self) -> &str {
        self.0.as_str()
    }

    pub(crate) fn is_match(&self, text: &[u8]) -> bool {
        self.0.is_match(text)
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
        let mut builder = RegexBuilder::new(text);
        builder.unicode(false).dot_matches_new_line(true).size_limit(MAX_COMPILED_SIZE);
        builder.build().map(Self).map_err(|error| {
            // A syntax error has several lines, and the last one names the cause.
            let message = error.to_string();
            let cause = message.lines().last().unwrap_or_default().trim_start_matches("error: ");
            InvalidCondition::Pattern { text: text.to_owned(), reason: cause.to_owned() }
        })
    }
}

impl MethodCondition {
    /// Whether a request has this method. GET includes HEAD. Case is ignored, as in many web
    /// frameworks.
    pub(crate) fn matches(&self, method: &Method) -> bool {
        let is = |expected: &Method| method.as_str().eq_ignore_ascii_case(expected.as_str());
        is(&self.0) || (self.0 == Method::GET && is(&Method::HEAD))
    }
}

impl FromStr for MethodCondition {
    type Err = InvalidCondition;

    fn from_str(text: &str) -> Result<Self, InvalidCondition> {
        let method = text.to_ascii_uppercase().parse().ok().filter(|_| !text.contains(['|', '*']));
        method.map(Self).ok_or_else(|| InvalidCondition::Method(text.to_owned()))
    }
}

impl FromStr for HeaderCondition {
    type Err = InvalidCondition;

    fn from_str(text: &str) -> Result<Self, InvalidCondition> {
        let invalid = || InvalidCondition::Header(text.to_owned());
        let (name, value) = text.split_once(':').ok_or_else(invalid)?;
        Ok(Self { name: name.parse().map_err(|_| invalid())?, value: value.trim().parse()? })
    }
}

deserialize_from_str!(Pattern, MethodCondition, HeaderCondition);
