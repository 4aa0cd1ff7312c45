//! The engines renew the certificates of the sites' CA, and nothing else.

use std::fs;
use std::path::Path;

use hsm_e2e::{Installation, InstallationOptions, StandaloneProxy, run, tool, wait};
use keycore_client::Error;
use keycore_wire::{RefusalCode, RenewCertificate};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::parse_x509_certificate;

const HOST: &str = "www.example.org";
const CA: &str = "--issuer ca.pem --issuer-key site-ca";

struct Fixture(Installation);

impl Fixture {
    fn start() -> Self {
        let engines = Installation::start(InstallationOptions::default());
        engines.initialize();
        let fixture = Self(engines);
        fixture.create_ca("site-ca", 3650);
        fixture.generate("web", "site --usage tls-server");
        fixture
    }

    fn generate(&self, user: &str, options: &str) {
        let generate = format!("key generate-asymmetric-pair ec --curve p384 --label {options}");
        self.0.as_user(user, &generate).success();
    }

    /// Creates a CA 1,000 days ago. Its file lacks the prefix `site-`, as after `hsm setup`.
    fn create_ca(&self, key: &str, days: u32) {
        self.generate("ca", key);
        let file = key.trim_start_matches("site-");
        self.in_the_past(
            1000,
            &format!("ca-init --key {key} --cn {key} --days {days} --out {file}.pem"),
        );
    }

    fn in_the_past(&self, days: u32, line: &str) {
        tool::require("faketime");
        let mut hsm =
            self.0.hsm_at(&[0], &format!("--user ca --password-file ca cert {line} --force"));
        hsm.env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1");
        run(hsm.env("FAKETIME", format!("-{days}d")).env("FAKETIME_DONT_FAKE_MONOTONIC", "1"))
            .success();
    }

    /// Issues `HOST.pem` for a year, `age` days ago.
    fn issue(&self, user: &str, key: &str, ca: &str, age: u32) -> Vec<u8> {
        self.0
            .as_user(user, &format!("cert csr --key {key} --dns {HOST} --out csr --force"))
            .success();
        self.in_the_past(age, &format!("issue --csr csr {ca} --days 365 --out {HOST}.pem"));
        read(&self.0.path(&format!("{HOST}.pem")))
    }

    fn renew(&self, certificate: &[u8]) -> Result<Vec<u8>, (RefusalCode, String)> {
        let request = RenewCertificate { certificate: certificate.to_vec() };
        match self.0.client(&self.0.endpoints()).call(&request) {
            Ok(latest) => Ok(latest.der),
            Err(Error::Refused(refusal)) => Err((refusal.code, refusal.detail.to_string())),
            Err(error) => panic!("{error}"),
        }
    }

    #[track_caller]
    fn assert_refused(&self, certificate: &[u8], reason: &str) {
        let refusal = self.renew(certificate).unwrap_err();
        assert!(refusal.1.contains(reason), "{refusal:?}");
    }

    /// Returns the command's notes and warnings.
    fn change(&self, command: &str, certificate: &[u8]) -> String {
        let line = format!("cert {command} --serial {} {CA}", serial(certificate));
        let run = self.0.as_user("ca", &line);
        let notes = run.stderr.clone();
        run.success();
        notes
    }
}

fn read(file: &Path) -> Vec<u8> {
    CertificateDer::from_pem_file(file).unwrap().to_vec()
}

fn serial(certificate: &[u8]) -> String {
    format!("{:x}", parse_x509_certificate(certificate).unwrap().1.serial)
}

#[test]
#[ignore = "needs faketime"]
fn a_certificate_has_one_line_of_renewals_which_a_revocation_ends() {
    let fixture = Fixture::start();
    let young = fixture.issue("web", "site", CA, 240);
    assert_eq!(fixture.renew(&young).unwrap(), young);

    let old = fixture.issue("web", "site", CA, 900);
    let new = fixture.renew(&old).unwrap();
    let [before, after] = [&old, &new].map(|der| parse_x509_certificate(der).unwrap().1);
    assert_ne!(before.serial, after.serial);
    assert_eq!(before.subject(), after.subject());
    assert_eq!(before.public_key(), after.public_key());
    assert_eq!(before.extensions(), after.extensions());
    assert!((364..=365).contains(&after.validity().time_to_expiration().unwrap().whole_days()));

    // Issuing prunes the records of expired certificates.
    fixture.issue("web", "site", CA, 0);
    for presented in [&old, &new] {
        assert_eq!(fixture.renew(presented).unwrap(), new);
    }
    let list = fixture.0.as_user("ca", &format!("cert list {CA}")).success();
    assert!(list.contains(&serial(&new)), "{list}");
    // Revoking the original also revokes what the site serves.
    fixture.change("revoke", &old);
    for revoked in [&old, &new] {
        for presented in [&old, &new] {
            fixture.assert_refused(presented, "has revoked");
        }
        let notes = fixture.change("unrevoke", revoked);
        let warning = format!("{} has the same original and stays revoked", serial(&new));
        assert_eq!(notes.contains(&warning), revoked == &old, "{notes}");
    }
    assert_eq!(fixture.renew(&old).unwrap(), new);
}

