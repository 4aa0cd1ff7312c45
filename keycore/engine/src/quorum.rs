//! M of N: collects approvals, and manages the thresholds. `approval.rs` checks whether they
//! suffice. See `docs/quorum.md`.
//!
//! A proposal is made for one operation with its arguments, in one session. Approvers sign its
//! text, which describes the operation. When there are enough signatures, the proposer sends the
//! same operation in that session. The transaction that executes it also deletes the proposal, so
//! that it is used once.

use core::time::Duration;

use aws_lc_rs::rand;
use keycore_store::{IndexTag, RecordId};
use keycore_wire::{
    MAX_QUORUM, QuorumApprove, QuorumDelete, QuorumPropose, QuorumRules, QuorumService,
    QuorumSetPolicy, QuorumSetValue, QuorumToken, QuorumTokenId, QuorumTokens, RefusalCode,
    Request, Role, UserId, UserName,
};

use crate::approval::reachability::check_reachable;
use crate::approval::{
    ApprovalQuery, MAX_PROPOSALS, approval_text, approving_admins, check_still_valid,
    operation_tag, settings,
};
use crate::crypto::private_key::{sha256, spki_sha256};
use crate::denial::Denial;
use crate::options::Now;
use crate::policy::{self, Permission, Requester};
use crate::session::Session;
use crate::state::Engine;
use crate::store::clock::ClockTrust;
use crate::store::read::PlainRecord;
use crate::store::records::{KeyProposal, QuorumProposal, QuorumSettings, SINGLETON_ID, User};
use crate::store::seal::{SealingKeys, TagKind};
use crate::store::snapshot::user_record;
use crate::store::transaction::Transaction;
use crate::store::user_index::{admins, check_exists, find};

pub(crate) mod key_proposals;
mod x509;

/// Allowed token lifetimes, in seconds.
const TIMEOUT_RANGE: core::ops::RangeInclusive<u32> = 60..=86_400;

