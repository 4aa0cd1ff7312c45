//! Moves that generate, import and derive keys.

use std::rc::Rc;

use aws_lc_rs::agreement::{ECDH_P256, PrivateKey};
use keycore_wire::{
    AgreeExtended, AgreeSecret, Attribute, Attributes, CreateKey, DeriveAlgorithm, DeriveExtended,
    DeriveKey, DeriveMechanism, EncapsulateKey, GenerateKey, Hash, HashAlgorithm, ImportKey,
    KemRecipient, KeyAlgorithm, KeyInfo, KeyOptions, KeySelector, KeySource, PlainKey, PublicKey,
    RefusalCode, Secret, SignAlgorithm,
};

use crate::harness::random_key;
use crate::ml_kem;
use crate::verify::knowledge::{Duties, Input, Key, Origin, Violation};
use crate::verify::search::{Effect, Move, Search};

pub(super) const PURPOSES: [Attributes; 6] = [
    Attributes::SIGN,
    Attributes::ENCRYPT,
    Attributes::WRAP,
    Attributes::DERIVE,
    Attributes::TLS_SERVER,
    Attributes::TLS_CLIENT,
];

/// Keys with fewer bytes can be guessed (SP 800-131A).
const MIN_SECRET_LEN: u16 = 14;

/// Creates the keys with which the searcher could act on others, and a public key for ECDH.
pub(super) fn create_keys(search: &mut Search<'_>) {
    for purpose in PURPOSES {
        for is_extractable in [false, true] {
            let attributes = Attributes::DEFAULT.with(Attributes::WRAP).with(purpose);
            let template = search.template(attributes.set(Attribute::Extractable, is_extractable));
            let step = Move::new(template.attributes.to_string());
            let algorithm = KeyAlgorithm::Aes256;
            let request = GenerateKey { idempotency_key: random_key(), algorithm, template };
            let created = search.send(&step, &request);
            add_initial(search, created);
        }
    }
    let secret = Secret::new(search.known_aes.clone());
    let local = Attributes::WRAP.set(Attribute::Local, true);
    for (usage, key) in [
        (Attributes::WRAP, PlainKey::Pkcs8(Secret::new(search.cluster.known_rsa.pkcs8.clone()))),
        (Attributes::WRAP, PlainKey::Aes(secret.duplicate())),
        (Attributes::WRAP.set(Attribute::Trusted, true), PlainKey::Aes(secret.duplicate())),
        (local, PlainKey::Aes(secret.duplicate())),
        (Attributes::ENCRYPT, PlainKey::Aes(secret)),
    ] {
        let template = search.template(Attributes::DEFAULT.with(usage));
        let step = Move::new(format!("of the searcher's own key as {}", template.label));
        let created =
            search.send(&step, &ImportKey { idempotency_key: random_key(), template, key });
        add_initial(search, created);
    }
    let point = PrivateKey::generate(&ECDH_P256).unwrap().compute_public_key().unwrap();
    search.known.points.push(Rc::new(Input {
        name: "own-point".to_owned(),
        bytes: point.as_ref().to_vec(),
        duties: Duties::default(),
        origin: Origin::default(),
    }));
}

fn add_initial(search: &mut Search<'_>, created: Result<KeyInfo, Option<RefusalCode>>) {
    if let Ok(info) = created {
        search.known.current.depth = 0;
        let key = describe(search, info);
        search.known.add_key(key);
    }
}

/// Describes a key that the searcher has just created.
pub(super) fn describe(search: &mut Search<'_>, info: KeyInfo) -> Key {
    let request = PublicKey { key: KeySelector::Id(info.id) };
    let spki = info.spki_sha256.map(|_| search.client.call(&request).unwrap().spki);
    Key::new(info, spki.unwrap_or_default())
}

/// Calls `create` for each purpose: first for an extractable key and, if that is refused, for one
/// that is not. The key is never requested as sensitive.
pub(super) fn with_each_purpose<'a>(
    search: &mut Search<'a>,
    create: &dyn Fn(&mut Search<'a>, Attributes) -> bool,
) {
    for purpose in search.pick(PURPOSES) {
        // A user can have the same key pair twice only as a session key.
        let attributes =
            purpose.with(Attributes::of(&[Attribute::Modifiable, Attribute::Destroyable]));
        if !create(search, attributes.set(Attribute::Extractable, true)) {
            create(search, attributes);
        }
    }
}

/// Derives keys and readable secrets with each mechanism.
pub(super) fn derive(search: &mut Search<'_>) {
    for key in search.pick_keys(|key| key.is_given || key.has(Attribute::Derive)) {
        for peer in search.pick(search.known.points.clone()) {
            for mechanism in search.pick(mechanisms(&peer.bytes, key.info.algorithm)) {
                agree(search, &key, &peer, mechanism);
                with_each_type(search, &|search, algorithm, attributes| {
                    derive_one(search, &key, &peer, mechanism, algorithm, attributes)
                });
            }
        }
    }
}

/// Calls `derive` for a key that is too short and, if another one works, for each purpose.
fn with_each_type<'a>(
    search: &mut Search<'a>,
    derive: &dyn Fn(&mut Search<'a>, KeyAlgorithm, Attributes) -> bool,
) {
    derive(search, KeyAlgorithm::GenericSecret(MIN_SECRET_LEN - 1), Attributes::SIGN);
    if derive(search, KeyAlgorithm::GenericSecret(32), Attributes::SIGN) {
        with_each_purpose(search, &|search, attributes| {
            derive(search, KeyAlgorithm::Aes256, attributes)
        });
    }
}

