//! Finds the records of keys by id, whoever owns them.

use keycore_store::RecordId;
use keycore_wire::{KeyId, UserId};

use crate::crypto::private_key::sha256;
use crate::denial::Denial;
use crate::store::read::PlainRecord;
use crate::store::records::PublicKeyPart;
use crate::store::transaction::Transaction;

/// Returns a key without checking its owner, or refuses if it does not exist. Use this only for
/// admins, or if the key is already known to belong to the user.
pub(crate) fn load_existing(
    txn: &mut Transaction<'_>,
    key: KeyId,
) -> Result<PlainRecord<PublicKeyPart>, Denial> {
    load(txn, key)?.ok_or_else(|| Denial::no_key("there is no such key"))
}

/// Returns a key, whoever owns it, if it exists.
pub(crate) fn load(
    txn: &mut Transaction<'_>,
    key: KeyId,
) -> Result<Option<PlainRecord<PublicKeyPart>>, Denial> {
    txn.load::<PublicKeyPart>(key_record(key))
}

/// Returns the id of a key's record.
pub(crate) fn key_record(key: KeyId) -> RecordId {
    RecordId(key.0)
}

/// Returns the id of the record for a pair of key and user. These ids sort in key order, so the
/// last key of a page serves as the cursor for the next page.
pub(crate) fn key_user_record(key: KeyId, user: UserId) -> RecordId {
    let hash = sha256(&[&key.0[..], &user.0[..]].concat());
    let mut id = [0; 16];
    id[..8].copy_from_slice(&key.0[..8]);
    id[8..].copy_from_slice(&hash[..8]);
    RecordId(id)
}
