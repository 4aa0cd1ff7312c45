//! An RSA key unwraps with one family of mechanisms, so the temporary key of `rsa-aes` never
//! becomes a key with which its user could decrypt the wrapped key.

use std::sync::LazyLock;

use aws_lc_rs::encoding::AsDer;
use aws_lc_rs::key_wrap::{AES_256, AesKek, KeyWrapPadded};
use aws_lc_rs::rsa::{
    KeySize, OAEP_SHA256_MGF1SHA256, OaepPublicEncryptingKey, PrivateDecryptingKey,
    PublicEncryptingKey,
};
use keycore_store::Kind;
use keycore_wire::UnwrapFamily::{RsaAes, RsaOaep};
use keycore_wire::{
    Attribute, Attributes, CreateKey, Hash, ImportKey, KeyAlgorithm, KeyForm, KeyId, KeyInfo,
    KeyOptions, KeySelector, KeySource, KeyTemplate, ListUnwrapFamilies, PlainKey, PublicKey,
    Refusal, RefusalCode, Role, RotateKey, Secret, SetUnwrapFamily, ShareKey, SpkiSha256,
    StateChange, TrustPublicKey, UnwrapFamily, UnwrapKey, WrapKey, WrapKeyFor, WrapMechanism,
    WrapRecipient,
};

use crate::harness::{Client, Replica, World, generate, name, random_key};
use crate::hooked::{Hook, Hooked, Next};
use crate::key_states::set;

const OAEP: WrapMechanism = WrapMechanism::RsaOaep(Hash::Sha256);
const WITH_AES: WrapMechanism = WrapMechanism::RsaAes(Hash::Sha256);
const OTHER_FAMILY: RefusalCode = RefusalCode::MechanismNotOffered;
const MODULUS_LEN: usize = 256;
const KEY_EXTENSION: Kind = Kind(66);

/// The key pair that most tests import, because generating one is slow.
static PAIR: LazyLock<PrivateDecryptingKey> =
    LazyLock::new(|| PrivateDecryptingKey::generate(KeySize::Rsa2048).unwrap());

fn import_request(template: KeyTemplate) -> ImportKey {
    let key = PlainKey::Pkcs8(Secret::new(PAIR.as_der().unwrap().as_ref().to_vec()));
    ImportKey { idempotency_key: random_key(), template, key }
}

fn template(usage: Attributes) -> KeyTemplate {
    let label = data_encoding::HEXLOWER.encode(&random_key().0);
    KeyTemplate::new(label.parse().unwrap(), usage)
}

fn import(client: &mut Client) -> KeyInfo {
    client.call(&import_request(template(Attributes::WRAP))).unwrap()
}

fn spki(client: &mut Client, key: KeyId) -> Vec<u8> {
    client.call(&PublicKey { key: KeySelector::Id(key) }).unwrap().spki
}

/// Wraps a key with `rsa-aes` outside the engines.
fn wrap_outside(spki: &[u8]) -> Vec<u8> {
    let temporary = [7; 32];
    let public = OaepPublicEncryptingKey::new(PublicEncryptingKey::from_der(spki).unwrap());
    let mut wrapped = vec![0; MODULUS_LEN + 40];
    let (head, tail) = wrapped.split_at_mut(MODULUS_LEN);
    public.unwrap().encrypt(&OAEP_SHA256_MGF1SHA256, &temporary, head, None).unwrap();
    AesKek::new(&AES_256, &temporary).unwrap().wrap_with_padding(&[9; 32], tail).unwrap();
    wrapped
}

fn unwrap(
    client: &mut Client,
    unwrapping: KeyId,
    mechanism: WrapMechanism,
    wrapped: &[u8],
) -> Result<(), RefusalCode> {
    let request = UnwrapKey {
        idempotency_key: random_key(),
        unwrapping,
        mechanism,
        form: KeyForm::Aes,
        wrapped,
        template: template(Attributes::ENCRYPT),
    };
    client.call(&request).map(drop).map_err(|refusal| refusal.code)
}

/// Unwraps the temporary key of an `rsa-aes` result as a key that decrypts. With it, `aes-ecb`
/// would undo the wrapping of the second part.
fn unwrap_temporary_key(client: &mut Client, key: KeyId, blob: &[u8]) -> Result<(), RefusalCode> {
    unwrap(client, key, OAEP, &blob[..MODULUS_LEN])
}

fn families(client: &mut Client, key: KeyId) -> Vec<UnwrapFamily> {
    client.call(&ListUnwrapFamilies::new(KeySelector::Id(key))).unwrap().families
}

/// The user `app`, with a sensitive key for which an admin has trusted one public key.
struct Sender {
    client: Client,
    key: KeyId,
    recipient: Vec<u8>,
}

