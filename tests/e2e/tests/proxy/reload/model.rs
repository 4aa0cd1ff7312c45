//! Compares generated edits, damaged files, reloads and restarts with a model of the manual.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use hsm_e2e::front::{configuration, replace, with_time_to_log_in};
use hsm_e2e::{CommandOutput, Program, address, binary, run, sample_or_full, tool, wait};
use serde_json::Value;
use tempfile::TempDir;

use crate::testbed::{Random, Testbed, USERS};

const KEYS: [&str; 3] = ["basic-auth", "allow", "deny"];
const AUTH: usize = 0;
const ALLOW: usize = 1;
const DENY: usize = 2;

/// The host and path of two sites, and of a route of the first.
const SCOPES: [(&str, &str); 3] =
    [("a.example.org", "/"), ("b.example.org", "/"), ("a.example.org", "/route")];
const ROUTE: usize = 2;

/// The value of a restriction. The test's client passes it if the flag is set.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Rule {
    #[default]
    Unset,
    Inline(bool),
    File(bool),
}

/// A file is named after its key, and after whether it admits the client.
type FileId = (usize, bool);

/// The settings of a site or route. `mark` stands for those that name no file.
#[derive(Clone, Copy, Debug, Default)]
struct Scope {
    rules: [Rule; 3],
    mark: usize,
}

#[derive(Debug, Default)]
struct Model {
    /// The configuration file, and what is served. The route may be absent.
    wanted: [Option<Scope>; 3],
    served: [Option<Scope>; 3],
    damaged: BTreeSet<FileId>,
    /// The files of which the proxy has a good version.
    loaded: BTreeSet<FileId>,
    /// The issuers of the second site's certificate, in its file and in handshakes.
    installed_issuer: &'static str,
    served_issuer: &'static str,
}

impl Model {
    fn reload(&mut self) {
        let previous = self.served;
        let is_usable = |file| !self.damaged.contains(&file) || self.loaded.contains(&file);
        for (index, wanted) in self.wanted.iter().enumerate() {
            let Some(mut scope) = *wanted else {
                self.served[index] = None;
                continue;
            };
            if index == ROUTE {
                let site = if previous[ROUTE].is_some() { self.wanted[0] } else { self.served[0] };
                scope = scope.inherit(site.unwrap());
            }
            for (key, rule) in scope.rules.iter_mut().enumerate() {
                let old = previous[index].map_or(Rule::Unset, |it| it.rules[key]);
                let old_works = match old {
                    Rule::Unset => false,
                    Rule::Inline(_) => true,
                    Rule::File(admits) => self.loaded.contains(&(key, admits)),
                };
                if matches!(*rule, Rule::File(admits) if !is_usable((key, admits))) && old_works {
                    *rule = old;
                }
            }
            self.served[index] = Some(scope);
        }
        let files = self.served.iter().flatten().flat_map(Scope::files);
        self.loaded = files.filter(|&file| is_usable(file)).collect();
        if !self.is_certificate_refused() {
            self.served_issuer = self.installed_issuer;
        }
    }

    fn restart(&mut self) {
        self.served = Default::default();
        self.loaded.clear();
        self.reload();
    }

    fn is_certificate_refused(&self) -> bool {
        matches!(self.installed_issuer, "other-name" | "damaged")
    }

    fn status(&self, scope: Scope) -> u16 {
        let is_missing = |key| scope.files().any(|it| it.0 == key && !self.loaded.contains(&it));
        let refuses =
            |key: usize| matches!(scope.rules[key], Rule::Inline(false) | Rule::File(false));
        if is_missing(ALLOW) || is_missing(DENY) {
            503
        } else if refuses(ALLOW) || refuses(DENY) {
            403
        } else if is_missing(AUTH) {
            503
        } else if refuses(AUTH) {
            401
        } else {
            200
        }
    }

    /// Whether these settings of a host name a damaged file.
    fn names_damage(&self, scopes: [Option<Scope>; 3], host: &str) -> bool {
        let of_host = scopes.iter().zip(SCOPES).filter(|(_, it)| it.0 == host);
        of_host
            .filter_map(|it| it.0.as_ref())
            .flat_map(Scope::files)
            .any(|it| self.damaged.contains(&it))
    }

    fn has_problem(&self, host: &str) -> bool {
        self.names_damage(self.wanted, host) || self.names_damage(self.served, host)
    }
}

impl Scope {
    fn inherit(mut self, site: Self) -> Self {
        if self.rules[AUTH] == Rule::Unset {
            self.rules[AUTH] = site.rules[AUTH];
        }
        if self.rules[ALLOW..] == [Rule::Unset; 2] {
            self.rules[ALLOW..].copy_from_slice(&site.rules[ALLOW..]);
        }
        self
    }

