//! Generating, finding and using keys in tokens that differ in attributes and mechanisms.

use std::process::Command;

use hsm_hosts::device::TestDevice;
use hsm_hosts::run;
use keycore_link::device::{Answer, Failure, KeyReference, Request};
use keycore_wire::KeyAlgorithm::{Ed25519, P256, P384, P521, Rsa2048};
use keycore_wire::{EcdsaEncoding, Hash, SignMechanism};

use crate::fixture::{Key, Setup, await_calls, ck, reference, refusal};

pub(crate) fn tool(device: &TestDevice, arguments: &str) -> String {
    device.tool(&arguments.split(' ').collect::<Vec<_>>()).success()
}

pub(crate) fn generate_with_tool(device: &TestDevice, arguments: &str) {
    tool(device, &format!("--keypairgen --key-type EC:prime256v1 {arguments}"));
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn a_generated_key_only_signs_and_is_generated_and_destroyed_once() {
    let mut setup = Setup::start("", "");
    let key = setup.engine.generate(1, P256);
    assert_eq!((&key.reference, key.extractable), (&reference(1), Some(false)));
    assert_eq!(setup.engine.generate(1, P256), key);
    let listed = tool(&setup.device, "--list-objects --type privkey");
    assert_eq!(listed.matches("Private Key Object").count(), 1);
    assert!(
        listed.contains("Usage:      sign\n") && listed.contains("never extractable"),
        "{listed}"
    );

    let foreign = KeyReference { label: "another label".into(), ..reference(1) };
    assert!(
        refusal(setup.engine.call(Request::Destroy { key: foreign })).contains("not destroyed")
    );
    let unlabeled = KeyReference { label: String::new(), ..reference(1) };
    refusal(setup.engine.call(Request::Destroy { key: unlabeled }));
    setup.engine.call(key.request("cached")).unwrap();
    assert_eq!(setup.engine.call(Request::Destroy { key: reference(1) }), Ok(Answer::Done));
    let repeated = setup.engine.call(Request::Destroy { key: reference(1) });
    assert!(matches!(repeated, Err(Failure::NotFound(_))), "{repeated:?}");
    assert_eq!(tool(&setup.device, "--list-objects"), "");
    assert!(matches!(setup.engine.call(key.request("cached")), Err(Failure::NotFound(_))));
    refusal(setup.engine.call(Request::Generate { key: reference(2), algorithm: Ed25519 }));
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn a_destruction_that_fails_halfway_can_be_repeated_and_leaves_no_public_key() {
    let mut setup = Setup::start("", "");
    for (number, token) in [(1, ""), (2, "C_GenerateKeyPair small\nC_GenerateKeyPair own-id")] {
        setup.device.faults(token);
        let key = KeyReference { label: format!("hsm-{number}"), ..reference(number) };
        setup.engine.call(Request::Generate { key: key.clone(), algorithm: P256 }).unwrap();
        setup.device.faults(&format!("C_DestroyObject then-fail {}", ck::CKR_ACTION_PROHIBITED));
        setup.engine.call(Request::Destroy { key: key.clone() }).unwrap_err();
        setup.device.faults("");
        assert_eq!(setup.engine.call(Request::Destroy { key }), Ok(Answer::Done));
        assert_eq!(tool(&setup.device, "--list-objects"), "");
    }
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn a_key_without_a_public_object_is_described_by_its_certificate() {
    // SoftHSM rewrites its token's file at each login, so a simultaneous one can fail.
    let device = TestDevice::test_token();
    generate_with_tool(&device, "--id 01");
    let mut setup = Setup::with_device(device, "");
    let key = Key::new(setup.engine.describe("pkcs11:id=%01").unwrap(), P256);
    let directory = setup.device.path("");
    std::fs::write(directory.join("public.der"), &key.spki).unwrap();
    tool(&setup.device, "--delete-object --type pubkey --id 01");
    let mut setup = Setup::with_device(setup.stop(), "");
    let described = setup.engine.describe("pkcs11:id=%01").unwrap();
    assert!(matches!(described, Answer::Key { spki: None, .. }), "{described:?}");
    setup.engine.sign(&key).unwrap();

    for arguments in [
        "ecparam -name prime256v1 -genkey -out issuer.key",
        "pkey -pubin -inform der -in public.der -out public.pem",
        "x509 -new -subj /CN=test -key issuer.key -force_pubkey public.pem -outform der -out crt",
    ] {
        run(Command::new("openssl").args(arguments.split(' ')).current_dir(&directory)).success();
    }
    tool(&setup.device, "--write-object crt --type cert --id 01");
    let mut setup = Setup::with_device(setup.stop(), "");
    assert_eq!(Key::new(setup.engine.describe("pkcs11:id=%01").unwrap(), P256), key);
}

#[test]
#[ignore = "needs softhsm"]
fn ecdsa_needs_neither_a_wrapped_point_nor_hashing_in_the_token() {
    let mut setup = Setup::start("", "");
    for (number, algorithm) in [(1, P256), (2, P384), (3, P521)] {
        setup.device.faults("");
        let key = setup.engine.generate(number, algorithm);
        setup.device.faults("C_GetAttributeValue bare-point");
        assert_eq!(setup.engine.generate(number, algorithm), key);
        setup.engine.sign(&key).unwrap();
    }
    // TLS 1.2 combines any hash with any curve.
    for (number, algorithm, hash) in [(1, P256, Hash::Sha384), (2, P384, Hash::Sha256)] {
        let key = setup.engine.generate(number, algorithm);
        setup.engine.sign_with(&key, SignMechanism::Ecdsa(hash, EcdsaEncoding::Der)).unwrap();
    }
    assert_eq!(setup.device.calls("C_SignInit"), 5);
}

#[test]
#[ignore = "needs softhsm"]
fn rsa_uses_whichever_mechanism_works_whatever_the_token_lists() {
    let refuse = |mechanisms: &[ck::CK_ULONG]| -> String {
        let rules = mechanisms.iter().map(|mechanism| format!("C_SignInit refuse {mechanism}\n"));
        rules.chain([format!("C_GetMechanismList fail {}", ck::CKR_FUNCTION_FAILED)]).collect()
    };
    let pkcs1 = SignMechanism::RsaPkcs1(Hash::Sha512);
    let mut setup = Setup::start(&refuse(&[ck::CKM_RSA_PKCS_PSS, ck::CKM_SHA256_RSA_PKCS_PSS]), "");
    let key = setup.engine.generate(1, Rsa2048);
    assert!(refusal(setup.engine.sign(&key)).contains("can't sign rsa-pss-sha256"));
    setup.engine.sign_with(&key, pkcs1).unwrap();

    setup.device.faults(&refuse(&[ck::CKM_RSA_PKCS_PSS, ck::CKM_RSA_PKCS, ck::CKM_RSA_X_509]));
    let before = setup.device.calls("C_SignInit");
    for _ in 0..3 {
        setup.engine.sign(&key).unwrap();
    }
    assert_eq!(setup.device.calls("C_SignInit") - before, 4, "the fallback is remembered");
    setup.engine.sign_with(&key, pkcs1).unwrap();

    let digest = |data: &[u8]| Request::Sign {
        key: key.reference.clone(),
        algorithm: Rsa2048,
        mechanism: SignMechanism::RsaPss(Hash::Sha256),
        prehashed: true,
        data: data.into(),
    };
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, b"a");
    refusal(setup.engine.call(digest(hash.as_ref())));
    setup.device.faults("");
    assert!(key.verifies("a", &setup.engine.call(digest(hash.as_ref())).unwrap()));
    assert!(refusal(setup.engine.call(digest(b"short"))).contains("32 bytes"));
    assert_eq!(setup.restarts(), 0);
}

#[test]
#[ignore = "needs softhsm"]
fn a_token_may_refuse_attributes() {
    let refused = [ck::CKA_ALWAYS_AUTHENTICATE, ck::CKA_PUBLIC_KEY_INFO, ck::CKA_NEVER_EXTRACTABLE];
    let mut faults = refused.map(|kind| format!("C_GetAttributeValue refuse {kind}\n")).concat();
    faults += "C_GetAttributeValue single\nC_GenerateKeyPair small\nC_OpenSession read-write";
    let mut setup = Setup::start(&faults, "");
    let key = setup.engine.generate(1, P256);
    assert_eq!(key.extractable, None);
    assert_eq!(Key::new(setup.engine.describe("pkcs11:object=key-1").unwrap(), P256), key);
    setup.engine.sign(&key).unwrap();
    assert_eq!((setup.restarts(), setup.device.calls("listing")), (0, 0));

    setup.device.faults(&format!("C_GenerateKeyPair fail {}", ck::CKR_DEVICE_MEMORY));
    let full = setup.engine.call(Request::Generate { key: reference(2), algorithm: P256 });
    assert!(refusal(full).contains("hsm device prune"));
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn a_uri_must_match_exactly_one_key_that_may_sign() {
    let device = TestDevice::test_token();
    for arguments in
        ["--id 01 --label www", "--id 02 --label www --extractable", "--id 02 --label mail"]
    {
        generate_with_tool(&device, arguments);
    }
    let mut setup = Setup::with_device(device, "");
    let ambiguous = refusal(setup.engine.describe("pkcs11:object=www"));
    assert!(ambiguous.contains("pkcs11:object=www;id=%01"), "{ambiguous}");
    assert!(ambiguous.contains("pkcs11:object=www;id=%02"), "{ambiguous}");
    for (uri, extractable) in [
        ("pkcs11:token=dev;id=%01;type=private", false),
        ("pkcs11:object=www;id=%02", true),
        ("pkcs11:object=mail", false),
    ] {
        let key = Key::new(setup.engine.describe(uri).unwrap(), P256);
        assert_eq!(key.extractable, Some(extractable), "{uri}");
        setup.engine.sign(&key).unwrap();
    }
    setup.device.faults(&format!("C_GetAttributeValue claim {} 0", ck::CKA_SIGN));
    assert!(refusal(setup.engine.describe("pkcs11:id=%01")).contains("may not sign"));
    assert!(refusal(setup.engine.describe("pkcs11:id=%01?module-name=x")).contains("module-name"));
    for uri in ["pkcs11:token=other;id=%01", "pkcs11:id=%04"] {
        assert!(matches!(setup.engine.describe(uri), Err(Failure::NotFound(_))), "{uri}");
    }
    assert_eq!(setup.device.calls("listing"), 0);
}

#[test]
#[ignore = "needs swtpm, opensc"]
fn a_key_that_was_created_after_the_library_started_is_found() {
    let mut setup = Setup::with_device(TestDevice::tpm(), "");
    setup.engine.await_ready();
    generate_with_tool(&setup.device, "--id 01");
    let key = Key::new(setup.engine.describe("pkcs11:id=%01").unwrap(), P256);
    setup.engine.sign(&key).unwrap();
}

#[test]
#[ignore = "needs softhsm"]
fn a_general_error_is_a_refusal_only_if_the_token_lists_no_such_size() {
    let mut setup = Setup::start("", "");
    setup.engine.await_ready();
    let fail = format!("C_GenerateKeyPair fail {}", ck::CKR_GENERAL_ERROR);
    for (max_size, is_refusal) in [(256, true), (384, false), (66, false)] {
        setup.device.faults(&format!("{fail}\nC_GetMechanismInfo max-size {max_size}"));
        let answer = setup.engine.call(Request::Generate { key: reference(1), algorithm: P384 });
        assert_eq!(matches!(answer.unwrap_err(), Failure::Refused(_)), is_refusal, "{max_size}");
    }
}

#[test]
#[ignore = "needs softhsm"]
fn keys_are_generated_one_at_a_time_while_signing_continues() {
    let mut setup = Setup::start("", "");
    let key = setup.engine.generate(1, P256);
    setup.device.faults("C_GenerateKeyPair hold");
    let generate = |number| Request::Generate { key: reference(number), algorithm: P256 };
    let ids = [2, 3, 4].map(|number| setup.engine.submit(generate(number)));
    await_calls(&setup.device, "C_GenerateKeyPair", 2);
    setup.engine.sign(&key).unwrap();
    setup.device.faults("");
    for id in ids {
        setup.engine.answer(id).unwrap();
    }
    assert_eq!(setup.device.calls("overlap"), 0);
}
