//! Finding keys by application-assigned ids and labels, and listing changed keys.

use std::time::Duration;

use keycore_store::Kind;
use keycore_wire::{
    Attribute, AttributeChange, Attributes, DeleteKey, GivenNames, KeepKey, KeyAlgorithm,
    KeyFilter, KeyId, ListNamedKeys, Logout, NamedKey, NamedKeyPage, RefusalCode, Role, RotateKey,
    SetAttribute, SetGivenNames, ShareKey, Sign, SignatureScheme, UnshareKey,
};

use crate::harness::{Client, Replica, World, generate, name, random_key};

/// The record kinds of application-assigned names and of their lookup index.
const NAMES: [Kind; 2] = [Kind(19), Kind(20)];

pub(crate) fn names(id: Option<&[u8]>, label: Option<&str>) -> GivenNames {
    GivenNames {
        id: id.map(|id| id.to_vec().try_into().unwrap()),
        label: label.map(|label| label.to_owned().try_into().unwrap()),
    }
}

fn with_id(id: &[u8]) -> KeyFilter {
    KeyFilter::WithId(id.to_vec().try_into().unwrap())
}

fn with_label(label: &str) -> KeyFilter {
    KeyFilter::WithLabel(label.to_owned().try_into().unwrap())
}

fn page(client: &mut Client, which: KeyFilter, after: Option<KeyId>, limit: u16) -> NamedKeyPage {
    client.call(&ListNamedKeys { which, after, limit }).unwrap()
}

/// Returns all keys of a list, in pages of `limit`.
fn listed(client: &mut Client, which: &KeyFilter, limit: u16) -> Vec<NamedKey> {
    let mut found = Vec::new();
    let mut after = None;
    loop {
        let page = page(client, which.clone(), after, limit);
        found.extend(page.keys);
        after = found.last().map(|last: &NamedKey| last.info.id);
        if !page.more {
            return found;
        }
    }
}

pub(crate) fn ids(client: &mut Client, which: &KeyFilter) -> Vec<KeyId> {
    listed(client, which, 256).iter().map(|key| key.info.id).collect()
}

fn create_key(client: &mut Client, label: &str) -> KeyId {
    client.generate(KeyAlgorithm::Ed25519, Attributes::SIGN, label).id
}

/// Returns clients for `web`, who owns keys, and `app`, with whom some are shared.
fn two_users() -> (World, Replica, Client, Client) {
    let (world, replica) = World::active();
    replica.client_of("root").create_user("app", Role::CryptoUser).unwrap();
    let web = replica.client_of("web");
    let app = replica.client_of("app");
    (world, replica, web, app)
}

#[test]
fn a_key_is_found_by_its_current_names_by_all_its_users() {
    let (world, replica, mut web, mut app) = two_users();
    let one = create_key(&mut web, "one");
    let two = create_key(&mut web, "two");
    web.call(&ShareKey { key: one, with: name("app") }).unwrap();
    // Without application-assigned names, a key is found by its own id and label.
    for client in [&mut web, &mut app] {
        assert_eq!(ids(client, &with_id(&one.0)), [one]);
        assert_eq!(ids(client, &with_label("one")), [one]);
    }
    let given = names(Some(&[1]), Some("Größe 1"));
    for key in [one, two] {
        web.call(&SetGivenNames { key, names: given.clone() }).unwrap();
    }
    let mut both = [one, two];
    both.sort_unstable();
    let mut remote = world.replica(1).client_of("web");
    for which in [with_id(&[1]), with_label("Größe 1")] {
        assert_eq!(ids(&mut remote, &which), both);
        assert_eq!(listed(&mut web, &which, 1).len(), 2);
        let shared = listed(&mut app, &which, 9);
        assert_eq!((shared.len(), shared[0].info.id, &shared[0].names), (1, one, &given));
    }
    for client in [&mut web, &mut app] {
        for former in [with_id(&one.0), with_label("one")] {
            assert!(ids(client, &former).is_empty(), "{former:?}");
        }
    }
    let only_id = names(Some(&[2]), None);
    web.call(&SetGivenNames { key: one, names: only_id.clone() }).unwrap();
    assert_eq!(ids(&mut web, &with_id(&[1])), [two]);
    assert_eq!(ids(&mut app, &with_label("one")), [one], "its own label again");
    assert_eq!(listed(&mut app, &KeyFilter::One(one), 9)[0].names, only_id);

    // Only the owner names a key, and only as long as it is modifiable.
    let rename = SetGivenNames { key: one, names: given };
    assert_eq!(app.refused(&rename), RefusalCode::PermissionDenied);
    let freeze = AttributeChange::Set(Attribute::Modifiable, false);
    web.call(&SetAttribute { key: one, change: freeze }).unwrap();
    assert_eq!(web.refused(&rename), RefusalCode::AttributeFixed);

    web.call(&UnshareKey { key: one, with: name("app") }).unwrap();
    for which in [with_id(&[2]), with_label("one"), KeyFilter::One(one), KeyFilter::All] {
        assert!(ids(&mut app, &which).is_empty(), "{which:?}");
    }
    // A user with whom a named key is shared finds it by its names.
    web.call(&ShareKey { key: two, with: name("app") }).unwrap();
    assert_eq!(ids(&mut app, &with_id(&[1])), [two]);
    for key in [one, two] {
        web.call(&DeleteKey { key }).unwrap();
    }
    drop(replica);
    let left = NAMES.map(|kind| world.store().count(kind, None).unwrap());
    assert_eq!(left, [0, 0], "names are deleted with their keys");
}

