//! The operations of the PKCS#11 library and the KMS gateway, with keys in devices and bound users.

use std::ops::ControlFlow;

use aws_lc_rs::digest::{SHA256, digest};
use keycore_audit::Peer;
use keycore_engine::{LoopLoad, Step};
use keycore_wire::KeyAlgorithm::{Aes256, P256, Rsa2048};
use keycore_wire::{
    AgreeSecret, Attribute, Attributes, AuditContext, ChangeKey, ChangePublicReaders, CreateKey,
    Decrypt, DecryptWithSubkey, DeleteKey, DeriveMechanism, EcdsaEncoding, GenerateKey, Hash,
    HashAlgorithm, ImportKey, KeyAlgorithm, KeyFilter, KeyForm, KeyId, KeyOptions, KeySource,
    ListKeyDetails, ListNamedKeys, ListPublicObjects, MAX_CRYPTO_INPUT, Operation, PlainKey,
    PublicReader, PublicReaders, ReEncrypt, ReEncryptFromSubkey, RefusalCode, Role, Secret,
    SignAlgorithm, SignExtended, SignUploaded, Signer, UnwrapKey, UploadMessage, VerifyExtended,
    VerifyUploaded, WrapKey, WrapKeyFor, WrapMechanism, WrapRecipient, encode_request,
};

use super::{Setup, adopt, approve, approvers, bind, rotate};
use crate::harness::{Client, PEER, generate, name, random_key};
use crate::key_versions::GCM;
use crate::migration::add_version;

const SIGN: Attributes = Attributes::of(&[Attribute::Sign]);
const ECDSA: SignAlgorithm = SignAlgorithm::Ecdsa(HashAlgorithm::Sha256, EcdsaEncoding::Der);
const PSS: SignAlgorithm = SignAlgorithm::RsaPss { hash: HashAlgorithm::Sha256, salt_len: 32 };

fn create(source: KeySource<'_>) -> CreateKey<'_> {
    CreateKey { source, options: KeyOptions::default() }
}

fn create_signer(algorithm: KeyAlgorithm) -> CreateKey<'static> {
    create(KeySource::Generate(generate(algorithm, Attributes::SIGN, algorithm.name())))
}

fn sign(key: KeyId, algorithm: SignAlgorithm) -> SignExtended<'static> {
    SignExtended { context: AuditContext::default(), key, algorithm, prehashed: false, data: b"x" }
}

fn pkcs8() -> PlainKey {
    PlainKey::Pkcs8(Secret::new(
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_der(),
    ))
}

fn import() -> ImportKey {
    let GenerateKey { idempotency_key, template, .. } = generate(P256, Attributes::SIGN, "old");
    ImportKey { idempotency_key, template, key: pkcs8() }
}

/// Uploads a message, and returns its hash.
fn upload(client: &mut Client, message: &[u8]) -> [u8; 32] {
    let length = message.len().try_into().unwrap();
    for (offset, part) in (0..).step_by(MAX_CRYPTO_INPUT).zip(message.chunks(MAX_CRYPTO_INPUT)) {
        client.call(&UploadMessage { length, offset, part }).unwrap();
    }
    digest(&SHA256, message).as_ref().try_into().unwrap()
}

/// Checks that a common worker leaves the request to a thread of the device.
fn assert_deferred_to_device(setup: &mut Setup, operation: &impl Operation) {
    let mut body = Vec::new();
    encode_request(operation, &mut body).unwrap();
    let engine = &setup.replica.engine;
    let now = setup.replica.now();
    let Step::Job(job) = engine.begin(&mut setup.web.connection, now, &body, LoopLoad::Idle) else {
        panic!("the event loop has answered");
    };
    let deferred = engine.run_or_defer(job, now);
    assert!(matches!(deferred, ControlFlow::Continue(job) if job.device().is_some()));
}

#[test]
fn create_key_generates_in_the_device_with_its_metadata() {
    let mut setup = Setup::bound(SIGN);
    let mut request = create_signer(P256);
    request.options.private.set(3, b"value");
    assert_deferred_to_device(&mut setup, &request);
    let created = setup.web.call(&request).unwrap();
    assert!(created.key.info.is_confined_to_device());
    assert_eq!(created.attributes, request.options.private.attributes);
    assert_eq!(setup.audited("CreateKey").last().unwrap().rsplit("; ").nth(1), Some("device main"));
    assert_eq!(setup.web.call(&request).unwrap(), created);
    assert_eq!(setup.device.state().keys.len(), 1);

    let mut change = ChangeKey::new(created.key.info.id);
    change.private.set(3, b"other");
    let changed = setup.web.call(&change).unwrap();
    setup.web.call(&sign(change.key, ECDSA)).unwrap();
    let list = ListKeyDetails(ListNamedKeys { which: KeyFilter::All, after: None, limit: 10 });
    assert_eq!(setup.web.call(&list).unwrap().keys, [changed]);

    let Peer::Local { uid, .. } = PEER else { panic!("a remote peer") };
    let add = PublicReaders { readers: vec![PublicReader::Uid { machine: None, uid }] };
    setup.web.call(&ChangePublicReaders { add, remove: PublicReaders::default() }).unwrap();
    let user = name("web");
    let list = ListPublicObjects { user, of_key_pairs: true, id: None, label: None, after: None };
    assert_eq!(setup.replica.client().call(&list).unwrap().keys[0].key.spki, created.key.spki);
}

