//! Merkle Tree Certificates, which only the clients that name their trust anchor get.

mod acme_server;
mod client;
mod issuer;
mod sharing;
mod verifiers;

use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use hsm_e2e::{CommandOutput, StandaloneProxy, address, binary, run, wait};
use rustls_pki_types::SubjectPublicKeyInfoDer;
use rustls_pki_types::pem::PemObject;

use super::Fixture;
use acme_server::AcmeServer;
use client::{ECDSA_P384, ML_DSA, Proven, anchors, handshake};
use issuer::{CA_ID, Format, MerkleIssuer, pem, properties};

const TIMEOUT: Duration = Duration::from_secs(120);
const DAY: Duration = Duration::from_hours(24);
const HOST: &str = "www.example.org";

impl Fixture {
    /// Starts a CA, and the proxy with its `[acme]` and these tables.
    fn serve_with_acme(&mut self, format: Format, lifetime: Duration, tables: &str) -> AcmeServer {
        let directory = self.engines.path("");
        let ca = AcmeServer::start(&directory, format, lifetime);
        self.serve(&format!("{}{tables}", ca.settings(&directory)));
        ca
    }

    /// Generates a site's key.
    fn public_key(&self, name: &str, kind: &str) -> SubjectPublicKeyInfoDer<'static> {
        self.generate("web", name, kind, "tls-server");
        let key = self.hsm("web", &format!("key public {name}")).success();
        SubjectPublicKeyInfoDer::from_pem_slice(key.as_bytes()).unwrap()
    }

    fn command(&self, arguments: &str) -> CommandOutput {
        let mut command = Command::new(binary("hsm-proxy"));
        run(command.args(arguments.split(' ')).arg("--config").arg(self.engines.path("proxy.toml")))
    }

    fn log(&self) -> String {
        fs::read_to_string(self.engines.path("proxy.log")).unwrap()
    }
}

fn acme_site(host: &str) -> String {
    format!("[[site]]\nhost = '{host}'\ncert = 'acme'\nto = 'respond:200'\nbody = 'the page'\n")
}

/// Connects as a client that offers ML-DSA, and names these trust anchors.
fn connect(server: SocketAddr, host: &str, ids: &[&str]) -> std::io::Result<Proven> {
    handshake(server, host, &[ML_DSA, ECDSA_P384], Some(&anchors(ids)))
}

/// Waits until a client of the CA gets a Merkle Tree Certificate other than `old`.
#[track_caller]
fn await_merkle(server: SocketAddr, host: &str, old: Option<&Proven>) -> Proven {
    wait::until(&format!("{host} has a new post-quantum certificate"), TIMEOUT, || {
        connect(server, host, &[CA_ID]).ok().filter(|it| it.is_ml_dsa && Some(it) != old)
    })
}

#[track_caller]
fn await_classical(server: SocketAddr, host: &str) {
    wait::until(&format!("{host} serves its classical certificate"), TIMEOUT, || {
        connect(server, host, &[CA_ID]).ok().filter(|it| !it.is_ml_dsa)
    });
}

