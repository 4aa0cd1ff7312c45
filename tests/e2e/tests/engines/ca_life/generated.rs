//! A generated history of a CA. After each event, the proxy and OpenSSL must agree with a model
//! about every client. `HSM_TEST_SEED` selects another history.
//!
//! The clock advances for `hsm`, the proxy and OpenSSL. The engines keep the real time.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::{env, fs};

use hsm_e2e::writers::Rng;
use hsm_e2e::{CommandOutput, Token, binary, run, sample_or_full, tool, wait};
use rustix::process::Signal;
use rustls::{ClientConfig, HandshakeKind};
use tempfile::TempDir;

use super::{Deployment, HOSTS};

/// No lifetime is a multiple of a step of the clock, so nothing expires during a check.
const STEP_DAYS: u64 = 16;
const LIST_DAYS: u64 = 30;
const CLIENT_DAYS: u64 = 60;
const CA_DAYS: u64 = 1825;

/// The keys of the intermediate use these in turn.
const ALGORITHMS: [&str; 3] = ["ec --curve p256", "ed25519", "ec --curve p384"];

/// The commands that would permanently stop a key from signing.
const FINAL_COMMANDS: [&str; 7] = [
    "key rotate",
    "key rotate --keep",
    "key rotate --grace 0s --yes",
    "key delete --yes",
    "key schedule-deletion",
    "key schedule-deletion --after 0s --yes",
    "key set-attribute --off sign",
];

#[derive(Debug, Clone, Copy)]
enum Event {
    Issue,
    /// The user web, with whom the key is shared, issues a certificate.
    IssueAsOtherUser,
    IssueThroughPkcs11,
    TryToStopKey,
    Revoke,
    Publish,
    PublishAll,
    Renew,
    ReplaceKey,
    BackUp,
    Restore,
    AdvanceClock,
}

struct Life {
    deployment: Deployment,
    offsite: TempDir,
    random: Rng,
    day: u64,
    /// For each key of the intermediate, the day of its last list.
    published_on: Vec<u64>,
    key_ids: Vec<String>,
    clients: Vec<Client>,
    backup: String,
}

