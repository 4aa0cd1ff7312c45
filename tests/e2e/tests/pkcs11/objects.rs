//! Finding, reading, creating, changing and deleting PKCS#11 objects through the built library.

use core::time::Duration;
use std::collections::HashSet;

use cryptoki::error::{Error, RvError};
use cryptoki::mechanism::Mechanism;
use cryptoki::mechanism::elliptic_curve::{EcKdf, Ecdh1DeriveParams};
use cryptoki::object::{
    Attribute, AttributeType, CertificateType, KeyType, ObjectClass, ObjectHandle,
};
use cryptoki::session::Session;
use hsm_e2e::{ExternalKey, Token, TokenOptions, files, needle, tool, wait};
use keycore_wire::{Attributes, DeleteKey, FindKey, KeyAlgorithm, KeySelector};
use rustix::process::Signal;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

/// P-256 in DER, for `CKA_EC_PARAMS`.
const P256: [u8; 10] = [0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];

const PRIVATE: Attribute = Attribute::Class(ObjectClass::PRIVATE_KEY);
const PUBLIC: Attribute = Attribute::Class(ObjectClass::PUBLIC_KEY);
const SECRET: Attribute = Attribute::Class(ObjectClass::SECRET_KEY);
const CERTIFICATE: Attribute = Attribute::Class(ObjectClass::CERTIFICATE);

fn label(label: &str) -> Attribute {
    Attribute::Label(label.into())
}

/// Finds exactly one object.
#[track_caller]
fn find_one(session: &Session, template: &[Attribute]) -> ObjectHandle {
    let found = session.find_objects(template).unwrap();
    assert_eq!(found.len(), 1, "{template:?}");
    found[0]
}

/// Reads one attribute.
#[track_caller]
fn read(session: &Session, object: ObjectHandle, kind: AttributeType) -> Attribute {
    let mut values = session.get_attributes(object, &[kind]).unwrap();
    assert_eq!(values.len(), 1, "{kind}");
    values.remove(0)
}

#[track_caller]
fn assert_refused<T: core::fmt::Debug>(result: Result<T, Error>, expected: RvError) {
    match result.unwrap_err() {
        Error::Pkcs11(code, _) => assert_eq!(code, expected),
        other => panic!("{other}"),
    }
}

/// Signs with the private key, and verifies with the public one.
#[track_caller]
fn assert_signs(session: &Session, private: ObjectHandle, public: ObjectHandle) {
    let signature = session.sign(&Mechanism::EcdsaSha256, private, b"message").unwrap();
    session.verify(&Mechanism::EcdsaSha256, public, b"message", &signature).unwrap();
}

#[test]
fn keys_are_found_by_class_label_and_id_and_report_their_attributes() {
    let token = Token::start();
    let library = token.open();
    let session = library.session();
    let private = find_one(&session, &[PRIVATE, label("ec")]);
    let public = find_one(&session, &[PUBLIC, label("ec")]);
    let id = read(&session, private, AttributeType::Id);
    assert_eq!(read(&session, public, AttributeType::Id), id);
    assert_eq!(find_one(&session, &[PRIVATE, id]), private, "a handle stays the same");
    assert_signs(&session, private, public);
    // A missing attribute does not prevent the others from being returned.
    let kinds = [
        AttributeType::EcParams,
        AttributeType::Modulus,
        AttributeType::Value,
        AttributeType::Sign,
        AttributeType::Decrypt,
    ];
    let expected =
        [Attribute::EcParams(P256.into()), Attribute::Sign(true), Attribute::Decrypt(false)];
    assert_eq!(session.get_attributes(private, &kinds).unwrap(), expected);
    let rsa = find_one(&session, &[PRIVATE, Attribute::KeyType(KeyType::RSA)]);
    assert!(matches!(
        read(&session, rsa, AttributeType::Modulus),
        Attribute::Modulus(n) if n.len() == 256
    ));
    let aes = find_one(&session, &[SECRET]);
    assert_eq!(read(&session, aes, AttributeType::ValueLen), Attribute::ValueLen(32.into()));
    let all = session.find_objects(&[]).unwrap();
    assert_eq!(all.len(), 5, "two key pairs and a secret key");
    assert_eq!(all.iter().map(ObjectHandle::handle).collect::<HashSet<_>>().len(), 5);
    assert!(session.find_objects(&[label("none")]).unwrap().is_empty());
    assert_eq!(session.find_objects(&[Attribute::Class(ObjectClass::PROFILE)]).unwrap().len(), 2);
}

