//! Compares a request with the conditions of a route other than its path.
//!
//! Upstreams disagree about repeated values and about the spellings of names. One reading is enough
//! for a restricted route, and any other route needs all values. So a client gains nothing by
//! adding a value.

use std::borrow::Cow;
use std::net::IpAddr;

use http::header::{CONNECTION, COOKIE, HOST};
use http::request::Parts;
use http::{HeaderName, HeaderValue};
use percent_encoding::percent_decode;

use crate::config::{
    ClientCondition, HeaderCondition, MethodCondition, PairCondition, Pattern, RouteRule, Scheme,
    ValueCondition, Variable,
};
use crate::header_name::FoldedName;
use crate::http::authority::host_and_port;
use crate::http::headers::{is_connection_specific, is_same_name, joined, tokens};
use crate::http::{path, variables};

/// The conditions of a route, all of which must hold.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Conditions {
    methods: Vec<MethodCondition>,
    headers: Vec<HeaderCondition>,
    query: Vec<PairCondition>,
    cookies: Vec<PairCondition>,
    uri: Vec<ValueCondition>,
    clients: Vec<ClientCondition>,
    scheme: Option<Scheme>,
}

/// The most that a client could gain by avoiding a route.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Protection {
    None,
    Limited,
    /// The route refuses requests, or has access control.
    Restricted,
}

/// Whether a request meets the conditions of a route.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Acceptance {
    pub(super) is_accepted: bool,
    /// Whether an upstream could conclude the opposite, because it reads only one of several
    /// values, or only one spelling of a name.
    pub(super) is_ambiguous: bool,
}

/// The client of a request. It is an extension of the request if a route of the site needs it.
#[derive(Clone, Copy)]
pub(crate) struct Peer {
    pub(crate) address: IpAddr,
    pub(crate) is_https: bool,
}

/// The results of one condition for the readings of a request.
#[derive(Default)]
struct Results {
    /// Whether it fails for one of the values that the request has.
    fails: bool,
    may_hold: bool,
    may_fail: bool,
}

/// A list of `name=value` pairs.
#[derive(Clone, Copy, PartialEq)]
enum Syntax {
    Query,
    Cookies,
}

impl Conditions {
    pub(super) fn new(rule: &RouteRule) -> Self {
        Self {
            methods: rule.methods.clone(),
            headers: rule.match_headers.clone(),
            query: rule.match_query.clone(),
            cookies: rule.match_cookies.clone(),
            uri: rule.match_uri.clone(),
            clients: rule.match_clients.clone(),
            scheme: rule.scheme,
        }
    }

    /// Whether requests must have a [`Peer`].
    pub(super) fn needs_peer(&self) -> bool {
        !self.clients.is_empty() || self.scheme.is_some()
    }

    /// Compares a request with these conditions, which are those of a route with this protection.
    pub(super) fn acceptance(&self, protection: Protection, request: &Parts) -> Acceptance {
        let methods = self.methods.iter().map(|it| (it.matches(&request.method), it.is_negated));
        let mut method = Results::new(is_selected(methods));
        if method.fails
            && request.method.as_str().bytes().any(|byte| byte.is_ascii_lowercase())
            && self.methods.iter().all(|condition| condition.is_negated)
        {
            // To some upstreams, `get` is not GET.
            method.add_possible(true);
        }
        if !method.may_hold || (self.needs_peer() && !self.accepts_peer(request)) {
            return Acceptance::certain(false);
        }
        let is_guarded = protection != Protection::None;
        let headers = self.headers.iter().map(|it| compare_header(it, is_guarded, request));
        let query = self.query.iter().map(|condition| compare_query(condition, request));
        let cookies = self.cookies.iter().map(|condition| compare_cookie(condition, request));
        let uri = self.uri.iter().map(|condition| compare_uri(condition, request));
        let mut all = method;
        for one in headers.chain(query).chain(cookies).chain(uri) {
            if !one.may_hold {
                return Acceptance::certain(false);
            }
            all.fails |= one.fails;
            all.may_fail |= one.may_fail;
        }
        let is_accepted = !all.fails || protection == Protection::Restricted;
        Acceptance { is_accepted, is_ambiguous: all.may_fail }
    }

