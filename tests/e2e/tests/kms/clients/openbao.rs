//! OpenBao's server with the gateway as its auto-unseal backend, and its CLI as a Transit client.

use hsm_e2e::{address, wait};
use serde_json::Value;

use super::terminal::{SECRET, Terminal};

#[test]
#[ignore = "needs kms-clients"]
fn the_command_line_rotates_and_rewraps() {
    let terminal = Terminal::open();
    assert_eq!(terminal.follow_doc_section("The command bao"), SECRET);
    assert!(terminal.read("new.txt").starts_with("vault:v2:"));
    let keys = terminal.run("bao list -format=json transit/keys").json();
    assert_eq!(keys, serde_json::json!(["dev", "orders"]));
}

#[test]
#[ignore = "variant of the_command_line_rotates; needs kms-clients"]
fn the_command_line_logs_in_and_reports_the_status() {
    let terminal = Terminal::open();
    let bao = |arguments: &str| terminal.run(&format!("env -u VAULT_TOKEN bao {arguments}"));
    assert_eq!(bao("status -format=json").json()["sealed"], false);
    assert_ne!(bao("login wrong").code, Some(0));
    bao("login $VAULT_TOKEN").success();
    assert_eq!(terminal.read(".vault-token"), terminal.dev.exported["VAULT_TOKEN"]);
    for (arguments, expected) in [
        ("token lookup", "display_name"),
        ("token renew", "token_accessor"),
        ("secrets list", "sops/"),
        ("write transit/keys/dev/config deletion_allowed=True", "deletion_allowed"),
        ("write -f transit/random/32", "random_bytes"),
        ("write transit/hash input=YQ==", "ca978112"),
        ("write transit/keys/pair type=ed25519", "ed25519"),
        ("write transit/sign/pair input=YQ==", "vault:v1:"),
        ("read transit/export/public-key/pair", "keys"),
    ] {
        assert!(bao(arguments).success().contains(expected), "{arguments}");
    }
}

#[test]
#[ignore = "needs kms-clients"]
fn auto_unseal_via_kms_works_unless_the_key_is_disabled() {
    check_auto_unseal("awskms");
}

#[test]
#[ignore = "variant of auto_unseal_via_kms; needs kms-clients"]
fn auto_unseal_via_transit_works_unless_the_key_is_disabled() {
    check_auto_unseal("transit");
}

fn check_auto_unseal(kind: &str) {
    let terminal = Terminal::open();
    let [address] = address::free();
    let seal = terminal.recipe("OpenBao's seal", &format!("hcl\nseal \"{kind}\""));
    let config = format!(
        "{seal}disable_clustering = true\nstorage \"file\" {{ path = \"data\" }}\n\
         listener \"tcp\" {{\naddress = \"{address}\"\ntls_disable = true\n}}\n"
    );
    terminal.write("bao.hcl", &config);
    // Dropping a server kills it by SIGKILL.
    let start = || terminal.serve("bao server -config=bao.hcl", "bao.log");
    let bao = |arguments: &str| {
        let client = format!("env -u VAULT_TOKEN VAULT_ADDR=http://{address} BAO_FORMAT=json bao");
        terminal.run(&format!("{client} {arguments}"))
    };
    let status = || serde_json::from_str::<Value>(&bao("status").stdout).unwrap_or_default();
    let start_until = |field: &str| {
        let mut server = start();
        wait::eventually(&format!("OpenBao runs and is not {field}"), || {
            assert_eq!(server.child().try_wait().unwrap(), None, "{}", terminal.read("bao.log"));
            status()[field] == false
        });
        server
    };
    let assert_secret_after_start = || {
        let _server = start_until("sealed");
        assert_eq!(bao("read cubbyhole/kept").json()["data"]["value"], SECRET);
    };

    let server = start_until("initialized");
    let created = bao("operator init -recovery-shares=1 -recovery-threshold=1").json();
    terminal.write(".vault-token", created["root_token"].as_str().unwrap());
    wait::eventually("OpenBao is unsealed", || status()["sealed"] == false);
    bao("write cubbyhole/kept value=@secret.txt").success();
    drop(server);
    terminal.change_key("rotate_key_on_demand");
    assert_secret_after_start();

    terminal.change_key("disable_key");
    let mut server = start();
    wait::eventually("OpenBao is refused", || terminal.read("bao.log").contains("is disabled."));
    wait::eventually("OpenBao stays sealed, or gives up", || {
        server.child().try_wait().unwrap().is_some() || status()["sealed"] == true
    });
    assert_ne!(bao("read cubbyhole/kept").code, Some(0));
    drop(server);

    terminal.change_key("enable_key");
    assert_secret_after_start();
}
