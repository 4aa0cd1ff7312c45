//! Restricts each RSA key to one [`UnwrapFamily`].
//!
//! The family is stored in the key's allowed mechanisms. So every use checks it, rotation and
//! backups keep it, and engines that predate families enforce it too.

use keycore_store::RecordId;
use keycore_wire::{
    Attribute, Attributes, KeyId, KeyInfo, KeySelector, ListUnwrapFamilies, MAX_PAGE, RefusalCode,
    SetUnwrapFamily, SpkiSha256, UnwrapFamilies, UnwrapFamily,
};

use crate::approval::ApprovalQuery;
use crate::approval::key::KeyApproval;
use crate::denial::Denial;
use crate::keys::versions::Version;
use crate::keys::{self, extension};
use crate::policy::Permission;
use crate::state::Engine;
use crate::store::records::{Content, KeyExtension, PublicKeyPart, SessionKeys, User};
use crate::store::transaction::Transaction;
use crate::store::{key_index, user_index};

/// Fixes the family of a key, as its owner. The key need not be modifiable, because its first
/// unwrap would have the same effect.
pub(crate) fn set(
    engine: &Engine,
    permission: &Permission,
    request: SetUnwrapFamily,
    query: &ApprovalQuery<'_>,
) -> Result<KeyInfo, Denial> {
    let owner = permission.actor()?;
    engine.transact(|txn| {
        user_index::check_exists(txn, owner)?;
        let key = keys::find_own(txn, permission, &KeySelector::Id(request.key))?;
        let info = Version::from_key(txn, key)?.key.content.info;
        if !is_rsa_unwrapping_key(&info) {
            let detail = "only an RSA key with the attribute unwrap has an unwrap family";
            return Err(Denial::new(RefusalCode::KeyNotSuitable, detail));
        }
        if fix(txn, request.key, request.family)? {
            KeyApproval::find_and_consume(txn, query, &info)?;
        }
        Ok(info)
    })
}

/// Returns the families of one of the user's keys or, for an admin, of any user's.
pub(crate) fn list(
    engine: &Engine,
    permission: &Permission,
    request: &ListUnwrapFamilies,
) -> Result<UnwrapFamilies, Denial> {
    let is_admin = permission.require_admin().is_ok();
    engine.transact(|txn| {
        let ids = match &request.key {
            KeySelector::Id(id) if is_admin => vec![*id],
            KeySelector::SpkiSha256(spki) if is_admin => find_copies(txn, *spki)?,
            selector => vec![keys::find(txn, permission, selector)?.content.info.id],
        };
        let mut reply = UnwrapFamilies::default();
        for id in ids {
            let info = load_info(txn, id)?;
            let readable = Attributes::of(&[Attribute::Decrypt, Attribute::Extractable]);
            reply.can_decrypt |= info.algorithm.is_rsa() && info.attributes.has_any(readable);
            if !is_rsa_unwrapping_key(&info) {
                continue;
            }
            let restrictions = extension::load(txn, id)?.restrictions;
            for family in UnwrapFamily::ALL {
                if family.is_allowed_by(&restrictions) && !reply.families.contains(family) {
                    reply.families.push(*family);
                }
            }
        }
        Ok(reply)
    })
}

/// In the transaction, fixes the family of a key, and returns whether that changed the key. Does
/// nothing unless it is an RSA key that unwraps.
///
/// # Errors
///
/// `MechanismNotOffered` if it has another family. This reads the store instead of the key cache,
/// so of two concurrent first uses with different families, only one commits.
pub(crate) fn fix(
    txn: &mut Transaction<'_>,
    key: KeyId,
    family: UnwrapFamily,
) -> Result<bool, Denial> {
    if !is_rsa_unwrapping_key(&load_info(txn, key)?) {
        return Ok(false);
    }
    let old = extension::load(txn, key)?;
    let restrictions = family.restrict(&old.restrictions).ok_or_else(|| {
        let detail = format!(
            "the key id:{key} does not unwrap with {family}; an RSA key has one family of \
             mechanisms, which can't be changed"
        );
        Denial::new(RefusalCode::MechanismNotOffered, detail)
    })?;
    if restrictions == old.restrictions {
        return Ok(false);
    }
    let public = key_index::load_existing(txn, key)?;
    let mut secret = keys::changes::load_secret(txn, &public)?;
    let untagged = extension::untag_secret(secret.secret, &old.restrictions);
    secret.secret = extension::tag_secret(untagged, &restrictions);
    extension::put(txn, &public.content, &KeyExtension { restrictions, ..old })?;
    // Writing the key's own records also evicts it from the cache of every replica.
    keys::put(txn, Some(public.version), &public.content, &secret)?;
    Ok(true)
}

/// Like [`fix`], for every key in the cluster that has this public key.
pub(crate) fn fix_copies(
    txn: &mut Transaction<'_>,
    spki: SpkiSha256,
    family: UnwrapFamily,
) -> Result<(), Denial> {
    find_copies(txn, spki)?.into_iter().try_for_each(|key| fix(txn, key, family).map(drop))
}

/// Finds the keys of all users and sessions that have this public key. Of a session's duplicates,
/// which only an importer of the private key can have, it finds the one that is indexed.
fn find_copies(txn: &mut Transaction<'_>, spki: SpkiSha256) -> Result<Vec<KeyId>, Denial> {
    let mut copies = Vec::new();
    for scope in [record_ids::<User>(txn)?, record_ids::<SessionKeys>(txn)?].concat() {
        let tag = keys::spki_tag(txn.keys(), &scope.0, &spki);
        let found = txn.find(&tag, |key: &PublicKeyPart| key.info.spki_sha256 == Some(spki))?;
        copies.extend(found.map(|key| key.content.info.id));
    }
    Ok(copies)
}

fn record_ids<T: Content>(txn: &mut Transaction<'_>) -> Result<Vec<RecordId>, Denial> {
    let mut ids = Vec::new();
    loop {
        let page = txn.scan::<T>(None, ids.last().copied(), MAX_PAGE.into())?;
        if page.is_empty() {
            return Ok(ids);
        }
        ids.extend(page.iter().map(|record| record.id));
    }
}

/// Returns a key's properties, with the usages that are withheld while it is disabled.
fn load_info(txn: &mut Transaction<'_>, key: KeyId) -> Result<KeyInfo, Denial> {
    let key = key_index::load_existing(txn, key)?;
    Ok(Version::from_key(txn, key)?.key.content.info)
}

fn is_rsa_unwrapping_key(key: &KeyInfo) -> bool {
    key.algorithm.is_rsa() && key.attributes.has(Attribute::Unwrap)
}
