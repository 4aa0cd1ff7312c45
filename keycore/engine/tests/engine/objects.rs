//! Certificates, data and public keys that users keep in the cluster.

use keycore_wire::{
    CreateObject, DeleteObject, ListObjects, MAX_GIVEN_NAME, MAX_OBJECT, MAX_OBJECT_ATTRIBUTES,
    ObjectAttribute, ObjectClass, ObjectContent, ObjectFilter, ObjectId, ObjectInfo, ObjectPage,
    RefusalCode, ReplaceObject, Role, UserDelete, ZeroizeKeys,
};

use crate::harness::{Client, World, name, random_key};

pub(crate) fn certificate(id: &[u8], label: &str, value: &[u8]) -> CreateObject {
    CreateObject {
        idempotency_key: random_key(),
        content: ObjectContent {
            class: ObjectClass::Certificate,
            id: id.to_vec().try_into().unwrap(),
            label: label.to_owned().try_into().unwrap(),
            value: value.to_vec(),
            attributes: vec![ObjectAttribute { code: 0x101, value: b"subject".to_vec() }],
        },
    }
}

fn page(client: &mut Client, which: ObjectFilter, after: Option<ObjectId>) -> ObjectPage {
    client.call(&ListObjects { which, after, limit: 256 }).unwrap()
}

/// Returns all matching objects of the user, fetched in pages of `limit`.
pub(crate) fn listed(client: &mut Client, which: &ObjectFilter, limit: u16) -> Vec<ObjectInfo> {
    let mut found = Vec::new();
    let mut after = None;
    loop {
        let page = client.call(&ListObjects { which: which.clone(), after, limit }).unwrap();
        found.extend(page.objects);
        after = found.last().map(|last: &ObjectInfo| last.id);
        if !page.more {
            return found;
        }
    }
}

fn with_id(id: &[u8]) -> ObjectFilter {
    ObjectFilter::WithId(id.to_vec().try_into().unwrap())
}

fn with_label(label: &str) -> ObjectFilter {
    ObjectFilter::WithLabel(label.to_owned().try_into().unwrap())
}

#[test]
fn objects_are_found_by_their_current_non_unique_names() {
    let (world, this_replica) = World::active();
    let other_replica = world.replica(1);
    let mut web = this_replica.client_of("web");
    let mut remote = other_replica.client_of("web");
    let mut created: Vec<_> =
        (0..40).map(|n| web.call(&certificate(&[n % 2], "CA", &[n; 100])).unwrap()).collect();
    created.sort_by_key(|object| object.id);
    for limit in [1, 7, 256] {
        assert_eq!(listed(&mut remote, &ObjectFilter::All, limit), created);
        assert_eq!(listed(&mut remote, &with_label("CA"), limit), created);
        let with_id_one = created.iter().filter(|object| object.content.id.as_bytes() == [1]);
        assert!(listed(&mut remote, &with_id(&[1]), limit).iter().eq(with_id_one));
    }
    assert_eq!(listed(&mut web, &ObjectFilter::One(created[3].id), 9), created[3..4]);
    assert!(listed(&mut web, &with_id(&[]), 9).is_empty());

    let new = certificate(b"new", "", b"renewed").content;
    let replace =
        ReplaceObject { object: created[3].id, expected: created[3].version, content: new };
    let replaced = remote.call(&replace).unwrap();
    assert_eq!((replaced.id, &replaced.content), (created[3].id, &replace.content));
    for filter in [with_id(b"new"), with_label("")] {
        assert_eq!(listed(&mut web, &filter, 9), core::slice::from_ref(&replaced));
    }
    assert_eq!(listed(&mut web, &with_label("CA"), 256).len(), 39);
    // A client that still has the previous version would undo the change.
    assert_eq!(web.refused(&replace), RefusalCode::ChangedMeanwhile);
    let mut data = ReplaceObject { expected: replaced.version, ..replace };
    data.content.class = ObjectClass::Data;
    assert_eq!(web.refused(&data), RefusalCode::InvalidAttributes);

    web.call(&DeleteObject { object: replaced.id }).unwrap();
    assert_eq!(remote.refused(&DeleteObject { object: replaced.id }), RefusalCode::NotFound);
    assert!(listed(&mut web, &with_id(b"new"), 9).is_empty());
    assert_eq!(page(&mut remote, ObjectFilter::All, None).total, 39);
}

#[test]
fn object_creation_is_idempotent() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let mut request = certificate(b"1", "once", b"der");
    let created = web.call(&request).unwrap();
    assert_eq!(web.call(&request).unwrap(), created);
    request.content.value = b"another".to_vec();
    assert_eq!(web.refused(&request), RefusalCode::AlreadyExists);
    assert_eq!(listed(&mut web, &ObjectFilter::All, 9), [created]);
}