/// Creates a proposal, or returns this session's existing one for the same operation. `dry_run`
/// refuses operations that would fail even with all approvals.
pub(crate) fn propose(
    engine: &Engine,
    query: &ApprovalQuery<'_>,
    permission: &Permission,
    request: &QuorumPropose,
    name: Option<&UserName>,
    dry_run: &dyn Fn(&Request<'_>) -> Result<(), Denial>,
) -> Result<QuorumToken, Denial> {
    let now = query.now;
    let session = query.caller.session.as_ref().ok_or_else(Denial::not_logged_in)?;
    let proposer = permission.actor()?;
    let operation = Request::decode(request.operation.expose())
        .map_err(|refusal| {
            Denial::malformed(format!("the proposed operation: {}", refusal.detail))
        })?
        .untimed();
    let action = operation.action(name);
    let requester = Requester::new(action, permission.principal());
    let Some(service) = policy::authorize(action, requester)?.service() else {
        return key_proposals::propose(engine, query, permission, &operation, session, dry_run);
    };
    engine.transact(|txn| match settings(txn)?.required_approvals(service) {
        ..=1 => Err(not_needed()),
        _ => Ok(()),
    })?;
    dry_run(&operation)?;
    let description = approval_text(&operation);
    let digest = sha256(description.as_bytes());
    engine.transact(|txn| {
        check_exists(txn, proposer)?;
        let settings = settings(txn)?;
        if settings.required_approvals(service) <= 1 {
            return Err(not_needed());
        }
        let tag = operation_tag(txn.keys(), session, &digest);
        let clock = engine.clock.trust_at(now, txn);
        let valid = prune(txn, clock, now)?;
        if let Some(stored) = txn.find(&tag, |found: &QuorumProposal| found.operation == digest)? {
            if valid.contains(&stored.id) {
                return token(txn, &stored, &settings);
            }
            if !clock.is_trusted_for(stored.version) {
                txn.delete::<QuorumProposal>(stored.id, stored.version);
            }
        } else if valid.len() >= MAX_PROPOSALS {
            return Err(too_many());
        }
        let new = NewProposal { service, proposer, session, operation: digest, now };
        let (id, stored) = new.build(txn, &settings, &description)?;
        txn.put(id, None, &stored, vec![tag], None)?;
        token(
            txn,
            &PlainRecord { id, version: keycore_store::Revision(0), content: stored },
            &settings,
        )
    })
}

/// Adds an approver's signature to a proposal.
pub(crate) fn approve(
    engine: &Engine,
    permission: &Permission,
    request: &QuorumApprove,
    now: Now,
) -> Result<QuorumToken, Denial> {
    let actor = permission.actor()?;
    engine.transact(|txn| {
        check_exists(txn, actor)?;
        let settings = settings(txn)?;
        let approver =
            |txn: &mut Transaction<'_>| find(txn, &request.approver)?.ok_or_else(Denial::no_user);
        let mut found = match load(txn, request.token)? {
            StoredProposal::Cluster(found) => found,
            StoredProposal::Keys(found) => {
                key_proposals::check(txn, actor, &found.content, now)?;
                let approver = approver(txn)?;
                return key_proposals::approve(txn, found, &approver, &request.signature);
            }
        };
        permission.require_admin()?;
        check_still_valid(txn, &found.content, now)?;
        let approver = approver(txn)?;
        add_signature(&mut found.content, &approver, Role::Admin, &request.signature, &settings)?;
        let tag = tag_of(txn.keys(), &found.content);
        txn.put(found.id, Some(found.version), &found.content, vec![tag], None)?;
        token(txn, &found, &settings)
    })
}

/// Deletes a proposal.
pub(crate) fn delete(
    engine: &Engine,
    permission: &Permission,
    request: QuorumDelete,
) -> Result<(), Denial> {
    let actor = permission.actor()?;
    engine.transact(|txn| {
        check_exists(txn, actor)?;
        match load(txn, request.token)? {
            StoredProposal::Cluster(found) => {
                permission.require_admin()?;
                txn.delete::<QuorumProposal>(found.id, found.version);
            }
            StoredProposal::Keys(found) => {
                key_proposals::check_key_user(txn, actor, &found.content)?;
                txn.delete::<KeyProposal>(found.id, found.version);
            }
        }
        Ok(())
    })
}

/// Returns the valid proposals. Those about keys are only shown to users of these keys.
pub(crate) fn list(
    engine: &Engine,
    permission: &Permission,
    now: Now,
) -> Result<QuorumTokens, Denial> {
    engine.transact(|txn| {
        let settings = settings(txn)?;
        let mut tokens = Vec::new();
        for found in txn.scan::<QuorumProposal>(None, None, 2 * MAX_PROPOSALS)? {
            if check_still_valid(txn, &found.content, now).is_ok() {
                tokens.push(token(txn, &found, &settings)?);
            }
        }
        if let Some(principal) =
            permission.principal().filter(|requester| requester.role == Role::CryptoUser)
        {
            tokens.extend(key_proposals::list(txn, principal.user, now)?);
        }
        Ok(QuorumTokens { tokens })
    })
}

/// Returns the valid proposals that this session made.
pub(crate) fn list_own(
    engine: &Engine,
    permission: &Permission,
    session: &Session,
    now: Now,
) -> Result<QuorumTokens, Denial> {
    let mut listed = list(engine, permission, now)?;
    engine
        .transact(|txn| {
            let mut own = Vec::new();
            for token in &listed.tokens {
                let proposal = match load(txn, token.id) {
                    Ok(StoredProposal::Cluster(found)) => found.content,
                    Ok(StoredProposal::Keys(found)) => found.content.proposal,
                    // It was used or deleted meanwhile.
                    Err(denial) if denial.refusal.code == RefusalCode::NotFound => continue,
                    Err(denial) => return Err(denial),
                };
                if proposal.session == session.id {
                    own.push(token.id);
                }
            }
            Ok(own)
        })
        .map(|own| {
            listed.tokens.retain(|token| own.contains(&token.id));
            listed
        })
}

/// Returns the cluster's quorum settings.
pub(crate) fn rules(engine: &Engine, _permission: &Permission) -> Result<QuorumRules, Denial> {
    engine.transact(|txn| {
        let approvers =
            admins(txn)?.iter().filter(|admin| admin.content.approval_key.is_some()).count();
        Ok(settings(txn)?.rules(approvers))
    })
}

/// Sets how many approvals a service requires.
pub(crate) fn set_value(
    engine: &Engine,
    permission: &Permission,
    request: QuorumSetValue,
) -> Result<QuorumRules, Denial> {
    if !(1..=MAX_QUORUM).contains(&request.value) {
        return Err(Denial::malformed(format!(
            "2 to {MAX_QUORUM} approvals can be required; 1 requires none"
        )));
    }
    if request.service.is_per_key() {
        return Err(Denial::malformed("a key's quorum values are set when it is created"));
    }
    change(engine, permission, |settings| match request.service {
        QuorumService::User => settings.user = request.value,
        QuorumService::Cluster => settings.cluster = request.value,
        QuorumService::Quorum => settings.quorum = request.value,
        QuorumService::KeyManagement | QuorumService::KeyUsage => {}
    })
}

/// Sets the token lifetime, and whether proposers may approve their own proposals.
pub(crate) fn set_policy(
    engine: &Engine,
    permission: &Permission,
    request: QuorumSetPolicy,
) -> Result<QuorumRules, Denial> {
    if request.timeout_secs.is_some_and(|secs| !TIMEOUT_RANGE.contains(&secs)) {
        return Err(Denial::malformed("the token lifetime must be 60 to 86,400 seconds"));
    }
    change(engine, permission, |settings| {
        settings.timeout_secs = request.timeout_secs.unwrap_or(settings.timeout_secs);
        settings.self_approval = request.self_approval.unwrap_or(settings.self_approval);
    })
}

fn change(
    engine: &Engine,
    permission: &Permission,
    apply: impl Fn(&mut QuorumSettings),
) -> Result<QuorumRules, Denial> {
    let actor = permission.actor()?;
    engine.transact_as(permission, |txn| {
        check_exists(txn, actor)?;
        let stored = txn.load::<QuorumSettings>(SINGLETON_ID)?;
        let version = stored.as_ref().map(|stored| stored.version);
        let mut settings = stored.map(|stored| stored.content).unwrap_or_default();
        apply(&mut settings);
        let admins: Vec<_> =
            admins(txn)?.iter().map(|admin| admin.content.approval_key.is_some()).collect();
        check_reachable(&admins, &settings)?;
        txn.put(SINGLETON_ID, version, &settings, Vec::new(), None)?;
        Ok(settings.rules(admins.iter().filter(|can_approve| **can_approve).count()))
    })
}

/// A proposal: about the cluster, which admins approve, or about keys, which their users approve.
enum StoredProposal {
    Cluster(PlainRecord<QuorumProposal>),
    Keys(PlainRecord<KeyProposal>),
}

fn load(txn: &mut Transaction<'_>, id: QuorumTokenId) -> Result<StoredProposal, Denial> {
    if let Some(found) = txn.load::<QuorumProposal>(RecordId(id.0))? {
        return Ok(StoredProposal::Cluster(found));
    }
    let found = txn.load::<KeyProposal>(RecordId(id.0))?;
    found
        .map(StoredProposal::Keys)
        .ok_or_else(|| Denial::new(RefusalCode::NotFound, "no such token"))
}

/// The parts of a new proposal.
struct NewProposal<'a> {
    service: QuorumService,
    proposer: UserId,
    session: &'a Session,
    operation: [u8; 32],
    now: Now,
}

