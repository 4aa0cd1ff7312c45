//! The list of routes, `/routes.json`.

use std::collections::BTreeSet;

use hsm_proxy::Config;
use serde_json::{Value, json};

use super::{A, add_names, documented};
use crate::support::{ClientCa, Signing, TestProxy, config};

/// Returns a configuration whose only site has these keys and routes.
fn site(keys: &str, routes: &[impl AsRef<str>]) -> Config {
    let mut text = format!("[[site]]\nhost = ['{A}', 'alias.example']\ncert = 'p256'\n{keys}\n");
    for keys in routes {
        text += &format!("[[route]]\nsite = '{A}'\n{}\n", keys.as_ref());
    }
    let text = format!("[proxy]\nplain-listen = ['127.0.0.1:80']\n{text}");
    let mut parsed = Config::parse(&text).unwrap();
    parsed.proxy = config(&[]).proxy;
    parsed
}

fn list(proxy: &TestProxy, query: &str) -> Value {
    let response = proxy.admin(&format!("/routes.json{query}"));
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.1 200") && head.contains("application/json"), "{head}");
    serde_json::from_str(body).unwrap()
}

/// Returns the names of the sites and the paths of the routes on a page.
fn rows(page: &Value) -> Vec<&str> {
    let mut rows = Vec::new();
    for site in page["sites"].as_array().unwrap() {
        rows.push(site["name"].as_str().unwrap());
        let routes = site["routes"].as_array().unwrap();
        rows.extend(routes.iter().map(|route| route["path"].as_str().unwrap()));
    }
    rows
}

#[test]
fn each_row_has_what_it_states_and_every_field_is_documented() {
    let passwords = tempfile::NamedTempFile::new().unwrap();
    let passwords = passwords.path().display();
    let keys = format!(
        "to = 'http://127.0.0.1:2'\nbasic-auth = '{passwords}'\ndeny = ['192.0.2.0/24']\n\
         rate-limits = [{{ rate = '5/m' }}]"
    );
    let routes = [
        "suffix = ['.php']\nto = 'respond:404'",
        "path = '/public'\nbasic-auth = 'off'\ndeny = []\nrate-limits = []\nplain = 'serve'",
        "path = '/api'\nto = 'http://127.0.0.1:3'",
        "path = '/admin'\nallow = ['10.0.0.0/8']\nauth-exempt = ['10.1.0.0/16']",
        "path = '/upload'\nmatch = 'exact'\nmethods = ['not GET']\nbody-bytes = '1MiB'",
        "path = '/all'\nallow = ['0.0.0.0/0', '::/0']",
        "path = '/closed'\nallow = []",
    ];
    let proxy = TestProxy::start(site(&keys, &routes), Signing::Immediate);
    let page = list(&proxy, "");
    let route = |path: &str, to: Option<&str>, restrictions: &[&str], lifts: &[&str]| {
        json!({
            "path": path, "conditions": [], "to": to, "restrictions": restrictions, "lifts": lifts,
        })
    };
    let mut upload = route("/upload", None, &[], &[]);
    upload["conditions"] = json!(["match exact", "methods not GET"]);
    let all_lifts = ["deny []", "basic-auth off", "rate-limits []", "plain serve"];
    let expected = json!([{
        "name": A, "to": "http://127.0.0.1:2", "open": false, "lifts": [], "route-count": 7,
        "restrictions": ["deny 192.0.2.0/24", format!("basic-auth {passwords}"), "rate-limits 5/m"],
        "routes": [
            route("/admin", None, &["allow 10.0.0.0/8"], &["auth-exempt 10.1.0.0/16"]),
            route("/all", None, &[], &["allow 0.0.0.0/0, ::/0"]),
            route("/api", Some("http://127.0.0.1:3"), &[], &[]),
            route("/closed", None, &["allow [] (nobody)"], &[]),
            route("/public", None, &[], &all_lifts),
            upload,
            route(r"~ (?:\.php)$", Some("respond:404"), &[], &[]),
        ],
    }]);
    assert_eq!(page["sites"], expected);
    let mut names = BTreeSet::new();
    add_names(&page, &mut names);
    assert_eq!(names, documented("## /routes.json"));
}

#[test]
fn a_site_is_open_unless_it_admits_only_known_clients() {
    let authority = ClientCa::new();
    let ca = format!("client-ca = '{}'", authority.file().display());
    for (keys, is_open) in [
        (String::new(), true),
        ("deny = ['192.0.2.0/24']\nmax-requests = '5/s'".to_owned(), true),
        ("allow = ['0.0.0.0/0', '::/0']".to_owned(), true),
        (format!("client-auth = 'request'\n{ca}"), true),
        (format!("client-auth = 'require'\n{ca}"), false),
        ("allow = ['10.0.0.0/8']".to_owned(), false),
        ("forward-auth = 'http://127.0.0.1:2/auth'".to_owned(), false),
        ("[site-defaults]\nallow = ['10.0.0.0/8']".to_owned(), false),
    ] {
        let settings = site(&format!("to = 'respond:200'\n{keys}"), &[""; 0]);
        let proxy = TestProxy::start(settings, Signing::Immediate);
        assert_eq!(list(&proxy, "")["sites"][0]["open"], is_open, "{keys}");
    }
}

