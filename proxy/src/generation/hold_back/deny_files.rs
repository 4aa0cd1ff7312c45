//! Finds the `deny-file`s that an automatic reload does not accept while they are blank.
//!
//! A shell empties a file before it runs a download whose output is redirected there.

use std::collections::HashSet;
use std::path::PathBuf;

use super::decide::denied;
use super::version::Catalog;
use crate::access::is_deny_file_blank;
use crate::config::Config;
use crate::file_loader::LoadedFiles;

/// Returns those that would take the place of a list. `files` are those of `running`.
pub(super) fn expected(
    wanted: &Config,
    (running, files): (&Config, &LoadedFiles),
    pairs: &[Option<usize>],
) -> HashSet<PathBuf> {
    let in_use: HashSet<_> = running.address_filters().flat_map(|it| it.deny_files).collect();
    let has_list = |path: &PathBuf| is_deny_file_blank(files, path) != Some(true);
    let mut all: HashSet<_> = in_use.iter().filter(|it| has_list(it)).cloned().collect();
    if wanted.address_filters().flat_map(|it| it.deny_files).all(|it| in_use.contains(&it)) {
        return all;
    }
    let catalogs = [wanted, running].map(Catalog::new);
    for (index, pair) in pairs.iter().enumerate() {
        let Some(old_index) = *pair else { continue };
        let previous = catalogs[1].version(old_index, files).scopes();
        // One at a time, because a route may replace a list that the site keeps.
        for settings in catalogs[0].version(index, files).scopes() {
            let new = denied(&settings);
            let inline = new.inline.unwrap_or_default();
            let lifts_ban = previous.iter().map(denied).any(|old| {
                old.inline.unwrap_or_default().iter().any(|it| !inline.contains(it))
                    || old.files.iter().any(|it| !new.files.contains(it) && has_list(it))
            });
            if lifts_ban {
                all.extend(new.files.into_iter().filter(|it| has_list(it)).cloned());
            }
        }
    }
    all
}
