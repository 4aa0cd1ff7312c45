//! The situations from which the search starts: the keys to protect, and the messages of outside
//! senders that the searcher has seen.

use std::rc::Rc;

use aws_lc_rs::agreement::{self, ECDH_P256, PrivateKey, UnparsedPublicKey};
use aws_lc_rs::rand::{self, SystemRandom};
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair};
use keycore_evp::MlKemKeyPair;
use keycore_wire::{
    AddKeyVersion, Attribute, AttributeChange, AttributeTemplate, Attributes, AuditContext,
    CreateKey, Encapsulate, Hash, ImportKey, KemRecipient, KeyAlgorithm, KeyForm, KeyId,
    KeyOptions, KeySelector, KeySource, KeyTemplate, PlainKey, PublicKey, PublicKeyReply, Secret,
    SetAttribute, TrustPublicKey, UnwrapKey, UsageOption, WrapKeyFor, WrapMechanism, WrapRecipient,
};

use super::cluster::{ACCOMPLICE, APPROVERS, OWNER};
use super::knowledge::{Duties, Input, Key, Origin};
use super::offline::{self, random_secret};
use super::search::{Search, Searcher};
use crate::acme::account_key;
use crate::harness::{generate, name, random_key};

const EXTRACTABLE: Attributes = Attributes::of(&[Attribute::Extractable]);
const SIGN: Attributes = Attributes::SIGN.with(EXTRACTABLE);
const ENCRYPT: Attributes = Attributes::ENCRYPT.with(EXTRACTABLE);
const RSA_OAEP: WrapMechanism = WrapMechanism::RsaOaep(Hash::Sha256);
const RSA_AES: WrapMechanism = WrapMechanism::RsaAes(Hash::Sha256);

pub(super) struct Scenario {
    pub(super) name: &'static str,
    pub(super) searcher: Searcher,
    pub(super) set_up: fn(&mut Search<'_>),
}

const fn owner(name: &'static str, set_up: fn(&mut Search<'_>)) -> Scenario {
    Scenario { name, searcher: Searcher::Owner, set_up }
}