#[test]
fn an_acme_site_gets_both_certificates_and_each_client_the_right_one() {
    let mut fixture = Fixture::start();
    let [stream] = address::free();
    let tables = format!(
        "{}prefer-ml-dsa = true\n{}acme.dns-program = '/bin/true'\n\
         [[stream]]\nlisten = ['{stream}']\nhost = 'db.example.org'\ncert = 'acme'\n\
         to = 'tcp://{}'\n",
        acme_site(HOST),
        acme_site("*.w.example.org"),
        fixture.proxy.admin
    );
    let ca = fixture.serve_with_acme(Format::Draft07, DAY, &tables);
    let server = fixture.address();
    let first = await_merkle(server, HOST, None);
    let of_stream = await_merkle(stream, "db.example.org", None);
    let wildcard = await_merkle(server, "a.w.example.org", None);
    assert!(!connect(stream, "db.example.org", &[]).unwrap().is_ml_dsa);

    for (ids, is_merkle) in [
        (&["44363.48.7", CA_ID][..], true),
        // A landmark group of the CA, and the group in the certificate's properties.
        (&["32473.1.2.1.77"], true),
        (&["32473.9.5"], true),
        (&["32473.9.4", "32473.2", "32473.1.1.1.77"], false),
        (&[], false),
    ] {
        assert_eq!(connect(server, HOST, ids).unwrap().is_ml_dsa, is_merkle, "{ids:?}");
    }
    let list = anchors(&[CA_ID]);
    for (schemes, list) in [
        (&[ML_DSA, ECDSA_P384][..], None),
        (&[ML_DSA, ECDSA_P384], Some(&list[..list.len() - 1])),
        (&[ML_DSA, ECDSA_P384], Some(&[][..])),
        (&[ECDSA_P384], Some(&list[..])),
    ] {
        assert!(!handshake(server, HOST, schemes, list).unwrap().is_ml_dsa, "{list:?}");
    }

    let listing = fixture.command("certificates").success();
    let row = listing.lines().find(|it| it.starts_with("www.example.org post-quantum")).unwrap();
    assert!(row.contains("trust anchor 32473.1") && row.contains("-ml-dsa-44"), "{listing}");
    let explained = fixture.command("explain https://www.example.org/").success();
    assert!(explained.contains("if the client names trust anchor 32473.1"), "{explained}");
    assert!(explained.contains("acme/www.example.org.pem, for other clients"), "{explained}");
    let report = fixture.proxy.check().success();
    assert!(report.contains("ml-dsa-44") && !report.contains("classical signature"), "{report}");
    assert!(fixture.proxy.page("/status.json").contains("trust anchor 32473.1"));
    let metrics = fixture.proxy.page("/metrics");
    for line in [
        "hsm_proxy_acme_last_attempt_success{site=\"www.example.org post-quantum\"} 1",
        "hsm_proxy_post_quantum_expiry_timestamp_seconds{site=\"www.example.org\"} 1",
    ] {
        assert!(metrics.contains(line), "{line} in {metrics}");
    }

    for replica in [0, 1] {
        let killed = std::thread::scope(|scope| {
            let killer = scope.spawn(|| fixture.engines.kill(replica));
            let mut afterwards = 0;
            while afterwards < 10 {
                assert!(connect(server, HOST, &[CA_ID]).unwrap().is_ml_dsa);
                assert!(!connect(server, HOST, &[]).unwrap().is_ml_dsa);
                afterwards += usize::from(killer.is_finished());
            }
            killer.join().unwrap()
        });
        fixture.engines.await_replacement(replica, killed);
    }

    // A site below the wildcard shares both certificates, so no order publishes its name.
    fixture.proxy.reload("[[stream]]", &(acme_site("b.w.example.org") + "[[stream]]")).success();
    assert_eq!(await_merkle(server, "b.w.example.org", None), wildcard);
    assert_eq!(ca.orders("b.w.example.org"), [0, 0]);

    let file = fixture.engines.path("acme/post-quantum/www.example.org.pem");
    let revoked = fixture.command(&format!("acme revoke {}", file.display())).success();
    assert!(revoked.contains("removed; clients get the classical"), "{revoked}");
    let second = await_merkle(server, HOST, Some(&first));
    fixture.hsm("web", "key delete hsm-proxy-acme-www.example.org-ml-dsa-44 --yes").success();
    let third = await_merkle(server, HOST, Some(&second));
    assert_eq!(ca.orders(HOST), [1, 3]);
    fixture.command("renew www.example.org").success();
    await_merkle(server, HOST, Some(&third));
    assert_eq!(ca.orders(HOST), [2, 4]);
    fixture.hsm("web", "key rotate hsm-proxy-acme-db.example.org-ml-dsa-44 --grace 1h").success();
    // A reload checks the keys at once.
    fixture.command("reload").success();
    await_merkle(stream, "db.example.org", Some(&of_stream));

    fixture.proxy.reload("profile = 'mtc'", "profile = 'mct'").success();
    let report = fixture.proxy.check().success();
    let expected =
        "acme.post-quantum-profile: the CA has no profile \"mct\"; it offers classic, mtc";
    assert!(report.contains(expected), "{report}");
    fixture.proxy.reload("post-quantum-profile = 'mct'", "").success();
    assert!(!connect(server, HOST, &[CA_ID]).unwrap().is_ml_dsa);
    assert_eq!(ca.orders(HOST), [2, 4]);
}