#[test]
fn a_site_shows_the_default_lists_that_hold_beside_its_own() {
    let defaults = "[site-defaults]\nallow = ['10.0.0.0/8']\ndeny = ['10.9.0.0/16']";
    let default_allow = "[site-defaults] allow 10.0.0.0/8";
    let default_deny = "[site-defaults] deny 10.9.0.0/16";
    for (keys, restrictions, is_open) in [
        ("deny = ['10.1.0.0/16']", &["deny 10.1.0.0/16", default_allow, default_deny][..], false),
        ("allow = ['10.1.0.0/16']", &["allow 10.1.0.0/16", default_deny], false),
        ("deny = []", &[], true),
    ] {
        let settings = site(&format!("to = 'respond:200'\n{keys}\n{defaults}"), &[""; 0]);
        let proxy = TestProxy::start(settings, Signing::Immediate);
        let row = &list(&proxy, "")["sites"][0];
        assert_eq!(row["restrictions"], json!(restrictions), "{keys}");
        assert_eq!(row["open"], is_open, "{keys}");
    }
}

#[test]
fn secrets_are_neither_listed_nor_found() {
    let keys = "to = 'respond:200'\nbody = 'SECRET'\nadd-headers = ['X-A: SECRET']\n\
                forward-auth = 'http://127.0.0.1:2/SECRET?key=SECRET'\n\
                forward-auth-redirect = 'https://login.example/?key=SECRET'\n\
                rate-limits = [{ rate = '5/s', key = 'SECRET$remote_addr' }]";
    let routes = [
        "path = '/a'\nto = 'redirect:https://b.example/x?key=SECRET'",
        "path = '/b'\nto = 'redirect:/x#SECRET'",
        "path = '/c'\nto = 'redirect:https://b.example$request_uri&key=SECRET'",
        "path = '/d'\nto = 'redirect:/x${is_args}key=SECRET'",
        "path = '/e'\nrewrite-uri = '/x?key=SECRET'\nreroute = true",
        "path = '/f'\nto = 'http://127.0.0.1:2'\nrewrite-uri = '/x?key=SECRET'\n\
         add-request-headers = ['Authorization: Bearer SECRET']",
        "path = '/g'\nto = 'respond:200'\nbody = 'SECRET'\nmatch-headers = ['X-Key: ^SECRET$']\n\
         match-query = ['key: SECRET']\nmatch-cookies = ['not id: SECRET']\nmatch-uri = ['SECRET']",
    ];
    let proxy = TestProxy::start(site(keys, &routes), Signing::Immediate);
    let page = list(&proxy, "");
    assert_eq!(page["count"], 8);
    assert!(!page.to_string().contains("SECRET"), "{page:#}");
    let routes = &page["sites"][0]["routes"];
    assert_eq!(routes[0]["to"], "redirect:https://b.example/x…");
    assert_eq!(routes[4]["to"], "reroute to /x…");
    assert_eq!(
        routes[6]["conditions"],
        json!(["match-headers x-key", "match-query key", "match-cookies not id", "match-uri"])
    );
    assert_eq!(list(&proxy, "?search=SECRET")["count"], 0);
}

#[test]
fn long_lists_and_texts_are_shortened() {
    let networks: Vec<_> = (0..8).map(|n| format!("10.{n}.0.0/16")).collect();
    let route = format!("path = '/{}'\nallow = {networks:?}", "é".repeat(400));
    let proxy = TestProxy::start(site("to = 'respond:200'", &[route]), Signing::Immediate);
    let route = &list(&proxy, "")["sites"][0]["routes"][0];
    assert_eq!(route["path"], format!("/{}…", "é".repeat(149)));
    assert_eq!(route["restrictions"][0], format!("allow {} and 3 more", networks[..5].join(", ")));
}

#[test]
fn every_route_is_on_one_page_and_can_be_found() {
    let paths: Vec<_> = (0..120).map(|n| format!("/a b/{n:03}")).collect();
    let routes: Vec<_> =
        paths.iter().map(|path| format!("path = '{path}'\nto = 'respond:204'")).collect();
    let mut settings = site("to = 'respond:200'", &routes);
    settings.sites.extend(config(&[&["b.example"]]).sites);
    let proxy = TestProxy::start(settings, Signing::Immediate);
    let pages = [0, 50, 100].map(|offset| list(&proxy, &format!("?offset={offset}")));
    let mut listed: Vec<&str> = Vec::new();
    for page in &pages {
        let rows = rows(page);
        assert!(page["count"] == 122 && rows[0] == A && rows.len() <= 51, "{page}");
        listed.extend(&rows[1..]);
    }
    assert_eq!(listed.pop(), Some("b.example"));
    assert_eq!(listed, paths);
    assert_eq!(pages[2]["sites"][1]["to"], "this process");

    assert_eq!(rows(&list(&proxy, "?search=a+b%2F007")), [A, "/a b/007"]);
    assert_eq!(rows(&list(&proxy, "?search=b.example")), ["b.example"]);
    assert_eq!(rows(&list(&proxy, "?search=respond:200")), [A]);
    assert_eq!(list(&proxy, "?search=alias.example")["count"], 121);
    for nothing in ["?search=%ff".to_owned(), format!("?offset={}", usize::MAX)] {
        assert!(rows(&list(&proxy, &nothing)).is_empty(), "{nothing}");
    }
    assert_eq!(list(&proxy, "?offset=-1&search"), pages[0]);
}

#[test]
fn the_list_follows_a_reload_but_not_a_rejected_edit() {
    let with_route = |keys: &str| site("to = 'respond:200'", &[keys]);
    let proxy = TestProxy::start(with_route("path = '/a'\nto = 'respond:403'"), Signing::Immediate);
    let edit = |keys: &str| {
        let mut edited = proxy.config();
        edited.route_rules = with_route(keys).route_rules;
        proxy.reload(&edited)
    };
    edit("path = '/b'\nto = 'respond:403'").unwrap();
    edit("path = '/c'\nbasic-auth = '/nonexistent/passwords'").unwrap_err();
    assert_eq!(rows(&list(&proxy, "")), [A, "/b"]);
}
