//! Request and response headers.

use std::collections::BTreeMap;
use std::time::Duration;

use super::action::{Action, Keys};
use super::directives::Context;
use super::explore::Check;
use super::media_types::MediaTypes;
use super::notes::{Note, Notes};
use super::scope::Scope;
use super::syntax::Directive;
use super::units;
use super::variables::{self, CONTENT_TYPE, VariableError, Variables};
use crate::config::{AddedField, RemovedField};

/// The statuses that get the headers of `expires`, and of `add_header` without `always`.
const SUCCESS_STATUSES: [u16; 10] = [200, 201, 204, 206, 301, 302, 303, 304, 307, 308];

/// The prefix of a header that the proxy omits from errors and refusals.
pub(super) const ON_SUCCESS: &str = "on-success ";

/// Headers that the proxy sets itself, as the protocol requires.
const AUTOMATIC: [&str; 6] = [
    "connection",
    "content-length",
    "keep-alive",
    "proxy-connection",
    "transfer-encoding",
    "upgrade",
];

/// Parts of the names of response headers that protect a page.
const PROTECTIVE: [&str; 5] = ["-options", "-policy", "-security", "x-robots-tag", "x-xss"];

/// Parts of the names of response headers without which a page may not work.
const FUNCTIONAL: [&str; 5] =
    ["access-control-", "cache-control", "content-", "cookie", "location"];

