//! The man pages, shell completions and version output of each binary.

use std::process::Command;

use hsm_e2e::{binary, run};

#[test]
fn each_program_generates_its_own_manual() {
    for (program, command, about) in [
        ("hsm-proxy", "dev", "Terminates TLS"),
        ("hsm-engine", "store", "The HSM engine"),
        ("hsm-store-link", "check", "Connects the HSM engines"),
        ("hsm-device-link", "check", "HSM engines"),
        ("hsm-loadtest", "drill", "Runs thousands"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let pages = directory.path().join("man1");
        run(Command::new(binary(program)).arg("man").arg(&pages)).success();
        let page = pages.join(format!("{program}.1"));
        assert!(std::fs::read_to_string(&page).unwrap().contains(about), "{program}");
        assert!(pages.join(format!("{program}-{command}.1")).is_file(), "{program}");
        let script = run(Command::new(binary(program)).args(["completions", "bash"])).success();
        assert!(script.contains(command), "{script}");

        let refused = run(Command::new(binary(program)).arg("man").arg(&page));
        assert_eq!(refused.code, Some(1));
        assert!(refused.stderr.contains(page.to_str().unwrap()), "{}", refused.stderr);
    }
}

#[test]
fn each_program_prints_its_version_and_commit() {
    let git = |arguments: &[&str]| {
        let output = Command::new("git").args(arguments).output().ok()?;
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    };
    // Sources from an archive have no commit of their own.
    let commit = git(&["ls-files", "--error-unmatch", "Cargo.toml"])
        .and_then(|_| git(&["rev-parse", "HEAD"]))
        .or_else(|| std::env::var("HSM_COMMIT").ok())
        .unwrap_or_else(|| "unknown".to_owned());
    for program in [
        "hsm-proxy",
        "hsm-engine",
        "hsm-store-link",
        "hsm-device-link",
        "hsm-loadtest",
        "hsm-kms",
        "hsm",
    ] {
        assert_eq!(
            run(Command::new(binary(program)).arg("--version")).success(),
            format!("{program} {} (commit {commit:.12})\n", env!("CARGO_PKG_VERSION"))
        );
    }
}

#[test]
fn a_full_disk_is_an_error_and_not_a_panic() {
    for (program, code) in [
        ("hsm-proxy", 1),
        ("hsm-engine", 1),
        ("hsm-store-link", 1),
        ("hsm-device-link", 1),
        ("hsm-loadtest", 1),
        ("hsm-kms", 73),
    ] {
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let mut command = Command::new(binary(program));
        let output = command.args(["completions", "bash"]).stdout(full).output().unwrap();
        let message = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{message}");
        let expected = format!("{program}: can't write to standard output");
        assert!(message.starts_with(&expected), "{message}");
    }
}
