//! Mutated audit logs, with a broken hash chain and with a recomputed one.

#![allow(clippy::unwrap_used)]

mod checks;
#[path = "../../../wire/tests/malformed/mutation.rs"]
mod mutation;
mod tampering;

use std::fs;

use keycore_audit::{Command, Entry, Log, Outcome, Peer, Subject, User, file};
use keycore_wire::{
    ClusterId, KeyId, RefusalCode, SessionHandle, SignatureScheme, SpkiSha256, UserId,
};
use mutation::{Random, mutate};
use tempfile::TempDir;

fn directory() -> TempDir {
    // The tests write thousands of small files, which is fastest in memory.
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

fn entry(n: u64) -> Entry<'static> {
    Entry {
        time_micros: 1000 + n,
        connection: n,
        peer: Some(Peer::Local { uid: 1000, gid: 1000, pid: 42 }),
        session: Some(SessionHandle([4; 16])),
        user: Some(User { id: Some(UserId([7; 16])), name: "web" }),
        command: Command::Data,
        opcode: 0x40,
        operation: "TlsSign",
        subject: match n % 3 {
            0 => Subject::Checkpoint { cluster: ClusterId([0xcc; 16]), signature: &[5; 64] },
            1 => Subject::None,
            _ => Subject::Signature {
                key: Some(KeyId([1; 16])),
                spki: Some(SpkiSha256([2; 32])),
                site: "www.example.org",
                scheme: Some(SignatureScheme::EcdsaP256Sha256),
                message_sha256: [3; 32],
            },
        },
        outcome: if n == 4 {
            Outcome::Refused(RefusalCode::NotATlsHandshake)
        } else {
            Outcome::Done
        },
        detail: "",
    }
}

/// Returns a segment of six records and the byte range of each entry.
fn sample_segment() -> (Vec<u8>, Vec<core::ops::Range<usize>>) {
    let directory = directory();
    let (chain, sink, _) = file::open(directory.path(), 0).unwrap();
    let mut log = Log::new(chain, Box::new(sink));
    for n in 1..=6 {
        log.append(&entry(n)).unwrap();
    }
    log.sync().unwrap();
    let bytes = fs::read(checks::segment_path(directory.path(), 1)).unwrap();
    let mut offset = checks::HEADER_LEN;
    let mut entries = Vec::new();
    while offset < bytes.len() {
        let length = u32::from_be_bytes(bytes[offset..offset + 4].try_into().unwrap()) as usize;
        assert_eq!(bytes[offset + 5], 1, "the boot counter, after the sequence number");
        entries.push(offset + 6..offset + 4 + length);
        offset += 4 + length + 32;
    }
    (bytes, entries)
}

#[test]
fn mutated_log_verifies_only_if_truncated_between_records() {
    let (original, entries) = sample_segment();
    let directory = directory();
    assert!(checks::segment_verifies(directory.path(), &original));
    let ends: Vec<_> =
        entries.iter().map(|range| range.end + 32).chain([checks::HEADER_LEN]).collect();
    let mut random = Random(7);
    for n in 0..10_000 {
        let mut bytes = original.clone();
        mutate(&mut random, &mut bytes);
        // Records missing at the end are only detected with checkpoints and anchors.
        let is_truncated_between_records =
            ends.contains(&bytes.len()) && original.starts_with(&bytes);
        assert_eq!(
            checks::segment_verifies(directory.path(), &bytes),
            is_truncated_between_records,
            "change {n}: {bytes:02x?}"
        );
    }
}

#[test]
fn mutated_entries_with_recomputed_hashes_are_read_or_refused() {
    let (original, ranges) = sample_segment();
    let directory = directory();
    let entries: Vec<_> = ranges.into_iter().map(|range| &original[range]).collect();
    let mut header: [u8; checks::HEADER_LEN] = original[..checks::HEADER_LEN].try_into().unwrap();
    assert_eq!(checks::forged(&header, &entries), original, "the checks use the real format");
    let mut random = Random(8);
    let mut verified = 0;
    let mut refused = 0;
    for _ in 0..10_000 {
        let mut changed = entries[random.below(entries.len())].to_vec();
        mutate(&mut random, &mut changed);
        let bytes = checks::forged(&header, &[entries[0], &changed]);
        *(if checks::segment_verifies(directory.path(), &bytes) {
            &mut verified
        } else {
            &mut refused
        }) += 1;
    }
    // The highest possible sequence numbers. They follow a checkpoint (the third entry), as in a
    // log whose oldest segments were deleted.
    for (first, is_valid) in [(u64::MAX - 2, true), (u64::MAX - 1, false), (u64::MAX, false)] {
        header[16..24].copy_from_slice(&first.to_be_bytes());
        let bytes = checks::forged(&header, &[entries[2], entries[0]]);
        assert_eq!(checks::segment_verifies(directory.path(), &bytes), is_valid, "{first}");
    }
    assert!(verified > 1000 && refused > 1000, "{verified} verified, {refused} refused");
}

#[test]
fn tampering_hides_no_intact_segment_and_no_change() {
    let directory = directory();
    let signed = tampering::SignedLog::new();
    assert!(signed.verifies_after(directory.path(), &[]));
    let mut random = Random(9);
    let mut refused = 0;
    for _ in 0..1000 {
        let length = tampering::EDIT_LEN * (1 + random.below(6));
        let edits: Vec<_> = (0..length).map(|_| random.below(256).to_le_bytes()[0]).collect();
        refused += usize::from(!signed.verifies_after(directory.path(), &edits));
    }
    assert!(refused > 600, "{refused} refused");
}
