//! Real clients follow the recipes of `docs/kms.md`, with the gateway of `cargo xtask dev --kms`.

mod dev;
mod openbao;
mod s3;
mod terminal;

use hsm_e2e::tool;

use terminal::{SECRET, Terminal};

#[test]
fn the_aws_cli_encrypts_and_knows_a_refusal() {
    let Some(_) = tool::find("/usr/bin/aws") else { return };
    let Some(terminal) = Terminal::open() else { return };
    assert_eq!(terminal.follow("AWS CLI"), SECRET);
    let without_context = terminal.run(
        "aws --endpoint-url $AWS_ENDPOINT_URL_KMS kms decrypt --ciphertext-blob fileb://secret.bin",
    );
    assert!(without_context.stderr.contains("(InvalidCiphertextException)"), "{without_context:?}");
}

#[test]
fn boto3_hvac_and_the_encryption_sdk_get_their_plaintexts_back() {
    let Some(terminal) = Terminal::open() else { return };
    let recipes = ["boto3", "hvac", "AWS Encryption SDK"].map(|it| terminal.recipe(it, "python"));
    terminal.python(&(recipes.concat() + include_str!("clients/encryption_sdk.py")));
}

#[test]
fn sops_edits_files_by_both_apis_until_the_key_is_disabled() {
    let Some(terminal) = Terminal::open() else { return };
    let plain = format!("password: {SECRET}\n");
    terminal.write("secrets.yaml", &plain);
    assert_eq!(terminal.follow("sops"), plain);
    terminal.change_key("rotate_key_on_demand");
    let files = ["by-kms.yaml", "by-transit.yaml"];
    for file in files {
        let edit = format!(r#"sops set {file} '["user"]' '"alice"' && sops decrypt {file}"#);
        assert_eq!(terminal.run(&edit).success(), format!("{plain}user: alice\n"));
        assert!(!terminal.read(file).contains(SECRET));
    }
    terminal.change_key("disable_key");
    for file in files {
        let refused = terminal.run(&format!("sops decrypt {file}"));
        assert!(refused.stdout.is_empty() && refused.stderr.contains("disabled"), "{refused:?}");
    }
}

#[test]
fn pymongocrypt_keeps_its_data_key_by_tls_through_the_proxy() {
    let Some(terminal) = Terminal::open() else { return };
    let recipe = terminal.recipe("MongoDB's client-side encryption", "python");
    terminal.python(&(recipe + include_str!("clients/mongocrypt.py")));
}
