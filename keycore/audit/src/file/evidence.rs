//! Keeps damaged segments beyond their retention.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::file::{open_regular, private_file_options, read_segment};

/// Maximum number of kept segments. The first ones stay, so that further damage can't evict them.
pub(crate) const MAX_SEGMENTS: usize = 8;

const SUFFIX: &str = ".log.damaged";

/// Gives a segment in `directory` a second name, which pruning ignores. Returns that name, or
/// `None` if the limit is reached.
pub(crate) fn keep(directory: &Path, segment: &Path) -> io::Result<Option<PathBuf>> {
    let path = segment.with_extension(&SUFFIX[1..]);
    let kept = list(directory)?;
    if kept.contains(&path) {
        return Ok(Some(path));
    }
    if kept.len() >= MAX_SEGMENTS {
        return Ok(None);
    }
    // A link needs no space, but some file systems have none.
    if fs::hard_link(segment, &path).is_err() {
        let draft = directory.join("evidence.new");
        let mut copy = private_file_options().create(true).truncate(true).open(&draft)?;
        copy.write_all(&read_segment(&open_regular(segment)?)?)?;
        copy.sync_data()?;
        fs::rename(draft, &path)?;
    }
    Ok(Some(path))
}

/// Lists the kept segments, in order.
pub(crate) fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = directory.read_dir()?.map(|entry| Ok(entry?.path()));
    let mut paths = entries.collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| path.to_string_lossy().ends_with(SUFFIX));
    paths.sort_unstable();
    Ok(paths)
}