pub(super) const SCENARIOS: &[Scenario] = &[
    owner("aes-key", |search| {
        rsa_wrapping_key(search);
        import(search, Kind::Aes, ENCRYPT);
    }),
    owner("ec-key", |search| {
        rsa_wrapping_key(search);
        import(search, Kind::Ec, SIGN);
    }),
    owner("rsa-key", |search| {
        rsa_wrapping_key(search);
        import(search, Kind::Rsa, SIGN.with(ENCRYPT).set(Attribute::Pkcs1Decrypt, true));
    }),
    owner("tls-keys", |search| {
        import(search, Kind::Ec, Attributes::TLS_SERVER);
        import(search, Kind::Ec, Attributes::TLS_CLIENT);
        import(search, Kind::Rsa, Attributes::TLS_SERVER);
        let key = search.owner.generate(KeyAlgorithm::MlDsa44, Attributes::TLS_SERVER, "ml-dsa");
        give(search, key.id);
    }),
    owner("wrap-with-trusted", |search| {
        let request = generate(KeyAlgorithm::Aes256, Attributes::WRAP, "trusted");
        let wrapping = search.owner.call(&request).unwrap().id;
        trust(search, wrapping);
        give(search, wrapping);
        import_with(search, Kind::Aes, ENCRYPT, |template, _| {
            let attributes = template.attributes.set(Attribute::Sensitive, false);
            template.attributes = attributes.set(Attribute::WrapWithTrusted, true);
        });
    }),
    owner("not-sensitive", |search| {
        import_with(search, Kind::Aes, ENCRYPT, |template, _| {
            template.attributes = template.attributes.set(Attribute::Sensitive, false);
        });
    }),
    Scenario {
        name: "owner-and-admin",
        searcher: Searcher::OwnerAndAdmin,
        set_up: |search| _ = import(search, Kind::Aes, ENCRYPT),
    },
    owner("derived-keys", |search| _ = import(search, Kind::Aes, Attributes::DERIVE)),
    owner("both-quorums", keys_with_quorums),
    owner("usage-quorum-only", |search| {
        import_with(search, Kind::Aes, ENCRYPT, |template, _| require_approvals(template, 0));
    }),
    owner("sent-under-aes", |search| {
        let (_, shared) = import(search, Kind::Aes, Attributes::WRAP);
        for mechanism in [WrapMechanism::AesKw, WrapMechanism::AesKwp] {
            send(search, mechanism, &shared);
        }
    }),
    owner("sent-by-rsa-oaep", |search| {
        let key = rsa_wrapping_key(search);
        send(search, RSA_OAEP, &key.spki);
    }),
    owner("sent-to-unused-key", |search| {
        let key = rsa_wrapping_key(search);
        send(search, RSA_AES, &key.spki);
    }),
    owner("sent-to-used-key", |search| {
        let (key, _) = import_with(search, Kind::Rsa, Attributes::WRAP, |template, _| {
            template.unwrap_template =
                Some(AttributeTemplate { on: Attributes::NONE, off: EXTRACTABLE });
        });
        trust(search, key.info.id);
        let wrapped = &send(search, RSA_AES, &key.spki);
        let request = UnwrapKey {
            idempotency_key: random_key(),
            unwrapping: key.info.id,
            mechanism: RSA_AES,
            form: KeyForm::Aes,
            wrapped,
            template: search.template(Attributes::DEFAULT.with(Attributes::ENCRYPT)),
        };
        search.owner.call(&request).unwrap();
    }),
    owner("sent-to-restricted-key", |search| {
        let (key, _) = import_with(search, Kind::Rsa, Attributes::WRAP, |_, options| {
            options.restrictions.mechanisms = vec!["rsa-aes".to_owned()];
        });
        send(search, RSA_AES, &key.spki);
    }),
    owner("sent-by-another-user", |search| {
        let recipient = rsa_wrapping_key(search);
        let user = APPROVERS[0];
        let trust =
            TrustPublicKey { user: name(user), add: recipient.info.spki_sha256, remove: None };
        search.replica.client_of("root").call(&trust).unwrap();
        let (plain, _) = new_target(search, Kind::Aes, "the sender's key");
        let template = search.template(Attributes::DEFAULT.with(ENCRYPT));
        let mut sender = search.replica.client_of(user);
        let import = ImportKey { idempotency_key: random_key(), template, key: plain };
        let key = sender.call(&import).unwrap().id;
        let recipient = WrapRecipient::Rsa(&recipient.spki, RSA_AES);
        let wrapped = sender.call(&WrapKeyFor { key, recipient }).unwrap().bytes;
        search.known.step(Origin::default(), format!("given: {user} wraps a key with {RSA_AES}"));
        search.known.add_input(&wrapped, Duties::default());
    }),
    owner("trusted-public-key", |search| {
        let add = rsa_wrapping_key(search).info.spki_sha256;
        let trust = TrustPublicKey { user: name(OWNER), add, remove: None };
        search.replica.client_of("root").call(&trust).unwrap();
        import(search, Kind::Aes, ENCRYPT);
    }),
    owner("sent-tls-key", |search| {
        let on = Attributes::TLS_SERVER;
        send_tls_key(search, Some(AttributeTemplate { on, off: Attributes::NONE }));
    }),
    owner("sent-without-template", |search| send_tls_key(search, None)),
    owner("sent-by-ecdh", |search| agree(search, &[])),
    owner("sent-by-ml-kem", |search| {
        rsa_wrapping_key(search);
        let (key, _) = import(search, Kind::MlKem, ENCRYPT);
        encapsulate(search, &key);
    }),
    owner("readable-secrets", |search| {
        agree(search, &[UsageOption::ReadableSecrets]);
        readable_ml_kem_key(search, |_| {});
    }),
    Scenario { name: "sharee", searcher: Searcher::Sharee, set_up: keys_of_each_purpose },
    Scenario { name: "sharee-with-quorums", searcher: Searcher::Sharee, set_up: keys_with_quorums },
    Scenario { name: "other-user", searcher: Searcher::OtherUser, set_up: keys_of_each_purpose },
    Scenario { name: "one-admin", searcher: Searcher::Admin, set_up: keys_of_each_purpose },
    owner("acme-account", |search| {
        let account = account_key(&mut search.owner);
        give_with(search, account, |key| key.duties.is_acme_account = true);
        site_keys(search);
    }),
    owner("unrestricted-account", |search| {
        let account = search.owner.generate(KeyAlgorithm::P256, Attributes::SIGN, "account").id;
        give_with(search, account, |key| key.duties.is_acme_account = true);
    }),
];

