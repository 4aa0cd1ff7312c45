//! A private CA under a quorum or an offline root, and its revocation lists.

use std::fs;

use hsm_e2e::page::{self, Step};
use hsm_e2e::{Installation, InstallationOptions, StandaloneProxy, self_signed, tool, wait};
use keycore_wire::{CreateObject, IdempotencyKey, ListObjects, ObjectFilter};
use serde_json::Value;

use crate::approvers;

mod guard;
mod lists;
mod old_keys;

const PAGE: &str = include_str!("../../../../docs/private-ca.md");

fn cluster() -> Installation {
    tool::require("openssl");
    let cluster = Installation::start(InstallationOptions::default());
    cluster.initialize();
    cluster
}

fn commands(heading: &str) -> Vec<String> {
    let command = |step| match step {
        Step::Command(line) => line.replace("/etc/hsm-proxy/", ""),
        Step::File { .. } => panic!("{heading} has a file"),
    };
    page::steps(&[PAGE], heading).into_iter().map(command).collect()
}

fn field<'a>(token: &'a str, name: &str) -> &'a str {
    token.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_else(|| panic!("{token}"))
}

/// Proposes a command of the user ca, has it approved, and returns the token.
fn approve(cluster: &Installation, line: &str) -> String {
    let propose = line.replace(" cert ", " quorum token-sign generate -- cert ");
    let token = cluster.shell(&propose).success();
    for name in ["qa", "security"] {
        assert_eq!(cluster.shell(line).code, Some(77), "{line}");
        let id = field(&token, "token: ");
        let output = cluster.hsm(&format!("--user {name} quorum approve {id} --key {name}.pem"));
        assert!(output.code == Some(0) && output.stderr.contains("\nsigns: "), "{output:?}");
    }
    assert_eq!(cluster.shell(&propose).success(), token);
    token
}

/// Returns whether OpenSSL finds a certificate revoked. It must be valid otherwise.
fn is_revoked(cluster: &Installation, options: &str, file: &str) -> bool {
    let output = cluster.shell(&format!("openssl verify -CAfile root.pem {options} {file}"));
    assert!(output.code == Some(0) || output.stderr.contains("certificate revoked"), "{output:?}");
    output.code != Some(0)
}