#[test]
fn the_successor_of_a_rotated_key_has_its_names() {
    let (_world, _replica, mut web, mut app) = two_users();
    let old = create_key(&mut web, "k");
    web.call(&ShareKey { key: old, with: name("app") }).unwrap();
    let given = names(Some(b"id"), None);
    web.call(&SetGivenNames { key: old, names: given.clone() }).unwrap();
    let seen = page(&mut app, KeyFilter::All, None, 9).revision;
    let rotate = RotateKey { idempotency_key: random_key(), key: old, grace_secs: 60 };
    let new = web.call(&rotate).unwrap().id;
    for client in [&mut web, &mut app] {
        assert_eq!(ids(client, &with_id(b"id")), [new]);
        assert_eq!(ids(client, &with_label("k")), [new]);
        assert_eq!(ids(client, &with_id(&old.0)), [old]);
        assert_eq!(listed(client, &KeyFilter::One(new), 9)[0].names, given);
        // The old key is listed as changed, because it lost a usage.
        assert_eq!(page(client, KeyFilter::ChangedSince(seen), None, 9).keys.len(), 2);
    }
}

#[test]
fn lists_include_shared_keys_and_can_be_limited_to_changes() {
    let (_world, _replica, mut web, mut app) = two_users();
    let mut all: Vec<_> = (0..12).map(|n| create_key(&mut web, &format!("w{n}"))).collect();
    let own = create_key(&mut app, "a0");
    let shared: Vec<_> = all.drain(3..).collect();
    for &key in &shared {
        web.call(&ShareKey { key, with: name("app") }).unwrap();
    }
    let mut expected = [&shared[..], &[own]].concat();
    expected.sort_unstable();
    for limit in [1, 4, 10, 256] {
        let found = listed(&mut app, &KeyFilter::All, limit);
        assert!(found.iter().map(|key| &key.info.id).eq(&expected));
        assert!(found.iter().all(|key| !key.spki.is_empty()));
        let shows_token_attribute = |key: &NamedKey| key.info.attributes.has(Attribute::Token);
        assert_eq!(
            found.iter().filter(|key| shows_token_attribute(key)).count(),
            1,
            "shared keys hide this attribute"
        );
    }
    let first = page(&mut app, KeyFilter::All, None, 4);
    assert_eq!((first.more, first.total), (true, 10));

    // Changes to another user's keys are listed only if those keys are shared.
    let label = |label: &str| AttributeChange::Label(label.parse().unwrap());
    web.call(&SetAttribute { key: all[0], change: label("private") }).unwrap();
    web.call(&SetAttribute { key: shared[5], change: label("renamed") }).unwrap();
    app.call(&SetGivenNames { key: own, names: names(Some(b"x"), None) }).unwrap();
    web.call(&SetGivenNames { key: shared[1], names: names(None, Some("x")) }).unwrap();
    web.call(&ShareKey { key: all[1], with: name("app") }).unwrap();
    let mut seen = Vec::new();
    let mut since = first.revision;
    let mut after = None;
    loop {
        let page = page(&mut app, KeyFilter::ChangedSince(since), after, 1);
        assert_eq!(page.total, 11);
        seen.extend(page.keys.into_iter().map(|key| key.info.id));
        (since, after) = (page.revision, seen.last().copied());
        if !page.more {
            break;
        }
    }
    assert_eq!(seen, [shared[5], own, shared[1], all[1]]);
    assert!(ids(&mut app, &KeyFilter::ChangedSince(since)).is_empty());
    web.call(&DeleteKey { key: shared[0] }).unwrap();
    assert_eq!(page(&mut app, KeyFilter::ChangedSince(since), None, 9).total, 10);
}