impl Sender {
    fn new(replica: &Replica, recipient: Vec<u8>) -> Self {
        let mut root = replica.client_of("root");
        root.create_user("app", Role::CryptoUser).unwrap();
        let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &recipient);
        let add = Some(SpkiSha256(hash.as_ref().try_into().unwrap()));
        root.call(&TrustPublicKey { user: name("app"), add, remove: None }).unwrap();
        let mut client = replica.client_of("app");
        let usage = Attributes::ENCRYPT.set(Attribute::Extractable, true);
        let key = client.generate(KeyAlgorithm::Aes256, usage, "s").id;
        Self { client, key, recipient }
    }

    fn wrap(&mut self, mechanism: WrapMechanism) -> Result<Vec<u8>, Refusal> {
        let recipient = WrapRecipient::Rsa(&self.recipient, mechanism);
        Ok(self.client.call(&WrapKeyFor { key: self.key, recipient })?.bytes)
    }
}

#[test]
fn a_key_that_is_sent_to_another_user_can_not_be_read() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = web.generate(KeyAlgorithm::Rsa2048, Attributes::WRAP, "in").id;
    let mut sender = Sender::new(&replica, spki(&mut web, key));
    let blob = sender.wrap(WITH_AES).unwrap();
    assert_eq!(unwrap_temporary_key(&mut web, key, &blob), Err(OTHER_FAMILY));
    assert_eq!(unwrap(&mut web, key, WITH_AES, &blob), Ok(()));
    assert_eq!(sender.wrap(OAEP).unwrap_err().code, OTHER_FAMILY);
}

#[test]
fn nothing_is_sent_with_rsa_aes_to_a_key_for_rsa_oaep() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = import(&mut web).id;
    web.call(&SetUnwrapFamily::new(key, RsaOaep)).unwrap();
    // The same public key, without the NULL parameter of its algorithm.
    let der = spki(&mut web, key);
    let other_encoding = [&[0x30, 0x82, 1, 0x20, 0x30, 0x0b], &der[6..17], &der[19..]].concat();
    let mut sender = Sender::new(&replica, other_encoding);
    assert_eq!(sender.wrap(WITH_AES).unwrap_err().code, OTHER_FAMILY);
    assert_eq!(unwrap(&mut web, key, OAEP, &sender.wrap(OAEP).unwrap()), Ok(()));
}

#[test]
fn sending_fixes_every_copy_including_disabled_and_session_keys() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let disabled = import(&mut web);
    let mut transient = template(Attributes::WRAP);
    transient.attributes = transient.attributes.set(Attribute::Token, false);
    let of_session = web.call(&import_request(transient)).unwrap().id;
    let mut sender = Sender::new(&replica, spki(&mut web, disabled.id));
    import(&mut sender.client);
    web.call(&set(disabled.id, StateChange::Disable)).unwrap();

    let mut root = replica.client_of("root");
    let copies = ListUnwrapFamilies::new(KeySelector::SpkiSha256(disabled.spki_sha256.unwrap()));
    assert_eq!(root.call(&copies).unwrap().families, [RsaOaep, RsaAes]);
    let blob = sender.wrap(WITH_AES).unwrap();
    let found = root.call(&copies).unwrap();
    assert_eq!((found.families, found.can_decrypt), (vec![RsaAes], false));
    web.call(&set(disabled.id, StateChange::Enable)).unwrap();
    for key in [disabled.id, of_session] {
        assert_eq!(unwrap_temporary_key(&mut web, key, &blob), Err(OTHER_FAMILY));
        assert_eq!(unwrap(&mut web, key, WITH_AES, &blob), Ok(()));
    }

    root.create_user("reader", Role::CryptoUser).unwrap();
    replica.client_of("reader").call(&import_request(template(Attributes::ENCRYPT))).unwrap();
    assert!(root.call(&copies).unwrap().can_decrypt);
}

#[test]
fn other_users_neither_see_nor_fix_the_family() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = import(&mut web).id;
    let mut app = Sender::new(&replica, b"another public key".to_vec()).client;
    let mut request = generate(KeyAlgorithm::Aes256, Attributes::ENCRYPT, "plain");
    request.template.attributes = request.template.attributes.set(Attribute::Extractable, true);
    request.template.attributes = request.template.attributes.set(Attribute::Sensitive, false);
    let plain = app.call(&request).unwrap().id;
    let spki = spki(&mut web, key);
    app.call(&WrapKeyFor { key: plain, recipient: WrapRecipient::Rsa(&spki, OAEP) }).unwrap();
    assert_eq!(app.refused(&ListUnwrapFamilies::new(KeySelector::Id(key))), RefusalCode::NotFound);
    web.call(&ShareKey { key, with: name("app") }).unwrap();
    assert_eq!(app.refused(&SetUnwrapFamily::new(key, RsaOaep)), RefusalCode::PermissionDenied);
    assert_eq!(families(&mut app, key), [RsaOaep, RsaAes]);
}