/// Any user can share a key with another, under a label that the recipient already uses.
#[test]
fn a_shared_key_does_not_shadow_the_users_own() {
    let token = Token::start();
    let share_key = |label: &str| {
        let command =
            format!("key generate-symmetric aes --label {label} --usage encrypt --share-with web");
        token.installation().as_user("ca", &command).success();
    };
    share_key("aes");
    share_key("theirs");
    let library = token.open();
    let session = library.session();
    let own = find_one(&session, &[SECRET, label("aes")]);
    assert_eq!(read(&session, own, AttributeType::Destroyable), Attribute::Destroyable(true));
    assert_eq!(session.find_objects(&[SECRET]).unwrap()[0], own);
    let theirs = find_one(&session, &[SECRET, label("theirs")]);
    let ciphertext = session.encrypt(&Mechanism::AesEcb, theirs, &[0; 16]).unwrap();
    assert_eq!(session.decrypt(&Mechanism::AesEcb, theirs, &ciphertext).unwrap(), [0; 16]);
    assert_eq!(session.find_objects(&[SECRET]).unwrap(), [own, theirs]);
    drop((session, library));

    token.write_settings("", "shared-keys = false");
    let library = token.open();
    let session = library.session();
    assert!(session.find_objects(&[label("theirs")]).unwrap().is_empty());
    find_one(&session, &[SECRET]);
}

#[test]
fn only_a_user_who_is_logged_in_sees_private_objects() {
    let token = Token::start();
    let library = token.open();
    let session = library.open_rw_session(library.slot()).unwrap();
    assert!(session.find_objects(&[]).unwrap().is_empty());
    drop(session);
    let session = library.session();
    let private = find_one(&session, &[PRIVATE, label("ec")]);
    session.logout().unwrap();
    assert!(session.find_objects(&[PRIVATE]).unwrap().is_empty());
    assert_refused(session.get_attributes(private, &[AttributeType::Id]), RvError::UserNotLoggedIn);
    let new_session = library.session();
    assert_eq!(
        find_one(&new_session, &[PRIVATE, label("ec")]),
        private,
        "a handle outlives the login"
    );
}

#[test]
fn changes_by_others_are_seen_and_handles_outlive_engines() {
    let token = Token::start();
    let library = token.open();
    let session = library.session();
    let private = find_one(&session, &[PRIVATE, label("ec")]);
    assert_eq!(session.find_objects(&[PRIVATE]).unwrap().len(), 2);
    token.generate_key("other", KeyAlgorithm::P256, Attributes::SIGN);
    // A search for an unknown label always asks an engine, however fresh the cache is.
    let other = find_one(&session, &[PRIVATE, label("other")]);
    wait::until("the list is read again", Duration::from_secs(5), || {
        (session.find_objects(&[PRIVATE]).unwrap().len() == 3).then_some(())
    });
    let mut client = token.installation().client(&token.installation().endpoints());
    let selector = KeySelector::Label("other".parse().unwrap());
    let key = client.call(&FindKey { key: selector }).unwrap().id;
    client.call(&DeleteKey { key }).unwrap();
    wait::until("the deleted key disappears", Duration::from_secs(5), || {
        (session.find_objects(&[PRIVATE]).unwrap().len() == 2).then_some(())
    });
    assert_refused(
        session.get_attributes(other, &[AttributeType::Id]),
        RvError::ObjectHandleInvalid,
    );
    token.restart(0);
    token.restart(1);
    assert_eq!(find_one(&session, &[PRIVATE, label("ec")]), private);
    assert_signs(&session, private, find_one(&session, &[PUBLIC, label("ec")]));
}

