//! The conditions of `if`, and comparisons of variables.

use std::net::IpAddr;
use std::path::Path;

use percent_encoding::percent_decode_str;

use super::explore::Check;
use super::map::host_pcre;
use super::notes::Notes;
use super::pcre::Regex;
use super::scope::Scope;
use super::syntax::Directive;
use super::variables::{self, Variables};

/// The most methods that a test may list.
pub(super) const MAX_METHODS: usize = 64;

/// The methods that nginx knows.
const METHODS: &str = "GET HEAD POST PUT DELETE OPTIONS PATCH MKCOL COPY MOVE PROPFIND PROPPATCH \
                       LOCK UNLOCK TRACE CONNECT";

/// Variables that always have a value.
const NEVER_EMPTY: &str = "host http_host proxy_add_x_forwarded_for remote_addr request_id \
                           request_method request_uri server_port server_protocol uri";

/// The condition of an `if`.
pub(super) enum Condition<'a> {
    Variable { name: &'a str, operator: &'a str, operand: &'a str },
    File { path: &'a str, operator: &'a str },
}

/// A test of a value.
pub(super) enum Comparison {
    /// The value is empty or "0".
    IsUnset,
    Equals(String),
    Matches(Regex),
}

impl<'a> Condition<'a> {
    pub(super) fn parse(directive: &'a Directive) -> Option<Self> {
        let mut words = directive.arguments();
        *words.first_mut()? = words.first()?.strip_prefix('(')?;
        if words[0].is_empty() {
            words.remove(0);
        }
        match words.pop()?.strip_suffix(')')? {
            "" => {}
            last => words.push(last),
        }
        match words[..] {
            [name] if name.starts_with('$') => {
                Some(Self::Variable { name, operator: "", operand: "" })
            }
            [name, operator, operand] if name.starts_with('$') => {
                Some(Self::Variable { name, operator, operand })
            }
            [operator @ ("-f" | "!-f" | "-e" | "!-e"), path] => Some(Self::File { path, operator }),
            _ => None,
        }
    }

    /// Returns the operator, if this tests the file that the request names.
    pub(super) fn requested_file(&self) -> Option<&'a str> {
        match *self {
            Self::File { path: "$request_filename" | "$document_root$uri", operator } => {
                Some(operator)
            }
            _ => None,
        }
    }

    /// Returns whether the condition of `directive` holds, or `None` if routes can't test it.
    pub(super) fn holds(
        &self,
        directive: &Directive,
        scope: &Scope<'_>,
        variables: &mut Variables<'_>,
        notes: &Notes,
    ) -> Option<bool> {
        let (name, operator, operand) = match *self {
            Self::Variable { name, operator, operand } => (name, operator, operand),
            Self::File { path, operator } => {
                let root = scope.get("root").filter(|_| scope.get("alias").is_none());
                let path = match (path.strip_prefix("$document_root"), root) {
                    (Some(rest), Some(root)) => format!("{}{rest}", root.value()),
                    _ => path.to_owned(),
                };
                let path = variables.constant(directive, &path).ok();
                let path = Path::new(path.as_ref().filter(|path| path.starts_with('/'))?);
                variables.budget.step(100);
                let exists = if operator.ends_with('f') { path.is_file() } else { path.exists() };
                let holds = exists != operator.starts_with('!');
                let reason = "the file is tested only now: edit the route when it changes";
                match holds {
                    true => notes.needed(directive, reason),
                    false => notes.changed(directive, reason),
                }
                return Some(holds);
            }
        };
        let (comparison, is_negated) = match operator {
            "" => (Comparison::IsUnset, true),
            "=" | "!=" => {
                let operand = variables.constant(directive, operand).ok()?;
                (Comparison::Equals(operand), operator == "!=")
            }
            "~" | "~*" | "!~" | "!~*" => {
                let regex = variables.regex(operand, operator.ends_with('*'));
                (Comparison::Matches(regex), operator.starts_with('!'))
            }
            _ => return None,
        };
        if let Some(header) = variables.untrusted_header(name) {
            let reason = variables::UNTRUSTED_HEADER;
            match header == "http_x_forwarded_proto" && variables.site.is_tls {
                true => notes.changed(directive, reason),
                false => notes.needed(directive, reason),
            }
        }
        let value = match name {
            "$invalid_referer" if is_invalid_referer(scope, variables)? => "1".to_owned(),
            "$invalid_referer" => String::new(),
            // The file's name ends like the path.
            "$request_filename" if operand.ends_with('$') && !operand.starts_with(['^', '/']) => {
                variables.get("uri").ok().filter(|_| operator.contains('~'))?
            }
            _ => variables.substitute(name).ok()?,
        };
        let steps = directive.children();
        // A route for GET includes HEAD, so HEAD needs its own if it is to be treated differently.
        let is_decisive = steps.iter().any(|step| matches!(&*step.name, "return" | "rewrite"));
        if value == "${request_method}"
            && is_decisive
            && comparison.holds_for("GET")
            && !comparison.holds_for("HEAD")
            && variables.decide(Check::Methods(vec!["HEAD".to_owned()]))
        {
            return Some(is_negated);
        }
        let mut texts = steps.iter().flat_map(Directive::arguments);
        let needs_captures = texts.any(|text| may_use_captures(&comparison, text));
        compare(variables, &value, &comparison, is_negated, needs_captures)
    }
}

