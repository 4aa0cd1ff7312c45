//! pkcs11-check, a suite of tests for PKCS#11 libraries.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use hsm_e2e::{InstallationOptions, Token, TokenOptions, run, tool};

/// Expected failures, each with its justification.
const BASELINE: &str = include_str!("baseline.txt");

/// Files with tests that the suite marks as `smoke`. Reading all files takes longer than the tests.
const SMOKE: [&str; 9] = [
    "test_slot.py",
    "test_interface.py",
    "test_interface_negotiation.py",
    "test_mech_message.py",
    "test_mech_negative.py",
    "test_multipart.py",
    "test_aes_modes.py",
    "test_interop_openssl.py",
    "test_vendor_extensions.py",
];

/// Parts of the names of files that the baseline does not cover: load tests, random input, and test
/// vectors that the suite would download.
const EXCLUDED: [&str; 15] = [
    "fuzz",
    "stress",
    "benchmark",
    "threading",
    "session_exhaustion",
    "session_op_race",
    "concurrent",
    "cctv",
    "kat",
    "known_answer",
    "resource",
    "large_objects",
    "stateful",
    "crossverify_ext",
    "so_pin",
];

/// Runs tests of the suite. Returns how many passed, and the names of those that failed.
fn check(python: &Path, files: &[&str], options: &[&str]) -> (usize, BTreeSet<String>) {
    let directory = directory(python);
    let files = files.iter().map(|file| directory.join(file));
    let installation = InstallationOptions {
        configuration: "rsa-sign-and-decrypt = true\n",
        ..InstallationOptions::default()
    };
    let token = Token::with(TokenOptions { installation, ..TokenOptions::default() });
    let mut command = token.command(&python.with_file_name("pkcs11-check"), &["test", "--module"]);
    command.arg(Token::library()).args(["--isolation", "none"]).args(options).args(files);
    let output = run(command.env("P11TEST_PIN", Token::PIN)).stdout;
    println!("{output}");
    let failed = output.lines().filter_map(|line| {
        let name = line.strip_prefix("FAILED ").or(line.strip_prefix("ERROR "))?;
        let name = name.split_once("testcases/").map_or(name, |(_, name)| name);
        Some(name.split(" - ").next().unwrap_or(name).to_owned())
    });
    let passed =
        output.split(" passed").next().and_then(|before| before.rsplit([' ', '\n']).next());
    (passed.and_then(|number| number.parse().ok()).unwrap_or_default(), failed.collect())
}

/// Returns the directory of the suite's tests.
fn directory(python: &Path) -> PathBuf {
    let script = "import pkcs11_check.testcases as t; print(t.__path__[0])";
    let printed = run(std::process::Command::new(python).args(["-c", script])).success();
    PathBuf::from(printed.trim())
}

#[test]
#[ignore = "variant of random_calls_agree_with_softhsm; needs pypi"]
fn the_smoke_tests_pass() {
    let python = tool::from_environment("pypi", "python3");
    let (passed, failed) = check(&python, &SMOKE, &["--marker", "smoke"]);
    assert_eq!(failed, BTreeSet::new());
    assert!(passed >= 120, "only {passed} tests ran");
}

/// `cargo xtask test --manual the_whole_suite`
#[test]
#[ignore = "manual: takes three minutes; needs pypi"]
fn the_whole_suite_has_only_expected_failures() {
    let python = tool::from_environment("pypi", "python3");
    let names = directory(&python).read_dir().unwrap();
    let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let files: Vec<_> = names
        .filter(|name| {
            name.starts_with("test_") && !EXCLUDED.iter().any(|part| name.contains(part))
        })
        .collect();
    let files: Vec<_> = files.iter().map(String::as_str).collect();
    let (passed, failed) = check(&python, &files, &["--skip-slow"]);
    let known = BASELINE.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    let known: BTreeSet<_> = known.map(str::to_owned).collect();
    let new: Vec<_> = failed.difference(&known).collect();
    assert!(new.is_empty(), "{passed} passed; new failures: {new:#?}");
    assert!(passed >= 1800, "only {passed} tests ran");
}
