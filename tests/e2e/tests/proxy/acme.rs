//! `hsm-proxy run` gets its certificates from a certificate authority: Debian's `pebble`, which
//! refuses some valid nonces on purpose.

mod account;
mod authorities;
mod certbot;
mod changes;
mod check;
mod dead_names;
mod dns;
mod edits;
mod ip_addresses;
mod replacements;
mod sites;
mod streams;

use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use hsm_e2e::{
    Authority, AuthorityOptions, AuthorityTools, Program, Stack, Upstream, address, binary, run,
    tool, wait,
};
use rustix::process::Signal;

/// Time limit for a certificate, which takes seconds on an idle machine.
const TIMEOUT: Duration = Duration::from_secs(120);

const HOST: &str = "by-itself.example";

struct ProxyProcess {
    directory: PathBuf,
    tls: SocketAddr,
    plain: SocketAddr,
    admin: SocketAddr,
    curl: PathBuf,
    program: Option<Program>,
}

impl ProxyProcess {
    fn new(directory: &Path) -> Self {
        let [tls, plain, admin] = address::free();
        let curl = tool::require("curl");
        Self { directory: directory.to_owned(), tls, plain, admin, curl, program: None }
    }

    fn options(&self) -> AuthorityOptions {
        let http_port = self.plain.port();
        let tls_port = self.tls.port();
        AuthorityOptions {
            http_port,
            tls_port,
            lifetime: 3600,
            bad_nonces: 30,
            max_validation_delay: 0,
        }
    }

    /// Configures two sites: localhost with a certificate from a file, and one with ACME.
    fn configure(&self, stack: &Stack, to: &str, acme: &str) {
        self.configure_with(stack, to, acme, &format!("www.{HOST}"));
    }

    /// Like [`Self::configure`], with a custom second host name.
    fn configure_with(&self, stack: &Stack, to: &str, acme: &str, second: &str) {
        let state = stack.state_dir().display();
        let text = format!(
            "[proxy]\nlisten = [\"{}\"]\nredirect-listen = [\"{}\"]\nadmin-listen = \"{}\"\n\
             [timeouts]\nsign = '30s' # for the logins of commands on a busy machine\n\
             [hsm]\nengines = [\"{state}/run/engine-0.sock\", \"{state}/run/engine-1.sock\"]\n\
             user = \"web\"\npassword-file = \"{state}/secrets/web-password\"\n{acme}\n\
             [[site]]\nhost = \"localhost\"\ncert = \"{state}/localhost.pem\"\nto = \"{to}\"\n\
             [[site]]\nhost = [\"{HOST}\", \"{second}\"]\ncert = \"acme\"\nto = \"{to}\"\n",
            self.tls, self.plain, self.admin,
        );
        std::fs::write(self.directory.join("proxy.toml"), text).unwrap();
    }

    fn start(&mut self) {
        let mut command = Command::new(binary("hsm-proxy"));
        command
            .arg("run")
            .arg("--config")
            .arg(self.directory.join("proxy.toml"))
            .env("RUST_LOG", "info");
        let store = self.directory.join("trust-store.pem");
        command.envs(store.exists().then_some(("SSL_CERT_FILE", &store)));
        let log = File::options().create(true).append(true).open(self.log_file()).unwrap();
        self.program = Some(Program::start(command.stderr(log)));
        address::await_port("the proxy", self.tls);
    }

    fn log_file(&self) -> PathBuf {
        self.directory.join("proxy.log")
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.log_file()).unwrap()
    }

    fn certificate(&self) -> Option<String> {
        std::fs::read_to_string(self.directory.join(format!("acme/{HOST}.pem"))).ok()
    }

    fn curl(&self, host: &str, root: &Path) -> Command {
        let port = self.tls.port();
        let mut curl = Command::new(&self.curl);
        curl.args(["--silent", "--show-error", "--max-time", "60", "--noproxy", "*", "--cacert"])
            .arg(root);
        curl.args([
            "--resolve",
            &format!("{host}:{port}:127.0.0.1"),
            &format!("https://{host}:{port}/"),
        ]);
        curl
    }

    /// Waits until both hosts are served with a certificate of this root.
    #[track_caller]
    fn await_served(&self, root: &Path) {
        for host in [HOST.to_owned(), format!("www.{HOST}")] {
            wait::until("the site is served with its certificate", TIMEOUT, || {
                let served = run(&mut self.curl(&host, root));
                (served.code == Some(0)).then_some(())
            });
        }
    }

    fn metrics(&self) -> String {
        let mut curl = Command::new(&self.curl);
        curl.args([
            "--silent",
            "--max-time",
            "60",
            "--noproxy",
            "*",
            &format!("http://{}/metrics", self.admin),
        ]);
        run(&mut curl).success()
    }
}

