//! Ansible and OpenTofu manage keys, with nothing but their endpoints changed.

use hsm_e2e::tool;
use serde_json::json;

use super::terminal::Terminal;

#[test]
#[ignore = "variant of tables::keys_are_managed; needs kms-clients, ansible"]
fn ansible_creates_a_key_once_and_deletes_it() {
    tool::require("/usr/bin/ansible");
    let terminal = Terminal::open();
    terminal.write("ansible.cfg", "[defaults]\nstdout_callback = minimal\n");
    let created = terminal.follow_doc_section("Ansible");
    assert!(created.contains("CHANGED") && created.contains("\"orders\""), "{created}");
    let again = terminal.follow_doc_section("Ansible");
    assert!(again.contains("\"changed\": false"), "{again}");
    let arguments = "alias=orders state=absent endpoint_url=$AWS_ENDPOINT_URL_KMS";
    terminal.run(&format!("ansible localhost -m amazon.aws.kms_key -a \"{arguments}\"")).success();
    assert_eq!(key_states(&terminal), json!(["Enabled", "PendingDeletion"]));
}

#[test]
#[ignore = "variant of tables::keys_are_managed; slow; needs kms-clients, opentofu"]
fn opentofu_applies_and_destroys_keys_of_both_apis() {
    let tofu = tool::from_environment("opentofu", "tofu");
    let plugins = tofu.ancestors().nth(2).unwrap().join("plugins/registry.terraform.io/hashicorp");
    let terminal = Terminal::open();
    // Local overrides need no `tofu init`, and an empty mirror rules out any registry.
    let overrides = ["aws", "vault"].map(|name| {
        let only_entry = |directory: std::path::PathBuf| {
            directory.read_dir().unwrap().next().unwrap().unwrap().path()
        };
        format!("\"hashicorp/{name}\" = {:?}\n", only_entry(only_entry(plugins.join(name))))
    });
    let overrides = overrides.concat();
    terminal.write(
        ".tofurc",
        &format!(
            "provider_installation {{\ndev_overrides {{\n{overrides}}}\n\
             filesystem_mirror {{\npath = \".\"\n}}\n}}\n"
        ),
    );
    terminal.write("main.tf", &terminal.recipe("OpenTofu and Terraform", "hcl"));
    terminal.write("test.tf", include_str!("opentofu.tf"));
    let run = |command: &str| {
        let line = format!("{} {command} -auto-approve -input=false -no-color", tofu.display());
        terminal.run(&line).success()
    };

    assert!(run("apply").contains("arn:aws:iam::000000000000:user/dev"));
    assert!(!terminal.read("terraform.tfstate").contains("alias/orders"), "the state is encrypted");
    assert_eq!(key_states(&terminal), json!(["Enabled", "Enabled", "Enabled"]));
    run("destroy");
    assert_eq!(key_states(&terminal), json!(["Enabled", "PendingDeletion", "PendingDeletion"]));
}

/// Returns the sorted states of all keys, including `alias/dev`.
fn key_states(terminal: &Terminal) -> serde_json::Value {
    let printed = terminal.python(
        "import boto3, json\nkms = boto3.client('kms')\n\
         keys = [kms.describe_key(KeyId=key['KeyId']) for key in kms.list_keys()['Keys']]\n\
         print(json.dumps(sorted(key['KeyMetadata']['KeyState'] for key in keys)))",
    );
    serde_json::from_str(&printed).unwrap()
}
