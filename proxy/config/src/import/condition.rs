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
use super::value::Value;
use super::variables::Variables;
use crate::config::Variable;

/// The most methods that a test may list.
pub(super) const MAX_METHODS: usize = 64;

/// The methods that nginx knows.
const METHODS: &str = "GET HEAD POST PUT DELETE OPTIONS PATCH MKCOL COPY MOVE PROPFIND PROPPATCH \
                       LOCK UNLOCK TRACE CONNECT";

/// Variables that always have a value.
const NEVER_EMPTY: [Variable; 10] = [
    Variable::Host,
    Variable::HttpHost,
    Variable::ProxyAddXForwardedFor,
    Variable::RemoteAddr,
    Variable::RequestId,
    Variable::RequestMethod,
    Variable::RequestUri,
    Variable::ServerPort,
    Variable::ServerProtocol,
    Variable::Uri,
];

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
        let value = match name {
            "$invalid_referer" if is_invalid_referer(scope, variables)? => Value::from_text("1"),
            "$invalid_referer" => Value::default(),
            // The file's name ends like the path.
            "$request_filename" if is_extension_test(operand) && scope.get("alias").is_none() => {
                variables.get("uri").ok().filter(|_| operator.contains('~'))?
            }
            _ => variables.substitute(name).ok()?,
        };
        let steps = directive.children();
        let refuses = |step: &Directive| step.name == "return" && step.value().starts_with('4');
        let adds_header = |step: &Directive| matches!(&*step.name, "add_header" | "expires");
        if value.as_variable() == Some(&Variable::RequestMethod)
            && (steps.iter().all(adds_header) || (is_negated && steps.iter().any(refuses)))
            && let Some(methods) = comparison.methods().filter(|it| comparison.matches_more(it))
        {
            notes.changed(directive, "its pattern matches only standard methods");
            return Some(has_method(variables, &comparison, methods, is_negated));
        }
        let mut texts = steps.iter().flat_map(Directive::arguments);
        let needs_captures = texts.any(|text| may_use_captures(&comparison, text));
        let holds = compare(variables, &value, &comparison, is_negated, needs_captures)?;
        if matches!(comparison, Comparison::Matches(_)) && holds == is_negated {
            variables.explorer.has_lost_captures.set(true);
        }
        Some(holds)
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
        let mut words = words.split(['^', '$', '(', ')', '|']).filter(|word| !word.is_empty());
        let is_name = |word: &str| word.chars().all(|c| c.is_ascii_uppercase() || c == '-');
        if words.clone().count() > MAX_METHODS || !words.clone().all(is_name) {
            return None;
        }
        let mut methods: Vec<String> = Vec::new();
        let candidates = words.clone().chain(METHODS.split_whitespace());
        for method in candidates.filter(|it| self.holds_for(it)) {
            for method in [method].into_iter().chain((method == "GET").then_some("HEAD")) {
                if !methods.iter().any(|other| other == method) {
                    methods.push(method.to_owned());
                }
            }
        }
        words.all(|word| self.holds_for(word)).then_some(methods)
    }

    /// Whether other methods than its `methods` may pass, because a pattern lacks an anchor.
    fn matches_more(&self, methods: &[String]) -> bool {
        let longer = methods.iter().flat_map(|it| [format!("_{it}"), format!("{it}_")]);
        longer.chain(["_".to_owned()]).any(|method| self.holds_for(&method))
    }
}

/// Returns whether `value` passes a comparison, or with `is_negated`, fails it, and
/// sets the captures. Returns `None` if routes can't test that.
pub(super) fn compare(
    variables: &mut Variables<'_>,
    value: &Value,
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
    let value = variables.fold(value.clone());
    let known = match value.as_variable() {
        Some(Variable::SslProtocol) if is_emptiness_test => {
            Some(if variables.site.is_tls { "on" } else { "" })
        }
        Some(Variable::SslClientVerify) => {
            let (regex, values) = Comparison::Equals("SUCCESS".into()).regex(variables);
            let name = "X-Client-Cert-Verified".to_owned();
            let check = Check::Text { key: "match-headers", name, regex, values };
            Some(if variables.explorer.decide(check, true) { "NONE" } else { "SUCCESS" })
        }
        Some(Variable::Host | Variable::HttpHost) if needs_captures => own_host(variables),
        _ => value.as_text(),
    };
    if let Some(text) = known.map(str::to_owned) {
        match regex {
            Some(regex) if needs_captures => variables.capture_text(regex, &text),
            Some(regex) => variables.capture(regex, |_| None),
            None => {}
        }
        return Some(comparison.holds_for(&text) != is_negated);
    }
    let Some(variable) = value.as_variable() else {
        return (is_emptiness_test && value.is_always_set()).then_some(is_negated);
    };
    if is_emptiness_test && NEVER_EMPTY.contains(variable) {
        return Some(is_negated);
    }
    let holds = match variable {
        Variable::Host => host_matches(variables, comparison, is_negated)?,
        Variable::RequestMethod => {
            let methods = comparison.methods()?;
            if comparison.matches_more(&methods) {
                let others = METHODS.split_whitespace().map(str::to_owned);
                let others = others.filter(|method| !methods.contains(method));
                let known = methods.iter().cloned().chain(others).collect();
                variables.decide(Check::Methods(known)).then_some(())?;
            }
            has_method(variables, comparison, methods, is_negated)
        }
        _ => variables.explorer.decide(check(variables, variable, comparison)?, is_negated),
    };
    match regex {
        Some(regex) if *variable == Variable::Uri && holds != is_negated => {
            variables.capture_path(regex);
        }
        Some(regex) => variables.capture(regex, |_| None),
        None => {}
    }
    Some(holds)
}

