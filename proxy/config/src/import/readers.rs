//! Reports the directives that read a variable whose value may differ in the proxy.

use std::collections::HashSet;
use std::ptr;

use super::dependencies::{self, Dependencies, internal_rewrite};
use super::directives::is_listed;
use super::notes::Notes;
use super::scope::Scope;
use super::script;
use super::syntax::Directive;
use super::variables::{self, SiteFacts};

/// Headers that clients don't spell with underscores.
const STANDARD_HEADERS: &str = "
    accept_* access_control_* cache_control cf_* content_* if_* sec_* user_agent x_forwarded_*
    x_real_ip x_request_id x_requested_with";

const UNTRUSTED_CONDITION: &str =
    "it ignores the header, which counts only from a load balancer in `accept-forwarded-from`";

const UNTRUSTED_HEADER: &str =
    "this header counts only from a load balancer in `accept-forwarded-from`";

/// Returns [`SiteFacts::untestable`].
pub(super) fn untestable<'a>(
    server: &Scope<'a>,
    site: &SiteFacts<'a>,
) -> HashSet<*const Directive> {
    let mut definitions = Dependencies::new(server, &site.maps);
    definitions.add_conditions(server.block());
    let is_redirect = |step: &Directive| match &*step.name {
        "return" => step.value().starts_with("30") || script::is_url(step.value()),
        name => name == "rewrite" && internal_rewrite(step).is_none(),
    };
    let may_restrict = |reader: &&'a Directive| {
        let steps = reader.children().iter();
        let steps = steps.filter(|step| script::DECISIVE.contains(&&*step.name));
        let is_login = reader.name.starts_with("auth_basic");
        // The scheme stands in for X-Forwarded-Proto, which suits a redirect to HTTPS.
        let only_redirects = !is_login && steps.clone().all(is_redirect);
        let is_lost = |name: &String| {
            variables::is_forwarded_header(name)
                && !(only_redirects && name == "http_x_forwarded_proto")
        };
        (is_login || steps.count() > 0) && definitions.read_by(reader).iter().any(is_lost)
    };
    let readers = dependencies::readers(server).into_iter().filter(|_| !site.has_load_balancer);
    readers.filter(may_restrict).map(ptr::from_ref).collect()
}

/// `last_step` is the step of the server's script that answers all remaining requests, if any.
pub(super) fn report<'a>(
    server: &Scope<'a>,
    site: &SiteFacts<'a>,
    last_step: Option<&Directive>,
    notes: &Notes,
) {
    let is_last = |step: &Directive| last_step.is_some_and(|last| ptr::eq(last, step));
    let ends_script = |step: &Directive| {
        script::is_step(step) && (is_last(step) || step.children().iter().any(is_last))
    };
    let later = server.block().iter().skip_while(|step| !ends_script(step)).skip(1);
    let unreachable: HashSet<_> =
        later.filter(|step| script::is_step(step)).map(ptr::from_ref).collect();
    let definitions = Dependencies::new(server, &site.maps);
    let readers = dependencies::readers(server);
    let reroutes = readers.iter().any(|it| matches!(internal_rewrite(it), Some((_, "" | "last"))));
    // The server may not use a zone that it inherits.
    for directive in readers.into_iter().filter(|it| it.name != "limit_req_zone") {
        let names = definitions.read_by(directive);
        if ![&unreachable, &site.untestable].iter().any(|it| it.contains(&ptr::from_ref(directive)))
        {
            report_forwarded(directive, &names, site, notes);
        }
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
        "if" if !is_harmless => notes.needed(directive, UNTRUSTED_CONDITION),
        "grpc_set_header" | "proxy_set_header" if is_harmless => {}
        _ => notes.changed(directive, UNTRUSTED_HEADER),
    }
}
