//! Fuzzes the audit log verifier. The input is used as a raw segment; as a header and
//! length-prefixed entries, for which valid sequence numbers and hashes are computed; and as a list
//! of edits to a signed log.
#![no_main]

#[path = "../../keycore/audit/tests/malformed/checks.rs"]
#[allow(dead_code)]
mod checks;
#[path = "../../keycore/audit/tests/malformed/tampering.rs"]
mod tampering;

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use tampering::SignedLog;
use tempfile::TempDir;

static DIRECTORY: LazyLock<TempDir> = LazyLock::new(|| tempfile::tempdir().unwrap());
static SIGNED: LazyLock<SignedLog> = LazyLock::new(SignedLog::new);

fuzz_target!(|input: &[u8]| {
    let log = DIRECTORY.path();
    checks::segment_verifies(log, input);
    if let Some((header, mut rest)) = input.split_first_chunk() {
        let mut entries = Vec::new();
        while let Some((&length, tail)) = rest.split_first() {
            let (entry, tail) = tail.split_at(tail.len().min(length.into()));
            entries.push(entry);
            rest = tail;
        }
        checks::segment_verifies(log, &checks::forged(header, &entries));
    }
    SIGNED.verifies_after(log, input);
});