/// libp11, GnuTLS and pkcs11-tool request all usages in their templates.
#[test]
fn a_template_with_all_usages_is_narrowed_to_one_purpose() {
    let token = Token::start();
    let library = token.open();
    let session = library.session();
    let common = [Attribute::Token(true), label("two words"), Attribute::Id(vec![1, 2])];
    let public = [
        Attribute::ModulusBits(2048.into()),
        Attribute::PublicExponent(vec![1, 0, 1]),
        Attribute::Encrypt(true),
        Attribute::Verify(true),
        Attribute::Wrap(true),
    ];
    let private = [
        Attribute::Private(true),
        Attribute::Sensitive(true),
        Attribute::Decrypt(true),
        Attribute::Sign(true),
        Attribute::Unwrap(true),
    ];
    let (public, private) = session
        .generate_key_pair(
            &Mechanism::RsaPkcsKeyPairGen,
            &[&common[..], &public].concat(),
            &[&common[..], &private].concat(),
        )
        .unwrap();
    let usages = [AttributeType::Sign, AttributeType::Decrypt, AttributeType::Unwrap];
    let expected = [Attribute::Sign(true), Attribute::Decrypt(false), Attribute::Unwrap(false)];
    assert_eq!(session.get_attributes(private, &usages).unwrap(), expected);
    assert_eq!(read(&session, private, AttributeType::Id), Attribute::Id(vec![1, 2]));
    let signature = session.sign(&Mechanism::Sha256RsaPkcs, private, b"message").unwrap();
    session.verify(&Mechanism::Sha256RsaPkcs, public, b"message", &signature).unwrap();
    // The label and id are stored in the cluster, so another process finds the key by them.
    drop(session);
    drop(library);
    let library = token.open();
    let session = library.session();
    let found = find_one(&session, &[PRIVATE, Attribute::Id(vec![1, 2])]);
    assert_eq!(read(&session, found, AttributeType::Label), label("two words"));
    // Some programs delete the private key first, some the public one.
    let public = find_one(&session, &[PUBLIC, label("two words")]);
    session.destroy_object(found).unwrap();
    session.destroy_object(public).unwrap();
    assert!(session.find_objects(&[label("two words")]).unwrap().is_empty());
}

#[test]
fn strict_templates_are_refused_if_no_key_fits() {
    let token =
        Token::with(TokenOptions { settings: "templates = \"strict\"", ..Default::default() });
    let library = token.open();
    let session = library.session();
    let aes = |usages: &[Attribute]| {
        let common = [Attribute::Token(true), Attribute::ValueLen(32.into())];
        session.generate_key(&Mechanism::AesKeyGen, &[&common[..], usages].concat())
    };
    assert_refused(
        aes(&[Attribute::Encrypt(true), Attribute::Wrap(true)]),
        RvError::TemplateInconsistent,
    );
    aes(&[Attribute::Encrypt(true), Attribute::Decrypt(true)]).unwrap();
}

/// keytool generates a session key, copies it to the token, stores the certificate with the same
/// id, and destroys the original during garbage collection.
#[test]
fn a_token_copy_outlives_its_session_key() {
    let token = Token::start();
    let library = token.open();
    let session = library.session();
    let (public, original) = session
        .generate_key_pair(&Mechanism::EccKeyPairGen, &[Attribute::EcParams(P256.into())], &[])
        .unwrap();
    assert_eq!(read(&session, original, AttributeType::Token), Attribute::Token(false));
    assert_signs(&session, original, public);
    let copy = [Attribute::Token(true), Attribute::Id(b"tomcat".into())];
    let token_copy = session.copy_object(original, &copy).unwrap();
    assert_ne!(token_copy, original);
    assert_signs(&session, original, public);
    session.destroy_object(original).unwrap();
    session.destroy_object(public).unwrap();
    assert_refused(session.destroy_object(original), RvError::ObjectHandleInvalid);
    drop(session);
    let session = library.session();
    let token_copy = find_one(&session, &[PRIVATE, Attribute::Id(b"tomcat".into())]);
    assert_signs(
        &session,
        token_copy,
        find_one(&session, &[PUBLIC, Attribute::Id(b"tomcat".into())]),
    );
    assert_refused(session.copy_object(token_copy, &copy), RvError::ActionProhibited);
}

