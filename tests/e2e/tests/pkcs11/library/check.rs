//! `hsm pkcs11 check` diagnoses a broken setup one error at a time, until it works.

use std::fs;

use hsm_e2e::{CommandOutput, Token, binary, run, write_private};
use keycore_wire::{Attributes, KeyAlgorithm};
use rustix::process::Signal;

fn check(token: &Token, options: &str) -> CommandOutput {
    let mut hsm = token.command(&binary("hsm"), &["--password-file", "pin", "pkcs11", "check"]);
    run(hsm.args(options.split(' ')))
}

#[track_caller]
fn assert_reports(token: &Token, options: &str, expected: &[&str]) {
    let output = check(token, options);
    assert_eq!(output.code, Some(1), "{output:?}");
    for fragment in expected {
        assert!(output.stderr.contains(fragment), "no {fragment:?} in {output:?}");
    }
}

#[test]
fn a_fifo_or_device_in_place_of_a_file_is_an_error() {
    let token = Token::start_remote();
    write_private(&token.installation().path("pin"), Token::PIN);
    let fifo = token.installation().path("fifo");
    rustix::fs::mkfifoat(rustix::fs::CWD, &fifo, rustix::fs::Mode::RWXU).unwrap();
    let settings = fs::read_to_string(token.settings()).unwrap();
    for path in [fifo.to_str().unwrap(), "/dev/zero"] {
        let with_tls_file = |name| {
            let file = token.installation().path(name);
            settings.replace(file.to_str().unwrap(), path)
        };
        let with_password = format!("{settings}login = \"file\"\npassword-file = {path:?}");
        let texts = ["ca.crt", "client.crt", "client.key"].map(with_tls_file);
        for text in texts.into_iter().chain([with_password]) {
            fs::write(token.settings(), text).unwrap();
            assert_reports(&token, "--token web --key ec", &[path, "regular file"]);
        }
    }
    // The log falls back to standard error.
    fs::write(token.settings(), format!("log = {fifo:?}\n{settings}")).unwrap();
    fs::write(token.installation().path("pin"), "a wrong password").unwrap();
    assert_reports(&token, "--token web --key ec", &["can't log in"]);

    fs::rename(fifo, token.settings()).unwrap();
    assert_reports(&token, "--token web --key ec", &["pkcs11.toml: it is a FIFO"]);
}

#[test]
fn the_first_problem_is_reported() {
    let mut token = Token::start();
    let pin = token.installation().path("pin");
    write_private(&pin, "a wrong password");
    token.write_settings("colour = \"red\"", "");
    token.installation_mut().stop_engines(Signal::TERM);

    assert_reports(&token, "--library ./none.so --token wbe --key aes", &["can't load ./none.so"]);
    assert_reports(&token, "--token wbe --key aes", &["can't initialize", "pkcs11.toml", "colour"]);
    token.write_settings("", "");
    assert_reports(
        &token,
        "--token wbe --key aes",
        &["no token has the label \"wbe\"; there are: web"],
    );
    let sockets = token.installation().path("run").display().to_string();
    assert_reports(&token, "--token web --key aes", &["DeviceError", &sockets]);
    token.installation_mut().start_engines();
    assert_reports(
        &token,
        "--token web --key aes",
        &["can't log in", "the PIN is the user's password"],
    );
    fs::write(&pin, Token::PIN).unwrap();
    assert_reports(
        &token,
        "--token web --key aes",
        &["no RSA or EC key with label \"aes\" that signs"],
    );
    let report = check(&token, "--token web --key rsa").success();
    assert!(report.contains("with the key \"rsa\", 256 bytes, verified"), "{report}");
}

#[test]
fn keys_that_stop_openssls_engine_are_named() {
    let token = Token::start();
    write_private(&token.installation().path("pin"), Token::PIN);
    token.generate_key("edwards", KeyAlgorithm::Ed25519, Attributes::SIGN);
    let output = check(&token, "--token web --key rsa");
    assert_eq!(output.code, Some(0), "{output:?}");
    let (_, named) = output.stderr.split_once("neither RSA nor EC keys: ").unwrap();
    assert!(named.contains("\"edwards\""), "{named}");
    assert!(!named.contains("\"rsa\"") && !named.contains("\"ec\""), "{named}");
}
