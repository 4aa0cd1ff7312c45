//! The restricted account key, and the commands of `hsm-proxy acme`.

mod caa;
mod intruder;
mod mixed_releases;
mod orders;
mod p384;
mod relay;

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;

use hsm_e2e::front::replace;
use hsm_e2e::{
    Authority, AuthorityOptions, AuthorityTools, Stack, binary, run, sample_or_full, wait,
};
use tempfile::TempDir;

use super::{HOST, ProxyProcess, TIMEOUT};
use relay::Relay;

/// A proxy that is not started yet, its engines, and Pebble behind a relay.
struct Fixture {
    proxy: ProxyProcess,
    stack: Stack,
    authority: Authority,
    relay: Arc<Relay>,
    directory: TempDir,
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let proxy = ProxyProcess::new(directory.path());
        let options = AuthorityOptions { bad_nonces: 0, ..proxy.options() };
        let mut authority = Authority::prepare(AuthorityTools::find(), directory.path(), options);
        authority.start();
        let relay = Relay::start(directory.path(), authority.address());
        let fixture = Self { proxy, stack: Stack::start(), authority, relay, directory };
        fixture.configure("account", "");
        fixture
    }

    /// Writes the configuration with this `account-key` and further sites.
    fn configure(&self, label: &str, sites: &str) {
        let direct = format!("https://localhost:{}", self.authority.address().port());
        let acme = self.authority.settings().replace(&direct, &self.relay.url(""));
        let acme = format!("{acme}challenge = 'http-01'\naccount-key = '{label}'\n{sites}");
        self.proxy.configure(&self.stack, "respond:200", &acme);
    }

    /// Configures a new account with a key as earlier releases generate it. Returns its URL.
    fn use_unrestricted_key(&self, label: &str) -> String {
        self.hsm(&format!(
            "key generate-asymmetric-pair ec --curve p256 --usage sign --label {label}"
        ));
        self.configure(label, "");
        self.acme("account", "(unrestricted)")
    }

    /// Runs a subcommand of `hsm-proxy acme`, which must print `expected`. Returns the account.
    #[track_caller]
    fn acme(&self, line: &str, expected: &str) -> String {
        let arguments: Vec<_> = ["acme"].into_iter().chain(line.split(' ')).collect();
        let output = self.proxy.command(&arguments).success();
        assert!(output.contains(expected), "{expected} is not in {output}");
        output.lines().next().unwrap().trim_start_matches("ACME account: ").to_owned()
    }

    fn hsm(&self, line: &str) -> String {
        run(self.stack.hsm_as("web").current_dir(self.path("")).args(line.split(' '))).success()
    }

    /// Deletes `state-dir` and the copies in the engines, so that the next start places an order.
    fn forget_certificates(&self) {
        _ = fs::remove_dir_all(self.path("acme"));
        let objects = self.hsm("object list");
        for label in objects.split(['"', ' ']).filter(|it| it.starts_with("acme-certificate:")) {
            self.hsm(&format!("object delete {label} --yes"));
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn start_proxy(&mut self) {
        self.proxy.start();
        self.proxy.await_served(&self.authority.root());
    }

    #[track_caller]
    fn renew(&self) {
        self.proxy.command(&["renew", HOST]).success();
    }

    /// Returns the number of accounts that Pebble has registered.
    fn accounts(&self) -> usize {
        fs::read_to_string(self.path("pebble.log")).unwrap().matches("accounts in memory").count()
    }
}

#[test]
#[ignore = "needs pebble"]
fn a_new_account_is_restricted_revokes_and_is_not_replaced_silently() {
    let mut fixture = Fixture::new();
    fixture.start_proxy();
    let first = fixture.acme("account", "key: account-restricted (restricted)");
    fs::write(fixture.path("old.pem"), fixture.proxy.certificate().unwrap()).unwrap();
    let revoke = format!("revoke {}", fixture.path("old.pem").display());
    fixture.acme(&format!("{revoke} --reason superseded"), "is revoked");
    fixture.acme(&revoke, "was already revoked");
    let foreign = fixture.proxy.command(&["acme", "revoke", fixture.stack.ca().to_str().unwrap()]);
    assert!(foreign.code == Some(1) && foreign.stderr.contains("CA responded"), "{foreign:?}");
    let audit = fixture.stack.state_dir().display();
    let audit = fixture.hsm(&format!("audit tail --count 500 --dir {audit}/engine/audit"));
    assert!(audit.contains(&format!("new order for {HOST} www.{HOST};")), "{audit}");

    // Pebble forgets its accounts when it restarts.
    fixture.proxy.program = None;
    fixture.authority.stop();
    fixture.authority.start();
    let lost = format!("the account {first} is lost");
    assert!(fixture.proxy.command(&["check"]).success().contains(&lost));
    assert!(fixture.proxy.command(&["acme", "account"]).stderr.contains(&lost));
    assert_eq!(fixture.accounts(), 0);

    fixture.proxy.start();
    fixture.renew();
    let replaced = format!("the account {first} was replaced by https://");
    wait::eventually(&replaced, || fixture.proxy.log().contains(&replaced));
    assert!(fixture.proxy.command(&["check"]).success().contains(&replaced));
    fixture.proxy.program = None;
    fixture.proxy.start();
    let await_metric = |value: u8| {
        let line = format!("\nhsm_proxy_acme_account_replaced {value}\n");
        wait::until(&line, TIMEOUT, || fixture.proxy.metrics().contains(&line).then_some(()));
    };
    await_metric(1);
    assert_ne!(fixture.acme("account --accept", "(restricted)"), first);
    await_metric(0);
}

#[test]
#[ignore = "needs pebble"]
fn a_changed_or_added_contact_is_reported() {
    const CONTACT: &str = r#"["mailto:ops@a.example"]"#;
    let mut fixture = Fixture::new();
    fixture.start_proxy();
    let file = fixture.path("proxy.toml");
    let first = fs::read_to_string(&file).unwrap();
    // Pebble lists no contacts for the second account, like Let's Encrypt for all.
    for (key, registered) in [("'account'", CONTACT), ("'second'", "[]")] {
        let set = |to| replace(&file, first.replace("'account'", key).replace(CONTACT, to));
        let check = || fixture.proxy.command(&["check"]).success();
        set(registered);
        fixture.acme("account", "(restricted)");
        assert!(!check().contains("is not applied"));
        set("['mailto:new@a.example']");
        let warning = format!("is not applied: the account was registered with {registered}");
        assert!(check().contains(&warning));
        wait::eventually(&warning, || fixture.proxy.log().contains(&warning));
    }
}

#[test]
#[ignore = "needs pebble"]
fn a_rollover_survives_a_kill_before_and_after_each_request() {
    let mut fixture = Fixture::new();
    let engine = fixture.stack.engine_socket(0);
    // The full test also counts the requests to the engine.
    let relayed = sample_or_full(engine.clone(), fixture.path("relay.sock"));
    fixture.relay.forward_socket(&fixture.path("relay.sock"), engine.clone());
    fixture.start_proxy();
    let mut moved = Vec::new();
    for step in 0.. {
        // The relay would count the requests of a running proxy as steps.
        fixture.proxy.program = None;
        let account = fixture.use_unrestricted_key(&format!("account-{step}"));
        let text = fs::read_to_string(fixture.path("proxy.toml")).unwrap();
        let config = fixture.path("killed.toml");
        fs::write(&config, text.replace(engine.to_str().unwrap(), relayed.to_str().unwrap()))
            .unwrap();
        let mut restrict = Command::new(binary("hsm-proxy"));
        restrict.args(["acme", "restrict", "--config"]).arg(config).stdout(Stdio::null());
        if let Some(code) = fixture.relay.run_until(step, &mut restrict) {
            assert_eq!(code, 0);
            break;
        }
        fixture.start_proxy();
        fixture.renew();
        let state = fixture.proxy.command(&["acme", "account"]).success();
        moved.push(state.contains("(restricted)"));
        assert_eq!(fixture.acme("restrict", "(restricted)"), account, "step {step}");
        assert_eq!(fixture.accounts(), step + 2, "step {step} registered another account");
    }
    let before = moved.iter().filter(|is_moved| !**is_moved).count();
    println!("killed at {} steps, of which {before} precede the key change", moved.len());
    assert!(moved.is_sorted() && (1..moved.len()).contains(&before), "{moved:?}");
}

#[test]
#[ignore = "needs pebble"]
fn an_idle_proxy_answers_challenges_for_the_new_key_after_a_rollover() {
    let mut fixture = Fixture::new();
    fixture.use_unrestricted_key("account");
    fixture.start_proxy();
    let warns = || fixture.proxy.command(&["check"]).success().contains("is not restricted");
    assert!(warns());
    let response = || {
        let url = format!("http://{}/.well-known/acme-challenge/{:022}", fixture.proxy.plain, 0);
        let host = format!("Host: {HOST}");
        run(Command::new(&fixture.proxy.curl).args(["-fsS", "--noproxy", "*", "-H", &host, &url]))
            .success()
    };
    let old = response();
    fixture.acme("restrict", "(restricted)");
    let new =
        wait::until("another thumbprint", TIMEOUT, || Some(response()).filter(|it| *it != old));
    assert!(!warns());
    fixture.hsm("key delete account --yes");
    fixture.renew();
    assert_eq!((response(), fixture.accounts()), (new, 1));
}
