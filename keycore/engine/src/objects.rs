//! Users' objects that hold no secret: certificates, data and public keys. Every lookup is scoped
//! to the acting user, who is taken from the permission, so other users' objects are not found.

use aws_lc_rs::rand;
use keycore_store::{GroupTag, RecordId, Revision};
use keycore_wire::{
    CreateObject, DeleteObject, ListObjects, MAX_OBJECT, MAX_PAGE, ObjectContent, ObjectFilter,
    ObjectId, ObjectInfo, ObjectPage, RefusalCode, ReplaceObject, UserId,
};

use crate::denial::Denial;
use crate::options::Now;
use crate::page::Page;
use crate::policy::Permission;
use crate::state::Engine;
use crate::store::read::PlainRecord;
use crate::store::records::{StoredObject, User};
use crate::store::seal::{SealingKeys, TagKind};
use crate::store::transaction::Transaction;
use crate::store::{name_index, user_index};

/// Number of objects read at a time. About seven of the largest fit into a reply.
const CHUNK_SIZE: usize = 16;

/// Maximum number of objects that one transaction deletes.
const BATCH_SIZE: usize = 64;

/// Stores a new object, unless the same request has stored it already.
pub(crate) fn create(
    engine: &Engine,
    permission: &Permission,
    request: &CreateObject,
    now: Now,
) -> Result<ObjectInfo, Denial> {
    let owner = permission.actor()?;
    let created_by = request.idempotency_key;
    check_length(&request.content)?;
    let mut id = [0; 16];
    rand::fill(&mut id)?;
    engine.transact(|txn| {
        let tag = txn.keys().index_tag(TagKind::ObjectRequest, &owner.0, &created_by.0);
        let is_match =
            |object: &StoredObject| object.info.owner == owner && object.created_by == created_by;
        if let Some(created) = txn.find(&tag, is_match)? {
            return replay(created.content, &request.content);
        }
        user_index::check_exists(txn, owner)?;
        check_limits(txn, engine, owner, &request.content)?;
        let info = ObjectInfo {
            id: ObjectId(id),
            owner,
            version: txn.revision().next().0,
            created_at: now.wall,
            content: request.content.clone(),
        };
        put(txn, None, StoredObject { info, created_by, replaced: false })
    })
}

/// Replaces the content of an object that nobody else has changed meanwhile.
pub(crate) fn replace(
    engine: &Engine,
    permission: &Permission,
    request: &ReplaceObject,
) -> Result<ObjectInfo, Denial> {
    let owner = permission.actor()?;
    check_length(&request.content)?;
    engine.transact(|txn| {
        user_index::check_exists(txn, owner)?;
        let PlainRecord { version, content: mut object, .. } =
            find(txn, owner, request.object)?.ok_or_else(no_object)?;
        if object.info.version != request.expected {
            let detail = "the object was changed concurrently; read it again";
            return Err(Denial::new(RefusalCode::ChangedMeanwhile, detail));
        }
        if object.info.content.class != request.content.class {
            let detail = format!(
                "the class of an object can't be changed; this one is a {}",
                object.info.content.class.name()
            );
            return Err(Denial::new(RefusalCode::InvalidAttributes, detail));
        }
        object.info.version = txn.revision().next().0;
        object.info.content = request.content.clone();
        object.replaced = true;
        put(txn, Some(version), object)
    })
}

/// Deletes an object, and returns what it held.
pub(crate) fn delete(
    engine: &Engine,
    permission: &Permission,
    request: DeleteObject,
) -> Result<ObjectContent, Denial> {
    let owner = permission.actor()?;
    engine.transact(|txn| {
        let object = find(txn, owner, request.object)?.ok_or_else(no_object)?;
        remove(txn, &object)?;
        Ok(object.content.info.content)
    })
}

/// Deletes all objects of a user, a page at a time, and returns their number. If it is interrupted,
/// the next call deletes the rest.
pub(crate) fn delete_all(engine: &Engine, owner: UserId) -> Result<u64, Denial> {
    let mut deleted = 0;
    loop {
        let page = engine.transact(|txn| {
            let group = owner_group(txn.keys(), owner);
            let page = txn.scan::<StoredObject>(Some(&group), None, BATCH_SIZE)?;
            page.iter().try_for_each(|object| remove(txn, object))?;
            Ok(page.len())
        })?;
        deleted += page as u64;
        if page < BATCH_SIZE {
            return Ok(deleted);
        }
    }
}

