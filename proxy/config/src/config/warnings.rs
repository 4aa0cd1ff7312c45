//! Warnings about settings that are valid but probably unintended.

use super::route::nesting::Nesting;
use super::{
    Config, Destination, Scheme, SiteSettings, access, dropped_headers, ineffective, route, stream,
};

const NO_SHARED_LOG: &str = "access-log = \"on\" logs nothing, because [log] has no `access`: set \
                             either key to a file or to \"stdout\"";

/// Returns the warnings for all sites and routes, without duplicates.
pub(super) fn warnings(config: &Config) -> Vec<String> {
    let mut warnings = Vec::new();
    for (site, routes) in config.sites_with_routes() {
        let site = &site.for_routes();
        warnings.extend(site_warnings(site, site.has_tls()));
        warnings.extend(access::warnings(site, &routes, config));
        let nesting = Nesting::new(site, &routes);
        warnings.extend(route::overlaps::warnings(site, &routes, &nesting));
        let has_load_balancers = !config.proxy.accept_forwarded_from.is_empty();
        warnings.extend(route::unreachable::warnings(site, &routes, has_load_balancers));
        warnings.extend(dropped_headers::warnings(config, site, &routes));
        for (index, route) in routes.iter().enumerate() {
            warnings.extend(nesting.refusal(index).map(|refusal| refusal.message));
            warnings.extend(route.warning());
            warnings.extend(route.preflight_warning());
            let serves_https = site.has_tls() && route.scheme != Some(Scheme::Http);
            let settings = nesting.settings(index);
            warnings.extend(site_warnings(&settings, serves_https));
            warnings.extend(ineffective::strip_prefix_warning(route, &settings));
            warnings.extend(ineffective::trailing_slash_warning(route));
        }
    }
    warnings.extend(ineffective::default_listener_warning(config));
    warnings.extend(exempt_load_balancer(config));
    warnings.extend(config.log.warnings());
    warnings.extend(config.lacks_shared_log.then(|| NO_SHARED_LOG.to_owned()));
    warnings.extend(access::ineffective_defaults(config));
    warnings.extend(stream::postgres::warnings(config));
    warnings.extend(super::upstream::warnings(config));
    // A warning about an inherited setting is repeated for every site and route that has it.
    warnings.sort_unstable();
    warnings.dedup();
    warnings
}

/// A load balancer counts as the client of the requests for which it reports none.
fn exempt_load_balancer(config: &Config) -> Option<String> {
    let routes = config.route_rules.iter().map(|rule| &rule.auth_exempt);
    let mut exempt =
        config.sites.iter().map(|site| &site.auth_exempt).chain(routes).flatten().flatten();
    let trusted = &config.proxy.accept_forwarded_from;
    let warning = "auth-exempt overlaps accept-forwarded-from, so a request for which the load \
                   balancer reports no client needs no login: exempt only the clients' networks";
    exempt
        .any(|it| trusted.iter().any(|other| it.covers(other) || other.covers(it)))
        .then(|| warning.to_owned())
}

