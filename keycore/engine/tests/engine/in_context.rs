//! Operations with a context for their audit records.

use keycore_audit::{Command, MAX_RECORDED_CONTEXT, Outcome};
use keycore_wire::{
    Attributes, AuditContext, CipherMechanism, Decrypt, DecryptInContext, EncryptInContext,
    GenerateDataKey, KeyAlgorithm, KeyId, MAX_AUDIT_CONTEXT, MAX_DATA_KEY, Operation, ReEncrypt,
    RecordEvent, RefusalCode, SignData, SignInContext, SignMechanism, Signer, StateChange,
    VerifyData, VerifyInContext,
};

use crate::harness::{Client, World};
use crate::key_states::set;
use crate::key_versions::{DATA, aes, decrypt, encrypt, rotate_and_keep};

/// The values mimic the length prefixes and separators of the record encoding.
const CONTEXT: AuditContext<'_> = AuditContext {
    service: "kms",
    action: "0: 4:root ",
    principal: "arn:aws:iam::1:user/zoë",
    request_id: "",
    parameters: "{\"a\":\n\"b\"}",
};

pub(crate) fn data_key(key: KeyId, length: u16, with_plaintext: bool) -> GenerateDataKey<'static> {
    GenerateDataKey { context: CONTEXT, key, aad: b"header", length, with_plaintext }
}

/// Sends a request, and checks that the last record is its own and has the context.
#[track_caller]
fn call_and_check_audit<T: Operation>(
    client: &mut Client,
    request: &T,
) -> Result<T::Reply, RefusalCode> {
    let answer = client.call(request).map_err(|refusal| refusal.code);
    let outcome = answer.as_ref().map_or_else(|code| Outcome::Refused(*code), |_| Outcome::Done);
    // `said` is the context that the client sent, as the log recorded it.
    let matches = client.replica.audit.map(&client.replica.engine, |entry| {
        (entry.operation, entry.command, entry.outcome) == (T::NAME, Command::Data, outcome)
            && entry.context_and_detail().0.is_some_and(|context| context.said == CONTEXT)
    });
    assert_eq!(matches.last(), Some(&true), "{}", T::NAME);
    if answer.is_ok() {
        assert!(
            client.call_and_report_inline(request).1,
            "{} needs a worker for a cached key",
            T::NAME
        );
    }
    answer
}

#[test]
fn uses_and_refusals_are_recorded_with_their_context() {
    let (_world, replica) = World::active();
    let web = &mut replica.client_of("web");
    let context = CONTEXT;
    let key = aes(web, "k");
    let other = aes(web, "other");
    let sealed =
        call_and_check_audit(web, &EncryptInContext { context, request: encrypt(key) }).unwrap();
    let open = |key| DecryptInContext { context, request: decrypt(key, &sealed) };
    assert_eq!(call_and_check_audit(web, &open(key)).unwrap().bytes.expose(), DATA);
    assert_eq!(call_and_check_audit(web, &open(other)).unwrap_err(), RefusalCode::DecryptionFailed);
    web.call(&set(key, StateChange::Disable)).unwrap();
    assert_eq!(call_and_check_audit(web, &open(key)).unwrap_err(), RefusalCode::KeyDisabled);

    let key = web.generate(KeyAlgorithm::Aes256, Attributes::SIGN, "code").id;
    let mechanism = SignMechanism::AesCmac;
    let prehashed = false;
    let request = SignData { key, mechanism, prehashed, data: DATA };
    let signature = &call_and_check_audit(web, &SignInContext { context, request }).unwrap().bytes;
    web.call(&rotate_and_keep(key)).unwrap();
    for (data, refusal) in [(DATA, None), (b"other", Some(RefusalCode::WrongSignature))] {
        let request =
            VerifyData { signer: Signer::Key(key), mechanism, prehashed, data, signature };
        assert_eq!(call_and_check_audit(web, &VerifyInContext { context, request }).err(), refusal);
    }
    let event = RecordEvent { context, error: "" };
    call_and_check_audit(web, &event).unwrap();
    assert_eq!(replica.client().refused(&event), RefusalCode::NotLoggedIn);
    let all = replica.audit.map(&replica.engine, |entry| entry.context_and_detail().0.is_some());
    assert_eq!(all.last(), Some(&false), "an unauthenticated client named a principal");
}

