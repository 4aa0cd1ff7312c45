//! Certificates that clients could not use, with real engines. The proxy keeps using the former
//! certificate where possible, and the log, `/readyz`, the metrics, the status page and
//! `hsm-proxy check` all report the problem.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use hsm_e2e::front::{configuration, replace};
use hsm_e2e::{
    CommandOutput, OpensslAuthority, Program, Stack, Upstream, address, binary,
    expired_certificate, run, self_signed, tool, wait,
};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

/// `hsm-proxy run` with an admin listener and a log that the test can read.
struct MonitoredProxy {
    _program: Program,
    /// The site's certificate.
    served: PathBuf,
    file: PathBuf,
    log: PathBuf,
    address: SocketAddr,
    admin: SocketAddr,
}

impl MonitoredProxy {
    /// Starts the proxy with a copy of this certificate.
    fn start(stack: &Stack, directory: &Path, to: &str, certificate: &Path) -> Self {
        let [address, admin] = address::free();
        let [served, file, log] =
            ["served.pem", "proxy.toml", "log"].map(|name| directory.join(name));
        std::fs::copy(certificate, &served).unwrap();
        let text = configuration(stack, &served, address, to);
        std::fs::write(
            &file,
            text.replace("[proxy]\n", &format!("[proxy]\nadmin-listen = \"{admin}\"\n")),
        )
        .unwrap();
        let out = File::create(&log).unwrap();
        let err = File::options().append(true).open(&log).unwrap();
        let mut command = Command::new(binary("hsm-proxy"));
        command
            .arg("run")
            .arg("--config")
            .arg(&file)
            .stdout(Stdio::from(out))
            .stderr(Stdio::from(err));
        let program = Program::start(&mut command);
        address::await_port("the proxy", admin);
        Self { _program: program, served, file, log, address, admin }
    }

