//! The machine's number while its store is standalone.
//!
//! The last machine to leave a cluster keeps the records, including the anchors of its audit logs,
//! which contain its number. It therefore keeps the number. All other standalone machines have 0.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;

use keycore_files::{MAX_STATE_FILE, open_regular, read_to_string};
use keycore_link::MAX_MACHINE;

const FILE: &str = "machine-number";

/// Reads the saved number, or returns 0 if there is none.
pub(crate) fn load(state_dir: &Path) -> u16 {
    let text = read_to_string(state_dir.join(FILE), MAX_STATE_FILE).unwrap_or_default();
    text.trim().parse().ok().filter(|&number| number <= MAX_MACHINE).unwrap_or(0)
}

/// Saves the number. Saving 0 removes the file.
pub(super) fn save(state_dir: &Path, number: u16) -> io::Result<()> {
    let path = state_dir.join(FILE);
    if number != 0 {
        let mut file = open_regular(path, File::options().write(true).create(true).truncate(true))?;
        return file.write_all(format!("{number}\n").as_bytes());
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
    fn a_saved_number_is_loaded_and_zero_removes_it() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(load(dir.path()), 0);
        save(dir.path(), 3).unwrap();
        assert_eq!(load(dir.path()), 3);
        save(dir.path(), 0).unwrap();
        save(dir.path(), 0).unwrap();
        assert_eq!(load(dir.path()), 0);
        fs::write(dir.path().join(FILE), "64").unwrap();
        assert_eq!(load(dir.path()), 0);
    }
}
