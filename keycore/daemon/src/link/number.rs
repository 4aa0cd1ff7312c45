//! The machine's number while its store is its own.
//!
//! The last machine of a cluster takes the records with it, and in them the anchors of its audit
//! logs, which have its number. So it keeps the number. All others have 0.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use keycore_files::{MAX_STATE_FILE, read_to_string};
use keycore_link::MAX_MACHINE;

const FILE: &str = "machine-number";

/// The number; 0 if none was kept.
pub(crate) fn kept(state_dir: &Path) -> u16 {
    let text = read_to_string(state_dir.join(FILE), MAX_STATE_FILE).unwrap_or_default();
    text.trim().parse().ok().filter(|&number| number <= MAX_MACHINE).unwrap_or(0)
}

/// Keeps a number.
pub(super) fn keep(state_dir: &Path, number: u16) -> io::Result<()> {
    let path = state_dir.join(FILE);
    if number != 0 {
        return fs::write(path, format!("{number}\n"));
    }
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_keeps_its_number_until_it_has_none() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(kept(dir.path()), 0);
        keep(dir.path(), 3).unwrap();
        assert_eq!(kept(dir.path()), 3);
        keep(dir.path(), 0).unwrap();
        keep(dir.path(), 0).unwrap();
        assert_eq!(kept(dir.path()), 0);
        fs::write(dir.path().join(FILE), "64").unwrap();
        assert_eq!(kept(dir.path()), 0);
    }
}
