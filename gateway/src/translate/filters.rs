//! Translates the filters of a rule and of its backends.

use std::collections::{BTreeMap, HashSet};

use super::condition::Problem;
use super::host::Host;
use super::keys::Keys;
use super::matches::{Selector, decode_path, token, unknown_type};
use crate::api::{Filter, HeaderModifier, PathModifier, Redirect};

/// The combined effect of filters.
#[derive(Clone, Default)]
pub(super) struct Filters<'a> {
    request: HeaderChanges<'a>,
    response: HeaderChanges<'a>,
    redirect: Option<&'a Redirect>,
    host: Option<&'a str>,
    path: Option<&'a PathModifier>,
}

impl<'a> Filters<'a> {
    /// Returns the effect of these filters followed by `filters`.
    pub(super) fn then(&self, filters: &'a [Filter]) -> Result<Self, Problem> {
        let mut all = self.clone();
        for filter in filters {
            match filter.r#type.as_str() {
                "RequestHeaderModifier" => all.request.apply(&filter.request_header_modifier)?,
                "ResponseHeaderModifier" => all.response.apply(&filter.response_header_modifier)?,
                "RequestRedirect" | "URLRewrite" if all.changes_url() => {
                    let message = "a request can have only one RequestRedirect or URLRewrite";
                    return Err(Problem::new("IncompatibleFilters", message));
                }
                "RequestRedirect" => all.redirect = Some(&filter.request_redirect),
                "URLRewrite" => {
                    all.host = filter.url_rewrite.hostname.as_deref();
                    all.path = filter.url_rewrite.path.as_ref();
                }
                other => {
                    let message = format!("the filter {other:?} is not supported");
                    return Err(Problem::unsupported(message));
                }
            }
        }
        Ok(all)
    }

    pub(super) fn redirects(&self) -> bool {
        self.redirect.is_some()
    }

    /// Writes the keys for the requests that `selector` matches, except for a redirect's `to`.
    pub(super) fn write(
        &self,
        selector: &Selector,
        keys: &mut Keys,
    ) -> Result<Option<Location>, Problem> {
        self.write_request_headers(keys)?;
        self.response.write(["remove-headers", "add-headers", "append-headers"], keys);
        match self.path.map(|path| NewPath::new(path, selector)).transpose()? {
            Some(NewPath::Full(path)) => keys.string("rewrite-uri", &encode_path(path)),
            Some(NewPath::Prefix("")) => keys.string("rewrite", "/"),
            Some(NewPath::Prefix(prefix)) => keys.string("rewrite", &decode_path(prefix)?),
            None => {}
        }
        self.redirect.map(|redirect| Location::new(redirect, selector, keys)).transpose()
    }

    fn write_request_headers(&self, keys: &mut Keys) -> Result<(), Problem> {
        let mut changes = self.request.clone();
        let host = match changes.0.remove("host") {
            None => None,
            Some(change) => match change.values[..] {
                [host] if change.replaces && !host.contains('$') => Some(host),
                _ => return Err(Problem::unsupported("Host can only be set, to a host and port")),
            },
        };
        if let Some(host) = self.host.map(Host::precise).transpose()?.or(host) {
            keys.string("host-header", host);
        }
        // The proxy already keeps connections alive, and forwards upgrades.
        let is_implied = |value: &&str| {
            ["keep-alive", "upgrade"].iter().any(|it| it.eq_ignore_ascii_case(value))
        };
        changes.0.retain(|name, it| name != "connection" || !it.values.iter().all(is_implied));
        let mut added = changes.0.iter().filter(|(_, change)| !change.values.is_empty());
        if let Some((name, _)) = added.find(|(name, _)| is_certificate_header(name)) {
            let message = format!("{name} describes the client's certificate, and can't be set");
            return Err(Problem::unsupported(message));
        }
        let names = ["remove-request-headers", "add-request-headers", "append-request-headers"];
        changes.write(names, keys);
        Ok(())
    }

    fn changes_url(&self) -> bool {
        self.redirect.is_some() || self.host.is_some() || self.path.is_some()
    }
}

/// The target of a redirect, whose scheme and port may depend on the listener.
pub(super) struct Location {
    status: u16,
    scheme: Option<Scheme>,
    port: Option<u16>,
    /// A template.
    host: String,
    /// A template for the path and the query.
    target: String,
}

impl Location {
    fn new(redirect: &Redirect, selector: &Selector, keys: &mut Keys) -> Result<Self, Problem> {
        let scheme = match redirect.scheme.as_deref() {
            None => None,
            Some("http") => Some(Scheme::Http),
            Some("https") => Some(Scheme::Https),
            Some(other) => {
                return Err(Problem::unsupported(format!("{other:?} is neither http nor https")));
            }
        };
        let host = redirect.hostname.as_deref().map_or(Ok("${host}"), Host::precise)?.to_owned();
        let path = redirect.path.as_ref().map(|path| NewPath::new(path, selector)).transpose()?;
        let target = match path {
            None => "${request_uri}".to_owned(),
            Some(NewPath::Full(path)) => encode_path(path) + "${is_args}${args}",
            Some(NewPath::Prefix(prefix)) => {
                selector.capture_rest(keys);
                // The proxy merges this slash with the first one of the capture.
                encode_path(if prefix.is_empty() { "/" } else { prefix }) + "${1}${is_args}${args}"
            }
        };
        let status = redirect.status_code.unwrap_or(302);
        Ok(Self { status, scheme, port: redirect.port, host, target })
    }