    fn admin(&self, path: &str) -> String {
        let mut stream = TcpStream::connect(self.admin).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    fn json(&self, path: &str) -> Value {
        let response = self.admin(path);
        let (_, body) = response.split_once("\r\n\r\n").unwrap();
        serde_json::from_str(body).unwrap_or_else(|error| panic!("{error}: {response}"))
    }

    fn check(&self) -> CommandOutput {
        run(Command::new(binary("hsm-proxy")).arg("check").arg("--config").arg(&self.file))
    }

    fn await_metric(&self, expected: &str) {
        wait::until(expected, TIMEOUT, || self.admin("/metrics").contains(expected).then_some(()));
    }

    /// Waits for this problem and checks that all five places report it with `reason`.
    #[track_caller]
    fn assert_problem(&self, problem: &str, reason: &str) {
        self.await_metric(&format!(
            "hsm_proxy_site_problem{{site=\"localhost\",problem=\"{problem}\"}} 1\n"
        ));
        for path in ["/readyz", "/status.json"] {
            let report = self.json(path);
            let entry =
                if path == "/readyz" { &report["problems"][0] } else { &report["sites"][0] };
            assert_eq!(entry["problem"], problem, "{path}: {report}");
            assert!(entry["text"].as_str().unwrap().contains(reason), "{path}: {report}");
        }
        wait::until("a line in the log", TIMEOUT, || {
            let log = std::fs::read_to_string(&self.log).unwrap();
            log.lines().any(|line| line.contains("ERROR") && line.contains(reason)).then_some(())
        });
        let checked = self.check();
        assert_eq!(checked.code, Some(1), "{}", checked.stdout);
        assert!(checked.stdout.contains("FAILED  localhost") && checked.stdout.contains(reason));
    }

    /// Waits until no problem is reported.
    fn await_healthy(&self) {
        self.await_metric("hsm_proxy_stale_certificates 0\n");
        self.await_metric("hsm_proxy_failing_sites 0\n");
        wait::until("the proxy is ready", TIMEOUT, || {
            self.admin("/readyz").starts_with("HTTP/1.1 200").then_some(())
        });
        self.check().success();
    }

    /// Whether a new client gets this certificate.
    fn serves(&self, openssl: &Path, certificate: &Path) -> bool {
        let address = self.address.to_string();
        let mut client = Command::new(openssl);
        client.args(["s_client", "-connect", &address, "-servername", "localhost"]);
        let shown = run(&mut client).stdout;
        let text = std::fs::read_to_string(certificate).unwrap();
        // Look for one line from the middle of the PEM.
        shown.contains(text.lines().nth(4).unwrap())
    }
}

#[test]
fn a_bad_renewal_is_rejected_and_reported_everywhere() {
    let openssl = tool::require("openssl");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let upstream = Upstream::start();
    let good = stack.state_dir().join("localhost.pem");
    let proxy = MonitoredProxy::start(&stack, directory.path(), &upstream.url(), &good);
    proxy.await_healthy();

    // certbot's default is a new key at each renewal. The certificate is used as soon as an engine
    // has the key.
    let (key, renewed) = self_signed(&openssl, directory.path(), "renewed");
    replace(&proxy.served, std::fs::read(&renewed).unwrap());
    proxy.assert_problem("stale", "hsm key import");
    assert!(proxy.serves(&openssl, &good) && proxy.admin("/readyz").starts_with("HTTP/1.1 200"));
    let import = ["key", "import", "--label", "renewed", "--usage", "tls-server", "--file"];
    run(stack.hsm_as("web").args(import).arg(&key)).success();
    proxy.await_healthy();
    assert!(proxy.serves(&openssl, &renewed));

    replace(&proxy.served, expired_certificate(&key));
    proxy.assert_problem("stale", "expired on");
    assert!(proxy.serves(&openssl, &renewed));
    replace(&proxy.served, std::fs::read(&renewed).unwrap());
    proxy.await_healthy();
}

#[test]
fn a_rotated_site_key_is_reported_everywhere() {
    let openssl = tool::require("openssl");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let upstream = Upstream::start();
    let old =
        run(stack.hsm_as("web").args(["key", "info", "localhost", "--output", "json"])).json();
    let certificate = stack.state_dir().join("localhost.pem");
    let proxy = MonitoredProxy::start(&stack, directory.path(), &upstream.url(), &certificate);
    proxy.await_healthy();

    // The certificate must not outlive its key.
    run(stack.hsm_as("web").args(["key", "rotate", "localhost", "--grace", "12h"])).success();
    // A reload checks at once; otherwise this happens every minute.
    replace(&proxy.served, std::fs::read(&certificate).unwrap());
    proxy.await_metric("hsm_proxy_site_problem{site=\"localhost\",problem=\"key-ends\"} 1\n");
    let site = &proxy.json("/status.json")["sites"][0];
    assert_eq!((&site["problem"], &site["days-left"]), (&"key-ends".into(), &0.into()), "{site}");
    let checked = proxy.check().success();
    assert!(checked.contains("0 days left") && checked.contains("is deleted on"), "{checked}");
    assert!(run(stack.hsm_as("web").args(["key", "list"])).success().contains("DELETED AT"));

    // The engine does this when the grace period ends.
    let old = format!("id:{}", old["data"]["id"].as_str().unwrap());
    run(stack.hsm_as("web").args(["key", "delete", &old, "--yes"])).success();
    assert!(!proxy.serves(&openssl, &certificate), "a refused client triggers an immediate check");
    proxy.assert_problem("no-key", "the engines have no key");
    assert!(proxy.admin("/readyz").starts_with("HTTP/1.1 503"), "no site can be served");

    // A certificate for an existing key solves the problem.
    let (key, other) = self_signed(&openssl, directory.path(), "other");
    let import = ["key", "import", "--label", "other", "--usage", "tls-server", "--file"];
    run(stack.hsm_as("web").args(import).arg(&key)).success();
    replace(&proxy.served, std::fs::read(&other).unwrap());
    proxy.await_healthy();
}

#[test]
fn a_disabled_site_key_is_reported_everywhere_until_enabled() {
    let openssl = tool::require("openssl");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let upstream = Upstream::start();
    let certificate = stack.state_dir().join("localhost.pem");
    let proxy = MonitoredProxy::start(&stack, directory.path(), &upstream.url(), &certificate);
    proxy.await_healthy();
    run(stack.hsm_as("web").args(["key", "disable", "localhost", "--wait"])).success();
    wait::until("a refused client", TIMEOUT, || {
        (!proxy.serves(&openssl, &certificate)).then_some(())
    });
    proxy.assert_problem("no-key", "the key is disabled");
    run(stack.hsm_as("web").args(["key", "enable", "localhost"])).success();
    proxy.await_healthy();
    assert!(proxy.serves(&openssl, &certificate));
}

#[test]
fn a_renewal_that_loses_the_intermediates_is_logged() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let leaf = std::fs::read_to_string(stack.state_dir().join("localhost.pem")).unwrap();
    let leaf = leaf.split_inclusive("-----END CERTIFICATE-----\n").next().unwrap();
    let openssl = tool::require("openssl");
    OpensslAuthority::create(&openssl, directory.path()).issue("other", "DNS:other", "serverAuth");
    let [chain, other] = ["chain.pem", "other.crt"].map(|name| directory.path().join(name));
    std::fs::write(&chain, leaf.to_owned() + &std::fs::read_to_string(other).unwrap()).unwrap();
    let proxy = MonitoredProxy::start(&stack, directory.path(), "respond:200", &chain);
    replace(&proxy.served, leaf);
    wait::eventually("the warning is logged", || {
        std::fs::read_to_string(&proxy.log).unwrap().contains("no intermediate certificates")
    });
    let report = proxy.check().success();
    assert!(report.contains("no intermediate") && !report.contains("in use"), "{report}");
}

