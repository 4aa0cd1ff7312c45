//! Changes of existing keys.

use keycore_wire::{Attribute, AttributeChange, KeyInfo, KeySelector, KeyState, SetAttribute};

use crate::approval::ApprovalQuery;
use crate::approval::key::KeyApproval;
use crate::denial::Denial;
use crate::keys;
use crate::keys::sharing::record_change;
use crate::keys::states::pending_deletion;
use crate::keys::versions::Version;
use crate::options::RsaPurposes;
use crate::policy::{Permission, attributes};
use crate::state::Engine;
use crate::store::read::PlainRecord;
use crate::store::records::{PublicKeyPart, SecretKeyPart};
use crate::store::transaction::Transaction;
use crate::store::{key_index, user_index};

/// Changes an attribute or the label of a key, as its owner.
pub(crate) fn set_attribute(
    engine: &Engine,
    permission: &Permission,
    request: &SetAttribute,
    query: &ApprovalQuery<'_>,
) -> Result<KeyInfo, Denial> {
    let owner = permission.actor()?;
    engine.transact(|txn| {
        user_index::check_exists(txn, owner)?;
        let key = keys::find_own(txn, permission, &KeySelector::Id(request.key))?;
        let mut version = Version::from_key(txn, key)?;
        // The scheduled deletion would destroy the key despite the attribute.
        if matches!(version.lifecycle.state, KeyState::PendingDeletion { .. })
            && request.change == AttributeChange::Set(Attribute::Destroyable, false)
        {
            return Err(pending_deletion());
        }
        let key = &mut version.key;
        let info = &mut key.content.info;
        attributes::check_modifiable(info.attributes)?;
        let is_unchanged = match &request.change {
            AttributeChange::Set(attribute, on) => info.attributes.has(*attribute) == *on,
            AttributeChange::Label(label) => info.label == *label,
        };
        match &request.change {
            AttributeChange::Set(attribute, on) => {
                attributes::check_change(info.attributes, *attribute, *on, false)?;
                info.attributes = info.attributes.set(*attribute, *on);
            }
            AttributeChange::Label(label) => {
                if info.label != *label {
                    keys::check_label(txn, &key.content, label)?;
                }
                key.content.info.label = label.clone();
            }
        }
        // Usages can only be removed, so a key signs and decrypts only if it was created with both.
        let KeyInfo { algorithm, attributes, .. } = key.content.info;
        attributes::check_compatible(algorithm, attributes, RsaPurposes::SignAndDecrypt)?;
        if is_unchanged {
            return Ok(version.key.content.info);
        }
        KeyApproval::find_and_consume(txn, query, &key.content.info)?;
        record_change(txn, &key.content)?;
        version.write(txn)
    })
}

/// Sets or removes `trusted` on any key, as an admin.
pub(crate) fn set_trusted(
    engine: &Engine,
    permission: &Permission,
    request: &SetAttribute,
) -> Result<KeyInfo, Denial> {
    let admin = permission.actor()?;
    engine.transact(|txn| {
        user_index::check_exists(txn, admin)?;
        let mut key = key_index::load_existing(txn, request.key)?;
        let AttributeChange::Set(attribute, on) = request.change else {
            return Err(Denial::permission());
        };
        attributes::check_change(key.content.info.attributes, attribute, on, true)?;
        key.content.info.attributes = key.content.info.attributes.set(attribute, on);
        rewrite(txn, &key)
    })
}

/// In the transaction, writes both records of a key that was changed.
pub(crate) fn rewrite(
    txn: &mut Transaction<'_>,
    key: &PlainRecord<PublicKeyPart>,
) -> Result<KeyInfo, Denial> {
    let secret = load_secret(txn, key)?;
    keys::put(txn, Some(key.version), &key.content, &secret)?;
    Ok(key.content.info.clone())
}

/// Returns the secret record that was written together with `key`.
pub(super) fn load_secret(
    txn: &mut Transaction<'_>,
    key: &PlainRecord<PublicKeyPart>,
) -> Result<SecretKeyPart, Denial> {
    let secret = txn.load::<SecretKeyPart>(key.id)?;
    let secret = secret.filter(|secret| secret.version == key.version);
    let secret =
        secret.ok_or_else(|| Denial::internal("a key's public and secret records do not match"))?;
    Ok(secret.content)
}