#[test]
fn other_users_objects_are_not_found() {
    let (_world, replica) = World::active();
    replica.client_of("root").create_user("mallory", Role::CryptoUser).unwrap();
    let request = certificate(b"1", "mine", b"der");
    let created = replica.client_of("web").call(&request).unwrap();
    let mut mallory = replica.client_of("mallory");
    for which in [ObjectFilter::All, ObjectFilter::One(created.id), with_id(b"1")] {
        let page = page(&mut mallory, which, None);
        assert_eq!((page.objects.len(), page.total), (0, 0));
    }
    assert_eq!(mallory.refused(&DeleteObject { object: created.id }), RefusalCode::NotFound);
    let content = created.content.clone();
    let replace = ReplaceObject { object: created.id, expected: created.version, content };
    assert_eq!(mallory.refused(&replace), RefusalCode::NotFound);
    // The same idempotency key of another user makes another object.
    assert_ne!(mallory.call(&request).unwrap().id, created.id);
}

#[test]
fn a_list_of_changes_continues_while_objects_change() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let mut created: Vec<_> =
        (0..20).map(|n| web.call(&certificate(&[n], "", b"old")).unwrap()).collect();
    let start = page(&mut web, ObjectFilter::All, None).revision;
    let mut change = |web: &mut Client, n: usize| {
        let content = certificate(&[0], "", b"new").content;
        let expected = created[n].version;
        created[n] = web.call(&ReplaceObject { object: created[n].id, expected, content }).unwrap();
        created[n].id
    };
    let mut expected: Vec<_> = [9, 3, 5, 4].map(|n| change(&mut web, n)).to_vec();
    let list_changes = |web: &mut Client, since, after| {
        let which = ObjectFilter::ChangedSince(since);
        web.call(&ListObjects { which, after, limit: 2 }).unwrap()
    };
    let mut seen = Vec::new();
    let mut after = None;
    let mut since = start;
    loop {
        let page = list_changes(&mut web, since, after);
        seen.extend(page.objects.iter().map(|object| object.id));
        (since, after) = (page.revision, page.objects.last().map(|last| last.id));
        if !page.more {
            break;
        }
        if seen.len() == 2 {
            // Change the object at the page cursor again, and one more.
            expected.extend([3, 7].map(|n| change(&mut web, n)));
        }
    }
    assert_eq!(seen, expected);
    let page = list_changes(&mut web, since, None);
    assert_eq!((page.objects.len(), page.more, page.revision), (0, false, since));
}

#[test]
fn the_longest_object_fits_and_a_page_ends_before_a_reply_grows_too_long() {
    let (_world, replica) = World::active();
    let mut web = replica.client_of("web");
    let mut longest = certificate(&[7; MAX_GIVEN_NAME], &"l".repeat(MAX_GIVEN_NAME), &[]);
    let attribute = ObjectAttribute { code: u64::MAX, value: vec![9; 200] };
    longest.content.attributes = vec![attribute; MAX_OBJECT_ATTRIBUTES];
    longest.content.value = vec![8; MAX_OBJECT - 200 * MAX_OBJECT_ATTRIBUTES];
    for _ in 0..20 {
        web.call(&CreateObject { idempotency_key: random_key(), ..longest.clone() }).unwrap();
    }
    longest.content.value.push(8);
    assert_eq!(web.refused(&longest), RefusalCode::Malformed);
    let first = page(&mut web, ObjectFilter::All, None);
    assert!(first.more && first.objects.len() > 5, "{}", first.objects.len());
    let mut reply = Vec::new();
    keycore_wire::Reply::encode(&Ok(first.into()), &mut reply);
    assert!(reply.len() + keycore_wire::frame::HEADER <= keycore_wire::frame::MAX_FRAME);
    assert_eq!(listed(&mut web, &ObjectFilter::All, 256).len(), 20);
}

#[test]
fn a_user_who_owns_objects_cannot_be_deleted() {
    let (_world, replica) = World::active();
    let mut root = replica.client_of("root");
    let mut web = replica.client_of("web");
    for n in 0..70 {
        web.call(&certificate(&[n], "", b"der")).unwrap();
    }
    let delete = UserDelete { name: name("web") };
    assert_eq!(root.refused(&delete), RefusalCode::OwnsKeys);
    assert_eq!(root.call(&ZeroizeKeys { user: name("web") }).unwrap().keys, 0);
    assert_eq!(page(&mut web, ObjectFilter::All, None).total, 0);
    let recorded = replica.audit.map(&replica.engine, |entry| entry.detail.to_owned());
    assert!(recorded.contains(&"0 keys and 70 objects".to_owned()), "{recorded:?}");
    root.call(&delete).unwrap();
}