    fn files(&self) -> impl Iterator<Item = FileId> + use<> {
        self.rules.into_iter().enumerate().filter_map(|(key, rule)| match rule {
            Rule::File(admits) => Some((key, admits)),
            Rule::Unset | Rule::Inline(_) => None,
        })
    }
}

/// Returns a network of `allow` or `deny` with which the client is admitted or not.
fn network(key: usize, admits: bool) -> &'static str {
    match (key, admits) {
        (ALLOW, true) => "127.0.0.0/8",
        (DENY, false) => "127.0.0.1",
        _ => "198.51.100.0/24",
    }
}

/// A proxy's files and addresses.
struct Host {
    testbed: Testbed,
    directory: TempDir,
    address: SocketAddr,
    admin: SocketAddr,
}

impl Host {
    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn file(&self, (key, admits): FileId) -> PathBuf {
        self.path(&format!("{}-{admits}", KEYS[key]))
    }

    fn repair(&self, file @ (key, admits): FileId) {
        let users = if admits { USERS.to_owned() } else { USERS.replace("ann:", "amy:") };
        replace(&self.file(file), if key == AUTH { &users } else { network(key, admits) });
    }

    fn install(&self, issuer: &str) {
        let mut pem = "not a certificate".to_owned();
        if issuer != "damaged" {
            let name = if issuer == "other-name" { "other.test" } else { SCOPES[1].0 };
            let mut openssl = Command::new(tool::require("openssl"));
            openssl.args(["req", "-x509", "-subj", &format!("/CN={issuer}")]);
            openssl.args(["-addext", &format!("subjectAltName=DNS:{name}")]);
            openssl.args(["-addext", "basicConstraints=critical,CA:FALSE"]);
            pem = run(openssl.arg("-key").arg(&self.testbed.key)).success();
        }
        replace(&self.path("b.pem"), pem);
    }

    fn write_configuration(&self, model: &Model) {
        let Testbed { stack, certificate, .. } = &self.testbed;
        let text = configuration(stack, certificate, self.address, "respond:200");
        let admin = format!("admin-listen = '{}'\nworkers = 1\n[hsm]", self.admin);
        let mut text = text.replace("[hsm]", &admin);
        text += &format!("[acme]\nstate-dir = {:?}\n", self.path("state"));
        for (index, scope) in model.wanted.iter().enumerate() {
            let Some(scope) = scope else { continue };
            let (host, path) = SCOPES[index];
            let cert = if index == 1 { self.path("b.pem") } else { certificate.clone() };
            text += &match index {
                ROUTE => format!("[[route]]\nsite = '{host}'\npath = '{path}'\n"),
                _ => format!("[[site]]\nhost = '{host}'\ncert = {cert:?}\nto = 'respond:200'\n"),
            };
            text += &format!("add-headers = ['x-mark: {}']\n", scope.mark);
            for (key, rule) in scope.rules.into_iter().enumerate() {
                let suffix = if key == AUTH { "" } else { "-file" };
                text += &match rule {
                    Rule::Unset => String::new(),
                    Rule::Inline(admits) => {
                        format!("{} = ['{}']\n", KEYS[key], network(key, admits))
                    }
                    Rule::File(admits) => {
                        format!("{}{suffix} = {:?}\n", KEYS[key], self.file((key, admits)))
                    }
                };
            }
        }
        replace(&self.path("proxy.toml"), with_time_to_log_in(&text));
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(binary("hsm-proxy"));
        command.args(arguments).arg("--config").arg(self.path("proxy.toml"));
        command
    }

    fn operate(&self, arguments: &[&str]) -> CommandOutput {
        run(&mut self.command(arguments))
    }

    fn start(&self) -> Program {
        let log = File::options().create(true).append(true).open(self.path("log")).unwrap();
        let program = Program::start(self.command(&["run"]).stderr(log));
        wait::eventually("the proxy is ready", || self.admin_page("readyz").code == Some(0));
        program
    }

    fn admin_page(&self, path: &str) -> CommandOutput {
        let url = format!("http://{}/{path}", self.admin);
        run(Command::new(tool::require("curl")).args(["--silent", "--fail", &url]))
    }

    /// Returns the status, the mark and the certificate of a request by ann.
    fn request(&self, (host, path): (&str, &str)) -> String {
        let port = self.address.port();
        let mut curl = Command::new(tool::require("curl"));
        curl.args(["--silent", "--insecure", "-u", "ann:secret", "-o", "/dev/null"]);
        curl.args(["-w", "%{http_code} %header{x-mark} %{certs}"]);
        curl.args(["--resolve", &format!("{host}:{port}:127.0.0.1")]);
        run(curl.arg(format!("https://{host}:{port}{path}"))).success()
    }

