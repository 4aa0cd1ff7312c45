//! Proposals to use or change individual keys. The users of a key create, sign and list them.

use keycore_store::RecordId;
use keycore_wire::{
    KeyId, KeyInfo, KeySelector, QuorumService, QuorumToken, QuorumTokenId, RefusalCode, Request,
    Role, UserId,
};

use super::{NewProposal, not_needed, too_many, user_name};
use crate::approval::key::{
    MAX_USER_PROPOSALS, approving_users, may_use, proposer_group, required_approvals, service_of,
};
use crate::approval::{ApprovalQuery, approval_text, check_still_valid, operation_tag, settings};
use crate::crypto::private_key::sha256;
use crate::denial::Denial;
use crate::keys;
use crate::options::Now;
use crate::policy::Permission;
use crate::session::Session;
use crate::state::Engine;
use crate::store::clock::ClockTrust;
use crate::store::read::PlainRecord;
use crate::store::records::{KeyProposal, QuorumSettings, User};
use crate::store::transaction::Transaction;
use crate::store::{key_index, user_index};

/// Maximum number of proposals about keys at a time, in the whole cluster.
const MAX_PROPOSALS: usize = 1024;

/// Creates a proposal to use or change keys, or finds the one that this session made before for the
/// same operation.
pub(super) fn propose(
    engine: &Engine,
    query: &ApprovalQuery<'_>,
    permission: &Permission,
    operation: &Request<'_>,
    session: &Session,
    dry_run: &dyn Fn(&Request<'_>) -> Result<(), Denial>,
) -> Result<QuorumToken, Denial> {
    let now = query.now;
    let proposer = permission.actor()?;
    let service = service_of(operation).ok_or_else(not_needed)?;
    engine.transact(|records| {
        match keys_needing_approval(records, permission, operation, service)?.is_empty() {
            true => Err(not_needed()),
            false => Ok(()),
        }
    })?;
    dry_run(operation)?;
    let description = approval_text(operation);
    let digest = sha256(description.as_bytes());
    engine.transact(|records| {
        user_index::check_exists(records, proposer)?;
        let protected_keys = keys_needing_approval(records, permission, operation, service)?;
        if protected_keys.is_empty() {
            return Err(not_needed());
        }
        let settings = settings(records)?;
        let tag = operation_tag(records.keys(), session, &digest);
        let clock = engine.clock.assess(now, records);
        let valid = prune(records, clock, now)?;
        if let Some(stored) =
            records.find(&tag, |found: &KeyProposal| found.proposal.operation == digest)?
        {
            if valid.iter().any(|(id, _)| *id == stored.id) {
                return token(records, stored.id, &stored.content, &settings);
            }
            if !clock.is_trusted_for(stored.version) {
                records.delete::<KeyProposal>(stored.id, stored.version);
            }
        } else {
            let own = valid.iter().filter(|(_, user)| *user == proposer).count();
            if own >= MAX_USER_PROPOSALS || valid.len() >= MAX_PROPOSALS {
                return Err(too_many());
            }
        }
        let needs = protected_keys.iter().map(|key| {
            let count = required_approvals(key, service);
            let id = key.id;
            let label = &key.label;
            format!("needs: {count} approvals for {service} of key {id} {label}\n")
        });
        let needs = needs.collect::<String>();
        let new = NewProposal { service, proposer, session, operation: digest, now };
        let (id, proposal) = new.write(records, &settings, &(needs + &description))?;
        let stored =
            KeyProposal { keys: protected_keys.iter().map(|key| key.id).collect(), proposal };
        let group = proposer_group(records.keys(), proposer);
        records.put(id, None, &stored, vec![tag], Some(group))?;
        token(records, id, &stored, &settings)
    })
}

/// Checks that a proposal is valid, and about a key that the user may use.
pub(super) fn check(
    records: &mut Transaction<'_>,
    user: UserId,
    stored: &KeyProposal,
    now: Now,
) -> Result<(), Denial> {
    check_key_user(records, user, stored)?;
    check_still_valid(records, &stored.proposal, now)
}

/// Adds the signature of an approver, who must be a user of one of the keys.
pub(super) fn approve(
    records: &mut Transaction<'_>,
    mut found: PlainRecord<KeyProposal>,
    approver: &PlainRecord<User>,
    signature: &[u8],
) -> Result<QuorumToken, Denial> {
    let settings = settings(records)?;
    let id = UserId(approver.id.0);
    if !is_key_user(records, id, &found.content)? {
        let detail = "only the key's owner and the users it is shared with may approve operations \
                      on it";
        return Err(Denial::new(RefusalCode::PermissionDenied, detail));
    }
    let proposal = &mut found.content.proposal;
    super::add_signature(proposal, approver, Role::CryptoUser, signature, &settings)?;
    let tag = super::tag_of(records.keys(), proposal);
    let group = proposer_group(records.keys(), proposal.proposer);
    records.put(found.id, Some(found.version), &found.content, vec![tag], Some(group))?;
    token(records, found.id, &found.content, &settings)
}

/// Returns the valid proposals about keys that `user` may use.
pub(super) fn list(
    records: &mut Transaction<'_>,
    user: UserId,
    now: Now,
) -> Result<Vec<QuorumToken>, Denial> {
    let settings = settings(records)?;
    let mut tokens = Vec::new();
    for found in records.scan::<KeyProposal>(None, None, 2 * MAX_PROPOSALS)? {
        if check_still_valid(records, &found.content.proposal, now).is_ok()
            && is_key_user(records, user, &found.content)?
        {
            tokens.push(token(records, found.id, &found.content, &settings)?);
        }
    }
    Ok(tokens)
}

/// Returns the keys of an operation that require approvals. Refuses keys that the proposer may not
/// use, or not manage, as the operation itself would.
fn keys_needing_approval(
    records: &mut Transaction<'_>,
    permission: &Permission,
    operation: &Request<'_>,
    service: QuorumService,
) -> Result<Vec<KeyInfo>, Denial> {
    let (used, owned) = keys_of(operation);
    let mut infos = Vec::new();
    for selector in used {
        infos.push(keys::find(records, permission, &selector)?.content.info);
    }
    if let Some(id) = owned {
        infos.push(keys::find_own(records, permission, &KeySelector::Id(id))?.content.info);
    }
    infos.retain(|key| required_approvals(key, service) > 1);
    infos.dedup_by_key(|key| key.id);
    Ok(infos)
}

/// Returns the keys of an operation that can need a key's approvals: those that it uses, and the
/// one that it changes.
pub(crate) fn keys_of(operation: &Request<'_>) -> (Vec<KeySelector>, Option<KeyId>) {
    let uses = |key| (vec![KeySelector::Id(key)], None);
    let changes = |key| (Vec::new(), Some(key));
    match operation {
        Request::SetAttribute(set) => changes(set.key),
        Request::ShareKey(share) => changes(share.key),
        Request::UnshareKey(unshare) => changes(unshare.key),
        Request::RotateKey(rotate) => changes(rotate.key),
        Request::RotateAndKeep(rotate) => changes(rotate.key),
        Request::SetKeyState(set) => changes(set.key),
        Request::SetGivenNames(set) => changes(set.key),
        Request::DeleteKey(delete) => changes(delete.key),
        Request::WrapKey(wrap) => (vec![KeySelector::Id(wrap.wrapping)], Some(wrap.key)),
        Request::UnwrapKey(unwrap) => uses(unwrap.unwrapping),
        Request::TlsSign(sign) => (vec![KeySelector::SpkiSha256(sign.key)], None),
        Request::Sign(sign) => uses(sign.key),
        Request::SignData(sign) => uses(sign.key),
        Request::SignInContext(sign) => uses(sign.request.key),
        Request::Encrypt(encrypt) => uses(encrypt.key),
        Request::EncryptInContext(encrypt) => uses(encrypt.request.key),
        Request::Decrypt(decrypt) => uses(decrypt.key),
        Request::DecryptInContext(decrypt) => uses(decrypt.request.key),
        Request::GenerateDataKey(generate) => uses(generate.key),
        Request::ReEncrypt(re_encrypt) => {
            ([re_encrypt.from.key, re_encrypt.to].map(KeySelector::Id).into(), None)
        }
        Request::DeriveKey(derive) => uses(derive.key),
        _ => (Vec::new(), None),
    }
}

fn token(
    records: &mut Transaction<'_>,
    id: RecordId,
    stored: &KeyProposal,
    settings: &QuorumSettings,
) -> Result<QuorumToken, Denial> {
    let KeyProposal { keys, proposal } = stored;
    let mut needed = 0;
    let mut names = Vec::new();
    for key in keys {
        let Some(key) = key_index::load(records, *key)? else { continue };
        needed = needed.max(required_approvals(&key.content.info, proposal.service));
        names.extend(approving_users(records, proposal, &key.content, settings)?);
    }
    names.sort_unstable();
    names.dedup();
    Ok(QuorumToken {
        id: QuorumTokenId(id.0),
        service: proposal.service,
        proposer: user_name(records, proposal.proposer)?,
        text: proposal.text.clone(),
        needed,
        approvers: names,
        expires_at: proposal.expires_at,
    })
}

/// Deletes expired proposals, and returns the valid ones with their proposers. After a jump of the
/// clock expired ones are kept, up to a limit.
fn prune(
    records: &mut Transaction<'_>,
    clock: ClockTrust,
    now: Now,
) -> Result<Vec<(RecordId, UserId)>, Denial> {
    let mut valid = Vec::new();
    let mut kept = 0;
    for found in records.scan::<KeyProposal>(None, None, 2 * MAX_PROPOSALS)? {
        match check_still_valid(records, &found.content.proposal, now) {
            Ok(()) => valid.push((found.id, found.content.proposal.proposer)),
            Err(_) if clock.is_trusted_for(found.version) => {
                records.delete::<KeyProposal>(found.id, found.version);
            }
            Err(_) => kept += 1,
        }
    }
    if valid.len() + kept >= 2 * MAX_PROPOSALS { Err(too_many()) } else { Ok(valid) }
}

/// Refuses users who may not use any of the keys, as if there were no such proposal.
pub(super) fn check_key_user(
    records: &mut Transaction<'_>,
    user: UserId,
    stored: &KeyProposal,
) -> Result<(), Denial> {
    if is_key_user(records, user, stored)? {
        return Ok(());
    }
    Err(Denial::new(RefusalCode::NotFound, "no such token")
        .because("it concerns other users' keys"))
}

fn is_key_user(
    records: &mut Transaction<'_>,
    user: UserId,
    stored: &KeyProposal,
) -> Result<bool, Denial> {
    for key in &stored.keys {
        if key_index::load(records, *key)?.is_some_and(|key| may_use(&key.content, user)) {
            return Ok(true);
        }
    }
    Ok(false)
}
