//! Nothing that an intruder leaves under the proxy's crypto user stays in use after the recovery
//! that `docs/threat-model.md` describes.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::hmac;
use hsm_e2e::front::configuration;
use hsm_e2e::{
    CommandOutput, ProxyProcess, Stack, Upstream, address, binaries, binary, run, self_signed,
    tool, wait, write_private,
};
use keycore_client::blocking::Client;
use keycore_wire::{
    FindKey, Hash, KeyInfo, KeySelector, ListKeys, ListObjects, ListSharedKeys, MAX_PAGE,
    ObjectFilter, SignData, SignMechanism,
};
use rustix::process::Signal;
use serde_json::Value;

use super::log_in;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The first bytes of a ticket, which identify its key.
type TicketKeyName = Vec<u8>;

struct Fixture {
    stack: Stack,
    upstream: Upstream,
    directory: tempfile::TempDir,
    period: u64,
}

impl Fixture {
    /// Starts the engines, and waits until the proxy of `dev` has generated its ticket keys.
    fn start() -> Self {
        let stack = Stack::start();
        let upstream = Upstream::start();
        let period = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() / 21_600;
        let fixture = Self { stack, upstream, directory: tempfile::tempdir().unwrap(), period };
        let next = fixture.ticket_label(1);
        wait::until("the ticket keys exist", TIMEOUT, || {
            fixture.keys().iter().any(|key| key.label.as_str() == next).then_some(())
        });
        fs::write(fixture.file("secret"), [0xa5; 32]).unwrap();
        fixture
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn ticket_label(&self, offset: i64) -> String {
        format!("hsm-proxy-tickets-{}", self.period.saturating_add_signed(offset))
    }

    /// Runs `hsm` as the proxy's user in the test's directory, and returns the result's data.
    #[track_caller]
    fn web(&self, arguments: &str) -> Value {
        let mut hsm = self.stack.hsm_with_password("web");
        hsm.current_dir(self.directory.path()).args(["--output", "json"]);
        run(hsm.args(arguments.split_whitespace())).json()["data"].take()
    }

    #[track_caller]
    fn import_ticket_key(&self, offset: i64, options: &str) {
        let label = self.ticket_label(offset);
        self.web(&format!(
            "key import --form generic-secret --usage sign --file secret --label {label} {options}"
        ));
    }

    #[track_caller]
    fn generate_ticket_key(&self, offset: i64, options: &str) {
        let label = self.ticket_label(offset);
        self.web(&format!(
            "key generate-symmetric generic-secret --usage sign --label {label} {options}"
        ));
    }

    fn keys(&self) -> Vec<KeyInfo> {
        log_in(&self.stack, "web").call(&ListKeys { after: None, limit: MAX_PAGE }).unwrap().keys
    }

    /// Starts a proxy that logs to the file `proxy.log`.
    fn start_logging_proxy(&self) -> ProxyProcess {
        let mut command = Command::new(binary("hsm-proxy"));
        command.stderr(fs::File::create(self.file("proxy.log")).unwrap());
        let [address] = address::free();
        let to = self.upstream.url();
        ProxyProcess::start_with_command(command, address, &self.stack, self.directory.path(), &to)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.file("proxy.log")).unwrap()
    }

    /// Returns a timestamp that is later than everything in the engines so far.
    fn next_second(&self) -> String {
        let now = || {
            let marker = self.web("object create --class data --label marker --file secret");
            self.web("object delete marker --yes");
            marker["created_at"].as_str().unwrap().to_owned()
        };
        let first = now();
        wait::until("the next second", TIMEOUT, || Some(now()).filter(|now| *now != first))
    }

    fn recover(&self, output: &str, since: &str) -> CommandOutput {
        if !self.file("new-password").exists() {
            write_private(&self.file("new-password"), "the operator's new password");
        }
        let mut hsm = self.stack.hsm_with_password("admin");
        hsm.args(["--output", output, "user", "recover", "web", "--since", since]);
        run(hsm.arg("--new-password-file").arg(self.file("new-password")))
    }