/// Request headers that the proxy sets without being asked.
const FORWARDED: [&str; 4] =
    ["forwarded", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto"];

const REWRITTEN_ADDRESSES: &str = "only the upstream's and the site's address are rewritten";

/// Adds the response headers to a `return` or a redirect.
pub(super) fn add_to_fixed_response(
    action: &mut Action<'_>,
    status: u16,
    scope: &Scope<'_>,
    variables: &Variables,
    notes: &Notes,
) {
    let mut keys = response(scope, SUCCESS_STATUSES.contains(&status), variables, notes);
    let mut headers = keys.list("add-headers");
    let has_type = headers.iter().any(|header| has_name(header, "content-type"));
    if action.keys.get("body").is_some() && !has_type {
        let types = MediaTypes::new(scope);
        headers.push(format!("Content-Type: {}", types.of(scope.path().unwrap_or_default())));
    }
    keys.set_list("add-headers", headers);
    action.keys.extend(keys);
    scope.budget().hold(action.size());
}

/// Returns the keys for the headers of files. Those that depend on the media type are chosen by
/// the extension.
pub(super) fn for_files(scope: &Scope<'_>, variables: &Variables, notes: &Notes) -> Keys {
    let has_type = |value| matches!(variables.expand(value), Err(VariableError::ContentType));
    let all = scope.all("add_header").iter().chain(scope.all("expires"));
    for directive in all.clone() {
        let mut names = directive.arguments().into_iter().flat_map(variables::names_in);
        if names.any(|name| name == "uri" || name == "document_uri") {
            notes.changed(directive, "$uri is the requested path, and not that of an index file");
        }
    }
    let by_type: Vec<_> = all.filter(|it| it.arguments().into_iter().any(has_type)).collect();
    if by_type.is_empty() || scope.get("types").is_none() || variables.explorer.has_pattern() {
        return response(scope, true, variables, notes);
    }
    for directive in by_type {
        let name = if directive.name == "expires" { "Cache-Control" } else { directive.value() };
        let reason = format!(
            "{name} follows the path's extension, so errors and directory redirects may lack the \
             value for text/html"
        );
        notes.changed(directive, reason);
    }
    let with_type = |name: &str| {
        let mut variables = variables.clone();
        variables.set(CONTENT_TYPE, name);
        response(scope, true, &variables, notes)
    };
    let default = with_type(scope.get("default_type").map_or("text/plain", Directive::value));
    let types = scope.all("types").iter().flat_map(|types| types.children());
    let mut by_extension = BTreeMap::<&str, &str>::new();
    for entry in types {
        by_extension.extend(entry.arguments().into_iter().map(|it| (it, entry.name.as_str())));
    }
    let mut groups: Vec<(Keys, Vec<String>)> = Vec::new();
    for (extension, name) in by_extension {
        let keys = with_type(name);
        notes.budget.step(groups.len() * 4);
        match groups.iter_mut().find(|(other, _)| *other == keys) {
            Some((_, extensions)) => extensions.push(regex::escape(extension)),
            None if keys == default => {}
            None => groups.push((keys, vec![regex::escape(extension)])),
        }
    }
    let is_requested = |(_, extensions): &(Keys, Vec<String>)| {
        let pcre = format!(r"\.(?:{})\z", extensions.join("|"));
        variables.decide(Check::Path(variables.regex(&pcre, true)))
    };
    groups.into_iter().find(is_requested).map_or(default, |(keys, _)| keys)
}

/// Returns the keys for the headers of successful responses, or of errors.
pub(super) fn response(
    scope: &Scope<'_>,
    is_success: bool,
    variables: &Variables,
    notes: &Notes,
) -> Keys {
    let mut replaced: Vec<String> = Vec::new();
    let mut appended: Vec<String> = Vec::new();
    let mut removed: Vec<&str> = Vec::new();
    if let Some(directive) = scope.get("expires").filter(|_| is_success) {
        let time = variables.expand(&directive.arguments().join(" ")).ok();
        match time.and_then(|time| cache_control(&time)) {
            Some(Some(value)) => replaced.push(format!("{ON_SUCCESS}Cache-Control: {value}")),
            Some(None) => {}
            None => notes.ignored(directive, "only a fixed time after the request is supported"),
        }
    }
    // Unlike others, these directives add to those of the enclosing blocks.
    let levels: Vec<_> = scope.levels().collect();
    let more = levels.iter().rev().flat_map(|level| {
        level.own("more_clear_headers").iter().chain(level.own("more_set_headers"))
    });
    for directive in more {
        let arguments = directive.arguments();
        if arguments.iter().any(|it| it.starts_with('-') || (!it.contains(':') && it.contains('*')))
        {
            notes.needed(directive, "options and wildcards are not supported");
            continue;
        }
        for argument in arguments {
            let (name, value) = argument.split_once(':').unwrap_or((argument, ""));
            notes.budget.step(replaced.len() + removed.len());
            replaced.retain(|header| !has_name(header, name));
            removed.retain(|header| !header.eq_ignore_ascii_case(name));
            match value.trim() {
                _ if is_automatic(name) => {}
                "" => removed.push(name),
                value => replaced.extend(response_header(directive, name, value, variables, notes)),
            }
        }
    }
    let mut cleared: Vec<&str> = Vec::new();
    for directive in added_headers(scope) {
        let (name, value, condition) = match directive.arguments()[..] {
            [name, value, "always"] => (name, value, ""),
            [name, value] if is_success => (name, value, ON_SUCCESS),
            [_, _] => continue,
            _ => {
                notes.ignored(directive, "it needs a name and a value");
                continue;
            }
        };
        // The proxy passes on all cookies of an authentication service.
        // Where none was asked, the variable is empty.
        let is_cookie = |it: &str| variables.site.auth_cookies.contains(it);
        let is_copied = auth_response_header(scope, value).is_some_and(|from| from == "set-cookie")
            || (name.eq_ignore_ascii_case("set-cookie")
                && value.strip_prefix('$').is_some_and(is_cookie));
        notes.budget.step(replaced.len() + removed.len());
        if is_copied || is_automatic(name) || removed.iter().any(|it| it.eq_ignore_ascii_case(name))
        {
            continue;
        }
        if is_validator(name) {
            cleared.retain(|it| !it.eq_ignore_ascii_case(name));
            cleared.extend(value.is_empty().then_some(name));
        }
        let replaces = name.eq_ignore_ascii_case("content-type")
            || is_validator(name)
            || replaced.iter().any(|header| has_name(header, name));
        let list = if replaces { &mut replaced } else { &mut appended };
        let header = response_header(directive, name, value, variables, notes);
        list.extend(header.map(|header| format!("{condition}{header}")));
    }
    let mut keys = Keys::default();
    keys.set_list("add-headers", replaced);
    keys.set_list("append-headers", appended);
    keys.set_list("remove-headers", [removed, cleared].concat());
    keys
}

/// Keeps the headers in `keys` from the clients that a block with the error headers `own` refuses.
/// Returns whether the two differ.
pub(super) fn withhold_from_errors(keys: &mut Keys, own: &Keys) -> bool {
    let mut differs = false;
    for key in ["add-headers", "append-headers"] {
        let own = own.list(key);
        let mut all = keys.list(key);
        differs |= !all.iter().filter(|it| !it.starts_with(ON_SUCCESS)).eq(&own);
        for header in all.iter_mut().filter(|it| !it.starts_with(ON_SUCCESS) && !own.contains(it)) {
            header.insert_str(0, ON_SUCCESS);
        }
        keys.set_list(key, all);
    }
    differs
}

/// Returns the `add_header` directives that apply.
fn added_headers<'a>(scope: &Scope<'a>) -> Vec<&'a Directive> {
    let mut all: Vec<&Directive> = Vec::new();
    for level in scope.levels() {
        let own = level.own("add_header");
        all.extend(own);
        match level.get("add_header_inherit").map(Directive::value) {
            Some("merge") => {}
            Some("off") => break,
            _ if !own.is_empty() => break,
            _ => {}
        }
    }
    all
}

