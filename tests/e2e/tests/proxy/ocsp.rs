//! The proxy sends an OCSP response from a file, checked by `openssl s_client -status`.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use hsm_e2e::front::replace;
use hsm_e2e::{ProxyProcess, Stack, Upstream, address, binary, run, self_signed, tool, wait};

/// The response of a test responder for the stack's certificate. `status` is V or R, as in an
/// authority's index.
fn respond(openssl: &Path, stack: &Stack, directory: &Path, status: &str) -> Vec<u8> {
    let ca = stack.ca();
    let certificate = stack.state_dir().join("localhost.pem");
    let serial =
        run(Command::new(openssl).args(["x509", "-noout", "-serial", "-in"]).arg(&certificate))
            .success();
    let serial = serial.trim().strip_prefix("serial=").unwrap();
    let revoked = if status == "R" { "260101000000Z" } else { "" };
    let line = format!("{status}\t491231235959Z\t{revoked}\t{serial}\tunknown\t/CN=localhost\n");
    std::fs::write(directory.join("index.txt"), line).unwrap();
    if !directory.join("responder.pem").exists() {
        self_signed(openssl, directory, "responder");
    }
    let mut request = Command::new(openssl);
    request
        .current_dir(directory)
        .args(["ocsp", "-no_nonce", "-reqout", "request.der", "-issuer"])
        .arg(&ca);
    run(request.arg("-cert").arg(&certificate)).success();
    let mut responder = Command::new(openssl);
    responder.current_dir(directory).args([
        "ocsp",
        "-index",
        "index.txt",
        "-rsigner",
        "responder.pem",
        "-rkey",
        "responder.key",
    ]);
    responder.args(["-reqin", "request.der", "-respout", "response.der", "-ndays", "1", "-CA"]);
    run(responder.arg(&ca)).success();
    std::fs::read(directory.join("response.der")).unwrap()
}

/// Returns a certificate of a new CA, whose root is `new-root.pem` in `directory`.
pub(crate) fn issue_from_new_root(stack: &Stack, directory: &Path, names: &str) -> String {
    for line in [
        "key generate-asymmetric-pair ec --curve p256 --usage tls-server --label new",
        "key generate-asymmetric-pair ec --curve p256 --label root",
        "cert ca-init --key root --cn root --out new-root.pem",
        &format!(
            "cert issue --key new --dns {names} --issuer new-root.pem --issuer-key root \
             --out new.pem"
        ),
    ] {
        run(stack.hsm_as("web").current_dir(directory).args(line.split(' '))).success();
    }
    std::fs::read_to_string(directory.join("new.pem")).unwrap()
}

#[test]
fn replacements_are_not_held_back_by_a_certificate_that_ocsp_reports_as_revoked() {
    let openssl = tool::require("openssl");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let home = directory.path();
    let [address] = address::free();
    let mut command = Command::new(binary("hsm-proxy"));
    command.env("SSL_CERT_FILE", stack.ca());
    let proxy = ProxyProcess::start_with_command(command, address, &stack, home, "respond:200");
    proxy.await_login(&stack);
    let file = home.join("localhost.ocsp");
    replace(&file, respond(&openssl, &stack, home, "V"));
    let configuration = std::fs::read_to_string(&proxy.file).unwrap();
    replace(&proxy.file, format!("{configuration}ocsp = {file:?}\n"));
    replace(&proxy.certificate, issue_from_new_root(&stack, home, "localhost"));
    let leads_to = |root: &Path| {
        let line =
            format!("s_client -verify_return_error -servername localhost -connect {address}");
        let mut client = Command::new(&openssl);
        client.args(line.split(' ')).arg("-CAfile").arg(root);
        client.stdin(Stdio::null()).output().unwrap().status.success()
    };
    let reload =
        run(Command::new(binary("hsm-proxy")).args(["reload", "--config"]).arg(&proxy.file));
    assert!(reload.code == Some(1) && reload.stderr.contains("CN=root"), "{reload:?}");
    assert!(leads_to(&stack.ca()));

    replace(&file, respond(&openssl, &stack, home, "R"));
    wait::eventually("the replacement is served", || leads_to(&home.join("new-root.pem")));
}

#[test]
fn a_good_response_is_stapled_and_a_revoked_one_is_not() {
    let openssl = tool::require("openssl");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let upstream = Upstream::start();
    let proxy = ProxyProcess::start(&stack, directory.path(), &upstream.url());
    let status = || {
        let mut client = Command::new(&openssl);
        client.args([
            "s_client",
            "-status",
            "-servername",
            "localhost",
            "-connect",
            &proxy.address.to_string(),
        ]);
        let output = client.stdin(Stdio::null()).output().unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    assert!(status().contains("OCSP response: no response sent"), "{}", status());

    let file = directory.path().join("localhost.ocsp");
    replace(&file, respond(&openssl, &stack, directory.path(), "V"));
    let configuration = std::fs::read_to_string(&proxy.file).unwrap();
    replace(&proxy.file, format!("{configuration}ocsp = \"{}\"\n", file.display()));
    assert_eq!(proxy.await_reload(), "READY=1\nSTATUS=reloaded");
    wait::until("the response is stapled", Duration::from_secs(20), || {
        let output = status();
        (output.contains("OCSP Response Status: successful")
            && output.contains("Cert Status: good"))
        .then_some(())
    });

    replace(&file, "a failed download");
    proxy.await_reload();
    assert!(status().contains("Cert Status: good"), "the last good response stays");

    replace(&file, respond(&openssl, &stack, directory.path(), "R"));
    assert_eq!(proxy.await_reload(), "READY=1\nSTATUS=reloaded");
    wait::until("the response is no longer stapled", Duration::from_secs(20), || {
        status().contains("OCSP response: no response sent").then_some(())
    });
}
