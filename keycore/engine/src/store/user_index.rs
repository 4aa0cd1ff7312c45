//! Finds and writes the records of users, with the tags by which the store finds them.

use aws_lc_rs::rand;
use keycore_store::{IndexTag, Revision};
use keycore_wire::{IdempotencyKey, MAX_PAGE, Role, UserCreate, UserId, UserName};

use crate::denial::Denial;
use crate::store::machine_uids::first_machine_uid_tag;
use crate::store::read::PlainRecord;
use crate::store::records::User;
use crate::store::seal::{SealingKeys, TagKind};
use crate::store::snapshot::user_record;
use crate::store::transaction::Transaction;

/// Scope of tags that are unique in the cluster.
const CLUSTER_WIDE: [u8; 16] = [0; 16];

/// Generates the id of a new user.
pub(crate) fn new_id() -> Result<UserId, Denial> {
    let mut id = [0; 16];
    rand::fill(&mut id)?;
    Ok(UserId(id))
}

/// In the transaction, writes a user, with all tags.
pub(crate) fn put(
    txn: &mut Transaction<'_>,
    id: UserId,
    expect: Option<Revision>,
    user: &User,
) -> Result<(), Denial> {
    let mut index = vec![name_tag(txn.keys(), &user.name)];
    // `peer_uid` is the uid for passwordless logins on machine 0. For others, see `machine_uids`.
    index.extend(user.peer_uid.map(|uid| first_machine_uid_tag(txn.keys(), uid)));
    if let Some((creator, request)) = user.created_by {
        index.push(txn.keys().index_tag(TagKind::UserRequest, &creator.0, &request.0));
    }
    txn.put(user_record(id), expect, user, index, None)
}

/// Refuses if the acting user was deleted since the request was authorized.
pub(crate) fn check_exists(txn: &mut Transaction<'_>, actor: UserId) -> Result<(), Denial> {
    match txn.load::<User>(user_record(actor))? {
        Some(_) => Ok(()),
        None => Err(Denial::session_ended("the user was deleted")),
    }
}

/// Whether this request has created its user already.
pub(crate) fn was_created(
    txn: &mut Transaction<'_>,
    creator: UserId,
    request: &UserCreate,
) -> Result<bool, Denial> {
    Ok(find_created(txn, (creator, request.idempotency_key))?.is_some())
}

/// Finds the user that a request created.
pub(crate) fn find_created(
    txn: &mut Transaction<'_>,
    (creator, request): (UserId, IdempotencyKey),
) -> Result<Option<PlainRecord<User>>, Denial> {
    let tag = txn.keys().index_tag(TagKind::UserRequest, &creator.0, &request.0);
    txn.find(&tag, |user: &User| user.created_by == Some((creator, request)))
}

/// Finds a user by name.
pub(crate) fn find(
    txn: &mut Transaction<'_>,
    name: &UserName,
) -> Result<Option<PlainRecord<User>>, Denial> {
    let tag = name_tag(txn.keys(), name);
    txn.find(&tag, |user: &User| user.name == *name)
}

/// Returns all admins.
pub(crate) fn admins(txn: &mut Transaction<'_>) -> Result<Vec<PlainRecord<User>>, Denial> {
    let mut found = Vec::new();
    let mut after = None;
    loop {
        let page = txn.scan::<User>(None, after, usize::from(MAX_PAGE))?;
        let full = page.len() == usize::from(MAX_PAGE);
        after = page.last().map(|last| last.id);
        found.extend(page.into_iter().filter(|user| user.content.role == Role::Admin));
        if !full {
            return Ok(found);
        }
    }
}

pub(crate) fn name_tag(keys: &SealingKeys, name: &UserName) -> IndexTag {
    keys.index_tag(TagKind::UserName, &CLUSTER_WIDE, name.as_str().as_bytes())
}
