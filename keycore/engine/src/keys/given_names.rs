//! Application-assigned names of keys. Every user of a key can find it by them.

use keycore_wire::{GivenId, GivenNames, KeyId, KeyInfo, KeySelector, SetGivenNames};

use crate::approval::ApprovalQuery;
use crate::approval::key::KeyApproval;
use crate::denial::Denial;
use crate::keys::changes::rewrite;
use crate::keys::sharing::record_change;
use crate::keys::versions::load_lifecycle;
use crate::keys::{self, extension};
use crate::policy::{Permission, attributes};
use crate::state::Engine;
use crate::store::key_index::key_record;
use crate::store::records::PublicKeyPart;
use crate::store::seal::TagKind;
use crate::store::transaction::Transaction;
use crate::store::{name_index, user_index};

/// Sets a key's names, and returns its metadata.
pub(crate) fn set(
    engine: &Engine,
    permission: &Permission,
    request: &SetGivenNames,
    query: &ApprovalQuery<'_>,
) -> Result<KeyInfo, Denial> {
    let owner = permission.actor()?;
    engine.transact(|txn| {
        user_index::check_exists(txn, owner)?;
        let key = keys::find_own(txn, permission, &KeySelector::Id(request.key))?;
        let withheld = load_lifecycle(txn, request.key)?.withheld;
        attributes::check_modifiable(key.content.info.attributes.with(withheld))?;
        // This operation names both halves of a key pair.
        let mut extension = extension::load(txn, request.key)?;
        let public_names = core::mem::take(&mut extension.public.names);
        if load(txn, request.key)? == request.names && public_names == GivenNames::default() {
            return Ok(key.content.info);
        }
        KeyApproval::find_and_consume(txn, query, &key.content.info)?;
        put(txn, &key.content, &request.names)?;
        extension::put(txn, &key.content, &extension)?;
        record_change(txn, &key.content)?;
        // Rewrite the unchanged record to give it a new version, so that it appears in lists of
        // changes.
        rewrite(txn, &key)
    })
}

/// Returns the names of a key.
pub(crate) fn load(txn: &mut Transaction<'_>, key: KeyId) -> Result<GivenNames, Denial> {
    let found = txn.load::<GivenNames>(key_record(key))?;
    Ok(found.map(|found| found.content).unwrap_or_default())
}

/// In the transaction, replaces the names of a key.
pub(crate) fn put(
    txn: &mut Transaction<'_>,
    key: &PublicKeyPart,
    names: &GivenNames,
) -> Result<(), Denial> {
    let id = key_record(key.info.id);
    let old_version = txn.load::<GivenNames>(id)?.map(|names| names.version);
    let has_names = *names != GivenNames::default();
    match old_version {
        None if !has_names => return Ok(()),
        Some(version) if !has_names => txn.delete::<GivenNames>(id, version),
        old_version => txn.put(id, old_version, names, Vec::new(), None)?,
    }
    let owner = keys::scope(key.info.owner, key.session);
    for scope in core::iter::once(owner).chain(key.shares.iter().map(|user| user.0)) {
        index(txn, scope, key.info.id, names)?;
    }
    Ok(())
}

/// In the transaction, replaces the names by which a user or a session finds the key.
pub(crate) fn index(
    txn: &mut Transaction<'_>,
    scope: [u8; 16],
    key: KeyId,
    GivenNames { id, label }: &GivenNames,
) -> Result<(), Denial> {
    let id = id.as_ref().map(GivenId::as_bytes);
    let label = label.as_ref().map(|label| label.as_str().as_bytes());
    name_index::set(txn, TagKind::KeyGivenId, scope, key.0, id)?;
    name_index::set(txn, TagKind::KeyGivenLabel, scope, key.0, label)
}
