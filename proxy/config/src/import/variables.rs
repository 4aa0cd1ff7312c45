//! Translates text with nginx's variables to the proxy's templates.
//!
//! A variable has a [`Value`] or is unknown, which is an error wherever it is read. Paths and URLs
//! leave this module as templates with all variables in braces, as in `${host}` and `${1}`.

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
use super::value::{Value, is_name};
use crate::config::Variable;
use crate::header_name::FoldedName;
use crate::url_path;

/// The maximum length of a variable's value, and of all values that are inserted into one text.
const MAX_VALUE_LEN: usize = 64 * 1024;

/// The maximum depth of maps that use other maps.
const MAX_MAP_DEPTH: usize = 16;

/// A variable that is set once `rewrite` has changed the query. No text can name it.
pub(super) const NEW_QUERY: &str = "$query";

/// The variable with the media type of the response.
pub(super) const CONTENT_TYPE: &str = "sent_http_content_type";

/// The variables of a request. Reading one may ask the explorer about the request.
#[derive(Clone)]
pub(super) struct Variables<'a> {
    /// Clones share these maps, and set their own values in a further one.
    layers: Vec<Rc<HashMap<String, Assignment>>>,
    /// The names that the groups of matching patterns have set.
    pub(super) captured: Vec<String>,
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
    /// The variables that hold only the `Set-Cookie` of an authentication service.
    pub(super) auth_cookies: HashSet<String>,
    /// The directives that may restrict requests by a forwarding header that the proxy drops.
    pub(super) untestable: HashSet<*const Directive>,
    pub(super) cache: Cache,
}

/// Results that each run of a translation needs again.
#[derive(Default)]
pub(super) struct Cache {
    maps: RefCell<HashMap<String, Option<Rc<Map>>>>,
    regexes: RefCell<HashMap<(String, bool), Regex>>,
    map_depth: Cell<usize>,
}

struct Assignment {
    /// `None` where the value is unknown.
    cases: Outcomes<Option<Value>>,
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
        Self {
            layers: Vec::new(),
            captured: Vec::new(),
            site: Rc::new(site),
            explorer,
            budget: budget.clone(),
        }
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

    /// Fails if a directive is among [`SiteFacts::untestable`].
    pub(super) fn check_testable(&self, directive: &Directive) -> Result<(), Note> {
        if !self.site.untestable.contains(&std::ptr::from_ref(directive)) {
            return Ok(());
        }
        let reason = "it may restrict requests by a forwarding header, which counts only from a \
                      load balancer: name that in `set_real_ip_from`, or use `allow` and `deny`";
        Err(Note::refused(directive, reason))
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
        let value = self.substitute(text).ok().filter(|value| value.size() <= MAX_VALUE_LEN);
        self.set_value(name, value);
    }

    pub(super) fn set_value(&mut self, name: &str, value: Option<Value>) {
        self.set_cases(name, vec![(Vec::new(), value)]);
    }

    /// Gives a variable a value that depends on the request.
    pub(super) fn set_cases(&mut self, name: &str, cases: Outcomes<Option<Value>>) {
        let name = name.to_ascii_lowercase();
        let value = Assignment { cases, pattern: self.explorer.captured.borrow().clone() };
        match self.layers.last_mut().and_then(Rc::get_mut) {
            Some(own) => drop(own.insert(name, value)),
            None => self.layers.push(Rc::new(HashMap::from([(name, value)]))),
        }
    }

    /// Sets the captures of a pattern that has matched the request's path.
    pub(super) fn capture_path(&mut self, regex: &Regex) {
        if let Some(path) = self.explorer.exact_path() {
            let groups = regex.captures(path);
            let group =
                |index| Some(Value::from_text(&url_path::encode(groups.get::<usize>(index)?)));
            return self.capture(regex, group);
        }
        if regex.groups() > 0 {
            self.explorer.captured.replace(Some(regex.clone()));
        }
        self.capture(regex, |index| Some(Value::from_capture(index)));
    }

    /// Sets the captures of a pattern that has matched a known text.
    pub(super) fn capture_text(&mut self, regex: &Regex, text: &str) {
        let groups = regex.captures(text);
        self.capture(regex, |index| groups.get(index).map(|group| Value::from_text(group)));
    }

    /// Sets the captures of a pattern to the values that `group` returns.
    pub(super) fn capture(&mut self, regex: &Regex, group: impl Fn(usize) -> Option<Value>) {
        self.explorer.has_lost_captures.set(false);
        for index in 1..=9 {
            let value = if index <= regex.groups() { group(index) } else { Some(Value::default()) };
            self.set_value(&index.to_string(), value);
        }
        for (name, index) in regex.names() {
            self.captured.push(name.to_ascii_lowercase());
            self.set_value(name, group(*index));
        }
    }

    /// Returns the printed template for `text`, with known values filled in. It contains `$` only
    /// if it has variables.
    pub(super) fn expand(&self, text: &str) -> Result<String, VariableError> {
        let template = self.without_whole_captures(self.substitute(text)?.to_string());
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
        let mut value = self.fold(self.value(directive, text)?);
        if value.has(|it| *it == Variable::Host)
            && let Some(host) = condition::own_host(self)
        {
            value = value.with(&Variable::Host, host);
        }
        Ok(self.without_whole_captures(value.to_string()))
    }

