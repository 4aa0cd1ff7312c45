//! Records whose objects were copied. The engines don't enforce unique labels.

use std::fs;

use data_encoding::HEXLOWER;
use hsm_e2e::wait;
use serde_json::json;

use crate::smoke::{Client, ok};

impl Client {
    fn hsm(&self, line: &str) -> String {
        self.cluster.installation.hsm(line).success()
    }

    /// Stores a file as an object in the group that gateways and `hsm kms` list.
    fn create_object(&self, label: &str, group: &str, file: &str) {
        let id = HEXLOWER.encode(group.as_bytes());
        self.hsm(&format!("object create --class data --label {label} --id {id} --file {file}"));
    }

    /// Copies the only object with a label, and leaves its value in the file `value`.
    fn duplicate(&self, label: &str, group: &str) {
        self.hsm(&format!("object show {label} --out value --force"));
        self.create_object(label, group, "value");
    }

    fn count(&self, label: &str) -> usize {
        let listed = self.cluster.installation.hsm("--output json object list").json();
        let objects = listed["data"]["objects"].as_array().unwrap();
        objects.iter().filter(|object| object["given_label"] == label).count()
    }
}

#[test]
fn commands_reach_every_object_of_an_access_key_or_principal() {
    let client = Client::start("transit");
    let header = format!("X-Vault-Token: {}", client.key.secret);
    let body = json!({ "plaintext": "YQ==" });
    let encrypt = || client.post("/v1/transit/encrypt/orders", &["--header", &header], &body).0;
    assert_eq!(encrypt(), 200);

    let label = format!("kms-access-key:{}", client.key.id);
    client.duplicate(&label, "kms-access-key:");
    client.create_object("kms-access-key:renamed", "kms-access-key:", "value");
    fs::write(client.cluster.installation.path("invalid"), "not JSON").unwrap();
    client.create_object(&label, "kms-access-key:", "invalid");
    client.hsm(&format!("kms access-key delete --yes {}", client.key.id));
    assert_eq!(client.count(&label), 0);
    wait::eventually("the gateway rejects the token", || encrypt() == 403);

    let label = "kms-principal:smoke";
    client.duplicate(label, "kms-principal:");
    client.hsm("kms principal set smoke --actions Decrypt");
    assert_eq!(client.count(label), 1);
    assert!(client.hsm("kms principal list").contains("Decrypt"));

    client.duplicate(label, "kms-principal:");
    client.hsm("kms principal delete smoke");
    assert_eq!(client.count(label), 0);
    let refused = client.cluster.installation.hsm("kms access-key create --name smoke");
    assert!(refused.stderr.contains("is a new principal"), "{refused:?}");
}

#[test]
fn requests_reach_every_object_of_a_key_or_alias() {
    let client = Client::start("kms");
    let key = ok(client.kms("CreateKey", &json!({})))["KeyMetadata"]["KeyId"].take();
    let key = key.as_str().unwrap();

    let label = format!("kms-key:{key}");
    client.duplicate(&label, "kms-key:");
    ok(client.kms("UpdateKeyDescription", &json!({ "KeyId": key, "Description": "new" })));
    assert_eq!(client.count(&label), 1);
    let described = ok(client.kms("DescribeKey", &json!({ "KeyId": key })));
    assert_eq!(described["KeyMetadata"]["Description"], "new");
    client.duplicate(&label, "kms-key:");
    client.hsm(&format!("kms key reset-policy {key}"));
    assert_eq!(client.count(&label), 1);

    let label = "kms-alias:alias/orders";
    let group = format!("kms-alias:{key}");
    let alias = json!({ "AliasName": "alias/orders", "TargetKeyId": key });
    ok(client.kms("CreateAlias", &alias));
    client.duplicate(label, &group);
    ok(client.kms("DeleteAlias", &json!({ "AliasName": "alias/orders" })));
    assert_eq!(client.count(label), 0);

    // A copy that outlives its original keeps the name.
    client.create_object(label, &group, "value");
    assert_eq!(client.kms("CreateAlias", &alias).1["__type"], "AlreadyExistsException");
    assert_eq!(client.count(label), 1);
}
