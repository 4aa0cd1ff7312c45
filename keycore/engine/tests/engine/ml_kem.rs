//! ML-KEM keys, and ML-DSA with an external mu. The daemon's tests have the known answers.

use keycore_audit::Outcome;
use keycore_evp::shake256;
use keycore_wire::der::PublicKeyInfo;
use keycore_wire::{
    Attribute, Attributes, AuditContext, CIPHERTEXT_ATTRIBUTE, CreateKey, Decapsulate,
    DeriveAlgorithm, DeriveExtended, Encapsulate, EncapsulateKey, Encapsulation, Hash,
    KemRecipient, KeyAlgorithm, KeyDetails, KeyForm, KeyId, KeyOptions, KeySelector, KeySource,
    KeyTemplate, ML_DSA_MU_LEN, PublicKey, RefusalCode, Role, ShareKey, SignAlgorithm, SignData,
    SignExtended, SignMechanism, Signer, UnwrapKey, UsageOption, VerifyExtended, WrapKey,
    WrapMechanism,
};

use crate::harness::{Client, World, generate, name, random_key};
use crate::key_versions::rotate_and_keep;

const KEM: KeyAlgorithm = KeyAlgorithm::MlKem768;
const SECRET: KeyAlgorithm = KeyAlgorithm::GenericSecret(32);
const EXTRACTABLE: Attributes = Attributes::of(&[Attribute::Extractable]);

fn create(source: KeySource<'_>) -> CreateKey<'_> {
    CreateKey { source, options: KeyOptions::default() }
}

pub(crate) fn readable(source: KeySource<'_>) -> CreateKey<'_> {
    let usage = vec![UsageOption::ReadableSecrets];
    CreateKey { source, options: KeyOptions { usage, ..KeyOptions::default() } }
}

/// Generates a key that has `readable-secrets`.
pub(crate) fn readable_key(client: &mut Client, algorithm: KeyAlgorithm, label: &str) -> KeyId {
    let request = generate(algorithm, Attributes::ENCRYPT, label);
    client.call(&readable(KeySource::Generate(request))).unwrap().key.info.id
}

pub(crate) fn encapsulate(key: KeyId) -> Encapsulate<'static> {
    Encapsulate { context: AuditContext::default(), recipient: KemRecipient::Key(key) }
}

pub(crate) fn decapsulate(key: KeyId, ciphertext: &[u8]) -> Decapsulate<'_> {
    Decapsulate { context: AuditContext::default(), key, ciphertext }
}

/// Whether `key` recovers the secret that was sent.
pub(crate) fn recovers(client: &mut Client, key: KeyId, sent: &Encapsulation) -> bool {
    client.call(&decapsulate(key, &sent.ciphertext)).unwrap().bytes.expose() == sent.secret.expose()
}

fn template(label: &str, usage: Attributes) -> KeyTemplate {
    KeyTemplate::new(label.parse().unwrap(), usage)
}

fn store_sent(key: KeyId, algorithm: KeyAlgorithm, template: KeyTemplate) -> CreateKey<'static> {
    let recipient = KemRecipient::Key(key);
    let idempotency_key = random_key();
    create(KeySource::Encapsulate(EncapsulateKey {
        idempotency_key,
        recipient,
        algorithm,
        template,
    }))
}

fn store_received(
    key: KeyId,
    ciphertext: &[u8],
    algorithm: KeyAlgorithm,
    template: KeyTemplate,
) -> CreateKey<'_> {
    let mechanism = DeriveAlgorithm::MlKem { ciphertext };
    let request =
        DeriveExtended { idempotency_key: random_key(), key, mechanism, algorithm, template };
    create(KeySource::DeriveExtended(request))
}

fn ciphertext_of(key: &KeyDetails) -> &[u8] {
    key.public.attribute(CIPHERTEXT_ATTRIBUTE).unwrap()
}

fn hmac(client: &mut Client, key: &KeyDetails) -> Vec<u8> {
    let mechanism = SignMechanism::Hmac(Hash::Sha256);
    let request = SignData { key: key.key.info.id, mechanism, prehashed: false, data: b"data" };
    client.call(&request).unwrap().bytes
}

#[test]
fn another_replica_recovers_the_secret_and_both_uses_are_audited() {
    let (world, replica) = World::active();
    let mut web = replica.client_of("web");
    let other = world.replica(1);
    let mut remote = other.client_of("web");
    for (algorithm, length) in KeyAlgorithm::ML_KEM.into_iter().zip([768, 1088, 1568]) {
        let key = readable_key(&mut web, algorithm, &algorithm.to_string());
        let mut sent = web.call(&encapsulate(key)).unwrap();
        assert_eq!((sent.ciphertext.len(), sent.secret.expose().len()), (length, 32));
        assert!(recovers(&mut remote, key, &sent));
        assert!(web.call_and_report_inline(&encapsulate(key)).1, "a warm key needs no worker");
        assert!(remote.call_and_report_inline(&decapsulate(key, &sent.ciphertext)).1);

        sent.ciphertext[0] ^= 1;
        assert!(!recovers(&mut remote, key, &sent), "a changed ciphertext gives another secret");
        let short = decapsulate(key, &sent.ciphertext[1..]);
        assert_eq!(remote.refused(&short), RefusalCode::WrongInput);
    }
    for (replica, operation, count) in [(&replica, "Encapsulate", 6), (&other, "Decapsulate", 9)] {
        let matches = replica.audit.map(&replica.engine, |entry| {
            (entry.operation, entry.outcome, entry.context_and_detail().1)
                == (operation, Outcome::Done, "ml-kem")
        });
        assert_eq!(matches.into_iter().filter(|found| *found).count(), count, "{operation}");
    }
}

