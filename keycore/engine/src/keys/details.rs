//! Reads keys with their metadata, and changes several properties of a key in one transaction.

use keycore_wire::{
    Attribute, ChangeKey, GivenNames, KeyDetails, KeyDetailsPage, KeyId, KeyMetadata, KeySelector,
    KeyState, ListNamedKeys, NamedKey, RefusalCode, UserId,
};

use crate::approval::ApprovalQuery;
use crate::approval::key::KeyApproval;
use crate::denial::Denial;
use crate::keys::named_list::{self, Viewer};
use crate::keys::sharing::record_change;
use crate::keys::states::pending_deletion;
use crate::keys::versions::Version;
use crate::keys::{self, extension, given_names, session_keys};
use crate::options::RsaPurposes;
use crate::policy::{Permission, attributes};
use crate::state::Engine;
use crate::store::transaction::Transaction;
use crate::store::user_index;

/// Returns one of the user's own keys.
pub(crate) fn get(
    engine: &Engine,
    permission: &Permission,
    key: KeyId,
) -> Result<KeyDetails, Denial> {
    engine.transact(|txn| {
        let key = keys::find_own(txn, permission, &KeySelector::Id(key))?.content;
        let names = given_names::load(txn, key.info.id)?;
        add_metadata(txn, key.info.owner, NamedKey { info: key.info, names, spki: key.spki })
    })
}

/// Returns a page of the keys that a user may use.
pub(crate) fn list(
    engine: &Engine,
    user: UserId,
    session: Option<[u8; 16]>,
    request: &ListNamedKeys,
) -> Result<KeyDetailsPage, Denial> {
    let viewer = Viewer { user, session, finds_public_names: true };
    let (page, revision, total) =
        named_list::list_as(engine, viewer, request, |txn, key| add_metadata(txn, user, key))?;
    Ok(KeyDetailsPage { keys: page.entries, more: page.more, revision, total })
}

/// Applies all changes of a request, or none.
pub(crate) fn change(
    engine: &Engine,
    permission: &Permission,
    request: &ChangeKey,
    query: &ApprovalQuery<'_>,
) -> Result<KeyDetails, Denial> {
    let owner = permission.actor()?;
    if request.on.has_any(request.off) {
        return Err(attributes::invalid("an attribute can't be turned both on and off"));
    }
    engine.transact(|txn| {
        user_index::check_exists(txn, owner)?;
        let key = keys::find_own(txn, permission, &KeySelector::Id(request.key))?;
        let mut version = Version::from_key(txn, key)?;
        let old_names = given_names::load(txn, request.key)?;
        let old_extension = extension::load(txn, request.key)?;
        let old_flags = version.info().attributes;

        let flags = old_flags.with(request.on).without(request.off);
        let mut private = KeyMetadata::default();
        (private.names, private.attributes) = (old_names.clone(), old_extension.attributes.clone());
        private.merge(&request.private);
        let mut extension = old_extension.clone();
        extension.attributes = private.attributes;
        extension.public.merge(&request.public);
        extension.usage.retain(|option| !request.revoke.contains(option));
        // A proposal is checked only up to the lookup of its approvals.
        extension::check_limits(&extension)?;
        let session = version.key.content.session.filter(|_| request.keep_as.is_some());
        // A retry finds the key permanent, with this label.
        if session.is_none()
            && request.keep_as.as_ref().is_some_and(|label| *label != version.info().label)
        {
            return Err(Denial::new(RefusalCode::AttributeFixed, "the key is permanent"));
        }

        let changes_private = flags != old_flags
            || private.names != old_names
            || extension.attributes != old_extension.attributes
            || extension.usage != old_extension.usage
            || session.is_some();
        if changes_private {
            attributes::check_modifiable(old_flags)?;
            check_flags(&version, request)?;
        } else if extension == old_extension {
            return Ok(());
        }
        KeyApproval::find_and_consume(txn, query, version.info())?;

        let key = &mut version.key.content;
        key.info.attributes = flags;
        if let (Some(session), Some(label)) = (session, &request.keep_as) {
            session_keys::make_permanent(txn, key, session, label)?;
            given_names::index(txn, session, request.key, &GivenNames::default())?;
        }
        if session.is_some() || private.names != old_names {
            given_names::put(txn, key, &private.names)?;
        }
        extension::put(txn, key, &extension)?;
        record_change(txn, key)?;
        version.write(txn).map(drop)
    })?;
    get(engine, permission, request.key)
}

/// Checks that the owner may change the attributes as requested.
fn check_flags(version: &Version, request: &ChangeKey) -> Result<(), Denial> {
    let old = version.info().attributes;
    // The scheduled deletion would destroy the key despite the attribute.
    if matches!(version.lifecycle.state, KeyState::PendingDeletion { .. })
        && request.off.has(Attribute::Destroyable)
    {
        return Err(pending_deletion());
    }
    for attribute in request.on.without(old).with(request.off.and(old)).iter() {
        attributes::check_change(old, attribute, request.on.has(attribute), false)?;
    }
    let new = old.with(request.on).without(request.off);
    // Usages can only be removed, so a key signs and decrypts only if it was created with both.
    attributes::check_compatible(version.info().algorithm, new, RsaPurposes::SignAndDecrypt)
}

fn add_metadata(
    txn: &mut Transaction<'_>,
    user: UserId,
    key: NamedKey,
) -> Result<KeyDetails, Denial> {
    let extension = extension::load(txn, key.info.id)?;
    let public = if key.info.owner == user { extension.public } else { KeyMetadata::default() };
    Ok(KeyDetails { key, attributes: extension.attributes, public, usage: extension.usage })
}