    /// Replaces the password file of the proxies.
    fn install_password(&self, file: &str) {
        let staged = self.stack.password_file("staged");
        fs::copy(self.file(file), &staged).unwrap();
        fs::rename(staged, self.stack.password_file("web")).unwrap();
    }

    /// Runs a command from the report in a shell, with options that answer its prompts.
    #[track_caller]
    fn run_suggested_command(&self, line: &str) {
        let confirms = [" delete ", " site remove "].iter().any(|word| line.contains(word));
        let (user, options) = match (line.contains("--user=web"), confirms) {
            (true, true) => ("web", "--yes"),
            (true, false) => ("web", ""),
            (false, _) => ("admin", "--user admin"),
        };
        let mut shell = Command::new("/bin/sh");
        shell.arg("-c").arg(format!("{line} {options} --password-file \"$0\""));
        shell.arg(self.stack.password_file(user)).env("PATH", binaries());
        let hsm = self.stack.hsm();
        shell.envs(hsm.get_envs().filter_map(|(name, value)| Some((name, value?))));
        run(&mut shell).success();
    }

    /// Derives the name of a ticket key from its secret, as any client of the user can.
    fn ticket_key_name(&self, client: &mut Client, offset: i64) -> TicketKeyName {
        let key = KeySelector::Label(self.ticket_label(offset).parse().unwrap());
        let request = SignData {
            key: client.call(&FindKey { key }).unwrap().id,
            mechanism: SignMechanism::Hmac(Hash::Sha256),
            prehashed: false,
            data: b"hsm-proxy session tickets, version 1",
        };
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &client.call(&request).unwrap().bytes);
        hmac::sign(&secret, b"name").as_ref()[..16].to_vec()
    }
}

/// Makes a TLS 1.2 handshake, and returns the output of openssl.
fn handshake(proxy: SocketAddr, session: Option<(&str, &Path)>) -> String {
    let mut openssl = Command::new(tool::require("openssl"));
    openssl.args(["s_client", "-tls1_2", "-servername", "localhost", "-connect"]);
    openssl.arg(proxy.to_string()).stdin(Stdio::null());
    if let Some((option, file)) = session {
        openssl.arg(option).arg(file);
    }
    run(&mut openssl).stdout
}

/// Returns the name of the key of a new ticket; `None` if the handshake fails.
fn issued_ticket(proxy: SocketAddr) -> Option<TicketKeyName> {
    let output = handshake(proxy, None);
    let (_, dump) = output.split_once("TLS session ticket:")?.1.split_once("0000 - ")?;
    dump.split([' ', '-']).take(16).map(|byte| u8::from_str_radix(byte, 16).ok()).collect()
}

#[track_caller]
fn await_certificate(proxy: SocketAddr, file: &Path) {
    let pem = fs::read_to_string(file).unwrap();
    let (leaf, _) = pem.split_once("-----END").unwrap();
    wait::until("the certificate is served", TIMEOUT, || {
        handshake(proxy, None).contains(leaf).then_some(())
    });
}

fn strings(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().unwrap().iter().map(|text| text.as_str().unwrap())
}

/// Returns `KIND LABEL` for each entry of a list in the report.
fn entries(list: &Value) -> Vec<String> {
    let entry = |entry: &Value| {
        format!("{} {}", entry["kind"].as_str().unwrap(), entry["label"].as_str().unwrap())
    };
    list.as_array().unwrap().iter().map(entry).collect()
}

/// Makes every kind of lasting change that a crypto user can make.
fn break_in(fixture: &Fixture) {
    let openssl = tool::require("openssl");
    for name in ["site", "account", "acme", "approval"] {
        self_signed(&openssl, fixture.directory.path(), name);
    }
    fixture.generate_ticket_key(2, "");
    fixture.generate_ticket_key(3, "--without destroyable");
    fixture.generate_ticket_key(4, "");
    fixture.generate_ticket_key(5, "");
    fixture.import_ticket_key(1460, "");
    for command in [
        &format!("key rotate {} --keep", fixture.ticket_label(4)),
        &format!("key rotate {} --grace 30d", fixture.ticket_label(5)),
        "key import --usage tls-server --label $(id);' --file site.key --share-with ca",
        "key import --usage sign --label hsm-proxy-acme-account --file account.key",
        "key import --usage tls-server --label hsm-proxy-acme-c.test-p256 --file acme.key \
         --without destroyable",
        "site add localhost --cert site.pem --replace",
        "site add *.c.test --acme",
        "object create --label site-ca --file site.pem",
        "object create --class data --label acme-tls:c.test --file secret",
        "key share localhost --with ca",
        "key rotate localhost --grace 1d",
        "user change-quorum token-sign register --key approval.key",
    ] {
        fixture.web(command);
    }
}