    /// Compares a request in one reading, as the Gateway API defines it: names and methods are
    /// exact, repeated headers are joined, and the first of repeated parameters counts.
    pub(super) fn hold_literally(&self, request: &Parts) -> bool {
        let methods = self.methods.iter().map(|it| (it.method == request.method, it.is_negated));
        let has_header = |it: &HeaderCondition| match request.uri.authority() {
            Some(authority) if it.name == HOST => it.value.holds(authority.as_str().as_bytes()),
            _ => it.value.holds(&joined(&request.headers, &it.name)),
        };
        let has_parameter = |it: &PairCondition| {
            let query = request.uri.query().unwrap_or_default().as_bytes();
            if &*it.name == "*" {
                return it.value.holds(query);
            }
            let mut pairs = query.split(|&byte| byte == b'&').map(split_pair);
            let first = pairs.find(|(name, _)| *Syntax::Query.decode(name) == *it.name.as_bytes());
            it.value.holds(&Syntax::Query.decode(first.unwrap_or_default().1))
        };
        is_selected(methods)
            && (!self.needs_peer() || self.accepts_peer(request))
            && self.headers.iter().all(has_header)
            && self.query.iter().all(has_parameter)
            && self.cookies.iter().all(|condition| !compare_cookie(condition, request).fails)
            && self.uri.iter().all(|condition| !compare_uri(condition, request).fails)
    }

    fn accepts_peer(&self, request: &Parts) -> bool {
        request.extensions.get::<Peer>().is_some_and(|peer| {
            let networks = self.clients.iter().map(|it| (it.contains(peer.address), it.is_negated));
            self.scheme.is_none_or(|scheme| (scheme == Scheme::Https) == peer.is_https)
                && is_selected(networks)
        })
    }
}

impl Acceptance {
    pub(super) fn certain(is_accepted: bool) -> Self {
        Self { is_accepted, is_ambiguous: false }
    }
}

impl Results {
    fn new(holds: bool) -> Self {
        Self { fails: !holds, may_hold: holds, may_fail: !holds }
    }

    /// Adds the result for a value that the request has.
    fn add(&mut self, holds: bool) {
        self.fails |= !holds;
        self.add_possible(holds);
    }

    /// Like [`Self::add`], for a host, which upstreams read in its canonical form.
    fn add_host(&mut self, test: &ValueCondition, is_guarded: bool, host: &[u8]) {
        let matches = test.pattern.is_match(host);
        let is_other_spelling = || !matches && matches_canonical_host(&test.pattern, host);
        if test.is_negated {
            self.add(!matches);
            self.may_fail |= is_other_spelling();
        } else {
            self.add(matches || (is_guarded && is_other_spelling()));
        }
    }

    /// Adds the result for a value that only some upstreams read.
    fn add_possible(&mut self, holds: bool) {
        self.may_hold |= holds;
        self.may_fail |= !holds;
    }
}

impl Syntax {
    /// Returns the separator of pairs, and another one that some servers accept.
    fn separators(self) -> (u8, u8) {
        match self {
            Self::Query => (b'&', b';'),
            Self::Cookies => (b';', b','),
        }
    }

    fn decode(self, text: &[u8]) -> Cow<'_, [u8]> {
        match (self, text.trim_ascii()) {
            (Self::Query, text) if text.contains(&b'+') => {
                let spaced: Vec<_> =
                    text.iter().map(|&b| if b == b'+' { b' ' } else { b }).collect();
                percent_decode(&spaced).collect()
            }
            (Self::Cookies, [b'"', quoted @ .., b'"']) => percent_decode(quoted).into(),
            (_, text) => percent_decode(text).into(),
        }
    }
}

