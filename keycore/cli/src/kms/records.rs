//! Reads and writes the records of `hsm-kms`.

use std::time::SystemTime;

use hsm_kms_records::{Record, Stored};
use keycore_wire::{ObjectsWanted, RefusalCode, UnixMillis};

use crate::connection::LoggedIn;
use crate::failure::Failure;
use crate::query::list_objects;

/// Sorted by name.
pub(super) fn list<R: Record>(
    engine: &LoggedIn,
    which: &ObjectsWanted,
) -> Result<Vec<Stored<R>>, Failure> {
    let found = Stored::<R>::among(&list_objects(engine, which)?).collect::<Result<Vec<_>, _>>();
    let mut found = found.map_err(|error| Failure::Usage(error.to_string()))?;
    found.sort_by_cached_key(|stored| stored.record.name());
    Ok(found)
}

pub(super) fn find<R: Record>(engine: &LoggedIn, name: &str) -> Result<Option<Stored<R>>, Failure> {
    Ok(list(engine, &R::named(name))?.pop())
}

pub(super) fn create(engine: &LoggedIn, record: &impl Record) -> Result<(), Failure> {
    let creation = record.creation();
    match unless(RefusalCode::AlreadyExists, engine.call(&creation))? {
        Some(made) if made.content == creation.content => Ok(()),
        _ => Err(declined("another program has taken this name meanwhile", "try again")),
    }
}

/// Turns one expected refusal into `None`.
pub(super) fn unless<T>(
    code: RefusalCode,
    result: Result<T, Failure>,
) -> Result<Option<T>, Failure> {
    match result {
        Err(failure) if failure.is_refusal(code) => Ok(None),
        other => other.map(Some),
    }
}

pub(super) fn declined(what: &'static str, advice: &'static str) -> Failure {
    Failure::Declined { what, advice: Some(advice) }
}

pub(super) fn now() -> UnixMillis {
    UnixMillis(0).plus(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}
