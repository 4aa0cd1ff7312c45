//! Runs `hsm-loadtest`. Because of this file, `cargo test` also builds it for the other tests.

#![allow(clippy::unwrap_used, reason = "a test")]

use std::net::TcpListener;
use std::process::Command;

#[test]
fn a_missing_file_is_a_usage_error_that_names_it() {
    let file = concat!(env!("CARGO_TARGET_TMPDIR"), "/missing");
    let mut command = Command::new(env!("CARGO_BIN_EXE_hsm-loadtest"));
    let output =
        command.args(["handshakes", "--connect", "127.0.0.1:1", "--ca", file]).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    assert!(stderr.contains(file), "{stderr}");
}

const OUT_OF_FILES: &str = "handshakes failed at its limit of open files";

/// Offers 200 handshakes to a server that never answers, with at most `files` open files.
fn offer_to_a_silent_server(files: u32, options: &str) -> String {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let ca = tempfile::NamedTempFile::new().unwrap();
    let certificate = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap().cert;
    std::fs::write(&ca, certificate.pem()).unwrap();
    let script = format!(
        "ulimit -n {files}; exec \"$0\" handshakes --connect {} --ca \"$1\" --count 200 \
         --rate 1000000 --timeout 500ms {options}",
        server.local_addr().unwrap()
    );
    let mut command = Command::new("sh");
    command.args(["-c", &script, env!("CARGO_BIN_EXE_hsm-loadtest")]).arg(ca.path());
    let stdout = String::from_utf8(command.output().unwrap().stdout).unwrap();
    // Each handshake reaches the server, unless the report says why not.
    assert_ne!(stdout.contains(" 200  timeout"), stdout.contains(OUT_OF_FILES), "{stdout}");
    stdout
}

#[test]
fn a_rate_gets_the_clients_that_it_needs_or_the_limit_is_named() {
    let unlimited = offer_to_a_silent_server(1024, "");
    assert!(!unlimited.contains("allows only"), "{unlimited}");
    let given = offer_to_a_silent_server(150, "--concurrency 100");
    assert!(!given.contains(OUT_OF_FILES), "{given}");
    assert!(given.contains("--concurrency allows only 100 clients"), "{given}");
    let few_files = offer_to_a_silent_server(164, "");
    assert!(few_files.contains("(ulimit -Hn) allows only 100 clients"), "{few_files}");
    let too_many = offer_to_a_silent_server(164, "--concurrency 1000");
    assert!(too_many.contains(OUT_OF_FILES), "{too_many}");
}
