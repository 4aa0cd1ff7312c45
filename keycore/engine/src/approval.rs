//! M of N: checks that enough users approved an operation before it is executed. `quorum.rs`
//! collects the approvals.
//!
//! Only this module can construct an [`Approval`], which `policy/permission.rs` requires wherever
//! the permission table requires approvals. The same holds for a [`KeyApproval`](key::KeyApproval),
//! which is required to access a key's secret material.

pub(crate) mod key;
pub(crate) mod reachability;
pub(crate) mod revocations;

use core::time::Duration;
use std::cell::RefCell;

use keycore_store::{IndexTag, RecordId};
use keycore_wire::{
    QuorumRules, QuorumService, QuorumTokenId, RefusalCode, Request, Role, UserId, UserName,
};

use crate::crypto::private_key::{sha256, spki_sha256};
use crate::denial::Denial;
use crate::options::Now;
use crate::session::{Caller, Session};
use crate::store::read::PlainRecord;
use crate::store::records::{QuorumProposal, QuorumSettings, Revocation, SINGLETON_ID, User};
use crate::store::seal::{SealingKeys, TagKind};
use crate::store::snapshot::user_record;
use crate::store::transaction::{Transact, Transaction};
use crate::store::user_index;

/// Maximum number of proposals at a time, in the whole cluster.
pub(crate) const MAX_PROPOSALS: usize = 256;

/// Maximum lifetime of a token.
const MAX_TOKEN_LIFETIME: Duration = Duration::from_secs(86_400);

/// A request whose approvals are to be looked up.
pub(crate) struct ApprovalQuery<'a> {
    /// The engine whose store has the approvals.
    pub(crate) engine: &'a dyn Transact,
    pub(crate) request: &'a Request<'a>,
    pub(crate) caller: &'a Caller,
    pub(crate) now: Now,
    /// The audit note that names the approvers of a key operation, set once they are known.
    pub(crate) approved: RefCell<Option<String>>,
    /// The entries of the uploaded message, if it is a revocation list that needs approvals.
    pub(crate) uploaded_list: RefCell<Option<revocations::Serials>>,
    /// Whether this is a dry run. A dry run ignores all approvals, so that it changes nothing.
    pub(crate) is_dry_run: bool,
}

/// Proof that an operation has enough approvals, or needs none. Only this module constructs it.
pub(crate) struct Approval {
    service: QuorumService,
    now: Now,
    proposal: Option<RecordId>,
    approvers: Vec<UserName>,
    is_dry_run: bool,
}

impl Approval {
    /// Finds the approvals of an operation, and checks that they are enough.
    pub(crate) fn find(service: QuorumService, query: &ApprovalQuery<'_>) -> Result<Self, Denial> {
        let &ApprovalQuery { engine, request, caller, now, is_dry_run, .. } = query;
        engine.transact(|txn| {
            let settings = settings(txn)?;
            let mut approval =
                Self { service, now, proposal: None, approvers: Vec::new(), is_dry_run };
            if settings.required_approvals(service) > 1 && !is_dry_run {
                let session = caller.session.as_ref().ok_or_else(Denial::not_logged_in)?;
                if let Request::UserCreate(create) = request
                    && user_index::was_created(txn, session.user, create)?
                {
                    // This is a retry of an executed request. It gets the same reply, and creates
                    // nothing.
                    return Ok(approval);
                }
                let operation = sha256(approval_text(request).as_bytes());
                let tag = operation_tag(txn.keys(), session, &operation);
                let found =
                    txn.find(&tag, |found: &QuorumProposal| found.operation == operation)?;
                let Some(found) = found else {
                    let all = txn.scan::<QuorumProposal>(None, None, 2 * MAX_PROPOSALS)?;
                    let all = all.into_iter().map(|found| (found.id, found.content));
                    return Err(not_proposed_in_session(txn, all, session, &operation, now));
                };
                approval.approvers = check_approvals(txn, &found, &settings, now)?;
                approval.proposal = Some(found.id);
            }
            Ok(approval)
        })
    }

    /// Consumes the approvals by deleting the proposal, in the transaction that executes the
    /// operation. Refuses if they no longer suffice.
    pub(crate) fn consume(&self, txn: &mut Transaction<'_>) -> Result<(), Denial> {
        if self.is_dry_run {
            return Err(required("this is a dry run"));
        }
        let settings = settings(txn)?;
        let Some(id) = self.proposal else {
            return match settings.required_approvals(self.service) {
                ..=1 => Ok(()),
                _ => Err(required("the required number of approvals has increased")),
            };
        };
        let found =
            txn.load::<QuorumProposal>(id)?.ok_or_else(|| required("the token was used"))?;
        check_approvals(txn, &found, &settings, self.now)?;
        txn.delete::<QuorumProposal>(found.id, found.version);
        Ok(())
    }

    /// Returns the names of the approvers, for the audit log.
    pub(crate) fn audit_note(&self) -> Option<String> {
        let token = QuorumTokenId(self.proposal?.0);
        let names: Vec<_> = self.approvers.iter().map(UserName::as_str).collect();
        Some(format!("approved by {} (token {token})", names.join(", ")))
    }
}

impl QuorumSettings {
    /// Returns how many approvals a service requires; 1 means none.
    pub(crate) fn required_approvals(&self, service: QuorumService) -> u8 {
        match service {
            QuorumService::User => self.user,
            QuorumService::Cluster => self.cluster,
            QuorumService::Quorum => self.quorum,
            // These thresholds are stored per key.
            QuorumService::KeyManagement | QuorumService::KeyUsage => 1,
        }
    }

