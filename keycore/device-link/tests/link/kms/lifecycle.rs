//! Generation and destruction in a KMS that is eventually consistent and fails.

use std::collections::BTreeSet;
use std::fs::{self, File};

use hsm_e2e::KmsMock;
use hsm_hosts::device::{DeviceLink, link_settings};
use keycore_link::device::{Answer, Failure, KeyReference, Request};
use keycore_wire::KeyAlgorithm::P256;
use serde_json::{Value, json};

use crate::fixture::{Engine, Key, check, connect, reference, refusal};

fn generate(engine: &mut Engine, number: u8) -> Result<Answer, Failure> {
    engine.call(Request::Generate { key: reference(number), algorithm: P256 })
}

fn destroy(engine: &mut Engine, number: u8) -> Result<Answer, Failure> {
    engine.call(Request::Destroy { key: reference(number) })
}

/// Returns the unseal file, or the error message.
fn wrap_unseal(link: &DeviceLink) -> Result<String, String> {
    let secret = link.config().with_extension("secret");
    fs::write(&secret, "00112233\n").unwrap();
    let mut command = DeviceLink::command("wrap-unseal", link.config());
    command.args(["--cluster", &"ab".repeat(16)]).stdin(File::open(secret).unwrap());
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

#[test]
fn a_generation_continues_with_the_key_that_it_made() {
    let kms = KmsMock::start();
    let directory = tempfile::tempdir().unwrap();
    let (link, mut engine) = connect(directory.path(), &kms.settings_with(""));
    for (number, faults) in [
        (1, "late 300"),
        (2, "CreateAlias fail KMSInternalException times=1"),
        (3, "CreateAlias drop after times=1"),
        (4, "CreateKey fail ThrottlingException times=2\nGetPublicKey drop times=2"),
    ] {
        kms.faults(faults);
        let key = engine.generate(number, P256);
        assert_eq!(kms.keys().len(), usize::from(number), "{faults}");
        // A new child knows the key only by its alias.
        link.kill_child();
        engine.sign(&key).unwrap();
    }

    kms.faults("CreateKey fail KMSInternalException after");
    assert!(wrap_unseal(&link).unwrap_err().contains("KMSInternalException"));
    kms.faults("");
    wrap_unseal(&link).unwrap();
    assert_eq!(kms.live_keys(), ["hsm-unseal", "key-1", "key-2", "key-3", "key-4"]);
}

#[test]
fn a_key_is_destroyed_without_its_alias_and_only_if_kms_confirms() {
    let kms = KmsMock::start();
    let directory = tempfile::tempdir().unwrap();
    let (link, mut engine) = connect(directory.path(), &kms.settings_with(""));
    let bystander = engine.generate(9, P256);
    kms.faults("CreateKey drop after");
    assert!(matches!(generate(&mut engine, 1), Err(Failure::Unavailable(_))));
    kms.faults("CreateAlias fail AccessDeniedException");
    assert!(refusal(generate(&mut engine, 2)).contains("is scheduled for deletion"));
    kms.faults("");
    for number in [3, 4, 5] {
        engine.generate(number, P256);
    }
    let alias = |number: u8| format!("alias/hsm-{}", format!("{number:02x}").repeat(16));
    kms.call("DeleteAlias", &json!({ "AliasName": alias(3) }));
    kms.call("UpdateAlias", &json!({ "AliasName": alias(4), "TargetKeyId": kms.keys()[0].arn }));
    // A duplicate, as earlier releases left them.
    kms.call("CreateKey", &json!({ "Description": "key-5" }));
    assert!(!link.log().contains("restarting"));
    link.kill_child();

    assert!(matches!(destroy(&mut engine, 6), Err(Failure::NotFound(_))));
    kms.faults("ListKeys fail AccessDeniedException");
    assert!(refusal(destroy(&mut engine, 1)).contains("needs kms:ListKeys"));
    kms.faults("ScheduleKeyDeletion fail KMSInvalidStateException");
    assert!(refusal(destroy(&mut engine, 5)).contains("KMSInvalidStateException"));
    assert!(matches!(destroy(&mut engine, 1), Err(Failure::Unavailable(_))));
    assert_eq!(kms.live_keys(), ["key-1", "key-3", "key-4", "key-5", "key-5", "key-9"]);

    kms.faults("ScheduleKeyDeletion fail KMSInternalException after times=1");
    for number in 1..=5 {
        assert_eq!(destroy(&mut engine, number), Ok(Answer::Done), "{number}");
    }
    assert_eq!(kms.live_keys(), ["key-9"]);
    engine.sign(&bystander).unwrap();
    // The permissions of earlier releases suffice for a key with its alias.
    kms.faults("ListKeys fail AccessDeniedException");
    assert_eq!(destroy(&mut engine, 9), Ok(Answer::Done));
}

#[test]
fn a_generated_key_without_its_alias_is_described_with_its_label() {
    let kms = KmsMock::start();
    let directory = tempfile::tempdir().unwrap();
    let (_link, mut engine) = connect(directory.path(), &kms.settings_with(""));
    let label = format!("hsm-{}", "01".repeat(16));
    let parameters =
        json!({ "KeySpec": "ECC_NIST_P256", "KeyUsage": "SIGN_VERIFY", "Description": label });
    kms.call("CreateKey", &parameters);
    let arn = kms.keys()[0].arn.clone();
    let Ok(Answer::Key { key, .. }) = engine.describe(&arn) else { panic!("it is not found") };
    assert_eq!(key, KeyReference { id: arn.into(), label });
}

#[test]
fn new_keys_get_the_tags_and_the_policy_and_the_manual_allows_each_call() {
    let kms = KmsMock::start();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("policy.json");
    let uri = format!("{}?tag=app=hsm%20proxy&key-policy={}", kms.uri(), file.display());
    let (link, mut engine) = connect(directory.path(), &link_settings(&uri, "", &kms.env()));
    assert!(check(link.config(), &[]).stderr.contains("can't use the key policy"));
    assert!(refusal(generate(&mut engine, 1)).contains("can't use the key policy"));

    let statement =
        json!({ "Effect": "Allow", "Principal": "*", "Action": "kms:*", "Resource": "*" });
    let policy = json!({ "Version": "2012-10-17", "Statement": [statement] }).to_string();
    fs::write(&file, &policy).unwrap();
    // The tag takes effect late.
    kms.faults("CreateAlias fail AccessDeniedException times=2");
    let key = engine.generate(1, P256);
    engine.sign(&key).unwrap();
    kms.faults("Encrypt fail NotFoundException times=1");
    wrap_unseal(&link).unwrap();
    destroy(&mut engine, 1).unwrap();
    let calls = kms.calls();
    let creations: Vec<_> = calls.iter().filter(|(action, _)| action == "CreateKey").collect();
    assert_eq!(creations.len(), 2);
    for (_, parameters) in creations {
        assert_eq!(parameters["Tags"], json!([{ "TagKey": "app", "TagValue": "hsm proxy" }]));
        assert_eq!(parameters["Policy"], policy);
    }

    let manual = include_str!("../../../../../docs/device-aws-kms.md");
    let sample = manual.split_once("```json").unwrap().1.split_once("```").unwrap().0;
    let sample: Value = serde_json::from_str(sample).unwrap();
    let statements = sample["Statement"].as_array().unwrap().iter();
    let allowing = statements.filter(|statement| statement["Effect"] == "Allow");
    let allowed = allowing.flat_map(|statement| statement["Action"].as_array().unwrap());
    let allowed: BTreeSet<_> = allowed.map(|action| action.as_str().unwrap().to_owned()).collect();
    // Tags need a permission of their own, and aliases are listed only in an account without keys.
    let used = calls.iter().map(|(action, _)| action.as_str());
    let used = used.chain(["TagResource", "ListAliases"]).map(|action| format!("kms:{action}"));
    assert_eq!(used.collect::<BTreeSet<_>>(), allowed);
}

#[test]
fn a_tag_that_applies_after_the_timeout_is_a_temporary_failure() {
    let kms = KmsMock::start();
    let directory = tempfile::tempdir().unwrap();
    let uri = format!("{}?tag=app=hsm-proxy", kms.uri());
    let settings = link_settings(&uri, "generate-timeout = '8s'", &kms.env());
    let (_link, mut engine) = connect(directory.path(), &settings);
    kms.faults("CreateAlias fail AccessDeniedException");
    let failure = generate(&mut engine, 1).unwrap_err();
    assert!(matches!(&failure, Failure::Unavailable(why) if why.contains("its tags")), "{failure}");
    kms.faults("");
    let key = engine.generate(1, P256);
    engine.sign(&key).unwrap();
    assert_eq!(kms.keys().len(), 1);
}

#[test]
fn the_identity_has_the_account_if_the_link_may_list_keys() {
    let kms = KmsMock::start();
    let directory = tempfile::tempdir().unwrap();
    let (_link, mut engine) = connect(directory.path(), &kms.settings_with(""));
    let region = "AWS KMS in us-east-1".to_owned();
    assert_eq!(engine.call(Request::Identify), Ok(Answer::Identity(Some(region.clone()))));
    engine.generate(1, P256);
    let full = format!("{region}, account {}", kms.keys()[0].arn.split(':').nth(4).unwrap());
    assert_eq!(engine.call(Request::Identify), Ok(Answer::Identity(Some(full))));
    kms.faults("* fail AccessDeniedException");
    assert_eq!(engine.call(Request::Identify), Ok(Answer::Identity(Some(region))));
    kms.faults("ListKeys fail ThrottlingException");
    assert!(matches!(engine.call(Request::Identify), Err(Failure::Busy(_))));
}

#[test]
fn a_multi_region_key_is_used_in_the_region_of_the_link() {
    let kms = KmsMock::start();
    let directory = tempfile::tempdir().unwrap();
    let (link, mut engine) = connect(directory.path(), &kms.settings_with(""));
    let unseal_file = wrap_unseal(&link).unwrap();
    let arn = |region, id| format!("arn:aws:kms:{region}:111122223333:key/{id}");
    for (id, region) in [("mrk-12", "us-east-1"), ("12", "eu-west-1")] {
        let stored = arn("eu-west-1", id);
        let key = KeyReference { id: stored.clone().into(), label: String::new() };
        let key = Key::new(Answer::Key { key, spki: None, extractable: None }, P256);
        engine.call(key.request("a")).unwrap_err();
        engine.describe(&stored).unwrap_err();
        let file = directory.path().join("other.unseal");
        fs::write(&file, unseal_file.replace(&kms.keys()[0].arn, &stored)).unwrap();
        let other = DeviceLink::configure(directory.path(), "other", &file, &kms.settings_with(""));
        assert!(check(&other, &[]).stderr.contains("can't unseal"));
        for action in ["Sign", "GetPublicKey", "Decrypt"] {
            let (_, parameters) = kms.calls().into_iter().rfind(|call| call.0 == action).unwrap();
            assert_eq!(parameters["KeyId"], arn(region, id), "{action}");
        }
    }
}
