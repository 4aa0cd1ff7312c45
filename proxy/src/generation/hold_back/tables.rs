//! Holds back the edits of the settings that all sites share, if a restart would lose requests.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashSet};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::decide::{inline_load_balancers, trusts_same_load_balancers};
use super::{Held, Owner};
use crate::config::Config;
use crate::generation::StartError;
use crate::{acme, spool};

/// The patterns of `include`, and the files that they have loaded.
#[derive(Serialize, Deserialize)]
pub(in crate::generation) struct Included {
    patterns: Vec<String>,
    files: Vec<PathBuf>,
}

impl Included {
    pub(in crate::generation) fn new(config: &Config) -> Self {
        let patterns = config.include.iter().map(ToString::to_string).collect();
        Self { patterns, files: config.included_files.clone() }
    }

    /// Rejects an edit in which a new pattern loads nothing in place of these files. The rest of it
    /// can't be applied, because any site may have lost a route that protects it.
    pub(in crate::generation) fn check(&self, edited: &Config) -> Result<(), StartError> {
        let mut empty = edited.empty_includes.iter().map(ToString::to_string);
        let Some(pattern) = empty.find(|it| !self.patterns.contains(it)) else { return Ok(()) };
        let loaded: HashSet<_> = edited.included_files.iter().collect();
        match self.files.iter().find(|it| !loaded.contains(it)) {
            Some(dropped) => Err(StartError::EmptyInclude { pattern, dropped: dropped.clone() }),
            None => Ok(()),
        }
    }
}

/// Returns `wanted` with the shared settings that are served. Blocks.
pub(super) fn hold_back<'a>(
    wanted: &'a Config,
    running: &Config,
) -> Result<(Cow<'a, Config>, BTreeSet<Held>), StartError> {
    Included::new(running).check(wanted)?;
    let mut config = Cow::Borrowed(wanted);
    let mut held = BTreeSet::new();
    let mut hold = |table, key: &str, problem: String| {
        let message = format!(
            "{problem}; the edit of `{key}` is held back, and the previous directory is used \
             until the proxy restarts"
        );
        held.insert(Held { owner: Owner::Table(table), message, path: None });
    };
    if wanted.limits.buffer_dir != running.limits.buffer_dir
        && let Some(problem) = spool::directory_warning(wanted)
    {
        hold("[limits]", "buffer-dir", problem);
        config.to_mut().limits.buffer_dir.clone_from(&running.limits.buffer_dir);
    }
    if wanted.acme.state_dir != running.acme.state_dir
        && let Some(problem) = acme::storage_problem(&wanted.acme)
    {
        hold("[acme]", "state-dir", problem);
        config.to_mut().acme.state_dir.clone_from(&running.acme.state_dir);
    }
    if wanted.forwarded_files.iter().any(|it| it.problem.is_some())
        && trusts_same_load_balancers(wanted, running)
    {
        keep_load_balancers(config.to_mut(), running);
    }
    Ok((config, held))
}

/// Gives each unusable `accept-forwarded-file` the networks that it had, or was to replace.
fn keep_load_balancers(config: &mut Config, running: &Config) {
    let mut replaced = Vec::new();
    if inline_load_balancers(config).is_empty() {
        replaced.extend(inline_load_balancers(running));
    }
    for old in &running.forwarded_files {
        if !config.proxy.accept_forwarded_file.contains(&old.path) {
            replaced.extend(&old.networks);
        }
    }
    for file in config.forwarded_files.iter_mut().filter(|it| it.problem.is_some()) {
        let old = running.forwarded_files.iter().find(|old| old.path == file.path);
        file.networks.clone_from(old.map_or(&replaced, |old| &old.networks));
        config.proxy.accept_forwarded_from.extend(&file.networks);
    }
}
