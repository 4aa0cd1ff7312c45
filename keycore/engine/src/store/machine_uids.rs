//! The uids whose processes may log in as a user without a password. Uids are per machine, because
//! the same uid may belong to different programs. The uid for machine 0 is a field of the user's
//! record; other machines have one record per user.

use keycore_link::MAX_MACHINE;
use keycore_store::{IndexTag, RecordId};
use keycore_wire::{RefusalCode, UserId, UserInfo};

use crate::denial::Denial;
use crate::store::read::PlainRecord;
use crate::store::records::{Content, MachineUid, User};
use crate::store::seal::{SealingKeys, TagKind};
use crate::store::snapshot::CachedUser;
use crate::store::transaction::Transaction;
use crate::store::user_index;

/// Maximum number of uids that one transaction deletes.
const BATCH_SIZE: usize = 512;

/// The uid that logs in as this user on a machine.
pub(crate) fn get(
    txn: &mut Transaction<'_>,
    machine: u16,
    id: UserId,
    user: &User,
) -> Result<Option<u32>, Denial> {
    match machine {
        0 => Ok(user.peer_uid),
        _ => Ok(load(txn, machine, id)?.map(|found| found.content.uid)),
    }
}

/// All machines and uids that log in as this user.
pub(crate) fn all_for_user(
    txn: &mut Transaction<'_>,
    id: UserId,
    user: &User,
) -> Result<Vec<(u16, u32)>, Denial> {
    let others = load_for_user(txn, id)?;
    let others = others.iter().map(|found| (found.content.machine, found.content.uid));
    Ok(user.peer_uid.map(|uid| (0, uid)).into_iter().chain(others).collect())
}

/// Returns the user's information, with the uid for `machine`.
pub(crate) fn info(
    txn: &mut Transaction<'_>,
    machine: u16,
    id: UserId,
    user: &User,
) -> Result<UserInfo, Denial> {
    let peer_uid = get(txn, machine, id, user)?;
    Ok(UserInfo { peer_uid, ..CachedUser::from(user).info(id) })
}

/// In the transaction, sets or removes the uid that logs in as this user on a machine. Refuses a
/// uid that belongs to another user on that machine. The user's record is changed in `user` only,
/// and the caller writes it.
pub(crate) fn set(
    txn: &mut Transaction<'_>,
    machine: u16,
    id: UserId,
    user: &mut User,
    uid: Option<u32>,
) -> Result<(), Denial> {
    let before = get(txn, machine, id, user)?;
    if let Some(uid) = uid.filter(|_| uid != before) {
        let is_taken = match machine {
            0 => txn.is_taken(User::KIND, &first_machine_uid_tag(txn.keys(), uid))?,
            _ => txn.is_taken(MachineUid::KIND, &uid_tag(txn.keys(), machine, uid))?,
        };
        if is_taken {
            let detail = "another user has this peer uid";
            return Err(Denial::new(RefusalCode::AlreadyExists, detail));
        }
    }
    if machine == 0 {
        user.peer_uid = uid;
        return Ok(());
    }
    let found = load(txn, machine, id)?;
    match (found, uid) {
        (Some(found), None) => txn.delete::<MachineUid>(found.id, found.version),
        (found, Some(uid)) if before != Some(uid) => {
            let content = MachineUid { machine, user: id, uid };
            let index = vec![uid_tag(txn.keys(), machine, uid)];
            let group = txn.keys().group_tag(TagKind::UserMachineUids, &id.0);
            let version = found.map(|found| found.version);
            txn.put(record(machine, id), version, &content, index, Some(group))?;
        }
        _ => {}
    }
    Ok(())
}

/// In the transaction, deletes the uids of a user who is deleted.
pub(crate) fn delete_for_user(txn: &mut Transaction<'_>, id: UserId) -> Result<(), Denial> {
    for found in load_for_user(txn, id)? {
        txn.delete::<MachineUid>(found.id, found.version);
    }
    Ok(())
}

/// In the transaction, deletes uids of a machine that was permanently removed. Returns whether some
/// remain for another transaction.
pub(crate) fn delete_for_machine(txn: &mut Transaction<'_>, machine: u16) -> Result<bool, Denial> {
    if machine == 0 {
        return delete_for_first_machine(txn);
    }
    let before = record(machine - 1, UserId([0xff; 16]));
    let page = txn.scan::<MachineUid>(None, Some(before), BATCH_SIZE)?;
    let is_full = page.len() == BATCH_SIZE;
    let of_machine = page.iter().take_while(|found| found.content.machine == machine);
    let mut deleted = 0;
    for found in of_machine {
        txn.delete::<MachineUid>(found.id, found.version);
        deleted += 1;
    }
    Ok(is_full && deleted == BATCH_SIZE)
}

/// The uids of machine 0 are in the users' records.
fn delete_for_first_machine(txn: &mut Transaction<'_>) -> Result<bool, Denial> {
    let mut after = None;
    loop {
        let page = txn.scan::<User>(None, after, BATCH_SIZE)?;
        let Some(last) = page.last() else { return Ok(false) };
        after = Some(last.id);
        for mut user in page.into_iter().filter(|user| user.content.peer_uid.is_some()) {
            if txn.is_full() {
                return Ok(true);
            }
            user.content.peer_uid = None;
            user_index::put(txn, UserId(user.id.0), Some(user.version), &user.content)?;
        }
    }
}

fn load_for_user(
    txn: &mut Transaction<'_>,
    id: UserId,
) -> Result<Vec<PlainRecord<MachineUid>>, Denial> {
    let group = txn.keys().group_tag(TagKind::UserMachineUids, &id.0);
    let mut found = txn.scan::<MachineUid>(Some(&group), None, usize::from(MAX_MACHINE))?;
    // The store's groups are not authenticated.
    found.retain(|found| found.content.user == id);
    Ok(found)
}

fn load(
    txn: &mut Transaction<'_>,
    machine: u16,
    id: UserId,
) -> Result<Option<PlainRecord<MachineUid>>, Denial> {
    let found = txn.load::<MachineUid>(record(machine, id))?;
    Ok(found.filter(|found| found.content.user == id && found.content.machine == machine))
}

/// Returns the record's id: the machine, followed by a prefix of the user's random id. So the uids
/// of a machine are adjacent.
fn record(machine: u16, user: UserId) -> RecordId {
    let mut id = [0; 16];
    id[..2].copy_from_slice(&machine.to_be_bytes());
    id[2..].copy_from_slice(&user.0[..14]);
    RecordId(id)
}

/// The tag of a user's record by the uid on machine 0.
pub(crate) fn first_machine_uid_tag(keys: &SealingKeys, uid: u32) -> IndexTag {
    keys.index_tag(TagKind::UserPeerUid, &[0; 16], &uid.to_be_bytes())
}

fn uid_tag(keys: &SealingKeys, machine: u16, uid: u32) -> IndexTag {
    let mut scope = [0; 16];
    scope[14..].copy_from_slice(&machine.to_be_bytes());
    keys.index_tag(TagKind::MachineUid, &scope, &uid.to_be_bytes())
}
