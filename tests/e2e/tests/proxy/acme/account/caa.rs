//! `hsm-proxy check` looks up CAA records at Knot. Pebble does not enforce them.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use hsm_e2e::{Program, address, run, tool, wait};

use super::{Fixture, HOST, TIMEOUT};

/// The records of the zone `test`. `OURS` stands for the account's parameter.
const ZONE: &str = r#"
bound CAA 0 issue "ca.test; OURS"
bound CAA 128 iodef "mailto:ops@bound.test"
bound CAA 0 issue ";"
report.bound CAA 0 iodef "mailto:ops@bound.test"
empty.bound A 127.0.0.1
away.bound CNAME ns
alias CNAME second
second CNAME by-itself.example.
below CNAME empty.bound
loop CNAME loop
spelled CAA 0 ISSUE " alias.test ;OURS ; validationmethods=dns-01,http-01"
capital CAA 0 issue "Ca.Test; OURS"
parameter CAA 0 issue "ca.test; CAPITALIZED"
methods CAA 0 issue "ca.test; OURS; validationmethods=http-01; validationmethods=http-01"
hyphen CAA 0 issue "ca.test; OURS; validation-methods=http-01"
accent CAA 0 issue "ca.test; OURS; note=\195\169"
newline CAA 0 issue "ca.test; OURS\010"
comma CAA 0 issue "ca.test; OURS; validationmethods=dns-01,,http-01"
flag CAA 0 issue "ca.test; OURS"
flag CAA 1 future "x"
bought CAA 0 issue "other.test; accounturi=https://other.test/1"
any CAA 0 issue "ca.test; OURS"
any CAA 0 issue "ca.test"
two CAA 0 issue "ca.test; OURS"
two CAA 0 issue "other.test; OURS"
wild CAA 0 issue "ca.test; OURS"
wild CAA 0 issuewild ";"
only-wild CAA 0 issuewild "ca.test; OURS"
open-wild CAA 0 issue "ca.test; OURS"
open-wild CAA 0 issuewild "other.test"
*.bound CAA 0 issue ";"
theirs CAA 0 issue "ca.test; OURS0"
twice CAA 0 issue "ca.test; OURS; OURS"
broken CAA 0 issue "ca.test; OURS; word"
method CAA 0 issue "ca.test; OURS; validationmethods=dns-01"
critical CAA 0 issue "ca.test; OURS"
critical CAA 128 future "x"
"#;

/// Names, and what the report says about them.
const EXPECTED: &str = r#"bound.test: restricted to this account at bound.test
a.b.empty.bound.test: restricted to this account at bound.test
away.bound.test: restricted to this account at bound.test
*.bound.test: restricted to this account at bound.test
alias.test: restricted to this account at by-itself.example
spelled.test: restricted
wild.test: restricted
*.method.test: restricted
www.method.test: allows only named accounts
capital.test: some CAs refuse this account
methods.test: some CAs refuse this account
hyphen.test: some CAs refuse this account
accent.test: some CAs refuse this account
newline.test: some CAs refuse this account
comma.test: some CAs refuse this account
flag.test: some CAs refuse this account
parameter.test: open to other accounts
none.test: open to other accounts: there is no issue record;
below.test: open to other accounts: there is no issue record;
report.bound.test: open to other accounts: there is no issue record at report.bound.test
any.test: open to other accounts: there is issue "ca.test" at
two.test: open to other accounts: there is issue "other.test;
*.only-wild.test: open to other accounts: there is no issue record
www.open-wild.test: open to other accounts: there is issuewild "other.test"
many.test: open to other accounts
loop.test: the lookup failed
no-zone.invalid: the lookup failed
*.wild.test: excludes this account: no issuewild record allows it at wild.test
covered.bound.test: excludes this account
theirs.test: excludes this account
twice.test: excludes this account
broken.test: excludes this account
method.test: excludes this account: validationmethods lacks http-01
critical.test: excludes this account: the critical tag future"#;

/// The same for the names of a passthrough.
const FOREIGN: [&str; 4] = [
    "shop.by-itself.example: locks out the CA of its certificate",
    "shop.none.test: open to other accounts",
    "shop.wild.test: locks out the CA of its certificate",
    "bought.test: allows only named accounts",
];

/// The same for the names of [`unordered_sites`], which inherit the printed record.
const UNORDERED: [&str; 4] = [
    "file.by-itself.example: allows only named accounts at by-itself.example",
    "folder.by-itself.example: allows only named accounts at by-itself.example",
    "store.by-itself.example: allows only named accounts at by-itself.example",
    "public.by-itself.example: locks out the CA of its certificate",
];

/// Returns three sites under a CA in the engines, and one with the policy of a public CA.
fn unordered_sites(fixture: &Fixture) -> String {
    for key in ["own-ca", "leaf --usage tls-server"] {
        fixture.hsm(&format!("key generate-asymmetric-pair ec --curve p256 --label {key}"));
    }
    fixture.hsm("cert ca-init --key own-ca --cn Own --out own-ca.pem");
    fs::create_dir(fixture.path("folder")).unwrap();
    let in_folder = format!("folder/folder.{HOST}.pem");
    for (name, file) in [("file", "file.pem"), ("folder", &in_folder), ("store", "store.pem")] {
        fixture.hsm(&format!(
            "cert issue --key leaf --issuer own-ca.pem --issuer-key own-ca --out {file} \
             --dns {name}.{HOST}"
        ));
    }
    fixture.hsm("site add --cert store.pem");
    fixture.hsm("key public leaf --out leaf.pem");
    let extensions =
        format!("subjectAltName=DNS:public.{HOST}\ncertificatePolicies=2.23.140.1.2.1");
    fs::write(fixture.path("extensions"), extensions).unwrap();
    let issue = "x509 -new -subj /CN=public -force_pubkey leaf.pem -CA acme.pem -CAkey acme.key \
                 -extfile extensions -out public.pem";
    run(Command::new(tool::require("openssl"))
        .current_dir(fixture.path(""))
        .args(issue.split(' ')))
    .success();
    let site = |(name, cert): (&str, PathBuf)| {
        let cert = cert.display();
        format!("[[site]]\nhost = '{name}.{HOST}'\ncert = '{cert}'\nto = 'respond:200'\n")
    };
    [
        ("file", fixture.path("file.pem")),
        ("folder", fixture.path("folder/")),
        ("store", "cluster".into()),
        ("public", fixture.path("public.pem")),
    ]
    .map(site)
    .concat()
}