/// Returns a page of objects.
pub(crate) fn list(
    engine: &Engine,
    permission: &Permission,
    request: &ListObjects,
) -> Result<ObjectPage, Denial> {
    list_of(engine, permission.actor()?, request)
}

/// Like [`list`], for a caller that has checked who may see the owner's objects.
pub(crate) fn list_of(
    engine: &Engine,
    owner: UserId,
    request: &ListObjects,
) -> Result<ObjectPage, Denial> {
    engine.transact(|txn| {
        let group = owner_group(txn.keys(), owner);
        let total = txn.count::<StoredObject>(Some(&group))?;
        let mut page = Page::new(request.limit);
        let mut revision = txn.revision();
        let lists_changes = matches!(request.which, ObjectFilter::ChangedSince(_));
        // The version and the id of the last object.
        let mut last = match request.which {
            ObjectFilter::ChangedSince(since) => (Revision(since), request.after),
            _ => (Revision(0), request.after),
        };
        loop {
            let mut found = chunk(txn, owner, &group, &request.which, last)?;
            if lists_changes {
                // Leave changes made since this transaction began to the next list. Otherwise the
                // returned revision could skip changes that this list lacks.
                found.retain(|object| object.version <= txn.revision());
            }
            let is_last = found.len() < CHUNK_SIZE;
            for PlainRecord { version, content, .. } in found {
                let id = content.info.id;
                if !page.add(content.info) {
                    break;
                }
                last = (version, Some(id));
            }
            if page.more || is_last {
                break;
            }
        }
        if page.more && lists_changes {
            revision = last.0;
        }
        Ok(ObjectPage { objects: page.entries, more: page.more, revision: revision.0, total })
    })
}

/// Like [`list_of`], for all pages.
pub(crate) fn all_of(
    engine: &Engine,
    owner: UserId,
    which: ObjectFilter,
) -> Result<Vec<ObjectInfo>, Denial> {
    let mut request = ListObjects { which, after: None, limit: MAX_PAGE };
    let mut objects = Vec::new();
    loop {
        let page = list_of(engine, owner, &request)?;
        request.after = page.objects.last().map(|last| last.id);
        objects.extend(page.objects);
        if !page.more {
            return Ok(objects);
        }
    }
}

/// Reads up to [`CHUNK_SIZE`] objects after the given cursor. A shorter result ends the list.
fn chunk(
    txn: &mut Transaction<'_>,
    owner: UserId,
    group: &GroupTag,
    which: &ObjectFilter,
    (version, after): (Revision, Option<ObjectId>),
) -> Result<Vec<PlainRecord<StoredObject>>, Denial> {
    let (kind, name) = match which {
        ObjectFilter::All => {
            return txn.scan(Some(group), after.map(object_record), CHUNK_SIZE);
        }
        ObjectFilter::ChangedSince(_) => {
            return txn.scan_changed(group, version, after.map(object_record), CHUNK_SIZE);
        }
        ObjectFilter::One(id) => return Ok(find(txn, owner, *id)?.into_iter().collect()),
        ObjectFilter::WithId(id) => (TagKind::ObjectGivenId, id.as_bytes()),
        ObjectFilter::WithLabel(label) => (TagKind::ObjectGivenLabel, label.as_str().as_bytes()),
    };
    let named = name_index::find(txn, kind, owner.0, name, after.map(|after| after.0), CHUNK_SIZE)?;
    let objects = named.into_iter().map(|id| {
        // If it was deleted since its name was read, the transaction runs again.
        let missing = || Denial::internal("a name in the store refers to no object of its user");
        find(txn, owner, ObjectId(id))?.ok_or_else(missing)
    });
    objects.collect()
}

/// Finds an object of the user.
fn find(
    txn: &mut Transaction<'_>,
    owner: UserId,
    id: ObjectId,
) -> Result<Option<PlainRecord<StoredObject>>, Denial> {
    let found = txn.load::<StoredObject>(object_record(id))?;
    Ok(found.filter(|object| object.content.info.owner == owner))
}