#[test]
fn a_stated_family_protects_outside_senders_and_never_changes() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let later = import(&mut web).id;
    web.call(&SetUnwrapFamily::new(later, RsaAes)).unwrap();
    let mut options = KeyOptions::default();
    options.restrictions = RsaAes.restrict(&options.restrictions).unwrap();
    let source = KeySource::Generate(generate(KeyAlgorithm::Rsa2048, Attributes::WRAP, "in"));
    let created = web.call(&CreateKey { source, options }).unwrap().key.info.id;
    let rotate = RotateKey { idempotency_key: random_key(), key: created, grace_secs: 60 };
    let successor = web.call(&rotate).unwrap().id;
    for key in [later, created, successor] {
        let blob = wrap_outside(&spki(&mut web, key));
        assert_eq!(unwrap_temporary_key(&mut web, key, &blob), Err(OTHER_FAMILY));
        assert_eq!(web.refused(&SetUnwrapFamily::new(key, RsaOaep)), OTHER_FAMILY);
        web.call(&SetUnwrapFamily::new(key, RsaAes)).unwrap();
        assert_eq!(families(&mut web, key), [RsaAes]);
        assert_eq!(unwrap(&mut web, key, WITH_AES, &blob), Ok(()));
    }
    let aes = web.generate(KeyAlgorithm::Aes256, Attributes::WRAP, "aes").id;
    assert_eq!(web.refused(&SetUnwrapFamily::new(aes, RsaAes)), RefusalCode::KeyNotSuitable);
    assert_eq!(families(&mut web, aes), []);
}

#[test]
fn the_first_successful_unwrap_fixes_the_family_on_every_replica() {
    let (world, replica) = World::active();
    let mut web = replica.client_of("web");
    let mut remote = world.replica(1).client_of("web");
    let key = import(&mut web).id;
    let blob = wrap_outside(&spki(&mut web, key));
    // This also puts the unrestricted key into the other replica's cache.
    let damaged = &blob[1..=MODULUS_LEN];
    assert_eq!(unwrap(&mut remote, key, OAEP, damaged), Err(RefusalCode::DecryptionFailed));
    assert_eq!(unwrap(&mut web, key, WITH_AES, &blob), Ok(()));
    assert_eq!(unwrap_temporary_key(&mut remote, key, &blob), Err(OTHER_FAMILY));
}

#[test]
fn wrapping_fixes_the_family_of_the_wrapping_key() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let wrapping = web.generate(KeyAlgorithm::Rsa2048, Attributes::WRAP, "kek").id;
    let usage = Attributes::ENCRYPT.set(Attribute::Extractable, true);
    let key = web.generate(KeyAlgorithm::Aes256, usage, "s").id;
    web.call(&WrapKey { wrapping, key, mechanism: OAEP }).unwrap();
    assert_eq!(families(&mut web, wrapping), [RsaOaep]);
    assert_eq!(web.refused(&WrapKey { wrapping, key, mechanism: WITH_AES }), OTHER_FAMILY);
}

/// Returns a client of a second replica. `interfere` runs once that replica has read a key's
/// restrictions, at its next read of a record of this kind.
fn racing_client(world: &World, kind: Kind, interfere: impl FnOnce() + Send + 'static) -> Client {
    let hook = Hook::default();
    let store = Box::new(Hooked { store: world.store(), hook: hook.clone() });
    let client = world.open(store, 1, 7).unwrap().client_of("web");
    let mut interfere = Some(interfere);
    let mut has_read = false;
    hook.set(move |read| {
        if has_read && read == kind {
            interfere.take().unwrap()();
            return Ok(Next::Remove);
        }
        has_read |= read == KEY_EXTENSION;
        Ok(Next::Keep)
    });
    client
}

#[test]
fn of_two_concurrent_first_unwraps_only_one_succeeds() {
    let (world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = import(&mut web).id;
    let blob = wrap_outside(&spki(&mut web, key));
    let first = blob.clone();
    // The second read of the restrictions is in the transaction that would store the key.
    let mut remote = racing_client(&world, KEY_EXTENSION, move || {
        assert_eq!(unwrap(&mut web, key, WITH_AES, &first), Ok(()));
    });
    assert_eq!(unwrap_temporary_key(&mut remote, key, &blob), Err(OTHER_FAMILY));
}

#[test]
fn a_rotation_is_repeated_if_the_family_is_fixed_meanwhile() {
    let (world, replica) = World::active();
    let mut web = replica.client_of("web");
    let key = web.generate(KeyAlgorithm::Rsa2048, Attributes::WRAP, "in").id;
    let mut remote = racing_client(&world, Kind(1), move || {
        web.call(&SetUnwrapFamily::new(key, RsaAes)).unwrap();
    });
    let rotate = RotateKey { idempotency_key: random_key(), key, grace_secs: 60 };
    assert_eq!(remote.refused(&rotate), RefusalCode::Overloaded);
    let successor = remote.call(&rotate).unwrap().id;
    assert_eq!(families(&mut remote, successor), [RsaAes]);
}