/// Prints the logs of the proxy and the CA if the test failed.
impl Drop for ProxyProcess {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for name in ["proxy.log", "pebble.log"] {
                let log = std::fs::read_to_string(self.directory.join(name));
                eprintln!("{name}:\n{}", log.unwrap_or_default());
            }
        }
    }
}

/// The public key of the first certificate, by openssl.
fn public_key(certificate: &str, directory: &Path) -> String {
    let file = directory.join("looked-at.pem");
    std::fs::write(&file, certificate).unwrap();
    let openssl = tool::require("openssl");
    run(Command::new(openssl).args(["x509", "-noout", "-pubkey", "-in"]).arg(file)).success()
}

#[test]
#[ignore = "needs pebble"]
fn renew_works_while_the_configuration_on_disk_is_invalid() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let mut proxy = ProxyProcess::new(directory.path());
    let options = AuthorityOptions { bad_nonces: 0, ..proxy.options() };
    let mut authority = Authority::prepare(AuthorityTools::find(), directory.path(), options);
    authority.start();
    proxy.configure(&stack, "respond:200", &authority.settings());
    proxy.start();
    proxy.await_served(&authority.root());
    let first = proxy.certificate();

    let file = directory.path().join("proxy.toml");
    std::fs::write(&file, "[[site").unwrap();
    assert!(proxy.command(&["renew", HOST]).success().contains("renewed until"));
    assert_ne!(proxy.certificate(), first);
    std::fs::remove_file(&file).unwrap();
    assert!(proxy.command(&["renew", "--all", "--dry-run"]).success().contains("succeeded"));
    let accept = proxy.command(&["accept", "0123456789abcdef"]);
    assert!(accept.code == Some(1) && accept.stderr.contains("refused no change"), "{accept:?}");
}

#[test]
#[ignore = "needs pebble"]
fn tls_alpn_issues_and_renews_a_certificate_with_a_new_key_while_serving() {
    let tools = AuthorityTools::find();
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let upstream = Upstream::start();
    let mut proxy = ProxyProcess::new(directory.path());
    let options = AuthorityOptions { lifetime: 60, ..proxy.options() };
    let mut authority = Authority::prepare(tools, directory.path(), options);
    authority.start();
    proxy.configure(&stack, &upstream.url(), &authority.settings());
    proxy.start();
    let root = authority.root();
    proxy.await_served(&root);
    let first = proxy.certificate().unwrap();
    assert_eq!(first.matches("BEGIN CERTIFICATE").count(), 2, "the chain without the root");
    assert!(!first.contains("PRIVATE"));

    // Renewal happens at half of the one-minute lifetime, as for all short-lived certificates.
    wait::until("the certificate is renewed while the site is served", TIMEOUT, || {
        run(&mut proxy.curl(HOST, &root)).success();
        proxy.certificate().filter(|current| *current != first)
    });
    let second = proxy.certificate().unwrap();
    assert_ne!(
        public_key(&first, directory.path()),
        public_key(&second, directory.path()),
        "the renewal must use a new key"
    );
    proxy.await_served(&root);
    let metrics = proxy.metrics();
    assert!(
        metrics.contains(&format!("hsm_proxy_acme_last_attempt_success{{site=\"{HOST}\"}} 1\n")),
        "{metrics}"
    );

    // The state directory contains only the expected files, and no challenge's key is left.
    let mut names: Vec<_> = std::fs::read_dir(directory.path().join("acme"))
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    assert_eq!(names.pop().unwrap(), "served");
    assert_eq!(names, ["json", "lock", "pem"].map(|kind| format!("{HOST}.{kind}")));
}

