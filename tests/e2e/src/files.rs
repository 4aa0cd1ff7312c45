//! Searches files for leaked secrets.

use std::path::{Path, PathBuf};

use crate::memory;
use crate::needle::Needle;

/// Finds any of the needles in the files below `directory`, except in those below `except`.
///
/// # Panics
///
/// If a directory can't be read, or if there is no file, because then nothing was searched.
pub fn hits(directory: &Path, except: Option<&Path>, needles: &[Needle]) -> Vec<String> {
    let mut paths = Vec::new();
    collect_files(directory, except, &mut paths);
    assert!(!paths.is_empty(), "no files in {}", directory.display());
    let mut hits = Vec::new();
    for path in paths {
        // Some files exist only for a moment, such as SQLite's journals.
        let Ok(content) = std::fs::read(&path) else { continue };
        let matches = needles
            .iter()
            .filter(|needle| memory::occurrences_in_bytes(&content, &needle.bytes) > 0);
        hits.extend(matches.map(|needle| format!("{}: {}", path.display(), needle.what)));
    }
    hits
}

fn collect_files(directory: &Path, except: Option<&Path>, paths: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(directory).expect("a readable directory").flatten() {
        let Ok(kind) = entry.file_type() else { continue };
        if kind.is_dir() && except != Some(&entry.path()) {
            collect_files(&entry.path(), except, paths);
        } else if kind.is_file() {
            paths.push(entry.path());
        }
    }
}
