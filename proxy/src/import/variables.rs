//! Translates text with nginx's variables to the proxy's templates.
//!
//! Until they are printed, templates have all variables in braces, as in `${host}` and `${1}`.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use super::budget::Budget;
use super::condition;
use super::explore::{Check, Explorer, Outcomes, Paths};
use super::map::Map;
use super::notes::Note;
use super::pcre::Regex;
use super::syntax::Directive;
use crate::config::Variable;
use crate::http::path;

/// The maximum length of a variable's value, and of all values that are inserted into one text.
const MAX_VALUE_LEN: usize = 64 * 1024;

/// The maximum depth of maps that use other maps.
const MAX_MAP_DEPTH: usize = 16;

/// The reason in a note about [`Variables::untrusted_header`].
pub(super) const UNTRUSTED_HEADER: &str =
    "this header counts only from a load balancer in `accept-forwarded-from`";

/// The variable with the media type of the response.
pub(super) const CONTENT_TYPE: &str = "sent_http_content_type";

/// The variables of a request. Reading one may ask the explorer about the request.
#[derive(Clone)]
pub(super) struct Variables<'a> {
    /// Clones share these maps, and set their own values in a further one.
    layers: Vec<Rc<HashMap<String, Value>>>,
    pub(super) site: Rc<SiteFacts<'a>>,
    pub(super) explorer: Rc<Explorer>,
    pub(super) budget: Budget,
}

/// The properties that all requests of a site have.
#[derive(Default)]
pub(super) struct SiteFacts<'a> {
    pub(super) hosts: Vec<String>,
    /// Whether the site also gets the requests for unknown hosts.
    pub(super) is_default: bool,
    /// The port of all addresses. The proxy's `$server_port` is the one in the Host header.
    pub(super) port: Option<u16>,
    pub(super) is_tls: bool,
    /// Whether the proxy accepts headers like `X-Forwarded-Proto` from a load balancer.
    pub(super) has_load_balancer: bool,
    /// The `map`, `geo` and `split_clients` blocks, by variable.
    pub(super) maps: Rc<HashMap<String, &'a Directive>>,
    /// The variables of `set`, which are empty until one runs.
    pub(super) declared: HashSet<String>,
    pub(super) cache: Cache,
}

/// Results that each run of a translation needs again.
#[derive(Default)]
pub(super) struct Cache {
    maps: RefCell<HashMap<String, Option<Rc<Map>>>>,
    regexes: RefCell<HashMap<(String, bool), Regex>>,
    map_depth: Cell<usize>,
}

struct Value {
    /// Templates, or `None` where the value is unknown.
    cases: Outcomes<Option<String>>,
    /// The pattern to which their captures refer.
    pattern: Option<Regex>,
}

/// A variable that can't be inserted.
#[derive(Debug, thiserror::Error)]
pub(super) enum VariableError {
    #[error("the variable ${0} is not available")]
    Unknown(String),
    #[error("it depends on the type of the response")]
    ContentType,
    #[error("captures are available only in paths and redirects")]
    Capture,
    #[error("its variables are longer than {} KiB", MAX_VALUE_LEN / 1024)]
    TooLong,
}

impl<'a> Variables<'a> {
    pub(super) fn new(site: SiteFacts<'a>, budget: &Budget) -> Self {
        let explorer = Rc::new(Explorer::new(Paths::all(), budget));
        Self { layers: Vec::new(), site: Rc::new(site), explorer, budget: budget.clone() }
    }

    /// Returns the results of `run` for all requests with these paths, or `None` if there are too
    /// many.
    pub(super) fn explore<T: PartialEq>(
        &self,
        paths: Paths,
        run: impl Fn(Self) -> Option<T>,
    ) -> Option<Outcomes<T>> {
        let explorer = Rc::new(Explorer::new(paths, &self.budget));
        explorer.explore(&|| run(Self { explorer: Rc::clone(&explorer), ..self.clone() }))
    }

    /// Returns whether the request has a property.
    pub(super) fn decide(&self, check: Check) -> bool {
        self.explorer.decide(check, false)
    }

    /// Translates a pattern for a variable's value.
    pub(super) fn regex(&self, pcre: &str, ignore_case: bool) -> Regex {
        self.budget.step(2 + pcre.len() / 16);
        let mut regexes = self.site.cache.regexes.borrow_mut();
        let new = || Regex::new(pcre, ignore_case, &self.budget);
        regexes.entry((pcre.to_owned(), ignore_case)).or_insert_with(new).clone()
    }

    /// Gives a variable the value of `text`, or an unknown value if that can't be translated.
    pub(super) fn set(&mut self, name: &str, text: &str) {
        let value = self.substitute(text).ok().filter(|value| value.len() <= MAX_VALUE_LEN);
        self.set_template(name, value);
    }