    /// Returns the value of `to` for a listener with this scheme and port.
    pub(super) fn destination(&self, scheme: Scheme, port: u16) -> String {
        let port = self.port.or(self.scheme.map(Scheme::port)).unwrap_or(port);
        let scheme = self.scheme.unwrap_or(scheme);
        let port = if port == scheme.port() { String::new() } else { format!(":{port}") };
        let scheme = if scheme == Scheme::Https { "https" } else { "http" };
        format!("redirect-{}:{scheme}://{}{port}{}", self.status, self.host, self.target)
    }

    /// Returns the length of the parts that have no fixed limit.
    pub(super) fn size(&self) -> usize {
        self.host.len() + self.target.len()
    }
}

#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Scheme {
    Http,
    Https,
}

impl Scheme {
    fn port(self) -> u16 {
        match self {
            Self::Http => 80,
            Self::Https => 443,
        }
    }
}

enum NewPath<'a> {
    Full(&'a str),
    /// Without a trailing slash.
    Prefix(&'a str),
}

impl<'a> NewPath<'a> {
    fn new(modifier: &'a PathModifier, selector: &Selector) -> Result<Self, Problem> {
        let absolute = |path: &'a str| match path {
            "" => Ok("/"),
            _ if path.starts_with('/') => Ok(path),
            _ => Err(Problem::unsupported(format!("{path:?} must start with a slash"))),
        };
        match modifier.r#type.as_str() {
            "ReplaceFullPath" => absolute(&modifier.replace_full_path).map(Self::Full),
            "ReplacePrefixMatch" if selector.prefix.is_none() => {
                Err(Problem::unsupported("ReplacePrefixMatch needs a PathPrefix match"))
            }
            "ReplacePrefixMatch" => {
                Ok(Self::Prefix(absolute(&modifier.replace_prefix_match)?.trim_end_matches('/')))
            }
            other => Err(unknown_type(other)),
        }
    }
}

/// The changes to the headers of a message, by their names in lower case.
#[derive(Clone, Default)]
struct HeaderChanges<'a>(BTreeMap<String, HeaderChange<'a>>);

#[derive(Clone, Default)]
struct HeaderChange<'a> {
    /// Whether the message's own values are removed.
    replaces: bool,
    values: Vec<&'a str>,
}

impl<'a> HeaderChanges<'a> {
    fn apply(&mut self, modifier: &'a HeaderModifier) -> Result<(), Problem> {
        for name in &modifier.remove {
            *self.entry(name)? = HeaderChange { replaces: true, values: Vec::new() };
        }
        for (headers, replaces) in [(&modifier.set, true), (&modifier.add, false)] {
            // Of the entries with the same name, only the first counts.
            let mut seen = HashSet::new();
            for header in headers.iter().filter(|it| seen.insert(it.name.to_ascii_lowercase())) {
                let change = self.entry(&header.name)?;
                if replaces {
                    *change = HeaderChange { replaces, values: Vec::new() };
                }
                change.values.push(&header.value);
            }
        }
        Ok(())
    }

    fn entry(&mut self, name: &str) -> Result<&mut HeaderChange<'a>, Problem> {
        Ok(self.0.entry(token(name)?.to_ascii_lowercase()).or_default())
    }

    fn write(&self, [remove, set, append]: [&'static str; 3], keys: &mut Keys) {
        let fields = |replaces: bool| {
            let changes = self.0.iter().filter(|(_, change)| change.replaces == replaces);
            let fields = changes.flat_map(|(name, change)| {
                let literals = change.values.iter().map(|value| value.replace('$', "${dollar}"));
                literals.map(move |value| format!("{name}: {value}"))
            });
            fields.collect::<Vec<_>>()
        };
        // Setting alone would append to some headers, such as `Set-Cookie`.
        let removed = self.0.iter().filter(|(_, change)| change.replaces);
        keys.list(remove, &removed.map(|(name, _)| name.clone()).collect::<Vec<_>>());
        keys.list(set, &fields(true));
        keys.list(append, &fields(false));
    }
}

/// Whether backends may read the header as a description of the client's certificate.
fn is_certificate_header(name: &str) -> bool {
    let name = name.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let prefixes = ["client-cert", "x-client-cert", "x-ssl-client", "ssl-client", "x-ssl-cert"];
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

/// Percent-encodes what is not allowed in a path or has a meaning in a template, and keeps existing
/// escapes.
fn encode_path(path: &str) -> String {
    let mut encoded = String::new();
    for (index, byte) in path.bytes().enumerate() {
        let hex = path.as_bytes().get(index + 1..index + 3);
        match byte {
            b'%' if hex.is_some_and(|hex| hex.iter().all(u8::is_ascii_hexdigit)) => {
                encoded.push('%');
            }
            _ if byte.is_ascii_alphanumeric() || b"/-._~!&'()*+,;=:@".contains(&byte) => {
                encoded.push(char::from(byte));
            }
            _ => encoded.push_str(&format!("%{byte:02X}")),
        }
    }
    encoded
}