/// Translates a header of responses. Returns `None` if it is empty or can't be sent.
fn response_header(
    directive: &Directive,
    name: &str,
    value: &str,
    variables: &Variables,
    notes: &Notes,
) -> Option<String> {
    let lower = name.to_ascii_lowercase();
    let is_protective = PROTECTIVE.iter().any(|part| lower.contains(part));
    let mut variables = variables.clone();
    if is_protective && matches!(variables.expand(value), Err(VariableError::ContentType)) {
        notes.changed(directive, "responses of all types get the value for text/html");
        variables.set(CONTENT_TYPE, "text/html");
    }
    match added(directive, name, value, &variables) {
        Ok(header) => return Some(header).filter(|header| header.len() > name.len() + ": ".len()),
        Err(note) if is_protective || FUNCTIONAL.iter().any(|part| lower.contains(part)) => {
            notes.needed(directive, note.reason);
        }
        Err(note) => notes.ignored(directive, note.reason),
    }
    None
}

/// Whether the server has an `internal` location that is not just one page.
fn has_internal_directory(scope: &Scope<'_>) -> bool {
    let server = scope.levels().find(|level| level.context() == Context::Server);
    let locations = server.map(|server| server.own("location")).unwrap_or_default();
    let is_match = |location: &&Directive| {
        let is_exact = location.arguments().first().is_some_and(|it| it.starts_with('='));
        !is_exact && location.children().iter().any(|child| child.name == "internal")
    };
    scope.budget().step(locations.len()) && locations.iter().any(is_match)
}

