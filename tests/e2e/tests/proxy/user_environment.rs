//! The programs work with the settings that `.cargo/runner.sh` hides from the other tests.

use std::process::Command;

use hsm_e2e::{Stack, StackOptions, address, binary, run, tool};

#[test]
fn dev_serves_with_any_umask_a_dead_http_proxy_and_a_space_in_its_path() {
    let [closed] = address::free();
    for umask in ["002", "077"] {
        let directory = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", r#"umask "$0" && exec "$@""#, umask]).arg(binary("hsm-proxy"));
        command.envs(["http_proxy", "https_proxy"].map(|name| (name, format!("http://{closed}"))));
        let state_dir = Some(directory.path().join("my state"));
        let stack = Stack::start_with_command(
            command,
            StackOptions { state_dir, ..StackOptions::default() },
        );
        run(stack.curl(&tool::require("curl")).arg("--fail").arg(stack.url("/"))).success();
    }
}