    /// Returns the highest number of approvals that a service of the cluster requires.
    pub(crate) fn max_required_approvals(&self) -> u8 {
        QuorumService::CLUSTER_WIDE
            .map(|service| self.required_approvals(service))
            .into_iter()
            .max()
            .unwrap_or(1)
    }

    /// Returns these settings for a reply.
    pub(crate) fn rules(&self, approvers: usize) -> QuorumRules {
        QuorumRules {
            user: self.user,
            cluster: self.cluster,
            quorum: self.quorum,
            timeout_secs: self.timeout_secs,
            self_approval: self.self_approval,
            approvers: u32::try_from(approvers).unwrap_or(u32::MAX),
        }
    }
}

impl Default for QuorumSettings {
    fn default() -> Self {
        Self { user: 1, cluster: 1, quorum: 1, timeout_secs: 600, self_approval: false }
    }
}

/// Returns the cluster's quorum settings.
pub(crate) fn settings(txn: &mut Transaction<'_>) -> Result<QuorumSettings, Denial> {
    Ok(txn.load::<QuorumSettings>(SINGLETON_ID)?.map(|stored| stored.content).unwrap_or_default())
}

/// Checks that a proposal is still valid. It becomes invalid when it expires, its proposer is
/// deleted, or the session that created it ends.
pub(crate) fn check_still_valid(
    txn: &mut Transaction<'_>,
    proposal: &QuorumProposal,
    now: Now,
) -> Result<(), Denial> {
    let invalid = |reason| Err(Denial::new(RefusalCode::NotFound, "no such token").because(reason));
    if !now.is_before(proposal.expires_at, MAX_TOKEN_LIFETIME) {
        return invalid("it expired");
    }
    if txn.load::<Revocation>(RecordId(proposal.session))?.is_some() {
        return invalid("its proposer logged out");
    }
    match txn.load::<User>(user_record(proposal.proposer))? {
        Some(_) => Ok(()),
        None => invalid("its proposer was deleted"),
    }
}

/// Returns the approvers whose signatures count: those who pass `may_approve`, have `role`, and
/// still have the key that they signed with.
pub(crate) fn approvers(
    txn: &mut Transaction<'_>,
    proposal: &QuorumProposal,
    settings: &QuorumSettings,
    role: Role,
    may_approve: impl Fn(UserId) -> bool,
) -> Result<Vec<UserName>, Denial> {
    let mut names = Vec::new();
    for (user, signed_with) in &proposal.approvals {
        let is_own = *user == proposal.proposer && !settings.self_approval;
        if is_own || !may_approve(*user) {
            continue;
        }
        let Some(user) = txn.load::<User>(user_record(*user))? else { continue };
        let key = user.content.approval_key.as_ref().map(|key| spki_sha256(&key.0));
        if user.content.role == role && key == Some(*signed_with) {
            names.push(user.content.name);
        }
    }
    Ok(names)
}

/// Returns the approvers of an operation on the cluster, who are admins.
pub(crate) fn approving_admins(
    txn: &mut Transaction<'_>,
    proposal: &QuorumProposal,
    settings: &QuorumSettings,
) -> Result<Vec<UserName>, Denial> {
    approvers(txn, proposal, settings, Role::Admin, |_| true)
}

/// Returns the approvers, if they are enough and the proposal is still valid.
pub(crate) fn check_approvals(
    txn: &mut Transaction<'_>,
    found: &PlainRecord<QuorumProposal>,
    settings: &QuorumSettings,
    now: Now,
) -> Result<Vec<UserName>, Denial> {
    if check_still_valid(txn, &found.content, now).is_err() {
        return Err(required("its token is no longer valid"));
    }
    let names = approving_admins(txn, &found.content, settings)?;
    if names.len() < usize::from(settings.required_approvals(found.content.service)) {
        return Err(required("too few approvals"));
    }
    Ok(names)
}

/// Returns the text that approvers read and sign: the operation and its arguments, one per line.
pub(crate) fn approval_text(request: &Request<'_>) -> String {
    request.approval().print(sha256)
}

/// Returns the tag by which the proposal of an operation is found, in the session that made it.
pub(crate) fn operation_tag(
    keys: &SealingKeys,
    session: &Session,
    operation: &[u8; 32],
) -> IndexTag {
    keys.index_tag(TagKind::QuorumOperation, &session.id, operation)
}

/// Returns the `QuorumRequired` denial. `reason` goes to the audit log only.
pub(crate) fn required(reason: &'static str) -> Denial {
    Denial::new(RefusalCode::QuorumRequired, "Quorum approval is required for this operation")
        .because(reason)
}

/// Returns the denial for when this session has not proposed the operation. If the user proposed it
/// in another session, the refusal names that token.
pub(crate) fn not_proposed_in_session(
    txn: &mut Transaction<'_>,
    mut proposals: impl Iterator<Item = (RecordId, QuorumProposal)>,
    session: &Session,
    operation: &[u8; 32],
    now: Now,
) -> Denial {
    let in_other_session = proposals.find(|(_, proposal)| {
        proposal.proposer == session.user
            && proposal.operation == *operation
            && check_still_valid(txn, proposal, now).is_ok()
    });
    let Some((id, _)) = in_other_session else { return required("no token") };
    let detail = format!(
        "Quorum approval is required for this operation: its token {} belongs to another login of \
         yours, and only that one can use it; propose the operation again in this one",
        QuorumTokenId(id.0)
    );
    Denial::new(RefusalCode::QuorumRequired, detail)
}

#[cfg(test)]
mod tests;