#[test]
fn an_imported_key_and_its_certificate_are_found_together() {
    let openssl = tool::require("openssl");
    let token = Token::start();
    let external = ExternalKey::generate(&openssl, &token.installation().path(""));
    let certificate = CertificateDer::from_pem_file(&external.certificate).unwrap();
    let library = token.open();
    let session = library.session();
    let key = session
        .create_object(&[
            PRIVATE,
            Attribute::KeyType(KeyType::EC),
            Attribute::Token(true),
            Attribute::Sign(true),
            Attribute::Derive(true),
            Attribute::EcParams(P256.into()),
            Attribute::Value(external.scalar.into()),
            Attribute::Id(vec![7]),
            label("imported"),
        ])
        .unwrap();
    assert_eq!(read(&session, key, AttributeType::Local), Attribute::Local(false));
    // Without an id, a certificate inherits its key's id.
    let template = [
        CERTIFICATE,
        Attribute::CertificateType(CertificateType::X_509),
        Attribute::Token(true),
        Attribute::Value(certificate.to_vec()),
        label("localhost"),
    ];
    let stored = session.create_object(&template).unwrap();
    assert_eq!(read(&session, stored, AttributeType::Id), Attribute::Id(vec![7]));
    let issuer = read(&session, stored, AttributeType::Issuer);
    let serial = read(&session, stored, AttributeType::SerialNumber);
    assert_eq!(find_one(&session, &[CERTIFICATE, issuer, serial]), stored);
    let certificate_key = read(&session, stored, AttributeType::PublicKeyInfo);
    let public = find_one(&session, &[PUBLIC, Attribute::Id(vec![7])]);
    assert_eq!(read(&session, public, AttributeType::PublicKeyInfo), certificate_key);
    assert_signs(&session, key, public);
    session.update_attributes(stored, &[label("renamed"), Attribute::Id(vec![8])]).unwrap();
    session.update_attributes(key, &[Attribute::Id(vec![8])]).unwrap();
    assert_refused(
        session.update_attributes(stored, &[Attribute::Value(vec![1])]),
        RvError::AttributeReadOnly,
    );
    assert_eq!(session.find_objects(&[Attribute::Id(vec![8])]).unwrap().len(), 3);
    assert_eq!(find_one(&session, &[CERTIFICATE, label("renamed")]), stored);
    // With a certificate, the token also has the authentication token profile.
    assert_eq!(session.find_objects(&[Attribute::Class(ObjectClass::PROFILE)]).unwrap().len(), 3);
    session.destroy_object(stored).unwrap();
    assert!(session.find_objects(&[CERTIFICATE]).unwrap().is_empty());
    // A session object is visible to all sessions of the process, and is destroyed when the session
    // that created it closes.
    let other = library.open_ro_session(library.slot()).unwrap();
    let session_template =
        template.iter().filter(|attribute| **attribute != Attribute::Token(true));
    let session_template: Vec<_> = session_template.cloned().collect();
    assert_refused(other.create_object(&template), RvError::SessionReadOnly);
    other.create_object(&session_template).unwrap();
    find_one(&session, &[CERTIFICATE]);
    drop(other);
    assert!(session.find_objects(&[CERTIFICATE]).unwrap().is_empty());
}