impl NewProposal<'_> {
    /// Creates the proposal with its text, and its id.
    fn build(
        &self,
        txn: &mut Transaction<'_>,
        settings: &QuorumSettings,
        description: &str,
    ) -> Result<(RecordId, QuorumProposal), Denial> {
        let &Self { service, proposer, session, operation, now } = self;
        let mut id = [0; 16];
        rand::fill(&mut id)?;
        let token = QuorumTokenId(id);
        let cluster = txn.keys().cluster();
        let expires_at = now.wall.plus(Duration::from_secs(settings.timeout_secs.into()));
        let name = user_name(txn, proposer)?;
        let text = format!(
            "hsm quorum approval v1\ncluster: {cluster}\ntoken: {token}\nproposer: {name}\n\
             expires: {}\n{description}",
            expires_at.0
        );
        let session = session.id;
        let approvals = Vec::new();
        let stored =
            QuorumProposal { service, proposer, session, operation, text, expires_at, approvals };
        Ok((RecordId(id), stored))
    }
}

/// Adds an approver's signature, if it verifies and the approver has this role.
fn add_signature(
    proposal: &mut QuorumProposal,
    approver: &PlainRecord<User>,
    role: Role,
    signature: &[u8],
    settings: &QuorumSettings,
) -> Result<(), Denial> {
    let id = UserId(approver.id.0);
    let key = approver.content.approval_key.as_ref().filter(|_| approver.content.role == role);
    let key = key.ok_or_else(|| {
        Denial::new(RefusalCode::BadSignature, "the approver has no registered key for approvals")
    })?;
    if id == proposal.proposer && !settings.self_approval {
        return Err(Denial::new(
            RefusalCode::PermissionDenied,
            "this cluster's policy does not let the proposer approve",
        ));
    }
    key.verify(proposal.text.as_bytes(), signature)?;
    proposal.approvals.retain(|(user, _)| *user != id);
    proposal.approvals.push((id, spki_sha256(&key.0)));
    Ok(())
}

