//! Runs the configurations of `docs/recipes.md`. Echo servers stand in for the applications, and
//! `recipes/checks.toml` lists what each application needs from the proxy.

mod django;
mod registry;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;

use hsm_e2e::wait;
use serde::Deserialize;
use toml::Table;

use crate::testbed::{
    self, Client, Echo, Observation, Pattern, Request, Role, Testbed, USERS, Version, filler,
    read_page, read_toml,
};

const LOOPBACK: &str = "127.0.0.1:";

/// The checks for one recipe. `checks.toml` describes the fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct Application {
    #[serde(default)]
    files: Vec<String>,
    #[serde(default)]
    auth_services: Vec<String>,
    #[serde(default)]
    timeouts: Table,
    check: Vec<Check>,
}

impl Application {
    /// Creates the files, and starts an echo server for each upstream of `recipe`.
    pub(crate) fn start(&self, recipe: &str, directory: &Path) -> Vec<Echo> {
        testbed::write_files(directory, &self.files);
        let ports: BTreeSet<_> = recipe.split(LOOPBACK).skip(1).map(port).collect();
        let start = |port: &str| {
            let is_auth = self.auth_services.iter().any(|service| service == port);
            Echo::start(port, if is_auth { Role::AuthService } else { Role::Application })
        };
        ports.into_iter().map(start).collect()
    }

    /// Sends the requests, and describes the checks that fail. `log` is the access log.
    pub(crate) fn check(&self, client: &mut Client, servers: &[Echo], log: &Path) -> Vec<String> {
        let mut failures = Vec::new();
        for check in &self.check {
            let request = check.request();
            let observation = Observation::new(client, servers, &request);
            for (field, pattern) in &check.expect {
                let value = observation.get(field);
                if !pattern.matches(value) {
                    failures.push(format!("{request}: {field} is {value:?}, expected {pattern}"));
                }
            }
            if let Some(pattern) = &check.log {
                wait::eventually(&format!("the access log has the line {pattern}"), || {
                    std::fs::read_to_string(log).unwrap().lines().any(|line| pattern.matches(line))
                });
            }
        }
        failures
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Check {
    request: String,
    #[serde(default)]
    version: Version,
    #[serde(default)]
    headers: Vec<String>,
    upload: Option<usize>,
    expect: BTreeMap<String, Pattern>,
    log: Option<Pattern>,
}

impl Check {
    fn request(&self) -> Request {
        let (method, url) = self.request.split_once(' ').unwrap();
        let (host, target) = url.split_at(url.find('/').unwrap());
        Request {
            version: self.version,
            headers: self.headers.clone(),
            body: self.upload.map(filler),
            is_chunked: self.upload.is_some(),
            ..Request::new(method, host, target)
        }
    }
}

#[test]
fn each_recipe_does_what_its_application_needs() {
    let recipes = recipes();
    let applications: BTreeMap<String, Application> = read_toml("recipes/checks.toml");
    assert_eq!(Vec::from_iter(recipes.keys()), Vec::from_iter(applications.keys()));
    let testbed = Testbed::start();
    let failures = applications.iter().flat_map(|(name, application)| {
        let failures = check(&testbed, &recipes[name], application);
        failures.into_iter().map(move |failure| format!("{name}: {failure}"))
    });
    let failures: Vec<_> = failures.collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Runs a recipe, and describes the checks that fail.
fn check(testbed: &Testbed, recipe: &str, application: &Application) -> Vec<String> {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let servers = application.start(recipe, directory);
    let mut config = adapt_to_test(recipe, directory, |port| {
        servers.iter().find(|server| server.name == port).unwrap().address
    });
    for (key, value) in &application.timeouts {
        testbed::set(&mut config, "timeouts", key, value.clone());
    }
    let log = directory.join("access.log");
    testbed::set(&mut config, "log", "access", log.to_str().unwrap());
    let proxy = testbed.proxy(directory, config);
    application.check(&mut testbed.client(proxy.address), &servers, &log)
}

fn recipes() -> BTreeMap<String, String> {
    toml_by_heading("recipes.md")
}

/// Returns the TOML below each heading of a page.
pub(crate) fn toml_by_heading(page: &str) -> BTreeMap<String, String> {
    let page = read_page(page);
    let sections = page.split("\n## ").skip(1).map(|section| {
        let blocks = section.split("```").filter_map(|block| block.strip_prefix("toml\n"));
        (section.lines().next().unwrap().to_owned(), blocks.collect())
    });
    sections.collect()
}

/// Moves a recipe's files below `directory`, and its upstreams to the addresses that `address_of`
/// returns for their ports.
pub(crate) fn adapt_to_test(
    recipe: &str,
    directory: &Path,
    address_of: impl Fn(&str) -> SocketAddr,
) -> Table {
    std::fs::write(directory.join("registry.htpasswd"), USERS).unwrap();
    let mut parts = recipe.split(LOOPBACK);
    let mut text = parts.next().unwrap().to_owned();
    for part in parts {
        let port = port(part);
        text += &format!("{}{}", address_of(port), &part[port.len()..]);
    }
    let directory = directory.display();
    let text = text.replace("/srv/", &format!("{directory}/"));
    text.replace("/etc/hsm-proxy/", &format!("{directory}/")).parse().unwrap()
}

/// Returns the digits at the start of `text`.
fn port(text: &str) -> &str {
    text.split(|character: char| !character.is_ascii_digit()).next().unwrap()
}