/// Whether a list selects a request: no negated entry matches, and one of the others, if there are
/// any. Each item says whether an entry matches, and whether it is negated.
fn is_selected(entries: impl Iterator<Item = (bool, bool)>) -> bool {
    let mut included: Option<bool> = None;
    for (matches, is_negated) in entries {
        if !is_negated {
            included = included.max(Some(matches));
        } else if matches {
            return false;
        }
    }
    included.unwrap_or(true)
}

fn compare_header(condition: &HeaderCondition, is_guarded: bool, request: &Parts) -> Results {
    let HeaderCondition { name: expected, value: test } = condition;
    let headers = &request.headers;
    // HTTP/2 and HTTP/3 have the host in the request's target.
    let is_host = expected == HOST;
    if let Some(authority) = request.uri.authority().filter(|_| is_host) {
        let mut results = Results::default();
        results.add_host(test, is_guarded, authority.as_str().as_bytes());
        return results;
    }
    let names = headers.keys().filter(|name| is_same_name(name, expected));
    let mut values = names.flat_map(|name| headers.get_all(name)).peekable();
    if values.peek().is_none() {
        return Results::new(test.holds(b""));
    }
    if expected == COOKIE {
        // The upstream gets them in one header (RFC 9113, section 8.2.3).
        return Results::new(test.holds(&joined(headers, expected)));
    }
    let mut results = Results::default();
    for value in values.map(HeaderValue::as_bytes) {
        if is_host {
            results.add_host(test, is_guarded, value);
        } else {
            results.add(test.holds(value));
        }
    }
    // Most servers ignore other spellings of the name.
    if !headers.contains_key(expected) || is_dropped(expected, request) {
        results.add_possible(test.holds(b""));
    }
    results
}

/// Whether a pattern matches an authority in lower case and without a final dot, with or without
/// its port. Upstreams treat all of these as one host.
fn matches_canonical_host(pattern: &Pattern, authority: &[u8]) -> bool {
    let authority = String::from_utf8_lossy(authority).to_ascii_lowercase();
    let (host, port) = host_and_port(&authority);
    let host = host.trim_end_matches(['.', ':']);
    pattern.is_match(host.as_bytes())
        || port.is_some_and(|port| pattern.is_match(format!("{host}:{port}").as_bytes()))
}

/// Whether the upstream does not get a header, because `Connection` lists it.
fn is_dropped(name: &HeaderName, request: &Parts) -> bool {
    tokens(&request.headers, CONNECTION).any(|token| token.eq_ignore_ascii_case(name.as_str()))
        && !is_connection_specific(name)
}

fn compare_query(condition: &PairCondition, request: &Parts) -> Results {
    let query = request.uri.query().unwrap_or_default();
    if &*condition.name == "*" {
        return compare_encoded(&condition.value, query);
    }
    compare_pairs(condition, Syntax::Query, [query.as_bytes()].into_iter())
}

fn compare_cookie(condition: &PairCondition, request: &Parts) -> Results {
    let lists = request.headers.get_all(COOKIE).into_iter().map(HeaderValue::as_bytes);
    let mut results = compare_pairs(condition, Syntax::Cookies, lists);
    if is_dropped(&COOKIE, request) {
        results.add_possible(condition.value.holds(b""));
    }
    results
}

fn compare_pairs<'a>(
    condition: &PairCondition,
    syntax: Syntax,
    lists: impl Iterator<Item = &'a [u8]>,
) -> Results {
    let expected = condition.name.as_bytes();
    let holds = |value: &[u8]| condition.value.holds(&syntax.decode(value));
    let (separator, other_separator) = syntax.separators();
    let mut results = Results::default();
    let mut is_present = false;
    let mut has_exact_name = false;
    for pair in lists.flat_map(|list| list.split(move |&byte| byte == separator)) {
        let (encoded, value) = split_pair(pair);
        let name = syntax.decode(encoded);
        // nginx ignores the case of names.
        if name.eq_ignore_ascii_case(expected) {
            results.add(holds(value));
            is_present = true;
            // Most servers don't decode the names of cookies.
            has_exact_name |=
                encoded == expected || (syntax == Syntax::Query && *name == *expected);
        } else if is_similar(&name, expected) {
            results.add_possible(holds(value));
        }
        if pair.contains(&other_separator) {
            for (name, value) in pair.split(|&byte| byte == other_separator).map(split_pair) {
                if is_similar(&syntax.decode(name), expected) {
                    results.add_possible(holds(value));
                }
            }
        }
    }
    if !is_present {
        results.add(holds(b""));
    } else if !has_exact_name {
        results.add_possible(holds(b""));
    }
    results
}