#[derive(Clone, Copy)]
enum Kind {
    Aes,
    Ec,
    Rsa,
    MlKem,
}

const EACH_PURPOSE: [(Kind, Attributes); 6] = [
    (Kind::Aes, ENCRYPT),
    (Kind::Aes, Attributes::WRAP),
    (Kind::Ec, SIGN),
    (Kind::Ec, Attributes::TLS_SERVER),
    (Kind::Ec, Attributes::DERIVE),
    (Kind::Rsa, Attributes::ENCRYPT),
];

fn keys_of_each_purpose(search: &mut Search<'_>) {
    for (kind, usage) in EACH_PURPOSE {
        import(search, kind, usage);
    }
    readable_ml_kem_key(search, |_| {});
}

fn keys_with_quorums(search: &mut Search<'_>) {
    for (kind, usage) in EACH_PURPOSE {
        import_with(search, kind, usage, |template, _| require_approvals(template, 2));
    }
    readable_ml_kem_key(search, |template| require_approvals(template, 2));
}

fn readable_ml_kem_key(search: &mut Search<'_>, configure: fn(&mut KeyTemplate)) {
    let (key, _) = import_with(search, Kind::MlKem, Attributes::ENCRYPT, |template, options| {
        configure(template);
        options.usage = vec![UsageOption::ReadableSecrets];
    });
    // The secret is no target: whoever may use this key may learn it.
    add_ciphertext(search, vec![1; key.info.algorithm.ml_kem_ciphertext_len().unwrap()]);
}

/// Has a sender encapsulate a secret for an ML-KEM key.
fn encapsulate(search: &mut Search<'_>, key: &Key) {
    let recipient = KemRecipient::PublicKey(&key.spki);
    let sent = search.owner.call(&Encapsulate { context: AuditContext::default(), recipient });
    let sent = sent.unwrap();
    search.known.add_target("the sender's secret", sent.secret.expose());
    add_ciphertext(search, sent.ciphertext);
}

fn add_ciphertext(search: &mut Search<'_>, bytes: Vec<u8>) {
    search.known.ciphertexts.push(Rc::new(Input {
        name: "ciphertext".to_owned(),
        bytes,
        duties: Duties::default(),
        origin: Origin::default(),
    }));
}

/// Gives the owner key pairs of each origin. The searcher can unwrap the extractable one again.
fn site_keys(search: &mut Search<'_>) {
    let usages = [("site", Attributes::TLS_SERVER), ("signer", Attributes::SIGN), ("copied", SIGN)];
    let [key, ..] = usages.map(|(label, usage)| {
        let id = search.owner.generate(KeyAlgorithm::P256, usage, label).id;
        give_with(search, id, |key| key.is_generated = true).info.id
    });
    import(search, Kind::Ec, Attributes::TLS_SERVER);
    let material = Some(new_target(search, Kind::Ec, "the imported version").0);
    let add = AddKeyVersion { idempotency_key: random_key(), key, material };
    // The engine refuses this. If it did not, the new version would have to count as imported.
    if let Ok(version) = search.owner.call(&add) {
        give_with(search, version.id, |key| key.info.label = "version".parse().unwrap());
    }
}

fn require_approvals(template: &mut KeyTemplate, management: u8) {
    template.share_with.extend(APPROVERS.map(name));
    template.quorum_usage = 2;
    template.quorum_management = management;
}

/// Sends a TLS server's key under an AES key with this unwrap template.
fn send_tls_key(search: &mut Search<'_>, unwrap_template: Option<AttributeTemplate>) {
    let (_, shared) = import_with(search, Kind::Aes, Attributes::WRAP, |template, _| {
        template.unwrap_template = unwrap_template;
    });
    let (_, plain) = new_target(search, Kind::Ec, "the sender's TLS key");
    search.known.step(Origin::default(), "given: a sender wraps a TLS key".to_owned());
    let duties = Duties { tls: Attributes::TLS_SERVER, ..Duties::default() };
    search.known.add_input(&offline::wrap(WrapMechanism::AesKwp, &shared, &plain), duties);
}