#[test]
fn nothing_of_an_intruder_is_in_use_after_the_recovery() {
    let fixture = Fixture::start();
    let own_certificate = fixture.stack.state_dir().join("localhost.pem");
    fs::copy(&own_certificate, fixture.file("own.pem")).unwrap();
    fixture.web("site add localhost --cert own.pem");
    let directory = fixture.directory.path();
    let to = fixture.upstream.url();
    let second_proxy = ProxyProcess::start_with(&fixture.stack, directory, &to, |text, _| {
        text.replace(&fixture.file("localhost.pem").display().to_string(), "cluster")
    });
    let site_key = fixture.web("key info localhost")["id"].take();
    let since = fixture.next_second();

    break_in(&fixture);
    let mut intruder = log_in(&fixture.stack, "web");
    let known = [0, 1].map(|offset| fixture.ticket_key_name(&mut intruder, offset));
    await_certificate(second_proxy.address, &fixture.file("site.pem"));
    let proxies = [second_proxy.address, fixture.stack.address()];
    for proxy in proxies {
        wait::until("the intruder knows the key of new tickets", TIMEOUT, || {
            issued_ticket(proxy).filter(|name| known.contains(name))
        });
    }
    let session = fixture.file("session");
    handshake(second_proxy.address, Some(("-sess_out", &session)));
    let resumes = |proxy| handshake(proxy, Some(("-sess_in", &session))).contains("Reused, TLS");
    assert!(proxies.into_iter().all(resumes));
    write_private(&fixture.file("stolen-password"), "the intruder's password");
    fixture.web("user change-password --new-password-file stolen-password");

    let report = fixture.recover("json", &since).json()["data"].take();
    assert!(intruder.call(&ListKeys { after: None, limit: 1 }).is_err());
    let mut stolen = fixture.stack.hsm();
    stolen.args(["key", "list", "--user", "web", "--password-file"]);
    assert_eq!(run(stolen.arg(fixture.file("stolen-password"))).code, Some(77));
    // The proxies drop the old keys even while they can't log in.
    wait::until("no old ticket is accepted", TIMEOUT, || {
        (!proxies.into_iter().any(resumes)).then_some(())
    });
    fixture.install_password("new-password");

    assert_eq!(
        entries(&report["recent"]),
        [
            "share $(id);'",
            "object acme-tls:c.test",
            "object site-ca",
            "object site:*.c.test",
            "object site:localhost",
            "key $(id);'",
            "key hsm-proxy-acme-account",
            "key hsm-proxy-acme-c.test-p256",
            "key localhost",
            "key localhost",
        ]
    );
    assert_eq!(entries(&report["undetermined"]), ["share localhost", "approval-key web"]);
    let findings = ["undetermined", "recent"].map(|group| report[group].as_array().unwrap());
    for finding in findings.into_iter().flatten() {
        strings(&finding["restore"]).chain(strings(&finding["remove"])).for_each(|line| {
            fixture.run_suggested_command(line);
        });
    }
    fixture.web("site add localhost --cert own.pem");

    // Both proxies share a new ticket key, without a restart.
    await_certificate(second_proxy.address, &own_certificate);
    wait::until("the proxies share a new ticket key", TIMEOUT, || {
        let [first, second] = proxies.map(issued_ticket);
        first.filter(|name| Some(name) == second.as_ref() && !known.contains(name))
    });
    assert!(!proxies.into_iter().any(resumes));

    // The versions that were kept are disabled at once, and deleted during the command or later.
    let kept = fixture.ticket_label(4);
    let retired = ["scheduled", "deleted"].map(|it| report["ticket_keys"][it].as_array().unwrap());
    assert!(!retired[0].is_empty());
    assert_eq!(retired.into_iter().flatten().filter(|key| key["label"] == kept).count(), 2);
    for key in fixture.keys() {
        let label = key.label.as_str();
        assert!(key.is_confined(), "{key:?}");
        if label == "localhost" {
            assert_eq!(site_key, key.id.to_string());
            assert!(
                !key.attributes.has(keycore_wire::Attribute::Destroyable),
                "the site's key must not be destroyable"
            );
        } else if label == kept {
            assert!(!key.attributes.has_any(keycore_wire::Attributes::USAGES), "{key:?}");
        } else {
            assert!([0, 1].map(|offset| fixture.ticket_label(offset)).contains(&label.to_owned()));
        }
    }
    let shared = log_in(&fixture.stack, "ca").call(&ListSharedKeys { after: None, limit: 1 });
    assert_eq!(shared.unwrap().keys, []);
    let all = ListObjects { which: ObjectFilter::All, after: None, limit: MAX_PAGE };
    let objects = log_in(&fixture.stack, "web").call(&all).unwrap().objects;
    let mut labels: Vec<_> = objects.iter().map(|object| object.content.label.as_str()).collect();
    labels.sort_unstable();
    assert_eq!(labels, ["site:localhost", "sites:removed"]);
    let users = fixture.web("user list");
    assert!(users["users"].as_array().unwrap().iter().all(|user| user["approval_key"].is_null()));

    let audit = fixture.stack.state_dir().join("engine/audit");
    let arguments = report["audit_command"].as_str().unwrap().split(' ').skip(1);
    let changes = run(fixture.stack.hsm().args(arguments).arg("--dir").arg(audit)).success();
    assert!(changes.contains("ReplaceObject") && changes.contains("ShareKey"), "{changes}");
}

