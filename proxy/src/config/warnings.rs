//! Warnings about settings that are valid but probably unintended.

use super::{Config, Destination, Scheme, SiteSettings, access, dropped_headers, stream};

/// Returns the warnings for all sites and routes, without duplicates.
pub(super) fn warnings(config: &Config) -> Vec<String> {
    let mut warnings = Vec::new();
    for (site, routes) in config.sites_with_routes() {
        let site = &site.for_routes();
        warnings.extend(site_warnings(site, site.has_tls()));
        warnings.extend(access::warnings(site, &routes, &config.default_access_keys));
        for route in routes {
            warnings.extend(route.warning());
            let serves_https = site.has_tls() && route.scheme != Some(Scheme::Http);
            warnings.extend(site_warnings(&route.apply(site), serves_https));
        }
    }
    warnings.extend(access::ineffective_defaults(config));
    warnings.extend(dropped_headers::warnings(config));
    warnings.extend(stream::postgres::warnings(config));
    // A warning about an inherited setting is repeated for every site and route that has it.
    warnings.sort_unstable();
    warnings.dedup();
    warnings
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
    let all = responses.chain(requests).chain(hsts).chain(redirect).chain(sign_in);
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
            ("hsts = 'max-age=1;\u{a0}preload'".to_owned(), "U+00A0"),
            (route("path = '/a'\nadd-headers = ['X-A: a\u{a0}b']"), "U+00A0"),
            (route("pattern = '(a)'\nrewrite = '/$1'"), "use `rewrite-uri`"),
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
}