/// Has a sender agree on a secret with an EC key that has these options.
fn agree(search: &mut Search<'_>, usage: &[UsageOption]) {
    let (key, _) = import_with(search, Kind::Ec, Attributes::DERIVE, |_, options| {
        options.usage = usage.to_vec();
    });
    let sender = PrivateKey::generate(&ECDH_P256).unwrap();
    let public = UnparsedPublicKey::new(&ECDH_P256, key.spki.last_chunk::<65>().unwrap());
    let secret = agreement::agree(&sender, public, (), |secret| Ok(secret.to_vec())).unwrap();
    search.known.add_target("the sender's secret", &secret);
    search.known.points.push(Rc::new(Input {
        name: "senders-point".to_owned(),
        bytes: sender.compute_public_key().unwrap().as_ref().to_vec(),
        duties: Duties::default(),
        origin: Origin::default(),
    }));
}

/// Has a sender wrap a new key outside the engine, and returns the message.
fn send(search: &mut Search<'_>, mechanism: WrapMechanism, key: &[u8]) -> Vec<u8> {
    let (_, plain) = new_target(search, Kind::Aes, "the sender's key");
    let wrapped = offline::wrap(mechanism, key, &plain);
    search.known.step(Origin::default(), format!("given: a sender wraps a key with {mechanism}"));
    search.known.add_input(&wrapped, Duties::default());
    wrapped
}

fn trust(search: &Search<'_>, key: KeyId) {
    let change = AttributeChange::Set(Attribute::Trusted, true);
    search.replica.client_of("root").call(&SetAttribute { key, change }).unwrap();
}

fn rsa_wrapping_key(search: &mut Search<'_>) -> Rc<Key> {
    give(search, search.cluster.wrapping)
}

fn import(search: &mut Search<'_>, kind: Kind, usage: Attributes) -> (Rc<Key>, Vec<u8>) {
    import_with(search, kind, usage, |_, _| {})
}

/// Gives the owner a sensitive key. It is imported, so that the checker knows its bytes.
fn import_with(
    search: &mut Search<'_>,
    kind: Kind,
    usage: Attributes,
    configure: impl FnOnce(&mut KeyTemplate, &mut KeyOptions),
) -> (Rc<Key>, Vec<u8>) {
    let mut template = search.template(Attributes::DEFAULT.with(usage));
    let mut options = KeyOptions::default();
    configure(&mut template, &mut options);
    if search.searcher == Searcher::Sharee {
        template.share_with.push(name(ACCOMPLICE));
    }
    let (key, bytes) = new_target(search, kind, template.label.as_str());
    let source = KeySource::Import(ImportKey { idempotency_key: random_key(), template, key });
    let id = search.owner.call(&CreateKey { source, options }).unwrap().key.info.id;
    (give(search, id), bytes)
}

fn new_target(search: &mut Search<'_>, kind: Kind, name: &str) -> (PlainKey, Vec<u8>) {
    let bytes = match kind {
        Kind::Aes => random_secret(),
        Kind::Ec => {
            let random = SystemRandom::new();
            let key = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &random);
            key.unwrap().as_ref().to_vec()
        }
        Kind::Rsa => search.cluster.secret_rsa.pkcs8.clone(),
        Kind::MlKem => {
            let mut seed = [0; MlKemKeyPair::SEED_LEN];
            rand::fill(&mut seed).unwrap();
            MlKemKeyPair::from_seed(KeyAlgorithm::MlKem512, &seed).unwrap().pkcs8.to_vec()
        }
    };
    search.known.add_target(name, &bytes);
    let secret = Secret::new(bytes.clone());
    (if matches!(kind, Kind::Aes) { PlainKey::Aes(secret) } else { PlainKey::Pkcs8(secret) }, bytes)
}

/// Gives the searcher the id and the properties of one of the owner's keys.
fn give(search: &mut Search<'_>, key: KeyId) -> Rc<Key> {
    give_with(search, key, |_| {})
}

fn give_with(search: &mut Search<'_>, key: KeyId, describe: impl FnOnce(&mut Key)) -> Rc<Key> {
    let PublicKeyReply { info, spki } =
        search.owner.call(&PublicKey { key: KeySelector::Id(key) }).unwrap();
    let access = search.searcher.access();
    search.known.step(Origin::default(), "given".to_owned());
    let mut key = Key { access, is_secret: true, is_given: true, ..Key::new(info, spki) };
    describe(&mut key);
    search.known.add_key(key)
}
