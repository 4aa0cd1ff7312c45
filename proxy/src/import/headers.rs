//! Request and response headers.

use std::time::Duration;

use super::action::{Action, Keys};
use super::directives::Context;
use super::notes::{Note, Notes};
use super::scope::Scope;
use super::syntax::Directive;
use super::units;
use super::variables::Variables;
use crate::config::{AddedField, RemovedField};

/// The statuses that get the headers of `expires`, and of `add_header` without `always`.
const SUCCESS_STATUSES: [u16; 10] = [200, 201, 204, 206, 301, 302, 303, 304, 307, 308];

/// Headers that the proxy sets itself, as the protocol requires.
const AUTOMATIC: [&str; 6] = [
    "connection",
    "content-length",
    "keep-alive",
    "proxy-connection",
    "transfer-encoding",
    "upgrade",
];

/// Adds the response headers to a `return` or a redirect.
pub(super) fn add_to_fixed_response(
    action: &mut Action<'_>,
    status: u16,
    scope: &Scope<'_>,
    variables: &Variables,
    notes: &Notes,
) {
    let mut headers = response(scope, SUCCESS_STATUSES.contains(&status), variables, notes);
    let has_type = headers.iter().any(|header| has_name(header, "content-type"));
    if action.keys.get("body").is_some() && !has_type {
        headers.push(format!("Content-Type: {}", media_type(scope)));
    }
    action.keys.set_list("add-headers", headers);
    scope.budget().hold(action.size());
}

/// Applies a `types` block of a server or location to its files. An empty one gives all of them the
/// default type, which keeps browsers from running uploaded pages.
pub(super) fn add_to_files(action: &mut Action<'_>, scope: &Scope<'_>, notes: &Notes) {
    let Some(owner) = scope.innermost(&["types"]) else { return };
    let blocks = owner.own("types");
    let mut headers = action.keys.list("add-headers");
    let is_empty = blocks.iter().all(|types| types.children().is_empty());
    if is_empty && action.keys.get("fallback").is_none() {
        if !headers.iter().any(|header| has_name(header, "content-type")) {
            headers.push(format!("Content-Type: {}", media_type(scope)));
        }
        action.keys.set("add-headers", headers);
    } else if is_empty || owner.context() != Context::Http {
        for types in blocks {
            notes.ignored(types, "the proxy has its own table of media types");
        }
    }
}

/// Returns the value of `add-headers`, for successful responses or for errors.
pub(super) fn response(
    scope: &Scope<'_>,
    is_success: bool,
    variables: &Variables,
    notes: &Notes,
) -> Vec<String> {
    let mut headers = Vec::new();
    if let Some(directive) = scope.get("expires").filter(|_| is_success) {
        match cache_control(directive) {
            Some(value) => headers.extend(value.map(|value| format!("Cache-Control: {value}"))),
            None => notes.ignored(directive, "only a fixed time after the request is supported"),
        }
    }
    for directive in scope.all("add_header") {
        let (name, value) = match directive.arguments()[..] {
            [name, value, "always"] => (name, value),
            [name, value] if is_success => (name, value),
            [_, _] => continue,
            _ => {
                notes.ignored(directive, "it needs a name and a value");
                continue;
            }
        };
        // The proxy passes on all cookies of an authentication service.
        let is_copied = auth_response_header(scope, value).is_some_and(|from| from == "set-cookie");
        if !is_copied && !value.is_empty() && !is_automatic(name) {
            let header = added(directive, name, value, variables);
            headers.extend(header.map_err(|note| notes.ignored(directive, note.reason)));
        }
    }
    headers
}

/// Returns the header keys for requests to an upstream. `module` is `proxy` or `grpc`.
pub(super) fn forwarded(
    scope: &Scope<'_>,
    module: &str,
    variables: &Variables,
    notes: &Notes,
) -> Result<Keys, Note> {
    let mut add = Vec::new();
    let mut remove = Vec::new();
    let mut copy = Vec::new();
    for directive in scope.all(&format!("{module}_set_header")) {
        let [name, value] = directive.arguments()[..] else { return Err(Note::invalid(directive)) };
        if is_automatic(name) || name.eq_ignore_ascii_case("host") {
            continue;
        }
        if let Err(error) = name.parse::<RemovedField>() {
            notes.ignored(directive, error.to_string());
        } else if value.is_empty() {
            remove.push(name);
        } else if let Some(from) = auth_response_header(scope, value) {
            if ["authorization", "cookie"].contains(&&*name.to_ascii_lowercase()) {
                notes.changed(
                    directive,
                    format!("no route of the site passes on the client's {name}"),
                );
            }
            let is_renamed = !from.eq_ignore_ascii_case(name);
            copy.push(if is_renamed { format!("{from}>{name}") } else { name.to_owned() });
        } else {
            match added(directive, name, value, variables) {
                Ok(header) => add.push(header),
                Err(Note { reason, .. }) => {
                    // The upstream trusts this header, so it must not get the client's.
                    notes.changed(directive, format!("{reason}, so {name} is removed"));
                    remove.push(name);
                }
            }
        }
    }
    let hidden = scope.all(&format!("{module}_hide_header")).iter().map(|hide| hide.value());
    let mut keys = Keys::default();
    keys.set_list("forward-auth-headers", copy);
    keys.set_list("add-request-headers", add);
    keys.set_list("remove-request-headers", remove);
    keys.set_list("remove-headers", hidden.filter(|name| !is_automatic(name)).collect());
    Ok(keys)
}

/// Whether a header in the form `Name: value` has this name.
pub(super) fn has_name(header: &str, name: &str) -> bool {
    header.split(':').next().is_some_and(|own| own.eq_ignore_ascii_case(name))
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
        Ok(_) if !name.contains(':') => Ok(header),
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
fn cache_control(expires: &Directive) -> Option<Option<String>> {
    let max_age = |time: Duration| format!("max-age={}", time.as_secs());
    Some(Some(match expires.arguments()[..] {
        ["off"] => return Some(None),
        ["epoch"] => "no-cache".to_owned(),
        ["max"] => max_age(units::time("10y")?),
        [time] if time.starts_with('-') => "no-cache".to_owned(),
        [time] => max_age(units::time(time.trim_start_matches('+'))?),
        _ => return None,
    }))
}

/// Returns the media type that nginx gives the text of a `return`.
fn media_type<'a>(scope: &Scope<'a>) -> &'a str {
    let file_name = scope.path().and_then(|path| path.rsplit('/').next());
    let extension = file_name.and_then(|name| Some(name.rsplit_once('.')?.1.to_ascii_lowercase()));
    let by_extension = extension.and_then(|extension| {
        let mut types = scope.all("types").iter().flat_map(|types| types.children());
        match types.rfind(|entry| entry.arguments().contains(&&*extension)) {
            Some(entry) => Some(&*entry.name),
            None => (scope.get("types").is_none() && extension == "html").then_some("text/html"),
        }
    });
    by_extension.or_else(|| scope.get("default_type").map(Directive::value)).unwrap_or("text/plain")
}
