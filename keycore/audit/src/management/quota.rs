//! Decides which records are kept, whose size limit they count against, and which are evicted.

use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use keycore_wire::{
    CreateObject, DeleteObject, Effect, Operation, QuorumApprove, QuorumPropose, ReplaceObject,
    Request, UserId, WrapKey, WrapKeyFor,
};
use serde::{Deserialize, Serialize};

use crate::chain;
use crate::checkpoint;
use crate::entry::{Command, Entry, Outcome, Subject};
use crate::log::PRUNE_OPERATION;
use crate::record::Record;

/// Size limit of one owner's records, in bytes: about 10,000 changes.
pub(super) const MAX_FILE_LEN: usize = 4 << 20;

/// The part of that limit which other records can take from lasting changes.
const ROUTINE_SHARE: usize = MAX_FILE_LEN / 4;

/// The party whose size limit a record counts against.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Owner {
    /// The engine's own events, including admin resets.
    Engine,
    /// All clients that have not proved who they are.
    Unauthenticated,
    /// The users that came after the limit on the number of files was reached.
    OtherUsers,
    User(UserId),
}

impl Owner {
    /// Number of owners that are not a single user.
    pub(super) const SHARED: usize = 3;

    /// Returns the owner of a management record, or `None` if the entry is not kept.
    pub(super) fn of(entry: &Entry<'_>) -> Option<Self> {
        let is_kept = match entry.command {
            Command::Data => false,
            Command::Management => true,
            // Key use causes any number of these.
            Command::Engine => {
                ![checkpoint::OPERATION, checkpoint::COPY_OPERATION, PRUNE_OPERATION]
                    .contains(&entry.operation)
            }
            // The engine records the deletion of an expired key with this command.
            Command::Unknown => matches!(entry.subject, Subject::Key { .. }),
        };
        if !is_kept {
            return None;
        }
        let (id, name) = entry.user.map_or((None, ""), |user| (user.id, user.name));
        Some(match (id, entry.peer) {
            (None, None) => Self::Engine,
            (Some(id), None) => Self::User(id),
            // Anyone can fail to log in under a user's name. A record without a name is of a
            // session that has ended, perhaps because its token was stolen.
            (Some(id), Some(_)) if !name.is_empty() && !is_failed_login(entry) => Self::User(id),
            (_, Some(_)) => Self::Unauthenticated,
        })
    }
}

fn is_failed_login(entry: &Entry<'_>) -> bool {
    matches!(entry.outcome, Outcome::Refused(_)) && effect(entry) == Some(Effect::Login)
}

fn effect(entry: &Entry<'_>) -> Option<Effect> {
    let position = Request::ROWS.binary_search_by_key(&entry.opcode, |row| row.opcode).ok()?;
    Some(Request::ROWS[position].effect)
}

/// Whether the operation can accompany every use of a key, and leaves nothing changed.
fn is_routine(entry: &Entry<'_>) -> bool {
    matches!(effect(entry), Some(Effect::Login | Effect::Session))
        || [WrapKey::OPCODE, WrapKeyFor::OPCODE, QuorumPropose::OPCODE, QuorumApprove::OPCODE]
            .contains(&entry.opcode)
}

/// Whether the entry is about a CA's record of a revocation, which issuing must not evict. Only the
/// detail has an object's class and label.
fn is_revocation(entry: &Entry<'_>) -> bool {
    [CreateObject::OPCODE, ReplaceObject::OPCODE, DeleteObject::OPCODE].contains(&entry.opcode)
        && entry.detail.contains(", data \"revoked:")
}

/// Decodes the records of a file, each with its bytes.
pub(super) fn records(mut rest: &[u8], replica: u16) -> impl Iterator<Item = (Record<'_>, &[u8])> {
    core::iter::from_fn(move || {
        let (body, head) = chain::parse(rest).ok()?;
        let (bytes, after) = rest.split_at(body.len() + chain::OVERHEAD);
        rest = after;
        let (sequence, boot) = chain::sequence_and_boot(bytes)?;
        Some((Record { replica, sequence, boot, head, entry: chain::entry(bytes)? }, bytes))
    })
}

/// Removes the records from before `since_micros`, and then evicts records until the rest fits the
/// size limit. Returns the number of evicted records.
///
/// Records that report no lasting change are evicted first, down to [`ROUTINE_SHARE`]. In either
/// class, the principal and operation that take the most space lose their oldest record, so a flood
/// spares rare operations.
pub(super) fn trim(owner: Owner, bytes: &mut Vec<u8>, since_micros: u64) -> u64 {
    let mut kept = Vec::new();
    let mut routine = BTreeMap::<_, (usize, VecDeque<usize>)>::new();
    let mut lasting = BTreeMap::new();
    for (Record { entry, .. }, record) in records(bytes, 0) {
        if entry.time_micros >= since_micros {
            let context = entry.context_and_detail().0.unwrap_or_default();
            let is_done = entry.outcome == Outcome::Done && context.error.is_empty();
            let user = entry.user.and_then(|user| user.id);
            // Otherwise a client without a session could invent any number of small groups.
            let said = (owner != Owner::Unauthenticated)
                .then_some((context.said.principal, context.said.action));
            let groups = if is_done && !is_routine(&entry) { &mut lasting } else { &mut routine };
            let action = (entry.operation, is_revocation(&entry));
            let group = (user, action, said, is_done, entry.outcome == Outcome::Begun);
            let (size, positions) = groups.entry(group).or_default();
            *size += record.len();
            positions.push_back(kept.len());
            kept.push(record);
        }
    }
    let mut total: usize = kept.iter().map(|record| record.len()).sum();
    let mut evicted = 0;
    for (groups, reserved) in [(routine, ROUTINE_SHARE), (lasting, 0)] {
        let mut groups: BinaryHeap<_> = groups.into_values().collect();
        let mut share: usize = groups.iter().map(|(size, _)| size).sum();
        while total > MAX_FILE_LEN
            && share > reserved
            && let Some((size, mut positions)) = groups.pop()
            && let Some(oldest) = positions.pop_front()
        {
            let length = core::mem::take(&mut kept[oldest]).len();
            total -= length;
            share -= length;
            evicted += 1;
            groups.push((size - length, positions));
        }
    }
    *bytes = kept.concat();
    evicted
}
