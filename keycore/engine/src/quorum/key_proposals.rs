//! Proposals to use or change individual keys. The users of a key create, sign and list them.

use keycore_store::RecordId;
use keycore_wire::{
    KeyId, KeyInfo, KeySelector, KeySource, QuorumService, QuorumToken, QuorumTokenId,
    ReEncryptFromSubkey, RefusalCode, Request, Role, UserId, WrapRecipient,
};

use super::{NewProposal, not_needed, too_many, user_name, x509};
use crate::approval::key::{
    MAX_USER_PROPOSALS, approving_users, may_use, needs_approval, proposer_group,
    required_approvals, service_for, service_of,
};
use crate::approval::revocations::Serials;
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
    engine.transact(|txn| match keys_needing_approval(txn, permission, operation)?.is_empty() {
        true => Err(not_needed()),
        false => Ok(()),
    })?;
    dry_run(operation)?;
    let description = approval_text(operation);
    let digest = sha256(description.as_bytes());
    let describe = |key: KeyId, message: &[u8]| -> Result<String, Denial> {
        let list = Serials::from_message(message);
        let removals = list.map(|list| engine.transact(|txn| list.compare(txn, key)));
        Ok(x509::describe(message, &removals.transpose()?.unwrap_or_default()))
    };
    // This is not part of the digest, so that engines of earlier releases accept the token.
    let content = match operation {
        Request::Sign(sign) => describe(sign.key, sign.message)?,
        Request::SignData(sign) if !sign.prehashed => describe(sign.key, sign.data)?,
        // A client that has not uploaded the message gets a token with only its hash.
        Request::SignUploaded(sign) => {
            let connection = query.caller.connection;
            engine
                .messages
                .read(connection, proposer, sign.sha256, |message| describe(sign.key, message))
                .unwrap_or_else(|_| Ok(String::new()))?
        }
        _ => String::new(),
    };
    engine.transact(|txn| {
        user_index::check_exists(txn, proposer)?;
        let protected_keys = keys_needing_approval(txn, permission, operation)?;
        if protected_keys.is_empty() {
            return Err(not_needed());
        }
        let settings = settings(txn)?;
        let tag = operation_tag(txn.keys(), session, &digest);
        let clock = engine.clock.trust_at(now, txn);
        let valid = prune(txn, clock, now)?;
        if let Some(stored) =
            txn.find(&tag, |found: &KeyProposal| found.proposal.operation == digest)?
        {
            if valid.iter().any(|(id, _)| *id == stored.id) {
                return token(txn, stored.id, &stored.content, &settings);
            }
            if !clock.is_trusted_for(stored.version) {
                txn.delete::<KeyProposal>(stored.id, stored.version);
            }
        } else {
            let own = valid.iter().filter(|(_, user)| *user == proposer).count();
            if own >= MAX_USER_PROPOSALS || valid.len() >= MAX_PROPOSALS {
                return Err(too_many());
            }
        }
        let needs = protected_keys.iter().map(|key| {
            let service = service_for(operation, key).unwrap_or(service);
            format!("{} {}\n", requirement(key, service), key.label)
        });
        let needs = needs.collect::<String>();
        let new = NewProposal { service, proposer, session, operation: digest, now };
        let (id, proposal) = new.build(txn, &settings, &(needs + &content + &description))?;
        let stored =
            KeyProposal { keys: protected_keys.iter().map(|key| key.id).collect(), proposal };
        let group = proposer_group(txn.keys(), proposer);
        txn.put(id, None, &stored, vec![tag], Some(group))?;
        token(txn, id, &stored, &settings)
    })
}

/// Checks that a proposal is valid, and about a key that the user may use.
pub(super) fn check(
    txn: &mut Transaction<'_>,
    user: UserId,
    stored: &KeyProposal,
    now: Now,
) -> Result<(), Denial> {
    check_key_user(txn, user, stored)?;
    check_still_valid(txn, &stored.proposal, now)
}

/// Adds the signature of an approver, who must be a user of one of the keys.
pub(super) fn approve(
    txn: &mut Transaction<'_>,
    mut found: PlainRecord<KeyProposal>,
    approver: &PlainRecord<User>,
    signature: &[u8],
) -> Result<QuorumToken, Denial> {
    let settings = settings(txn)?;
    let id = UserId(approver.id.0);
    if !is_key_user(txn, id, &found.content)? {
        let detail = "only the key's owner and the users it is shared with may approve operations \
                      on it";
        return Err(Denial::new(RefusalCode::PermissionDenied, detail));
    }
    let proposal = &mut found.content.proposal;
    super::add_signature(proposal, approver, Role::CryptoUser, signature, &settings)?;
    let tag = super::tag_of(txn.keys(), proposal);
    let group = proposer_group(txn.keys(), proposal.proposer);
    txn.put(found.id, Some(found.version), &found.content, vec![tag], Some(group))?;
    token(txn, found.id, &found.content, &settings)
}

/// Returns the valid proposals about keys that `user` may use.
pub(super) fn list(
    txn: &mut Transaction<'_>,
    user: UserId,
    now: Now,
) -> Result<Vec<QuorumToken>, Denial> {
    let settings = settings(txn)?;
    let mut tokens = Vec::new();
    for found in txn.scan::<KeyProposal>(None, None, 2 * MAX_PROPOSALS)? {
        if check_still_valid(txn, &found.content.proposal, now).is_ok()
            && is_key_user(txn, user, &found.content)?
        {
            tokens.push(token(txn, found.id, &found.content, &settings)?);
        }
    }
    Ok(tokens)
}

