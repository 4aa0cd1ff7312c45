//! Lets the new process of an upgrade find out whether it would serve less than the running one.

use std::collections::HashSet;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::hold_back::Included;
use super::{Generation, StartError};
use crate::config::{Config, Destination};
use crate::file_loader::{Effect, Flaw};
use crate::{acme, spool};

/// The state of a running proxy's files. It is passed between processes of different versions.
#[derive(Serialize, Deserialize)]
pub(crate) struct Inventory {
    gaps: HashSet<Gap>,
    included: Included,
}

/// A site, upstream or table that refuses clients, and the file that it lacks if that is known.
type Gap = (String, Option<PathBuf>);

impl Inventory {
    pub(crate) fn new(config: &Config, generation: &Generation) -> Self {
        let mut gaps: HashSet<_> = gaps(generation).map(|(gap, _)| gap).collect();
        // Both processes find the same in a root, which may have been emptied since the reload.
        for site in &config.sites {
            if let Destination::Files(root) = &site.to {
                gaps.insert((site.name().to_owned(), Some(root.clone())));
            }
        }
        // They also find the same in a directory that they both write to.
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
                return Err(StartError::Upgrade { owner: gap.0, reason });
            }
        }
        match gaps(generation).find(|(gap, _)| !self.gaps.contains(gap)) {
            Some(((owner, _), reason)) => Err(StartError::Upgrade { owner, reason: reason.into() }),
            None => Ok(()),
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
fn gaps(generation: &Generation) -> impl Iterator<Item = (Gap, &str)> {
    let mut all = Vec::new();
    for (owner, file) in generation.files.all_unusable() {
        if file.flaw != Flaw::Dispensable {
            all.push(((owner.to_owned(), Some(file.path.clone())), &*file.reason));
        }
    }
    // These include the problems of certificates, which have no entry above.
    for (owner, certificates) in generation.all_certificates() {
        for problem in &certificates.file_problems {
            let refuses_some = problem.effect == Effect::SomeRefused && problem.is_error;
            if refuses_some || problem.effect == Effect::AllRefused {
                all.push(((owner.to_string(), None), &*problem.reason));
            }
        }
    }
    all.into_iter()
}
