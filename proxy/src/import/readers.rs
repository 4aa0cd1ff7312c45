//! Reports the directives that read a variable whose value may differ in the proxy.

use std::collections::{HashMap, HashSet};

use super::directives::is_listed;
use super::notes::Notes;
use super::scope::Scope;
use super::script;
use super::syntax::{self, Directive};
use super::variables::{self, SiteFacts};

const READERS: [&str; 15] = [
    "add_header",
    "alias",
    "auth_basic",
    "auth_basic_user_file",
    "error_page",
    "expires",
    "grpc_pass",
    "grpc_set_header",
    "if",
    "proxy_pass",
    "proxy_set_header",
    "return",
    "rewrite",
    "root",
    "try_files",
];

/// Headers that clients don't spell with underscores.
const STANDARD_HEADERS: &str = "
    accept_* access_control_* cache_control cf_* content_* if_* sec_* user_agent x_forwarded_*
    x_real_ip x_request_id x_requested_with";

const UNTRUSTED_HEADER: &str =
    "this header counts only from a load balancer in `accept-forwarded-from`";

pub(super) fn report(server: &Scope<'_>, site: &SiteFacts<'_>, notes: &Notes) {
    let mut sets = HashMap::<String, Vec<&Directive>>::new();
    for set in syntax::find_all(vec![server.block()], &["set"]) {
        sets.entry(set.value().trim_start_matches('$').to_ascii_lowercase()).or_default().push(set);
    }
    let mut readers = syntax::find_all(vec![server.block()], &READERS);
    let inherited = READERS.iter().filter(|name| server.own(name).is_empty());
    readers.extend(inherited.flat_map(|name| server.all(name)));
    let reroutes = readers.iter().any(|it| match it.arguments()[..] {
        [_, target] | [_, target, "last"] => it.name == "rewrite" && !script::is_url(target),
        _ => false,
    });
    for directive in readers {
        let mut names = HashSet::new();
        let mut pending = vec![directive];
        while let Some(reader) = pending.pop().filter(|it| notes.budget.step(it.steps())) {
            let used = reader.arguments().into_iter().flat_map(variables::names_in);
            for name in used.filter(|name| names.insert(name.clone())) {
                pending.extend(sets.get(&name).into_iter().flatten());
                pending.extend(site.maps.get(&name));
                let entries = site.maps.get(&name).map(|map| map.children()).unwrap_or_default();
                // Long tables have constant values.
                pending.extend(entries.iter().take(64));
            }
        }
        report_forwarded(directive, &names, site, notes);
        if reroutes && directive.name == "proxy_pass" && names.contains("request_uri") {
            notes.needed(directive, "after a `rewrite`, the upstream gets the new path");
        }
        let headers = names.iter().filter_map(|name| name.strip_prefix("http_"));
        let custom =
            headers.filter(|name| name.contains('_') && !is_listed(name, STANDARD_HEADERS));
        if let Some(name) = custom.min().filter(|_| server.is_on("underscores_in_headers")) {
            let header = name.replace('_', "-");
            notes.changed(directive, format!("it reads the header {header}, and not {name}"));
        }
        let selects =
            is_listed(&directive.name, "alias auth_* grpc_pass proxy_pass root try_files");
        let captures = directive.name == "if"
            && directive.contains(&|it| it.arguments().iter().any(|text| text.contains("$1")));
        let reads_host = names.contains("host") || (captures && names.contains("http_host"));
        if site.is_default && reads_host && (selects || captures) {
            notes.changed(directive, "an unknown host counts as the site's first one");
        }
    }
}

fn report_forwarded(
    directive: &Directive,
    names: &HashSet<String>,
    site: &SiteFacts<'_>,
    notes: &Notes,
) {
    let mut headers = names.iter().filter(|name| variables::is_forwarded_header(name)).peekable();
    if headers.peek().is_none() {
        return;
    }
    // With TLS, a load balancer would report the same scheme.
    let is_same = site.is_tls && headers.all(|name| name == "http_x_forwarded_proto");
    let is_harmless = is_same || site.has_load_balancer;
    match &*directive.name {
        "if" if !is_harmless => notes.needed(directive, UNTRUSTED_HEADER),
        "grpc_set_header" | "proxy_set_header" if is_harmless => {}
        _ => notes.changed(directive, UNTRUSTED_HEADER),
    }
}
