//! Checks that a quorum can be reached with the existing approvers: when a threshold is set, when a
//! key is created, and before an approver is deleted.
//!
//! For keys it assumes that proposers can't approve their own proposals, whatever the cluster's
//! policy is. So no key becomes unusable when self-approval is turned off.

use keycore_store::RecordId;
use keycore_wire::{KeyId, KeyInfo, RefusalCode, Role, UserId};

use crate::approval::settings;
use crate::denial::Denial;
use crate::store::key_index::{self, key_user_record};
use crate::store::read::PlainRecord;
use crate::store::records::{KeyMember, PublicKeyPart, QuorumSettings, User};
use crate::store::seal::TagKind;
use crate::store::snapshot::user_record;
use crate::store::transaction::Transaction;
use crate::store::user_index::admins;

/// Number of records read at a time.
const PAGE_SIZE: usize = 64;

/// The loss of an approver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ApproverLoss {
    /// The user may no longer use the key.
    User(UserId),
    /// The user has no registered key any more.
    ApprovalKey(UserId),
}

/// Checks that the owner and the other users of a key suffice as approvers, also after `loss`.
///
/// # Errors
///
/// `QuorumUnreachable`.
pub(crate) fn check_key(
    txn: &mut Transaction<'_>,
    key: &PublicKeyPart,
    loss: Option<ApproverLoss>,
) -> Result<(), Denial> {
    let info = &key.info;
    if !needs_approval(info) {
        return Ok(());
    }
    let owner = can_approve(txn, info.owner, loss)?;
    let mut sharees = Vec::with_capacity(key.shares.len());
    for &user in &key.shares {
        if loss != Some(ApproverLoss::User(user)) {
            sharees.push(can_approve(txn, user, loss)?);
        }
    }
    check(info, owner, &sharees)
}

/// Checks the key's thresholds. `owner` and `sharees` are true for those who have registered an
/// approval key.
fn check(info: &KeyInfo, owner: bool, sharees: &[bool]) -> Result<(), Denial> {
    // Only the owner proposes changes of the key; each of its users can propose to use it.
    let management_approvers = count(sharees);
    let all_can_approve = owner && sharees.iter().all(|can_approve| *can_approve);
    let usage_approvers =
        (usize::from(owner) + count(sharees)).saturating_sub(usize::from(all_can_approve));
    for (needed, reachable, action) in [
        (info.quorum_management, management_approvers, "change"),
        (info.quorum_usage, usage_approvers, "use"),
    ] {
        let needed = usize::from(needed);
        if needed > 1 && reachable < needed {
            let detail = format!(
                "{needed} approvals would be needed to {action} the key {}, and {reachable} \
                 are possible: share it with more users who registered keys for approvals \
                 first",
                info.label
            );
            return Err(Denial::new(RefusalCode::QuorumUnreachable, detail));
        }
    }
    Ok(())
}

/// Checks all keys that a user may use and that require approvals: each must have enough approvers
/// after the loss.
pub(crate) fn check_keys_of(
    txn: &mut Transaction<'_>,
    user: UserId,
    loss: ApproverLoss,
) -> Result<(), Denial> {
    let mut after = None;
    loop {
        let group = txn.keys().group_tag(TagKind::KeyMember, &user.0);
        let page = txn.scan::<KeyMember>(Some(&group), after, PAGE_SIZE)?;
        for member in &page {
            if let Some(key) = key_index::load(txn, member.content.key)? {
                check_key(txn, &key.content, Some(loss))?;
            }
        }
        match page.last() {
            Some(last) if page.len() == PAGE_SIZE => after = Some(last.id),
            _ => return Ok(()),
        }
    }
}

/// In the transaction, records that a user may use a key that requires approvals, so that the key
/// is checked before the user is deleted.
pub(crate) fn add_member(
    txn: &mut Transaction<'_>,
    key: &KeyInfo,
    user: UserId,
) -> Result<(), Denial> {
    if !needs_approval(key) {
        return Ok(());
    }
    let group = txn.keys().group_tag(TagKind::KeyMember, &user.0);
    txn.put(
        member_record(key.id, user),
        None,
        &KeyMember { key: key.id, user },
        Vec::new(),
        Some(group),
    )
}

/// In the transaction, deletes the record written by [`add_member`].
pub(crate) fn remove_member(
    txn: &mut Transaction<'_>,
    key: &KeyInfo,
    user: UserId,
) -> Result<(), Denial> {
    if needs_approval(key)
        && let Some(PlainRecord { id, version, .. }) =
            txn.load::<KeyMember>(member_record(key.id, user))?
    {
        txn.delete::<KeyMember>(id, version);
    }
    Ok(())
}

fn needs_approval(key: &KeyInfo) -> bool {
    key.quorum_management > 1 || key.quorum_usage > 1
}

fn can_approve(
    txn: &mut Transaction<'_>,
    user: UserId,
    loss: Option<ApproverLoss>,
) -> Result<bool, Denial> {
    let found = txn.load::<User>(user_record(user))?;
    let can_approve = found.is_some_and(|user| {
        user.content.role == Role::CryptoUser && user.content.approval_key.is_some()
    });
    Ok(can_approve && loss != Some(ApproverLoss::ApprovalKey(user)))
}

fn count(approvers: &[bool]) -> usize {
    approvers.iter().filter(|can_approve| **can_approve).count()
}

fn member_record(key: KeyId, user: UserId) -> RecordId {
    key_user_record(key, user)
}

/// Checks that the cluster still has enough approvers without the admin `removed`.
pub(crate) fn check_reachable_without(
    txn: &mut Transaction<'_>,
    removed: UserId,
) -> Result<(), Denial> {
    let settings = settings(txn)?;
    let admins: Vec<_> = admins(txn)?
        .iter()
        .filter(|admin| admin.id.0 != removed.0)
        .map(|admin| admin.content.approval_key.is_some())
        .collect();
    check_reachable(&admins, &settings)
}

/// Checks that some admin can collect the highest number of approvals. `admins` has one entry per
/// admin, which is true if the admin has registered an approval key.
pub(crate) fn check_reachable(admins: &[bool], settings: &QuorumSettings) -> Result<(), Denial> {
    let needed = usize::from(settings.max_required_approvals());
    let signers = admins.iter().filter(|can_approve| **can_approve).count();
    let can_propose = |can_approve: &bool| settings.self_approval || !can_approve;
    let reachable =
        if admins.iter().any(can_propose) { signers } else { signers.saturating_sub(1) };
    if needed > 1 && reachable < needed {
        return Err(Denial::new(
            RefusalCode::QuorumUnreachable,
            format!(
                "{needed} approvals would be needed, and {reachable} are possible: register \
                 more keys first"
            ),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
