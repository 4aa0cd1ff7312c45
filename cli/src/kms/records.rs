//! Reads and writes the records of `hsm-kms`.

use std::time::SystemTime;

use hsm_kms_records::{Record, Stored};
use keycore_wire::{DeleteObject, ObjectFilter, ObjectId, RefusalCode, UnixMillis};

use crate::connection::UserClient;
use crate::error::CliError;
use crate::query::list_objects;

/// The record in effect for a name, and its duplicates. The engines don't enforce unique labels.
pub(super) struct Labelled<R> {
    pub(super) stored: Stored<R>,
    /// The other objects with the label, which need not be valid records.
    duplicates: Vec<ObjectId>,
}

impl<R: Record> Labelled<R> {
    /// Looks up a name. Unreadable objects are an error only if there is no readable one, so that
    /// they can't prevent a revocation.
    pub(super) fn find(engine: &UserClient, name: &str) -> Result<Option<Self>, CliError> {
        let mut objects = Vec::new();
        for selector in R::all_named(name) {
            objects.extend(list_objects(engine, &selector)?);
        }
        // Of several readable records, this returns the last, as gateways do.
        let found = Stored::<R>::from_objects(&objects).max_by_key(Result::is_ok).transpose();
        let found = found.map_err(|error| CliError::Usage(error.to_string()))?;
        Ok(found.map(|stored| {
            let ids = objects.iter().map(|object| object.id);
            let duplicates = ids.filter(|id| *id != stored.object).collect();
            Self { stored, duplicates }
        }))
    }

    pub(super) fn has_duplicates(&self) -> bool {
        !self.duplicates.is_empty()
    }

    /// Stores the modified record as the only one of its name.
    pub(super) fn replace(&self, engine: &UserClient) -> Result<(), CliError> {
        self.delete_duplicates(engine)?;
        engine.call(&self.stored.replacement()).map(drop)
    }

    /// Deletes all objects with the label.
    pub(super) fn delete(&self, engine: &UserClient) -> Result<(), CliError> {
        self.delete_duplicates(engine)?;
        engine.call(&DeleteObject { object: self.stored.object }).map(drop)
    }

    /// Runs before the record changes, so that an interruption puts no duplicate into effect.
    fn delete_duplicates(&self, engine: &UserClient) -> Result<(), CliError> {
        for &object in &self.duplicates {
            ignore_refusal(RefusalCode::NotFound, engine.call(&DeleteObject { object }))?;
        }
        Ok(())
    }
}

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
    Ok(Labelled::find(engine, name)?.map(|found| found.stored))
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