#[test]
fn a_root_under_a_quorum_signs_a_ca_whose_revoked_client_is_refused() {
    let cluster = cluster();
    let shell = |line: &str| cluster.shell(line).success();
    for name in ["qa", "security", "legal"] {
        approvers::create(&cluster, name, "crypto-user");
    }
    cluster.with_password("ca", "login").success();
    let mut steps = commands("## A root under a quorum");
    let intermediate = steps.pop().unwrap();
    let mut id = String::new();
    for line in steps {
        let output = shell(&line.replace("TOKEN", &id));
        if line.contains("token-sign generate") {
            field(&output, "token: ").clone_into(&mut id);
        }
    }

    // The token signs what it shows, nothing else, and once.
    let token = approve(&cluster, &intermediate);
    assert_eq!(field(&token, "subject: "), "\"CN=Example clients\"");
    assert_eq!(field(&token, "ca: "), "YES, path length 0 (critical)");
    for other in ["--days 1826", "--days 1", "--path-length 1", "--organization Other"] {
        assert_eq!(cluster.shell(&format!("{intermediate} {other}")).code, Some(77), "{other}");
    }
    shell(&intermediate);
    assert_eq!(cluster.shell(&format!("{intermediate} --force")).code, Some(77));
    let content = "openssl asn1parse -in clients.pem -strparse 4 -noout -out tbs && sha256sum tbs";
    assert!(shell(content).starts_with(field(&token, "message-sha256: ")));
    let request = "hsm --user ca cert csr --key root --cn Root";
    assert_eq!(field(&approve(&cluster, request), "signs: "), "certificate request");
    shell(request);

    for line in commands("## Issue client certificates").iter().filter(|line| line.contains("ann"))
    {
        shell(line);
        shell(&line.replace("ann", "ben"));
    }
    let revocation = commands("## Revoke a certificate");
    shell(revocation.last().unwrap());
    self_signed(&tool::require("openssl"), &cluster.path(""), "localhost");
    cluster.json("web", "key import --usage tls-server --label www --file localhost.key");
    let mut proxy = StandaloneProxy::new(&cluster.path(""));
    let [ca, crl] = ["clients.pem", "clients.crl"].map(|name| cluster.path(name));
    let site = proxy.site("localhost");
    let site = format!("{site}client-auth = 'require'\nclient-ca = {ca:?}\nclient-crl = {crl:?}\n");
    proxy.start(&[cluster.socket(0)], &cluster.path("web"), &site);
    let request = |options: &str| {
        let client = format!(
            "printf 'GET / HTTP/1.1\\r\\nhost: localhost\\r\\nconnection: close\\r\\n\\r\\n' | \
             openssl s_client -ign_eof -servername localhost -connect {} {options}",
            proxy.tls
        );
        cluster.shell(&client).stdout
    };
    let is_served = |options: &str| request(options).contains("HTTP/1.1 200");
    let [ann, ben] = ["ann", "ben"].map(|name| format!("-cert {name}.pem -key {name}.key"));
    let versions = ["tls1_2", "tls1_3"];
    for version in versions {
        wait::eventually("a session is resumed", || {
            assert!(is_served(&format!("{ann} -{version} -sess_out {version}")));
            let resumed = request(&format!("{ann} -{version} -sess_in {version}"));
            resumed.contains("Reused, ") && resumed.contains("HTTP/1.1 200")
        });
    }

    for line in &revocation {
        shell(line);
    }
    wait::eventually("the proxy refuses ann", || !is_served(&ann));
    for version in versions {
        assert!(!is_served(&format!("{ann} -{version} -sess_in {version}")));
    }
    assert!(is_served(&ben));
    let options = "-crl_check -CRLfile clients.crl -untrusted clients.pem";
    assert!(is_revoked(&cluster, options, "ann.pem") && !is_revoked(&cluster, options, "ben.pem"));

    // An approved list that lacks a later revocation is not signed.
    let root = "--issuer root.pem --issuer-key root";
    let list = format!("hsm --user ca cert crl {root} --out root.crl");
    assert_eq!(field(&approve(&cluster, &list), "entries: "), "0");
    let serial = field(&token, "serial: ");
    shell(&format!("hsm --user ca cert revoke --serial {serial} --reason superseded {root}"));
    let shown = approve(&cluster, &list);
    let shown = field(&shown, "revoked: ");
    assert!(shown.starts_with(serial) && shown.ends_with(", reason: Superseded"), "{shown}");
    shell(&list);
    assert!(is_revoked(&cluster, "-crl_check -CRLfile root.crl", "clients.pem"));
    let key = field(&token, "key: ");
    let other = cluster.hsm(&format!("--user qa cert crl --issuer root.pem --issuer-key id:{key}"));
    assert!(other.stderr.contains("the owner of its key"), "{other:?}");
    let issued = cluster
        .hsm("--user ca cert issue-client --csr ann.csr --issuer clients.pem --issuer-key clients");
    assert!(issued.stderr.contains("a CA above it is revoked"), "{issued:?}");
}

const ISSUER: &str = "--issuer ca.pem --issuer-key ca";
const VERIFY: &str = "-crl_check -CRLfile ca.crl -untrusted ca.pem";

