//! Sharing keys with other crypto users, who may then use them. Such a user is called a sharee
//! here.

use keycore_store::{IndexTag, Revision};
use keycore_wire::{
    Attribute, Attributes, GivenNames, KeyId, KeyInfo, KeyPage, KeySelector, KeyShares,
    ListSharedKeys, ListShares, MAX_PAGE, MAX_SHARES, RefusalCode, Role, ShareKey, SpkiSha256,
    UnshareKey, UserId, UserName,
};

use crate::approval::key::KeyApproval;
use crate::approval::{ApprovalQuery, reachability};
use crate::denial::Denial;
use crate::keys;
use crate::keys::changes::rewrite;
use crate::keys::given_names;
use crate::keys::versions::{older_than, other_versions};
use crate::policy::Permission;
use crate::state::Engine;
use crate::store::key_index::{self, key_user_record};
use crate::store::read::PlainRecord;
use crate::store::records::{Content, KeyShare, PublicKeyPart};
use crate::store::seal::{SealingKeys, TagKind};
use crate::store::transaction::Transaction;
use crate::store::user_index;

/// Shares a key and its older versions, and returns its metadata.
pub(crate) fn share(
    engine: &Engine,
    permission: &Permission,
    request: &ShareKey,
    query: &ApprovalQuery<'_>,
) -> Result<KeyInfo, Denial> {
    let owner = permission.actor()?;
    engine.transact(|txn| {
        user_index::check_exists(txn, owner)?;
        let mut key = keys::find_own(txn, permission, &KeySelector::Id(request.key))?;
        let user = sharee(txn, &key.content, &request.with)?;
        let mut older = older_than(txn, request.key)?;
        older.retain(|version| !version.key.content.shares.contains(&user));
        let is_shared = key.content.shares.contains(&user);
        if is_shared && older.is_empty() {
            return Ok(key.content.info);
        }
        let changed = older.iter().map(|version| &version.key).chain((!is_shared).then_some(&key));
        if changed.into_iter().any(|key| key.content.shares.len() >= engine.options.max_key_shares)
        {
            return Err(too_many(engine));
        }
        KeyApproval::find_and_consume(txn, query, &key.content.info)?;
        for mut version in older {
            begin_share(txn, &mut version.key.content, user)?;
            version.write(txn)?;
        }
        if is_shared {
            return Ok(key.content.info);
        }
        begin_share(txn, &mut key.content, user)?;
        rewrite(txn, &key)
    })
}

/// Revokes a share of all versions of a key, and returns the key's metadata.
pub(crate) fn unshare(
    engine: &Engine,
    permission: &Permission,
    request: &UnshareKey,
    query: &ApprovalQuery<'_>,
) -> Result<KeyInfo, Denial> {
    let owner = permission.actor()?;
    engine.transact(|txn| {
        user_index::check_exists(txn, owner)?;
        let mut key = keys::find_own(txn, permission, &KeySelector::Id(request.key))?;
        let with = user_index::find(txn, &request.with)?.ok_or_else(Denial::no_user)?;
        let user = UserId(with.id.0);
        let mut others = other_versions(txn, request.key)?;
        others.retain(|version| version.key.content.shares.contains(&user));
        if key.content.shares.contains(&user) {
            end_share(txn, &mut key.content, user)?;
        } else if others.is_empty() {
            return Err(Denial::no_user().because("the key is not shared with this user"));
        }
        for mut version in others {
            end_share(txn, &mut version.key.content, user)?;
            version.write(txn)?;
        }
        KeyApproval::find_and_consume(txn, query, &key.content.info)?;
        rewrite(txn, &key)
    })
}

/// In the transaction, shares one key version. The caller must write the key's record.
fn begin_share(
    txn: &mut Transaction<'_>,
    key: &mut PublicKeyPart,
    user: UserId,
) -> Result<(), Denial> {
    key.shares.push(user);
    put_share(txn, &key.info, user)?;
    let names = given_names::load(txn, key.info.id)?;
    given_names::index(txn, user.0, key.info.id, &names)
}

/// In the transaction, unshares one key version. The caller must write the key's record.
fn end_share(
    txn: &mut Transaction<'_>,
    key: &mut PublicKeyPart,
    user: UserId,
) -> Result<(), Denial> {
    key.shares.retain(|sharee| *sharee != user);
    reachability::check_key(txn, key, None)?;
    delete_share(txn, &key.info, user)?;
    given_names::index(txn, user.0, key.info.id, &GivenNames::default())
}

/// Shares a new key with the users of its template, before it is written.
pub(crate) fn share_new(
    engine: &Engine,
    txn: &mut Transaction<'_>,
    key: &mut PublicKeyPart,
    with: &[UserName],
) -> Result<(), Denial> {
    if with.len() > engine.options.max_key_shares {
        return Err(too_many(engine));
    }
    for name in with {
        let user = sharee(txn, key, name)?;
        if !key.shares.contains(&user) {
            key.shares.push(user);
            put_share(txn, &key.info, user)?;
        }
    }
    Ok(())
}

/// Finds the user whom the key will be shared with, and checks that it can be.
fn sharee(
    txn: &mut Transaction<'_>,
    key: &PublicKeyPart,
    name: &UserName,
) -> Result<UserId, Denial> {
    let record = user_index::find(txn, name)?.ok_or_else(Denial::no_user)?;
    let user = UserId(record.id.0);
    let is_other_crypto_user = record.content.role == Role::CryptoUser && user != key.info.owner;
    if is_other_crypto_user && key.session.is_none() {
        return Ok(user);
    }
    let detail = "a key can only be shared with another crypto user, and must not be a session key";
    Err(Denial::new(RefusalCode::KeyNotSuitable, detail))
}

