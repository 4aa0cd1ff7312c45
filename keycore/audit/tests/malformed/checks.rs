//! Checks that must hold for any input. The tests beside this file and the fuzz target `audit` in
//! `fuzz/` share them.

use std::fs;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{SHA256, digest};
use keycore_audit::{
    ManagementError, Record, Trust, Verification, VerifyError, read, verify, verify_past_failures,
};

/// Length of a segment's header.
pub(crate) const HEADER_LEN: usize = 56;

/// Path of the segment of replica 0 that starts with record `first`, in the log directory `log`.
pub(crate) fn segment_path(log: &Path, first: u64) -> PathBuf {
    log.join("engine-0").join(format!("{first:020}.log"))
}

/// Makes `bytes` the only segment. Either the log verifies, and its records are read with
/// consecutive numbers; or the verifier reports an error, and no record from the bad one on is
/// returned. A verifier that resumes after the error returns at least the same records.
pub(crate) fn segment_verifies(log: &Path, bytes: &[u8]) -> bool {
    fs::create_dir_all(log.join("engine-0")).unwrap();
    // A segment whose name contradicts its header would be refused unread.
    let first = bytes.get(16..24).map_or(1, |first| u64::from_be_bytes(first.try_into().unwrap()));
    let path = segment_path(log, first);
    fs::write(&path, bytes).unwrap();
    let mut records = 0;
    let mut next = None;
    let read_result = read(log, None, 1, &mut |record| {
        assert!(
            next.is_none_or(|next| next == record.sequence),
            "a gap before {}",
            record.sequence
        );
        records += 1;
        next = record.sequence.checked_add(1);
    });
    let verify_result = verify(log, Trust::default());
    let resumed = verify_and_resume(log, Trust::default(), &mut |_| {});
    assert!(resumed.report.records >= records);
    fs::remove_file(path).unwrap();
    match (verify_result, read_result) {
        (Ok(report), Ok(again)) => {
            assert_eq!((report.records(), &report), (records, &again));
            true
        }
        (Err(error), Err(_)) => {
            assert!(!error.to_string().is_empty());
            if let VerifyError::Broken { sequence, .. } = error {
                assert!(next.is_none_or(|next| next == sequence), "{error}");
            }
            false
        }
        (one, other) => panic!("{one:?}, and then {other:?}"),
    }
}

/// Verifies the log of replica 0 as `hsm audit verify` does, and checks that `verify` agrees.
pub(crate) fn verify_and_resume(
    log: &Path,
    trust: Trust<'_>,
    on_record: &mut dyn FnMut(&Record<'_>),
) -> Verification {
    let resumed = verify_past_failures(log, trust, &(0..=0), on_record).unwrap().remove(0);
    match (verify(log, trust), resumed.failures.first()) {
        (Err(error), Some(failure)) => assert_eq!(error.to_string(), failure.to_string()),
        // `verify` does not read the management records, whose index a checkpoint can require.
        (Ok(report), None | Some(ManagementError::Damaged { .. })) => {
            assert_eq!(report.replicas[0], resumed.report);
            assert_eq!(resumed.unauthenticated, []);
        }
        (stopped, failure) => panic!("{stopped:?}, but the first failure is {failure:?}"),
    }
    resumed
}

/// Builds a segment from arbitrary entries, with correct sequence numbers and hashes, as anyone who
/// knows the format can. The records continue from the sequence number and head in `header`, in
/// boot 1.
pub(crate) fn forged(header: &[u8; HEADER_LEN], entries: &[&[u8]]) -> Vec<u8> {
    let mut bytes = header.to_vec();
    let mut number = u64::from_be_bytes(header[16..24].try_into().unwrap());
    let mut head: [u8; 32] = header[24..].try_into().unwrap();
    for entry in entries.iter().take(100) {
        let mut body = varint(number);
        body.push(1);
        body.extend_from_slice(entry);
        head = digest(&SHA256, &[&head[..], &body].concat()).as_ref().try_into().unwrap();
        bytes.extend(u32::try_from(body.len()).unwrap().to_be_bytes());
        bytes.extend([&body[..], &head].concat());
        number = number.wrapping_add(1);
    }
    bytes
}

fn varint(mut number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    bytes.push(number.to_le_bytes()[0]);
    bytes
}
