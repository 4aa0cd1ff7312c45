//! Translates the matches of a rule into the conditions of the proxy's routes.

use std::collections::HashSet;

use data_encoding::HEXUPPER_PERMISSIVE;
use http::HeaderName;
use regex_syntax::hir::{Class, Hir, HirKind};
use regex_syntax::{ParserBuilder, escape};

use super::Kind;
use super::condition::Problem;
use super::keys::Keys;
use crate::api::{GrpcMatch, HttpMatch, MethodMatch, ValueMatch};

/// The most characters and class ranges in a regular expression, with repetitions written out.
/// Matching takes time in proportion, on threads that all tenants share.
const MAX_REGEX_STATES: usize = 2000;

/// Estimates of what a compiled regular expression adds to the size of a route.
const REGEX_BYTES: usize = 1024;
const STATE_BYTES: usize = 16;

/// A match of an HTTPRoute or a GRPCRoute. The default matches all requests.
pub(super) trait Match: Default {
    const KIND: Kind;

    fn selector(&self) -> Result<Selector, Problem>;

    /// Returns a selector for those of the match's requests that have a higher precedence.
    fn preferred(&self) -> Option<Selector> {
        None
    }
}

/// The conditions under which a route applies.
pub(super) struct Selector {
    pub(super) keys: Keys,
    pub(super) precedence: Precedence,
    /// The decoded path of a `PathPrefix` match, without a trailing slash.
    pub(super) prefix: Option<String>,
}

/// The criteria of the Gateway API in their order. The greatest value wins.
pub(super) type Precedence = (PathRank, [usize; 4]);

/// The kinds of conditions on a path, lowest precedence first.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum PathRank {
    /// A GRPCRoute without conditions, for requests that are not gRPC.
    Fallback,
    Prefix,
    Regex,
    GrpcMethod,
    Exact,
}

impl Match for HttpMatch {
    const KIND: Kind = Kind::HttpRoute;

    fn selector(&self) -> Result<Selector, Problem> {
        let mut keys = Keys::default();
        let mut prefix = None;
        let path = self.path.value.as_deref().unwrap_or("/");
        let (path_rank, length) = match self.path.r#type.as_deref().unwrap_or("PathPrefix") {
            "Exact" => {
                keys.string("path", &decode_path(path)?);
                keys.string("match", "exact");
                (PathRank::Exact, 0)
            }
            "RegularExpression" => {
                let pattern = Pattern::from_regex(path)?.anchored(&mut keys);
                keys.string("pattern", &pattern);
                (PathRank::Regex, path.len())
            }
            "PathPrefix" => {
                let path = decode_path(path)?;
                let path = path.trim_end_matches('/');
                keys.string("path", if path.is_empty() { "/" } else { path });
                prefix = Some(path.to_owned());
                (PathRank::Prefix, path.len())
            }
            other => return Err(unknown_type(other)),
        };
        if let Some(method) = &self.method {
            if matches!(method.as_str(), "CONNECT" | "TRACE") {
                return Err(Problem::unsupported(format!("the proxy never forwards {method}")));
            }
            keys.list("methods", &[token(method)?.to_owned()]);
        }
        let criteria = [
            length,
            usize::from(self.method.is_some()),
            header_conditions(&mut keys, &self.headers)?,
            conditions(&mut keys, "match-query", &self.query_params, parameter_name)?,
        ];
        Ok(Selector { keys, precedence: (path_rank, criteria), prefix })
    }
}

impl Match for GrpcMatch {
    const KIND: Kind = Kind::GrpcRoute;

