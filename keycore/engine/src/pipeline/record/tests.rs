//! Tests of audit records and approval texts.

use data_encoding::HEXLOWER;
use keycore_wire::{
    Attribute, AttributeChange, AttributeTemplate, Attributes, ChangeUnseal, CipherMechanism,
    Decrypt, DeriveKey, DeriveMechanism, EcdsaEncoding, Encrypt, FindKey, Hash, IdempotencyKey,
    KeyAlgorithm, KeyForm, KeySelector, KeyTemplate, QuorumSetPolicy, Role, Secret, SetAttribute,
    SignData, SignMechanism, Signer, TlsSign, UnsealMethod, UnwrapKey, UserChangePassword,
    UserCreate, UserSetPeerUid, VerifyData, WrapMechanism, encode_request, frame,
};

use super::*;

const SAMPLES: &str = include_str!("../../../../../docs/internals/wire-samples.md");

/// Returns the request of an operation from docs/internals/wire-samples.md.
fn sample(operation: &str) -> Vec<u8> {
    let head = format!("```hex {operation} request\n");
    let (_, rest) = SAMPLES.split_once(&head).unwrap_or_else(|| panic!("no sample of {operation}"));
    let (hex, _) = rest.split_once("```").unwrap();
    let bytes = HEXLOWER.decode(hex.replace([' ', '\n'], "").as_bytes()).unwrap();
    frame::split(&bytes, frame::MAX_FRAME).unwrap().unwrap().0.body.to_vec()
}

fn body<T: Operation>(operation: &T) -> Vec<u8> {
    let mut body = Vec::new();
    encode_request(operation, &mut body).unwrap();
    body
}

/// Returns one request per operation, plus variants of those whose text depends on their arguments.
fn requests() -> Vec<Vec<u8>> {
    let mut requests: Vec<_> = Request::TABLE.iter().map(|(_, name)| sample(name)).collect();
    requests.sort_unstable_by_key(|body| body[0]);
    requests.extend(management_variants());
    requests.extend(key_usage_variants());
    requests.extend(key_creation_variants());
    requests
}

fn management_variants() -> Vec<Vec<u8>> {
    let key = KeyId([0xaa; 16]);
    let name = || -> UserName { "web".parse().unwrap() };
    vec![
        body(&SetAttribute { key, change: AttributeChange::Set(Attribute::Trusted, true) }),
        body(&SetAttribute { key, change: AttributeChange::Label("tls/new".parse().unwrap()) }),
        body(&UserChangePassword {
            name: Some(name()),
            current: None,
            new: Secret::new(b"another password".to_vec()),
        }),
        body(&UserCreate {
            idempotency_key: IdempotencyKey([2; 16]),
            name: name(),
            role: Role::Admin,
            password: None,
            peer_uid: None,
        }),
        body(&UserSetPeerUid { name: name(), peer_uid: Some(0) }),
        body(&ChangeUnseal { method: UnsealMethod::Secret, secret: None }),
        body(&QuorumSetPolicy { timeout_secs: None, self_approval: Some(true) }),
        body(&FindKey { key: KeySelector::Id(key) }),
    ]
}

fn key_usage_variants() -> Vec<Vec<u8>> {
    let key = KeyId([0xaa; 16]);
    let sign = |mechanism, prehashed| body(&SignData { key, mechanism, prehashed, data: b"data" });
    let encrypt = |mechanism, iv| body(&Encrypt { key, mechanism, iv, data: b"data" });
    vec![
        body(&Decrypt {
            key,
            mechanism: CipherMechanism::AesGcm { aad: b"header" },
            iv: &[7; 12],
            data: b"data",
        }),
        encrypt(CipherMechanism::AesCbcPad, &[0x0f; 16]),
        encrypt(CipherMechanism::RsaPkcs1, &[]),
        sign(SignMechanism::Ecdsa(Hash::Sha384, EcdsaEncoding::Der), false),
        sign(SignMechanism::RsaPss(Hash::Sha256), true),
        body(&VerifyData {
            signer: Signer::Key(key),
            mechanism: SignMechanism::AesCmac,
            prehashed: false,
            data: b"data",
            signature: b"code",
        }),
        // If the site were not quoted, the text would have another line.
        body(&TlsSign {
            key: keycore_wire::SpkiSha256([0xee; 32]),
            scheme: keycore_wire::SignatureScheme::Ed25519,
            site: "a\"\nscheme: none",
            message: b"message",
        }),
    ]
}

