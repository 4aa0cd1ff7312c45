//! The man pages, command reference, shell completions and version output of each binary.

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

/// `UPDATE_EXPECT=1` rewrites the page.
#[test]
fn the_command_reference_matches_the_help() {
    let expected = expect_test::expect_file!["../../../../docs/commands.md"];
    let mut page = expected.data().split("\n## ").next().unwrap().to_owned();
    for program in [
        "hsm-proxy",
        "hsm",
        "hsm-engine",
        "hsm-loadtest",
        "hsm-store-link",
        "hsm-device-link",
        "hsm-kms",
        "hsm-gateway",
    ] {
        let (groups, single): (Vec<_>, Vec<_>) = subcommands(program, &help(program))
            .into_iter()
            .map(|command| (rows(&command), command))
            .partition(|(rows, _)| program == "hsm" && rows.len() > 1);
        let header = "| command | description |\n|---|---|\n";
        page += &format!("\n## {program}\n\n{header}");
        page.extend(single.into_iter().flat_map(|(rows, _)| rows));
        for (rows, group) in groups {
            page += &format!("\n### {group}\n\n{header}{}", rows.concat());
        }
    }
    expected.assert_eq(&page);
}

/// Returns the short help of a command line. An unknown command or option in it is an error.
fn help(line: &str) -> String {
    let mut words = line.split_whitespace();
    let program = binary(words.next().unwrap());
    run(Command::new(program).args(words).arg("-h").env("COLUMNS", "100")).success()
}

/// Returns the lines of the paragraph that starts with `heading`.
fn section<'a>(help: &'a str, heading: &str) -> impl Iterator<Item = &'a str> {
    let lines = help.lines().skip_while(move |line| !line.starts_with(heading));
    lines.skip(1).take_while(|line| !line.is_empty())
}

fn subcommands(command: &str, help: &str) -> Vec<String> {
    section(help, "Commands:")
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next())
        .filter(|name| !["", "help", "completions", "man"].contains(name))
        .map(|name| format!("{command} {name}"))
        .collect()
}

/// Returns the table rows of a command or its subcommands, and checks their examples.
fn rows(command: &str) -> Vec<String> {
    let text = help(command);
    for example in section(&text, "Example") {
        assert!(help(example).contains(&format!("Usage: {command}")), "{example}");
    }
    let (about, usage) = text.split_once("\nUsage: ").unwrap();
    let about = about.split_whitespace().collect::<Vec<_>>().join(" ").replace('<', "\\<");
    let usage = usage.lines().next().unwrap().replace(" [OPTIONS]", "");
    let children = subcommands(command, &text);
    let is_runnable = children.is_empty() || !usage.contains("<COMMAND>");
    let [usage, about] = [usage, about].map(|cell| cell.replace('|', "\\|"));
    let own = is_runnable.then(|| format!("| `{usage}` | {about} |\n"));
    own.into_iter().chain(children.iter().flat_map(|child| rows(child))).collect()
}
