//! Runs the configurations of `docs/examples.md`, with certificates from pebble. Echo servers
//! replace the applications, and `examples/checks.toml` has the requests and their results.

mod cloudflare;
mod syntax;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use hsm_e2e::{Authority, AuthorityOptions, AuthorityTools, Program, Stack, address, binary, wait};
use rustix::process::{Signal, kill_process};
use toml::Table;

use crate::recipes::{Application, adapt_to_test, toml_by_heading};
use crate::testbed::{self, Client, Request, USERS, read_page, read_toml};
use cloudflare::Cloudflare;

#[test]
#[ignore = "needs pebble, python3"]
fn each_example_gets_its_certificates_and_serves_requests() {
    let examples = complete_examples();
    let applications: BTreeMap<String, Application> = read_toml("examples/checks.toml");
    assert_eq!(Vec::from_iter(examples.keys()), Vec::from_iter(applications.keys()));
    let directory = tempfile::tempdir().unwrap();
    let environment = Environment::start(directory.path());
    for (name, example) in &examples {
        println!("{name}");
        environment.check(example, &applications[name]);
    }
    assert_eq!(environment.cloudflare.created(), 2, "for the domain and for its wildcard");
}

/// Returns each example by its heading, merged with the tables at the top of the page.
pub(crate) fn complete_examples() -> BTreeMap<String, String> {
    let page = read_page("examples.md");
    let common = page.split("```").find_map(|block| block.strip_prefix("toml\n")).unwrap();
    let common: BTreeMap<String, Table> = toml::from_str(common).unwrap();
    let mut examples = toml_by_heading("examples.md");
    for example in examples.values_mut() {
        let mut config: Table = example.parse().unwrap();
        for (name, table) in &common {
            for (key, value) in table {
                testbed::set(&mut config, name, key, value.clone());
            }
        }
        *example = config.to_string();
    }
    examples
}

/// The engines, the CA and the DNS provider, and the addresses that each proxy uses in turn.
struct Environment {
    stack: Stack,
    authority: Authority,
    root: PathBuf,
    cloudflare: Cloudflare,
    hook: PathBuf,
    tls: SocketAddr,
    plain: SocketAddr,
    admin: SocketAddr,
}

impl Environment {
    fn start(directory: &Path) -> Self {
        let [tls, plain, admin] = address::free();
        let options = AuthorityOptions {
            http_port: plain.port(),
            tls_port: tls.port(),
            lifetime: 3600,
            bad_nonces: 0,
            max_validation_delay: 0,
        };
        let mut authority = Authority::prepare(AuthorityTools::find(), directory, options);
        authority.start();
        let root = authority.root();
        let cloudflare = Cloudflare::start(Some(authority.name_server().1));
        let hook = cloudflare.install_hook(directory);
        Self { stack: Stack::start(), authority, root, cloudflare, hook, tls, plain, admin }
    }

    fn check(&self, example: &str, application: &Application) {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        fs::write(directory.join("admin.htpasswd"), USERS).unwrap();
        // The admin listener is not an upstream.
        let example = example.replace("127.0.0.1:9443", "");
        let example = example.replace("/var/log/hsm-proxy/", "/srv/");
        let servers = application.start(&example, directory);
        let mut config = adapt_to_test(&example, directory, |port| {
            servers.iter().find(|server| server.name == port).unwrap().address
        });
        self.move_to_loopback(&mut config);
        self.use_pebble(&mut config, directory);
        let proxy = Proxy::start(&config, directory);
        address::await_port("the proxy", self.admin);

        for host in first_hosts(&config) {
            let certificate = directory.join(format!("acme/{host}.pem"));
            wait::eventually(&format!("{host} has a certificate"), || certificate.exists());
        }
        // The automatic reload would take two seconds.
        kill_process(proxy.program.pid(), Signal::HUP).unwrap();
        let mut client = Client::new(self.tls, &self.root);
        for host in first_hosts(&config) {
            // The proxy answers this method itself, so no upstream records it.
            let probe = Request::new("TRACE", host, "/");
            wait::eventually(&format!("{host} is served"), || client.send(&probe).is_ok());
        }

        let mut client = Client::new(self.tls, &self.root);
        let failures = application.check(&mut client, &servers, &directory.join("access.log"));
        assert!(failures.is_empty(), "{}", failures.join("\n"));
        if example.contains("access-log = \"off\"") {
            let log = fs::read_to_string(directory.join("access.log")).unwrap();
            assert!(!log.contains("/healthz"), "{log}");
        }
        if config["acme"].get("dns-program").is_some() {
            wait::eventually("the hook has deleted its records", || self.cloudflare.is_empty());
        }
    }

    /// Replaces the addresses that the example has, and adds the engines.
    fn move_to_loopback(&self, config: &mut Table) {
        for (key, address) in [("listen", self.tls), ("plain-listen", self.plain)] {
            if let Some(addresses) = config["proxy"].get_mut(key) {
                *addresses = vec![address.to_string()].into();
            }
        }

        testbed::set(config, "proxy", "admin-listen", self.admin.to_string());
        testbed::set(config, "proxy", "accept-forwarded-from", vec!["127.0.0.1"]);
        testbed::set(config, "proxy", "workers", 1);
        let engine = self.stack.engine_socket(0);
        let password = self.stack.password_file("web");
        testbed::set(config, "hsm", "engines", vec![engine.to_str().unwrap()]);
        testbed::set(config, "hsm", "password-file", password.to_str().unwrap());
    }

    fn use_pebble(&self, config: &mut Table, directory: &Path) {
        let pebble: Table = self.authority.settings().parse().unwrap();
        for key in ["directory", "ca", "retry", "eab-kid", "eab-key-file", "dns-resolvers"] {
            testbed::set(config, "acme", key, pebble["acme"][key].clone());
        }
        testbed::set(config, "acme", "state-dir", directory.join("acme").to_str().unwrap());
        if config["acme"].get("dns-program").is_some() {
            let name_server = vec![self.authority.name_server().0.to_string()];
            testbed::set(config, "acme", "dns-program", self.hook.to_str().unwrap());
            testbed::set(config, "acme", "dns-delay", "0s");
            testbed::set(config, "acme", "dns-name-servers", name_server);
        }
    }
}

/// A running proxy, whose log is printed if the test fails.
struct Proxy {
    log: PathBuf,
    program: Program,
}

impl Proxy {
    fn start(config: &Table, directory: &Path) -> Self {
        let file = directory.join("proxy.toml");
        fs::write(&file, config.to_string()).unwrap();
        let log = directory.join("proxy.log");
        let mut command = Command::new(binary("hsm-proxy"));
        command.args(["run", "--config"]).arg(file).env("no_proxy", "*");
        let program = Program::start(command.stderr(File::create(&log).unwrap()));
        Self { log, program }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("log of hsm-proxy:\n{}", fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}

/// Returns the first host of each `[[site]]`.
fn first_hosts(config: &Table) -> Vec<&str> {
    let hosts = config["site"].as_array().unwrap().iter().map(|site| &site["host"]);
    hosts.map(|host| host.get(0).unwrap_or(host).as_str().unwrap()).collect()
}
