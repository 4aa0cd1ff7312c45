//! An index of keys and objects by application-assigned names. Names are not unique, and a record
//! belongs to only one group, so each name has a separate record whose group tag is derived from
//! the name. Lookups are scoped to a user or a session.

use keycore_store::RecordId;

use crate::crypto::private_key::sha256;
use crate::denial::Denial;
use crate::store::records::NameEntry;
use crate::store::seal::TagKind;
use crate::store::transaction::Transaction;

/// In the transaction, sets the name of this `kind` under which the key or object `named` is found
/// in `scope`, replacing any earlier one. `None` removes it.
pub(crate) fn set(
    txn: &mut Transaction<'_>,
    kind: TagKind,
    scope: [u8; 16],
    named: [u8; 16],
    name: Option<&[u8]>,
) -> Result<(), Denial> {
    let id = entry_record(kind, scope, named);
    let old_version = txn.load::<NameEntry>(id)?.map(|entry| entry.version);
    match (name, old_version) {
        (Some(name), old_version) => {
            let group = txn.keys().name_group(kind, &scope, name);
            txn.put(id, old_version, &NameEntry { named }, Vec::new(), Some(group))
        }
        (None, Some(version)) => {
            txn.delete::<NameEntry>(id, version);
            Ok(())
        }
        (None, None) => Ok(()),
    }
}

/// Returns up to `limit` ids of keys or objects that have this name in `scope`, in ascending order,
/// starting after `after`. The caller must check that the user may see them.
pub(crate) fn find(
    txn: &mut Transaction<'_>,
    kind: TagKind,
    scope: [u8; 16],
    name: &[u8],
    after: Option<[u8; 16]>,
    limit: usize,
) -> Result<Vec<[u8; 16]>, Denial> {
    let group = txn.keys().name_group(kind, &scope, name);
    let after = after.map(|after| entry_record(kind, scope, after));
    let found = txn.scan::<NameEntry>(Some(&group), after, limit)?;
    Ok(found.into_iter().map(|entry| entry.content.named).collect())
}

/// Returns the id of the index record for one kind of name. These ids sort like the ids of the
/// named items, so the last entry of a page serves as the cursor for the next page.
fn entry_record(kind: TagKind, scope: [u8; 16], named: [u8; 16]) -> RecordId {
    let hash = sha256(&[&named[..], &scope[..], &[kind as u8]].concat());
    let mut id = [0; 16];
    id[..8].copy_from_slice(&named[..8]);
    id[8..].copy_from_slice(&hash[..8]);
    RecordId(id)
}
