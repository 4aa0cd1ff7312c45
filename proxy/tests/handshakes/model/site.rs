//! A generated site and its files, and the requests for it.

use std::fmt::Write;
use std::net::SocketAddr;
use std::path::Path;

use bytes::Bytes;
use hsm_proxy::Config;

pub(super) const HOST: &str = "localhost";

/// The files below the test's directory. Each contains its own name.
pub(super) const FILES: [&str; 15] = [
    "/www/index.html",
    "/www/index.php",
    "/www/a.css",
    "/www/s.txt",
    "/www/.hidden",
    "/www/admin/index.html",
    "/www/admin/index.php",
    "/www/admin/a.css",
    "/www/admin/s.txt",
    "/www/admin/open/s.txt",
    "/www/app/index.php",
    "/www/app/page.html",
    "/other/index.html",
    "/other/index.php",
    "/other/admin/s.txt",
];

/// The files for `allow-file` and `deny-file`, each with its network.
pub(super) const NETWORK_FILES: [(&str, &str); 2] =
    [("/office", "10.0.0.0/8"), ("/guests", "10.9.0.0/16")];

/// The keys of a site or route, with their values in TOML.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Table(pub(super) Vec<(&'static str, &'static str)>);

impl Table {
    /// Sets the keys of a row like `a = 'x' | b = true`.
    pub(super) fn set(&mut self, row: &'static str) {
        for (key, value) in row.split(" | ").filter_map(|pair| pair.split_once(" = ")) {
            self.put(key, value);
        }
    }

    pub(super) fn put(&mut self, key: &'static str, value: &'static str) {
        self.0.retain(|(other, _)| *other != key);
        self.0.push((key, value));
    }

    pub(super) fn get(&self, key: &str) -> Option<&'static str> {
        self.0.iter().find(|(other, _)| *other == key).map(|(_, value)| unquoted(value))
    }

    pub(super) fn has(&self, keys: &[&str]) -> bool {
        self.0.iter().any(|(key, _)| keys.contains(key))
    }
}

pub(super) fn unquoted(value: &str) -> &str {
    value.strip_prefix('\'').map_or(value, |rest| &rest[..rest.len() - 1])
}

/// Returns the strings of a TOML array.
pub(super) fn items(value: &str) -> impl Iterator<Item = &str> {
    value.split('\'').skip(1).step_by(2)
}

#[derive(Clone)]
pub(super) struct Site {
    pub(super) keys: Table,
    pub(super) routes: Vec<Table>,
}

impl Site {
    pub(super) fn is_listed(&self) -> bool {
        self.keys.has(&["route-order"])
    }

    /// Whether the proxy rejects the site, because a route needs a `to`.
    pub(super) fn lacks_destination(&self) -> bool {
        let head = "[proxy]\nlisten = ['TLS']\nplain-listen = ['PLAIN']\n".to_owned();
        let text = (head + &self.text()).replace("TLS", "[::1]:1").replace("PLAIN", "[::1]:2");
        (text.contains("respond:410") || text.contains(".php"))
            && Config::parse(&text).is_err_and(|it| it.to_string().contains("has no `to`"))
    }

    /// Returns the sites that have one route or one key less.
    pub(super) fn smaller(&self) -> impl Iterator<Item = Self> {
        let tables = self.routes.iter().chain([&self.keys]).enumerate();
        let keys =
            tables.flat_map(|(index, it)| (0..it.0.len()).map(move |key| (index, Some(key))));
        (0..self.routes.len()).map(|index| (index, None)).chain(keys).map(|(index, key)| {
            let mut site = self.clone();
            match key {
                Some(key) => _ = site.routes.get_mut(index).unwrap_or(&mut site.keys).0.remove(key),
                None => drop(site.routes.remove(index)),
            }
            site
        })
    }

