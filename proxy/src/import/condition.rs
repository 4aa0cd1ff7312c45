//! The conditions of `if`.

use std::collections::VecDeque;

use super::action::{Action, Case};
use super::budget::Budget;
use super::pcre::Regex;
use super::syntax::Directive;
use super::variables::Variables;

/// The most methods that a test may list. nginx knows 16.
pub(super) const MAX_METHODS: usize = 64;

/// A condition that routes can express.
#[derive(Clone)]
pub(super) enum Condition {
    Constant(bool),
    Request(RequestTest),
    Path(PathTest),
}

/// A test of a request's method or of a header.
#[derive(Clone)]
pub(super) enum RequestTest {
    Methods(Vec<String>),
    /// Any method but these.
    OtherMethods(Vec<String>),
    /// A value of `match-headers`.
    Header(String),
}

/// A test of the normalized path.
#[derive(Clone)]
pub(super) enum PathTest {
    Prefix(String),
    Regex(Regex),
}

enum Comparison {
    /// The value is neither empty nor "0".
    IsSet,
    Equals(String),
    Matches(Regex),
}

impl Condition {
    /// Translates the condition of an `if`. Returns `None` if routes can't express it exactly.
    pub(super) fn parse(directive: &Directive, variables: &Variables) -> Option<Self> {
        let budget = &variables.budget;
        let mut words = directive.arguments();
        *words.first_mut()? = words.first()?.strip_prefix('(')?;
        if words[0].is_empty() {
            words.remove(0);
        }
        match words.pop()?.strip_suffix(')')? {
            "" => {}
            last => words.push(last),
        }
        let (variable, comparison, is_negated) = match words[..] {
            [variable] => (variable, Comparison::IsSet, false),
            [variable, operator @ ("=" | "!="), value] => {
                let value = variables.constant(directive, value).ok()?;
                (variable, Comparison::Equals(value), operator == "!=")
            }
            [variable, operator @ ("~" | "~*" | "!~" | "!~*"), pattern] => {
                let regex = Some(Regex::new(pattern, operator.ends_with('*'), budget));
                let regex = regex.filter(|regex| regex.is_lossless)?;
                (variable, Comparison::Matches(regex), operator.starts_with('!'))
            }
            _ => return None,
        };
        let value = variables.expand(variable).ok().filter(|_| variable.starts_with('$'))?;
        let value = match (&*value, &comparison, variables.port) {
            ("$server_port", _, Some(port)) => port.to_string(),
            // Both tests ask whether the connection has TLS.
            ("$ssl_protocol", Comparison::IsSet, _) => "TLS".to_owned(),
            ("$ssl_protocol", Comparison::Equals(text), _) if text.is_empty() => "TLS".to_owned(),
            _ => value,
        };
        if !value.contains('$') {
            return Some(Self::Constant(comparison.holds_for(&value) != is_negated));
        }
        let methods = match value.strip_prefix('$')? {
            "request_method" => comparison.methods(is_negated)?,
            "uri" if !is_negated => {
                return Some(Self::Path(PathTest::Regex(comparison.regex(budget))));
            }
            // HTTP/2 and HTTP/3 requests have no Host header.
            "http_host" => return None,
            name => {
                let is_name = |name: &&str| name.chars().all(|c| c.is_alphanumeric() || c == '_');
                let name = name.strip_prefix("http_").filter(is_name)?.replace('_', "-");
                // One matching value selects a route. A client could add one to the header that a
                // load balancer sets, so the test must look for a value that does not match.
                let regex = comparison.regex(budget);
                let regex = if is_negated { regex.complement()? } else { regex };
                let test = RequestTest::Header(format!("{name}: {}", regex.for_header()));
                return Some(Self::Request(test));
            }
        };
        Some(Self::Request(match is_negated {
            true => RequestTest::OtherMethods(methods),
            false => RequestTest::Methods(methods),
        }))
    }
}

impl RequestTest {
    /// Changes `cases` so that they apply only if the test fails, and `action` if it succeeds.
    pub(super) fn branch<'a>(
        &self,
        action: Action<'a>,
        cases: &mut VecDeque<Case<'a>>,
        budget: &Budget,
    ) {
        let mut case = Case::new(action);
        match self {
            Self::Methods(methods) => case.methods.clone_from(methods),
            Self::Header(header) => case.headers.push(header.clone()),
            // Routes have no negation, so the branches are swapped.
            Self::OtherMethods(methods) => {
                let size: usize = methods.iter().map(|method| 64 + method.len()).sum();
                let affordable = cases.drain(..).take_while(|_| budget.hold(size));
                *cases = affordable.filter_map(|case| case.with_methods(methods)).collect();
                budget.hold(case.size());
                cases.push_back(case);
                return;
            }
        }
        budget.hold(case.size());
        cases.push_front(case);
    }
}

impl PathTest {
    pub(super) fn matches(&self, path: &str) -> bool {
        match self {
            Self::Prefix(prefix) => path.starts_with(prefix),
            Self::Regex(regex) => regex.is_match(path),
        }
    }
}

impl Comparison {
    fn holds_for(&self, value: &str) -> bool {
        match self {
            Self::IsSet => !matches!(value, "" | "0"),
            Self::Equals(expected) => value == expected,
            Self::Matches(regex) => regex.is_match(value),
        }
    }

    fn regex(self, budget: &Budget) -> Regex {
        match self {
            Self::IsSet => Regex::new("^(?:[^0]|0.)", false, budget),
            Self::Equals(value) => Regex::equal_to(&value, budget),
            Self::Matches(regex) => regex,
        }
    }

    /// Returns the methods in a comparison like `~ ^(GET|POST)$`.
    fn methods(self, is_negated: bool) -> Option<Vec<String>> {
        let list = match self {
            Self::IsSet => return None,
            Self::Equals(method) => Some(method).filter(|method| !method.contains('|'))?,
            Self::Matches(regex) => {
                let pattern = regex.for_header();
                let pattern = match pattern.strip_prefix("(?i)") {
                    Some(pattern) => pattern.to_ascii_uppercase(),
                    None => pattern,
                };
                let anchored = pattern.strip_prefix('^').and_then(|rest| rest.strip_suffix('$'));
                // Without anchors, `XGET` matches too. Only a negated test may treat it as another
                // method, because the action of the `if` then applies to it.
                let list = anchored.or(is_negated.then_some(&pattern))?;
                let group = list.strip_prefix("(?:").or_else(|| list.strip_prefix('('));
                match group.and_then(|group| group.strip_suffix(')')) {
                    Some(group) => group.to_owned(),
                    None if list.contains('|') && !is_negated => return None,
                    None => list.to_owned(),
                }
            }
        };
        if list.split('|').count() > MAX_METHODS {
            return None;
        }
        let is_method =
            |name: &&str| !name.is_empty() && name.chars().all(|c| c.is_ascii_uppercase());
        list.split('|').map(|name| Some(name).filter(is_method).map(str::to_owned)).collect()
    }
}
