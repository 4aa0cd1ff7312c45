//! Authenticates the commits of a shared store, and with each of them all records.
//!
//! A commit's code covers a sum over all records as they are after it. The sum is the XOR of one
//! code for each record, so it follows a commit without reading the other records. Nobody without
//! the key can compute a record's code, so no other set of records has the same sum.
//!
//! A record's code is made from its [`digest`], which needs no key. So a sealed engine notes the
//! digests of what a commit changes, and an unsealed one checks the commit later.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{Context, SHA256};
use aws_lc_rs::hmac;
use keycore_link::{ArchivedRecord, Commit, CommitId, Mac};

use crate::sharing::CommitKey;

/// The sum over a set of records. It stays secret: who knew many sums could combine records that
/// have one of them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sum([u8; 32]);

impl Sum {
    /// The sum over no records.
    pub(crate) const EMPTY: Self = Self([0; 32]);

    fn add(&mut self, code: &[u8]) {
        self.0.iter_mut().zip(code).for_each(|(sum, code)| *sum ^= code);
    }
}

/// SHA-256 of a record with everything that the store keeps about it.
pub(crate) type Digest = [u8; 32];

/// The digest of a record. Its tags have no order.
pub(crate) fn digest(record: &ArchivedRecord) -> Digest {
    let ArchivedRecord { kind, id, version, index, group, sealed } = record;
    let mut tags: Vec<_> = index.iter().map(|tag| tag.0).collect();
    tags.sort_unstable();
    let mut digest = Context::new(&SHA256);
    digest.update(&[kind.0]);
    digest.update(&id.0);
    digest.update(&version.0.to_be_bytes());
    digest.update(&(tags.len() as u64).to_be_bytes());
    tags.iter().for_each(|tag| digest.update(tag));
    digest.update(&[u8::from(group.is_some())]);
    group.iter().for_each(|group| digest.update(&group.0));
    digest.update(sealed);
    let mut bytes = [0; 32];
    bytes.copy_from_slice(digest.finish().as_ref());
    bytes
}

/// A commit key, ready for use.
pub(crate) struct Authenticator(hmac::Key);

impl Authenticator {
    pub(crate) fn new(CommitKey(key): &CommitKey) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, key.as_slice()))
    }

    /// Adds a record to a sum, or removes it if the sum has it.
    pub(crate) fn toggle(&self, sum: &mut Sum, record: &Digest) {
        let mut code = hmac::Context::with_key(&self.0);
        code.update(b"record");
        code.update(record);
        sum.add(code.sign().as_ref());
    }

    /// Sets the code of a commit, after which the records have this sum.
    pub(crate) fn sign(&self, commit: &mut Commit, after: Sum) {
        if let Some(code) = self.code(&commit.encode(), after) {
            commit.mac = code;
        }
    }

    /// Whether an encoded commit has the right code, if the records have this sum after it.
    pub(crate) fn verifies(&self, encoded: &[u8], after: Sum) -> bool {
        let found = encoded.last_chunk::<32>();
        let right = self.code(encoded, after);
        found
            .zip(right)
            .is_some_and(|(found, right)| verify_slices_are_equal(found, &right).is_ok())
    }

    /// The code of an encoded commit. Its last 32 bytes are the place of the code, and count as
    /// zeros.
    fn code(&self, encoded: &[u8], after: Sum) -> Option<Mac> {
        let (content, _place) = encoded.split_last_chunk::<32>()?;
        let mut code = hmac::Context::with_key(&self.0);
        code.update(b"commit");
        code.update(content);
        code.update(&[0; 32]);
        code.update(&after.0);
        code.sign().as_ref().try_into().ok()
    }

    /// Encrypts the sum that the records have after the commit `id`, to be kept in the store's
    /// file.
    pub(crate) fn hide(&self, sum: Sum, id: CommitId) -> [u8; 32] {
        let mut code = hmac::Context::with_key(&self.0);
        code.update(b"sum");
        code.update(&id.0);
        let mut hidden = sum;
        hidden.add(code.sign().as_ref());
        hidden.0
    }

    /// Decrypts what [`Authenticator::hide`] made.
    pub(crate) fn reveal(&self, hidden: [u8; 32], id: CommitId) -> Sum {
        Sum(self.hide(Sum(hidden), id))
    }
}

