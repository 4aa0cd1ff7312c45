//! Runs `xtask`. Because of this file, `cargo test` also builds it for other packages' tests.

use std::process::Command;

#[test]
fn dev_names_a_directory_that_has_no_programs() {
    let directory = concat!(env!("CARGO_TARGET_TMPDIR"), "/missing");
    let mut command = Command::new(env!("CARGO_BIN_EXE_xtask"));
    let output = command.args(["dev", "--programs", directory]).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains(directory), "{stderr}");
}
