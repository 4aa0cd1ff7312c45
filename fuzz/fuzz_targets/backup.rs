//! Fuzzes the parsers of backup files, identities, recipients and shares. The first byte selects
//! the size of the pieces in which the file is read.
#![no_main]

#[path = "../../keycore/backup/tests/malformed/checks.rs"]
#[allow(dead_code)]
mod checks;

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    if let Some((&chunk_size, file)) = input.split_first() {
        checks::backup(file, usize::from(chunk_size) * 64);
        checks::texts(file);
    }
});
