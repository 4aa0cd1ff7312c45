//! Lists a user's public objects for clients without a login, if the user has named them.

use keycore_audit::Peer;
use keycore_wire::{
    Attribute, Attributes, ChangePublicReaders, KeyClass, KeyDetails, KeyFilter, KeyId, KeyInfo,
    ListNamedKeys, ListObjects, ListPublicObjects, MAX_PAGE, MAX_PUBLIC_READERS, NamedKey,
    ObjectClass, ObjectContent, ObjectFilter, ObjectId, PublicObjectPage, PublicReader,
    PublicReaders, RefusalCode, UserId,
};

use crate::denial::Denial;
use crate::keys::details;
use crate::keys::sharing::for_sharee;
use crate::objects;
use crate::policy::Permission;
use crate::state::Engine;
use crate::store::{machine_uids, user_index, user_lists};

/// The PKCS#11 attributes that decide whether an object is public.
const CKA_TOKEN: u64 = 1;
const CKA_PRIVATE: u64 = 2;

/// Maximum number of readers in one request, so that its audit record names them all.
const MAX_CHANGES: usize = 6;

/// Returns a page of public keys or of public objects.
pub(super) fn list(
    engine: &Engine,
    request: &ListPublicObjects,
    peer: Option<Peer>,
) -> Result<PublicObjectPage, Denial> {
    let owner = check_reader(engine, request, peer)?;
    if request.of_key_pairs {
        list_keys(engine, owner, request)
    } else {
        list_objects(engine, owner, request)
    }
}

/// Changes the readers of the acting user.
pub(super) fn change_readers(
    engine: &Engine,
    permission: &Permission,
    request: &ChangePublicReaders,
) -> Result<PublicReaders, Denial> {
    let user = permission.actor()?;
    if request.add.readers.len() + request.remove.readers.len() > MAX_CHANGES {
        let detail = format!("add or remove at most {MAX_CHANGES} readers at a time");
        return Err(Denial::new(RefusalCode::LimitReached, detail));
    }
    let resolve = |reader: &PublicReader| match *reader {
        PublicReader::Uid { machine: None, uid } => local_reader(engine, uid),
        other => other,
    };
    engine.transact(|txn| {
        user_index::check_exists(txn, user)?;
        let mut list: PublicReaders = user_lists::load(txn, user)?;
        for reader in request.add.readers.iter().map(resolve) {
            if !list.readers.contains(&reader) {
                list.readers.push(reader);
            }
        }
        list.readers.retain(|reader| {
            !request.remove.readers.iter().any(|removed| resolve(removed) == *reader)
        });
        if list.readers.len() > MAX_PUBLIC_READERS {
            let detail = format!("a user has at most {MAX_PUBLIC_READERS} public readers");
            return Err(Denial::new(RefusalCode::LimitReached, detail));
        }
        user_lists::put(txn, user, &list)?;
        Ok(list)
    })
}

/// Returns the owner's id if the peer is a reader, or could log in as the owner by its uid.
fn check_reader(
    engine: &Engine,
    request: &ListPublicObjects,
    peer: Option<Peer>,
) -> Result<UserId, Denial> {
    let reader = match peer.ok_or_else(Denial::permission)? {
        Peer::Local { uid, .. } => local_reader(engine, uid),
        Peer::Remote { certificate, .. } => PublicReader::Certificate(certificate.0),
    };
    let owner = engine.transact(|txn| {
        let Some(user) = user_index::find(txn, &request.user)? else { return Ok(None) };
        let id = UserId(user.id.0);
        let peer_uid = machine_uids::get(txn, engine.options.machine(), id, &user.content)?;
        let is_reader = peer_uid.is_some_and(|uid| local_reader(engine, uid) == reader)
            || user_lists::load::<PublicReaders>(txn, id)?.readers.contains(&reader);
        Ok(is_reader.then_some(id))
    })?;
    owner.ok_or_else(|| {
        let detail = format!("{reader} is not a public reader of the user {}", request.user);
        Denial::new(RefusalCode::NotFound, detail)
    })
}