fn site_warnings(site: &SiteSettings, serves_https: bool) -> Vec<String> {
    let responses = site.add_headers.iter().map(|field| ("add-headers", field.warning()));
    let appended = site.append_headers.iter().map(|field| ("append-headers", field.warning()));
    let responses = responses.chain(appended);
    let requests =
        site.add_request_headers.iter().map(|field| ("add-request-headers", field.warning()));
    let appended = site.append_request_headers.iter();
    let requests = requests.chain(appended.map(|it| ("append-request-headers", it.warning())));
    let hsts = site.hsts.iter().map(|hsts| ("hsts", hsts.warning()));
    let redirect = match &site.to {
        Destination::Redirect(redirect) => Some(("to", redirect.warning(serves_https))),
        _ => None,
    };
    let sign_in =
        site.forward_auth_redirect.iter().map(|to| ("forward-auth-redirect", to.warning()));
    let limits = site.rate_limits.iter().map(|limit| ("rate-limits", limit.warning()));
    let all = responses.chain(requests).chain(hsts).chain(redirect).chain(sign_in).chain(limits);
    all.filter_map(|(key, warning)| Some(format!("{key}: {}", warning?))).collect()
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    #[test]
    fn pasted_settings_start_with_a_warning() {
        let route = |keys: &str| format!("[[route]]\nsite = 'a.example'\n{keys}");
        for (keys, expected) in [
            ("add-request-headers = ['X-A: $upstream_addr']".to_owned(), "$upstream_addr is not"),
            ("add-headers = ['X-A: {remote_host}']".to_owned(), "{remote_host} is not"),
            ("add-headers = ['X-A: \"DENY\" always']".to_owned(), "`always`"),
            ("access-log = 'on'".to_owned(), "logs nothing"),
            ("[site-defaults]\naccess-log = 'on'".to_owned(), "logs nothing"),
            (route("path = '/a'\naccess-log = 'on'"), "logs nothing"),
            ("hsts = 'max-age=1;\u{a0}preload'".to_owned(), "U+00A0"),
            (route("path = '/a'\nadd-headers = ['X-A: a\u{a0}b']"), "U+00A0"),
            (route("pattern = '(a)'\nrewrite = '/$1'"), "use `rewrite-uri`"),
            (route("pattern = '(a)'\nadd-headers = ['X-A: $1']"), "have no captures"),
            (route("pattern = '/(?<host>.*)'\nto = 'redirect:/$host'"), "rename the group"),
            ("rate-limits = [{ rate = '1/s', key = 'remote_addr' }]".to_owned(), "one counter"),
            (route("path = '/a/*'\nto = 'http://b'"), "write path = \"/a/\""),
            (route("path = '/*.php'\nto = 'http://b'"), "`suffix`"),
            (route("path = '/a'\nto = 'redirect:https://b.example$url'"), "$url is not"),
            (route("path = '/a'\nto = 'redirect:https://$host$request_uri'"), "same URL"),
        ] {
            let text =
                format!("[[site]]\nhost = 'a.example'\ncert = '/c'\nto = 'http://b'\n{keys}");
            let warnings = Config::parse(&text).unwrap().warnings();
            assert!(warnings.len() == 1 && warnings[0].contains(expected), "{keys}: {warnings:?}");
        }
    }

    /// `tables` holds the keys of the site and of each route, separated by `|`.
    #[track_caller]
    fn assert_warning(tables: &str, expected: &str) {
        let keys = tables.replace(", ", "\n").replace('|', "\n[[route]]\nsite = 'a.example'\n");
        let site = "[[site]]\nhost = 'a.example'\ncert = '/c'";
        let text = format!("[proxy]\nplain-listen = ['[::1]:80']\n{site}\n{keys}");
        let warnings = Config::parse(&text).unwrap().warnings();
        assert_eq!(warnings.len(), usize::from(!expected.is_empty()), "{tables}: {warnings:?}");
        assert!(warnings.iter().all(|text| text.contains(expected)), "{tables}: {warnings:?}");
    }

    #[test]
    fn a_route_that_can_never_match_gets_a_warning() {
        let maintenance = "path = '/a', first = true, to = 'respond:503'";
        for (routes, expected) in [
            ("path = '/', methods = ['HEAD','not GET']", "`methods`"),
            ("path = '/', methods = ['TRACE']", "`methods`"),
            ("path = '/', methods = ['GET','not HEAD']", ""),
            ("path = '/', match-clients = ['10.1.0.0/16','not 10.0.0.0/8']", "`match-clients`"),
            ("path = '/', match-clients = ['10.0.0.0/8','not 10.0.0.0/16']", ""),
            ("path = '/', match-query = ['a: 1','b: 1','not a: 1']", "with and without"),
            ("path = '/', match-query = ['a: 1'], match-cookies = ['not a: 1']", ""),
            ("path = '/', scheme = 'http'", "are redirected"),
            ("path = '/', scheme = 'http', plain = 'serve'", ""),
            ("pattern = 'a', except-pattern = 'a'", "`except-pattern`"),
            ("pattern = '^api/'", "starts with a slash"),
            ("path = '/api', pattern = '^/v[12]/'", "starts with a slash"),
            ("path = '/api', pattern = '^/API/v1', ignore-case = true", ""),
            ("path = '/api', pattern = '^.*/v1'", ""),
            ("suffix = ['.php']|suffix = ['.php'], methods = ['PUT']", "takes all its requests"),
            ("suffix = ['.php'], methods = ['PUT']|suffix = ['.php']", ""),
            (&format!("path = '/a/b'|{maintenance}"), "route /a of a.example takes all"),
            (&format!("path = '/ab'|path = '/a', match = 'prefix'|{maintenance}"), ""),
            (&format!("path = '/a/b'|{maintenance}, methods = ['PUT']"), ""),
        ] {
            let routes = routes.replace('|', ", hsts = 'off'|");
            assert_warning(&format!("to = 'http://b'|{routes}, hsts = 'off'"), expected);
        }
        let listed = "to = 'http://b', route-order = 'listed'";
        assert_warning(&format!("{listed}|path = '/'|path = '/a'"), "takes all its requests");
        assert_warning(&format!("{listed}|path = '/a'|path = '/'"), "");
        assert_warning(&format!("{listed}|path = '/'|path = '/a', hosts = ['a.example']"), "");
    }

    #[test]
    fn overlapping_destinations_get_a_warning() {
        let php = "|suffix = ['.php'], to = 'http://b'";
        let files = "to = 'files:/srv'";
        let admin = "to = 'http://b'|path = '/admin', allow = []";
        for (tables, expected) in [
            (format!("{files}, index = ['index.php']{php}"), "/index.php is never sent"),
            (format!("{files}, index = ['index.php'], fallback = 'http://b'{php}"), ""),
            (format!("{files}{php}|path = '/a.php', match = 'exact', hsts = 'off'"), ""),
            (format!("{files}{php}|path = '/admin', allow = []"), ""),
            (format!("{files}|path = '/a', to = 'http://b'|path = '/a/b', allow = []"), ""),
            (format!("{files}|path = '/a', to = 'http://b'|path = '/a/b', hsts = 'off'"), ""),
            (format!("{admin}|path = '/en', strip-prefix = true"), "on the same upstream"),
            (format!("{admin}|pattern = '^/v1/(.*)', rewrite-uri = '/$1'"), "on the same upstream"),
            (format!("{admin}|path = '/en', strip-prefix = true, to = 'http://c'"), ""),
            (format!("{admin}|path = '/en', rewrite = '/english'"), ""),
            (format!("{admin}|path = '/en', rewrite = '/admin/en'"), "on the same upstream"),
            (format!("{admin}|path = '/en', rewrite = '/admin/en', allow = []"), ""),
            (format!("{admin}|path = '/en', rewrite-uri = '/admin'"), "on the same upstream"),
            (format!("{admin}|pattern = '^/n/([0-9]+)$', rewrite-uri = '/$1.html'"), ""),
            (format!("{admin}|path = '/en', rewrite = '/'|path = '/en/admin', allow = []"), ""),
            ("to = 'http://b', allow = []|path = '/a', rewrite = '/', deny = []".into(), "every"),
            (format!("{files}|pattern = '^/admin/', allow = []{php}"), ""),
        ] {
            assert_warning(&tables, expected);
        }
    }
}