impl Comparison {
    fn holds_for(&self, value: &str) -> bool {
        match self {
            Self::IsUnset => matches!(value, "" | "0"),
            Self::Equals(expected) => value == expected,
            Self::Matches(regex) => regex.is_match(value),
        }
    }

    /// Returns the pattern, and all values that match it if they are known.
    fn regex(&self, variables: &Variables<'_>) -> (Regex, Vec<String>) {
        match self {
            Self::IsUnset => (variables.regex(r"^0?\z", false), vec![String::new(), "0".into()]),
            Self::Equals(value) => {
                let pcre = format!(r"^{}\z", regex::escape(value));
                (variables.regex(&pcre, false), vec![value.clone()])
            }
            Self::Matches(regex) => (regex.clone(), Vec::new()),
        }
    }

    /// Returns the methods that pass a comparison like `~ ^(GET|POST)$`.
    fn methods(&self) -> Option<Vec<String>> {
        let text = match self {
            Self::IsUnset => String::new(),
            Self::Equals(method) => method.clone(),
            Self::Matches(regex) => regex.for_header().replace("(?i)", "").replace("(?:", "("),
        };
        let words = text.to_ascii_uppercase();
        let words = words.split(['^', '$', '(', ')', '|']).filter(|word| !word.is_empty());
        let is_name = |word: &str| word.chars().all(|c| c.is_ascii_uppercase() || c == '-');
        if words.clone().count() > MAX_METHODS || !words.clone().all(is_name) {
            return None;
        }
        let mut methods: Vec<String> = Vec::new();
        for method in words.chain(METHODS.split_whitespace()).filter(|it| self.holds_for(it)) {
            for method in [method].into_iter().chain((method == "GET").then_some("HEAD")) {
                if !methods.iter().any(|other| other == method) {
                    methods.push(method.to_owned());
                }
            }
        }
        Some(methods)
    }
}