#[test]
fn a_bound_user_gets_no_software_key_by_creating_changing_or_adding_a_version() {
    let mut setup = Setup::new();
    let imported = setup.web.call(&import()).unwrap();
    let wrapping = setup.web.generate(Aes256, Attributes::WRAP, "wrapping").id;
    let extractable = Attributes::SIGN.set(Attribute::Extractable, true);
    let key = setup.web.generate(P256, extractable, "extractable").id;
    let kwp = setup.web.call(&WrapKey { wrapping, key, mechanism: WrapMechanism::AesKwp });
    let padded = setup.web.call(&WrapKeyFor { key, recipient: WrapRecipient::AesPadded(wrapping) });
    let [kwp, padded] = [kwp, padded].map(|wrapped| wrapped.unwrap().bytes);
    setup.web.call(&DeleteKey { key }).unwrap();
    setup.root.call(&bind(Some("main"), SIGN)).unwrap();

    let unwrap = |mechanism, wrapped| UnwrapKey {
        idempotency_key: random_key(),
        unwrapping: wrapping,
        mechanism,
        form: KeyForm::Pkcs8,
        wrapped,
        template: generate(P256, Attributes::SIGN, "unwrapped").template,
    };
    let mut second = import();
    second.template.label = "second".parse().unwrap();
    let mut session = generate(P256, Attributes::SIGN, "session");
    session.template.attributes = session.template.attributes.set(Attribute::Token, false);
    let session = setup.web.call(&create(KeySource::Generate(session))).unwrap().key.info;
    let mut keep = ChangeKey::new(session.id);
    keep.keep_as = Some(session.label);
    for result in [
        setup.web.call(&create(KeySource::Import(second))).map(drop),
        setup.web.call(&create(KeySource::Unwrap(unwrap(WrapMechanism::AesKwp, &kwp)))).map(drop),
        setup
            .web
            .call(&create(KeySource::UnwrapPadded(unwrap(WrapMechanism::AesKw, &padded))))
            .map(drop),
        setup.web.call(&keep).map(drop),
        setup.web.call(&add_version(imported.id, Some(pkcs8()))).map(drop),
    ] {
        let refusal = result.unwrap_err();
        assert!(refusal.detail.contains("must be in device main"), "{refusal}");
    }
    assert!(setup.device.state().keys.is_empty());

    let request = add_version(imported.id, None);
    assert_deferred_to_device(&mut setup, &request);
    let successor = setup.web.call(&request).unwrap();
    assert!(successor.is_confined_to_device());
    assert!(setup.audited("AddKeyVersion").last().unwrap().ends_with("device main"));
    assert_eq!(setup.web.call(&request).unwrap(), successor);
}

#[test]
fn an_added_version_never_moves_a_key_out_of_its_device() {
    let mut setup = Setup::new();
    for uri in ["confined", "extractable"] {
        setup.device.add(uri, P256);
        let key = setup.root.call(&adopt(uri, Attribute::Sign)).unwrap().id;
        let imported = add_version(key, Some(pkcs8()));
        assert_eq!(setup.web.refused(&imported), RefusalCode::AttributeFixed);
        assert!(setup.web.call(&add_version(key, None)).unwrap().is_confined_to_device());
    }
}

#[test]
fn an_uploaded_message_is_kept_until_the_device_has_signed_it() {
    let mut setup = Setup::bound(SIGN);
    let key = setup.web.call(&create_signer(P256)).unwrap().key.info.id;
    let request = SignUploaded { key, algorithm: ECDSA, sha256: upload(&mut setup.web, b"text") };
    // The job is dropped, as when the device's queue is full.
    assert_deferred_to_device(&mut setup, &request);
    setup.web.call(&request).unwrap();
    assert_eq!(setup.web.refused(&request), RefusalCode::ChangedMeanwhile);
}