#[test]
fn a_key_needs_a_share_its_usage_and_the_option_that_makes_secrets_readable() {
    let (_world, replica) = World::active();
    replica.client_of("root").create_user("ann", Role::CryptoUser).unwrap();
    let mut web = replica.client_of("web");
    let mut ann = replica.client_of("ann");
    let key = readable_key(&mut web, KEM, "shared");
    let sent = web.call(&encapsulate(key)).unwrap();
    assert_eq!(ann.refused(&encapsulate(key)), RefusalCode::NotFound);
    assert_eq!(ann.refused(&decapsulate(key, &sent.ciphertext)), RefusalCode::NotFound);
    web.call(&ShareKey { key, with: name("ann") }).unwrap();
    assert!(recovers(&mut ann, key, &sent));

    let unreadable = web.generate(KEM, Attributes::ENCRYPT, "unreadable").id;
    let refusal = web.call(&decapsulate(unreadable, &sent.ciphertext)).unwrap_err();
    assert!(refusal.detail.contains("readable-secrets"), "{refusal}");
    let sender = web.generate(KEM, Attributes::of(&[Attribute::Encrypt]), "sender").id;
    let request = store_received(sender, &sent.ciphertext, SECRET, template("a", Attributes::SIGN));
    assert_eq!(web.refused(&request), RefusalCode::KeyNotSuitable);
    let aes = web.generate(KeyAlgorithm::Aes256, Attributes::ENCRYPT, "aes").id;
    assert_eq!(web.refused(&encapsulate(aes)), RefusalCode::MechanismNotOffered);
    for usage in [Attributes::SIGN, Attributes::WRAP, Attributes::DERIVE, Attributes::TLS_SERVER] {
        assert_eq!(web.refused(&generate(KEM, usage, "b")), RefusalCode::InvalidAttributes);
    }
}

#[test]
fn stored_secrets_agree_and_a_retry_gets_the_same_ciphertext() {
    let (world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = web.generate(KEM, Attributes::ENCRYPT, "kem").id;
    let request = store_sent(key, SECRET, template("sent", Attributes::SIGN));
    let sent = web.call(&request).unwrap();
    let retried = world.replica(1).client_of("web").call(&request).unwrap();
    assert_eq!(retried.key.info.id, sent.key.info.id);
    assert_eq!(ciphertext_of(&retried), ciphertext_of(&sent));
    let another = store_sent(key, SECRET, template("sent", Attributes::SIGN));
    assert_eq!(web.refused(&another), RefusalCode::AlreadyExists);

    let request =
        store_received(key, ciphertext_of(&sent), SECRET, template("b", Attributes::SIGN));
    let received = web.call(&request).unwrap();
    assert_eq!(hmac(&mut web, &sent), hmac(&mut web, &received));
}

#[test]
fn stored_secrets_have_the_limits_of_derived_keys() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = web.generate(KEM, Attributes::ENCRYPT, "kem").id;
    let ciphertext = &web.call(&encapsulate(key)).unwrap().ciphertext;
    let both = |algorithm, [sent, received]: [KeyTemplate; 2]| {
        [store_sent(key, algorithm, sent), store_received(key, ciphertext, algorithm, received)]
    };
    let templates = |usage| ["sent", "received"].map(|label| template(label, usage));
    for (algorithm, usage, code) in [
        (KeyAlgorithm::Aes256, Attributes::WRAP, RefusalCode::InvalidAttributes),
        (SECRET, Attributes::DERIVE, RefusalCode::InvalidAttributes),
        (KeyAlgorithm::GenericSecret(13), Attributes::SIGN, RefusalCode::WrongInput),
        (KeyAlgorithm::GenericSecret(33), Attributes::SIGN, RefusalCode::WrongInput),
        (KeyAlgorithm::P256, Attributes::SIGN, RefusalCode::WrongInput),
    ] {
        for request in both(algorithm, templates(usage)) {
            assert_eq!(web.refused(&request), code, "{algorithm} {usage}");
        }
    }
    let not_sensitive = templates(Attributes::ENCRYPT).map(|template| KeyTemplate {
        attributes: template.attributes.set(Attribute::Sensitive, false),
        ..template
    });
    for request in both(KeyAlgorithm::Aes128, not_sensitive) {
        let attributes = web.call(&request).unwrap().key.info.attributes;
        assert!(attributes.has(Attribute::Sensitive) && !attributes.has(Attribute::Local));
    }
}

