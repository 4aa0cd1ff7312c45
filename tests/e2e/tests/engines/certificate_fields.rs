//! The subjects, names, usages and distribution points of issued certificates.

use std::fs;

use hsm_e2e::page::{self, Step};
use hsm_e2e::{Installation, InstallationOptions, StandaloneProxy, tool, wait};
use serde_json::json;

use crate::approvers;

const PAGE: &str = include_str!("../../../../docs/private-ca.md");
const CA: &str = "--issuer ca.pem --issuer-key issuing";
const URI: &str = "spiffe://example.org/ann";
const URL: &str = "http://pki.example.org/ca.crl";
const NEW_KEY: &str = "hsm --user ca key generate-asymmetric-pair ec --curve p256 --label";
const OPENSSL_REQUEST: &str = "openssl req -new -utf8 -newkey ed25519 -nodes";
/// Every supported attribute, some of them twice.
const SUBJECT: &str = "/DC=org/DC=example/C=CH/ST=Zürich/L=Uster/street=Weg 1/postalCode=8610\
                       /O=A\\/S, Inc./O=Second/OU=C\\+\\+/OU=Ops/title=Dr/GN=Ann/SN=Lee/UID=ann\
                       /serialNumber=7/CN=ann/emailAddress=ann@example.org";

/// Returns a cluster whose user ca has the key `issuing`.
fn cluster() -> Installation {
    tool::require("openssl");
    let cluster = Installation::start(InstallationOptions::default());
    cluster.initialize();
    cluster.with_password("ca", "login").success();
    run(&cluster, &format!("{NEW_KEY} issuing"));
    cluster
}

#[track_caller]
fn run(cluster: &Installation, script: &str) -> String {
    cluster.shell(&format!("set -e\n{script}")).success()
}

fn follow(cluster: &Installation, heading: &str) {
    for step in page::steps(&[PAGE], heading) {
        let Step::Command(line) = step else { panic!("{heading} has a file") };
        run(cluster, &line);
    }
}

