//! Reports the directives that read a variable whose value may differ in the proxy.

use std::collections::HashSet;

use super::dependencies::{self, Dependencies, internal_rewrite};
use super::directives::is_listed;
use super::notes::Notes;
use super::scope::Scope;
use super::syntax::Directive;
use super::variables::{self, SiteFacts};

/// Headers that clients don't spell with underscores.
const STANDARD_HEADERS: &str = "
    accept_* access_control_* cache_control cf_* content_* if_* sec_* user_agent x_forwarded_*
    x_real_ip x_request_id x_requested_with";

const UNTRUSTED_HEADER: &str =
    "this header counts only from a load balancer in `accept-forwarded-from`";

pub(super) fn report<'a>(server: &Scope<'a>, site: &SiteFacts<'a>, notes: &Notes) {
    let definitions = Dependencies::new(server, &site.maps);
    let readers = dependencies::readers(server);
    let reroutes = readers.iter().any(|it| matches!(internal_rewrite(it), Some((_, "" | "last"))));
    // The server may not use a zone that it inherits.
    for directive in readers.into_iter().filter(|it| it.name != "limit_req_zone") {
        let names = definitions.read_by(directive);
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