#[test]
#[ignore = "needs pebble, knot"]
fn check_reports_whom_the_caa_records_allow() {
    let knotd = tool::require("knotd");
    let mut fixture = Fixture::new();
    let [dns] = address::free();
    fixture.authority.set_resolver(dns);
    let foreign = FOREIGN.map(|line| line.split_once(':').unwrap().0);
    let foreign = format!("[[passthrough]]\nhost = {foreign:?}\nto = 'tcp://{dns}'\n");
    let foreign = foreign + &unordered_sites(&fixture);
    fixture.configure("account", &foreign);
    let check = || fixture.proxy.command(&["check"]);
    assert!(check().success().contains("there is no ACME account yet"));
    let account = fixture.acme("account", "(restricted)");
    assert!(check().success().contains(&format!("note    CAA: {HOST}: the lookup failed")));

    let printed = fixture.proxy.command(&["acme", "account"]).success();
    println!("{printed}");
    let lines = printed.split_once("publish:\n").unwrap().1.lines();
    let records: Vec<_> = lines.filter(|line| !line.starts_with(';')).collect();
    assert_eq!(records, [format!("{HOST}. CAA 0 issue \"ca.test; accounturi={account}\"")]);
    for name in ["shop", "public"] {
        assert!(printed.contains(&format!("; {name}.{HOST} has another CA")));
    }
    assert_eq!(printed.matches("has another CA").count(), 2);
    assert!(printed.contains("their own address records"));
    let mut zone = ZONE.to_owned();
    // The response exceeds a datagram.
    zone.extend((0..40).map(|index| format!("many CAA 0 issue \"ca{index}.test\"\n")));
    zone += "many CAA 0 issue \"ca.test; OURS\"";
    let zone = zone
        .replace("OURS", &format!("accounturi={account}"))
        .replace("CAPITALIZED", &format!("accountURI={account}"));
    for (name, records) in [("test", &*zone), (HOST, printed.split_once("publish:").unwrap().1)] {
        let head = "$TTL 1\n@ SOA ns admin 1 1 1 600 1\n@ NS ns\nns A 127.0.0.1";
        fs::write(fixture.path(&format!("{name}.zone")), format!("{head}{records}\n")).unwrap();
    }
    let home = fixture.directory.path().display();
    let settings = format!(
        "server:\n  rundir: {home}\n  listen: 127.0.0.1@{}\ndatabase:\n  storage: {home}\n\
         log:\n- target: stderr\n  any: info\ntemplate:\n- id: default\n  storage: {home}\n\
         zone:\n- domain: test\n- domain: {HOST}\n",
        dns.port()
    );
    fs::write(fixture.path("knot.conf"), settings).unwrap();
    let log = fixture.path("knot.log");
    let mut knot = Command::new(knotd);
    let _knot = Program::start(
        knot.arg("-c").arg(fixture.path("knot.conf")).stderr(File::create(&log).unwrap()),
    );
    wait::until("Knot has loaded the zones", TIMEOUT, || {
        let log = fs::read_to_string(&log).unwrap();
        assert!(!log.contains("error"), "{log}");
        (log.matches("] loaded").count() == 2).then_some(())
    });

    fixture.hsm("site add stored.wild.test --acme");
    for has_errors in [false, true] {
        let lines = || EXPECTED.lines().filter(|line| line.contains("excludes") == has_errors);
        let names: Vec<_> = lines().map(|line| line.split_once(':').unwrap().0).collect();
        let sites = format!(
            "dns-program = 'unix:{home}/helper'\ndns-check = false\n{foreign}\
             [[site]]\nhost = {names:?}\ncert = 'acme'\nto = 'respond:200'\n\
             [[site]]\nhost = '*'\ncert = 'cluster'\nto = 'respond:200'"
        );
        fixture.configure("account", &sites);
        let report = check();
        println!("{}{}", report.stdout, report.stderr);
        assert_eq!(report.code, Some(has_errors.into()));
        for line in lines()
            .chain(["www.by-itself.example: restricted", "stored.wild.test: restricted"])
            .chain(FOREIGN)
            .chain(UNORDERED)
        {
            assert!(report.stdout.contains(&format!(": {line}")), "{line}");
        }
    }

    fixture.configure("account", "dns-program = '/bin/true'\ndns-check = false");
    assert!(!fixture.proxy.command(&["acme", "account"]).success().contains("DNS wildcard"));
    let report = check().success();
    assert!(report.contains("but the proxy has the credentials"), "{report}");
    assert!(!report.contains("restricted to"), "{report}");

    fixture
        .configure("account", "[[site]]\nhost = 'theirs.test'\ncert = 'acme'\nto = 'respond:200'");
    fixture.proxy.start();
    wait::until("the running proxy reports the record", TIMEOUT, || {
        fixture
            .proxy
            .log()
            .contains("CAA: theirs.test\" reason=excludes this account")
            .then_some(())
    });
}
