//! Finds keys and objects by the names that programs gave them. These are not unique, and a record
//! belongs to one group only. So each name has a record of its own, whose group stands for it. A
//! name is found within a scope: a user, or a session.

use keycore_store::RecordId;

use crate::crypto::private_key::sha256;
use crate::denial::Denial;
use crate::store::records::NameEntry;
use crate::store::seal::TagKind;
use crate::store::transaction::Transaction;

/// Adds a change: from now on `named`, a key or an object, is found in `scope` by this name of the
/// sort `kind`, and by no earlier one. With `None` it is found by none.
pub(crate) fn set(
    records: &mut Transaction<'_>,
    kind: TagKind,
    scope: [u8; 16],
    named: [u8; 16],
    name: Option<&[u8]>,
) -> Result<(), Denial> {
    let id = entry_record(kind, scope, named);
    let earlier = records.load::<NameEntry>(id)?.map(|entry| entry.version);
    match (name, earlier) {
        (Some(name), earlier) => {
            let group = records.keys().name_group(kind, &scope, name);
            records.put(id, earlier, &NameEntry { named }, Vec::new(), Some(group))
        }
        (None, Some(version)) => {
            records.delete::<NameEntry>(id, version);
            Ok(())
        }
        (None, None) => Ok(()),
    }
}

/// Returns at most `limit` ids of keys or objects that have this name in `scope`, in their order,
/// beginning after `after`. The caller checks that the user may know of them.
pub(crate) fn find(
    records: &mut Transaction<'_>,
    kind: TagKind,
    scope: [u8; 16],
    name: &[u8],
    after: Option<[u8; 16]>,
    limit: usize,
) -> Result<Vec<[u8; 16]>, Denial> {
    let group = records.keys().name_group(kind, &scope, name);
    let after = after.map(|after| entry_record(kind, scope, after));
    let found = records.scan::<NameEntry>(Some(&group), after, limit)?;
    Ok(found.into_iter().map(|entry| entry.content.named).collect())
}

/// Returns the id of the record for one sort of name. These ids are in the order of what is named,
/// so that the last entry of a page tells where the next page begins.
fn entry_record(kind: TagKind, scope: [u8; 16], named: [u8; 16]) -> RecordId {
    let hash = sha256(&[&named[..], &scope[..], &[kind as u8]].concat());
    let mut id = [0; 16];
    id[..8].copy_from_slice(&named[..8]);
    id[8..].copy_from_slice(&hash[..8]);
    RecordId(id)
}
