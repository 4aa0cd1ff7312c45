//! `access_log` and `log_format`. Each site gets one log, and all have the same format.

use std::collections::{HashMap, HashSet};
use std::ptr;

use super::action::Keys;
use super::notes::Notes;
use super::scope::Scope;
use super::syntax::{self, Directive};

/// Replaces the files in nginx's own directories, to which the proxy's user can't write.
const PACKAGED_LOG: &str = "/var/log/hsm-proxy/access.log";

const SITE_LOG: &str = "the site's log applies; a route can have its own `access-log`";

/// The Common Log Format, and the fields that `combined` and the stock `main` append to it.
const COMMON: &str =
    r#"$remote_addr - $remote_user [$time_local] "$request" $status $body_bytes_sent"#;
const COMBINED: &str = r#" "$http_referer" "$http_user_agent""#;
const FORWARDED: &str = r#" "$http_x_forwarded_for""#;

#[derive(Clone, Copy, PartialEq)]
struct Format {
    name: &'static str,
    has_query: bool,
}

/// Returns the keys of `[log]`. Without any `access_log`, nginx logs too, but a site's file does
/// not show that, so `is_complete` must be set.
pub(super) fn translate(
    http: &Scope<'_>,
    servers: &[&Scope<'_>],
    is_complete: bool,
    notes: &Notes,
) -> Keys {
    let formats: HashMap<_, _> =
        http.own("log_format").iter().map(|it| (it.value(), *it)).collect();
    let mut all = http.own("access_log").to_vec();
    let of_servers = servers.iter().flat_map(|it| it.all("access_log"));
    let outer: HashSet<_> = all.iter().chain(of_servers).map(|it| ptr::from_ref(*it)).collect();
    let used: HashSet<_> = servers.iter().filter_map(|it| chosen(it)).map(ptr::from_ref).collect();
    for server in servers {
        all.extend(syntax::find_all(vec![server.block()], &["access_log"]));
    }
    let has_default = is_complete && servers.iter().any(|it| it.get("access_log").is_none());
    let (shared, format) = match all.iter().find(|directive| !is_off(directive)) {
        Some(directive) => (file(directive), format(directive, &formats).0),
        None if has_default => (PACKAGED_LOG.into(), Format { name: "combined", has_query: true }),
        None => return Keys::default(),
    };
    // A log that omits queries may do so because they have secrets.
    let mut has_query = format.has_query;
    for &directive in all.iter().take_while(|_| notes.budget.step(200)) {
        let is_in_location = !outer.contains(&ptr::from_ref(directive));
        if is_off(directive) {
            if is_in_location {
                notes.unneeded(directive, SITE_LOG);
            }
            continue;
        }
        let file = file(directive);
        let (own, is_exact) = self::format(directive, &formats);
        has_query &= own.has_query;
        if !is_exact || own != format {
            notes.changed(directive, format!("the log has the format \"{}\"", format.name));
        } else if directive.value().starts_with("syslog:") {
            notes.changed(directive, format!("syslog is not supported: the log is {file}"));
        } else if directive.arguments().iter().any(|argument| argument.starts_with("if=")) {
            notes.changed(directive, "all requests are logged");
        } else if is_in_location {
            notes.changed(directive, SITE_LOG);
        } else if !used.contains(&ptr::from_ref(directive)) {
            notes.unneeded(directive, "each site has only its first log");
        } else if directive.value() != file {
            notes.unneeded(directive, format!("the log is {file}"));
        }
    }
    let mut keys = Keys::default();
    keys.set("access", shared);
    if format.name != "json" {
        keys.set("format", format.name);
        keys.set("local-time", true);
    }
    if has_query {
        keys.set("query", true);
    }
    keys
}

/// Returns the `access-log` of a server's site, unless the one in the keys of `[log]` is right.
pub(super) fn site_log(server: &Scope<'_>, log: &Keys) -> Option<String> {
    let shared = log.get("access")?.as_str()?;
    Some(chosen(server).map_or_else(|| PACKAGED_LOG.into(), file)).filter(|own| own != shared)
}

/// Returns the directive that decides a server's log. `off` cancels the others of its level.
fn chosen<'a>(server: &Scope<'a>) -> Option<&'a Directive> {
    server.all("access_log").iter().copied().min_by_key(|it| (it.value() != "off", is_off(it)))
}

pub(super) fn is_off(directive: &Directive) -> bool {
    matches!(directive.value(), "off" | "/dev/null")
}

fn file(directive: &Directive) -> String {
    match directive.value() {
        _ if is_off(directive) => "off".into(),
        "/dev/stdout" | "/proc/self/fd/1" | "/proc/1/fd/1" => "stdout".into(),
        "/dev/stderr" | "/proc/self/fd/2" | "/proc/1/fd/2" => "stderr".into(),
        path if path.starts_with("syslog:") => "stdout".into(),
        path if path.contains('$') => PACKAGED_LOG.into(),
        path if !path.starts_with('/') || path.contains("/nginx/") => {
            // The packages rotate only the files `*.log` in that directory.
            let name = path.rsplit("/nginx/").next().unwrap_or(path).trim_start_matches("logs/");
            let name = name.trim_start_matches(['.', '/']).trim_end_matches(".log");
            PACKAGED_LOG.replace("access", &name.replace('/', "-"))
        }
        path => path.into(),
    }
}

/// Returns the proxy's closest format, and whether a program that reads nginx's can read it.
fn format(directive: &Directive, formats: &HashMap<&str, &Directive>) -> (Format, bool) {
    let name = directive.arguments().get(1).copied().unwrap_or("combined");
    let Some(definition) = formats.get(name) else {
        return (Format { name: "combined", has_query: true }, matches!(name, "combined" | "main"));
    };
    let parts = definition.arguments().into_iter().skip(1).filter(|it| !it.starts_with("escape="));
    let text = parts.flat_map(str::chars).take(4096).collect::<String>();
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut variables = text.split(|c: char| !c.is_ascii_alphanumeric() && !"$_".contains(c));
    let has_query =
        variables.any(|it| matches!(it, "$request" | "$request_uri" | "$args" | "$query_string"));
    let (name, is_exact) = match text.strip_prefix(COMMON) {
        Some("") => ("common", true),
        Some(rest) => ("combined", matches!(rest.strip_prefix(COMBINED), Some("" | FORWARDED))),
        None if text.starts_with('{') => ("json", false),
        None => ("combined", false),
    };
    (Format { name, has_query }, is_exact)
}
