//! Programs that create their own keys, with the slot settings that docs/pkcs11.md gives them.

use std::fs;

use hsm_e2e::page::{self, Step};
use hsm_e2e::{Token, TokenOptions, run, tool};

use super::DOC_PAGES;
use super::scripted::case;

/// Generating an RSA key can exceed the default on a loaded machine.
const TIMEOUT: &str = "timeout = \"2m\"";

const JAVA_KEYS: &str = "### Decryption and key agreement";

/// Returns the text that a section adds to a file.
fn documented(heading: &str, file: &str) -> String {
    let found = page::steps(&DOC_PAGES, heading).into_iter().find_map(|step| match step {
        Step::File { path, text, .. } if path == file => Some(text),
        _ => None,
    });
    found.unwrap_or_else(|| panic!("{heading} has no {file}"))
}

/// Starts a token with the key policy of a section's slot.
fn token_for(heading: &str) -> Token {
    let slot = documented(heading, "/etc/hsm/pkcs11.toml");
    let is_login =
        |line: &str| ["[[", "label", "user", "login"].iter().any(|it| line.starts_with(it));
    let token = Token::start();
    token.write_settings(
        TIMEOUT,
        &slot.lines().filter(|line| !is_login(line)).collect::<Vec<_>>().join("\n"),
    );
    token
}

/// Runs a part of `Recipes.java` with this configuration of SunPKCS11, and returns its output.
fn java(token: &Token, configuration: &str, part: &str) -> String {
    let configuration = configuration
        .replace("/usr/local/lib/libhsm_pkcs11.so", &format!("{:?}", Token::library()))
        .replace("slotListIndex = 1", "slotListIndex = 0");
    let directory = token.installation();
    fs::write(directory.path("java.cfg"), configuration).unwrap();
    fs::write(directory.path("Recipes.java"), include_str!("../scripts/Recipes.java")).unwrap();
    let arguments = ["-XX:TieredStopAtLevel=1", "Recipes.java", "java.cfg", Token::PIN, part];
    run(&mut token.command(&tool::require("java"), &arguments)).success()
}

#[test]
#[ignore = "needs java"]
fn java_decrypts_and_agrees_on_a_secret_with_generated_keys() {
    let configuration = documented(JAVA_KEYS, "/etc/hsm/decrypt.cfg");
    let output = java(&token_for(JAVA_KEYS), &configuration, "keys");
    assert_eq!(output, "decrypted hello\nagreed true\n");
}

#[test]
#[ignore = "needs java"]
fn java_serves_every_group_with_the_token_as_first_provider() {
    let token = Token::start();
    for command in [
        "key generate-asymmetric-pair ec --curve p256 --label www --usage tls-server",
        "cert placeholder --key www --out www.pem",
        "object create --label www --file www.pem",
    ] {
        token.installation().as_user("web", command).success();
    }
    let advice = DOC_PAGES[0].split('`').find(|code| code.starts_with("disabledMechanisms"));
    let configuration = documented("### With the certificate", "/etc/hsm/tomcat.cfg");
    assert_eq!(java(&token, &(configuration + advice.unwrap()), "tls"), "served\n".repeat(6));
}

#[test]
#[ignore = "needs python3"]
fn the_master_key_of_barbican_wraps_project_keys() {
    let log = case(&token_for("## Barbican"), "barbican").stderr;
    assert!(log.contains("as the slot prefers") && !log.contains("prefer.aes"), "{log}");
}

#[test]
#[ignore = "needs python3"]
fn the_preset_gives_the_defaults_of_cloudhsm_and_settings_override_it() {
    let token = Token::start();
    token.write_settings(TIMEOUT, "preset = \"cloudhsm\"");
    case(&token, "cloudhsm_defaults");
    token.write_settings(
        TIMEOUT,
        "preset = \"cloudhsm\"\nextractable = false\nprefer.ec = \"sign\"",
    );
    case(&token, "own_defaults");
}

#[test]
#[ignore = "needs python3"]
fn options_apply_only_to_the_keys_that_can_use_them() {
    let token = Token::start();
    let options = r#"key-options = ["pkcs1-decrypt", "sha1-sign", "readable-secrets"]"#;
    token.write_settings(TIMEOUT, &format!("{options}\nprefer.rsa = \"wrap\""));
    case(&token, "slot_options");
}

#[test]
#[ignore = "needs python3"]
fn warnings_and_errors_name_the_setting_that_helps() {
    let token = Token::with(TokenOptions { settings: TIMEOUT, ..TokenOptions::default() });
    let log = case(&token, "needs_a_key_policy").stderr;
    for (problem, setting) in [
        ("CKA_WRAP = false", "set prefer.aes = \"wrap\" in the [[slot]]"),
        ("CKA_DERIVE = false", "set prefer.ec = \"derive\" in the [[slot]]"),
        ("CKA_DECRYPT = false", "set prefer.rsa = \"encrypt\" in the [[slot]]"),
        ("CKA_DECRYPT = false", "rsa-sign-and-decrypt = true"),
        ("only with OAEP", "key-options = [\"pkcs1-decrypt\"]"),
        ("C_DecryptInit", "key-options = [\"pkcs1-decrypt\"]"),
        ("C_SignInit", "key-options = [\"sha1-sign\"]"),
        ("C_DeriveKey", "key-options = [\"readable-secrets\"]"),
        ("C_WrapKey", "`prefer`"),
        ("C_WrapKey", "extractable = true"),
    ] {
        let is_named = log.lines().any(|line| line.contains(problem) && line.contains(setting));
        assert!(is_named, "{problem}, {setting}: {log}");
    }
}
