//! Follows `docs/quick-start.md` as an ordinary user, in namespaces where its ports are free.

use std::fs;
use std::process::Command;

use hsm_e2e::page::{Step, steps};
use hsm_e2e::{binary, run, tool};

use super::assert_has;
use crate::testbed::{read_page, source_path};

#[test]
#[ignore = "needs privileged, iproute2, python3, wrk"]
fn the_commands_of_the_quick_start_work() {
    tool::require_privileged();
    let page = read_page("quick-start.md");
    let sections = page.split("\n## ").skip(1).filter(|section| section.contains("```console"));
    let headings = sections.map(|section| format!("## {}", section.lines().next().unwrap()));
    let mut commands = String::new();
    for step in headings.flat_map(|heading| steps(&[&page], &heading)) {
        let Step::Command(line) = step else { panic!("{step:?}") };
        commands += &format!("follow {line}\n");
    }
    let directory = tempfile::tempdir().unwrap();
    let config = page.split("```").find_map(|block| block.strip_prefix("toml\n")).unwrap();
    fs::write(directory.path().join("sites.toml"), config).unwrap();
    fs::write(directory.path().join("commands"), commands).unwrap();

    let mut command = Command::new("unshare");
    command.args(["--net", "--pid", "--kill-child", "--mount-proc", "sh"]);
    command.arg(source_path("dev/quick_start.sh")).arg(source_path("../../../../docs/ci"));
    command.args(["hsm", "hsm-proxy", "hsm-engine", "hsm-loadtest"].map(binary));
    let output = run(command.current_dir(&directory)).success();
    println!("{output}");
    for expected in [
        "handshake signed by",
        "<title>hsm-proxy",
        "{\"status\": \"ok\"}",
        "Staff only",
        "Requests/sec",
    ] {
        assert_has(&output, expected);
    }
    let is_signature = |line: &str| line.contains("TlsSign") && line.contains("done");
    assert!(output.lines().any(is_signature), "no audit record");
    assert_eq!(output.matches("passed: no client noticed").count(), 2);
}