#[cfg(test)]
mod tests {
    use keycore_link::{Change, Content, GroupTag, Head, IndexTag, Kind, RecordId, Revision};
    use zeroize::Zeroizing;

    use super::*;

    fn key(n: u8) -> Authenticator {
        Authenticator::new(&CommitKey::new(Zeroizing::new([n; 32])))
    }

    fn record() -> ArchivedRecord {
        ArchivedRecord {
            kind: Kind(1),
            id: RecordId([2; 16]),
            version: Revision(3),
            index: vec![IndexTag([4; 32]), IndexTag([5; 32])],
            group: Some(GroupTag([6; 32])),
            sealed: vec![7; 9],
        }
    }

    fn sum(records: &[ArchivedRecord]) -> Sum {
        let mut sum = Sum::EMPTY;
        records.iter().for_each(|record| key(1).toggle(&mut sum, &digest(record)));
        sum
    }

    #[test]
    fn a_sum_has_every_part_of_every_record_and_no_order() {
        let one = record();
        let two = ArchivedRecord { id: RecordId([9; 16]), ..record() };
        assert!(sum(&[one.clone(), two.clone()]) == sum(&[two, one.clone()]));
        assert!(sum(&[one.clone(), one.clone()]) == Sum::EMPTY);
        let turned =
            ArchivedRecord { index: one.index.iter().rev().copied().collect(), ..record() };
        assert!(sum(&[turned]) == sum(&[record()]), "tags have no order");
        let others = [
            ArchivedRecord { kind: Kind(2), ..record() },
            ArchivedRecord { id: RecordId([3; 16]), ..record() },
            ArchivedRecord { version: Revision(4), ..record() },
            ArchivedRecord { index: vec![IndexTag([4; 32])], ..record() },
            ArchivedRecord { group: None, ..record() },
            ArchivedRecord { sealed: vec![7; 8], ..record() },
        ];
        for other in others {
            assert!(sum(std::slice::from_ref(&other)) != sum(&[record()]), "{other:?}");
        }
    }

    #[test]
    fn a_code_is_good_for_one_commit_one_sum_and_one_key() {
        let expect = Revision(8);
        let delete = Change::Delete { kind: Kind(1), id: RecordId([2; 16]), expect };
        let mut commit = Commit {
            before: CommitId([1; 16]),
            head: Head { revision: Revision(9), id: CommitId([2; 16]) },
            machine: 3,
            content: Content::Changes(vec![delete]),
            mac: [0; 32],
        };
        let after = sum(&[record()]);
        key(1).sign(&mut commit, after);
        assert!(key(1).verifies(&commit.encode(), after));
        assert!(!key(2).verifies(&commit.encode(), after));
        assert!(!key(1).verifies(&commit.encode(), Sum::EMPTY));
        assert!(!key(1).verifies(&[], after));
        let others = [
            Commit { before: CommitId([2; 16]), ..commit.clone() },
            Commit { machine: 4, ..commit.clone() },
            Commit { content: Content::Erasure, ..commit.clone() },
            Commit { mac: [0; 32], ..commit },
        ];
        for other in others {
            assert!(!key(1).verifies(&other.encode(), after), "{other:?}");
        }
    }

    #[test]
    fn a_hidden_sum_is_found_again_by_key_and_commit() {
        let (sum, id) = (sum(&[record()]), CommitId([1; 16]));
        let hidden = key(1).hide(sum, id);
        assert!(hidden != sum.0);
        assert!(key(1).reveal(hidden, id) == sum);
        assert!(key(1).reveal(hidden, CommitId([2; 16])) != sum);
        assert!(key(2).reveal(hidden, id) != sum);
    }
}
