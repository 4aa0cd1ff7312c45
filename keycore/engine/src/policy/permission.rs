//! Permissions: proof that the table of operations allows a request. The table is
//! `keycore/wire/src/message/operations.rs`, with the columns *who may* and *approvals*.
//!
//! A [`Permission`] can only be constructed in this file, by [`authorize`] followed by
//! [`Authorized::approve`]. Functions that use a key or change a user require one, and take the
//! acting user from it. So keys are always looked up for the user who was authorized. The file has
//! no submodules except its tests, because they could construct permissions too.
//!
//! The one exception is [`Permission::for_renewal`], which acts for the owner of the sites' CA.

use crate::approval::{Approval, ApprovalQuery};
use crate::denial::Denial;
use crate::policy::renewal::Renewal;
use crate::session::{Principal, Session};
use crate::store::transaction::Transaction;
use keycore_wire::{Action, QuorumService, Role, UserId};

/// The sender of a request, classified as in the table's columns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Requester {
    /// A client without a login: anybody who can open the socket.
    Anonymous,
    /// The first admin of a cluster that has no users yet. This admin has no password to log in
    /// with. The request that sets the password also makes the user an admin.
    PreOfficer,
    /// A user who is logged in.
    User(Principal),
}

impl Requester {
    /// Classifies the sender of a request for `action`. `principal` is the logged-in user, if any.
    /// The operation checks in its transaction whether the cluster still has a pre-officer
    /// (`lifecycle.rs`, `identity.rs`).
    pub(crate) fn new(action: Action, principal: Option<Principal>) -> Self {
        let rule = action.rule();
        match principal {
            Some(principal) => Self::User(principal),
            // `rule.nobody` means that the operation is allowed without a login.
            None if rule.pre_officer && !rule.nobody => Self::PreOfficer,
            None => Self::Anonymous,
        }
    }
}

/// Proof that the table allows the operation. The approvals are not checked yet.
pub(crate) struct Authorized {
    requester: Requester,
    approvals: Option<QuorumService>,
}

/// Proof that the acting user may do the operation, and that it has all approvals that it needs.
pub(crate) struct Permission {
    requester: Requester,
    approval: Option<Approval>,
}

/// Whether a client whose session ended may still perform `action` as an anonymous client. Some
/// actions are refused anyway, so that the client learns that it is logged out: listing users, and
/// those that are open to both admins and the pre-officer.
pub(crate) fn is_allowed_after_session_end(action: Action) -> bool {
    let rule = action.rule();
    let must_log_in = matches!(
        action,
        Action::UserList
            | Action::ClusterCsr
            | Action::ClusterCsrFor
            | Action::SetClusterCertificate
    );
    (rule.nobody || rule.pre_officer) && !must_log_in
}

/// Checks in the table that `requester` may do `action`.
pub(crate) fn authorize(action: Action, requester: Requester) -> Result<Authorized, Denial> {
    let rule = action.rule();
    let allowed = match requester {
        Requester::Anonymous => rule.nobody,
        Requester::PreOfficer => rule.pre_officer,
        Requester::User(Principal { role: Role::Admin, .. }) => rule.admin,
        Requester::User(Principal { role: Role::CryptoUser, .. }) => rule.crypto_user,
        Requester::User(Principal { role: Role::ApplianceUser, .. }) => rule.appliance_user,
    };
    match (allowed, requester) {
        (true, _) => Ok(Authorized { requester, approvals: rule.approvals }),
        (false, Requester::User(_)) => Err(Denial::permission()),
        (false, Requester::Anonymous | Requester::PreOfficer) => Err(Denial::not_logged_in()),
    }
}

impl Authorized {
    /// Returns the service whose threshold applies. Returns `None` if the operation needs no
    /// approvals, or if the key has a threshold of its own, which is checked once the key is found.
    pub(crate) fn service(&self) -> Option<QuorumService> {
        self.approvals.filter(|service| !service.is_per_key())
    }

    /// Finds the approvals that the action needs. Reads the store if there is a
    /// [`service`](Self::service).
    pub(crate) fn approve(self, query: &ApprovalQuery<'_>) -> Result<Permission, Denial> {
        let approval = match self.service() {
            Some(service) => Some(Approval::find(service, query)?),
            None => None,
        };
        Ok(Permission { requester: self.requester, approval })
    }
}

impl Permission {
    /// Returns the permission of a CA's owner, with which the engine signs and records `renewal`.
    pub(crate) fn for_renewal(renewal: &Renewal) -> Self {
        let owner = Principal { user: renewal.ca_owner(), role: Role::CryptoUser, session: None };
        Self { requester: Requester::User(owner), approval: None }
    }

    /// Returns the session that sent the request.
    pub(crate) fn login_session(&self) -> Option<Session> {
        match self.requester {
            Requester::User(principal) => principal.session,
            Requester::Anonymous | Requester::PreOfficer => None,
        }
    }

    /// Returns the id of the session that sent the request.
    pub(crate) fn session_id(&self) -> Option<[u8; 16]> {
        self.login_session().map(|session| session.id)
    }

    /// Returns the user who sent the request, or `None` without a login.
    pub(crate) fn principal(&self) -> Option<Principal> {
        match self.requester {
            Requester::User(principal) => Some(principal),
            Requester::Anonymous | Requester::PreOfficer => None,
        }
    }

    /// Refuses users who are not admins. For the parts of an operation that only admins may do.
    pub(crate) fn require_admin(&self) -> Result<(), Denial> {
        match self.principal() {
            Some(Principal { role: Role::Admin, .. }) => Ok(()),
            _ => Err(Denial::permission()),
        }
    }

    /// Returns the acting user, whose keys the request is about.
    pub(crate) fn actor(&self) -> Result<UserId, Denial> {
        match self.requester {
            Requester::User(principal) => Ok(principal.user),
            Requester::Anonymous | Requester::PreOfficer => Err(Denial::not_logged_in()),
        }
    }

    /// Consumes the approvals, in the transaction that executes the operation. Checks them again:
    /// since the permission was granted they may have been used or withdrawn, or the threshold may
    /// have been raised.
    pub(crate) fn consume(&self, txn: &mut Transaction<'_>) -> Result<(), Denial> {
        self.approval.as_ref().map_or(Ok(()), |approval| approval.consume(txn))
    }

    /// Returns the approvers of the operation, for the audit log.
    pub(crate) fn approved_by(&self) -> Option<String> {
        self.approval.as_ref().and_then(Approval::audit_note)
    }
}

#[cfg(test)]
mod tests;
