//! Interoperability with three other QUIC implementations.

use std::process::Command;

use hsm_e2e::{Browser, run, tool};

use super::Site;

#[test]
#[ignore = "needs ngtcp2"]
fn ngtcp2_downloads_over_both_versions_of_ip_with_loss_new_keys_and_a_new_address() {
    let client = tool::require("gtlsclient");
    let site = Site::start("");
    let impairments: [&[&str]; 3] = [
        &[],
        &["--rx-loss=0.02", "--tx-loss=0.02"],
        &["--key-update=5ms", "--change-local-addr=10ms", "--delay-stream=20ms"],
    ];
    for (address, impairment) in
        site.addresses().iter().flat_map(|address| impairments.map(|one| (address, one)))
    {
        let into = tempfile::tempdir().unwrap();
        run(Command::new("timeout")
            .arg("100")
            .arg(&client)
            .args(["--quiet", "--exit-on-all-streams-close", "--download"])
            .arg(into.path())
            .args(impairment)
            .args([address.ip().to_string(), address.port().to_string()])
            .arg(format!("https://localhost:{}/bytes/1000000", address.port())))
        .success();
        let body = std::fs::read(into.path().join("1000000")).unwrap();
        assert!(body == vec![b'x'; 1_000_000], "{address} {impairment:?}: {} bytes", body.len());
    }
}

#[test]
#[ignore = "needs pypi"]
fn aioquic_sends_requests_side_by_side_and_resumes() {
    let python = tool::from_environment("pypi", "python");
    let site = Site::start("");
    let printed = run(Command::new(python)
        .args(["-c", include_str!("aioquic_client.py"), &site.front.address.port().to_string()])
        .arg(site.stack.ca()))
    .success();
    let expected = |resumed| {
        format!("resumed: {resumed}\n200 took 300000 bytes\n200 xxxxx\n200 cookie: a=1; b=2\n")
    };
    assert_eq!(printed, expected("False") + &expected("True"));
}

#[test]
#[ignore = "needs chromium"]
fn chromium_shows_a_page() {
    let browser = Browser::find();
    let openssl = tool::require("openssl");
    let site = Site::start("");
    let script = "$0 x509 -in localhost.pem -pubkey -noout | $0 pkey -pubin -outform der | \
                  $0 dgst -sha256 -binary | $0 base64";
    let mut hash = Command::new("sh");
    let key = run(hash.args(["-c", script]).arg(openssl).current_dir(&site.directory)).success();
    let origin = format!("localhost:{}", site.front.address.port());
    // Chromium follows Alt-Svc only for certificates of public authorities.
    let forced = format!("--origin-to-force-quic-on={origin}");
    let trusted = format!("--ignore-certificate-errors-spki-list={}", key.trim());
    let url = format!("https://{origin}/");
    let page = browser.load("800,600", &url, &["--dump-dom", &forced, &trusted]).success();
    assert!(page.contains("by h3"), "{page}");
}
