//! Finds the `deny-file`s that an automatic reload does not accept while they are blank.
//!
//! A shell empties a file before it runs a download whose output is redirected there.

use std::collections::HashSet;
use std::path::PathBuf;

use super::version::Catalog;
use crate::access::is_deny_file_blank;
use crate::config::{Config, Network};
use crate::file_loader::LoadedFiles;

/// The `deny` entries and the `deny-file`s of a site and its routes.
#[derive(Default)]
struct Denials {
    inline: Vec<Network>,
    files: Vec<PathBuf>,
}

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
        let new = Denials::new(&catalogs[0], index, files);
        let old = Denials::new(&catalogs[1], old_index, files);
        if old.inline.iter().any(|it| !new.inline.contains(it))
            || old.files.iter().any(|it| !new.files.contains(it) && has_list(it))
        {
            all.extend(new.files.into_iter().filter(has_list));
        }
    }
    all
}

impl Denials {
    fn new(catalog: &Catalog<'_>, index: usize, files: &LoadedFiles) -> Self {
        let version = catalog.version(index, files);
        let inherited = version.site.for_routes();
        let routes = version.routes.iter().map(|route| route.apply(&inherited));
        let mut all = Self::default();
        for settings in routes.chain([inherited.clone()]) {
            all.inline.extend(settings.deny.iter().flatten());
            all.files.extend(settings.deny_file.iter().chain(&settings.more_deny_files).cloned());
        }
        all
    }
}
