//! Approvals to use or change a single key. The key's users give them, and its own thresholds
//! determine how many are needed.
//!
//! The thresholds are part of the key, so using a key that needs no approvals costs one comparison.
//! Otherwise the proposal is found before the key is used, and deleted before the result is
//! returned. If the result is stored, both happen in one transaction.

use keycore_store::{GroupTag, RecordId};
use keycore_wire::{KeyId, KeyInfo, QuorumService, QuorumTokenId, Request, Role, UserId, UserName};

use crate::approval::revocations::Serials;
use crate::approval::{
    ApprovalQuery, approval_text, approvers, check_still_valid, not_proposed_in_session,
    operation_tag, required, settings,
};
use crate::crypto::private_key::sha256;
use crate::denial::Denial;
use crate::store::key_index;
use crate::store::records::{KeyProposal, PublicKeyPart, QuorumProposal, QuorumSettings};
use crate::store::seal::{SealingKeys, TagKind};
use crate::store::transaction::Transaction;

/// Maximum number of proposals about keys that one user has at a time, so that no user can use up
/// the cluster's limit.
pub(crate) const MAX_USER_PROPOSALS: usize = 16;

/// Returns which of a key's thresholds applies to an operation; see the table in docs/quorum.md.
pub(crate) fn service_of(request: &Request<'_>) -> Option<QuorumService> {
    request.action(None).rule().approvals.filter(|service| service.is_per_key())
}

/// Like [`service_of`], for one of the operation's keys.
///
/// Some changes would let the owner do without the usage quorum afterwards: a new sharee approves,
/// a wrapped key comes back without quorums, and an imported version is known to its importer. They
/// need the higher of the key's thresholds.
pub(crate) fn service_for(request: &Request<'_>, key: &KeyInfo) -> Option<QuorumService> {
    let avoids_usage_quorum = match request {
        Request::ShareKey(_) => true,
        Request::WrapKey(wrap) => wrap.key == key.id,
        Request::WrapKeyFor(wrap) => wrap.key == key.id,
        Request::AddKeyVersion(add) => add.material.is_some(),
        _ => false,
    };
    if avoids_usage_quorum && key.quorum_usage > key.quorum_management {
        return Some(QuorumService::KeyUsage);
    }
    service_of(request)
}

/// Whether an operation on a key needs approvals.
pub(crate) fn needs_approval(request: &Request<'_>, key: &KeyInfo) -> bool {
    // Most keys need no approvals, whatever the operation is.
    key.quorum_usage.max(key.quorum_management) > 1
        && service_for(request, key).is_some_and(|service| required_approvals(key, service) > 1)
}

/// Proof that an operation on keys has enough approvals, or needs none. Only this module can
/// construct it, and it is required to access a key's secret material.
pub(crate) struct KeyApproval {
    keys: Vec<KeyId>,
    proposal: Option<RecordId>,
}

impl KeyApproval {
    /// Finds the approvals of an operation, if it needs any.
    ///
    /// # Errors
    ///
    /// `QuorumRequired`.
    pub(crate) fn find(query: &ApprovalQuery<'_>, key: &KeyInfo) -> Result<Self, Denial> {
        if needs_approval(query.request, key) {
            query.engine.transact(|txn| Self::find_in(txn, query, key))
        } else {
            Ok(Self { keys: Vec::new(), proposal: None })
        }
    }

    /// Finds and consumes the approvals, in the transaction that changes the key.
    pub(crate) fn find_and_consume(
        txn: &mut Transaction<'_>,
        query: &ApprovalQuery<'_>,
        key: &KeyInfo,
    ) -> Result<(), Denial> {
        if needs_approval(query.request, key) {
            Self::find_in(txn, query, key)?.consume(txn, query)
        } else {
            Ok(())
        }
    }

    fn find_in(
        txn: &mut Transaction<'_>,
        query: &ApprovalQuery<'_>,
        key: &KeyInfo,
    ) -> Result<Self, Denial> {
        if query.is_dry_run {
            return Err(required("this is a dry run"));
        }
        let session = query.caller.session.as_ref().ok_or_else(Denial::not_logged_in)?;
        let operation = sha256(approval_text(query.request).as_bytes());
        let tag = operation_tag(txn.keys(), session, &operation);
        let found = txn.find(&tag, |found: &KeyProposal| found.proposal.operation == operation)?;
        let Some(found) = found else {
            let group = proposer_group(txn.keys(), session.user);
            let user_proposals =
                txn.scan::<KeyProposal>(Some(&group), None, 2 * MAX_USER_PROPOSALS)?;
            let user_proposals =
                user_proposals.into_iter().map(|found| (found.id, found.content.proposal));
            return Err(not_proposed_in_session(
                txn,
                user_proposals,
                session,
                &operation,
                query.now,
            ));
        };
        let approval = Self { keys: vec![key.id], proposal: Some(found.id) };
        approval.check_approvals(txn, &found.content.proposal, query)?;
        Ok(approval)
    }