/// Returns whether the method is one of those of a comparison, or with `is_negated`, is not.
fn has_method(
    variables: &Variables<'_>,
    comparison: &Comparison,
    methods: Vec<String>,
    is_negated: bool,
) -> bool {
    // A route for GET includes HEAD, so HEAD needs its own if it is to be treated differently.
    if comparison.holds_for("GET")
        && !comparison.holds_for("HEAD")
        && variables.decide(Check::Methods(vec!["HEAD".to_owned()]))
    {
        return is_negated;
    }
    variables.explorer.decide(Check::Methods(methods), is_negated)
}

/// Whether a pattern like `\.(css|js)$` tests only the extension.
fn is_extension_test(pcre: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "(?:|)".contains(c);
    let start = pcre.trim_start_matches('^').strip_prefix(".*").unwrap_or(pcre);
    let list =
        start.trim_start_matches('?').strip_prefix(r"\.").and_then(|it| it.strip_suffix('$'));
    list.is_some_and(|it| it.chars().all(is_plain) && (!it.contains('|') || it.ends_with(')')))
}

/// Whether a pattern means the same before and after its input is percent-decoded, as far as it
/// can: it has neither `%`, `+` nor a space, and nothing but `.*` and `.+` can match those.
fn ignores_encoding(regex: &Regex) -> bool {
    let harmless = [r"\.", r"\d", r"\w", r"\b", r"\-", ".*", ".+"];
    let text = harmless.iter().fold(regex.for_header(), |text, part| text.replace(part, ""));
    let has_plus =
        text.split('[').skip(1).any(|it| it.split(']').next().unwrap_or(it).contains('+'));
    !text.contains(['%', ' ', '\\', '.']) && !text.contains("[^") && !has_plus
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

/// Returns the route condition for a comparison of a variable.
fn check(variables: &Variables<'_>, variable: &Variable, comparison: &Comparison) -> Option<Check> {
    let (key, field) = match (variable, comparison) {
        (Variable::Uri, _) => {
            return Some(comparison.regex(variables).0)
                .filter(|it| it.is_lossless)
                .map(Check::Path);
        }
        (Variable::RemoteAddr, Comparison::Equals(address)) => {
            return address.parse::<IpAddr>().ok().map(|it| Check::Clients(vec![it.to_string()]));
        }
        (Variable::RequestUri, _) => ("match-uri", ""),
        (Variable::Args, _) => ("match-query", "*"),
        (Variable::SslClientSubject, _) => ("match-headers", "X-Client-Cert-Subject"),
        (Variable::SslClientIssuer, _) => ("match-headers", "X-Client-Cert-Issuer"),
        (Variable::HttpHost, _) => ("match-headers", "host"),
        (Variable::Header(name), _) => ("match-headers", name.as_str()),
        (Variable::Argument(name), _) => ("match-query", &**name),
        (Variable::Cookie(name), _) => ("match-cookies", &**name),
        _ => return None,
    };
    // Routes decode the values of parameters and cookies, and nginx does not.
    let is_decoded = matches!(variable, Variable::Argument(_) | Variable::Cookie(_));
    let (regex, values) = match comparison {
        Comparison::Equals(text) if is_decoded => {
            let text = if key == "match-query" { text.replace('+', " ") } else { text.clone() };
            Comparison::Equals(percent_decode_str(&text).decode_utf8().ok()?.into())
                .regex(variables)
        }
        Comparison::Matches(regex) if is_decoded && !ignores_encoding(regex) => return None,
        _ => comparison.regex(variables),
    };
    regex.is_lossless.then_some(Check::Text { key, name: field.to_owned(), regex, values })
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
                format!("https?://{}(?::[^/]*)?(?-i:/{})", host_pcre(host), regex::escape(path))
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
