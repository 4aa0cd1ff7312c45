//! Reads and writes the records of `hsm-kms`.

use std::time::SystemTime;

use hsm_kms_records::{Record, Stored};
use keycore_wire::{ObjectFilter, RefusalCode, UnixMillis};

use crate::connection::UserClient;
use crate::error::CliError;
use crate::query::list_objects;

/// Lists records, sorted by name.
pub(super) fn list<R: Record>(
    engine: &UserClient,
    selector: &ObjectFilter,
) -> Result<Vec<Stored<R>>, CliError> {
    let records =
        Stored::<R>::from_objects(&list_objects(engine, selector)?).collect::<Result<Vec<_>, _>>();
    let mut records = records.map_err(|error| CliError::Usage(error.to_string()))?;
    records.sort_by_cached_key(|stored| stored.record.name());
    Ok(records)
}

pub(super) fn find<R: Record>(
    engine: &UserClient,
    name: &str,
) -> Result<Option<Stored<R>>, CliError> {
    match (list(engine, &R::named(name))?.pop(), R::extended_named(name)) {
        (None, Some(extended)) => Ok(list(engine, &extended)?.pop()),
        (found, _) => Ok(found),
    }
}

pub(super) fn create(engine: &UserClient, record: &impl Record) -> Result<(), CliError> {
    let creation = record.creation();
    match ignore_refusal(RefusalCode::AlreadyExists, engine.call(&creation))? {
        Some(created) if created.content == creation.content => Ok(()),
        _ => Err(error_with_advice("another program has taken this name meanwhile", "try again")),
    }
}

/// Turns one expected refusal into `None`.
pub(super) fn ignore_refusal<T>(
    code: RefusalCode,
    result: Result<T, CliError>,
) -> Result<Option<T>, CliError> {
    match result {
        Err(failure) if failure.is_refusal(code) => Ok(None),
        other => other.map(Some),
    }
}

pub(super) fn error_with_advice(problem: &'static str, advice: &'static str) -> CliError {
    CliError::NotPerformed { problem, advice: Some(advice) }
}

pub(super) fn now() -> UnixMillis {
    UnixMillis(0).plus(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}