    pub(super) fn set_template(&mut self, name: &str, template: Option<String>) {
        self.set_cases(name, vec![(Vec::new(), template)]);
    }

    /// Gives a variable a value that depends on the request.
    pub(super) fn set_cases(&mut self, name: &str, cases: Outcomes<Option<String>>) {
        let name = name.to_ascii_lowercase();
        let value = Value { cases, pattern: self.explorer.captured.borrow().clone() };
        match self.layers.last_mut().and_then(Rc::get_mut) {
            Some(own) => drop(own.insert(name, value)),
            None => self.layers.push(Rc::new(HashMap::from([(name, value)]))),
        }
    }

    /// Sets the captures of a pattern that has matched the request's path.
    pub(super) fn capture_path(&mut self, regex: &Regex) {
        if let Some(path) = self.explorer.exact_path() {
            let groups = regex.captures(path);
            return self.capture(regex, |index| Some(path::encode(groups.get(index)?).into()));
        }
        if regex.groups() > 0 {
            self.explorer.captured.replace(Some(regex.clone()));
        }
        self.capture(regex, |index| Some(format!("${{{index}}}")));
    }

    /// Sets the captures of a pattern to the templates that `group` returns.
    pub(super) fn capture(&mut self, regex: &Regex, group: impl Fn(usize) -> Option<String>) {
        for index in 1..=9 {
            let value = if index <= regex.groups() { group(index) } else { Some(String::new()) };
            self.set_template(&index.to_string(), value);
        }
        for (name, index) in regex.names() {
            self.set_template(name, group(*index));
        }
    }

    /// Returns the printed template for `text`, with known values filled in. It contains `$` only
    /// if it has variables.
    pub(super) fn expand(&self, text: &str) -> Result<String, VariableError> {
        let template = self.without_whole_captures(self.substitute(text)?);
        if has_captures(&template) { Err(VariableError::Capture) } else { Ok(print(&template)) }
    }

    /// Like [`Self::expand`], for an argument of a directive that can't be left out.
    pub(super) fn template(&self, directive: &Directive, text: &str) -> Result<String, Note> {
        self.expand(text).map_err(|error| Note::refused(directive, error.to_string()))
    }

    /// Like [`Self::template`], for an argument that must be the same for all requests of a route.
    pub(super) fn constant(&self, directive: &Directive, text: &str) -> Result<String, Note> {
        Some(self.path(directive, text)?)
            .filter(|template| !template.contains('$'))
            .ok_or_else(|| Note::refused(directive, "its value depends on the request"))
    }

    /// Returns the template for a path or an address, which may have captures. It has the site's
    /// own scheme, port and host.
    pub(super) fn path(&self, directive: &Directive, text: &str) -> Result<String, Note> {
        let template = self.fold(&self.url(directive, text)?);
        let host = template.contains("${host}").then(|| condition::own_host(self)).flatten();
        Ok(host.map_or_else(|| template.clone(), |host| template.replace("${host}", host)))
    }

    /// Returns the template for a redirect, which may have captures.
    pub(super) fn url(&self, directive: &Directive, text: &str) -> Result<String, Note> {
        let template = self.substitute(text).map(|text| self.without_whole_captures(text));
        template.map_err(|error| Note::refused(directive, error.to_string()))
    }

    /// Returns the pattern that a route needs for the captures in `template`.
    pub(super) fn pattern_for(&self, template: &str) -> Option<Regex> {
        self.explorer.captured.borrow().clone().filter(|_| has_captures(template))
    }

    /// Fills in the variables that are the same for all connections of the site.
    pub(super) fn fold(&self, template: &str) -> String {
        let (scheme, https) = if self.site.is_tls { ("https", "on") } else { ("http", "") };
        let template = template.replace("${scheme}", scheme).replace("${https}", https);
        match self.site.port {
            Some(port) => template.replace("${server_port}", &port.to_string()),
            None => template,
        }
    }

    /// Returns the template for `text`.
    pub(super) fn substitute(&self, text: &str) -> Result<String, VariableError> {
        let mut parts = text.split('$');
        let mut result = parts.next().unwrap_or_default().to_owned();
        let mut inserted = 0;
        for part in parts {
            let braced = part.strip_prefix('{').and_then(|part| part.split_once('}'));
            let plain = || match part.as_bytes() {
                [b'1'..=b'9', ..] => part.split_at(1),
                _ => part.split_at(part.find(|c| !is_name(c)).unwrap_or(part.len())),
            };
            let (name, rest) = braced.unwrap_or_else(plain);
            let value = self.get(&name.to_ascii_lowercase())?;
            inserted += value.len();
            if inserted > MAX_VALUE_LEN || !self.budget.hold(2 * value.len()) {
                return Err(VariableError::TooLong);
            }
            result.extend([&*value, rest]);
        }
        Ok(result)
    }

