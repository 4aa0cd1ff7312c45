//! Independent verifiers judge the served certificates.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use hsm_e2e::{Browser, run, tool};
use serde_json::json;

use super::issuer::{CA_ID, Format, MIRROR_ID, MerkleIssuer, id, pem, since_epoch, spki};
use super::{DAY, Fixture, HOST, acme_site, await_merkle};

const JAVA_CLIENT: &str = "class Get { public static void main(String[] url) throws Exception {
    new java.net.URL(url[0]).openStream().transferTo(System.out); } }";

#[test]
#[ignore = "manual: it depends on the root store's format in Chromium 156; needs chromium, \
            nss, java"]
fn browsers_and_other_clients_load_the_page_with_the_certificate_that_they_trust() {
    let mut fixture = Fixture::start();
    fixture.proxy.http3 = true;
    let ca = fixture.serve_with_acme(Format::Draft05, DAY, &acme_site(HOST));
    await_merkle(fixture.address(), HOST, None);
    let port = fixture.address().port();
    let authority = format!("{HOST}:{port}");
    let resolve =
        "--host-resolver-rules=MAP *.example.org 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1";
    let root = fixture.pem("root");

    // Over QUIC, Chromium names its trust anchors, but does not offer ML-DSA.
    let key = fixture.public_key("ecdsa", "p384");
    let leaf = ca.state.merkle.issue(&key, &["quic.example.org".to_owned()], DAY);
    fs::write(fixture.pem("ecdsa"), pem("CERTIFICATE", &leaf)).unwrap();
    fixture.ca("untrusted", "p384", None);
    fixture.server("fallback", "p384", "untrusted");
    let site = fixture.site("quic", &["fallback", "ecdsa"], "");
    fixture.proxy.reload("[[site]]", &(site + "[[site]]")).success();

    for (host, transport, protocol, signature) in [
        (HOST, "--disable-quic", "HTTP/2.0", "mldsa44"),
        ("quic.example.org", "--origin-to-force-quic-on=*", "HTTP/3.0", "ecdsa_secp384r1_sha384"),
    ] {
        // This browser does not trust the classical root.
        let browser = Browser::find();
        install_roots(browser.home(), &ca.state.merkle);
        let page = browser.home().join("start.html");
        fs::write(&page, retrying_page(&format!("https://{host}:{port}/trusting"))).unwrap();
        let features = "--enable-features=VerifyMTCs,TestRootStore";
        let arguments = ["--dump-dom", "--virtual-time-budget=30000", features, resolve, transport];
        let loaded = browser.load("800,600", &format!("file://{}", page.display()), &arguments);
        assert!(
            loaded.stdout.contains("<iframe") && !loaded.stdout.contains("<script"),
            "{loaded:?}"
        );
        fixture.await_logged(
            &json!({ "target": "/trusting/page", "protocol": protocol, "signature": signature }),
        );
    }

    let browser = Browser::find();
    browser.trust(&root);
    let url = format!("https://{authority}/browser");
    assert!(browser.load("800,600", &url, &["--dump-dom", resolve]).stdout.contains("the page"));

    let mut curl = Command::new(tool::require("curl"));
    curl.args(["--silent", "--resolve", &format!("{authority}:127.0.0.1"), "--cacert"]).arg(&root);
    assert_eq!(run(curl.arg(format!("https://{authority}/curl"))).success(), "the page");

    let directory = fixture.engines.path("");
    fs::write(directory.join("Get.java"), JAVA_CLIENT).unwrap();
    fs::write(directory.join("hosts"), format!("127.0.0.1 {HOST}\n")).unwrap();
    let java = |program: &str, arguments: &str| {
        let mut command = Command::new(tool::require(program));
        run(command.current_dir(&directory).args(arguments.split(' '))).success()
    };
    java("keytool", "-importcert -noprompt -file root.pem -keystore roots -storepass public");
    let options = "-Djavax.net.ssl.trustStore=roots -Djavax.net.ssl.trustStorePassword=public \
                   -Djdk.net.hosts.file=hosts";
    assert_eq!(java("java", &format!("{options} Get.java https://{authority}/java")), "the page");
    for path in ["/browser", "/curl", "/java"] {
        fixture.await_logged(&json!({ "target": path, "signature": "ecdsa_secp384r1_sha384" }));
    }
}