#[test]
fn the_default_policy_of_an_offline_root_accepts_our_request() {
    let cluster = &cluster();
    let root = format!(
        "mkdir -p demoCA/private demoCA/newcerts; touch demoCA/index.txt; echo 01 > demoCA/serial
         {OPENSSL_REQUEST} -x509 -days 3650 -subj /C=US/ST=Ohio/O=Example/CN=Root \
           -keyout demoCA/private/cakey.pem -out demoCA/cacert.pem
         hsm cert csr --key issuing --cn CA --out short.csr
         hsm cert client-request --cn node --key-out node.key --out node.csr"
    );
    run(cluster, &root);
    let refused = cluster.shell("openssl ca -batch -in short.csr");
    assert!(refused.stderr.contains("countryName field was missing"), "{refused:?}");
    follow(cluster, "## A CA under an offline root");
    follow(cluster, "## Subjects, names and usages");
    for purpose in ["sslserver", "sslclient"] {
        let chain = "-CAfile demoCA/cacert.pem -untrusted ca.pem node.pem";
        run(cluster, &format!("openssl verify -purpose {purpose} {chain}"));
    }
    let text = run(cluster, "openssl x509 -in node.pem -noout -text -nameopt compat");
    for part in ["OU=Storage", "DNS:node.example.org, URI:spiffe://example.org/node", URL] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[test]
fn each_part_of_a_request_is_certified_or_noted() {
    let cluster = &cluster();
    let config = "[req]\nprompt=no\ndistinguished_name=name\nattributes=more\n[name]\n0.O=A\n\
                  1.O=B\nOU=Ops\nCN=ann\n[more]\nchallengePassword=hunter2\n";
    fs::write(cluster.path("ann.cnf"), config).unwrap();
    let script = format!(
        "hsm cert ca-init --key issuing --subject '{SUBJECT}' --out ca.pem
         {OPENSSL_REQUEST} -config ann.cnf -keyout ann.key -out ann.csr \
           -addext subjectAltName=URI:{URI},DNS:a.example -addext 1.2.3=DER:0500 \
           -addext keyUsage=digitalSignature,keyAgreement -addext basicConstraints=CA:FALSE \
           -addext extendedKeyUsage=serverAuth,clientAuth
         openssl req -new -key ann.key -utf8 -subj '{SUBJECT}' -out whole.csr
         openssl req -new -key ann.key -subj /CN=a/pseudonym=b -out odd.csr
         openssl req -new -key ann.key -subj /CN=a -addext subjectAltName=email:a@b -out mail.csr
         openssl req -new -key ann.key -subj / -out empty.csr"
    );
    run(cluster, &script);
    let uri = &format!("the URI {URI:?}");
    let [second, unit, dns] = ["O=\"B\"", "OU=\"Ops\"", "the name a.example"];
    let [server, client] = ["the usage serverAuth", "the usage clientAuth"];
    let never =
        ["the attribute challengePassword", "the extension 1.2.3", "the key usage Key Agreement"];
    for (command, lacks) in [
        ("issue-client", &[second, unit, uri, dns, server][..]),
        ("issue-client --as-requested", &[server]),
        ("issue-client --as-requested --uri urn:a:b", &[uri, dns, server]),
        ("issue --dns b.example --cn ben", &[second, unit, "CN=\"ann\"", uri, dns, client]),
        ("issue --as-requested --client-auth", &[]),
    ] {
        let output = cluster.hsm(&format!("--output json cert {command} --csr ann.csr {CA}"));
        let mut expected = [lacks, &never].concat();
        assert!(expected.iter().all(|part| output.stderr.contains(part)), "{command}: {output:?}");
        assert!(!output.stderr.contains("hunter2"));
        let mut omitted: Vec<String> =
            serde_json::from_value(output.json()["data"]["omitted"].clone()).unwrap();
        omitted.sort();
        expected.sort_unstable();
        assert_eq!(omitted, expected, "{command}");
    }

    // The order and the string types are OpenSSL's.
    let copy = format!("cert ca-init --csr whole.csr --as-requested {CA} --out sub.pem");
    assert_eq!(cluster.json("ca", &copy)["omitted"], json!([]));
    let [requested, given, copied] = ["req -in whole.csr", "x509 -in ca.pem", "x509 -in sub.pem"]
        .map(|it| run(cluster, &format!("openssl {it} -noout -subject -nameopt RFC2253,dump_all")));
    assert_eq!([&given, &copied], [&requested; 2]);

    for (command, problem) in [
        ("issue --csr ann.csr", "asks for the URI"),
        ("issue-client --csr odd.csr --as-requested", "give --subject"),
        ("issue-client --csr mail.csr --as-requested", "the e-mail address"),
        ("issue-client --csr empty.csr --as-requested", "no subject"),
        ("ca-init --csr empty.csr --as-requested", "no subject"),
        ("ca-init --key issuing --as-requested", "requires --csr"),
        ("issue --csr ann.csr --subject /CN=a --cn b", "cannot be used with"),
        ("issue --csr ann.csr --crl-url ca.crl", "write it like http://"),
    ] {
        let output = cluster.hsm(&format!("cert {command} {CA}"));
        assert!(output.code != Some(0) && output.stderr.contains(problem), "{command}: {output:?}");
    }
}

#[test]
fn name_constraints_apply_to_uris_and_whole_subjects() {
    let cluster = &cluster();
    let extensions = "basicConstraints=critical,CA:TRUE\nnameConstraints=permitted;URI:a.example,\
                      permitted;URI:.b.example,excluded;URI:no.b.example,\
                      permitted;email:a.example,permitted;dirName:base\n[base]\nC=US\n";
    fs::write(cluster.path("ca.ext"), extensions).unwrap();
    let script = format!(
        "{OPENSSL_REQUEST} -x509 -subj /CN=Root -keyout root.key -out root.pem
         hsm cert csr --key issuing --cn CA | \
           openssl x509 -req -extfile ca.ext -days 200 -CA root.pem -CAkey root.key -out ca.pem
         hsm cert client-request --cn ann --key-out ann.key --out ann.csr"
    );
    run(cluster, &script);
    let issue = format!("hsm cert issue-client --csr ann.csr {CA}");
    for permitted in [
        "/C=US --uri spiffe://a.example/x",
        "/C=US --uri https://x.b.example:1/",
        "/C=US/emailAddress=x@a.example",
    ] {
        let verify = "openssl verify -CAfile root.pem -untrusted ca.pem";
        run(cluster, &format!("{issue} --subject {permitted} | {verify}"));
    }
    for refused in [
        "/C=US --uri spiffe://x.a.example/",
        "/C=US --uri spiffe://b.example/",
        "/C=US --uri spiffe://no.b.example/",
        "/C=US --uri https://a.example:1@c.example/",
        "/C=US --uri urn:a.example",
        "/C=US/emailAddress=x@c.example",
        "/C=CH",
    ] {
        let output = cluster.shell(&format!("{issue} --subject {refused}"));
        assert!(output.stderr.contains("may not certify"), "{refused}: {output:?}");
    }
}

#[test]
fn the_proxy_admits_an_issued_uri_until_it_is_revoked() {
    let cluster = &cluster();
    cluster
        .json("web", "key generate-asymmetric-pair ec --curve p256 --label www --usage tls-server");
    cluster.json("web", "cert csr --key www --dns localhost --out www.csr");
    let publish = format!("hsm cert crl {CA} --out ca.crl --force");
    let script = format!(
        "hsm cert ca-init --key issuing --subject /C=US/OU=a/OU=b/CN=CA --out ca.pem
         hsm cert issue --csr www.csr {CA} --out localhost.pem
         hsm cert client-request --uri {URI} --key-out ann.key --out ann.csr
         hsm cert issue-client --csr ann.csr {CA} --as-requested --crl-url {URL} --out ann.pem
         hsm cert issue-client --csr ann.csr {CA} --cn ben --out ben.pem
         {publish}"
    );
    run(cluster, &script);
    assert!(run(cluster, &format!("hsm cert list {CA}")).contains(URI));
    let mut proxy = StandaloneProxy::new(&cluster.path(""));
    let [ca, crl] = ["ca.pem", "ca.crl"].map(|name| cluster.path(name));
    let site = format!(
        "{}client-auth = 'require'\nclient-ca = {ca:?}\nclient-crl = {crl:?}\n\
         client-names = ['{URI}']\n",
        proxy.site("localhost")
    );
    proxy.start(&[cluster.socket(0)], &cluster.path("web"), &site);
    let is_served = |name: &str| {
        let client = format!(
            "printf 'GET / HTTP/1.1\\r\\nhost: localhost\\r\\nconnection: close\\r\\n\\r\\n' | \
             openssl s_client -ign_eof -servername localhost -connect {} -cert {name} -key ann.key",
            proxy.tls
        );
        cluster.shell(&client).stdout.contains("HTTP/1.1 200")
    };
    assert!(is_served("ann.pem") && !is_served("ben.pem"));
    run(cluster, &format!("hsm cert revoke --file ann.pem {CA}; {publish}"));
    wait::eventually("the proxy refuses ann", || !is_served("ann.pem"));
}

#[test]
fn approvers_see_and_bind_every_field_of_a_certificate() {
    let cluster = &cluster();
    let names = ["qa", "security"];
    for name in names {
        approvers::create(cluster, name, "crypto-user");
    }
    cluster.with_password("ca", "login").success();
    run(cluster, &format!("{NEW_KEY} root --share-with qa,security --quorum-usage 2"));
    let approve = |command: &str| {
        let token = run(cluster, &format!("hsm --user ca quorum token-sign generate -- {command}"));
        let id = token.lines().find_map(|line| line.strip_prefix("token: ")).unwrap();
        names.map(|it| cluster.hsm(&format!("--user {it} quorum approve {id} --key {it}.pem")))
    };
    let root = "cert ca-init --key root --subject /C=US/CN=Root --out root.pem";
    approve(root);
    run(cluster, &format!("hsm --user ca {root}"));
    let issue = format!(
        "cert issue --key issuing --issuer root.pem --issuer-key root --dns a.example --uri {URI} \
         --subject '/C=US/OU=a/OU=b, CN=c/UID=d' --client-auth --crl-url {URL}"
    );
    let [shown, _] = approve(&issue);
    for line in [
        r#"issuer: "C=US, CN=Root""#,
        r#"subject: "C=US, OU=a, OU=b\\, CN=c, UID=d""#,
        &format!("names: DNS:\"a.example\", URI:{URI:?}"),
        "extended-key-usage: serverAuth, clientAuth",
        &format!("crl-distribution-points: URI:{URL:?}"),
    ] {
        assert!(shown.stderr.lines().any(|it| it == line), "{line}: {shown:?}");
    }
    for (old, new) in [("OU=a", "OU=z"), ("/ann", "/z"), ("--client-auth", ""), (".crl", ".z")] {
        let other = cluster.shell(&format!("hsm --user ca {}", issue.replace(old, new)));
        assert_eq!(other.code, Some(77), "{old}: {other:?}");
    }
    run(cluster, &format!("hsm --user ca {issue} | openssl verify -CAfile root.pem"));
}

#[test]
#[ignore = "needs pypi"]
fn pkilint_accepts_every_kind_of_certificate() {
    let python = tool::from_environment("pypi", "python3");
    let cluster = &cluster();
    let script = format!(
        "{NEW_KEY} root; {NEW_KEY} www
         hsm cert ca-init --key root --subject /C=US/O=Example/CN=Root --out root.pem
         hsm cert ca-init --key issuing --subject /DC=org/DC=example/CN=CA --crl-url {URL} \
           --issuer root.pem --issuer-key root --out ca.pem
         hsm cert self-signed --key www --cn www --dns www.example.org --client-auth --out self.pem
         hsm cert client-request --subject '{SUBJECT}' --uri https://example.org/ann \
           --key-out ann.key --out ann.csr
         issue() {{ out=$1; shift; hsm cert \"$@\" {CA} --crl-url {URL} | openssl x509 -out $out; }}
         issue server.pem issue --key www --dns www.example.org --ip ::1
         issue both.pem issue --key www --dns www.example.org --subject '{SUBJECT}' --client-auth
         issue client.pem issue-client --csr ann.csr --as-requested
         issue spiffe.pem issue-client --csr ann.csr --uri {URI}"
    );
    run(cluster, &script);
    let lint = r#"
from pkilint.bin.lint_pkix_cert import main
for name in "root ca self server both client spiffe".split():
    print("file", name)
    main(["lint", "-s", "NOTICE", name + ".pem"])
"#;
    let report = run(cluster, &format!("{python:?} -c '{lint}'"));
    let is_result = |line: &&str| !line.is_empty() && !line.contains(" @ ");
    // A CA's key identifier must stay what earlier releases gave the same key.
    let key_id = "pkix.unknown_subject_key_identifier_calculation_method (NOTICE)";
    // pkilint knows only a fixed list of schemes.
    let scheme = &format!("pkix.invalid_uri_syntax (ERROR): Invalid URI syntax: {URI:?}");
    assert_eq!(
        report.lines().map(str::trim).filter(is_result).collect::<Vec<_>>().join(", "),
        format!(
            "file root, {key_id}, file ca, {key_id}, file self, file server, file both, \
             file client, file spiffe, {scheme}"
        )
    );
}