    /// Returns the tables of the configuration, with the placeholders of [`Environment`].
    pub(super) fn text(&self) -> String {
        let mut text = format!("[[site]]\nhost = '{HOST}'\ncert = 'CERT'\n");
        for (index, table) in [&self.keys].into_iter().chain(&self.routes).enumerate() {
            if index > 0 {
                writeln!(text, "[[route]]\nsite = '{HOST}'").unwrap();
            }
            table.0.iter().for_each(|(key, value)| writeln!(text, "{key} = {value}").unwrap());
        }
        text
    }
}

/// The files and addresses that a site names.
pub(super) struct Environment {
    pub(super) directory: tempfile::TempDir,
    pub(super) certificate: String,
    /// The listeners for TLS and plain HTTP.
    pub(super) listeners: [SocketAddr; 2],
    /// The upstreams `ONE` and `TWO`.
    pub(super) upstreams: [SocketAddr; 2],
}

impl Environment {
    pub(super) fn new(upstreams: [SocketAddr; 2]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, content: &str| {
            let path = directory.path().join(&name[1..]);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        };
        for name in FILES {
            write(name, &format!("file {name}"));
        }
        // The user `root` is in both files. Every password is `secret`.
        for user in ["ann", "bob"] {
            let hash = "{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=";
            write(&format!("/{user}"), &format!("{user}:{hash}\nroot:{hash}\n"));
        }
        for (name, network) in NETWORK_FILES {
            write(name, network);
        }
        write("/errors/404.html", "not found");
        let listeners = [1, 2].map(|host| SocketAddr::from(([127, 0, 0, host], 0)));
        Self { directory, certificate: "p256".to_owned(), listeners, upstreams }
    }

    pub(super) fn path(&self) -> &Path {
        self.directory.path()
    }

    pub(super) fn configuration(&self, site: &Site) -> String {
        let head = "[proxy]\nlisten = ['TLS']\nplain-listen = ['PLAIN']\n";
        (head.to_owned() + &site.text())
            .replace("TLS", &self.listeners[0].to_string())
            .replace("PLAIN", &self.listeners[1].to_string())
            .replace("ONE", &self.upstreams[0].to_string())
            .replace("TWO", &self.upstreams[1].to_string())
            .replace("CERT", &self.certificate)
            .replace("DIR", self.path().to_str().unwrap())
    }
}

#[derive(Debug)]
pub(super) struct Request {
    pub(super) scheme: &'static str,
    pub(super) origin: &'static str,
    /// OPTIONS is a CORS preflight.
    pub(super) method: &'static str,
    pub(super) path: String,
    pub(super) query: &'static str,
    pub(super) client: &'static str,
    pub(super) user: Option<&'static str>,
    /// Each is sent in its own header.
    pub(super) cookies: &'static [&'static str],
    /// Whether the authentication service knows the client.
    pub(super) has_token: bool,
    /// Whether the body exceeds `body-bytes = '10B'`.
    pub(super) has_body: bool,
}

impl Request {
    pub(super) fn to_http(&self) -> http::Request<Bytes> {
        let Self { scheme, path, query, .. } = self;
        let mut request = http::Request::builder()
            .method(self.method)
            .header("origin", self.origin)
            .header("access-control-request-method", "PUT")
            .uri(format!("{scheme}://{HOST}{path}{query}"));
        if let Some(user) = self.user {
            let credentials = data_encoding::BASE64.encode(format!("{user}:secret").as_bytes());
            request = request.header("authorization", format!("Basic {credentials}"));
        }
        for cookie in self.cookies {
            request = request.header("cookie", *cookie);
        }
        if self.has_token {
            request = request.header("x-token", "1");
        }
        let body = if self.has_body { "more than ten bytes" } else { "" };
        request.header("content-length", body.len()).body(Bytes::from(body)).unwrap()
    }
}

/// The rule of the authentication service. Only the prefixes that routes rewrite are public.
pub(super) fn service_admits(path: &str, has_token: bool) -> bool {
    has_token || path.starts_with("/en/") || path.starts_with("/v1/")
}