/// Returns the header keys for requests to an upstream. `module` is `proxy` or `grpc`.
pub(super) fn forwarded(
    scope: &Scope<'_>,
    module: &str,
    variables: &Variables,
    notes: &Notes,
) -> Result<Keys, Note> {
    let mut keys = Keys::default();
    let mut add = Vec::new();
    let mut remove = Vec::new();
    let mut copy = Vec::new();
    for directive in scope.all(&format!("{module}_set_header")) {
        let [name, value] = directive.arguments()[..] else { return Err(Note::invalid(directive)) };
        let lower = name.to_ascii_lowercase();
        if lower == "upgrade" && value.contains('$') {
            match passes_all_upgrades(scope, value, variables) {
                true => keys.set("upgrades", vec!["*"]),
                false => notes.changed(directive, "only WebSockets are passed on; see `upgrades`"),
            }
        } else if lower == "upgrade" && value.is_empty() {
            let regex = variables.regex("websocket", true);
            let name = "Upgrade".to_owned();
            if variables.decide(Check::Text {
                key: "match-headers",
                name,
                regex,
                values: Vec::new(),
            }) {
                return Err(Note::refused(directive, "WebSockets would reach the upstream"));
            }
        } else if matches!(&*lower, "x-sendfile-type" | "x-accel-mapping") && !value.is_empty() {
            if !has_internal_directory(scope) {
                let reason =
                    "it is removed, because X-Accel-Redirect needs a route with `internal`";
                notes.needed(directive, reason);
                remove.push(name);
                continue;
            }
            notes.changed(directive, "X-Accel-Redirect reaches only the routes with `internal`");
        }
        if is_automatic(name) || lower == "host" {
            continue;
        }
        if let Err(error) = name.parse::<RemovedField>() {
            notes.ignored(directive, error.to_string());
        } else if let Some(from) = auth_response_header(scope, value) {
            if ["authorization", "cookie"].contains(&&*lower) {
                notes.changed(
                    directive,
                    format!("no route of the site passes on the client's {name}"),
                );
            }
            let is_renamed = !from.eq_ignore_ascii_case(name);
            copy.push(if is_renamed { format!("{from}>{name}") } else { name.to_owned() });
        } else {
            match added(directive, name, value, variables) {
                Ok(header) => match (&*lower, &header[name.len() + ": ".len()..]) {
                    ("x-forwarded-proto", "$scheme") | ("proxy", "") => {}
                    (_, "") => remove.push(name),
                    ("range", "$http_range") => {}
                    (_, value) => {
                        if value.contains("$remote_user") && !scope.is_on("auth_basic") {
                            notes.needed(directive, "$remote_user is empty without a password");
                        }
                        add.push(header);
                    }
                },
                Err(Note { reason, .. }) if FORWARDED.contains(&&*lower) => {
                    notes
                        .changed(directive, format!("{reason}, so the proxy sends its own {name}"));
                }
                Err(Note { reason, .. }) => {
                    // The upstream trusts this header, so it must not get the client's.
                    let reason = format!("{reason}, so {name} is removed");
                    match ["start", "time", "queue", "server"].iter().any(|it| lower.contains(it)) {
                        true => notes.changed(directive, reason),
                        false => notes.needed(directive, reason),
                    }
                    remove.push(name);
                }
            }
        }
    }
    let hidden = scope.all(&format!("{module}_hide_header")).iter().map(|hide| hide.value());
    keys.set_list("forward-auth-headers", copy);
    keys.set_list("add-request-headers", add);
    keys.set_list("remove-request-headers", remove);
    // nginx follows this header even if it is hidden, and the proxy only unless it is removed.
    let is_redirect = |name: &&str| name.eq_ignore_ascii_case("x-accel-redirect");
    let hidden = hidden.filter(|name| !is_automatic(name) && !is_redirect(name));
    let ignored = scope.all(&format!("{module}_ignore_headers")).iter();
    let ignored = ignored.flat_map(|ignore| ignore.arguments()).find(is_redirect);
    keys.set_list("remove-headers", hidden.chain(ignored).collect());
    Ok(keys)
}

/// Whether a block that sets `Upgrade` to `value` lets clients switch to any protocol.
fn passes_all_upgrades(scope: &Scope<'_>, value: &str, variables: &Variables) -> bool {
    let is_upgrade = |text: &str| text.eq_ignore_ascii_case("upgrade");
    let headers = scope.all("proxy_set_header").iter().map(|header| header.arguments());
    let mut connection =
        headers.filter(|it| it.first().is_some_and(|it| it.eq_ignore_ascii_case("connection")));
    let is_open = |text: &str| match text.strip_prefix('$').map(|it| variables.site.maps.get(it)) {
        Some(Some(map)) => {
            // nginx also switches with `keep-alive`, on which Headscale relies.
            let stays_open =
                |text: &str| is_upgrade(text) || text.eq_ignore_ascii_case("keep-alive");
            map.children().iter().any(|it| it.name == "default" && stays_open(it.value()))
        }
        // A site's file lacks the usual map.
        Some(None) => matches!(text, "$connection_upgrade" | "$http_connection"),
        None => is_upgrade(text),
    };
    value == "$http_upgrade"
        && scope.with_value("proxy_http_version", "1.0").is_none()
        && connection.any(|it| it.get(1).copied().is_some_and(is_open))
}