#[test]
fn a_proxy_replaces_planted_ticket_keys() {
    let mut fixture = Fixture::start();
    // Otherwise this proxy could replace the keys first.
    fixture.stack.proxy().signal(Signal::STOP);
    for offset in [0, 1] {
        fixture.web(&format!("key delete {} --yes", fixture.ticket_label(offset)));
    }
    fixture.import_ticket_key(-1, "");
    fixture.import_ticket_key(0, "");
    fixture.generate_ticket_key(1, "--with extractable");
    let planted = fixture.ticket_key_name(&mut log_in(&fixture.stack, "web"), 0);

    let second_proxy = fixture.start_logging_proxy();
    wait::until("all three keys are reported", TIMEOUT, || {
        (fixture.log().matches("deleted an untrusted ticket key").count() == 3).then_some(())
    });
    let replaced = fixture.ticket_key_name(&mut log_in(&fixture.stack, "web"), 0);
    assert_ne!(replaced, planted);
    assert_eq!(issued_ticket(second_proxy.address), Some(replaced));
    assert!(fixture.keys().iter().all(KeyInfo::is_confined));
    fixture.stack.proxy().signal(Signal::CONT);
}

#[test]
fn undeletable_ticket_keys_are_reported_and_renamed_site_keys_survive() {
    let mut fixture = Fixture::start();
    fixture.stack.proxy().signal(Signal::STOP);
    for offset in [0, 1] {
        fixture.web(&format!("key delete {} --yes", fixture.ticket_label(offset)));
    }
    fixture.import_ticket_key(0, "--without destroyable,modifiable");
    let planted = fixture.ticket_key_name(&mut log_in(&fixture.stack, "web"), 0);
    let renamed = fixture.ticket_label(-1);
    fixture.web(&format!("key set-attribute localhost --label {renamed}"));

    let second_proxy = fixture.start_logging_proxy();
    wait::until("the proxy has checked all three periods", TIMEOUT, || {
        (fixture.keys().len() == 3).then_some(())
    });
    wait::eventually("the problem is logged", || fixture.log().contains("and can't be deleted"));
    assert!(issued_ticket(second_proxy.address).is_some_and(|name| name != planted));

    let report = fixture.recover("table", &fixture.next_second());
    assert_eq!(report.code, Some(1), "{report:?}");
    let remaining = format!("ticket key NOT deleted: {}", fixture.ticket_label(0));
    for expected in [&remaining, "it is disabled", &format!("  key {renamed} (")] {
        assert!(report.stdout.contains(expected), "{expected}: {report:?}");
    }
    fixture.install_password("new-password");
    wait::until("the site's key still signs", TIMEOUT, || issued_ticket(second_proxy.address));
    fixture.stack.proxy().signal(Signal::CONT);
}