    fn assert_served(&self, model: &Model) {
        for (index, (host, path)) in SCOPES.into_iter().enumerate() {
            let scope = model.served[index].or(model.served[0]).unwrap();
            let status = model.status(scope);
            let response = self.request((host, path));
            assert!(
                response.starts_with(&format!("{status} {} ", scope.mark)),
                "{index} {response}"
            );
            assert!(index != 1 || response.contains(model.served_issuer), "{response}");

            let url = format!("https://{host}{path}");
            let login = "Authorization: Basic YW5uOnNlY3JldA==";
            let text =
                self.operate(&["explain", &url, "--client", "127.0.0.1", "-H", login]).success();
            let is_marked = text.contains("\nheld ") || text.contains("\nwarning ");
            assert_eq!(is_marked, model.has_problem(host), "{text}");
            let answer = text.lines().last().unwrap().split_whitespace().nth(1).unwrap();
            assert!(answer.starts_with(&status.to_string()), "{status} {text}");
        }
    }

    fn assert_reports(&self, model: &Model) {
        let is_refused = model.is_certificate_refused();
        let status = self.admin_page("status.json").json();
        let has_finding = |host: &str, kinds: &[&str]| {
            let mut findings = status["findings"].as_array().unwrap().iter();
            findings
                .any(|it| it["subject"] == host && kinds.contains(&it["kind"].as_str().unwrap()))
        };
        let mut is_damaged = false;
        for (host, _) in &SCOPES[..ROUTE] {
            let is_reported = has_finding(host, &["stale-file", "unusable-file"]);
            assert_eq!(is_reported, model.has_problem(host), "{host} {status}");
            is_damaged |= model.names_damage(model.wanted, host);
        }
        assert_eq!(has_finding(SCOPES[1].0, &["stale"]), is_refused, "{status}");

        let check = self.operate(&["check"]);
        assert_eq!(check.code, Some((is_damaged || is_refused).into()), "{check:?}");
        // The proxy starts in every state of the model.
        assert!(!check.stdout.contains("FAILED  start"), "{check:?}");

        let output = self.operate(&["certificates", "--json"]);
        let listing: Value = serde_json::from_str(&output.stdout).unwrap();
        let mut rows = listing["certificates"].as_array().unwrap().iter();
        let row = rows.find(|it| it["site"] == SCOPES[1].0).unwrap();
        assert_eq!(row["issuer"], model.served_issuer, "{listing}");
        assert_eq!(
            (row["refused"].is_string(), output.code),
            (is_refused, Some(is_refused.into()))
        );
    }
}

/// Changes one to three settings.
fn edit(model: &mut Model, random: &mut Random, step: usize) {
    for _ in 0..=random.below(3) {
        let index = random.below(3);
        if index == ROUTE && random.below(6) == 0 {
            model.wanted[ROUTE] = None;
            continue;
        }
        let scope = model.wanted[index].get_or_insert_default();
        let key = random.below(3);
        // Most lists admit the client, so that it reaches the other restrictions.
        let admits = random.below(3) > 0;
        scope.mark = step;
        scope.rules[key] = match random.below(5) {
            0 => Rule::Unset,
            1 if key != AUTH => Rule::Inline(admits),
            _ => Rule::File(admits),
        };
    }
}

#[test]
#[ignore = "slow"]
fn edits_apply_unless_their_file_is_unusable_and_all_reports_agree() {
    let [address, admin] = address::free();
    let directory = tempfile::tempdir().unwrap();
    let host = Host { testbed: Testbed::start(), directory, address, admin };
    let wanted = [Some(Scope::default()), Some(Scope::default()), None];
    let mut model = Model { wanted, installed_issuer: "first", ..Model::default() };
    for key in [AUTH, ALLOW, DENY] {
        host.repair((key, true));
        model.damaged.insert((key, false));
    }
    host.install(model.installed_issuer);
    host.write_configuration(&model);
    model.restart();
    let mut proxy = host.start();
    let mut random = Random(1);
    for step in 1..=sample_or_full(30, 400) {
        let action = random.below(12);
        let is_restart = action == 0;
        match action {
            0 => {
                drop(proxy);
                proxy = host.start();
                model.restart();
            }
            1 | 2 => {
                model.installed_issuer =
                    ["first", "second", "other-name", "damaged"][random.below(4)];
                host.install(model.installed_issuer);
            }
            3..=5 => {
                let file = (random.below(3), random.below(2) == 0);
                if model.damaged.remove(&file) {
                    host.repair(file);
                } else {
                    fs::remove_file(host.file(file)).unwrap();
                    model.damaged.insert(file);
                }
            }
            _ => {
                edit(&mut model, &mut random, step);
                host.write_configuration(&model);
            }
        }
        if !is_restart {
            model.reload();
            let has_problem = SCOPES.iter().any(|it| model.has_problem(it.0));
            let output = host.operate(&["reload"]);
            let code = i32::from(has_problem || model.is_certificate_refused());
            assert_eq!(output.code, Some(code), "{step} {model:?} {output:?}");
        }
        println!("step {step}, action {action}: {model:?}");
        host.assert_served(&model);
        host.assert_reports(&model);
    }
}