fn key_creation_variants() -> Vec<Vec<u8>> {
    let key = KeyId([0xaa; 16]);
    let idempotency_key = IdempotencyKey([2; 16]);
    let plain = || KeyTemplate::new("derived".parse().unwrap(), Attributes::SIGN);
    let derive = |mechanism| {
        let algorithm = KeyAlgorithm::Aes256;
        body(&DeriveKey { idempotency_key, key, mechanism, algorithm, template: plain() })
    };
    let unwrap = |mechanism, form, template| {
        let unwrapping = key;
        let wrapped = &b"wrapped"[..];
        body(&UnwrapKey { idempotency_key, unwrapping, mechanism, form, wrapped, template })
    };
    let restrictive = KeyTemplate {
        quorum_management: 3,
        quorum_usage: 2,
        wrap_template: Some(AttributeTemplate { on: Attributes::ENCRYPT, off: Attributes::NONE }),
        unwrap_template: Some(AttributeTemplate {
            on: Attributes::NONE,
            off: Attributes::of(&[Attribute::Extractable]),
        }),
        share_with: vec!["app".parse().unwrap(), "web".parse().unwrap()],
        ..plain()
    };
    vec![
        derive(DeriveMechanism::EcdhX963 { peer: b"peer", hash: Hash::Sha256, info: b"" }),
        derive(DeriveMechanism::Ecdh { peer: b"peer" }),
        derive(DeriveMechanism::CounterKdf { hash: Hash::Sha512, fixed_input: b"input" }),
        unwrap(WrapMechanism::AesGcm, KeyForm::Aes, restrictive),
        unwrap(WrapMechanism::RsaOaep(Hash::Sha256), KeyForm::GenericSecret, plain()),
    ]
}

#[test]
fn audit_and_approval_texts_are_stable() {
    let known = AuditData {
        user: Some(UserId([3; 16])),
        name: Some(Arc::new("asker".parse().unwrap())),
        // The key of the samples.
        key: Some(KeyId([0xaa; 16])),
        label: Some("found".to_owned()),
        ..AuditData::default()
    };
    let mut printed = String::new();
    for body in requests() {
        let request = Request::decode(&body).unwrap();
        printed += &format!("{}\n", request.name());
        let request = request.untimed();
        let empty = AuditData::default();
        let description = request.about(None);
        for audit in [&empty, &known] {
            let user = audit_user(description.target, audit);
            let subject = audit_subject(description.target, audit);
            printed += &format!("  {:?} {:?}\n", user.map(|user| user.name), subject);
        }
        if !description.details.is_empty() {
            printed += &format!("  {}\n", description.details.print(sha256));
        }
        for line in request.approval().print(sha256).lines() {
            printed += &format!("    {line}\n");
        }
    }
    // Approvals are signatures over these texts, and may be pending during an upgrade. So never
    // change the text of a released operation. `UPDATE_EXPECT=1` writes those of a new one.
    expect_test::expect_file!["words.txt"].assert_eq(&printed);
}

#[test]
fn rotation_records_name_the_old_key_and_then_the_new_key() {
    let body = sample("RotateKey");
    let request = Request::decode(&body).unwrap();
    let created = KeyInfo {
        id: KeyId([0xcc; 16]),
        owner: UserId([3; 16]),
        label: "tls/www".parse().unwrap(),
        algorithm: KeyAlgorithm::Aes256,
        attributes: Attributes::ENCRYPT,
        spki_sha256: None,
        check_value: [0; 3],
        quorum_management: 0,
        quorum_usage: 0,
        wrap_template: None,
        unwrap_template: None,
        predecessor: Some(KeyId([0xaa; 16])),
        retired_until: None,
        created_at: keycore_wire::UnixMillis(0),
    };
    let reply = Reply::from(created);
    for (reply, key) in [(None, [0xaa; 16]), (Some(&reply), [0xcc; 16])] {
        let target = request.about(reply).target;
        let empty = AuditData::default();
        let subject = audit_subject(target, &empty);
        assert!(matches!(subject, Subject::Key { id: Some(id), .. } if id.0 == key), "{subject:?}");
    }
}
