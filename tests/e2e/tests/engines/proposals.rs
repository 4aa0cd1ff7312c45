//! No command takes effect when it is proposed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use hsm_e2e::{Installation, InstallationOptions, binary, run, self_signed, tool, write_private};
use rustix::process::Signal;
use serde_json::Value;

use crate::approvers;

const REFERENCE: &str = include_str!("../../../../docs/commands.md");

/// Creates what the commands below refer to. The keys in capitals need approvals.
const PREPARATION: &str = "\
key import --usage tls-server --label a --file a.key
site add --cert a.pem
site add --acme shop.example.org
key generate-asymmetric-pair ec --curve p256 --label ec --share-with qa
key generate-symmetric aes --label aes --usage encrypt --with extractable
key generate-symmetric aes --label wrap --usage wrap
key generate-asymmetric-pair ec --curve p256 --label EC QUORUM
key generate-symmetric aes --label AES --usage encrypt --with extractable QUORUM
key generate-symmetric generic-secret --label MAC --usage sign QUORUM
key generate-symmetric generic-secret --label KDF --usage derive QUORUM
key generate-asymmetric-pair ml-kem --label KEM --with readable-secrets QUORUM
crypto encapsulate --key KEM --ciphertext-out ciphertext --out shared
key wrap aes --wrapping-key wrap --mechanism aes-kwp --out wrapped
crypto encrypt --key aes --data-file a.pem --out encrypted
crypto sign --key ec --data-file a.pem --out signature
cert ca-init --key ec --cn Root --out root.pem
cert csr --key a --dns localhost --out a.csr
cert issue --csr a.csr ISSUER --out issued.pem
object create --label stored --file a.pem
kms principal set app --actions * --keys *";

/// Every command of admins. A `+` marks those that must yield a token.
const ADMIN_COMMANDS: &str = "\
setup --answers missing.toml
login
logout
pkcs11 check --library missing.so
man pages
cluster init
cluster unseal --share-file web
cluster activate --admin eve --new-password-file web
+cluster change-unseal --custodians 2/3 --share-out out
+cluster rotate-key
cluster csr --dns localhost --out out
cluster set-certificate --signed-certificate issued.pem --trust-anchor root.pem
cluster info
cluster forget 1 --yes
+cluster zeroize --cluster CLUSTER --yes
cluster self-test
session list
session end CLUSTER
+user create eve --role admin --new-password-file web
user list
+user delete ca
+user change-password web --new-password-file ca
+user set-peer-uid web --peer-uid 4242
user change-quorum token-sign register --key a.key
user change-quorum token-sign remove qa
user change-mfa register --key a.key
user change-mfa remove bob
user logout web
+user recover web --since 1h --new-password-file ca
user trusted-keys web
quorum token-sign generate --out out -- user delete ca
quorum token-sign delete CLUSTER
quorum token-sign list
quorum token-sign list-quorum-values
+quorum token-sign set-quorum-value --service user --value 1
quorum token-sign list-timeouts
+quorum token-sign set-timeout --time 60
+quorum token-sign set-self-approval on
quorum approve CLUSTER --approver bob --key bob.pem
+key zeroize --owner web --yes
device add main pkcs11:?module-path=/missing.so
device check main
device wrap-unseal main --share-file missing
device bind main --owner web
device unbind --owner web
device adopt main pkcs11:object=a --owner web --usage sign
device list
device prune main --yes
device move main --yes
+backup create
backup list
backup verify a.pem --identity web
backup restore a.pem --identity web
backup keygen --out out
audit verify --dir state/audit
audit anchors --out out
audit public-key --out out
audit tail --dir state/audit
audit export --dir state/audit --format jsonl";

