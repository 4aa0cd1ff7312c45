//! `hsm-gateway` with faults that a real API server doesn't produce on demand. The steps are in
//! `controller/steps.py`.

use std::process::Command;

use hsm_e2e::{binary, tool};

const STEPS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/deploy/controller/steps.py");

#[test]
#[ignore = "needs python3"]
fn the_controller_converges_after_refusals_conflicts_partial_lists_and_a_restart() {
    tool::require("openssl");
    let mut steps = Command::new(tool::require("python3"));
    assert!(steps.args(["-B", STEPS]).arg(binary("hsm-gateway")).status().unwrap().success());
}