#[test]
fn the_hook_for_certbot_in_the_manual_works() {
    let openssl = tool::require("openssl");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let upstream = Upstream::start();
    let good = stack.state_dir().join("localhost.pem");
    let proxy = MonitoredProxy::start(&stack, directory.path(), &upstream.url(), &good);

    let manual = crate::testbed::read_page("tls.md");
    let (_, hook) = manual.split_once("```sh\n").unwrap();
    let (hook, _) = hook.split_once("```").unwrap();
    let hook = hook
        .replace(" web ", &format!(" web --password-file {:?} ", stack.password_file("web")))
        .replace("/etc/hsm-proxy/$site.pem", proxy.served.to_str().unwrap());
    let lineage = directory.path().join("live/localhost");
    std::fs::create_dir_all(&lineage).unwrap();
    // Twice with the same key, as with --reuse-key and when it is run by hand.
    let (key, certificate) = self_signed(&openssl, directory.path(), "certbot");
    std::fs::copy(key, lineage.join("privkey.pem")).unwrap();
    for name in ["cert.pem", "fullchain.pem"] {
        std::fs::copy(&certificate, lineage.join(name)).unwrap();
    }
    let run_hook = |engine: &Path| {
        let programs = binary("hsm").parent().unwrap().to_owned();
        let path = std::env::join_paths(
            [programs].into_iter().chain(std::env::split_paths(&std::env::var_os("PATH").unwrap())),
        );
        let mut shell = Command::new("sh");
        shell.args(["-c", &hook]).env("RENEWED_LINEAGE", &lineage).env("PATH", path.unwrap());
        run(shell.env("HSM_ENGINES", engine))
    };
    let without_engine = run_hook(&directory.path().join("missing.sock"));
    assert_eq!(without_engine.code, Some(69), "{without_engine:?}");
    assert_eq!(std::fs::read(&proxy.served).unwrap(), std::fs::read(&good).unwrap());
    for _ in 0..2 {
        run_hook(&stack.engine_socket(0)).success();
        wait::until("the renewed certificate", TIMEOUT, || {
            proxy.serves(&openssl, &certificate).then_some(())
        });
    }
    proxy.await_healthy();
}