/// Translates `proxy_redirect`.
pub(super) fn addresses_in_responses(
    scope: &Scope<'_>,
    authority: &str,
    variables: &Variables,
    notes: &Notes,
) -> Keys {
    let mut keys = Keys::default();
    let split = |url: &str| {
        let url = variables.expand(url).ok()?.replace("localhost", "127.0.0.1");
        let rest = url.split_once("://").map_or(&*url, |(_, rest)| rest);
        let start = rest.find('/').or_else(|| rest.find("$request_uri"));
        let (host, path) = rest.split_at(start.unwrap_or(rest.len()));
        Some((host.to_owned(), path.trim_end_matches('/').to_owned()))
    };
    let upstream = authority.replace("localhost", "127.0.0.1");
    let own_port = variables.site.port.map(|port| port.to_string());
    let is_site = |host: &str| {
        let (name, port) = host.split_once(':').unwrap_or((host, "$server_port"));
        (port == "$server_port" || own_port.as_deref() == Some(port))
            && (matches!(name, "" | "$host" | "$http_host")
                || variables.site.hosts.iter().any(|own| own == name))
    };
    let other_scheme = if variables.site.is_tls { "http:" } else { "https:" };
    let has_other_scheme =
        |url: &str| variables.expand(url).is_ok_and(|url| url.starts_with(other_scheme));
    for directive in scope.all("proxy_redirect") {
        match directive.arguments()[..] {
            ["off"] => keys.set("rewrite-location", false),
            ["default"] => {}
            [from, to] => {
                let urls = split(from).zip(split(to)).filter(|_| !has_other_scheme(to));
                let is_for_all_hosts = from.ends_with("://") && has_other_scheme(from);
                match urls.filter(|(from, to)| from.1 == to.1 && is_site(&to.0)) {
                    Some(((from, _), _))
                        if from == upstream || (is_site(&from) && !is_for_all_hosts) => {}
                    Some(_) => notes.changed(directive, REWRITTEN_ADDRESSES),
                    None => notes.needed(directive, REWRITTEN_ADDRESSES),
                }
            }
            _ => notes.ignored(directive, "these arguments are not supported"),
        }
    }
    keys
}

/// Returns the name of a header in the form `Name: value`.
pub(super) fn name_of(header: &str) -> &str {
    header.trim_start_matches(ON_SUCCESS).split(':').next().unwrap_or_default()
}

pub(super) fn has_name(header: &str, name: &str) -> bool {
    name_of(header).eq_ignore_ascii_case(name)
}

/// Whether a header in the form `Name: value` may protect a page, or be needed by it.
pub(super) fn is_essential(header: &str) -> bool {
    let name = name_of(header).to_ascii_lowercase();
    PROTECTIVE.iter().chain(&FUNCTIONAL).any(|part| name.contains(part))
}

pub(super) fn is_validator(name: &str) -> bool {
    ["etag", "last-modified"].contains(&&*name.to_ascii_lowercase())
}

pub(super) fn is_automatic(name: &str) -> bool {
    AUTOMATIC.contains(&&*name.to_ascii_lowercase())
}

fn added(
    directive: &Directive,
    name: &str,
    value: &str,
    variables: &Variables,
) -> Result<String, Note> {
    let header = format!("{name}: {}", variables.template(directive, value)?);
    match header.parse::<AddedField>() {
        Ok(_) if !name.contains([':', ' ']) => Ok(header),
        _ => Err(Note::refused(directive, "the proxy can't send this header")),
    }
}

/// If `auth_request_set` fills the variable `value` from a response header, returns that header.
fn auth_response_header(scope: &Scope<'_>, value: &str) -> Option<String> {
    let set = scope.all("auth_request_set").iter().find(|set| set.value() == value)?;
    let name = set.arguments().get(1)?.strip_prefix("$upstream_http_")?.replace('_', "-");
    scope.is_on("auth_request").then_some(name)
}

/// Returns the `Cache-Control` of an `expires`, or `None` if that is not supported.
#[expect(clippy::option_option, reason = "`off` is supported, and adds no header")]
fn cache_control(time: &str) -> Option<Option<String>> {
    let max_age = |time: Duration| format!("max-age={}", time.as_secs());
    Some(Some(match time {
        "off" | "" => return Some(None),
        "epoch" => "no-cache".to_owned(),
        "max" => max_age(units::time("10y")?),
        _ if time.starts_with('-') => "no-cache".to_owned(),
        _ => max_age(units::time(time.trim_start_matches('+'))?),
    }))
}