#[test]
#[ignore = "slow"]
fn a_failing_post_quantum_order_leaves_the_classical_one_alone() {
    let mut fixture = Fixture::start();
    let steps = ["new-order", "order", "authorization", "challenge", "invalid", "finalize"];
    let steps = steps.into_iter().chain(["certificate", "garbage", "other-key"]);
    let mut hosts: Vec<_> = steps.map(|step| format!("{step}.example.org")).collect();
    let tables: String = hosts.iter().map(|host| acme_site(host)).collect();
    // With this key, all orders of a CA share a lock.
    let tables = format!("dns-sequential = true\n{tables}");
    let lifetime = Duration::from_secs(24);
    let ca = fixture.serve_with_acme(Format::Draft07, lifetime, &(tables + &acme_site(HOST)));
    let server = fixture.address();
    let first = await_merkle(server, HOST, None);
    for host in &hosts {
        let failed = format!("last_attempt_success{{site=\"{host} post-quantum\"}} 0");
        wait::until(&failed, TIMEOUT, || {
            fixture.proxy.page("/metrics").contains(&failed).then_some(())
        });
    }
    await_merkle(server, HOST, Some(&first));

    // An unrelated edit ends the backoff, but not the pause after a discarded certificate.
    fixture.proxy.reload("[acme]", "[acme]\ncontact = ['mailto:a@example.org']").success();
    // This order never ends, and occupies the only permit of post-quantum orders.
    let stuck = "processing.example.org";
    fixture.proxy.reload(&acme_site(HOST), &acme_site(stuck)).success();
    wait::until("the order is stuck", TIMEOUT, || (ca.orders(stuck)[1] == 1).then_some(()));
    await_classical(server, stuck);
    hosts.push(stuck.to_owned());
    let served = |host: &String| connect(server, host, &[CA_ID]).unwrap();
    let before: Vec<_> = hosts.iter().map(served).collect();
    for (host, old) in hosts.iter().zip(&before) {
        let new =
            wait::until("it is renewed", TIMEOUT, || Some(served(host)).filter(|it| it != old));
        assert!(!new.is_ml_dsa);
    }

    // Further certificates would use up the CA's limit for these names.
    assert_eq!(ca.orders("other-key.example.org")[1], 1);
    let log = fixture.log();
    assert!(!log.contains("no new certificate"), "{log}");
    let failures = log.lines().filter(|line| line.contains("the post-quantum order failed"));
    assert!(
        failures.clone().count() >= 9 && failures.clone().all(|it| it.contains("WARN")),
        "{log}"
    );
    let report = fixture.proxy.check().stdout;
    assert!(
        report.contains("finalize.example.org post-quantum: the last order failed"),
        "{report}"
    );
}

#[test]
fn a_rate_limit_pauses_all_post_quantum_orders_but_no_classical_one() {
    let mut fixture = Fixture::start();
    let ca = fixture.serve_with_acme(Format::Draft07, DAY, &acme_site("limited.example.org"));
    wait::until("the CA refuses", TIMEOUT, || fixture.log().contains("order failed").then_some(()));
    fixture.proxy.reload("[[site]]", &(acme_site(HOST) + "[[site]]")).success();
    await_classical(fixture.address(), HOST);
    fixture.command("renew www.example.org").success();
    assert_eq!([ca.orders("limited.example.org"), ca.orders(HOST)], [[1, 1], [2, 0]]);
}

#[test]
fn proxies_share_the_post_quantum_certificates_of_the_clusters_sites() {
    let mut fixture = Fixture::start();
    let directory = fixture.engines.path("");
    let ca = AcmeServer::start(&directory, Format::Draft07, DAY);
    let site = "[[site]]\nhost = '*'\ncert = 'cluster'\nto = 'respond:200'\n";
    let tables = ca.settings(&directory) + site;
    fixture.serve(&tables.replace("post-quantum-profile", "#post-quantum-profile"));
    fixture.hsm("web", "site add --acme old.example.org").success();
    await_classical(fixture.address(), "old.example.org");

    fixture.proxy.reload("#post-quantum", "post-quantum").success();
    let other_directory = tempfile::tempdir().unwrap();
    let mut other = StandaloneProxy::new(other_directory.path());
    let sockets = [0, 1].map(|replica| fixture.engines.socket(replica));
    other.start(&sockets, &fixture.engines.path("web"), &tables);
    fixture.hsm("web", "site add --acme www.example.org finalize.example.org").success();
    let server = fixture.address();
    for host in ["old.example.org", HOST] {
        assert_eq!(await_merkle(server, host, None), await_merkle(other.tls, host, None));
        assert!(connect(other.tls, host, &["32473.9.5"]).unwrap().is_ml_dsa);
        assert!(!connect(other.tls, host, &["32473.2"]).unwrap().is_ml_dsa);
        assert_eq!(ca.orders(host), [1, 1]);
    }

    let problem = "hsm_proxy_site_problem{site=\"finalize.example.org\",problem=\"post-quantum\"}";
    wait::until(problem, TIMEOUT, || other.page("/metrics").contains(problem).then_some(()));
    await_classical(server, "finalize.example.org");
    let shown = fixture.hsm("web", "site show finalize.example.org").success();
    assert!(shown.contains("valid") && shown.contains("post-quantum failure"), "{shown}");
    assert!(fixture.command("certificates").success().contains("old.example.org post-quantum"));

    let first = await_merkle(server, HOST, None);
    fixture.hsm("web", "key delete hsm-proxy-acme-www.example.org-ml-dsa-44 --yes").success();
    let second = await_merkle(server, HOST, Some(&first));
    assert_eq!(ca.orders(HOST), [1, 2]);
    fixture.hsm("web", "site renew www.example.org").success();
    await_merkle(other.tls, HOST, Some(&second));

    fixture.hsm("web", "site remove www.example.org --yes").success();
    let objects = fixture.hsm("web", "object list").success();
    assert!(objects.contains("site-pq:old.") && !objects.contains(HOST), "{objects}");
}