/// Returns the keys of an operation that require approvals. Refuses keys that the proposer may not
/// use, or not manage, as the operation itself would.
fn keys_needing_approval(
    txn: &mut Transaction<'_>,
    permission: &Permission,
    operation: &Request<'_>,
) -> Result<Vec<KeyInfo>, Denial> {
    let (used, owned) = keys_of(operation);
    let mut infos = Vec::new();
    for selector in used {
        infos.push(keys::find(txn, permission, &selector)?.content.info);
    }
    if let Some(id) = owned {
        infos.push(keys::find_own(txn, permission, &KeySelector::Id(id))?.content.info);
    }
    infos.retain(|key| needs_approval(operation, key));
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
        Request::RotateAndKeepUsable(rotate) => changes(rotate.key),
        Request::AddKeyVersion(add) => changes(add.key),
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
        Request::DecryptWithSubkey(decrypt) => uses(decrypt.request.key),
        Request::ReEncrypt(re_encrypt)
        | Request::ReEncryptFromSubkey(ReEncryptFromSubkey { request: re_encrypt, .. }) => {
            ([re_encrypt.from.key, re_encrypt.to].map(KeySelector::Id).into(), None)
        }
        Request::DeriveKey(derive) => uses(derive.key),
        Request::SignExtended(sign) => uses(sign.key),
        Request::SignAcme(sign) => uses(sign.key),
        Request::SignUploaded(sign) => uses(sign.key),
        Request::AgreeSecret(agree) => uses(agree.key),
        Request::AgreeExtended(agree) => uses(agree.key),
        Request::Decapsulate(decapsulate) => uses(decapsulate.key),
        Request::DecryptOaep(decrypt) => uses(decrypt.key),
        Request::ChangeKey(change) => changes(change.key),
        Request::SetUnwrapFamily(set) => changes(set.key),
        Request::WrapKeyFor(wrap) => match wrap.recipient {
            WrapRecipient::AesPadded(wrapping) | WrapRecipient::KeyExtended(wrapping, _) => {
                (vec![KeySelector::Id(wrapping)], Some(wrap.key))
            }
            _ => changes(wrap.key),
        },
        Request::CreateKey(create) => match &create.source {
            KeySource::Derive(derive) => uses(derive.key),
            KeySource::DeriveExtended(derive) => uses(derive.key),
            KeySource::UnwrapExtended(unwrap) => uses(unwrap.unwrapping),
            KeySource::Unwrap(unwrap) | KeySource::UnwrapPadded(unwrap) => uses(unwrap.unwrapping),
            _ => (Vec::new(), None),
        },
        _ => (Vec::new(), None),
    }
}

/// Returns the start of the line that states a key's threshold in a proposal's text.
fn requirement(key: &KeyInfo, service: QuorumService) -> String {
    format!("needs: {} approvals for {service} of key {}", required_approvals(key, service), key.id)
}

fn token(
    txn: &mut Transaction<'_>,
    id: RecordId,
    stored: &KeyProposal,
    settings: &QuorumSettings,
) -> Result<QuorumToken, Denial> {
    let KeyProposal { keys, proposal } = stored;
    let mut needed = 0;
    let mut names = Vec::new();
    for key in keys {
        let Some(key) = key_index::load(txn, *key)? else { continue };
        // The record has no field that says whether a change needs the usage quorum. This number
        // is only displayed: the operation itself determines the threshold that is enforced.
        let info = &key.content.info;
        let is_usage = proposal.text.contains(&requirement(info, QuorumService::KeyUsage));
        let service = if is_usage { QuorumService::KeyUsage } else { proposal.service };
        needed = needed.max(required_approvals(info, service));
        names.extend(approving_users(txn, proposal, &key.content, settings)?);
    }
    names.sort_unstable();
    names.dedup();
    Ok(QuorumToken {
        id: QuorumTokenId(id.0),
        service: proposal.service,
        proposer: user_name(txn, proposal.proposer)?,
        text: proposal.text.clone(),
        needed,
        approvers: names,
        expires_at: proposal.expires_at,
    })
}

/// Deletes expired proposals, and returns the valid ones with their proposers. After a clock jump,
/// a limited number of expired proposals is retained.
fn prune(
    txn: &mut Transaction<'_>,
    clock: ClockTrust,
    now: Now,
) -> Result<Vec<(RecordId, UserId)>, Denial> {
    let mut valid = Vec::new();
    let mut retained_expired = 0;
    for found in txn.scan::<KeyProposal>(None, None, 2 * MAX_PROPOSALS)? {
        match check_still_valid(txn, &found.content.proposal, now) {
            Ok(()) => valid.push((found.id, found.content.proposal.proposer)),
            Err(_) if clock.is_trusted_for(found.version) => {
                txn.delete::<KeyProposal>(found.id, found.version);
            }
            Err(_) => retained_expired += 1,
        }
    }
    if valid.len() + retained_expired >= 2 * MAX_PROPOSALS { Err(too_many()) } else { Ok(valid) }
}

/// Refuses users who may not use any of the keys, as if there were no such proposal.
pub(super) fn check_key_user(
    txn: &mut Transaction<'_>,
    user: UserId,
    stored: &KeyProposal,
) -> Result<(), Denial> {
    if is_key_user(txn, user, stored)? {
        return Ok(());
    }
    Err(Denial::new(RefusalCode::NotFound, "no such token")
        .because("it concerns other users' keys"))
}

fn is_key_user(
    txn: &mut Transaction<'_>,
    user: UserId,
    stored: &KeyProposal,
) -> Result<bool, Denial> {
    for key in &stored.keys {
        if key_index::load(txn, *key)?.is_some_and(|key| may_use(&key.content, user)) {
            return Ok(true);
        }
    }
    Ok(false)
}