#[test]
fn a_wrapped_key_is_restored_but_cannot_gain_readable_secrets() {
    let (_world, replica) = World::active();
    replica.client_of("root").create_user("ann", Role::CryptoUser).unwrap();
    let mut web = replica.client_of("web");
    let wrapping = web.generate(KeyAlgorithm::Aes256, Attributes::WRAP, "wrapping").id;
    web.call(&ShareKey { key: wrapping, with: name("ann") }).unwrap();
    let key = web.generate(KEM, Attributes::ENCRYPT.with(EXTRACTABLE), "kem");
    let sent = web.call(&store_sent(key.id, SECRET, template("a", Attributes::SIGN))).unwrap();
    let mechanism = WrapMechanism::AesKwp;
    let wrapped = &web.call(&WrapKey { wrapping, key: key.id, mechanism }).unwrap().bytes;
    let unwrap = || {
        KeySource::Unwrap(UnwrapKey {
            idempotency_key: random_key(),
            unwrapping: wrapping,
            mechanism,
            form: KeyForm::Pkcs8,
            wrapped,
            template: template("copy", Attributes::ENCRYPT),
        })
    };
    let mut ann = replica.client_of("ann");
    assert_eq!(ann.refused(&readable(unwrap())), RefusalCode::KeyNotSuitable);
    let copy = ann.call(&create(unwrap())).unwrap().key.info;
    assert_eq!((copy.algorithm, copy.spki_sha256), (KEM, key.spki_sha256));
    let template = template("b", Attributes::SIGN);
    let received = ann.call(&store_received(copy.id, ciphertext_of(&sent), SECRET, template));
    assert_eq!(hmac(&mut ann, &received.unwrap()), hmac(&mut web, &sent));
}

#[test]
fn a_kept_version_still_decapsulates() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let old = readable_key(&mut web, KEM, "kem");
    let before = web.call(&encapsulate(old)).unwrap();
    let new = web.call(&rotate_and_keep(old)).unwrap().id;
    let after = web.call(&encapsulate(new)).unwrap();
    assert!(recovers(&mut web, old, &before) && recovers(&mut web, new, &after));
    assert!(!recovers(&mut web, new, &before));
}

fn sign_mu(key: KeyId, data: &[u8]) -> SignExtended<'_> {
    let algorithm = SignAlgorithm::MlDsaMu;
    SignExtended { context: AuditContext::default(), key, algorithm, prehashed: true, data }
}

#[test]
fn a_signature_of_mu_is_a_signature_of_the_message() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    for algorithm in [KeyAlgorithm::MlDsa44, KeyAlgorithm::MlDsa65, KeyAlgorithm::MlDsa87] {
        let key = web.generate(algorithm, Attributes::SIGN, &algorithm.to_string()).id;
        let spki = web.call(&PublicKey { key: KeySelector::Id(key) }).unwrap().spki;
        let mut key_hash = [0; 64];
        shake256(PublicKeyInfo::read(&spki).unwrap().bits, &mut key_hash).unwrap();
        let mut mu = [0; ML_DSA_MU_LEN];
        shake256(&[&key_hash[..], b"\0\0message"].concat(), &mut mu).unwrap();
        let signature = &web.call(&sign_mu(key, &mu)).unwrap().bytes;
        for signer in [Signer::Key(key), Signer::PublicKey(&spki)] {
            let context = AuditContext::default();
            let verify = |algorithm, prehashed, data| VerifyExtended {
                context,
                signer,
                algorithm,
                prehashed,
                data,
                signature,
            };
            web.call(&verify(SignAlgorithm::MlDsa, false, &b"message"[..])).unwrap();
            web.call(&verify(SignAlgorithm::MlDsaMu, true, &mu)).unwrap();
            let other = verify(SignAlgorithm::MlDsaMu, true, &key_hash);
            assert_eq!(web.refused(&other), RefusalCode::WrongSignature);
        }
        assert_eq!(web.refused(&sign_mu(key, &mu[1..])), RefusalCode::WrongInput);
    }
}

#[test]
fn a_key_whose_messages_are_parsed_or_restricted_refuses_mu() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let mu = [1; ML_DSA_MU_LEN];
    for (usage, label) in [(Attributes::TLS_SERVER, "server"), (Attributes::TLS_CLIENT, "client")] {
        let key = web.generate(KeyAlgorithm::MlDsa44, usage, label).id;
        assert_eq!(web.refused(&sign_mu(key, &mu)), RefusalCode::KeyNotSuitable);
        let as_message = SignExtended { prehashed: false, ..sign_mu(key, &mu) };
        assert!(web.call(&as_message).is_err());
    }
    for (mechanism, is_allowed) in [("ml-dsa", false), ("external-mu-ml-dsa", true)] {
        let source = generate(KeyAlgorithm::MlDsa44, Attributes::SIGN, mechanism);
        let mut request = create(KeySource::Generate(source));
        request.options.restrictions.mechanisms.push(mechanism.to_owned());
        let key = web.call(&request).unwrap().key.info.id;
        assert_eq!(web.call(&sign_mu(key, &mu)).is_ok(), is_allowed, "{mechanism}");
    }
}
