//! `hsm-proxy check` looks up CAA records at Knot. Pebble does not enforce them.

use std::fs::{self, File};
use std::process::Command;

use hsm_e2e::{Program, address, tool, wait};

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
    "shop.by-itself.example: open to other accounts: there is no issue record at shop",
    "shop.none.test: open to other accounts",
    "shop.wild.test: locks out the CA of its certificate",
    "bought.test: allows only named accounts",
];

#[test]
#[ignore = "needs pebble, knot"]
fn check_reports_whom_the_caa_records_allow() {
    let knotd = tool::require("knotd");
    let mut fixture = Fixture::new();
    let [dns] = address::free();
    fixture.authority.set_resolver(dns);
    let foreign = FOREIGN.map(|line| line.split_once(':').unwrap().0);
    let foreign = format!("[[passthrough]]\nhost = {foreign:?}\nto = 'tcp://{dns}'\n");
    fixture.configure("account", &foreign);
    let check = || fixture.proxy.command(&["check"]);
    assert!(check().success().contains("there is no ACME account yet"));
    let account = fixture.acme("account", "(restricted)");
    assert!(check().success().contains(&format!("note    CAA: {HOST}: the lookup failed")));

    let printed = fixture.proxy.command(&["acme", "account"]).success();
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
        {
            assert!(report.stdout.contains(&format!(": {line}")), "{line}");
        }
    }

    fixture.configure("account", "dns-program = '/bin/true'\ndns-check = false");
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
