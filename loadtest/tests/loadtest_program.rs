//! Runs `hsm-loadtest`. Because of this file, `cargo test` also builds it for the other tests.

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
