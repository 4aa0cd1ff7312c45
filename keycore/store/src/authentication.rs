//! Authentication of a shared store's commits and, through them, of all its records.
//!
//! A commit's MAC covers a keyed checksum of all records after the commit. The checksum is the XOR
//! of one MAC per record, so it can be updated without reading the unchanged records. Record MACs
//! can't be computed without the key, so an attacker can't find another set of records with the
//! same checksum.
//!
//! A record's MAC is computed from its [`digest`], which needs no key. A sealed engine therefore
//! stores the digests of the records that a commit changes, and verifies the commit once it is
//! unsealed.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{Context, SHA256};
use aws_lc_rs::hmac;
use keycore_link::{ArchivedRecord, Commit, CommitId, Mac};

use crate::sharing::CommitKey;

/// The keyed checksum of a set of records. It must stay secret: an attacker who knew many checksums
/// could combine records to match one of them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Checksum([u8; 32]);

impl Checksum {
    /// The checksum of the empty set.
    pub(crate) const EMPTY: Self = Self([0; 32]);

    fn xor(&mut self, mac: &[u8]) {
        self.0.iter_mut().zip(mac).for_each(|(checksum, mac)| *checksum ^= mac);
    }
}

/// SHA-256 of a record, including its metadata.
pub(crate) type Digest = [u8; 32];

/// Computes the digest of a record. The order of its tags does not matter.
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

/// Computes and verifies MACs with a commit key.
pub(crate) struct Authenticator(hmac::Key);

impl Authenticator {
    pub(crate) fn new(CommitKey(key): &CommitKey) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, key.as_slice()))
    }

    /// Adds a record to a checksum, or removes it if it is already included.
    pub(crate) fn toggle(&self, checksum: &mut Checksum, record: &Digest) {
        let mut mac = hmac::Context::with_key(&self.0);
        mac.update(b"record");
        mac.update(record);
        checksum.xor(mac.sign().as_ref());
    }

    /// Sets the MAC of a commit. `after` is the checksum of all records after the commit.
    pub(crate) fn sign(&self, commit: &mut Commit, after: Checksum) {
        if let Some(mac) = self.mac(&commit.encode(), after) {
            commit.mac = mac;
        }
    }

    /// Verifies the MAC of an encoded commit. `after` is the checksum of all records after the
    /// commit.
    pub(crate) fn verifies(&self, encoded: &[u8], after: Checksum) -> bool {
        let actual = encoded.last_chunk::<32>();
        let expected = self.mac(encoded, after);
        actual
            .zip(expected)
            .is_some_and(|(actual, expected)| verify_slices_are_equal(actual, &expected).is_ok())
    }

    /// Computes the MAC of an encoded commit. The last 32 bytes are the MAC field, and are treated
    /// as zeros.
    fn mac(&self, encoded: &[u8], after: Checksum) -> Option<Mac> {
        let (content, _mac_field) = encoded.split_last_chunk::<32>()?;
        let mut mac = hmac::Context::with_key(&self.0);
        mac.update(b"commit");
        mac.update(content);
        mac.update(&[0; 32]);
        mac.update(&after.0);
        mac.sign().as_ref().try_into().ok()
    }

    /// Encrypts the checksum after commit `id`, so that it can be stored in the file.
    pub(crate) fn encrypt_checksum(&self, checksum: Checksum, id: CommitId) -> [u8; 32] {
        let mut mac = hmac::Context::with_key(&self.0);
        mac.update(b"sum");
        mac.update(&id.0);
        let mut encrypted = checksum;
        encrypted.xor(mac.sign().as_ref());
        encrypted.0
    }

    /// Decrypts the output of [`Authenticator::encrypt_checksum`].
    pub(crate) fn decrypt_checksum(&self, encrypted: [u8; 32], id: CommitId) -> Checksum {
        Checksum(self.encrypt_checksum(Checksum(encrypted), id))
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

    fn sum(records: &[ArchivedRecord]) -> Checksum {
        let mut checksum = Checksum::EMPTY;
        records.iter().for_each(|record| key(1).toggle(&mut checksum, &digest(record)));
        checksum
    }

    #[test]
    fn checksum_covers_every_field_and_ignores_order() {
        let one = record();
        let two = ArchivedRecord { id: RecordId([9; 16]), ..record() };
        assert!(sum(&[one.clone(), two.clone()]) == sum(&[two, one.clone()]));
        assert!(sum(&[one.clone(), one.clone()]) == Checksum::EMPTY);
        let reversed =
            ArchivedRecord { index: one.index.iter().rev().copied().collect(), ..record() };
        assert!(sum(&[reversed]) == sum(&[record()]), "tags have no order");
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
    fn mac_is_bound_to_commit_checksum_and_key() {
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
        assert!(!key(1).verifies(&commit.encode(), Checksum::EMPTY));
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
    fn checksum_decrypts_only_with_same_key_and_commit() {
        let checksum = sum(&[record()]);
        let id = CommitId([1; 16]);
        let encrypted = key(1).encrypt_checksum(checksum, id);
        assert!(encrypted != checksum.0);
        assert!(key(1).decrypt_checksum(encrypted, id) == checksum);
        assert!(key(1).decrypt_checksum(encrypted, CommitId([2; 16])) != checksum);
        assert!(key(2).decrypt_checksum(encrypted, id) != checksum);
    }
}