    /// Returns the template for the variable with this name, which is in lower case.
    pub(super) fn get(&self, name: &str) -> Result<String, VariableError> {
        let unknown = || VariableError::Unknown(name.to_owned());
        self.budget.step(4 + self.layers.len());
        if let Some(Value { cases, pattern }) = self.layers.iter().rev().find_map(|it| it.get(name))
        {
            let case = cases.iter().find(|(tests, _)| {
                tests.iter().all(|test| self.explorer.decide(test.check.clone(), test.is_negated))
            });
            let is_current =
                |it: &String| !has_captures(it) || *pattern == *self.explorer.captured.borrow();
            return case.and_then(|(_, it)| it.clone()).filter(is_current).ok_or_else(unknown);
        }
        if let Some(directive) = self.site.maps.get(name) {
            let Cache { maps, map_depth, .. } = &self.site.cache;
            let parse = || Map::parse(directive, &self.budget).map(Rc::new);
            let map = maps.borrow_mut().entry(name.to_owned()).or_insert_with(parse).clone();
            let map = map.filter(|_| map_depth.get() < MAX_MAP_DEPTH).ok_or_else(unknown)?;
            map_depth.set(map_depth.get() + 1);
            let value = map.value(self);
            map_depth.set(map_depth.get() - 1);
            return value?.ok_or_else(unknown);
        }
        let is_direct = !self.site.has_load_balancer;
        Ok(match name {
            "document_uri" => return self.get("uri"),
            "query_string" => "${args}".to_owned(),
            CONTENT_TYPE => return Err(VariableError::ContentType),
            // Responses are not cached in slices, and early data is not accepted.
            "slice_range" => "${http_range}".to_owned(),
            "ssl_early_data" => String::new(),
            "http_x_forwarded_proto" if is_direct => "${scheme}".to_owned(),
            _ if is_direct && is_forwarded_header(name) => String::new(),
            _ if is_built_in(name) => format!("${{{name}}}"),
            _ if self.site.declared.contains(name) => String::new(),
            _ if matches!(name.as_bytes(), [b'1'..=b'9']) => String::new(),
            _ => return Err(unknown()),
        })
    }

    /// Returns the header that the variable `text` or its `map` reads, if that counts only from a
    /// load balancer and none is listed.
    pub(super) fn untrusted_header(&self, text: &str) -> Option<String> {
        let name = text.strip_prefix('$')?.to_ascii_lowercase();
        let input = match self.site.maps.get(&name) {
            Some(map) => map.value().trim_start_matches('$').to_ascii_lowercase(),
            None => name,
        };
        (is_forwarded_header(&input) && !self.site.has_load_balancer).then_some(input)
    }

    /// Writes `$uri` for a capture that is the whole path, so that the route needs no pattern.
    fn without_whole_captures(&self, template: String) -> String {
        let captured = self.explorer.captured.borrow();
        let regex = captured.as_ref().filter(|_| has_captures(&template));
        let Some(split) = regex.map(Regex::split) else { return template };
        match (&*split.literal, split.rest.trim_end_matches('$')) {
            ("", "(.*)" | "(.+)" | "(/.*)") => template.replace("${1}", "${uri}"),
            ("/", "(.*)" | "(.+)" | "?(.*)") => template.replace("/${1}", "${uri}"),
            _ => template,
        }
    }
}

/// Removes the braces that a template does not need.
pub(super) fn print(template: &str) -> String {
    let mut parts = template.split("${");
    let mut printed = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let is_long_number = matches!(part.as_bytes(), [b'0'..=b'9', b'0'..=b'9', ..]);
        match part.split_once('}') {
            Some((name, rest)) if !rest.starts_with(is_name) && !is_long_number => {
                printed.extend(["$", name, rest]);
            }
            _ => printed.extend(["${", part]),
        }
    }
    printed
}

pub(super) fn has_captures(template: &str) -> bool {
    template.split("${").skip(1).any(|part| part.starts_with(|c: char| c.is_ascii_digit()))
}

/// Whether both nginx and the proxy have a variable of this name.
pub(super) fn is_built_in(name: &str) -> bool {
    name != "escaped_request_uri"
        && name.chars().all(is_name)
        && Variable::from_name(name).is_some()
}

/// Whether the variable is a header that the proxy accepts only from a load balancer.
pub(super) fn is_forwarded_header(name: &str) -> bool {
    name.starts_with("http_x_forwarded_") || matches!(name, "http_x_real_ip" | "http_forwarded")
}

pub(super) fn is_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}
