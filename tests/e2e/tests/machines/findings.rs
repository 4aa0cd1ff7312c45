//! Causes every kind of finding, sees it wherever an operator looks, and repairs it.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use hsm_e2e::front::replace;
use hsm_e2e::{Authority, AuthorityOptions, AuthorityTools, CommandOutput, binary, run, wait};
use hsm_hosts::Machine;
use serde_json::Value;

use crate::fixture::{self, with_one_etcd};

/// A kind of finding, a part of its subject, and a part of its cause.
type Expected<'a> = (&'a str, &'a str, &'a str);

/// A machine with a proxy. The test's thread is in its network namespace.
struct Operator<'a> {
    machine: &'a Machine,
    /// The configuration with one healthy site.
    base: String,
    covered: RefCell<BTreeSet<String>>,
}

impl Operator<'_> {
    fn proxy(&self, command: &str) -> CommandOutput {
        let config = self.machine.path("proxy.toml");
        run(self.machine.command("hsm-proxy", command).arg("--config").arg(config))
    }

    fn configure(&self, tables: &str) -> CommandOutput {
        replace(&self.machine.path("proxy.toml"), format!("{}{tables}", self.base));
        self.proxy("reload")
    }

    /// Gives a site one of the chains of certificates.sh.
    fn install(&self, site: &str, chain: &str) {
        let chain = fs::read(self.machine.path(&format!("{chain}.pem"))).unwrap();
        replace(&self.machine.path(&format!("{site}.site")), chain);
    }

    /// Returns the table of a site with this chain.
    fn site(&self, name: &str, chain: &str, to: &str) -> String {
        self.install(name, chain);
        let file = self.machine.path(&format!("{name}.site"));
        format!("[[site]]\nhost = '{name}.hsm.test'\ncert = {file:?}\nto = '{to}'\n")
    }

    /// Returns the status that curl gets with only the root certificate, or `000`.
    fn visit(&self, site: &str) -> String {
        self.machine.run(&format!(
            "curl -s -m 20 -o /dev/null -w '%{{http_code}}' --cacert root.crt \
             --connect-to ::127.0.0.1 https://{site}.hsm.test/healthz || true"
        ))
    }

    /// Waits until all surfaces have these findings, and `check` has this exit code.
    #[track_caller]
    fn expect(&self, all: &[Expected<'_>], code: i32) {
        for &(kind, subject, cause) in all {
            let is_listed = |path| {
                let report = json(path);
                let has =
                    |it: &Value, field: &str, part| it[field].as_str().unwrap().contains(part);
                report["verdict"] != "ok"
                    && report["findings"].as_array().unwrap().iter().any(|it| {
                        it["kind"] == kind
                            && has(it, "subject", subject)
                            && has(it, "cause", cause)
                            && it["remedy"] != ""
                    })
            };
            wait::eventually(&format!("{kind} is reported for {subject}"), || {
                is_listed("/readyz")
                    && is_listed("/status.json")
                    && kinds(|count| count > 0).contains(kind)
            });
            wait::eventually("the rule CriticalFinding sees exactly the critical ones", || {
                let report = json("/status.json");
                let findings = report["findings"].as_array().unwrap().iter();
                let count = findings
                    .filter(|it| it["kind"] == kind && it["severity"] == "critical")
                    .count();
                get("/metrics")
                    .contains(&format!("hsm_proxy_critical_findings{{kind=\"{kind}\"}} {count}\n"))
            });
            let line = &format!("kind=\"{kind}\"");
            wait::eventually(line, || self.machine.log("proxy").contains(line));
            self.covered.borrow_mut().insert(kind.to_owned());
        }
        self.await_check(code, |text| {
            all.iter().all(|(_, subject, cause)| text.contains(subject) && text.contains(cause))
        });
    }

    /// Repeats `check`. Beside other tests, its login can exceed `timeouts.sign`.
    /// No other unexpected error is tolerated.
    #[track_caller]
    fn await_check(&self, code: i32, is_expected: impl Fn(&str) -> bool) {
        wait::eventually("check agrees", || {
            let checked = self.proxy("check");
            let mut errors = checked.stdout.lines().filter(|line| line.contains("  error: "));
            assert!(code != 0 || errors.all(|it| it.contains("no engine signed")), "{checked:?}");
            let agrees = checked.code == Some(code) && is_expected(&checked.stdout);
            if !agrees {
                eprintln!("{checked:?}");
            }
            agrees
        });
    }

    /// Waits until no surface has a finding. No client may visit between the repair and this.
    #[track_caller]
    fn expect_repaired(&self, all: &[Expected<'_>]) {
        wait::until("no finding is left", Duration::from_mins(1), || {
            std::thread::sleep(Duration::from_millis(100));
            let is_ok =
                ["/readyz", "/status.json"].iter().all(|path| json(path)["verdict"] == "ok");
            (is_ok && kinds(|count| count > 0).is_empty()).then_some(())
        });
        self.await_check(0, |text| all.iter().all(|it| !text.contains(it.2)));
    }

    fn new_sites_with_bad_certificates(&self) {
        let all = [
            ("broken-chain", "broken-chain", "which is not in the file"),
            ("broken-chain", "reversed", "begins with a CA"),
            ("broken-chain", "any-usage", "not for TLS servers"),
            ("no-intermediates", "wrong-second", "\"CN=Lower\" was issued by"),
            ("no-intermediates", "public-alone", "the issuer \"CN=Lower\""),
            ("broken-chain", "sha1", "signed with SHA-1"),
            ("expired", "expired", "expired on"),
            ("expires-soon", "expires-soon", "certificate expires on"),
            ("key-ends", "key-ends", "was rotated"),
            ("key-type", "key-type", "support the key type"),
            ("no-key", "no-key", "have no key"),
            ("not-yet-valid", "not-yet-valid", "not valid before"),
            ("other-name", "other-name", "is not for"),
            ("unusable-file", "unusable-file", "unusable-file.site"),
        ];
        let sites: String = all.iter().map(|it| self.site(it.1, it.1, "respond:200")).collect();
        assert_eq!(self.configure(&sites).code, Some(1));
        self.expect(&all, 1);
        for site in ["broken-chain", "any-usage", "wrong-second", "public-alone"] {
            assert_eq!(self.visit(site), "000");
        }
        all.iter().for_each(|it| self.install(it.1, "good"));
        self.proxy("reload").success();
        // Browsers fetch a public leaf's intermediates, so a private chain may be no repair.
        self.expect(&[("no-intermediates", "public-alone", "CN=Root")], 0);
        self.machine.run("cp root.crt ca.pem");
        self.proxy("reload").success();
        self.expect_repaired(&all);
        self.machine.run("rm ca.pem");
    }

    fn shortened_chains(&self) {
        self.configure(&self.site("a", "long", "respond:200")).success();
        self.install("a", "public-alone");
        assert_eq!(self.proxy("reload").code, Some(1));
        self.expect(&[("stale", "a.hsm.test", "no intermediate")], 0);
        assert_eq!(self.visit("a"), "200");
        self.install("a", "no-second");
        assert_eq!(self.proxy("reload").code, Some(1));
        assert!(get("/readyz").contains("neither in the file"));
        assert_eq!(self.visit("a"), "200");
        self.install("a", "good");
        self.expect_repaired(&[]);
    }

    /// Without a previous chain, only the trust store can tell a root from an intermediate.
    fn trust_stores(&self) {
        for (chain, store, code, has_gap) in [
            ("unrelated", "private.crt", 0, false),
            ("unrelated", "root.crt", 0, false),
            ("public-no-second", "store.crt", 0, true),
            ("public", "store.crt", 0, false),
            ("public", "private.crt", 0, false),
        ] {
            let site = self.site("c", chain, "respond:200");
            self.machine.write("other.toml", &format!("{}{site}", self.base));
            let mut check = self.machine.command("/usr/bin/env", &format!("SSL_CERT_FILE={store}"));
            check.arg(binary("hsm-proxy")).args(["check", "--config", "other.toml"]);
            wait::eventually(&format!("check judges {chain} by {store}"), || {
                let checked = run(&mut check);
                eprintln!("{checked:?}");
                checked.code == Some(code)
                    && checked.stdout.contains("neither in the file") == has_gap
            });
        }
    }

    fn empty_roots(&self) {
        self.machine.run("mkdir pages cache; echo page >pages/healthz");
        let [pages, cache] =
            ["pages", "cache"].map(|it| format!("files:{}", self.machine.path(it).display()));
        let sites = self.site("a", "good", &pages) + &self.site("b", "good", &cache);
        self.configure(&format!("{sites}fallback = 'http://127.0.0.1:9443'")).success();
        self.machine.run("mv pages/healthz .");
        let all = [("unusable-file", "a.hsm.test", "pages is empty")];
        self.expect(&all, 0);
        self.machine.run("mv healthz pages");
        self.expect_repaired(&all);
        assert_eq!(self.visit("a"), "200");
    }

    /// One server never answers, and the admin listener answers in another protocol.
    fn postgresql_streams(&self) {
        let hanging = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = hanging.local_addr().unwrap().to_string();
        let stream = |port: u16, to: &str| {
            format!(
                "[[stream]]\nlisten = ['127.0.0.1:{port}']\nhost = 'db.hsm.test'\ncert = {:?}\n\
                 protocol = 'postgresql'\nto = 'tcp://{to}'\n",
                self.machine.path("good.pem")
            )
        };
        self.configure(&(stream(5432, &address) + &stream(5433, "127.0.0.1:9443"))).success();
        for port in [5432, 5433] {
            self.machine.run(&format!(
                "echo startup | openssl s_client -starttls postgres -servername db.hsm.test \
                 -connect 127.0.0.1:{port} || true"
            ));
        }
        wait::eventually("both servers are reported", || {
            let findings = json("/readyz")["findings"].to_string();
            findings.matches("does not answer a PostgreSQL handshake").count() == 2
        });
        hanging.set_nonblocking(true).unwrap();
        let mut connections = Vec::new();
        wait::eventually("a probe notices the repair", || {
            for mut connection in hanging.incoming().map_while(Result::ok) {
                let _may_be_closed = connection.write_all(b"N");
                connections.push(connection);
            }
            !json("/readyz")["findings"].to_string().contains(&address)
        });
    }

    fn replacements(&self) {
        self.machine.run("echo 192.0.2.1 >bans");
        let site = self.site("a", "long", "respond:200") + &self.site("b", "good", "respond:200");
        self.configure(&format!("{site}deny-file = {:?}", self.machine.path("bans"))).success();
        for (chain, cause) in [
            ("broken-chain", "which is not in the file"),
            ("rekeyed", "with another key"),
            ("wrong-second", "\"CN=Lower\" was issued by"),
            ("old-bundle", "was issued by \"CN=Former\""),
            ("reversed", "begins with a CA"),
            ("client", "not for TLS servers"),
        ] {
            self.install("a", chain);
            let reload = self.proxy("reload");
            assert!(reload.code == Some(1) && reload.stderr.contains(cause), "{reload:?}");
            // Only the previous chain proves that the second intermediate is needed.
            self.expect(&[("stale", "a.hsm.test", cause)], (chain != "wrong-second").into());
            assert_eq!(self.visit("a"), "200");
        }
        for chain in ["unrelated", "direct", "unrelated", "superfluous"] {
            self.install("a", chain);
            self.proxy("reload").success();
            assert_eq!(self.visit("a"), "200");
        }
        self.install("b", "other-ca");
        self.proxy("reload").success();
        self.machine.run("cp root.crt ca.pem");
        self.install("b", "unrelated");
        self.proxy("reload").success();
        self.await_check(0, |_| true);
        self.install("b", "good");
        self.install("a", "alone");
        self.machine.run("mv bans moved");
        let all = [
            ("stale", "a.hsm.test", "the issuer \"CN=Issuer\""),
            ("stale-file", "b.hsm.test", "bans: No such file"),
        ];
        self.expect(&all, 1);
        self.install("a", "good");
        self.machine.run("mv moved bans");
        self.expect_repaired(&all);

        wait::eventually("the listing has the key of all three sites", || {
            self.proxy("certificates").success().matches("  www  ").count() == 3
        });
        let report = json("/status.json");
        let site = report["sites"].as_array().unwrap().iter().find(|it| it["name"] == "a.hsm.test");
        let certificate = &site.unwrap()["certificates"][0];
        assert!(certificate["key"] == "www" && certificate["issuer"] == "Issuer", "{report}");
    }

    fn directories_and_staples(&self) {
        self.machine.run("mkdir sites");
        let directory = format!(
            "[[site]]\nhost = '*'\ncert = '{}/'\nto = 'respond:200'\n",
            self.machine.path("sites").display()
        );
        // Only a new site is loaded with an unusable file.
        self.configure(&directory);
        let stapled = self.site("a", "good", "respond:200");
        self.configure(&format!("{directory}{stapled}ocsp = {:?}", self.machine.path("root.crt")));
        let all = [
            ("no-certificate", "*", "no certificate in this directory"),
            ("not-stapled", "a.hsm.test", "is not an OCSP response"),
        ];
        self.expect(&all, 0);
        self.machine.run("cp good.pem sites/x.hsm.test.pem; cp good.pem sites/y.hsm.test.pem");
        self.configure(&directory).success();
        assert_eq!([self.visit("x"), self.visit("never-served")], ["200", "000"]);
        self.machine.run("echo >sites/z.hsm.test.pem; cp expires-soon.pem sites/w.hsm.test.pem");
        assert_eq!([self.visit("z"), self.visit("w")], ["000", "200"]);
        self.machine.run("rm sites/x.hsm.test.pem");
        wait::eventually("the removal is reported", || {
            self.visit("x") == "000" && get("/status.json").contains("x.hsm.test.pem was removed")
        });
        assert!(!get("/readyz").contains("never-served"));
        self.proxy("reload").success();
        let report = get("/readyz");
        assert!(report.contains("z.hsm.test") && report.contains("w.hsm.test"), "{report}");
        self.machine.run("cp good.pem sites/z.hsm.test.pem; cp good.pem sites/w.hsm.test.pem");
        self.expect_repaired(&all);
    }

    /// The admin listener stands for a server without TLS.
    fn passthroughs(&self) {
        self.configure("[[passthrough]]\nhost = 'p.hsm.test'\nto = 'tcp://127.0.0.1:9443'")
            .success();
        wait::eventually("the server is reported", || {
            self.visit("p") == "000" && get("/readyz").contains("does not answer a TLS handshake")
        });
    }

    /// The application is the admin listener, which refuses unknown hosts like Django.
    fn upstreams(&self) {
        let tables = |keys: &str| {
            format!(
                "{}{}[[passthrough]]\nhost = 'p.hsm.test'\nto = 'tcp://127.0.0.1:3001'\n\
                 [[upstream]]\nname = 'app'\nservers = ['http://127.0.0.1:9443']\n\
                 host-header = 'app.test'\nhealth-check = 'http:/'\nhealth-interval = '200ms'\n\
                 {keys}",
                self.site("a", "good", "app"),
                self.site("b", "good", "http://127.0.0.1:3000"),
            )
        };
        let broken = tables("[timeouts]\nsign = '9s'");
        assert_eq!(self.configure(&broken).code, Some(1));
        assert_eq!([self.visit("p"), self.visit("b")], ["000", "502"]);
        let all = [
            ("requests-failing", "b.hsm.test", "5xx"),
            ("server-failing", ":3000", "refused"),
            ("server-failing", ":3001", "refused"),
            ("server-failing", "9443 of app", "unexpected status 421"),
            ("upstream-down", "a.hsm.test", "no server"),
            ("config-behind", "configuration", "need a restart"),
        ];
        self.expect(&all, 0);
        assert_eq!(self.visit("a"), "503");
        // This uses the 20 seconds for which `requests-failing` lasts.
        self.trust_stores();
        self.configure(&tables("health-host = 'localhost'")).success();
        let _passthrough = TcpListener::bind("127.0.0.1:3001").unwrap();
        let application = TcpListener::bind("127.0.0.1:3000").unwrap();
        std::thread::spawn(move || {
            for mut stream in application.incoming().map_while(Result::ok) {
                let _request = stream.read(&mut [0; 1024]);
                let _may_be_closed = stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n");
            }
        });
        self.expect_repaired(&all);
        assert_eq!(self.visit("a"), "200");
    }

    fn orders(&self) {
        let options = AuthorityOptions {
            http_port: 80,
            tls_port: 443,
            lifetime: 90 * 86_400,
            bad_nonces: 0,
            max_validation_delay: 0,
        };
        let directory = tempfile::tempdir().unwrap();
        let mut authority = Authority::prepare(AuthorityTools::find(), directory.path(), options);
        self.configure(
            &(authority.settings()
                + "[[site]]\nhost = 'a.example'\ncert = 'acme'\nto = 'respond:200'"),
        );
        let all = [
            ("no-certificate", "a.example", "no certificate yet"),
            ("renewal-failing", "a.example", "the last order failed: "),
        ];
        self.expect(&all, 1);
        authority.start();
        self.proxy("renew a.example");
        self.expect_repaired(&all);
        wait::eventually("the page has the next renewal", || {
            let report = json("/status.json");
            let next_month = report["now"].as_u64().unwrap() + 30 * 86_400_000;
            report["sites"]
                .as_array()
                .unwrap()
                .iter()
                .any(|it| it["renews-at"].as_u64() > Some(next_month))
        });
        self.configure("").success();
    }

    fn locked_account(&self) {
        let machine = self.machine;
        for n in 0..6 {
            machine.run(&format!("umask 077; echo 'wrong guess {n}' >guess"));
            assert_ne!(machine.hsm("--user web --password-file guess key list").code, Some(0));
        }
        machine.hsm_as("alice", "user logout web").success();
        let all = [("login-failing", "[hsm]", "too many wrong passwords")];
        self.expect(&all, 1);
        machine
            .hsm_as("alice", "user change-password web --new-password-file ../password")
            .success();
        self.expect_repaired(&all);
    }

    fn engines(&self) {
        let machine = self.machine;
        machine.stop_engines();
        self.expect(&[("engine-down", "engine-0", ""), ("not-ready", "proxy", "no engine")], 1);
        machine.configure_engines("[cluster]\n[[device]]\nname = 'unused'");
        machine.start_engines();
        wait::eventually("the proxy is ready", || json("/readyz")["ready"] == true);
        machine.stop_link();
        machine.run("mv ../unseal ../moved");
        let all = [
            ("device", "engine-0", "hsm-device-link is not connected"),
            ("engine-warning", "engine-0", "unseal: No such file"),
            ("store", "engine-0", "shared store is unreachable"),
        ];
        self.expect(&all, 1);
        machine.run("mv ../moved ../unseal");
        machine.stop_engines();
        machine.configure_engines("[cluster]");
        machine.restart();
        machine.await_store();
        self.expect_repaired(&all);
    }
}

impl Drop for Operator<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.machine.run("curl -s 127.0.0.1:9443/readyz || true"));
        }
    }
}