fn local_reader(engine: &Engine, uid: u32) -> PublicReader {
    PublicReader::Uid { machine: Some(engine.options.machine()), uid }
}

fn list_keys(
    engine: &Engine,
    owner: UserId,
    request: &ListPublicObjects,
) -> Result<PublicObjectPage, Denial> {
    let which = match (request.id.clone(), request.label.clone()) {
        (Some(id), _) => KeyFilter::WithId(id),
        (None, Some(label)) => KeyFilter::WithLabel(label),
        (None, None) => KeyFilter::All,
    };
    let list = ListNamedKeys { which, after: request.after.map(KeyId), limit: MAX_PAGE };
    let page = details::list(engine, owner, None, &list)?;
    let next = page.keys.last().filter(|_| page.more).map(|last| last.key.info.id.0);
    // The owners of shared keys have not named this reader.
    let keys = page.keys.into_iter().filter(|details| details.key.info.owner == owner);
    // A private key's own names must not be probed for.
    let is_match = |details: &KeyDetails| match &list.which {
        KeyFilter::WithId(id) => details.public.names.id.as_ref().is_none_or(|own| own == id),
        KeyFilter::WithLabel(label) => {
            details.public.names.label.as_ref().is_none_or(|own| own == label)
        }
        _ => true,
    };
    let keys = keys.filter(is_match).filter_map(public_half).collect();
    Ok(PublicObjectPage { keys, objects: Vec::new(), next })
}

/// Returns the public half of a key pair, unless it is private or was destroyed.
fn public_half(KeyDetails { key, public, .. }: KeyDetails) -> Option<KeyDetails> {
    let is_hidden = public.attribute(CKA_TOKEN) == Some(&[0])
        || public.attribute(CKA_PRIVATE).is_some_and(|value| value != [0]);
    if is_hidden || key.info.algorithm.class() != KeyClass::KeyPair {
        return None;
    }
    let NamedKey { info, mut names, spki } = key;
    // The key's label in the engine is usually that of the private key.
    let label = match public.names.label {
        Some(_) => info.id.to_string().parse().ok()?,
        None => info.label.clone(),
    };
    names.id = public.names.id.clone().or(names.id);
    names.label = public.names.label.clone().or(names.label);
    let storage = Attributes::of(&[
        Attribute::Private,
        Attribute::Token,
        Attribute::Modifiable,
        Attribute::Destroyable,
    ]);
    let storage = info.attributes.and(storage);
    let info = for_sharee(info);
    let info = KeyInfo { label, attributes: info.attributes.with(storage), ..info };
    Some(KeyDetails {
        key: NamedKey { info, names, spki },
        attributes: Vec::new(),
        public,
        usage: Vec::new(),
    })
}

fn list_objects(
    engine: &Engine,
    owner: UserId,
    request: &ListPublicObjects,
) -> Result<PublicObjectPage, Denial> {
    let which = match (request.id.clone(), request.label.clone()) {
        (Some(id), _) => ObjectFilter::WithId(id),
        (None, Some(label)) => ObjectFilter::WithLabel(label),
        (None, None) => ObjectFilter::All,
    };
    let list = ListObjects { which, after: request.after.map(ObjectId), limit: MAX_PAGE };
    let mut page = objects::list_of(engine, owner, &list)?;
    let next = page.objects.last().filter(|_| page.more).map(|last| last.id.0);
    page.objects.retain(|object| is_public(&object.content));
    Ok(PublicObjectPage { keys: Vec::new(), objects: page.objects, next })
}

/// Data is private by default: the proxy and the KMS gateway store their records as data.
fn is_public(object: &ObjectContent) -> bool {
    match object.attributes.iter().find(|attribute| attribute.code == CKA_PRIVATE) {
        Some(private) => private.value == [0],
        None => object.class != ObjectClass::Data,
    }
}
