//! Searches the roots for files that nginx serves and the proxy does not.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::explore::intersect;

/// The most names that are examined below one root, and in the whole import.
const MAX_NAMES: usize = 20_000;
const MAX_TOTAL_NAMES: usize = 500_000;

/// The most results for one root.
const MAX_RESULTS: usize = 16;

/// A root, and a prefix of the paths below it.
type Search = (PathBuf, String);

/// The results of earlier searches.
#[derive(Default)]
pub(super) struct HiddenFiles {
    found: RefCell<HashMap<Search, Rc<[HiddenFile]>>>,
    examined: Cell<usize>,
}

/// A name that starts with a dot, or a link that leaves the root.
pub(super) struct HiddenFile {
    /// The path below the root, which starts with a slash. That of a directory also ends with one.
    pub(super) path: String,
    pub(super) is_link: bool,
}

impl HiddenFiles {
    /// Returns those below `root` that may concern the paths with this prefix.
    pub(super) fn find(&self, root: &Path, prefix: &str) -> Rc<[HiddenFile]> {
        let mut found = self.found.borrow_mut();
        let entry = found.entry((root.to_owned(), prefix.to_owned()));
        Rc::clone(entry.or_insert_with(|| self.search(root, prefix).into()))
    }

    fn search(&self, root: &Path, prefix: &str) -> Vec<HiddenFile> {
        let mut found = Vec::new();
        let Ok(real) = root.canonicalize() else { return found };
        let limit = MAX_TOTAL_NAMES.min(self.examined.get() + MAX_NAMES);
        let mut pending = VecDeque::from([String::new()]);
        while let Some(directory) = pending.pop_front() {
            let entries = real.join(directory.trim_start_matches('/')).read_dir();
            for entry in entries.into_iter().flatten().flatten() {
                if self.examined.replace(self.examined.get() + 1) >= limit {
                    return found;
                }
                let name = entry.file_name().to_string_lossy().into_owned();
                let path = format!("{directory}/{name}");
                let Some(kind) = intersect(&path, prefix).and(entry.file_type().ok()) else {
                    continue;
                };
                let is_link = kind.is_symlink()
                    && entry.path().canonicalize().is_ok_and(|it| !it.starts_with(&real));
                if is_link || (name.starts_with('.') && name != ".well-known") {
                    let slash = if entry.path().is_dir() { "/" } else { "" };
                    // Dot files must not crowd out the links, which pages are more likely to need.
                    if found.iter().filter(|it| it.is_link == is_link).count() < MAX_RESULTS {
                        found.push(HiddenFile { path: path + slash, is_link });
                    }
                } else if kind.is_dir() {
                    pending.push_back(path);
                }
            }
        }
        found.sort_by(|a, b| a.path.cmp(&b.path));
        found
    }
}