/// In the transaction, writes an object with its tags and its names.
fn put(
    txn: &mut Transaction<'_>,
    expect: Option<Revision>,
    object: StoredObject,
) -> Result<ObjectInfo, Denial> {
    let ObjectInfo { id, owner, content, .. } = &object.info;
    let tag = txn.keys().index_tag(TagKind::ObjectRequest, &owner.0, &object.created_by.0);
    let group = owner_group(txn.keys(), *owner);
    txn.put(object_record(*id), expect, &object, vec![tag], Some(group))?;
    let given_id = content.id.as_bytes();
    let label = content.label.as_str().as_bytes();
    name_index::set(txn, TagKind::ObjectGivenId, owner.0, id.0, Some(given_id))?;
    name_index::set(txn, TagKind::ObjectGivenLabel, owner.0, id.0, Some(label))?;
    Ok(object.info)
}

/// In the transaction, deletes an object with its names.
fn remove(txn: &mut Transaction<'_>, object: &PlainRecord<StoredObject>) -> Result<(), Denial> {
    let ObjectInfo { id, owner, .. } = object.content.info;
    txn.delete::<StoredObject>(object.id, object.version);
    name_index::set(txn, TagKind::ObjectGivenId, owner.0, id.0, None)?;
    name_index::set(txn, TagKind::ObjectGivenLabel, owner.0, id.0, None)
}

/// Answers a retried request with the object that it created, or refuses if the content differs.
fn replay(created: StoredObject, requested: &ObjectContent) -> Result<ObjectInfo, Denial> {
    if created.replaced || created.info.content == *requested {
        return Ok(created.info);
    }
    Err(Denial::new(
        RefusalCode::AlreadyExists,
        "this idempotency key was used to create another object",
    ))
}

fn check_length(content: &ObjectContent) -> Result<(), Denial> {
    match content.length() {
        ..=MAX_OBJECT => Ok(()),
        length => Err(Denial::malformed(format!(
            "an object has at most {MAX_OBJECT} bytes with its attributes, and this one has \
             {length}"
        ))),
    }
}

/// Checks that the owner may have one more object.
fn check_limits(
    txn: &mut Transaction<'_>,
    engine: &Engine,
    owner: UserId,
    content: &ObjectContent,
) -> Result<(), Denial> {
    let group = owner_group(txn.keys(), owner);
    let user_max = engine.options.max_user_objects.min(engine.options.max_objects);
    for (group, max, scope_name) in
        [(None, engine.options.max_objects, "the cluster"), (Some(&group), user_max, "the user")]
    {
        // A CA's routine records leave room for other objects, and no other object takes the room
        // for revocations.
        let (max, scope) = match content.label.as_str().split_once(':') {
            Some(("issued", _)) => (max - max.div_ceil(10), " for recording issued certificates"),
            Some(("revoked" | "crl", _)) => (max.saturating_mul(2), " for revocations"),
            _ => (max, ""),
        };
        let mut count = txn.count::<StoredObject>(group)?;
        if count >= max && group.is_none() {
            count = count.saturating_sub(count_in_reserves(txn, user_max)?);
        }
        if count >= max {
            let detail = format!("{scope_name} has {max} objects, which is the limit{scope}");
            return Err(Denial::new(RefusalCode::LimitReached, detail));
        }
    }
    Ok(())
}

/// Counts the objects that users have in their room for revocations, beyond `user_max`. The
/// cluster's limit excludes them, because any user could otherwise take the room of the others.
fn count_in_reserves(txn: &mut Transaction<'_>, user_max: u64) -> Result<u64, Denial> {
    let mut count = 0;
    let mut after = None;
    loop {
        let users = txn.scan::<User>(None, after, BATCH_SIZE)?;
        let Some(last) = users.last() else { return Ok(count) };
        after = Some(last.id);
        for user in users {
            let group = owner_group(txn.keys(), UserId(user.id.0));
            count +=
                txn.count::<StoredObject>(Some(&group))?.saturating_sub(user_max).min(user_max);
        }
    }
}

fn no_object() -> Denial {
    Denial::new(RefusalCode::NotFound, "no such object")
}

fn object_record(id: ObjectId) -> RecordId {
    RecordId(id.0)
}

fn owner_group(keys: &SealingKeys, owner: UserId) -> GroupTag {
    keys.group_tag(TagKind::ObjectOwner, &owner.0)
}
