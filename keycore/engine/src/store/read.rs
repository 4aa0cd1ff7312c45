//! Reads and decrypts single records.

use keycore_store::{Kind, Record, RecordId, Revision, Store, StoreError};

use crate::denial::Denial;
use crate::error::FollowError;
use crate::store::records::Content;
use crate::store::seal::{Address, SealingKeys};

/// A decrypted record, with its id and version.
pub(crate) struct PlainRecord<T> {
    pub(crate) id: RecordId,
    pub(crate) version: Revision,
    pub(crate) content: T,
}

/// A record can't be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The record, or the store's index, is not what this cluster wrote.
    #[error("{0}")]
    Damaged(String),
}

impl From<LoadError> for Denial {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Store(error) => error.into(),
            LoadError::Damaged(detail) => Self::internal(detail),
        }
    }
}

impl From<LoadError> for FollowError {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Store(error) => Self::Store(error),
            LoadError::Damaged(detail) => Self::Damaged(detail),
        }
    }
}

/// Reads the record with this id, and refuses any other that the store returns.
pub(crate) fn load<T: Content>(
    store: &mut dyn Store,
    keys: &SealingKeys,
    id: RecordId,
) -> Result<Option<PlainRecord<T>>, LoadError> {
    match store.load(T::KIND, id)? {
        Some(record) if record.id != id => Err(unexpected_record::<T>(record.id)),
        Some(record) => open(keys, record).map(Some),
        None => Ok(None),
    }
}

/// Decrypts a record.
pub(crate) fn open<T: Content>(
    keys: &SealingKeys,
    record: Record,
) -> Result<PlainRecord<T>, LoadError> {
    let Record { id, version, sealed } = record;
    let damaged = || damaged(T::KIND, id);
    let plain =
        keys.open(Address { kind: T::KIND, id, version }, &sealed).map_err(|_| damaged())?;
    let content = postcard::from_bytes(&plain).map_err(|_| damaged())?;
    Ok(PlainRecord { id, version, content })
}

pub(super) fn unexpected_record<T: Content>(id: RecordId) -> LoadError {
    let kind = T::KIND.0;
    let id = data_encoding::HEXLOWER.encode(&id.0);
    LoadError::Damaged(format!(
        "the store returned record {id} of kind {kind} instead of the requested one"
    ))
}

pub(super) fn damaged(kind: Kind, id: RecordId) -> LoadError {
    let kind = kind.0;
    let id = data_encoding::HEXLOWER.encode(&id.0);
    LoadError::Damaged(format!("the store's record {id} of kind {kind} is damaged, or was moved"))
}
