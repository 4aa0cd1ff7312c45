//! States and versions of keys, and contexts in the audit log, with the real programs.

use cryptoki::error::{Error, RvError};
use cryptoki::mechanism::Mechanism;
use cryptoki::object::{Attribute, ObjectClass};
use hsm_e2e::{Installation, InstallationOptions, Token};
use keycore_wire::{
    AuditContext, CipherMechanism, Decrypt, DecryptInContext, FindKey, GenerateDataKey,
    KeySelector, RecordEvent,
};
use rustix::process::Signal;
use serde_json::{Value, json};

/// A cluster whose user web has the AES key `a`.
fn cluster() -> Installation {
    let cluster = Installation::start(InstallationOptions::default());
    cluster.initialize();
    cluster.as_user("web", "key generate-symmetric aes --label a --usage encrypt").success();
    cluster
}

#[test]
fn the_command_line_changes_states_and_shows_them() {
    let cluster = cluster();
    let web = |line: &str| cluster.as_user("web", line);
    let refused = |line: &str, reason: &str| {
        let refused = web(line);
        assert!(refused.code != Some(0) && refused.stderr.contains(reason), "{}", refused.stderr);
    };
    std::fs::write(cluster.path("data"), "old data").unwrap();
    web("crypto encrypt --key a --data-file data --out sealed").success();
    refused("key rotate a --keep --grace 1d", "cannot be used with");
    let new = cluster.json("web", "key rotate a --keep");
    let versions = &cluster.json("web", "key versions a")["versions"];
    assert_eq!([&versions[0]["id"], &versions[1]["id"]], [&new["predecessor"], &new["id"]]);
    let old = versions[0]["id"].as_str().unwrap();
    let decrypt = format!("crypto decrypt --key id:{old} --data-file sealed --out -");
    refused("key delete a --yes", "hsm key schedule-deletion");

    web("key disable a --wait").success();
    refused(&decrypt, "hsm key enable");
    let info = cluster.json("web", "key info a");
    assert_eq!((&info["state"], &info["attributes"]), (&json!("disabled"), &new["attributes"]));
    refused("key schedule-deletion a --after 0s", "--yes");
    let pending = cluster.json("web", "key schedule-deletion a --after 7d");
    let list = web("key list").success();
    let columns = format!("{}  pending-deletion", pending["deleted_at"].as_str().unwrap());
    assert_eq!(list.matches(&columns).count(), 2, "{list}");
    refused("key enable a", "hsm key cancel-deletion");
    assert_eq!(cluster.json("web", "key cancel-deletion a")["state"], "disabled");
    web("key enable a").success();
    assert_eq!(web(&decrypt).success(), "old data");
}

#[test]
fn a_pkcs11_handle_works_again_when_its_key_is_enabled() {
    let token = Token::start();
    let library = token.open();
    let session = library.session();
    let template = [Attribute::Class(ObjectClass::PRIVATE_KEY), Attribute::Label("ec".into())];
    let key = session.find_objects(&template).unwrap()[0];
    let sign = || session.sign(&Mechanism::EcdsaSha256, key, b"message");
    sign().unwrap();
    token.installation().as_user("web", "key disable ec --wait").success();
    // The first attempt is refused by the engine. The search then refreshes the library's cache,
    // where the key now has no usages.
    for _ in 0..2 {
        assert!(matches!(sign(), Err(Error::Pkcs11(RvError::KeyFunctionNotPermitted, _))));
        assert_eq!(session.find_objects(&template).unwrap(), [key]);
    }
    token.installation().as_user("web", "key enable ec").success();
    sign().unwrap();
}

#[test]
fn exports_show_principal_and_context() {
    let mut cluster = cluster();
    let mut web = cluster.client(&cluster.endpoints()[..1]);
    let key = web.call(&FindKey { key: KeySelector::Label("a".parse().unwrap()) }).unwrap().id;
    let parameters = json!({ "encryptionContext": { "a": "b".repeat(1500) } });
    let context = AuditContext {
        service: "kms",
        action: "Decrypt",
        principal: "arn:aws:iam::111122223333:user/app",
        request_id: "17",
        parameters: &parameters.to_string(),
    };
    let generate = GenerateDataKey {
        context: AuditContext::default(),
        key,
        aad: b"a",
        length: 32,
        with_plaintext: false,
    };
    let sealed = web.call(&generate).unwrap().ciphertext;
    for aad in [b"a", b"b"] {
        let mechanism = CipherMechanism::AesGcm { aad };
        let request = Decrypt { key, mechanism, iv: &sealed.iv, data: &sealed.bytes };
        assert_eq!(web.call(&DecryptInContext { context, request }).is_ok(), aad == b"a");
    }
    let long = json!({ "a": "b".repeat(5000) }).to_string();
    let deeply_nested = format!("{{\"a\":{}{}}}", "[".repeat(126), "]".repeat(126));
    for parameters in [&long, &deeply_nested] {
        let context = AuditContext { parameters, ..context };
        web.call(&RecordEvent { context, error: "AccessDeniedException" }).unwrap();
    }
    drop(web);
    cluster.stop_engines(Signal::TERM);

    cluster.hsm("audit verify --dir state/audit").success();
    let export = |extra: &str| {
        let line = format!("audit export --dir state/audit --operation Decrypt --format {extra}");
        cluster.hsm(line.as_str()).success()
    };
    let events: Vec<Value> =
        export("cloudtrail").lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let reported = json!(["RecordEvent", "HsmClientEvent", "AccessDeniedException", null]);
    let expected = [
        json!(["DecryptInContext", "HsmApiCall", null, parameters]),
        json!(["DecryptInContext", "HsmApiCall", "DecryptionFailed", parameters]),
        reported.clone(),
        reported,
    ];
    assert_eq!(events.len(), expected.len());
    for (event, expected) in events.iter().zip(expected) {
        let user = &event["userIdentity"];
        let extra = &event["additionalEventData"];
        assert_eq!([&user["arn"], &user["userName"]], [context.principal, "web"]);
        let names = ["eventName", "requestID", "eventSource"].map(|name| &event[name]);
        assert_eq!(names, ["Decrypt", "17", "kms.hsm-client"]);
        let [kind, error, parameters] =
            ["eventType", "errorCode", "requestParameters"].map(|name| &event[name]);
        assert_eq!(json!([extra["operation"], kind, error, parameters]), expected);
    }
    assert_eq!(events[0]["additionalEventData"]["subject"]["key"], key.to_string());
    assert!(events[2]["additionalEventData"]["contextSha256"].is_string());
    assert_eq!(events[3]["additionalEventData"]["parametersText"], deeply_nested);
    for format in ["jsonl --refused", "syslog --refused"] {
        assert_eq!(export(format).matches(&format!("\"{}\"", context.principal)).count(), 3);
    }
}