/// Returns a cluster whose user web has a CA under a root of OpenSSL, and has issued `0.pem` to
/// `3.pem`. The CA's name repeats an attribute.
fn under_an_offline_root() -> Installation {
    let cluster = cluster();
    cluster.with_password("web", "login").success();
    let extensions = "basicConstraints=critical,CA:TRUE\nkeyUsage=keyCertSign,cRLSign\n";
    fs::write(cluster.path("ca.ext"), extensions).unwrap();
    let script = format!(
        "set -e
         openssl req -x509 -newkey ed25519 -nodes -subj /CN=root -keyout root.key -out root.pem
         hsm key generate-asymmetric-pair ec --curve p256 --label ca
         hsm cert csr --key ca --cn 'Issuing CA' --out ca.csr
         openssl x509 -req -in ca.csr -subj /DC=org/DC=example/CN=CA -extfile ca.ext -days 200 \
           -CA root.pem -CAkey root.key -out ca.pem
         hsm cert client-request --cn ann --key-out ann.key --out ann.csr
         for n in 0 1 2 3; do hsm cert issue-client --csr ann.csr {ISSUER} --out $n.pem; done"
    );
    cluster.shell(&script).success();
    cluster
}

#[test]
fn concurrent_revocations_under_an_offline_root_are_all_listed() {
    let cluster = &under_an_offline_root();
    let hsm = |line: &str| cluster.hsm(&format!("--output json {line}")).json()["data"].clone();
    let states = || -> Vec<Value> {
        let listed = hsm(&format!("cert list {ISSUER}"));
        listed["certificates"].as_array().unwrap().iter().map(|it| it["state"].clone()).collect()
    };
    assert_eq!(states(), ["valid"; 4]);
    // Earlier releases kept no records.
    for object in hsm("object list")["objects"].as_array().unwrap() {
        let id = object["id"].as_str().unwrap();
        cluster.hsm(&format!("object delete {id} --yes --forget-revocations")).success();
    }
    std::thread::scope(|scope| {
        for (replica, number) in [(0, 0), (1, 1), (0, 2), (1, 2)] {
            let revoke = format!("cert revoke --file {number}.pem {ISSUER}");
            scope.spawn(move || hsm_e2e::run(&mut cluster.hsm_at(&[replica], &revoke)).success());
        }
    });
    assert_eq!(states(), ["revoked"; 3]);
    assert_eq!(cluster.hsm(&format!("cert revoke --file root.pem {ISSUER}")).code, Some(65));
    assert_eq!(cluster.hsm(&format!("cert revoke --serial 01 {ISSUER}")).code, Some(1));
    assert_eq!(hsm(&format!("cert crl {ISSUER} --out ca.crl"))["revoked"], 3);
    let revoked = [0, 1, 2, 3].map(|number| is_revoked(cluster, VERIFY, &format!("{number}.pem")));
    assert_eq!(revoked, [true, true, true, false]);

    let outside = format!(
        "openssl req -new -key ann.key -subj /CN=x -addext basicConstraints=CA:TRUE -out s.csr && \
         hsm cert ca-init --csr s.csr --cn Sub --days 9 {ISSUER} --out sub.pem"
    );
    cluster.shell(&outside).success();
    assert!(!is_revoked(cluster, VERIFY, "sub.pem"));
}

#[test]
fn a_list_may_exceed_the_size_of_a_message_to_sign() {
    let cluster = under_an_offline_root();
    cluster.hsm(&format!("cert revoke --file 0.pem {ISSUER}")).success();
    let mut client = cluster.client(&cluster.endpoints());
    let all =
        client.call(&ListObjects { which: ObjectFilter::All, after: None, limit: 9 }).unwrap();
    let mut contents = all.objects.into_iter().map(|object| object.content);
    let mut content = contents.find(|it| it.label.as_str().starts_with("revoked:")).unwrap();
    let mut entry: Value = serde_json::from_slice(&content.value).unwrap();
    // A few long serial numbers stand for 1,700 normal ones.
    for number in 0..70_u128 {
        entry["serial"] = format!("40{number:02000x}").into();
        content.value = entry.to_string().into_bytes();
        let idempotency_key = IdempotencyKey(number.to_be_bytes());
        client.call(&CreateObject { idempotency_key, content: content.clone() }).unwrap();
    }
    assert_eq!(cluster.json("web", &format!("cert crl {ISSUER} --out ca.crl"))["revoked"], 71);
    assert!(is_revoked(&cluster, VERIFY, "0.pem") && !is_revoked(&cluster, VERIFY, "1.pem"));
}