#[test]
fn data_keys_are_unique_and_their_ciphertext_decrypts() {
    let (_world, replica) = World::active();
    let web = &mut replica.client_of("web");
    let key = aes(web, "k");
    let mut seen = std::collections::HashSet::new();
    for (length, with_plaintext_key) in [(1, true), (32, true), (32, false), (MAX_DATA_KEY, true)] {
        let created =
            call_and_check_audit(web, &data_key(key, length, with_plaintext_key)).unwrap();
        let opened = web.call(&decrypt(key, &created.ciphertext)).unwrap().bytes.expose().to_vec();
        assert_eq!(opened.len(), usize::from(length));
        assert_eq!(
            created.plaintext.map(|plain| plain.expose() == opened),
            with_plaintext_key.then_some(true)
        );
        assert!(seen.insert(opened));
    }
    for length in [0, MAX_DATA_KEY + 1] {
        assert_eq!(web.refused(&data_key(key, length, true)), RefusalCode::Malformed);
    }
    let wrapping = web.generate(KeyAlgorithm::Aes256, Attributes::WRAP, "w").id;
    assert_eq!(web.refused(&data_key(wrapping, 32, true)), RefusalCode::KeyNotSuitable);
}

#[test]
fn re_encryption_needs_both_keys() {
    let (_world, replica) = World::active();
    let web = &mut replica.client_of("web");
    let old = aes(web, "k");
    let disabled = aes(web, "off");
    let sealed = web.call(&encrypt(old)).unwrap();
    let new = web.call(&rotate_and_keep(old)).unwrap().id;
    let mechanism = CipherMechanism::AesGcm { aad: b"another" };
    let re_encrypt =
        |from, to| ReEncrypt { context: CONTEXT, from: decrypt(from, &sealed), to, mechanism };
    let re_encrypted = call_and_check_audit(web, &re_encrypt(old, new)).unwrap();
    let opened = web.call(&Decrypt { mechanism, ..decrypt(new, &re_encrypted) }).unwrap();
    assert_eq!(opened.bytes.expose(), DATA);
    web.call(&set(disabled, StateChange::Disable)).unwrap();
    let wrapping = web.generate(KeyAlgorithm::Aes256, Attributes::WRAP, "w").id;
    for (from, to, code) in [
        (new, new, RefusalCode::DecryptionFailed),
        (old, old, RefusalCode::KeyNotSuitable),
        (wrapping, new, RefusalCode::KeyNotSuitable),
        (old, disabled, RefusalCode::KeyDisabled),
        (disabled, new, RefusalCode::KeyDisabled),
    ] {
        assert_eq!(call_and_check_audit(web, &re_encrypt(from, to)), Err(code));
    }
}

#[test]
fn a_long_context_is_truncated_and_hashed() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let long = "é".repeat(MAX_AUDIT_CONTEXT);
    let event = |size: usize| {
        let context = AuditContext {
            principal: "me",
            parameters: &long[..size - 2],
            ..AuditContext::default()
        };
        RecordEvent { context, error: "" }
    };
    for size in [MAX_RECORDED_CONTEXT, MAX_RECORDED_CONTEXT + 2, MAX_AUDIT_CONTEXT] {
        web.call(&event(size)).unwrap();
        let encoded = format!("0: 0: 2:me 0: 0: {}:{} ", size - 2, &long[..size - 2]);
        let hash = data_encoding::HEXLOWER.encode(&<sha2::Sha256 as sha2::Digest>::digest(encoded));
        let matches = replica.audit.map(&replica.engine, |entry| {
            entry.context_and_detail().0.is_some_and(|found| {
                found.said == event(MAX_RECORDED_CONTEXT).context
                    && found.whole_sha256 == (size > MAX_RECORDED_CONTEXT).then_some(&*hash)
            })
        });
        assert_eq!(matches.last(), Some(&true), "{size}");
    }
    assert_eq!(web.refused(&event(MAX_AUDIT_CONTEXT + 2)), RefusalCode::Malformed);
}
