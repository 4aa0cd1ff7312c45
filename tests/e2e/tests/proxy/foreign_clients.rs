//! Clients of other projects: openssl, gnutls, h2load, wrk.

use std::io::{Read, Write};
use std::process::{Command, Stdio};

use hsm_e2e::{Program, ProxyProcess, Stack, run, tool};

#[test]
fn openssl_accepts_both_versions_and_every_group_that_it_knows() {
    let openssl = tool::require("openssl");
    let stack = Stack::start();
    let address = stack.address().to_string();
    for (version, group) in [
        ("-tls1_3", "X25519"),
        ("-tls1_3", "P-256"),
        ("-tls1_3", "P-384"),
        ("-tls1_2", "X25519:P-256"),
        ("-tls1_2", "P-384:P-256"),
    ] {
        let session = run(Command::new(&openssl)
            .args([
                "s_client",
                "-connect",
                &address,
                "-servername",
                "localhost",
                version,
                "-groups",
                group,
            ])
            .args(["-verify_return_error", "-verify_hostname", "localhost", "-CAfile"])
            .arg(stack.ca()));
        assert_eq!(session.code, Some(0), "{version} {group}: {}", session.stderr);
        assert!(
            session.stdout.contains("Verify return code: 0 (ok)"),
            "{version} {group}: {}",
            session.stdout
        );
    }
    for refused in ["-tls1_1", "-tls1"] {
        let session = run(Command::new(&openssl)
            .args(["s_client", "-connect", &address, "-servername", "localhost", refused])
            .args(["-cipher", "ALL:@SECLEVEL=0"]));
        assert_ne!(session.code, Some(0), "{refused} is not offered");
    }
}

#[test]
fn the_clients_first_curve_is_used_without_a_hello_retry_request() {
    let openssl = tool::require("openssl");
    let stack = Stack::start();
    for (groups, key) in [
        ("X25519:P-256:P-384", "X25519"),
        ("P-256:P-384", "ECDH, prime256v1"),
        ("P-384:X25519:P-256", "ECDH, secp384r1"),
    ] {
        for version in ["-tls1_2", "-tls1_3"] {
            let output = run(Command::new(&openssl)
                .args(["s_client", "-connect", &stack.address().to_string(), "-msg", version])
                .args(["-servername", "localhost", "-groups", groups]))
            .success();
            assert_eq!(output.matches(", ClientHello").count(), 1, "{output}");
            assert!(output.contains(&format!("Temp Key: {key}")), "{output}");
        }
    }
}

#[test]
fn an_unknown_name_is_refused_by_its_alert() {
    let openssl = tool::require("openssl");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    // The proxy of `dev` has a default site for unknown names.
    let proxy = ProxyProcess::start(&stack, directory.path(), "http://127.0.0.1:9");
    let session = run(Command::new(&openssl).args([
        "s_client",
        "-connect",
        &proxy.address.to_string(),
        "-servername",
        "other.example",
    ]));
    assert!(session.stderr.contains("unrecognized name"), "{}", session.stderr);
}

#[test]
fn openssl_resumes_a_session() {
    let openssl = tool::require("openssl");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let ticket = directory.path().join("session");
    let connect = |arguments: &[&str]| {
        let mut command = Command::new(&openssl);
        command
            .args([
                "s_client",
                "-connect",
                &stack.address().to_string(),
                "-servername",
                "localhost",
                "-tls1_2",
            ])
            .args(arguments)
            .arg(&ticket)
            .stdin(Stdio::null());
        run(&mut command).success()
    };
    assert!(connect(&["-sess_out"]).contains("New, TLSv1.2"));
    assert!(connect(&["-sess_in"]).contains("Reused, TLSv1.2"));
}

#[test]
#[ignore = "needs gnutls"]
fn gnutls_trusts_the_chain_and_fetches_a_page_over_both_versions() {
    let gnutls = tool::require("gnutls-cli");
    let stack = Stack::start();
    for (version, description) in [("+VERS-TLS1.3", "(TLS1.3"), ("+VERS-TLS1.2", "(TLS1.2")] {
        let mut client = Command::new("timeout");
        client.arg("60").arg(&gnutls).arg("--x509cafile").arg(stack.ca());
        client.args(["--priority", &format!("NORMAL:-VERS-ALL:{version}")]);
        client.args(["--port", &stack.address().port().to_string(), "localhost"]);
        let mut client = Program::start(client.stdin(Stdio::piped()).stdout(Stdio::piped()));
        // Keep stdin open, because EOF would close the connection.
        let mut input = client.child().stdin.take().unwrap();
        input.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
        let mut output = String::new();
        client.child().stdout.take().unwrap().read_to_string(&mut output).unwrap();
        for expected in
            ["The certificate is trusted", description, "HTTP/1.1 200 OK", "no private key"]
        {
            assert!(output.contains(expected), "{version}: no {expected}: {output}");
        }
    }
}

#[test]
#[ignore = "needs h2load, wrk"]
fn h2load_and_wrk_finish_without_an_error() {
    let [h2load, wrk] = tool::require_all(["h2load", "wrk"]);
    let stack = Stack::start();
    let report =
        run(Command::new(h2load).args(["-n", "2000", "-c", "8", "-m", "16"]).arg(stack.url("/")))
            .success();
    assert!(report.contains("2000 succeeded, 0 failed, 0 errored, 0 timeout"), "{report}");
    let report =
        run(Command::new(wrk).args(["-t", "1", "-c", "16", "-d", "2s"]).arg(stack.url("/")))
            .success();
    assert!(!report.contains("Socket errors") && !report.contains("Non-2xx"), "{report}");
}