/// Returns whether the template `value` passes a comparison, or with `is_negated`, fails it, and
/// sets the captures. Returns `None` if routes can't test that.
pub(super) fn compare(
    variables: &mut Variables<'_>,
    value: &str,
    comparison: &Comparison,
    is_negated: bool,
    needs_captures: bool,
) -> Option<bool> {
    let regex = match comparison {
        Comparison::Matches(regex) if !regex.is_lossless => return None,
        Comparison::Matches(regex) => Some(regex),
        _ => None,
    };
    let is_emptiness_test = match comparison {
        Comparison::IsUnset => true,
        Comparison::Equals(text) => text.is_empty(),
        Comparison::Matches(regex) => regex.as_str() == "^$",
    };
    let mut value = variables.fold(value);
    match &*value {
        "${ssl_protocol}" if is_emptiness_test => value = variables.fold("${https}"),
        "${ssl_client_verify}" => {
            let (regex, values) = Comparison::Equals("SUCCESS".into()).regex(variables);
            let name = "X-Client-Cert-Verified".to_owned();
            let check = Check::Text { key: "match-headers", name, regex, values };
            value = if variables.explorer.decide(check, true) { "NONE" } else { "SUCCESS" }.into();
        }
        "${host}" | "${http_host}" if needs_captures => {
            value = own_host(variables).map_or(value, str::to_owned);
        }
        _ => {}
    }
    if !value.contains('$') {
        if let Some(regex) = regex {
            let groups = if needs_captures { regex.captures(&value) } else { Vec::new() };
            variables.capture(regex, |index| groups.get(index).cloned());
        }
        return Some(comparison.holds_for(&value) != is_negated);
    }
    let name = value.strip_prefix("${").and_then(|rest| rest.strip_suffix('}'));
    let Some(name) = name.filter(|name| name.chars().all(variables::is_name)) else {
        let has_text = value.split("${").enumerate().any(|(index, part)| {
            part.contains(|c| c != '0') && (index == 0 || !part.ends_with('}'))
        });
        return (is_emptiness_test && has_text).then_some(is_negated);
    };
    if is_emptiness_test && NEVER_EMPTY.split_whitespace().any(|other| other == name) {
        return Some(is_negated);
    }
    let holds = match name {
        "host" => host_matches(variables, comparison, is_negated)?,
        _ => variables.explorer.decide(check(variables, name, comparison)?, is_negated),
    };
    match regex {
        Some(regex) if name == "uri" && holds != is_negated => variables.capture_path(regex),
        Some(regex) => variables.capture(regex, |_| None),
        None => {}
    }
    Some(holds)
}

/// Whether `text` may refer to a group of the comparison's pattern.
pub(super) fn may_use_captures(comparison: &Comparison, text: &str) -> bool {
    let Comparison::Matches(regex) = comparison else { return false };
    text.split('$').skip(1).map(|part| part.trim_start_matches('{')).any(|part| {
        part.starts_with(|c: char| c.is_ascii_digit())
            || regex.names().iter().any(|(name, _)| part.starts_with(name))
    })
}

/// Returns the request's host, unless the site has wildcards. An unknown host of a default site
/// counts as the first one.
pub(super) fn own_host<'b>(variables: &'b Variables<'_>) -> Option<&'b str> {
    let hosts = &variables.site.hosts;
    variables.budget.step(hosts.len());
    let (first, others) =
        hosts.split_first().filter(|_| !hosts.iter().any(|it| it.contains('*')))?;
    let is_requested = |host: &&String| variables.decide(host_check(variables, &[host.as_str()]));
    Some(others.iter().find(is_requested).unwrap_or(first))
}

/// Returns the route condition for a comparison of the variable `name`.
fn check(variables: &Variables<'_>, name: &str, comparison: &Comparison) -> Option<Check> {
    let (key, field) = match (name, comparison) {
        ("request_method", _) => return comparison.methods().map(Check::Methods),
        ("uri", _) => {
            return Some(comparison.regex(variables).0)
                .filter(|it| it.is_lossless)
                .map(Check::Path);
        }
        ("remote_addr", Comparison::Equals(address)) => {
            return address.parse::<IpAddr>().ok().map(|it| Check::Clients(vec![it.to_string()]));
        }
        ("request_uri", _) => ("match-uri", String::new()),
        ("args", _) => ("match-query", "*".to_owned()),
        ("ssl_client_s_dn", _) => ("match-headers", "X-Client-Cert-Subject".to_owned()),
        ("ssl_client_i_dn", _) => ("match-headers", "X-Client-Cert-Issuer".to_owned()),
        _ => match name.split_once('_')? {
            ("http", header) => ("match-headers", header.replace('_', "-")),
            ("arg", parameter) => ("match-query", parameter.to_owned()),
            ("cookie", cookie) => ("match-cookies", cookie.to_owned()),
            _ => return None,
        },
    };
    // Routes decode the values of parameters and cookies, and nginx does not.
    let is_decoded = name.starts_with("arg_") || name.starts_with("cookie_");
    let (regex, values) = match comparison {
        Comparison::Equals(text) if is_decoded => {
            let text = if key == "match-query" { text.replace('+', " ") } else { text.clone() };
            Comparison::Equals(percent_decode_str(&text).decode_utf8().ok()?.into())
                .regex(variables)
        }
        Comparison::Matches(regex) if is_decoded && regex.as_str().contains('%') => return None,
        _ => comparison.regex(variables),
    };
    regex.is_lossless.then_some(Check::Text { key, name: field, regex, values })
}