    fn selector(&self) -> Result<Selector, Problem> {
        let mut keys = Keys::default();
        let MethodMatch { r#type, service, method } = &self.method;
        let is_exact = r#type.as_deref().is_none_or(|it| it == "Exact");
        // A fully qualified name may start with a dot, but has none in the path.
        let service = if is_exact { service.trim_start_matches('.') } else { service };
        if method.is_empty() && (is_exact || service.is_empty()) {
            keys.string("path", &format!("/{service}"));
        } else if is_exact && !service.is_empty() {
            keys.string("path", &format!("/{service}/{method}"));
            keys.string("match", "exact");
        } else {
            let segment = |text: &str| match text {
                "" => Pattern::from_regex("[^/]+"),
                _ => Pattern::new(r#type.as_deref(), text),
            };
            let service = segment(service)?;
            let method = segment(method)?;
            let pattern = Pattern {
                text: format!("/{}/{}", service.text, method.text),
                states: service.states + method.states,
                matches_empty: false,
                is_regex: !is_exact,
            };
            let pattern = pattern.anchored(&mut keys);
            keys.string("pattern", &pattern);
        }
        let headers = header_conditions(&mut keys, &self.headers)?;
        let precedence = match (service.len(), method.len(), headers) {
            (0, 0, 0) => (PathRank::Fallback, [0; 4]),
            // One more than the content type in `preferred`.
            (0, 0, _) => (PathRank::Prefix, [0, 0, headers + 1, 0]),
            (service, method, _) => (PathRank::GrpcMethod, [service, method, headers, 0]),
        };
        Ok(Selector { keys, precedence, prefix: None })
    }

    /// If both kinds of route match all requests for a host, the content type decides.
    fn preferred(&self) -> Option<Selector> {
        let mut keys =
            self.selector().ok().filter(|it| it.precedence.0 == PathRank::Fallback)?.keys;
        keys.list("match-headers", &["content-type: ^application/grpc(?:[+;]|$)".to_owned()]);
        keys.add_compiled_bytes(REGEX_BYTES);
        Some(Selector { keys, precedence: (PathRank::Prefix, [0, 0, 1, 0]), prefix: None })
    }
}

impl Selector {
    /// Writes a pattern whose first group is the part of the path after the prefix.
    pub(super) fn capture_rest(&self, keys: &mut Keys) {
        let prefix = self.prefix.as_deref().unwrap_or_default();
        keys.string("pattern", &format!("^{}(/.*)?$", escape(prefix)));
        keys.add_compiled_bytes(REGEX_BYTES + STATE_BYTES * prefix.len());
    }
}

/// A regular expression that can be concatenated with others.
struct Pattern {
    text: String,
    states: usize,
    matches_empty: bool,
    /// Whether a tenant wrote it as a regular expression.
    is_regex: bool,
}

impl Pattern {
    fn new(match_type: Option<&str>, value: &str) -> Result<Self, Problem> {
        match match_type.unwrap_or("Exact") {
            "Exact" => Ok(Self {
                text: escape(value),
                states: value.len(),
                matches_empty: value.is_empty(),
                is_regex: false,
            }),
            "RegularExpression" => Self::from_regex(value),
            other => Err(unknown_type(other)),
        }
    }

    fn from_regex(regex: &str) -> Result<Self, Problem> {
        let invalid = |reason: &str| {
            Problem::unsupported(format!("the regular expression is invalid, {reason}: {regex:?}"))
        };
        // This program links Unicode tables that the proxy lacks, so parsing would not reveal their
        // use. The flag `x` could hide a `u` from this search.
        let mut flags = regex
            .split("(?")
            .skip(1)
            .flat_map(|group| group.chars().take_while(char::is_ascii_alphabetic));
        if flags.any(|flag| matches!(flag, 'u' | 'x')) {
            return Err(invalid("the flags u and x are not supported"));
        }
        // Parsed alone, because `a)|(b` would be valid inside a group.
        let mut parser = ParserBuilder::new().unicode(false).utf8(false).build();
        let hir = parser.parse(regex).map_err(|error| {
            let error = error.to_string();
            invalid(error.lines().last().unwrap_or_default().trim_start_matches("error: "))
        })?;
        let states = states(&hir);
        if states > MAX_REGEX_STATES {
            return Err(invalid("it is too large, so use lower repetition counts"));
        }
        // Outer anchors are redundant, and would never match in a segment of a gRPC path.
        let is_anchor = |rest: &&str| !rest.starts_with(['*', '+', '?', '{']);
        let regex = regex.strip_prefix('^').filter(is_anchor).unwrap_or(regex);
        let regex = regex.strip_suffix('$').filter(|rest| !rest.ends_with('\\')).unwrap_or(regex);
        let matches_empty = hir.properties().minimum_len() == Some(0);
        Ok(Self { text: format!("(?:{regex})"), states, matches_empty, is_regex: true })
    }

    /// Returns the expression that matches whole values, and adds its size to `keys`.
    fn anchored(&self, keys: &mut Keys) -> String {
        keys.add_compiled_bytes(REGEX_BYTES + STATE_BYTES * self.states);
        keys.regexes += usize::from(self.is_regex);
        format!("^{}$", self.text)
    }
}

fn states(hir: &Hir) -> usize {
    let count = match hir.kind() {
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Class(Class::Bytes(class)) => class.ranges().len(),
        HirKind::Class(Class::Unicode(class)) => class.ranges().len(),
        HirKind::Repetition(repetition) => {
            let times = repetition.max.unwrap_or(repetition.min).max(1);
            states(&repetition.sub).saturating_mul(times as usize)
        }
        other => other.subs().iter().map(states).fold(0, usize::saturating_add),
    };
    count.max(1)
}

/// Writes the conditions on headers or parameters, and returns their number. Of those with the same
/// name, only the first counts.
fn conditions(
    keys: &mut Keys,
    key: &'static str,
    matches: &[ValueMatch],
    parse_name: fn(&str) -> Result<String, Problem>,
) -> Result<usize, Problem> {
    let mut names = HashSet::new();
    let mut list = Vec::new();
    for condition in matches {
        let name = parse_name(&condition.name)?;
        if !names.insert(name.clone()) {
            continue;
        }
        let value = condition.value.as_deref().unwrap_or_default();
        let pattern = Pattern::new(condition.r#type.as_deref(), value)?;
        list.push(format!("{name}: {}", pattern.anchored(keys)));
        // The proxy treats an absent value as empty, so `.*` alone would match every request.
        if pattern.matches_empty {
            keys.add_compiled_bytes(REGEX_BYTES);
            list.push(format!("{name}: ."));
        }
    }
    keys.list(key, &list);
    Ok(names.len())
}

/// Like [`conditions`]. `X-Forwarded-Proto` becomes a condition on the scheme, which the proxy
/// takes from that header only if a trusted load balancer has sent it.
fn header_conditions(keys: &mut Keys, headers: &[ValueMatch]) -> Result<usize, Problem> {
    let (schemes, others): (Vec<_>, Vec<_>) =
        headers.iter().cloned().partition(|it| it.name.eq_ignore_ascii_case("x-forwarded-proto"));
    if let Some(ValueMatch { r#type, value, .. }) = schemes.first() {
        let value = value.as_deref().unwrap_or_default();
        match Pattern::new(r#type.as_deref(), value)?.text.as_str() {
            "http" | "(?:http)" => keys.string("scheme", "http"),
            "https" | "(?:https)" => keys.string("scheme", "https"),
            _ => return Err(Problem::unsupported("X-Forwarded-Proto must match http or https")),
        }
    }
    Ok(conditions(keys, "match-headers", &others, header_name)? + schemes.len().min(1))
}

fn header_name(name: &str) -> Result<String, Problem> {
    let name = token(name)?.to_ascii_lowercase();
    if matches!(name.as_str(), "forwarded" | "x-real-ip")
        || name.starts_with("x-forwarded-")
        || name.starts_with("x-client-cert-")
    {
        let message = format!("{name} can't be matched, because clients could forge it");
        return Err(Problem::unsupported(message));
    }
    Ok(name)
}

fn parameter_name(name: &str) -> Result<String, Problem> {
    match token(name)? {
        // To the proxy, it means the whole query.
        "*" => Err(Problem::unsupported("a query parameter can't be named *")),
        name => Ok(name.to_owned()),
    }
}

/// Checks that `text` is a token (RFC 9110, section 5.6.2). Without spaces and colons, it can
/// neither negate a condition nor start a value.
pub(super) fn token(text: &str) -> Result<&str, Problem> {
    match HeaderName::from_bytes(text.as_bytes()) {
        Ok(_) => Ok(text),
        Err(_) => Err(Problem::unsupported(format!("{text:?} is not a valid name"))),
    }
}

/// Decodes the percent-encoding of an absolute path.
pub(super) fn decode_path(path: &str) -> Result<String, Problem> {
    let invalid =
        || Problem::unsupported(format!("{path:?} is not an absolute path in UTF-8, without %2F"));
    let mut parts = path.as_bytes().split(|&byte| byte == b'%');
    let mut decoded = parts.next().unwrap_or_default().to_vec();
    for part in parts {
        let (hex, rest) = part.split_at_checked(2).ok_or_else(invalid)?;
        let byte = HEXUPPER_PERMISSIVE.decode(hex).ok().filter(|byte| byte != b"/");
        decoded.extend(byte.ok_or_else(invalid)?);
        decoded.extend_from_slice(rest);
    }
    String::from_utf8(decoded).ok().filter(|path| path.starts_with('/')).ok_or_else(invalid)
}

pub(super) fn unknown_type(name: &str) -> Problem {
    Problem::unsupported(format!("the type {name:?} is not supported"))
}