/// Every command of crypto users.
const USER_COMMANDS: &str = "\
user public-readers
key generate-asymmetric-pair rsa --label new
key generate-asymmetric-pair ec --curve p256 --label new
key generate-asymmetric-pair ed25519 --label new
key generate-asymmetric-pair ml-dsa --label new
key generate-asymmetric-pair ml-kem --label new
key generate-symmetric aes --label new --usage encrypt
key generate-symmetric generic-secret --label new
key import --label new --file qa.pem
+key wrap AES --wrapping-key wrap --mechanism aes-kwp --out out
key unwrap --wrapping-key wrap --mechanism aes-kwp --form aes --label new --file wrapped
key list
key info ec
key public ec --out out
+key set-attribute EC --label new
+key set-names EC --id 01
+key share EC --with ca
key unshare ec --with qa
key shares ec
+key rotate EC
key versions ec
+key disable EC
key enable EC
+key schedule-deletion EC
key cancel-deletion EC
+key delete EC --yes
key delete ec --yes
object list
object show stored --out out
object create --label new --file a.pem
object delete stored --yes
site add --acme new.example.org
site list
site show localhost
site renew shop.example.org
site remove localhost --yes
+crypto sign --key EC --data-file a.pem --out out
crypto verify --key ec --data-file a.pem --signature-file signature
+crypto mac --key MAC --data-file a.pem --out out
+crypto encrypt --key AES --data-file a.pem --out out
crypto decrypt --key aes --data-file encrypted --out out
crypto digest --data-file a.pem
crypto random --length 16 --out out
+crypto derive --key KDF --mechanism hkdf --label new --usage encrypt
crypto encapsulate --key KEM --ciphertext-out out
crypto derive --key KEM --mechanism encapsulate --ciphertext-out out --label new --usage sign
+crypto decapsulate --key KEM --ciphertext-file ciphertext --out out
+crypto derive --key KEM --mechanism decapsulate --ciphertext-file ciphertext --label n --usage sign
cert csr --key ec --dns localhost --out out
cert self-signed --key ec --dns localhost --out out
cert ca-init --key ec --cn Root --out out
cert issue --csr a.csr ISSUER --out out
cert issue-client --csr a.csr ISSUER --out out
+cert ca-init --key EC --cn Root --out out
cert list ISSUER
cert revoke --file issued.pem ISSUER
cert unrevoke --serial 01 ISSUER
cert crl ISSUER --out out
cert import-crl --file a.pem ISSUER
cert check --key ec
cert trust-anchor --cn Anchor --out out
cert client-request --cn ann --key-out out
cert placeholder --key ec --out out
kms access-key create --name app
kms access-key list
kms access-key delete ACCESS_KEY
kms principal list
kms principal set app --actions Decrypt
kms principal delete app
kms key list
kms key adopt aes
kms key import-vault --info a.pem --keys a.key
kms key cancel-trim 00000000-0000-4000-8000-000000000000
kms key reset-policy 00000000-0000-4000-8000-000000000000";

#[test]
fn every_command_is_proposed() {
    let lines = || ADMIN_COMMANDS.lines().chain(USER_COMMANDS.lines());
    let rows: Vec<_> = REFERENCE.lines().filter_map(|row| row.strip_prefix("| `hsm ")).collect();
    assert!(rows.len() > 100);
    for row in rows {
        let usage = row.split('`').next().unwrap().split(' ');
        let name: Vec<_> = usage.take_while(|word| word.starts_with(char::is_lowercase)).collect();
        let words =
            |line: &'static str| line.trim_start_matches('+').split(' ').collect::<Vec<_>>();
        assert!(lines().any(|line| words(line).starts_with(&name)), "add a line for {name:?}");
    }
}

