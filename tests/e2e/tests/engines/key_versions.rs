//! A key command applies to all versions of the key, or lists the versions that it skipped.

use hsm_e2e::{Installation, InstallationOptions, wait};
use keycore_client::Error;
use keycore_wire::{RefusalCode, SignatureScheme, TlsSign};
use serde_json::{Value, json};

const GENERATE: &str = "key generate-asymmetric-pair ec --curve p256 --usage tls-server --label s";

fn cluster() -> Installation {
    let cluster = Installation::start(InstallationOptions::default());
    cluster.initialize();
    cluster
}

fn id(key: &Value) -> &str {
    key["id"].as_str().unwrap()
}

/// Signs a TLS 1.3 handshake as the user web. Returns the code of the refusal, if there is one.
fn handshake(cluster: &Installation, key: &Value) -> Option<RefusalCode> {
    let message = [&[b' '; 64][..], b"TLS 1.3, server CertificateVerify\0", &[7; 32]].concat();
    let request = TlsSign {
        key: key["spki_sha256"].as_str().unwrap().parse().unwrap(),
        scheme: SignatureScheme::EcdsaP256Sha256,
        site: "",
        message: &message,
    };
    match cluster.client(&cluster.endpoints()[..1]).call(&request) {
        Ok(_) => None,
        Err(Error::Refused(refusal)) => Some(refusal.code),
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn shares_apply_to_versions_in_their_grace_period() {
    let cluster = cluster();
    let old = cluster.json("ca", GENERATE);
    cluster.json("ca", "key share s --with web");
    cluster.json("ca", "key rotate s --grace 30d");
    assert_eq!(handshake(&cluster, &old), None);

    cluster.json("ca", "key unshare s --with web --wait");
    assert_eq!(handshake(&cluster, &old), Some(RefusalCode::NotFound));
    assert_eq!(cluster.json("ca", "key shares s")["with"], json!([]));

    cluster.json("ca", &format!("key share id:{} --with web", id(&old)));
    assert_eq!(cluster.json("ca", "key shares s")["with"], json!(["web"]));
}

#[test]
fn deletion_reports_remaining_versions_which_can_be_disabled() {
    let cluster = cluster();
    let first = cluster.json("web", GENERATE);
    let second = cluster.json("web", "key rotate s --grace 30d");
    cluster.json("web", "key rotate s --grace 30d");

    let deleted = cluster.as_user("web", "--output json key delete s --yes");
    let expected_message = format!("were not deleted: id:{}, id:{}.", id(&second), id(&first));
    assert!(deleted.stderr.contains(&expected_message), "{}", deleted.stderr);
    assert_eq!(deleted.json()["data"]["versions_left_out"], json!([id(&first), id(&second)]));
    assert_eq!([handshake(&cluster, &first), handshake(&cluster, &second)], [None, None]);

    cluster.json("web", &format!("key disable id:{} --wait", id(&second)));
    assert!(handshake(&cluster, &first).is_some() && handshake(&cluster, &second).is_some());
}

#[test]
fn disabling_applies_to_versions_older_than_a_deleted_one() {
    let cluster = cluster();
    let first = cluster.json("web", GENERATE);
    let [second, third, _] = [(); 3].map(|()| cluster.json("web", "key rotate s --grace 30d"));
    cluster.json("web", &format!("key delete id:{} --yes", id(&second)));
    cluster.json("web", "key delete s --yes");
    assert_eq!(handshake(&cluster, &first), None);

    cluster.json("web", &format!("key disable id:{} --wait", id(&third)));
    assert!(handshake(&cluster, &first).is_some());
}

#[test]
fn single_version_commands_list_the_older_versions() {
    let cluster = cluster();
    cluster.json("web", "key generate-symmetric aes --label w --usage wrap");
    let old = cluster
        .json("web", "key generate-symmetric aes --label a --usage encrypt --with extractable");
    let single_version = cluster.json("web", "key set-names a --label before");
    assert_eq!(single_version["versions_left_out"], json!([]));
    let new = cluster.json("web", "key rotate a --keep");
    let shared = cluster.json("web", &format!("key share id:{} --with ca", id(&old)));
    assert_eq!(shared["versions_left_out"], json!([id(&new)]));
    for command in [
        "key wrap a --wrapping-key w --mechanism aes-kwp",
        "key set-names a --label after",
        "key set-attribute a --off decrypt --yes",
        "key set-attribute a --label b",
    ] {
        let output = cluster.as_user("web", &format!("--output json {command}"));
        assert!(output.stderr.contains(id(&old)), "{command}: {}{}", output.stdout, output.stderr);
        assert_eq!(output.json()["data"]["versions_left_out"], json!([id(&old)]), "{command}");
    }
    // The suggested command works.
    cluster.json("web", &format!("key set-attribute id:{} --off decrypt --yes", id(&old)));
}

#[test]
fn a_rotation_keeps_the_versions_that_data_depends_on() {
    let cluster = cluster();
    for (label, generate, is_kept) in [
        ("encrypts", "generate-symmetric aes --usage encrypt", true),
        ("wraps", "generate-symmetric aes --usage wrap", true),
        ("derives", "generate-asymmetric-pair ec --curve p256 --usage derive", true),
        ("macs", "generate-symmetric aes --usage sign", true),
        ("signs", "generate-asymmetric-pair ec --curve p256", false),
    ] {
        let old = cluster.json("web", &format!("key {generate} --label {label}"));
        cluster.json("web", &format!("key rotate {label}"));
        let old = cluster.json("web", &format!("key info id:{}", id(&old)));
        assert_eq!(old["kept_version"], is_kept, "{label}");
        assert_eq!(old["deleted_at"].is_null(), is_kept, "{label}");
        // A user who deletes an old version must not be advised to delete the current one.
        let deleted = cluster.as_user("web", &format!("key delete id:{} --yes", id(&old)));
        assert_eq!(deleted.code, Some(i32::from(is_kept)), "{deleted:?}");
        assert_eq!(deleted.stderr.contains("retire only this version"), is_kept, "{deleted:?}");
    }
    // A key that has begun to keep its versions needs no `--keep` again.
    cluster.json("web", "key rotate signs --keep");
    cluster.json("web", "key rotate signs");
    assert!(!cluster.as_user("web", "key list").stderr.contains("warning"));
}

#[test]
fn a_rotation_without_grace_leaves_the_deletion_to_the_user() {
    let cluster = cluster();
    let old = cluster.json("web", GENERATE);
    let rotated = cluster.as_user("web", "key rotate s");
    let delete = format!("key delete id:{}", id(&old));
    assert!(rotated.stderr.contains(&delete), "{rotated:?}");
    let info = cluster.json("web", &format!("key info id:{}", id(&old)));
    assert!(info["deleted_at"].as_str().unwrap() > "2150", "{info}");
    assert_eq!(handshake(&cluster, &old), None);

    // The request of the ACME client's next renewal.
    cluster.json("web", "key rotate s --grace 91d");
    cluster.json("web", &format!("{delete} --yes --wait"));
    assert_eq!(handshake(&cluster, &old), Some(RefusalCode::NotFound));
}

#[test]
fn a_retained_tls_key_is_reported_to_sign_handshakes() {
    let cluster = cluster();
    let old = cluster.json("web", GENERATE);
    let rotated = cluster.as_user("web", "key rotate s --keep");
    assert_eq!(handshake(&cluster, &old), None);
    assert!(rotated.stderr.contains("it still signs handshakes"), "{rotated:?}");
}

#[test]
fn turning_off_a_usage_that_data_depends_on_needs_confirmation() {
    let cluster = cluster();
    for (usage, off) in
        [("encrypt", "decrypt"), ("wrap", "unwrap"), ("derive", "derive"), ("sign", "verify")]
    {
        cluster.json("web", &format!("key generate-symmetric aes --usage {usage} --label {off}"));
        let has_usage = || {
            let key = cluster.json("web", &format!("key info {off}"));
            key["attributes"].as_array().unwrap().contains(&json!(off))
        };
        let command = format!("key set-attribute {off} --off {off}");
        let refused = cluster.as_user("web", &command);
        assert!(refused.code == Some(1) && refused.stderr.contains("--yes"), "{refused:?}");
        assert!(has_usage());
        cluster.json("web", &format!("{command} --yes"));
        assert!(!has_usage());
    }
    cluster.json("web", "key generate-asymmetric-pair ec --curve p256 --label pair");
    cluster.json("web", "key set-attribute pair --off verify");
}

#[test]
fn a_deletion_after_a_rotation_is_shown_and_can_be_cancelled() {
    let cluster = cluster();
    let old = cluster.json("web", "key generate-symmetric aes --label a --usage encrypt");
    // The request that release 0.7.0 sent by default.
    cluster.json("web", "key rotate a --grace 30d");
    let advice = format!("hsm key cancel-deletion id:{}", id(&old));
    for command in ["key list", "key versions a"] {
        let output = cluster.as_user("web", command);
        assert!(output.stderr.contains(&advice), "{output:?}");
    }
    assert!(cluster.as_user("web", "key versions a").success().contains("version 1 is deleted on"));
    wait::eventually("the engines warn", || {
        cluster.hsm("cluster info").success().contains(&format!("id:{} of web", id(&old)))
    });

    for key in [format!("id:{}", id(&old)).as_str(), "a"] {
        assert_eq!(cluster.json("web", &format!("key cancel-deletion {key}"))["state"], "enabled");
        assert_eq!(cluster.json("web", &format!("key info id:{}", id(&old)))["kept_version"], true);
    }
    assert_eq!(cluster.as_user("web", "key list").stderr, "");

    let site = cluster.json("web", GENERATE);
    cluster.json("web", "key rotate s");
    let refused = cluster.as_user("web", &format!("key cancel-deletion id:{}", id(&site)));
    assert!(refused.code == Some(1) && refused.stderr.contains("destroyable"), "{refused:?}");
}

#[test]
fn suggested_commands_are_shell_quoted() {
    let cluster = cluster();
    let advice = |line: &str, expected: &str| {
        let output = cluster.as_user("web", line);
        assert!(output.stderr.contains(expected), "{line}: {}", output.stderr);
    };
    std::fs::write(cluster.path("a;b"), [0xfe; 32]).unwrap();
    advice("key import --form aes --label $(id);<b> --file a;b", "shred -u 'a;b'");
    advice("key schedule-deletion $(id);<b>", "hsm key cancel-deletion '$(id);<b>'");
    advice("key cancel-deletion $(id);<b>", "hsm key enable '$(id);<b>'");
    advice("key generate-symmetric aes --label=--yes", "Use label:--yes for this key");
}