#[test]
fn recovery_requires_a_crypto_user_a_past_time_and_the_quorum() {
    let fixture = Fixture::start();
    write_private(&fixture.file("new-password"), "the operator's new password");
    let hsm = |user: &str, arguments: &str| {
        let mut hsm = fixture.stack.hsm();
        hsm.current_dir(fixture.directory.path()).args(["--user", user]);
        run(hsm.args(arguments.split_whitespace()))
    };
    let admin_password =
        format!("--password-file {}", fixture.stack.password_file("admin").display());
    hsm("admin", &format!("login {admin_password}")).success();
    let recover = |name, since| {
        format!("user recover {name} --since {since} --new-password-file new-password")
    };
    for (name, since, code) in [("admin", "1d", 1), ("nobody", "1d", 1), ("web", "2999-01-01", 2)] {
        assert_eq!(hsm("admin", &recover(name, since)).code, Some(code), "{name} {since}");
    }

    let approvers = ["ann", "ben"];
    for name in approvers {
        self_signed(&tool::require("openssl"), fixture.directory.path(), name);
        hsm("admin", &format!("user create {name} --role admin --new-password-file new-password"))
            .success();
        let register = "--password-file new-password user change-quorum token-sign register";
        hsm(name, &format!("{register} --key {name}.key")).success();
    }
    hsm("admin", "quorum token-sign set-quorum-value --service user --value 2").success();
    let before = fixture.keys();
    let recover = recover("web", "1d");
    assert_eq!(hsm("admin", &recover).code, Some(77));
    let token =
        hsm("admin", &format!("--output json quorum token-sign generate -- {recover}")).json();
    assert_eq!(fixture.keys(), before, "nothing has changed so far");
    for name in approvers {
        let id = token["data"]["token"].as_str().unwrap();
        hsm(name, &format!("--password-file new-password quorum approve {id} --key {name}.key"))
            .success();
    }
    let report = hsm("admin", &recover).success();
    assert!(report.contains("ticket keys deleted: 2"), "{report}");
}

#[test]
fn check_warns_of_imported_acme_keys() {
    let fixture = Fixture::start();
    let [listen, authority] = address::free();
    let certificate = fixture.stack.state_dir().join("localhost.pem");
    let to = fixture.upstream.url();
    let text = format!(
        "{}[[site]]\nhost = \"c.test\"\ncert = \"acme\"\nto = \"{to}\"\n\
         [acme]\nterms-agreed = true\ndirectory = \"https://{authority}/dir\"\nstate-dir = {:?}\n",
        configuration(&fixture.stack, &certificate, listen, &to),
        fixture.directory.path(),
    );
    fs::write(fixture.file("proxy.toml"), text).unwrap();
    let check = || {
        run(Command::new(binary("hsm-proxy"))
            .args(["check", "--config"])
            .arg(fixture.file("proxy.toml")))
    };
    assert!(!check().success().contains("imported"));

    for name in ["account", "c.test"] {
        self_signed(&tool::require("openssl"), fixture.directory.path(), name);
    }
    fixture.web("key import --usage sign --label hsm-proxy-acme-account --file account.key");
    fixture
        .web("key import --usage tls-server --label hsm-proxy-acme-c.test-p384 --file c.test.key");
    let report = check().stdout;
    for expected in [
        "acme.account-key: the key hsm-proxy-acme-account was imported",
        "acme: c.test: the key hsm-proxy-acme-c.test-p384 was imported",
        "c.test.pem is missing, imported or extractable",
    ] {
        assert!(report.contains(expected), "{expected}: {report}");
    }
}