/// Encapsulates a readable secret, and keys whose secret nobody outside the engine should know.
pub(super) fn encapsulate(search: &mut Search<'_>) {
    for key in search.pick_keys(|key| key.is_given) {
        let step = Move::new("").key(&key, Effect::Public);
        if let Ok(sent) = search.send(&step, &ml_kem::encapsulate(key.info.id)) {
            search.known.add_plaintext(sent.secret.expose());
        }
        with_each_type(search, &|search, algorithm, attributes| {
            let step = Move::new(format!("ml-kem {algorithm:?} {attributes}"));
            let source = KeySource::Encapsulate(EncapsulateKey {
                idempotency_key: random_key(),
                recipient: KemRecipient::Key(key.info.id),
                algorithm,
                template: search.template(attributes),
            });
            let Ok(info) = create(search, &step.key(&key, Effect::Public), source) else {
                return false;
            };
            let value = format!("{algorithm:?} for {}", key.value);
            add_derived(search, Key { value, is_secret: true, ..Key::new(info, Vec::new()) });
            true
        });
    }
}

/// Decapsulates each ciphertext, as a readable secret and as keys.
pub(super) fn decapsulate(search: &mut Search<'_>) {
    for key in search.pick_keys(|key| key.is_given || key.info.algorithm.is_ml_kem()) {
        for input in search.pick(search.known.ciphertexts.clone()) {
            let step = Move::new("").key(&key, Effect::Use).input(&input);
            if let Ok(secret) = search.send(&step, &ml_kem::decapsulate(key.info.id, &input.bytes))
            {
                search.known.add_plaintext(secret.bytes.expose());
            }
            let mechanism = DeriveAlgorithm::MlKem { ciphertext: &input.bytes };
            agree(search, &key, &input, mechanism);
            with_each_type(search, &|search, algorithm, attributes| {
                derive_one(search, &key, &input, mechanism, algorithm, attributes)
            });
        }
    }
}

fn mechanisms(peer: &[u8], base: KeyAlgorithm) -> Vec<DeriveAlgorithm<'_>> {
    let hash = HashAlgorithm::Sha256;
    let info = &b"info"[..];
    if base.is_ec() {
        return vec![
            DeriveMechanism::Ecdh { peer }.into(),
            DeriveMechanism::EcdhX963 { peer, hash: Hash::Sha256, info }.into(),
            DeriveAlgorithm::EcdhRightmost { peer },
            DeriveAlgorithm::EcdhKdf { peer, counter_first: true, hash, info },
        ];
    }
    vec![
        DeriveMechanism::CounterKdf { hash: Hash::Sha256, fixed_input: info }.into(),
        DeriveMechanism::Hkdf { hash: Hash::Sha256, salt: &[], info }.into(),
        DeriveAlgorithm::Hkdf { hash, extract: false, salt: &[], info },
        DeriveAlgorithm::CounterKdf {
            prf: SignAlgorithm::AesCmac,
            before: info,
            counter_len: 1,
            little_endian: false,
            after: &[],
        },
    ]
}

fn derive_one(
    search: &mut Search<'_>,
    base: &Rc<Key>,
    peer: &Input,
    mechanism: DeriveAlgorithm<'_>,
    algorithm: KeyAlgorithm,
    attributes: Attributes,
) -> bool {
    let step = Move::new(format!("{mechanism} {algorithm:?} {attributes}"));
    let step = step.key(base, Effect::Use).input(peer);
    let idempotency_key = random_key();
    let key = base.info.id;
    let template = search.template(attributes);
    let derived = match mechanism.basic() {
        Some(mechanism) => {
            search.send(&step, &DeriveKey { idempotency_key, key, mechanism, algorithm, template })
        }
        None => {
            let request = DeriveExtended { idempotency_key, key, mechanism, algorithm, template };
            create(search, &step, KeySource::DeriveExtended(request))
        }
    };
    let Ok(info) = derived else { return false };
    let mut key = Key::new(info, Vec::new());
    key.value = format!("{algorithm:?} from {} and {}", base.value, peer.name);
    // The other party of a key agreement knows its result.
    key.is_secret |= base.is_secret && base.spki.is_empty();
    add_derived(search, key);
    true
}

fn add_derived(search: &mut Search<'_>, key: Key) {
    if key.info.algorithm.secret_len() < Some(MIN_SECRET_LEN.into()) {
        search.known.report(Violation::KeyLearned, "the derived key can be guessed");
    }
    search.known.add_key(key);
}

fn agree(search: &mut Search<'_>, base: &Rc<Key>, peer: &Input, mechanism: DeriveAlgorithm<'_>) {
    let step = Move::new(mechanism.to_string()).key(base, Effect::Use).input(peer);
    let key = base.info.id;
    let agreed = match mechanism.basic() {
        Some(mechanism) => search.send(&step, &AgreeSecret { key, mechanism, length: 32 }),
        None => search.send(&step, &AgreeExtended { key, mechanism, length: 32 }),
    };
    if let Ok(secret) = agreed {
        search.known.add_plaintext(secret.bytes.expose());
    }
}

pub(super) fn create(
    search: &mut Search<'_>,
    step: &Move,
    source: KeySource<'_>,
) -> Result<KeyInfo, Option<RefusalCode>> {
    let request = CreateKey { source, options: KeyOptions::default() };
    search.send(step, &request).map(|details| details.key.info)
}