#[test]
fn keys_are_wrapped_unwrapped_and_derived() {
    let token = Token::start();
    let library = token.open();
    let session = library.session();
    let aes = |usage: &[Attribute]| {
        let common = [Attribute::ValueLen(32.into())];
        session.generate_key(&Mechanism::AesKeyGen, &[&common[..], usage].concat()).unwrap()
    };
    let wrapping = aes(&[Attribute::Wrap(true), Attribute::Unwrap(true)]);
    let key = aes(&[Attribute::Encrypt(true), Attribute::Extractable(true)]);
    let unextractable = aes(&[Attribute::Encrypt(true)]);
    let wrapped = session.wrap_key(&Mechanism::AesKeyWrap, wrapping, key).unwrap();
    assert_eq!(wrapped.len(), 40);
    assert_refused(
        session.wrap_key(&Mechanism::AesKeyWrap, wrapping, unextractable),
        RvError::KeyUnextractable,
    );
    let template = [SECRET, Attribute::KeyType(KeyType::AES), Attribute::Encrypt(true)];
    let unwrapped =
        session.unwrap_key(&Mechanism::AesKeyWrap, wrapping, &wrapped, &template).unwrap();
    let check_value = |key| read(&session, key, AttributeType::CheckValue);
    assert_eq!(check_value(unwrapped), check_value(key));
    assert_ne!(check_value(unwrapped), check_value(unextractable));
    let mut damaged = wrapped;
    damaged[0] ^= 1;
    assert_refused(
        session.unwrap_key(&Mechanism::AesKeyWrap, wrapping, &damaged, &template),
        RvError::WrappedKeyInvalid,
    );

    let pair = || {
        let public = [Attribute::EcParams(P256.into())];
        session.generate_key_pair(&Mechanism::EccKeyPairGen, &public, &[Attribute::Derive(true)])
    };
    let (our_public, ours) = pair().unwrap();
    let (their_public, theirs) = pair().unwrap();
    let derive = |private, public, extra: &[Attribute]| {
        let Attribute::EcPoint(point) = read(&session, public, AttributeType::EcPoint) else {
            panic!("no point");
        };
        let mechanism = Mechanism::Ecdh1Derive(Ecdh1DeriveParams::new(EcKdf::null(), &point));
        let common = [SECRET, Attribute::KeyType(KeyType::AES), Attribute::ValueLen(32.into())];
        session.derive_key(&mechanism, private, &[&common[..], extra].concat())
    };
    let ours = derive(ours, their_public, &[]).unwrap();
    let readable = derive(theirs, our_public, &[Attribute::Sensitive(false)]);
    assert_refused(readable, RvError::TemplateInconsistent);
    let theirs = derive(theirs, our_public, &[]).unwrap();
    assert_eq!(check_value(ours), check_value(theirs));
}

#[test]
fn objects_are_sealed_on_disk_and_their_changes_are_audited() {
    let mut token = Token::start();
    let library = token.open();
    let session = library.session();
    let [value, name, new_name] =
        ["what the object contains", "the first name of it", "the second name of it"];
    let data = Attribute::Class(ObjectClass::DATA);
    let template = [data, Attribute::Token(true), label(name), Attribute::Value(value.into())];
    let object = session.create_object(&template).unwrap();
    session.update_attributes(object, &[label(new_name)]).unwrap();
    drop((session, library));

    token.installation_mut().stop_engines(Signal::TERM);
    let state = token.installation().path("state");
    let audit = token.installation().path("state/audit");
    // The audit log may contain an object's label.
    for (text, except) in [(value, None), (name, Some(&*audit)), (new_name, Some(&*audit))] {
        let hits = files::hits(&state, except, &needle::encodings(text, text.as_bytes()));
        assert!(hits.is_empty(), "{hits:?}");
    }
    // The object is in these files nonetheless: it survives a restart.
    token.installation_mut().start_engines();
    let library = token.open();
    let session = library.session();
    let object = find_one(&session, &[label(new_name)]);
    assert_eq!(read(&session, object, AttributeType::Value), Attribute::Value(value.into()));
    session.destroy_object(object).unwrap();

    for operation in ["CreateObject", "ReplaceObject", "DeleteObject"] {
        let tail = ["audit", "tail", "--dir", "state/audit", "--operation", operation];
        wait::until(operation, Duration::from_secs(60), || {
            let records = token.installation().hsm(&tail).success();
            records
                .lines()
                .any(|line| line.contains(" web") && line.contains(" done"))
                .then_some(())
        });
    }
}

/// The library only learns that some key was deleted, and then looks up each name again.
#[test]
fn remaining_keys_are_found_after_another_program_deletes_one() {
    let token = Token::start();
    let key = token.generate_key("other", KeyAlgorithm::P256, Attributes::SIGN).id;
    let library = token.open();
    let session = library.session();
    assert_eq!(session.find_objects(&[PRIVATE]).unwrap().len(), 3);
    let private = find_one(&session, &[PRIVATE, label("ec")]);
    token
        .installation()
        .client(&token.installation().endpoints())
        .call(&DeleteKey { key })
        .unwrap();
    wait::until("the deleted key disappears", Duration::from_secs(60), || {
        session.find_objects(&[PRIVATE, label("other")]).unwrap().is_empty().then_some(())
    });
    assert_eq!(find_one(&session, &[PRIVATE, label("ec")]), private);
    assert_eq!(session.find_objects(&[PRIVATE]).unwrap().len(), 2);
}