#[test]
#[ignore = "manual: set HSM_TEST_MTCS to the example `verify` of the crate mtcs"]
fn mtcs_verifies_the_served_certificate() {
    let mut fixture = Fixture::start();
    let ca = fixture.serve_with_acme(Format::Draft07, DAY, &acme_site(HOST));
    let [anchor, served] = ["mtc-ca.der", "served.der"].map(|name| fixture.engines.path(name));
    fs::write(&anchor, ca.state.merkle.ca_certificate()).unwrap();
    fs::write(&served, await_merkle(fixture.address(), HOST, None).leaf).unwrap();
    let mut verify = Command::new(std::env::var_os("HSM_TEST_MTCS").expect("HSM_TEST_MTCS"));
    let verdict = run(verify.arg(anchor).arg(served)).success();
    assert!(verdict.contains("OK (standalone"), "{verdict}");
}

/// Returns a page that shows `URL/page` once `url` loads. Chromium reads its roots late.
fn retrying_page(url: &str) -> String {
    // Timers take no real time in a headless browser, so the page waits for a slow server.
    let slow = TcpListener::bind("127.0.0.1:0").unwrap();
    let pause = slow.local_addr().unwrap();
    std::thread::spawn(move || {
        for _connection in slow.incoming() {
            std::thread::sleep(Duration::from_millis(300));
        }
    });
    format!(
        "<body><script>
         const get = (url) => fetch(url, {{ mode: 'no-cors' }}).then(() => true, () => false);
         (async () => {{
           for (let left = 40; left && !await get('{url}'); left--) await get('http://{pause}/');
           document.body.innerHTML = `<iframe src='{url}/page'></iframe>`;
         }})();</script>"
    )
}

/// Replaces the profile's root store with one that has the issuer and an unrelated root.
fn install_roots(profile: &Path, issuer: &MerkleIssuer) {
    let since = number(1, since_epoch().as_secs() - 30 * DAY.as_secs());
    let signer = |name: &str, id: &str, key: &[u8], kind| {
        let mut fields = vec![
            bytes(1, name),
            bytes(2, id),
            bytes(3, [number(1, 3), bytes(2, &since)].concat()),
            bytes(4, [bytes(1, name), bytes(2, &since)].concat()),
            bytes(5, key),
            bytes(6, "https://log.test"),
            number(7, kind),
            number(8, 1),
            number(14, 1),
        ];
        if kind == 1 {
            fields.extend([bytes(9, number(1, 7 * DAY.as_secs())), number(13, 1)]);
        }
        fields.concat()
    };
    let operator = |name: &str| bytes(4, [bytes(1, name), bytes(2, "log@log.test")].concat());
    let signers = [
        bytes(1, number(1, since_epoch().as_secs() - 60)),
        bytes(2, "9.0.0"),
        number(3, 1),
        operator("ca"),
        operator("mirror"),
        bytes(5, signer("ca", CA_ID, &spki(&issuer.ca), 1)),
        bytes(6, signer("mirror", MIRROR_ID, &spki(&issuer.mirror), 2)),
    ];
    let unrelated = rcgen::generate_simple_self_signed(["unrelated.test".to_owned()]).unwrap();
    let anchor = [bytes(1, unrelated.cert.der()), bytes(11, id("32473.99"))].concat();
    let manifest = json!({ "manifest_version": 2, "name": "pkiMetadata", "version": "9999" });
    let directory = profile.join("PKIMetadata/9999");
    fs::create_dir_all(&directory).unwrap();
    for (name, content) in [
        ("manifest.json", manifest.to_string().into_bytes()),
        ("mtc_config.pb", bytes(1, signers.concat())),
        ("crs.pb", [bytes(1, anchor), number(2, 9999)].concat()),
        ("ct_config.pb", Vec::new()),
        ("kp_pinslist.pb", Vec::new()),
    ] {
        fs::write(directory.join(name), content).unwrap();
    }
}

/// Encodes a field of Protocol Buffers.
fn number(field: u64, value: u64) -> Vec<u8> {
    [varint(field << 3), varint(value)].concat()
}

fn bytes(field: u64, content: impl AsRef<[u8]>) -> Vec<u8> {
    let content = content.as_ref();
    [&varint(field << 3 | 2)[..], &varint(content.len() as u64), content].concat()
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 128 {
        bytes.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    bytes.push(value.to_le_bytes()[0]);
    bytes
}