/// Tests `$host`, which is the `Host` header in lower case and without its port.
fn host_matches(
    variables: &Variables<'_>,
    comparison: &Comparison,
    is_negated: bool,
) -> Option<bool> {
    let hosts = &variables.site.hosts;
    variables.budget.step(hosts.len());
    let check = match comparison {
        _ if !variables.site.is_default && !hosts.iter().any(|host| host.contains('*')) => {
            let all = hosts.iter().map(String::as_str);
            let matching: Vec<_> = all.filter(|host| comparison.holds_for(host)).collect();
            if matching.is_empty() || matching.len() == hosts.len() {
                return Some(matching.is_empty() == is_negated);
            }
            host_check(variables, &matching)
        }
        Comparison::Equals(host) => host_check(variables, &[host.as_str()]),
        Comparison::Matches(regex) => {
            let regex = variables.regex(&regex.with_end(r"\.?(?::\d*)?\z"), true);
            let regex = Some(regex).filter(|regex| regex.is_lossless)?;
            Check::Text { key: "match-headers", name: "Host".into(), regex, values: Vec::new() }
        }
        Comparison::IsUnset => return Some(is_negated),
    };
    Some(variables.explorer.decide(check, is_negated))
}

fn host_check(variables: &Variables<'_>, hosts: &[&str]) -> Check {
    let names: Vec<_> = hosts.iter().map(|host| regex::escape(host)).collect();
    let names = match &names[..] {
        [name] => name.clone(),
        _ => format!("(?:{})", names.join("|")),
    };
    let regex = variables.regex(&format!(r"^{names}\.?(?::|\z)"), true);
    let values = hosts.iter().map(|&host| host.to_owned()).collect();
    Check::Text { key: "match-headers", name: "Host".to_owned(), regex, values }
}

/// Evaluates `valid_referers`.
fn is_invalid_referer(scope: &Scope<'_>, variables: &Variables<'_>) -> Option<bool> {
    let words: Vec<_> = scope.all("valid_referers").iter().flat_map(|it| it.arguments()).collect();
    if words.is_empty() {
        return Some(false);
    }
    let server_names = scope.all("server_name").iter().flat_map(|names| names.arguments());
    let server_names = server_names.filter(|_| words.contains(&"server_names"));
    let mut valid = Vec::new();
    for word in words.iter().copied().chain(server_names) {
        valid.push(match (word, word.strip_prefix('~'), word.split_once('/')) {
            ("blocked" | "server_names", ..) => continue,
            ("none", ..) => r"\z".to_owned(),
            (_, Some(pcre), _) => match pcre.strip_prefix('^') {
                Some(rest) if !rest.contains('^') => format!("https?://(?:{rest})"),
                None if !pcre.contains('^') => format!("https?://.*(?:{pcre})"),
                _ => return None,
            },
            (_, _, Some((host, path))) => {
                format!("https?://{}(?::[^/]*)?/{}", host_pcre(host), regex::escape(path))
            }
            _ => format!(r"https?://{}(?:[:/]|\z)", host_pcre(word)),
        });
    }
    let test = |pcre: &str, is_negated| {
        let regex = Some(variables.regex(pcre, true)).filter(|regex| regex.is_lossless)?;
        let name = "Referer".to_owned();
        let check = Check::Text { key: "match-headers", name, regex, values: Vec::new() };
        Some(variables.explorer.decide(check, is_negated))
    };
    Some(
        (valid.is_empty() || test(&format!("^(?:{})", valid.join("|")), true)?)
            && (!words.contains(&"blocked") || test(r"^(?:https?://|\z)", false)?),
    )
}