/// Returns the distinct values that servers could read for a parameter, a cookie or a header,
/// decoded and without empty ones. `None` for other variables.
pub(in crate::sites) fn possible_values<'a>(
    variable: &Variable,
    request: &'a Parts,
) -> Option<Vec<Cow<'a, [u8]>>> {
    let (syntax, expected, lists) = match variable {
        Variable::Argument(name) => {
            (Syntax::Query, name, vec![request.uri.query().unwrap_or_default().as_bytes()])
        }
        Variable::Cookie(name) => {
            let lists = request.headers.get_all(COOKIE).into_iter().map(HeaderValue::as_bytes);
            (Syntax::Cookies, name, lists.collect())
        }
        // The proxy joins cookies, and describes certificates itself.
        Variable::Header(name)
            if name != COOKIE && !FoldedName::new(name).is_certificate_header() =>
        {
            let headers = request.headers.iter().filter(|(other, _)| is_same_name(other, name));
            return Some(distinct(
                headers.map(|it| percent_decode(it.1.as_bytes()).into()).collect(),
            ));
        }
        _ => return None,
    };
    let (separator, other_separator) = syntax.separators();
    let mut values = Vec::new();
    for pair in lists.into_iter().flat_map(|list| list.split(|&byte| byte == separator)) {
        let readings = pair.split(|&byte| byte == other_separator).chain([pair]);
        for (name, value) in readings.map(split_pair) {
            if is_similar(&syntax.decode(name), expected.as_bytes()) {
                values.push(syntax.decode(value));
            }
        }
    }
    Some(distinct(values))
}

fn distinct(mut values: Vec<Cow<'_, [u8]>>) -> Vec<Cow<'_, [u8]>> {
    values.retain(|value| !value.is_empty());
    values.sort_unstable();
    values.dedup();
    values
}

fn split_pair(pair: &[u8]) -> (&[u8], &[u8]) {
    let mut halves = pair.splitn(2, |&byte| byte == b'=');
    (halves.next().unwrap_or_default().trim_ascii(), halves.next().unwrap_or_default())
}

/// Whether some server reads a decoded name as `expected`. PHP skips leading spaces, reads `a.b` as
/// `a_b`, and ends a name at `[` or a null byte.
fn is_similar(name: &[u8], expected: &[u8]) -> bool {
    let is_same = |(a, b): (&u8, &u8)| {
        a.eq_ignore_ascii_case(b) || [a, b].iter().all(|byte| b" .[_".contains(byte))
    };
    name.trim_ascii_start().split_at_checked(expected.len()).is_some_and(|(start, rest)| {
        matches!(rest, [] | [b'[' | 0, ..]) && start.iter().zip(expected).all(is_same)
    })
}

fn compare_uri(condition: &ValueCondition, request: &Parts) -> Results {
    let uri = variables::request_uri(request);
    let mut results = compare_encoded(condition, uri);
    let (sent, query) = uri.split_at(uri.find('?').unwrap_or(uri.len()));
    if let Cow::Owned(normalized) = path::normalize(sent) {
        results
            .add_possible(condition.holds(&path::with_unreserved_decoded(&(normalized + query))));
    }
    results
}

/// Compares text as it was sent, and in its equivalent form (RFC 3986, section 6.2.2.2).
fn compare_encoded(condition: &ValueCondition, text: &str) -> Results {
    let mut results = Results::new(condition.holds(text.as_bytes()));
    if text.contains('%') {
        results.add_possible(condition.holds(&path::with_unreserved_decoded(text)));
    }
    results
}
