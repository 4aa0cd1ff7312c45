//! Runs `hsm-gateway`. Because of this file, `cargo test` also builds it for other packages' tests.

use std::process::Command;

#[test]
fn a_missing_file_is_a_usage_error_that_names_it() {
    let file = concat!(env!("CARGO_TARGET_TMPDIR"), "/missing");
    let mut command = Command::new(env!("CARGO_BIN_EXE_hsm-gateway"));
    let output = command.args(["check", "--config", file]).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(64), "{stderr}");
    assert!(stderr.contains(file), "{stderr}");
}
