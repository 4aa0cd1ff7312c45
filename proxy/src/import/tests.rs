//! Imports configurations, and asks the proxy's router what the result does with a request.

mod fail_closed;
mod files;
mod requests;
mod servers;
mod verdicts;

use std::fs;

use hsm_proxy_config::import::{Options, Severity, exit_code, import};
use http::header::LOCATION;
use toml::Table;

use super::*;
use crate::config::Config;
use crate::forward::tests::{connection_from, site_of};
use crate::peers::connection::Protocol;
use crate::sites::routes::{HeldEntries, PathAction, Selection};
use crate::sites::{Site, Upstream};

const TLS: &str = "ssl_certificate /a.pem; ssl_certificate_key /a.key;";

/// The result of an import.
struct Imported {
    text: String,
    notes: Vec<String>,
    exit_code: u8,
}

impl Imported {
    /// Imports the first of these files, which are given as name and content.
    fn from_files(files: &[(&str, &[u8])]) -> Result<Self, String> {
        let directory = tempfile::tempdir().unwrap();
        for (name, content) in files {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        let file = directory.path().join(files[0].0);
        let relative = |text: String| text.replace(&format!("{}/", directory.path().display()), "");
        let document = import(
            &Options {
                file,
                address: None,
                conf_dir: None,
                json: false,
                list_unneeded: false,
                acme: false,
            },
            PARSERS,
        )
        .map_err(|error| relative(error.to_string()))?;
        Config::parse(&document.to_toml()).unwrap();
        let notes = document.notes.iter().filter(|note| note.severity != Severity::Unneeded);
        Ok(Self {
            text: relative(document.to_toml()),
            notes: notes.map(|note| relative(note.to_string())).collect(),
            exit_code: exit_code(&document),
        })
    }

    fn new(text: &str) -> Self {
        Self::from_files(&[("nginx.conf", text.as_bytes())]).unwrap()
    }

    /// Imports one TLS server with these directives.
    fn server(directives: &str) -> Self {
        Self::new(&server("a.example", directives))
    }

    fn site(&self) -> Site {
        let config = Config::parse(&self.text).unwrap();
        site_of(&config, &config.sites[0])
    }

    fn table(&self) -> Table {
        self.text.parse().unwrap()
    }

    /// Returns the keys of the first route with this path, after those of the first site.
    fn settings(&self, path: &str) -> Table {
        let table = self.table();
        let defaults = table.get("site-defaults").and_then(toml::Value::as_table);
        let mut settings = defaults.cloned().unwrap_or_default();
        settings.extend(table["site"][0].as_table().unwrap().clone());
        let routes = table.get("route").and_then(toml::Value::as_array).into_iter().flatten();
        let mut routes = routes.filter(|route| route.get("path") == Some(&path.into()));
        settings.extend(routes.next().and_then(toml::Value::as_table).cloned().unwrap_or_default());
        settings
    }

    /// Asserts that the settings for `path` have the `expected` keys, and none of `absent`.
    #[track_caller]
    fn assert_settings(&self, path: &str, expected: &str, absent: &[&str]) {
        let settings = self.settings(path);
        for (key, value) in expected.parse::<Table>().unwrap() {
            assert_eq!(settings.get(&key), Some(&value), "{path}: {key}\n{}", self.text);
        }
        assert!(!absent.iter().any(|key| settings.contains_key(*key)), "{path}\n{}", self.text);
    }

    #[track_caller]
    fn assert_outcomes(&self, cases: &[(&str, &str)]) {
        let site = self.site();
        for (request, expected) in cases {
            assert_eq!(outcome(&site, request), *expected, "{request}\n{}", self.text);
        }
    }

    #[track_caller]
    fn assert_note(&self, start: &str) {
        let note = self.notes.iter().find(|note| note.contains(start));
        assert!(note.is_some_and(|note| self.text.contains(note)), "{start}\n{}", self.text);
    }
}

fn server(names: &str, directives: &str) -> String {
    format!("server {{ listen 443 ssl; server_name {names}; {TLS} {directives} }}\n")
}

/// Describes what happens to a request like `/path` or `PUT /path name:value`. That is a status
/// with any `Location`, or an upstream with any rewritten path.
fn outcome(site: &Site, request: &str) -> String {
    let request = if request.contains(' ') { request.to_owned() } else { format!("GET {request}") };
    let mut words = request.split(' ');
    let mut builder = http::Request::builder().method(words.next().unwrap());
    builder = builder.uri(words.next().unwrap());
    for (name, value) in words.filter_map(|header| header.split_once(':')) {
        builder = builder.header(name, value);
    }
    let (mut parts, ()) = builder.body(()).unwrap().into_parts();
    let held = HeldEntries::default();
    let Ok(Selection { entry, path, .. }) = site.routes.find(&parts, &held) else {
        return "400".to_owned();
    };
    if let Some(entry) = entry {
        let added = entry.added_access.iter().map(|added| &added.access);
        if added.chain(entry.access.as_deref()).any(|access| access.is_internal) {
            return "404".to_owned();
        }
    }
    let rewritten = match path {
        PathAction::Redirect(path) => return format!("301 {path}"),
        PathAction::Rewrite(path) => Some(path),
        PathAction::Keep => None,
        PathAction::Reroute(rerouted) => match *rerouted {
            (_, PathAction::Rewrite(path)) => Some(path),
            (uri, _) => uri.into_parts().path_and_query,
        },
    };
    let (first, second) = match entry.map_or(&site.upstream, |entry| &entry.route.upstream) {
        Upstream::Http(group) => (group.name().to_owned(), rewritten.map(|path| path.to_string())),
        Upstream::Handler(handler) => {
            if let Some(path) = rewritten {
                parts.uri = path.into();
            }
            let response = handler.answer(&connection_from("192.0.2.7:1", Protocol::Http1), &parts);
            let location = response.headers().get(LOCATION).map(|url| url.to_str().unwrap().into());
            (response.status().as_str().to_owned(), location)
        }
    };
    second.map_or_else(|| first.clone(), |second: String| format!("{first} {second}"))
}

#[test]
fn the_example_in_the_manual_is_what_the_command_prints() {
    let page = include_str!("../../../docs/from-nginx.md");
    let block = |language| {
        let start = format!("```{language}\n");
        page.split_once(&start).unwrap().1.split_once("```").unwrap().0
    };
    assert_eq!(Imported::new(block("nginx")).text, block("toml"));
}

#[test]
fn the_exit_code_reports_the_most_severe_note() {
    for (directives, expected) in [("sendfile on;", 0), ("limit_rate 1k;", 2), ("waf on;", 3)] {
        assert_eq!(Imported::server(directives).exit_code, expected, "{directives}");
    }
}

#[test]
fn included_files_are_read_in_order_and_in_any_encoding() {
    let utf16: Vec<_> =
        "\u{feff}return 202;\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    let site = server("a.example", "include parts/*.conf; include none/*;");
    let imported = Imported::from_files(&[
        ("sites-enabled/a", site.as_bytes()),
        ("nginx.conf", b""),
        ("parts/2.conf", b"\xef\xbb\xbf# caf\xe9\r\nlocation ~ a {\r\n include b;\r\n}\r\nssi on;"),
        ("parts/1.conf", b"location ~ ab { return 201; }"),
        ("parts/.hidden.conf", b"return 500;"),
        ("b", &utf16),
    ])
    .unwrap();
    imported.assert_outcomes(&[("/ab", "201"), ("/a", "202")]);
    imported.assert_note("parts/2.conf:5: needs work: ssi");
    assert!(imported.text.contains("# b:1: return\n[[route]]"), "{}", imported.text);
}

#[test]
fn unreadable_input_is_an_error() {
    let error = |files: &[(&str, &[u8])]| Imported::from_files(files).err().unwrap();
    assert_eq!(error(&[("a", b"include b;"), ("b", b"\ninclude a;")]), "b:2: a includes itself");
    assert!(error(&[("a", b"server { include b; }")]).starts_with("a:1: b can't be read"));
    assert!(error(&[("a", b"location / {}")]).starts_with("a: it has no `server` block"));
    let chain: Vec<_> = (0..70).map(|n| (n.to_string(), format!("include {};", n + 1))).collect();
    let chain: Vec<_> = chain.iter().map(|(name, text)| (&**name, text.as_bytes())).collect();
    assert!(error(&chain).contains("more than 64 nested"));
}

#[test]
fn text_can_not_escape_from_a_comment() {
    let imported = Imported::server(r#""a\n[[site]]\n" on;"#);
    assert_eq!(imported.table()["site"].as_array().unwrap().len(), 1);
}
