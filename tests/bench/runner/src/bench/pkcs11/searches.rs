//! Measures how long a program takes to find one key among many through the library.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::bench::cores::Cores;
use crate::bench::engine_process::{EngineSetup, memory_directory};
use crate::bench::results::median;
use crate::bench::scale::PROVISIONED_KEYS;
use xtask::error::Error;

/// Goal for every search after the first listing.
const MAX_SEARCH_MILLIS: f64 = 10.0;

/// The time of each search, from `C_FindObjectsInit` to `C_FindObjectsFinal`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Searches {
    /// Number of keys in the first listing.
    keys: u64,
    before_list_ms: Vec<f64>,
    first_list_ms: f64,
    by_label_ms: Vec<f64>,
    by_id_ms: Vec<f64>,
    after_deletion_ms: Vec<f64>,
}

impl Searches {
    /// Fills the store of a new engine with `keys`, and searches there.
    pub(super) fn measure(keys: u64, programs: &Path, cores: &Cores) -> Result<Self, Error> {
        let scratch = memory_directory()?;
        let setup = EngineSetup::prepare(scratch.path(), programs, "")?;
        let mut engine = setup.start(cores)?;
        setup.await_ready(&mut engine, cores)?;
        setup.client(cores, "provision", &[])?;
        let numbered = (keys - PROVISIONED_KEYS).to_string();
        setup.client(cores, "fill", &["--from", "0", "--to", &numbered])?;
        let report = setup.client_with_library(cores, "searches", &["--keys", &numbered])?;
        serde_json::from_value(report).map_err(|error| Error::LoadReport(error.to_string()))
    }

    pub(super) fn table(&self) -> String {
        let mut text = format!(
            "The first list of {} keys took {:.0} ms.\n\n\
             | one key is found | median | max | goal |\n|---|---|---|---|\n",
            self.keys, self.first_list_ms
        );
        for (method, millis) in [
            ("by label, before the first list", &self.before_list_ms),
            ("by label", &self.by_label_ms),
            ("by id", &self.by_id_ms),
            ("by label, after another program has deleted a key", &self.after_deletion_ms),
        ] {
            let median_ms = median(millis.clone());
            let max = millis.iter().copied().fold(0.0, f64::max);
            let verdict = if max < MAX_SEARCH_MILLIS { "met" } else { "**not met**" };
            text += &format!(
                "| {method} | {median_ms:.2} ms | {max:.2} ms | {MAX_SEARCH_MILLIS} ms: \
                 {verdict} |\n"
            );
        }
        text
    }
}