#[test]
fn a_page_of_keys_ends_before_a_reply_grows_too_long() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    for n in 0..60 {
        web.generate(KeyAlgorithm::MlDsa87, Attributes::SIGN, &format!("k{n}"));
    }
    let first = page(&mut web, KeyFilter::All, None, 256);
    assert!(first.more && first.keys.len() > 40, "{}", first.keys.len());
    let mut reply = Vec::new();
    keycore_wire::Reply::encode(&Ok(first.into()), &mut reply);
    assert!(reply.len() + keycore_wire::frame::HEADER <= keycore_wire::frame::MAX_FRAME);
    assert_eq!(ids(&mut web, &KeyFilter::All).len(), 60);
}

#[test]
fn a_session_key_is_private_to_its_session_until_made_permanent() {
    let (world, replica) = World::active();
    let mut web = replica.client_of("web");
    let mut other = replica.client_of("web");
    let request = |label: &str| {
        let mut request = generate(KeyAlgorithm::P256, Attributes::SIGN, label);
        request.template.attributes = request.template.attributes.set(Attribute::Token, false);
        request
    };
    let key = web.call(&request("temporary")).unwrap().id;
    let ephemeral_key = web.call(&request("ends")).unwrap().id;
    for key in [key, ephemeral_key] {
        web.call(&SetGivenNames { key, names: names(Some(b"alias"), None) }).unwrap();
    }
    let mut both = [key, ephemeral_key];
    both.sort_unstable();
    for which in [with_id(b"alias"), KeyFilter::OfSession] {
        assert_eq!(ids(&mut web, &which), both);
        assert!(ids(&mut other, &which).is_empty());
    }
    assert_eq!(ids(&mut web, &with_label("ends")), [ephemeral_key]);
    assert!(ids(&mut web, &KeyFilter::All).is_empty());

    let keep = |key, label: &str| KeepKey { key, label: label.parse().unwrap() };
    create_key(&mut other, "taken");
    assert_eq!(web.refused(&keep(key, "taken")), RefusalCode::AlreadyExists);
    assert_eq!(other.refused(&keep(key, "kept")), RefusalCode::NotFound);
    let kept = web.call(&keep(key, "kept")).unwrap();
    assert_eq!((kept.id, kept.label.as_str()), (key, "kept"));
    assert!(kept.attributes.has(Attribute::Token));
    assert_eq!(web.call(&keep(key, "kept")).unwrap(), kept, "the request was sent twice");
    assert_eq!(web.refused(&keep(key, "another")), RefusalCode::AttributeFixed);

    web.call(&Logout).unwrap();
    world.advance(Duration::from_secs(20));
    replica.engine.run_maintenance(replica.now()).unwrap();
    let mut remote = world.replica(1).client_of("web");
    for which in [with_id(b"alias"), with_label("kept")] {
        assert_eq!(ids(&mut remote, &which), [key], "{which:?}");
    }
    let scheme = SignatureScheme::EcdsaP256Sha256;
    remote.call(&Sign { key, scheme, message: b"m" }).unwrap();
    let left = NAMES.map(|kind| world.store().count(kind, None).unwrap());
    assert_eq!(left, [1, 1], "the session key's names were deleted with its session");
}