#[test]
#[ignore = "slow"]
fn no_proposal_takes_effect() {
    let offsite = tempfile::tempdir().unwrap();
    let mut keygen = std::process::Command::new(binary("hsm"));
    keygen.args(["--output", "json", "backup", "keygen", "--out"]).arg(offsite.path().join("key"));
    let configuration = &format!(
        "[backup]\ndirectory = {:?}\nrecipients = [{}]\nevery = 'never'\n",
        offsite.path().join("backups"),
        run(&mut keygen).json()["data"]["recipient"]
    );
    let options = InstallationOptions { configuration, ..InstallationOptions::default() };
    let mut cluster = Installation::start(options);
    for line in ["cluster init", "cluster activate --admin alice --new-password-file alice"] {
        assert_eq!(cluster.hsm(&format!("quorum token-sign generate -- {line}")).code, Some(2));
    }
    cluster.initialize();
    self_signed(&tool::require("openssl"), &cluster.path(""), "a");
    for (names, role) in [(["bob", "carol"], "admin"), (["qa", "sec"], "crypto-user")] {
        names.into_iter().for_each(|name| approvers::create(&cluster, name, role));
    }
    for service in ["user", "cluster", "quorum"] {
        let set = format!("quorum token-sign set-quorum-value --service {service} --value 2");
        cluster.json("alice", &set);
    }
    cluster.with_password("alice", "login").success();
    cluster.with_password("web", "login").success();
    let id = cluster.client(&cluster.endpoints()).hello().cluster.unwrap().to_string();
    let access_key = cluster.json("web", "kms access-key create --name other --actions * --keys *");
    let expand = |line: &str| {
        (line.trim_start_matches('+').replace("CLUSTER", &id))
            .replace("ACCESS_KEY", access_key["id"].as_str().unwrap())
            .replace("ISSUER", "--issuer root.pem --issuer-key ec")
            .replace("QUORUM", "--share-with qa,sec --quorum-usage 2 --quorum-management 2")
    };
    for line in PREPARATION.lines() {
        cluster.hsm(&format!("--user web {}", expand(line))).success();
    }
    write_private(&cluster.path("marker"), "the records after this object's are of proposals");
    cluster.hsm("--user web object create --class data --label marker --file marker").success();

    let before = (files(&cluster), state(&cluster));
    let mut failures = String::new();
    for (user, commands) in [("alice", ADMIN_COMMANDS), ("web", USER_COMMANDS)] {
        for line in commands.lines() {
            let propose = format!("--user {user} quorum token-sign generate -- {}", expand(line));
            let output = cluster.hsm(&propose);
            let is_mistyped = output.stderr.contains("try '--help'");
            if is_mistyped || line.starts_with('+') && !output.stdout.contains("\nproposed: ") {
                failures += &format!("{line}: {}", output.stderr);
            }
        }
    }
    assert_eq!(failures, "");
    assert_eq!((files(&cluster), state(&cluster)), before);

    cluster.stop_engines(Signal::TERM);
    let log = cluster.hsm("audit export --dir state/audit --format jsonl").success();
    let records = log.lines().rev().take_while(|record| !record.contains("marker"));
    let sent: BTreeSet<_> = records
        .map(|record| serde_json::from_str::<Value>(record).unwrap())
        .filter_map(|record| {
            keycore_wire::Request::ROWS.iter().find(|row| record["operation"] == row.name)
        })
        .filter(|row| row.effect != keycore_wire::Effect::Read)
        .map(|row| row.name)
        .collect();
    assert_eq!(sent, ["QuorumPropose", "Resume"].into());
}

/// Returns the entries of the working directory, with the content of the files.
fn files(cluster: &Installation) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let paths = fs::read_dir(cluster.path("")).unwrap().map(|entry| entry.unwrap().path());
    paths.map(|path| (path.clone(), fs::read(path).ok())).collect()
}

/// Returns what the engine's dry run of a proposal could have changed.
fn state(cluster: &Installation) -> [String; 6] {
    [
        "alice user list",
        "alice backup list",
        "alice quorum token-sign list-quorum-values",
        "web key list",
        "web key shares EC",
        "web object list",
    ]
    .map(|line| cluster.hsm(&format!("--output json --user {line}")).success())
}