#[test]
#[ignore = "needs pebble"]
fn ca_failures_affect_no_other_site_and_http_01_eventually_succeeds() {
    let tools = AuthorityTools::find();
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let upstream = Upstream::start();
    let mut proxy = ProxyProcess::new(directory.path());
    let mut authority = Authority::prepare(tools, directory.path(), proxy.options());
    let settings = format!("{}challenge = \"http-01\"\n", authority.settings());
    proxy.configure(&stack, &upstream.url(), &settings);

    // The authority is not running: the other site is served, and this one is refused.
    proxy.start();
    wait::until("the log reports that the CA is unreachable", TIMEOUT, || {
        proxy.log().contains("localhost can't be reached").then_some(())
    });
    run(&mut proxy.curl("localhost", &stack.ca())).success();
    assert_ne!(run(&mut proxy.curl(HOST, &stack.ca())).code, Some(0));
    wait::eventually("the refusal is logged and counted", || {
        proxy.log().contains("category=\"no-certificate\"")
            && proxy.metrics().contains("hsm_proxy_handshakes_total{result=\"no-certificate\"} 1\n")
    });

    // The authority starts, but one of the names has another server's address.
    authority.set_address(&format!("www.{HOST}."), Some("127.0.0.2"));
    authority.start();
    wait::until("the log reports a failed validation", TIMEOUT, || {
        proxy.log().contains(&format!("could not validate www.{HOST}")).then_some(())
    });
    // The other name does not wait for it.
    wait::until("the main name is served", TIMEOUT, || {
        (run(&mut proxy.curl(HOST, &authority.root())).code == Some(0)).then_some(())
    });
    wait::eventually("check reports the missing name", || {
        let report = proxy.command(&["check"]);
        report.code == Some(1) && report.stdout.contains(&format!("lacks www.{HOST}; the last"))
    });
    assert!(!proxy.log().contains("another challenge"), "the configured one must be kept");
    authority.set_address(&format!("www.{HOST}."), None);
    proxy.await_served(&authority.root());

    // Without the authority the existing certificate is served, even after a restart.
    let root = authority.root();
    authority.stop();
    proxy.program = None;
    proxy.start();
    proxy.await_served(&root);
    let report = run(Command::new(binary("hsm-proxy"))
        .arg("check")
        .arg("--config")
        .arg(directory.path().join("proxy.toml")));
    assert_eq!(report.code, Some(0), "{report:?}");
    assert!(report.stdout.contains("acme.directory: localhost can't be reached"), "{report:?}");
    assert!(report.stdout.contains("key proven"), "{report:?}");
}

#[test]
#[ignore = "needs pebble"]
fn a_site_behind_a_tls_terminating_front_needs_no_setting() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let mut proxy = ProxyProcess::new(directory.path());
    // The demo's proxy gets the CA's handshakes, and knows nothing of the challenge.
    let options = AuthorityOptions { tls_port: stack.address().port(), ..proxy.options() };
    let mut authority = Authority::prepare(AuthorityTools::find(), directory.path(), options);
    authority.start();
    proxy.configure(&stack, "respond:200", &authority.settings());
    proxy.start();
    proxy.await_served(&authority.root());

    proxy.program = None;
    proxy.start();
    proxy.command(&["renew", HOST]).success();
    let log = proxy.log();
    assert_eq!(log.matches("could not validate").count(), 1, "what worked is remembered: {log}");
    assert!(!log.contains("no new certificate"), "{log}");
}

#[test]
#[ignore = "needs pebble"]
fn an_order_outlives_a_killed_engine_and_a_killed_proxy() {
    let tools = AuthorityTools::find();
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let upstream = Upstream::start();
    let mut proxy = ProxyProcess::new(directory.path());
    let mut authority = Authority::prepare(
        tools,
        directory.path(),
        AuthorityOptions { max_validation_delay: 8, ..proxy.options() },
    );
    authority.start();
    proxy.configure(&stack, &upstream.url(), &authority.settings());
    proxy.start();
    let order = || {
        let state =
            std::fs::read_to_string(directory.path().join(format!("acme/{HOST}.json"))).ok()?;
        state.contains("\"order\":\"https://").then_some(())
    };
    wait::until("an order is under way", TIMEOUT, order);
    stack.signal_engine(0, Signal::KILL);
    proxy.program = None;
    let under_way = proxy.certificate().is_none();
    proxy.start();
    proxy.await_served(&authority.root());
    assert!(under_way, "the order finished before the proxy was killed");
    assert!(proxy.log().contains("resuming an earlier order"), "{}", proxy.log());
}
