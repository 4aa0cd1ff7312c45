//! No issued certificate is lost, and no revoked one stays in use.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::Ordering;

use hsm_e2e::front::replace;
use hsm_e2e::{sample_or_full, wait};

use super::relay::Fault;
use super::{Fixture, HOST, TIMEOUT};
use crate::acme::public_key;

const FAULTS: usize = 7;

impl Fixture {
    fn issued(&self) -> usize {
        fs::read_to_string(self.path("pebble.log")).unwrap().matches("Issued certificate").count()
    }

    /// Orders with one fault after `step` requests. Returns false if the order has fewer.
    fn order_with_fault(&mut self, step: usize, kind: usize) -> bool {
        self.forget_certificates();
        let before = self.issued();
        let mut planned = self.relay.fault.lock().unwrap();
        self.proxy.start();
        let faults: [Fault; FAULTS] = [
            Fault::Refusal(404, "malformed"),
            Fault::Refusal(409, "conflict"),
            Fault::Refusal(429, "rateLimited"),
            Fault::Refusal(503, "serverInternal"),
            Fault::BadGateway,
            Fault::LostReply,
            Fault::Kill(self.proxy.program.as_ref().unwrap().pid()),
        ];
        *planned = Some((faults[kind], step));
        drop(planned);
        let case = format!("{:?} at request {step}", faults[kind]);
        wait::until(&case, TIMEOUT, || {
            if self.proxy.program.as_mut().unwrap().child().try_wait().unwrap().is_some() {
                assert!(matches!(faults[kind], Fault::Kill(_)), "{case}: the proxy has exited");
                self.proxy.start();
            }
            self.proxy.certificate()
        });
        let has_happened = self.relay.fault.lock().unwrap().take().is_none();
        // The automatic reload would take two seconds.
        self.proxy.command(&["reload"]);
        self.proxy.await_served(&self.authority.root());
        self.proxy.program = None;
        assert_eq!(self.issued(), before + 1, "{case}");
        has_happened
    }
}

/// With `HSM_TEST_FULL`, every request gets every fault. Otherwise the later ones get one each.
#[test]
#[ignore = "needs pebble"]
fn a_fault_at_any_request_of_an_order_costs_no_second_certificate() {
    let mut fixture = Fixture::new();
    let mut cases = 0;
    for step in sample_or_full(9, 0).. {
        let kinds = (0..FAULTS).cycle().skip(step + 1).take(sample_or_full(1, FAULTS));
        let count = kinds.filter(|kind| fixture.order_with_fault(step, *kind)).count();
        if count == 0 {
            break;
        }
        cases += count;
    }
    println!("{cases} faults; each order had one certificate issued");
    assert!(cases >= 3);
}

#[test]
#[ignore = "needs pebble"]
fn a_revocation_reaches_every_site_even_if_the_ca_refuses_account_lookups() {
    let mut fixture = Fixture::new();
    fixture.relay.always_wants_binding.store(true, Ordering::Relaxed);
    let hook = fixture.path("hook");
    let api = fixture.authority.name_server().1;
    let record = r#""{\"host\": \"$2\", \"value\": \"$3\"}""#;
    // With a second copy of each record, the response would exceed a datagram.
    let add = format!("curl -s --noproxy '*' -d {record} {api}/set-txt");
    fs::write(&hook, format!("#!/bin/sh\n[ $1 = cleanup ] || {add}")).unwrap();
    fs::set_permissions(&hook, fs::Permissions::from_mode(0o755)).unwrap();
    let configure = |fixture: &Fixture, sites: &[&str]| {
        let site =
            |hosts| format!("[[site]]\nhost = [{hosts}]\ncert = 'acme'\nto = 'respond:200'\n");
        let sites: String = sites.iter().map(site).collect();
        fixture
            .configure("account", &format!("dns-program = {hook:?}\ndns-check = false\n{sites}"));
    };
    configure(&fixture, &["'a.example', 'b.example', 'www.a.example', '*.a.example'"]);
    fixture.start_proxy();
    let read = |host: &str| fs::read_to_string(fixture.path(&format!("acme/{host}.pem"))).ok();
    let old = wait::until("the certificate", TIMEOUT, || read("a.example"));
    wait::eventually("the order has ended", || {
        fixture.proxy.log().contains("a new certificate site=\"a.example")
    });
    configure(&fixture, &["'a.example', '*.a.example'", "'b.example'", "'www.a.example'"]);
    fixture.proxy.command(&["reload"]).success();
    let hosts = ["a.example", "b.example", "www.a.example"];
    wait::eventually("the copies", || hosts.iter().all(|it| read(it).as_ref() == Some(&old)));

    let file = fixture.path("acme/b.example.pem");
    fixture
        .acme(&format!("revoke --reason key-compromise {}", file.display()), "b.example: renewed");
    wait::until("the wildcard's copy", TIMEOUT, || {
        read(hosts[2]).filter(|copy| *copy != old && Some(copy) == read(hosts[0]).as_ref())
    });
    let key = |pem: &str| public_key(pem, fixture.directory.path());
    assert!(hosts.iter().all(|it| key(&read(it).unwrap()) != key(&old)));
    assert_eq!((fixture.issued(), fixture.accounts()), (4, 1), "one is for {HOST}");

    // Without the relay, Pebble counts as another CA. Only the wildcard's site moves to it.
    let copy = read(hosts[2]);
    let direct: toml::Table = fixture.authority.settings().parse().unwrap();
    let keys = ["directory", "ca", "eab-kid", "eab-key-file"]
        .map(|key| format!("\nacme.{key} = {}", direct["acme"][key]));
    let text = fs::read_to_string(fixture.path("proxy.toml")).unwrap();
    let end = "'*.a.example']";
    replace(&fixture.path("proxy.toml"), text.replace(end, &format!("{end}{}", keys.concat())));
    wait::until("the other CA's certificate", TIMEOUT, || {
        (fixture.proxy.log().matches("a new certificate site=\"a.example").count() >= 3)
            .then_some(())
    });
    assert!(read(hosts[0]) != copy && read(hosts[2]) == copy);

    // A stray copy is not adopted, and one in a site's own file is an error.
    fixture.proxy.program = None;
    fs::write(&file, &old).unwrap();
    fs::remove_file(fixture.path("acme/www.a.example.pem")).unwrap();
    fs::remove_file(fixture.path("acme/a.example.pem")).unwrap();
    let report = fixture.proxy.command(&["check"]).stdout;
    assert!(report.contains("error: its certificate was revoked"), "{report}");
    assert!(!report.contains(".pem serves") && !report.contains("is lost"), "{report}");
    assert!(!fixture.proxy.log().contains("registered a new"));
}