    /// Adds the approvals for another key of the same operation. Both have the same proposal.
    pub(crate) fn and(mut self, other: Self) -> Self {
        self.keys.extend(other.keys);
        self.proposal = self.proposal.or(other.proposal);
        self
    }

    /// Consumes the approvals. Checks them again, because they may have been used or withdrawn
    /// since.
    pub(crate) fn consume(
        &self,
        txn: &mut Transaction<'_>,
        query: &ApprovalQuery<'_>,
    ) -> Result<(), Denial> {
        let Some(id) = self.proposal else { return Ok(()) };
        let found = txn.load::<KeyProposal>(id)?.ok_or_else(|| required("the token was used"))?;
        let names = self.check_approvals(txn, &found.content.proposal, query)?;
        let list = match query.request {
            Request::Sign(sign) => Serials::from_message(sign.message),
            Request::SignData(sign) if !sign.prehashed => Serials::from_message(sign.data),
            _ => query.uploaded_list.borrow().clone(),
        };
        if let Some((list, key)) = list.zip(self.keys.first()) {
            list.record(txn, *key, &found.content.proposal.text)?;
        }
        txn.delete::<KeyProposal>(found.id, found.version);
        let names: Vec<_> = names.iter().map(UserName::as_str).collect();
        let audit_note =
            format!("approved by {} (token {})", names.join(", "), QuorumTokenId(id.0));
        *query.approved.borrow_mut() = Some(audit_note);
        Ok(())
    }

    /// Consumes the approvals in a separate transaction, before the result is returned.
    pub(crate) fn consume_now(&self, query: &ApprovalQuery<'_>) -> Result<(), Denial> {
        match self.proposal {
            Some(_) => query.engine.transact(|txn| self.consume(txn, query)),
            None => Ok(()),
        }
    }

    /// Returns the approvers, if they are enough for each key and the proposal is still valid.
    fn check_approvals(
        &self,
        txn: &mut Transaction<'_>,
        proposal: &QuorumProposal,
        query: &ApprovalQuery<'_>,
    ) -> Result<Vec<UserName>, Denial> {
        if check_still_valid(txn, proposal, query.now).is_err() {
            return Err(required("its token is no longer valid"));
        }
        let settings = settings(txn)?;
        let mut all_names = Vec::new();
        for key in &self.keys {
            let key = key_index::load_existing(txn, *key)?.content;
            let names = approving_users(txn, proposal, &key, &settings)?;
            let service = service_for(query.request, &key.info).unwrap_or(proposal.service);
            if names.len() < usize::from(required_approvals(&key.info, service)) {
                return Err(required("too few approvals"));
            }
            all_names.extend(names);
        }
        all_names.sort_unstable();
        all_names.dedup();
        Ok(all_names)
    }
}

/// Returns the approvers of an operation on a key, who are its users.
pub(crate) fn approving_users(
    txn: &mut Transaction<'_>,
    proposal: &QuorumProposal,
    key: &PublicKeyPart,
    settings: &QuorumSettings,
) -> Result<Vec<UserName>, Denial> {
    approvers(txn, proposal, settings, Role::CryptoUser, |user| may_use(key, user))
}

/// Whether the user may use the key, and so approve operations on it.
pub(crate) fn may_use(key: &PublicKeyPart, user: UserId) -> bool {
    key.info.owner == user || key.shares.contains(&user)
}

/// Returns how many approvals the key requires.
pub(crate) fn required_approvals(key: &KeyInfo, service: QuorumService) -> u8 {
    match service {
        QuorumService::KeyManagement => key.quorum_management,
        QuorumService::KeyUsage => key.quorum_usage,
        QuorumService::User | QuorumService::Cluster | QuorumService::Quorum => 1,
    }
}

/// Returns the group of all proposals about keys by this user.
pub(crate) fn proposer_group(keys: &SealingKeys, proposer: UserId) -> GroupTag {
    keys.group_tag(TagKind::KeyProposer, &proposer.0)
}
