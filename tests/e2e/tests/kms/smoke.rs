//! One round trip through each API, with curl as the client. `tables` and `clients` test the APIs
//! in depth, but need Python packages.

use hsm_e2e::{run, tool};
use serde_json::{Value, json};

use crate::fixture::{AccessKey, Cluster, Gateway};

/// "a secret" and "another" in Base64.
const PLAINTEXT: &str = "YSBzZWNyZXQ=";
const OTHER_DATA: &str = "YW5vdGhlcg==";

/// A gateway and an access key for one of its APIs.
pub(crate) struct Client {
    gateway: Gateway,
    pub(crate) key: AccessKey,
    pub(crate) cluster: Cluster,
}

impl Client {
    pub(crate) fn start(api: &str) -> Self {
        let cluster = Cluster::start();
        Self { key: cluster.access_key("smoke", api), gateway: cluster.gateway("kms"), cluster }
    }

    /// Returns the status and the body of the response.
    pub(crate) fn post(&self, path: &str, options: &[&str], body: &Value) -> (u16, Value) {
        let mut curl = self.cluster.command(&tool::require("curl"));
        curl.args(["--silent", "--show-error", "--write-out", "\n%{http_code}"]).args(options);
        curl.args(["--data", &body.to_string()]).arg(format!("{}{path}", self.gateway.url));
        let output = run(&mut curl).success();
        let (body, status) = output.rsplit_once('\n').unwrap();
        (status.parse().unwrap(), serde_json::from_str(body).unwrap_or_default())
    }

    /// Calls an operation of the KMS API.
    pub(crate) fn kms(&self, operation: &str, body: &Value) -> (u16, Value) {
        let target = format!("X-Amz-Target: TrentService.{operation}");
        self.post_signed("kms", "/", &["Content-Type: application/x-amz-json-1.1", &target], body)
    }

    /// Like [`Self::post`], signed with Signature Version 4 for `service`.
    fn post_signed(
        &self,
        service: &str,
        path: &str,
        headers: &[&str],
        body: &Value,
    ) -> (u16, Value) {
        let scope = format!("aws:amz:us-east-1:{service}");
        let user = format!("{}:{}", self.key.id, self.key.secret);
        let mut options = vec!["--aws-sigv4", &scope, "--user", &user];
        options.extend(headers.iter().flat_map(|header| ["--header", header]));
        self.post(path, &options, body)
    }
}

#[track_caller]
pub(crate) fn ok((status, body): (u16, Value)) -> Value {
    assert_eq!(status, 200, "{body}");
    body
}

#[test]
fn kms_decryption_requires_the_same_encryption_context() {
    let client = Client::start("kms");
    let call = |operation: &str, body: Value| client.kms(operation, &body);
    let key = ok(call("CreateKey", json!({})))["KeyMetadata"]["KeyId"].take();
    let context = json!({ "table": "orders" });
    let request = json!({ "KeyId": key, "Plaintext": PLAINTEXT, "EncryptionContext": context });
    let blob = ok(call("Encrypt", request))["CiphertextBlob"].take();

    let opened = call("Decrypt", json!({ "CiphertextBlob": blob, "EncryptionContext": context }));
    assert_eq!(ok(opened)["Plaintext"], PLAINTEXT);
    let (status, error) = call("Decrypt", json!({ "CiphertextBlob": blob }));
    assert_eq!((status, &error["__type"]), (400, &json!("InvalidCiphertextException")));
}

#[test]
fn the_wrapping_key_of_an_import_has_its_family_before_the_first_unwrap() {
    let client = Client::start("kms");
    let created = ok(client.kms("CreateKey", &json!({ "Origin": "EXTERNAL" })));
    let request = json!({
        "KeyId": created["KeyMetadata"]["KeyId"],
        "WrappingAlgorithm": "RSA_AES_KEY_WRAP_SHA_256",
        "WrappingKeySpec": "RSA_2048",
    });
    ok(client.kms("GetParametersForImport", &request));
    let hsm = |command: &str| client.cluster.installation.json("kmsuser", command);
    let keys = hsm("key list")["keys"].take();
    let wrapping = keys.as_array().unwrap().iter().find(|key| key["algorithm"] == "rsa-2048");
    let info = hsm(&format!("key info id:{}", wrapping.unwrap()["id"].as_str().unwrap()));
    assert_eq!(info["unwrap_family"], "rsa-aes");
}

