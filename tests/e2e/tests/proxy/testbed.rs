//! Runs a given configuration in front of echo servers, and records what clients and upstreams see.

mod client;
mod echo;
pub(crate) mod matrix;
mod message;
mod observation;
mod plain_proxy;
mod random;

use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use hsm_e2e::{ProxyProcess, Stack, run, self_signed_for, tool};
use serde::de::DeserializeOwned;
use tempfile::TempDir;
use toml::{Table, Value};

pub(crate) use client::{Client, Request, Version};
pub(crate) use echo::{Echo, Role};
pub(crate) use message::{Message, filler};
pub(crate) use observation::{ABSENT, Observation, Pattern};
pub(crate) use plain_proxy::PlainProxy;
pub(crate) use random::Random;

/// An htpasswd file: `ann` has the password `secret` (bcrypt), and `bob` has `pä:ss` (apr1).
pub(crate) const USERS: &str = include_str!("testbed/users.htpasswd");

/// Engines that hold the key of a certificate for `localhost`, `example.org` and `*.example.org`.
pub(crate) struct Testbed {
    /// The same key as a file, for nginx.
    pub(crate) key: PathBuf,
    pub(crate) certificate: PathBuf,
    pub(crate) stack: Stack,
    _directory: TempDir,
}

impl Testbed {
    pub(crate) fn start() -> Self {
        Self::with_names("DNS:localhost,DNS:example.org,DNS:*.example.org")
    }

    /// Starts with a certificate for other names, in openssl's syntax.
    pub(crate) fn with_names(names: &str) -> Self {
        let stack = Stack::start();
        let directory = tempfile::tempdir().unwrap();
        let openssl = tool::require("openssl");
        let (key, certificate) = self_signed_for(names, &openssl, directory.path(), "site");
        let import = ["key", "import", "--label", "testbed", "--usage", "tls-server", "--file"];
        run(stack.hsm_as("web").args(import).arg(&key)).success();
        Self { key, certificate, stack, _directory: directory }
    }

    /// Starts a proxy with `config`, but with these engines, this certificate and a free port.
    pub(crate) fn proxy(&self, directory: &Path, mut config: Table) -> ProxyProcess {
        for site in config["site"].as_array_mut().unwrap() {
            if let Some(certificate) = site.get_mut("cert") {
                *certificate = self.certificate.to_str().unwrap().into();
            }
        }
        ProxyProcess::start_with(&self.stack, directory, "respond:404", |default, address| {
            let default: Table = default.parse().unwrap();
            config.insert("hsm".into(), default["hsm"].clone());
            set(&mut config, "proxy", "listen", vec![address.to_string()]);
            config["proxy"].as_table_mut().unwrap().remove("redirect-listen");
            set(&mut config, "proxy", "workers", 1);
            set(&mut config, "limits", "buffer-dir", directory.to_str().unwrap());
            config.to_string()
        })
    }

    pub(crate) fn client(&self, address: SocketAddr) -> Client {
        Client::new(address, &self.certificate)
    }
}

/// Sets a key of a configuration, and creates its table if necessary.
pub(crate) fn set(config: &mut Table, table: &str, key: &str, value: impl Into<Value>) {
    let table = config.entry(table).or_insert_with(|| Table::new().into());
    table.as_table_mut().unwrap().insert(key.into(), value.into());
}

/// Returns the path of a file that is named relative to `tests/e2e/tests/proxy`.
pub(crate) fn source_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/proxy").join(name)
}

pub(crate) fn read_toml<T: DeserializeOwned>(name: &str) -> T {
    let text = std::fs::read_to_string(source_path(name)).unwrap();
    toml::from_str(&text).unwrap_or_else(|error| panic!("{name}: {error}"))
}

pub(crate) fn read_page(name: &str) -> String {
    std::fs::read_to_string(source_path("../../../../docs").join(name)).unwrap()
}

/// Creates files below `root`. Each contains its own name, compressed if that ends in `.gz`.
pub(crate) fn write_files(root: &Path, names: &[String]) {
    for name in names {
        let path = root.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        let mut content = format!("file {name}").into_bytes();
        if name.ends_with(".gz") {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
            encoder.write_all(&content).unwrap();
            content = encoder.finish().unwrap();
        }
        std::fs::write(path, content).unwrap();
    }
}
