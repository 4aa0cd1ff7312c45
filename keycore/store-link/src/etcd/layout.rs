//! The keys and values of a cluster in etcd.
//!
//! | key below `/hsm/CLUSTER/` | value |
//! |---|---|
//! | `commit/REVISION`, 20 digits | a commit, as [`Commit::encode`] writes it |
//! | `head` | revision and id of the last commit, as text |
//! | `machine/NUMBER` | format byte 1, then the machine's entry, in postcard |
//! | `publication` | id of the publication that is filling the cluster; no head meanwhile |
//! | `record/KIND/ID` | format byte 1, then the record, in postcard |
//!
//! Nothing sorts between `head` and `machine`, so one range reads both.

use core::ops::RangeInclusive;

use keycore_link::{ArchivedRecord, Commit, CommitId, Head, Kind, Machine, RecordId, Revision};

use crate::cluster_name::ClusterName;
use crate::stored_value::{UnknownValue, decode, encode};

/// The keys of a cluster.
pub(super) struct Keys {
    prefix: String,
    pub(super) head: String,
    pub(super) publication: String,
}

impl Keys {
    pub(super) fn new(cluster: &ClusterName) -> Self {
        let prefix = format!("/hsm/{cluster}/");
        let [head, publication] = ["head", "publication"].map(|name| format!("{prefix}{name}"));
        Self { prefix, head, publication }
    }

    pub(super) fn commit(&self, revision: Revision) -> String {
        format!("{}commit/{:020}", self.prefix, revision.0)
    }

    pub(super) fn machine(&self, number: u16) -> String {
        format!("{}machine/{number}", self.prefix)
    }

    pub(super) fn record(&self, kind: Kind, id: RecordId) -> String {
        format!("{}record/{:03}/{}", self.prefix, kind.0, hex(&id.0))
    }

    /// Returns the start and exclusive end of the key range for records of `kind` with these ids.
    pub(super) fn records(&self, kind: Kind, ids: &RangeInclusive<u128>) -> (String, String) {
        let [first, last] =
            [ids.start(), ids.end()].map(|id| self.record(kind, RecordId(id.to_be_bytes())));
        (first, format!("{last}\0"))
    }

    /// Returns the start and exclusive end of the key range for all commits, machines or records.
    pub(super) fn all(&self, folder: &str) -> (String, String) {
        // `0` follows `/`.
        (format!("{}{folder}/", self.prefix), format!("{}{folder}0", self.prefix))
    }
}

pub(super) fn encode_head(head: Head) -> Vec<u8> {
    format!("{} {}", head.revision, hex(&head.id.0)).into_bytes()
}

pub(super) fn decode_head(value: &[u8]) -> Result<Head, UnknownValue> {
    let (revision, id) =
        str::from_utf8(value).ok().and_then(|text| text.split_once(' ')).ok_or(UnknownValue)?;
    // Require exactly 32 hex digits: `from_str_radix` also accepts fewer, and a leading `+`.
    let is_id = id.len() == 32 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    let id = if is_id { u128::from_str_radix(id, 16).ok() } else { None };
    match (revision.parse(), id) {
        (Ok(revision), Some(id)) => {
            Ok(Head { revision: Revision(revision), id: CommitId(id.to_be_bytes()) })
        }
        _ => Err(UnknownValue),
    }
}

pub(super) fn decode_commit(value: &[u8]) -> Result<Commit, UnknownValue> {
    Commit::decode(value).map_err(|_| UnknownValue)
}

pub(super) fn encode_machine(machine: &Machine) -> Vec<u8> {
    encode(machine)
}

pub(super) fn decode_machine(value: &[u8]) -> Result<Machine, UnknownValue> {
    decode(value)
}

pub(super) fn encode_record(record: &ArchivedRecord) -> Vec<u8> {
    encode(record)
}

pub(super) fn decode_record(value: &[u8]) -> Result<ArchivedRecord, UnknownValue> {
    decode(value)
}

fn hex(id: &[u8; 16]) -> String {
    format!("{:032x}", u128::from_be_bytes(*id))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Existing clusters depend on this format.
    #[test]
    fn the_key_and_value_formats_are_stable() {
        let keys = Keys::new(&"web".parse().unwrap());
        assert_eq!(keys.commit(Revision(12)), "/hsm/web/commit/00000000000000000012");
        assert_eq!(keys.machine(7), "/hsm/web/machine/7");
        let record = keys.record(Kind(4), RecordId([0x0a; 16]));
        assert_eq!(record, "/hsm/web/record/004/0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a");
        let (first, end) = keys.all("record");
        assert!(first < record && record < end, "{first} {end}");
        let head = Head { revision: Revision(12), id: CommitId([0x0b; 16]) };
        assert_eq!(encode_head(head), b"12 0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b");
        assert_eq!(decode_head(&encode_head(head)), Ok(head));
        for junk in [
            "",
            "12",
            "12 0b",
            "x 0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b",
            "12 +b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b",
        ] {
            assert_eq!(decode_head(junk.as_bytes()), Err(UnknownValue), "{junk}");
        }
    }

    #[test]
    fn one_range_has_the_head_and_the_machines_only() {
        let keys = Keys::new(&"web".parse().unwrap());
        let end = keys.all("machine").1;
        let inside = |key: &str| keys.head.as_str() <= key && key < end.as_str();
        assert!(inside(&keys.head) && inside(&keys.machine(0)) && inside(&keys.machine(63)));
        let record = keys.record(Kind(0), RecordId([0; 16]));
        assert!(
            ![&keys.commit(Revision(u64::MAX)), &keys.publication, &record]
                .map(|key| inside(key))
                .contains(&true)
        );
    }
}
