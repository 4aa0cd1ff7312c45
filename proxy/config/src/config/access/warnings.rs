//! Warnings about keys of access control that have no effect.

use crate::config::{Config, RouteRule, SiteDefaults, SiteSettings};

/// The keys that only configure a check, each with the key that enables it.
const DEPENDENT_KEYS: [(&str, &str); 3] = [
    ("basic-auth-realm", "basic-auth"),
    ("forward-auth-redirect", "forward-auth"),
    ("forward-auth-headers", "forward-auth"),
];

const NO_LOGIN: &str = "`auth-exempt` protects nothing without `basic-auth` or `forward-auth`";

/// A route with its settings.
struct Route<'a> {
    rule: &'a RouteRule,
    settings: SiteSettings,
}

/// Returns the warnings for a site and its routes.
pub(in crate::config) fn warnings(
    site: &SiteSettings,
    rules: &[&RouteRule],
    config: &Config,
) -> Vec<String> {
    let site_defaults = config.site_defaults.as_deref();
    let defaults = &site_defaults.map(SiteDefaults::access_keys).unwrap_or_default();
    let routes: Vec<_> =
        rules.iter().map(|rule| Route { rule, settings: rule.apply(site) }).collect();
    let mut warnings = ineffective_keys(site, &routes, defaults);
    warnings.extend(redirect_loop(site, &routes));
    let has_login = |it: &SiteSettings| it.basic_auth.is_some() || it.forward_auth.is_some();
    if has_login(site) || routes.iter().any(|route| has_login(&route.settings)) {
        return warnings;
    }
    for rule in rules.iter().filter(|it| it.auth_exempt.as_ref().is_some_and(|it| !it.is_empty())) {
        warnings.push(format!("{}: {NO_LOGIN}", rule.name()));
    }
    if site.auth_exempt.as_ref().is_some_and(|it| !it.is_empty())
        && !defaults.contains(&"auth-exempt")
    {
        warnings.push(format!("site {}: {NO_LOGIN}", site.name()));
    }
    warnings
}

/// Finds keys of `[site-defaults]` whose check is enabled nowhere.
pub(in crate::config) fn ineffective_defaults(config: &Config) -> Vec<String> {
    let Config { sites, route_rules, site_defaults, .. } = config;
    let defaults = site_defaults.as_deref().map(SiteDefaults::access_keys).unwrap_or_default();
    let has_passwords = sites.iter().any(|site| site.basic_auth.is_some())
        || route_rules.iter().any(|rule| matches!(rule.basic_auth, Some(Some(_))));
    let has_service = sites.iter().any(|site| site.forward_auth.is_some())
        || route_rules.iter().any(|rule| matches!(rule.forward_auth, Some(Some(_))));
    let exempts_nobody = defaults.contains(&"auth-exempt") && !has_passwords && !has_service;
    DEPENDENT_KEYS
        .into_iter()
        .zip([has_passwords, has_service, has_service])
        .filter(|&((key, needed), is_used)| {
            !is_used && defaults.contains(&key) && !defaults.contains(&needed)
        })
        .map(|((key, needed), _)| {
            format!("[site-defaults]: `{key}` protects nothing without `{needed}`")
        })
        .chain(exempts_nobody.then(|| format!("[site-defaults]: {NO_LOGIN}")))
        .collect()
}