#[test]
fn a_file_is_served_by_its_properties_and_damage_costs_only_that_certificate() {
    let mut fixture = Fixture::start();
    fixture.ca("root", "p384", None);
    fixture.server("classical", "p384", "root");
    let key = fixture.public_key("merkle", "44");
    let issue = |format, lifetime| {
        let names = ["*.example.org".to_owned()];
        pem("CERTIFICATE", &MerkleIssuer::new(format).issue(&key, &names, lifetime))
    };
    let leaf = issue(Format::Draft07, DAY);
    let classical = fs::read_to_string(fixture.pem("classical")).unwrap();
    let damaged = pem("CERTIFICATE PROPERTIES", &[0, 9, 0]);
    let landmark = "32473.1.1.1.7";
    // The content of each file, and the ID for which it is served.
    let files = [
        ("whole", properties(CA_ID) + &leaf, Some(CA_ID)),
        (
            "windows",
            format!("\u{feff}{}{leaf}", properties(CA_ID)).replace('\n', "\r\n"),
            Some(CA_ID),
        ),
        ("bare", leaf.clone(), Some(CA_ID)),
        ("early", issue(Format::Draft05, DAY), Some(CA_ID)),
        ("landmark", properties(landmark) + &leaf, Some(landmark)),
        ("list", properties(CA_ID) + &leaf + &properties(landmark) + &leaf, Some(CA_ID)),
        ("damaged", damaged.clone() + &leaf, None),
        ("not-base64", properties(CA_ID).replacen("\nA", "\n!", 1) + &leaf, None),
        ("expired", properties(CA_ID) + &issue(Format::Draft07, Duration::ZERO), None),
    ];
    // A classical chain is served whatever its properties are.
    fs::write(fixture.pem("classical"), damaged + &classical).unwrap();
    let mut tables = String::new();
    for (name, content, _) in &files {
        fs::write(fixture.pem(name), content).unwrap();
        tables += &fixture.site(name, &[name, "classical"], "prefer-ml-dsa = true");
    }
    fixture.serve(&tables);

    for (name, _, anchor) in files {
        for id in [CA_ID, landmark, "32473.7"] {
            let proven = connect(fixture.address(), &format!("{name}.example.org"), &[id]).unwrap();
            assert_eq!(proven.is_ml_dsa, anchor == Some(id), "{name} {id}");
        }
    }
    let report = fixture.proxy.check().success();
    assert_eq!(report.matches("PROPERTIES are damaged").count(), 2, "{report}");
    let metrics = fixture.proxy.page("/metrics");
    assert_eq!(metrics.matches("problem=\"post-quantum\"").count(), 3, "{metrics}");
    assert!(metrics.contains("hsm_proxy_failing_sites 0"), "{metrics}");
    for path in ["/readyz", "/status.json"] {
        let page = fixture.proxy.page(path);
        assert!(page.contains(r#""kind":"post-quantum""#), "{page}");
    }

    // A renamed classical file is compared with its predecessor, wherever the other file is listed.
    let list = |second| format!("{:?}", [fixture.pem("bare"), fixture.pem(second)]);
    fixture.generate("web", "elsewhere", "p384", "tls-server");
    fixture.certify("elsewhere", "root", "--dns elsewhere.example");
    let refused = fixture.proxy.reload(&list("classical"), &list("elsewhere"));
    assert!(refused.stderr.contains("the previous certificate is served"), "{refused:?}");
    fixture.proxy.reload(&list("elsewhere"), &format!("{:?}", fixture.pem("bare")));
    wait::eventually("a site without a classical certificate is reported", || {
        fixture.proxy.page("/readyz").contains("all clients get it")
    });
}