struct Client {
    config: Arc<ClientConfig>,
    key: usize,
    issued_on: u64,
    revocation: Revocation,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Revocation {
    None,
    Recorded,
    BackedUp,
    Published,
}

impl Life {
    fn new(seed: u64) -> Self {
        let offsite = tempfile::tempdir().unwrap();
        let mut keygen = Command::new(binary("hsm"));
        keygen.args(["--output", "json", "backup", "keygen", "--out", "identity"]);
        let recipient = &run(keygen.current_dir(&offsite)).json()["data"]["recipient"];
        let directory = offsite.path().join("backups");
        let mut deployment = Deployment::new(&format!(
            "[backup]\ndirectory = {directory:?}\nrecipients = [{recipient}]\nevery = 'never'\n"
        ));
        let clock = deployment.cluster.path("clock");
        fs::write(&clock, "+0d\n").unwrap();
        deployment.proxy.environment = vec![
            ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1".to_owned()),
            ("FAKETIME_TIMESTAMP_FILE", clock.display().to_string()),
            ("FAKETIME_NO_CACHE", "1".to_owned()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ];
        Self {
            deployment,
            offsite,
            random: Rng::seeded(seed),
            day: 0,
            published_on: Vec::new(),
            key_ids: Vec::new(),
            clients: Vec::new(),
            backup: String::new(),
        }
    }

    fn choose(&mut self, count: usize) -> usize {
        self.random.below(count as u64) as usize
    }

    /// Runs `hsm cert` on the current day, with the CA that has this label.
    fn cert(&self, ca: &str, line: &str) {
        self.as_owner(&format!("cert {line} --issuer {ca}.pem --issuer-key {ca}")).success();
    }

    fn as_owner(&self, line: &str) -> CommandOutput {
        self.hsm(&format!("--user ca --peer {line}"))
    }

    /// Runs `hsm` on the current day.
    fn hsm(&self, line: &str) -> CommandOutput {
        let Deployment { cluster, proxy } = &self.deployment;
        run(cluster.hsm_at(&[0], line).envs(proxy.environment.clone()))
    }

    /// Issues the next client's certificate in the way that `event` names.
    fn issue(&mut self, event: Event, key: usize) {
        let file = format!("{}.pem", self.clients.len());
        let line = format!("issue-client --csr ann.csr --days {CLIENT_DAYS} --out {file}");
        match event {
            Event::IssueAsOtherUser => {
                let issuer = format!("--issuer ca{key}.pem --issuer-key id:{}", self.key_ids[key]);
                self.hsm(&format!("--user web --password-file web cert {line} {issuer}")).success();
            }
            Event::IssueThroughPkcs11 => self.issue_through_pkcs11(key, &file),
            _ => self.cert(&format!("ca{key}"), &line),
        }
        let config = self.deployment.client(&file, "ann.key");
        self.clients.push(Client {
            config,
            key,
            issued_on: self.day,
            revocation: Revocation::None,
        });
    }

    fn issue_through_pkcs11(&self, key: usize, file: &str) {
        let Deployment { cluster, proxy } = &self.deployment;
        let engines = [cluster.socket(0)];
        let slot = "label = 'ca'\nuser = 'ca'\nlogin = 'peer'";
        let settings = format!("engines = {engines:?}\n[[slot]]\n{slot}\n");
        fs::write(cluster.path("pkcs11.toml"), settings).unwrap();
        let script = format!(
            "echo extendedKeyUsage=clientAuth >client.ext
             openssl x509 -req -in ann.csr -extfile client.ext -days {CLIENT_DAYS} -CA ca{key}.pem \
               -provider default -provider pkcs11 \
               -CAkey 'pkcs11:token=ca;object=ca{key};type=private' \
               -out leaf && cat leaf ca{key}.pem >{file}"
        );
        let mut shell = cluster.command(Path::new("sh"), &["-c", &script]);
        shell.env("PKCS11_PROVIDER_MODULE", Token::library());
        shell.env("HSM_PKCS11_CONFIG", cluster.path("pkcs11.toml"));
        run(shell.envs(proxy.environment.clone())).success();
    }

    /// Runs every command that can stop a key from signing, without an override.
    fn try_to_stop(&self, key: usize) {
        // This deletes whatever is not protected, such as the records of issued certificates.
        let objects = self.as_owner("--output json object list").json();
        for object in objects["data"]["objects"].as_array().unwrap() {
            self.as_owner(&format!("object delete {} --yes", object["id"].as_str().unwrap()));
        }
        for change in ["disable", "enable"] {
            self.as_owner(&format!("key {change} ca{key}")).success();
            for command in FINAL_COMMANDS {
                let output = self.as_owner(&format!("{command} ca{key}"));
                assert!(output.stderr.contains("--abandon-certificates"), "{command}: {output:?}");
            }
        }
        assert_eq!(self.deployment.cluster.as_user("alice", "user delete ca").code, Some(1));
    }

    fn advance_clock(&mut self, days: u64) {
        self.day += days;
        let script = format!("echo +{}d >new && mv new clock", self.day);
        self.deployment.cluster.shell(&script).success();
    }

    fn publish(&mut self, key: usize) {
        self.cert(
            &format!("ca{key}"),
            &format!("crl --days {LIST_DAYS} --out ca{key}.crl --force"),
        );
        self.published_on[key] = self.day;
        for client in &mut self.clients {
            if client.key == key && client.revocation != Revocation::None {
                client.revocation = Revocation::Published;
            }
        }
    }

    fn certify(&self, key: usize) {
        let line = format!("ca-init --key ca{key} --cn Clients --days {CA_DAYS}");
        self.cert("root", &format!("{line} --out ca{key}.pem --force"));
        self.deployment.cluster.shell("cat ca[0-9]*.pem >new && mv new issuers.pem").success();
    }

    fn reload(&mut self) {
        self.deployment.cluster.shell("cat *.crl >new && mv new lists").success();
        self.deployment.configure(&["root.pem", "issuers.pem"], &["lists"]);
    }

    fn update_recorded(&mut self, new: Revocation) {
        let recorded = self.clients.iter_mut().filter(|it| it.revocation == Revocation::Recorded);
        recorded.for_each(|client| client.revocation = new);
    }

    fn apply(&mut self, event: Event) {
        let keys = self.published_on.len();
        // Most events concern one of the last two keys.
        let key = keys.saturating_sub(1 + self.choose(2));
        match event {
            Event::Issue | Event::IssueAsOtherUser | Event::IssueThroughPkcs11 => {
                self.issue(event, key);
            }
            Event::TryToStopKey => {
                self.try_to_stop(key);
                self.publish(key);
            }
            Event::Revoke => {
                let index = self.clients.len().saturating_sub(1 + self.choose(6));
                let Client { key, revocation, .. } = self.clients[index];
                self.cert(&format!("ca{key}"), &format!("revoke --file {index}.pem"));
                if revocation == Revocation::None {
                    self.clients[index].revocation = Revocation::Recorded;
                }
            }
            Event::Publish => self.publish(key),
            Event::PublishAll => (0..keys).for_each(|key| self.publish(key)),
            Event::Renew => self.certify(key),
            Event::ReplaceKey => {
                let algorithm = ALGORITHMS[keys % ALGORITHMS.len()];
                let options = format!("{algorithm} --label ca{keys} --share-with web");
                let generate = format!("--output json key generate-asymmetric-pair {options}");
                let generated = self.as_owner(&generate).json();
                self.key_ids.push(generated["data"]["id"].as_str().unwrap().to_owned());
                self.certify(keys);
                self.try_to_stop(keys);
                self.published_on.push(self.day);
                self.publish(keys);
                // A key that is in no backup would not survive a restore.
                self.apply(Event::BackUp);
            }
            Event::BackUp => {
                let created = self.deployment.cluster.json("alice", "backup create");
                created["name"].as_str().unwrap().clone_into(&mut self.backup);
                self.update_recorded(Revocation::BackedUp);
            }
            Event::Restore => {
                let cluster = &mut self.deployment.cluster;
                cluster.stop_engines(Signal::TERM);
                cluster.shell("rm -r state/*").success();
                cluster.start_engines();
                let offsite = self.offsite.path().display();
                let file = format!("{offsite}/backups/{}", self.backup);
                cluster
                    .hsm(&format!("backup restore {file} --identity {offsite}/identity"))
                    .success();
                self.update_recorded(Revocation::None);
                wait::eventually("the proxy signs again", || {
                    let client = self.deployment.client("0.pem", "ann.key");
                    let mut stream = self.deployment.connect(&client, HOSTS[0]).stream;
                    stream.conn.complete_io(&mut stream.sock).is_ok()
                });
            }
            Event::AdvanceClock => self.advance_clock(STEP_DAYS),
        }
        if matches!(
            event,
            Event::Publish
                | Event::PublishAll
                | Event::Renew
                | Event::ReplaceKey
                | Event::TryToStopKey
        ) {
            self.reload();
        }
    }

    /// Checks every client, and returns the number of resumed sessions.
    fn check(&self) -> usize {
        let openssl = self.deployment.cluster.shell(&format!(
            "openssl verify -attime $(($(date +%s) + {} * 86400)) \
             -purpose sslclient -crl_check_all -CRLfile lists -CAfile root.pem \
             -untrusted issuers.pem [0-9]*.pem",
            self.day
        ));
        let mut resumed = 0;
        for (index, client) in self.clients.iter().enumerate() {
            let is_valid = client.revocation != Revocation::Published
                && self.day < client.issued_on + CLIENT_DAYS
                && self.day < self.published_on[client.key] + LIST_DAYS;
            let name = format!("client {index} of key {}, {:?}", client.key, client.revocation);
            let is_verified = openssl.stdout.lines().any(|it| it == format!("{index}.pem: OK"));
            assert_eq!(is_verified, is_valid, "{name}: {openssl:?}");
            for host in HOSTS {
                let mut connection = self.deployment.connect(&client.config, host);
                assert_eq!(connection.is_served(), is_valid, "{name}, at {host}");
                resumed += usize::from(
                    connection.stream.conn.handshake_kind() == Some(HandshakeKind::Resumed),
                );
            }
        }
        resumed
    }
}

#[test]
#[ignore = "needs faketime, pkcs11-provider"]
fn published_revocations_hold_throughout_the_life_of_a_ca() {
    use Event::{
        AdvanceClock, BackUp, Issue, IssueAsOtherUser, IssueThroughPkcs11, Publish, PublishAll,
        Renew, ReplaceKey, Restore, Revoke, TryToStopKey,
    };

    tool::require_all(["faketime", "ossl-modules/pkcs11.so"]);
    let seed = env::var("HSM_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("HSM_TEST_SEED={seed}");
    let mut life = Life::new(seed);
    // A stored session would expire when the clock advances.
    let uid = rustix::process::getuid().as_raw();
    life.deployment.cluster.json("alice", &format!("user set-peer-uid ca --peer-uid {uid}"));
    life.cert("root", "crl --days 365 --out root.crl --force");
    life.apply(ReplaceKey);
    // Every history begins with a restore that loses the record of a published revocation.
    let mut events = vec![Issue, Issue, Revoke, Publish, Restore, TryToStopKey];
    for _ in 0..sample_or_full(1, 11) {
        let mut round = vec![Renew, ReplaceKey, BackUp, Restore, TryToStopKey];
        round.extend([Issue, IssueAsOtherUser, IssueThroughPkcs11]);
        round.extend([Issue, Revoke, Publish, PublishAll, AdvanceClock].repeat(2));
        while !round.is_empty() {
            events.push(round.swap_remove(life.choose(round.len())));
        }
    }
    let mut resumed = 0;
    for event in events {
        println!("day {}: {event:?}", life.day);
        life.apply(event);
        resumed += life.check();
    }
    assert!(resumed > 0);

    // The guard follows a renewal, and ends when the CA expires.
    life.certify(0);
    life.advance_clock(CA_DAYS - 1);
    life.try_to_stop(0);
    life.advance_clock(2);
    life.as_owner("key delete ca0 --yes").success();
}