/// Finds keys whose check is enabled nowhere in the site. `defaults` may be meant for other sites.
fn ineffective_keys(
    site: &SiteSettings,
    routes: &[Route<'_>],
    defaults: &[&'static str],
) -> Vec<String> {
    let any = |has: fn(&SiteSettings) -> bool| {
        has(site) || routes.iter().any(|route| has(&route.settings))
    };
    let lacks_passwords = !any(|settings| settings.basic_auth.is_some());
    let lacks_service = !any(|settings| settings.forward_auth.is_some());
    let has_realm = any(|settings| settings.basic_auth_realm.is_some());
    let has_redirect = any(|settings| settings.forward_auth_redirect.is_some());
    let has_headers = any(|settings| !settings.forward_auth_headers.is_empty());
    DEPENDENT_KEYS
        .into_iter()
        .zip([
            has_realm && lacks_passwords,
            has_redirect && lacks_service,
            has_headers && lacks_service,
        ])
        .filter(|&((key, _), is_ineffective)| is_ineffective && !defaults.contains(&key))
        .map(|((key, needed), _)| {
            format!("site {}: `{key}` protects nothing without `{needed}`", site.name())
        })
        .collect()
}

/// Warns if the sign-in page is on the site, and no route exempts it from `forward-auth`.
fn redirect_loop(site: &SiteSettings, routes: &[Route<'_>]) -> Option<String> {
    let target = site.forward_auth.as_ref().and(site.forward_auth_redirect.as_ref())?.as_str();
    let path = target.split('?').next().filter(|path| path.starts_with('/'))?;
    let is_exempt = routes.iter().any(|route| {
        route.settings.forward_auth.is_none()
            && route.rule.path_match.matches(route.rule.path().as_bytes(), path.as_bytes())
    });
    (!is_exempt).then(|| {
        format!(
            "site {}: forward-auth-redirect leads to {path}, which requires a login itself: add a \
             route for it with forward-auth = \"off\"",
            site.name()
        )
    })
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    /// `tables` holds the keys of the site and of each route, separated by `|`.
    fn warnings(tables: &str) -> Vec<String> {
        let keys = tables.replace(", ", "\n").replace('|', "\n[[route]]\nsite = 'a.example'\n");
        let text = format!("[[site]]\nhost = 'a.example'\ncert = '/c'\nto = 'http://b'\n{keys}");
        Config::parse(&text).unwrap().warnings()
    }

    #[test]
    fn a_path_in_the_syntax_of_another_router_gets_a_warning() {
        for path in "/u/{id}/a /o/:id /u/<int:id> /u/[id] /(a|b) /a/.+ /a/.* /{a}/*".split(' ') {
            let found = warnings(&format!(
                "[[route]], site = 'a.example', hsts = 'off', path = \"{}\"",
                path.replace('|', "\\u007c")
            ));
            assert!(found.len() == 1 && found[0].contains("`pattern`"), "{path}: {found:?}");
        }
        for path in ["/v1/jobs:run", "/wiki/Rust_(fungus)", "/$metadata", "/c++", "/~ann/@a"] {
            assert_eq!(warnings(&format!("|path = '{path}', allow = []")), [""; 0]);
        }
    }

    #[test]
    fn incomplete_settings_get_a_warning() {
        let login =
            "forward-auth = 'http://c/auth', forward-auth-redirect = '/oauth2/start?rd=$uri'";
        for (tables, expected) in [
            ("basic-auth-realm = 'Staff'", "without `basic-auth`"),
            ("|path = '/a', forward-auth-headers = ['X-User']", "without `forward-auth`"),
            ("auth-exempt = ['::1']", "site a.example: `auth-exempt`"),
            ("[site-defaults], auth-exempt = ['::1']", "[site-defaults]: `auth-exempt`"),
            (login, "requires a login itself"),
            ("[site-defaults], basic-auth-realm = 'Staff'", "[site-defaults]: `basic-auth-realm`"),
        ] {
            let warnings = warnings(tables);
            assert!(warnings.len() == 1 && warnings[0].contains(expected), "{warnings:?}");
        }
        assert_eq!(warnings(&format!("{login}|path = '/oauth2/', forward-auth = 'off'")), [""; 0]);
        for tables in [
            "auth-exempt = ['::1']|path = '/a', basic-auth = '/p'",
            "|path = '/a', basic-auth = '/p'|path = '/a/b', auth-exempt = ['::1']",
            "deny = [], [site-defaults], allow = ['::1']",
            "deny = ['::2'], allow = ['::/0'], [site-defaults], allow = ['::1']",
            "basic-auth = 'off', [site-defaults], basic-auth = '/p', basic-auth-realm = 'Staff'",
            "forward-auth = 'off', [site-defaults], forward-auth = 'http://c/auth', \
             forward-auth-headers = ['X-User'], forward-auth-redirect = '/login'",
        ] {
            assert_eq!(warnings(tables), [""; 0], "{tables}");
        }
    }
}
