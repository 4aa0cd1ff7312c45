//! Decides which records are kept, whose size limit they count against, and which are evicted.

use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use keycore_wire::{Effect, Request, UserId};
use serde::{Deserialize, Serialize};

use crate::chain;
use crate::checkpoint;
use crate::entry::{Command, Entry, Outcome, Subject};
use crate::log::PRUNE_OPERATION;
use crate::record::Record;

/// Size limit of one owner's records, in bytes: about 10,000 changes.
pub(super) const MAX_FILE_LEN: usize = 4 << 20;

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
    matches!(entry.outcome, Outcome::Refused(_))
        && Request::ROWS.iter().any(|row| row.opcode == entry.opcode && row.effect == Effect::Login)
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
/// The operation that takes the most space loses its oldest record. A flood of logins or of key
/// derivations therefore spares the same user's rare operations.
pub(super) fn trim(owner: Owner, bytes: &mut Vec<u8>, since_micros: u64) -> u64 {
    let mut kept = Vec::new();
    let mut groups = BTreeMap::<_, (usize, VecDeque<usize>)>::new();
    for (Record { entry, .. }, record) in records(bytes, 0) {
        if entry.time_micros >= since_micros {
            // Refusals cost an unauthenticated client nothing, unlike unsealing or activation.
            let is_free =
                owner == Owner::Unauthenticated && matches!(entry.outcome, Outcome::Refused(_));
            let user = entry.user.and_then(|user| user.id);
            let (size, positions) = groups.entry((user, entry.operation, is_free)).or_default();
            *size += record.len();
            positions.push_back(kept.len());
            kept.push(record);
        }
    }
    let mut groups: BinaryHeap<_> = groups.into_values().collect();
    let mut total: usize = groups.iter().map(|(size, _)| size).sum();
    let mut evicted = 0;
    while total > MAX_FILE_LEN
        && let Some((size, mut positions)) = groups.pop()
        && let Some(oldest) = positions.pop_front()
    {
        let length = core::mem::take(&mut kept[oldest]).len();
        total -= length;
        evicted += 1;
        groups.push((size - length, positions));
    }
    *bytes = kept.concat();
    evicted
}