fn token(
    txn: &mut Transaction<'_>,
    found: &PlainRecord<QuorumProposal>,
    settings: &QuorumSettings,
) -> Result<QuorumToken, Denial> {
    Ok(QuorumToken {
        id: QuorumTokenId(found.id.0),
        service: found.content.service,
        proposer: user_name(txn, found.content.proposer)?,
        text: found.content.text.clone(),
        needed: settings.required_approvals(found.content.service),
        approvers: approving_admins(txn, &found.content, settings)?,
        expires_at: found.content.expires_at,
    })
}

/// Deletes expired proposals, and returns the valid ones. After a clock jump, a limited number of
/// expired proposals is retained.
fn prune(txn: &mut Transaction<'_>, clock: ClockTrust, now: Now) -> Result<Vec<RecordId>, Denial> {
    let mut valid = Vec::new();
    let mut retained_expired = 0;
    for found in txn.scan::<QuorumProposal>(None, None, 2 * MAX_PROPOSALS)? {
        match check_still_valid(txn, &found.content, now) {
            Ok(()) => valid.push(found.id),
            Err(_) if clock.is_trusted_for(found.version) => {
                txn.delete::<QuorumProposal>(found.id, found.version);
            }
            Err(_) => retained_expired += 1,
        }
    }
    if valid.len() + retained_expired >= 2 * MAX_PROPOSALS { Err(too_many()) } else { Ok(valid) }
}

fn too_many() -> Denial {
    Denial::new(
        RefusalCode::LimitReached,
        "too many proposals are awaiting approval; delete some, or wait until they expire",
    )
}

fn user_name(txn: &mut Transaction<'_>, user: UserId) -> Result<UserName, Denial> {
    let user = txn.load::<User>(user_record(user))?;
    user.map(|user| user.content.name).ok_or_else(Denial::no_user)
}

fn tag_of(keys: &SealingKeys, proposal: &QuorumProposal) -> IndexTag {
    keys.index_tag(TagKind::QuorumOperation, &proposal.session, &proposal.operation)
}

pub(crate) fn not_needed() -> Denial {
    Denial::new(RefusalCode::QuorumNotNeeded, "this needs no approval: run it directly")
}