fn too_many(engine: &Engine) -> Denial {
    let max = engine.options.max_key_shares;
    Denial::new(RefusalCode::LimitReached, format!("a key is shared with at most {max} users"))
}

/// Returns the users whom any version of a key is shared with, without deleted ones.
pub(crate) fn list_shares(
    engine: &Engine,
    permission: &Permission,
    request: ListShares,
) -> Result<KeyShares, Denial> {
    let shares = engine.transact(|txn| {
        let key = keys::find_own(txn, permission, &KeySelector::Id(request.key))?;
        let mut shares = key.content.shares;
        for version in other_versions(txn, request.key)? {
            for user in version.key.content.shares {
                if !shares.contains(&user) {
                    shares.push(user);
                }
            }
        }
        // The reply holds only as many shares as one version can have.
        shares.truncate(MAX_SHARES);
        Ok(shares)
    })?;
    let snapshot = engine.snapshot();
    let name = |user| snapshot.users.get(user).map(|known| (*known.name).clone());
    Ok(KeyShares { with: shares.iter().filter_map(name).collect() })
}

/// Returns a page of the keys that others share with the user.
pub(crate) fn list_shared(
    engine: &Engine,
    permission: &Permission,
    request: ListSharedKeys,
) -> Result<KeyPage, Denial> {
    let user = permission.actor()?;
    let limit = usize::from(request.limit.clamp(1, MAX_PAGE));
    let after = request.after.map(|key| key_user_record(key, user));
    engine.transact(|txn| {
        let group = txn.keys().group_tag(TagKind::KeyShares, &user.0);
        let mut found = txn.scan::<KeyShare>(Some(&group), after, limit + 1)?;
        let more = found.len() > limit;
        found.truncate(limit);
        let mut shared = Vec::with_capacity(found.len());
        for share in found {
            let key = key_index::load_existing(txn, share.content.key)?;
            if key.content.shares.contains(&user) {
                shared.push(for_sharee(key.content.info));
            }
        }
        Ok(KeyPage { keys: shared, more })
    })
}

/// Removes the metadata that a sharee may not see. The algorithm and the usages remain.
pub(crate) fn for_sharee(info: KeyInfo) -> KeyInfo {
    let public = Attributes::USAGES.set(Attribute::Local, true);
    KeyInfo {
        attributes: info.attributes.and(public),
        check_value: [0; 3],
        quorum_management: 0,
        wrap_template: None,
        unwrap_template: None,
        predecessor: None,
        ..info
    }
}

/// Finds a shared key pair by its public key.
pub(crate) fn find_shared_pair(
    txn: &mut Transaction<'_>,
    user: UserId,
    spki: &SpkiSha256,
) -> Result<Option<KeyId>, Denial> {
    let tag = spki_tag(txn.keys(), user, spki);
    let share =
        txn.find(&tag, |share: &KeyShare| share.user == user && share.spki == Some(*spki))?;
    Ok(share.map(|share| share.content.key))
}

/// In the transaction, writes the record by which the sharee finds the key.
pub(crate) fn put_share(
    txn: &mut Transaction<'_>,
    info: &KeyInfo,
    user: UserId,
) -> Result<(), Denial> {
    if let Some(spki) = &info.spki_sha256
        && txn.is_taken(KeyShare::KIND, &spki_tag(txn.keys(), user, spki))?
    {
        let detail = "another user already shares the same key pair with this user";
        return Err(Denial::new(RefusalCode::AlreadyExists, detail));
    }
    write_share(txn, None, info, user)?;
    reachability::add_member(txn, info, user)
}

/// In the transaction, rewrites the shares of a changed key, so that it also appears in its
/// sharees' lists of changes.
pub(crate) fn record_change(txn: &mut Transaction<'_>, key: &PublicKeyPart) -> Result<(), Denial> {
    for &user in &key.shares {
        if let Some(share) = txn.load::<KeyShare>(key_user_record(key.info.id, user))? {
            write_share(txn, Some(share.version), &key.info, user)?;
        }
    }
    Ok(())
}

fn write_share(
    txn: &mut Transaction<'_>,
    expect: Option<Revision>,
    info: &KeyInfo,
    user: UserId,
) -> Result<(), Denial> {
    let index = info.spki_sha256.iter().map(|spki| spki_tag(txn.keys(), user, spki)).collect();
    let group = txn.keys().group_tag(TagKind::KeyShares, &user.0);
    let share = KeyShare { key: info.id, user, spki: info.spki_sha256 };
    txn.put(key_user_record(info.id, user), expect, &share, index, Some(group))
}

fn spki_tag(keys: &SealingKeys, user: UserId, spki: &SpkiSha256) -> IndexTag {
    keys.index_tag(TagKind::SharedSpki, &user.0, &spki.0)
}

/// In the transaction, deletes the record by which the sharee finds the key.
pub(crate) fn delete_share(
    txn: &mut Transaction<'_>,
    info: &KeyInfo,
    user: UserId,
) -> Result<(), Denial> {
    if let Some(PlainRecord { id, version, .. }) =
        txn.load::<KeyShare>(key_user_record(info.id, user))?
    {
        txn.delete::<KeyShare>(id, version);
    }
    reachability::remove_member(txn, info, user)
}