#[test]
fn a_device_signs_extended_requests_and_uploaded_messages() {
    let mut setup = Setup::bound(SIGN);
    let [ec, rsa] =
        [P256, Rsa2048].map(|it| setup.web.call(&create_signer(it)).unwrap().key.info.id);
    let mut cases =
        vec![(ec, ECDSA), (rsa, PSS), (rsa, SignAlgorithm::RsaPkcs1(Hash::Sha256.into()))];
    if !cfg!(feature = "fips") {
        cases.push((ec, SignAlgorithm::Ecdsa(HashAlgorithm::Sha3_256, EcdsaEncoding::Fixed)));
    }
    let long = vec![7; MAX_CRYPTO_INPUT + 1];
    let web = &mut setup.web;
    for (key, algorithm) in cases {
        let before = setup.device.state().signatures;
        let request @ SignExtended { context, prehashed, data, .. } = sign(key, algorithm);
        let signature = &web.call(&request).unwrap().bytes;
        let signer = Signer::Key(key);
        web.call(&VerifyExtended { context, signer, algorithm, prehashed, data, signature })
            .unwrap();

        let sha256 = upload(web, &long);
        let signature = &web.call(&SignUploaded { key, algorithm, sha256 }).unwrap().bytes;
        upload(web, &long);
        web.call(&VerifyUploaded { key, algorithm, sha256, signature }).unwrap();
        assert_eq!(setup.device.state().signatures, before + 2);
    }
    for algorithm in [
        SignAlgorithm::RsaPss { hash: HashAlgorithm::Sha256, salt_len: 20 },
        SignAlgorithm::RsaPkcs1(HashAlgorithm::Sha3_256),
    ] {
        assert_eq!(web.refused(&sign(rsa, algorithm)), RefusalCode::MechanismNotOffered);
    }
}

#[test]
fn an_uploaded_message_reaches_the_device_only_once_it_is_approved() {
    let mut setup = Setup::bound(SIGN);
    let approvers = approvers(&mut setup, Role::CryptoUser);
    let mut request = generate(P256, Attributes::SIGN, "ca");
    request.template.share_with = vec![name("ann"), name("ben")];
    request.template.quorum_usage = 2;
    let key = setup.web.call(&request).unwrap().id;
    let before = setup.device.state().signatures;
    let request = SignUploaded { key, algorithm: ECDSA, sha256: upload(&mut setup.web, b"data") };
    approve(&mut setup.web, &approvers, &request);
    assert_eq!(setup.device.state().signatures, before);
    upload(&mut setup.web, b"data");
    setup.web.call(&request).unwrap();
}

#[test]
fn a_key_in_a_device_is_not_wrapped_and_neither_derives_nor_decrypts() {
    let mut setup = Setup::bound(SIGN.with(Attributes::TLS_SERVER));
    let web = &mut setup.web;
    let created = web.call(&create_signer(P256)).unwrap().key;
    let key = created.info.id;
    let tls = web.generate(P256, Attributes::TLS_SERVER, "www").id;
    let wrapping = web.generate(Aes256, Attributes::WRAP, "wrapping").id;
    let to = web.generate(Aes256, Attributes::ENCRYPT, "to").id;
    let context = AuditContext::default();
    let from = Decrypt { key, mechanism: GCM, iv: &[0; 12], data: &[0; 32] };
    let re_encrypt = ReEncrypt { context, from: from.clone(), to, mechanism: GCM };
    let mechanism = DeriveMechanism::Ecdh { peer: &created.spki };
    let sha256 = upload(web, b"data");
    for code in [
        web.refused(&WrapKeyFor { key, recipient: WrapRecipient::AesPadded(wrapping) }),
        web.refused(&WrapKeyFor { key, recipient: WrapRecipient::RsaPkcs1(&created.spki) }),
        web.refused(&AgreeSecret { key, mechanism, length: 32 }),
        web.refused(&DecryptWithSubkey { context, request: from, info: b"" }),
        web.refused(&ReEncryptFromSubkey { request: re_encrypt, info: b"" }),
        web.refused(&sign(tls, ECDSA)),
        web.refused(&SignUploaded { key: tls, algorithm: ECDSA, sha256 }),
    ] {
        assert_eq!(code, RefusalCode::KeyNotSuitable);
    }
}

#[test]
fn restrictions_apply_to_a_key_in_a_device_and_to_its_successor() {
    let mut setup = Setup::bound(SIGN);
    let mut request = create_signer(P256);
    request.options.restrictions.mechanisms = vec![ECDSA.to_string()];
    let mut key = setup.web.call(&request).unwrap().key.info;
    for _ in 0..2 {
        assert!(key.is_confined_to_device());
        setup.web.call(&sign(key.id, ECDSA)).unwrap();
        let other = sign(key.id, SignAlgorithm::Ecdsa(HashAlgorithm::Sha384, EcdsaEncoding::Der));
        assert_eq!(setup.web.refused(&other), RefusalCode::MechanismNotOffered);
        key = setup.web.call(&rotate(&key)).unwrap();
    }
}