fn get(path: &str) -> String {
    let mut stream = TcpStream::connect("127.0.0.1:9443").unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}

fn json(path: &str) -> Value {
    serde_json::from_str(&get(path)).unwrap()
}

/// Returns the kinds whose count in the metrics `is_wanted`.
fn kinds(is_wanted: fn(u64) -> bool) -> BTreeSet<String> {
    let page = get("/metrics");
    let series = page
        .lines()
        .filter_map(|it| it.strip_prefix("hsm_proxy_findings{kind=\"")?.split_once("\"} "));
    series.filter(|it| is_wanted(it.1.parse().unwrap())).map(|it| it.0.to_owned()).collect()
}

#[test]
#[ignore = "needs privileged, etcd, nftables, iproute2, pebble"]
fn every_kind_of_finding_is_reported_everywhere_until_its_repair() {
    let cluster = fixture::start(with_one_etcd(1));
    let machine = cluster.machine(1);
    machine.enter_network();
    for line in [
        "key generate-asymmetric-pair ec --curve p256 --label rotated --usage tls-server",
        "cert csr --key rotated --dns a.hsm.test --out rotated.csr",
        "key generate-asymmetric-pair ec --curve p521 --label p521 --usage tls-server",
        "cert csr --key p521 --dns a.hsm.test --out p521.csr",
        "key rotate rotated --grace 12h",
    ] {
        machine.hsm_as("web", line).success();
    }
    machine.run(include_str!("findings/certificates.sh"));
    let base = fs::read_to_string(machine.path("proxy.toml")).unwrap();
    let base = base.replace(&format!("{}:443", machine.address()), "0.0.0.0:443");
    machine.write("proxy.toml", &base);
    machine.start_proxy();
    let operator = Operator { machine, base, covered: RefCell::default() };
    operator.expect_repaired(&[]);

    operator.new_sites_with_bad_certificates();
    operator.shortened_chains();
    operator.empty_roots();
    operator.postgresql_streams();
    operator.replacements();
    operator.directories_and_staples();
    operator.passthroughs();
    operator.upstreams();
    operator.orders();
    operator.locked_account();
    operator.engines();

    // These need load. The proxy's tests in `budget` and `slow_engines` cause them.
    let under_load = ["overload", "connection-limit", "upload-memory", "engine-slow"];
    operator.covered.borrow_mut().extend(under_load.map(String::from));
    // Only another process ends it. The proxy's test in `reload::unusable_files` causes it.
    operator.covered.borrow_mut().insert("upgrade-failed".to_owned());
    // It needs a CA for Merkle Tree Certificates. The proxy's test in `ml_dsa::merkle` causes it.
    operator.covered.borrow_mut().insert("post-quantum".to_owned());
    assert_eq!(*operator.covered.borrow(), kinds(|_| true));
    for kind in kinds(|_| true) {
        assert!(
            include_str!("../../../../docs/metrics.md").contains(&format!("`{kind}`")),
            "{kind}"
        );
    }
}