#[test]
#[ignore = "needs faketime"]
fn the_proxys_user_gets_no_other_certificate() {
    let fixture = Fixture::start();
    let engines = &fixture.0;
    let genuine = fixture.issue("web", "site", CA, 300);
    let mut forged = genuine.clone();
    let name = forged.windows(HOST.len()).rposition(|it| it == HOST.as_bytes()).unwrap();
    forged[name] = b'x';
    for certificate in [&forged[..], &read(&engines.path("ca.pem")), b"", &genuine[1..]] {
        fixture.assert_refused(certificate, "has not signed it");
    }
    fixture.create_ca("other", 3650);
    let other = fixture.issue("web", "site", "--issuer other.pem --issuer-key other", 300);
    fixture.assert_refused(&other, "has not signed it");

    fixture.generate("ca", "foreign --usage tls-server");
    let foreign = fixture.issue("ca", "foreign", CA, 300);
    assert_eq!(fixture.renew(&foreign).unwrap_err().0, RefusalCode::NotFound);
    let generate = "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384 -out imported.key";
    let arguments: Vec<_> = generate.split(' ').collect();
    run(&mut engines.command(&tool::require("openssl"), &arguments)).success();
    engines
        .as_user("web", "key import --usage tls-server --label imported --file imported.key")
        .success();
    fixture.assert_refused(&fixture.issue("web", "imported", CA, 300), "not an enabled tls-server");

    engines.as_user("ca", "key disable site-ca").success();
    assert_eq!(fixture.renew(&genuine).unwrap_err().0, RefusalCode::KeyDisabled);
    engines.as_user("ca", "key enable site-ca").success();
    let objects = engines.as_user("ca", "object list").success();
    let label = objects.split(['"', ' ']).find(|it| it.contains(&serial(&genuine))).unwrap();
    engines.as_user("ca", &format!("object delete {label} --yes --forget-revocations")).success();
    fixture.assert_refused(&genuine, "has no record");
}

#[test]
#[ignore = "needs faketime"]
fn a_renewal_does_not_outlast_the_ca() {
    let fixture = Fixture::start();
    fixture.0.as_user("ca", "key set-attribute site-ca --label old").success();
    fixture.create_ca("site-ca", 1100);
    let ca = read(&fixture.0.path("ca.pem"));
    let renewed = fixture.renew(&fixture.issue("web", "site", CA, 300)).unwrap();
    let expiry = |der: &[u8]| parse_x509_certificate(der).unwrap().1.validity().not_after;
    assert_eq!(expiry(&renewed), expiry(&ca));

    fixture.0.as_user("ca", "key set-attribute site-ca --label older").success();
    fixture.create_ca("site-ca", 900);
    fixture.assert_refused(&fixture.issue("web", "site", CA, 600), "own certificate expires");
}

#[test]
#[ignore = "needs faketime"]
fn the_proxy_serves_the_renewal_and_reports_a_revocation() {
    let fixture = Fixture::start();
    let engines = &fixture.0;
    fixture.issue("web", "site", CA, 400);
    let mut proxy = StandaloneProxy::new(&engines.path(""));
    let tables = format!("[acme]\nstate-dir = {:?}\n{}", engines.path("state"), proxy.site(HOST));
    let sockets = [0, 1].map(|replica| engines.socket(replica));
    proxy.start(&sockets, &engines.path("web"), &tables);
    let ca = engines.path("ca.pem");
    wait::eventually("the site is valid", || proxy.connect(HOST, &ca).is_ok());
    let report = proxy.check().success();
    assert!(!report.contains("issuer"), "{report}");

    let copy = fs::read_dir(engines.path("state/renewed")).unwrap().next().unwrap().unwrap().path();
    let renewed = read(&copy);
    fs::write(&copy, "damaged").unwrap();
    proxy.start(&sockets, &engines.path("web"), &tables);
    wait::eventually("the copy is repaired", || fs::read(&copy).unwrap() != b"damaged");
    assert_eq!(read(&copy), renewed);

    fixture.change("revoke", &renewed);
    proxy.start(&sockets, &engines.path("web"), &tables);
    let is_reported = || proxy.page("/readyz").contains("has revoked");
    wait::eventually("the revocation is reported", is_reported);
    fixture.issue("web", "site", CA, 0);
    wait::eventually("the new file replaces the renewal", || !is_reported());
    proxy.connect(HOST, &ca).unwrap();
}