#[test]
fn xks_decryption_requires_the_same_associated_data() {
    let client = Client::start("xks");
    client
        .cluster
        .installation
        .json("kmsuser", "key generate-symmetric aes --label xks --usage encrypt");
    let call = |operation: &str, mut body: Value, associated_data: &str| {
        body["encryptionAlgorithm"] = json!("AES_GCM");
        body["additionalAuthenticatedData"] = json!(associated_data);
        body["requestMetadata"] = json!({
            "awsPrincipalArn": "arn:aws:iam::123456789012:user/smoke",
            "kmsKeyArn": "arn:aws:kms:us-east-1:123456789012:key/0",
            "kmsOperation": "Encrypt",
            "kmsRequestId": "1",
        });
        let path = format!("/kms/xks/v1/keys/xks/{operation}");
        client.post_signed("kms-xks-proxy", &path, &["Content-Type: application/json"], &body)
    };
    let sealed = ok(call("encrypt", json!({ "plaintext": PLAINTEXT }), OTHER_DATA));
    assert_ne!(sealed["ciphertext"], PLAINTEXT);

    assert_eq!(ok(call("decrypt", sealed.clone(), OTHER_DATA))["plaintext"], PLAINTEXT);
    let (status, error) = call("decrypt", sealed, PLAINTEXT);
    assert_eq!((status, &error["errorName"]), (400, &json!("InvalidCiphertextException")));
}

#[test]
fn transit_decrypts_only_for_a_valid_token() {
    let client = Client::start("transit");
    let call = |token: &str, path: &str, body: Value| {
        let header = format!("X-Vault-Token: {token}");
        client.post(&format!("/v1/transit/{path}"), &["--header", &header], &body)
    };
    let token = &client.key.secret;
    let sealed = ok(call(token, "encrypt/orders", json!({ "plaintext": PLAINTEXT })));
    let ciphertext = sealed["data"]["ciphertext"].as_str().unwrap();
    assert!(ciphertext.starts_with("vault:v1:"), "{ciphertext}");

    let decrypt = |token| call(token, "decrypt/orders", json!({ "ciphertext": ciphertext }));
    assert_eq!(ok(decrypt(token))["data"]["plaintext"], PLAINTEXT);
    assert_eq!(decrypt("wrong").0, 403);
}

#[test]
fn transit_reports_a_disabled_key_for_an_old_version() {
    let cluster = Cluster::start();
    let key = cluster.access_key("smoke", "transit");
    let gateway = cluster.gateway_with("kms", "[transit-mounts.transit]\nuse-old-versions = true");
    let client = Client { gateway, key, cluster };
    let header = format!("X-Vault-Token: {}", client.key.secret);
    let call = |path: &str, body: Value| {
        client.post(&format!("/v1/transit/{path}"), &["--header", &header], &body)
    };
    let encrypt = || call("encrypt/orders", json!({ "plaintext": PLAINTEXT, "key_version": 1 }));
    ok(encrypt());
    ok(call("keys/orders/rotate", json!({})));
    // This leaves the enabled key in the gateway's cache.
    ok(encrypt());

    let hsm = |command: &str| client.cluster.installation.json("kmsuser", command);
    let keys = hsm("key list")["keys"].take();
    let newest = keys.as_array().unwrap().iter().find(|key| !key["predecessor"].is_null());
    hsm(&format!("key disable id:{} --wait", newest.unwrap()["id"].as_str().unwrap()));
    let (status, error) = encrypt();
    assert!(status == 400 && error.to_string().contains("is disabled"), "{error}");
}