    /// Returns the template for a redirect, which may have captures.
    pub(super) fn url(&self, directive: &Directive, text: &str) -> Result<String, Note> {
        Ok(self.without_whole_captures(self.value(directive, text)?.to_string()))
    }

    fn value(&self, directive: &Directive, text: &str) -> Result<Value, Note> {
        self.substitute(text).map_err(|error| Note::refused(directive, error.to_string()))
    }

    /// Returns the pattern that a route needs for the captures in `template`.
    pub(super) fn pattern_for(&self, template: &str) -> Option<Regex> {
        self.explorer.captured.borrow().clone().filter(|_| has_captures(template))
    }

    /// Fills in the variables that are the same for all connections of the site.
    pub(super) fn fold(&self, value: Value) -> Value {
        let (scheme, https) = if self.site.is_tls { ("https", "on") } else { ("http", "") };
        let value = value.with(&Variable::Scheme, scheme).with(&Variable::Https, https);
        match self.site.port {
            Some(port) => value.with(&Variable::ServerPort, &port.to_string()),
            None => value,
        }
    }

    /// Returns the value of `text`.
    pub(super) fn substitute(&self, text: &str) -> Result<Value, VariableError> {
        let mut result = Value::from_text(text.split('$').next().unwrap_or_default());
        let mut inserted = 0;
        for (name, rest) in references(text) {
            let value = self.get(&name.to_ascii_lowercase())?;
            inserted += value.size();
            if inserted > MAX_VALUE_LEN || !self.budget.hold(2 * value.size()) {
                return Err(VariableError::TooLong);
            }
            result.append(value);
            result.append(Value::from_text(rest));
        }
        // nginx evaluates all maps of a text before it copies any capture.
        match references(text).find(|(name, _)| matches!(name.as_bytes(), [b'1'..=b'9'])) {
            Some((name, _)) if self.explorer.has_lost_captures.get() => {
                Err(VariableError::Unknown(name.to_owned()))
            }
            _ => Ok(result),
        }
    }

    /// Returns the value of the variable with this name, which is in lower case.
    pub(super) fn get(&self, name: &str) -> Result<Value, VariableError> {
        let unknown = || VariableError::Unknown(name.to_owned());
        self.budget.step(4 + self.layers.len());
        let assigned = |name| self.layers.iter().rev().find_map(|layer| layer.get(name));
        if let Some(Assignment { cases, pattern }) = assigned(name) {
            let case = cases.iter().find(|(tests, _)| {
                tests.iter().all(|test| self.explorer.decide(test.check.clone(), test.is_negated))
            });
            let is_current =
                |it: &Value| !it.has_captures() || *pattern == *self.explorer.captured.borrow();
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
        let value = match name {
            "document_uri" => return self.get("uri"),
            "query_string" => return self.get("args"),
            CONTENT_TYPE => return Err(VariableError::ContentType),
            // Responses are not cached in slices, and early data is not accepted.
            "slice_range" => Value::from_variable("http_range"),
            "ssl_early_data" => Some(Value::default()),
            // In the proxy, these follow the load balancer's `X-Forwarded-Proto`.
            "scheme" | "https" if !is_direct => Value::from_variable(name).map(|it| self.fold(it)),
            "http_x_forwarded_proto" if is_direct => Value::from_variable("scheme"),
            _ if is_direct && is_forwarded_header(name) => Some(Value::default()),
            _ if self.site.declared.contains(name) && !is_built_in(name) => Some(Value::default()),
            _ => Value::from_variable(name),
        };
        let is_query =
            |it: &Variable| matches!(it, Variable::Args | Variable::IsArgs | Variable::Argument(_));
        // The proxy replaces these headers, even those of a load balancer.
        let is_replaced = |it: &Variable| match it {
            Variable::Header(name) => FoldedName::new(name).is_certificate_header(),
            _ => false,
        };
        let value = value.filter(|it| !it.has(is_replaced));
        value.filter(|it| !it.has(is_query) || assigned(NEW_QUERY).is_none()).ok_or_else(unknown)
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
            Some((name, rest))
                if !rest.starts_with(is_name) && !is_long_number && name != "dollar" =>
            {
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
    Value::from_variable(name).is_some()
}

/// Whether the variable is a header that the proxy accepts only from a load balancer.
pub(super) fn is_forwarded_header(name: &str) -> bool {
    name.starts_with("http_x_forwarded_") || matches!(name, "http_x_real_ip" | "http_forwarded")
}

/// Returns the names of the variables in `text`, in lower case.
pub(super) fn names_in(text: &str) -> impl Iterator<Item = String> {
    references(text).map(|(name, _)| name.to_ascii_lowercase())
}

/// Returns the name of each variable in `text`, with the text up to the next one.
fn references(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.split('$').skip(1).map(|part| {
        let braced = part.strip_prefix('{').and_then(|part| part.split_once('}'));
        braced.unwrap_or_else(|| match part.as_bytes() {
            [b'1'..=b'9', ..] => part.split_at(1),
            _ => part.split_at(part.find(|c| !is_name(c)).unwrap_or(part.len())),
        })
    })
}
