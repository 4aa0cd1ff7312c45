//! Real clients follow the recipes of `docs/kms.md`, with the gateway of `cargo xtask dev --kms`.

mod dev;
mod openbao;
mod provisioning;
mod s3;
mod terminal;

use hsm_e2e::tool;

use terminal::{SECRET, Terminal};

#[test]
#[ignore = "variant of clients::boto3_hvac; needs kms-clients, aws-cli"]
fn the_aws_cli_encrypts_and_reports_errors() {
    tool::require("/usr/bin/aws");
    let terminal = Terminal::open();
    assert_eq!(terminal.follow_doc_section("AWS CLI"), SECRET);
    let without_context = terminal.run(
        "aws --endpoint-url $AWS_ENDPOINT_URL_KMS kms decrypt --ciphertext-blob fileb://secret.bin",
    );
    assert!(without_context.stderr.contains("(InvalidCiphertextException)"), "{without_context:?}");
}

#[test]
#[ignore = "needs kms-clients"]
fn boto3_hvac_and_the_encryption_sdk_round_trip() {
    let terminal = Terminal::open();
    let recipes =
        ["boto3", "hvac", "AWS Encryption SDK"].map(|heading| terminal.recipe(heading, "python"));
    terminal.python(&(recipes.concat() + include_str!("clients/encryption_sdk.py")));
}

#[test]
#[ignore = "needs kms-clients"]
fn sops_edits_files_via_both_apis_until_the_key_is_disabled() {
    let terminal = Terminal::open();
    let plaintext = format!("password: {SECRET}\n");
    terminal.write("secrets.yaml", &plaintext);
    assert_eq!(terminal.follow_doc_section("sops"), plaintext);
    terminal.change_key("rotate_key_on_demand");
    let files = ["by-kms.yaml", "by-transit.yaml"];
    for file in files {
        let edit = format!(r#"sops set {file} '["user"]' '"alice"' && sops decrypt {file}"#);
        assert_eq!(terminal.run(&edit).success(), format!("{plaintext}user: alice\n"));
        assert!(!terminal.read(file).contains(SECRET));
    }
    terminal.change_key("disable_key");
    for file in files {
        let refused = terminal.run(&format!("sops decrypt {file}"));
        assert!(refused.stdout.is_empty() && refused.stderr.contains("disabled"), "{refused:?}");
    }
}

#[test]
#[ignore = "variant of sops_edits_files; needs kms-clients"]
fn sops_works_with_its_own_mount_and_the_key_types_of_its_guide() {
    let terminal = Terminal::open();
    let plaintext = format!("password: {SECRET}\n");
    terminal.write("secrets.yaml", &plaintext);
    terminal.run("bao secrets enable -path=sops transit").success();
    for kind in ["rsa-4096", "rsa-2048", "chacha20-poly1305"] {
        terminal.run(&format!("bao write sops/keys/{kind} type={kind}")).success();
        let encrypt = format!("sops encrypt --hc-vault-transit $VAULT_ADDR/v1/sops/keys/{kind}");
        terminal.run(&format!("{encrypt} secrets.yaml >sealed.yaml")).success();
        assert!(!terminal.read("sealed.yaml").contains(SECRET));
        assert_eq!(terminal.run("sops decrypt sealed.yaml").success(), plaintext);
    }
}

#[test]
#[ignore = "needs kms-clients"]
fn pymongocrypt_wraps_its_data_key_over_tls_through_the_proxy() {
    let terminal = Terminal::open();
    let recipe = terminal.recipe("MongoDB's client-side encryption", "python");
    terminal.python(&(recipe + include_str!("clients/mongocrypt.py")));
}
