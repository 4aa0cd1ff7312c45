//! Interoperability with three other QUIC implementations.

use std::process::Command;

use hsm_e2e::{run, tool};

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
        .args(["-c", include_str!("aioquic_client.py"), &site.proxy.address.port().to_string()])
        .arg(site.stack.ca()))
    .success();
    let expected = |resumed| {
        format!("resumed: {resumed}\n200 took 300000 bytes\n200 xxxxx\n200 cookie: a=1; b=2\n")
    };
    assert_eq!(printed, expected("False") + &expected("True"));
}

#[test]
#[ignore = "needs pypi"]
fn a_client_keeps_its_connection_id_while_it_retires_many_others() {
    let python = tool::from_environment("pypi", "python");
    let site = Site::start("");
    let printed = run(Command::new(python)
        .args(["-c", include_str!("retire_ids.py"), &site.proxy.address.port().to_string()])
        .arg(site.stack.ca()))
    .success();
    assert_eq!(printed, "retired 100 ids\n");
}

#[test]
#[ignore = "variant of three_stalled_uploads_of_chromium; needs chromium"]
fn chromium_shows_a_page() {
    let site = Site::start("");
    let page = site.browse(site.proxy.address.port());
    assert!(page.contains("by h3"), "{page}");
}
