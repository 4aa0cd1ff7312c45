//! Lets the new process of an upgrade find out whether it would serve less than the running one.

use std::collections::HashSet;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::reload::Included;
use super::{Generation, StartError};
use crate::config::Config;
use crate::file_loader::Effect;
use crate::{acme, spool};

/// The state of a running proxy's files. It is passed between processes of different versions.
#[derive(Serialize, Deserialize)]
pub(crate) struct Inventory {
    gaps: HashSet<Gap>,
    included: Included,
}

/// A site, upstream or table that refuses clients, or a file or directory that is lacking.
type Gap = (String, Option<PathBuf>);

impl Inventory {
    pub(crate) fn new(config: &Config, generation: &Generation) -> Self {
        let mut gaps: HashSet<_> = gaps(generation).into_iter().map(|(gap, _)| gap).collect();
        // Both processes find the same in a directory that they write to.
        gaps.extend(directories(config));
        Self { gaps, included: Included::new(config) }
    }

    /// Checks the first generation of a new process.
    ///
    /// # Errors
    ///
    /// If it lacks a file that the running process does not lack.
    pub(crate) fn check(&self, config: &Config, generation: &Generation) -> Result<(), StartError> {
        self.included.check(config)?;
        let problems = [spool::directory_warning(config), acme::storage_problem(&config.acme)];
        for (gap, problem) in directories(config).into_iter().zip(problems) {
            if let Some(reason) = problem
                && !self.gaps.contains(&gap)
            {
                return Err(StartError::Upgrade(reason));
            }
        }
        match gaps(generation).into_iter().find(|(gap, _)| !self.has(gap)) {
            Some((_, reason)) => Err(StartError::Upgrade(reason)),
            None => Ok(()),
        }
    }

    /// A file counts for all its users, because they share its last good version.
    fn has(&self, gap: &Gap) -> bool {
        match gap {
            (_, None) => self.gaps.contains(gap),
            (_, path) => self.gaps.iter().any(|(_, other)| other == path),
        }
    }
}

/// Returns the gaps that an unwritable `buffer-dir` and `state-dir` would be.
fn directories(config: &Config) -> [Gap; 2] {
    [
        ("[limits]".to_owned(), config.limits.buffer_dir.clone()),
        ("[acme]".to_owned(), Some(config.acme.state_dir.clone())),
    ]
}

/// Returns each gap with its reason.
fn gaps(generation: &Generation) -> Vec<(Gap, String)> {
    let mut all = Vec::new();
    for (path, reason) in generation.files.lacking() {
        all.push(((String::new(), Some(path.to_owned())), reason.to_owned()));
    }
    // These include the problems of certificates, which have no entry above.
    for (owner, certificates) in generation.all_certificates() {
        for problem in &certificates.file_problems {
            let refuses_some = problem.effect == Effect::SomeRefused && problem.is_error;
            if refuses_some || problem.effect == Effect::AllRefused {
                all.push(((owner.to_string(), None), format!("{owner}: {}", problem.reason)));
            }
        }
    }
    all
}
