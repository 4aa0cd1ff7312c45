//! The lists that belong to a user: public readers and trusted public keys. An empty list has no
//! record.

use keycore_wire::{PublicReader, PublicReaders, TrustedPublicKeys, UserId};

use crate::denial::Denial;
use crate::store::records::Content;
use crate::store::snapshot::user_record;
use crate::store::transaction::Transaction;

/// Number of lists read at a time.
const BATCH_SIZE: usize = 256;

/// Returns a user's list.
pub(crate) fn load<T: Content + Default>(
    txn: &mut Transaction<'_>,
    user: UserId,
) -> Result<T, Denial> {
    Ok(txn.load::<T>(user_record(user))?.map(|found| found.content).unwrap_or_default())
}

/// In the transaction, replaces a user's list.
pub(crate) fn put<T: Content + Default + PartialEq>(
    txn: &mut Transaction<'_>,
    user: UserId,
    list: &T,
) -> Result<(), Denial> {
    txn.put_unless_default(user_record(user), list)
}

/// In the transaction, deletes the lists of a user.
pub(crate) fn delete_for_user(txn: &mut Transaction<'_>, user: UserId) -> Result<(), Denial> {
    put(txn, user, &PublicReaders::default())?;
    put(txn, user, &TrustedPublicKeys::default())
}

/// In the transaction, removes the readers on a machine, whose number may be reassigned. Returns
/// whether the transaction is full, so that the caller has to repeat it.
pub(crate) fn delete_for_machine(txn: &mut Transaction<'_>, number: u16) -> Result<bool, Denial> {
    let mut after = None;
    loop {
        let page = txn.scan::<PublicReaders>(None, after, BATCH_SIZE)?;
        let Some(last) = page.last() else { return Ok(false) };
        after = Some(last.id);
        for mut found in page {
            found.content.readers.retain(|reader| {
                !matches!(reader, PublicReader::Uid { machine, .. } if *machine == Some(number))
            });
            txn.put_unless_default(found.id, &found.content)?;
            if txn.is_full() {
                return Ok(true);
            }
        }
    }
}
