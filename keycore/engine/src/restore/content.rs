//! Checks the content of a backup.

use std::collections::BTreeMap;

use keycore_backup::{ClusterKey, Item, Manifest, SealedRecord};
use keycore_store::{Kind, RecordId, Revision};
use keycore_wire::{BackupContent, ClusterId};

use crate::restore::BackupTaskError;
use crate::store::keyring::Keyring;
use crate::store::records::{CLUSTER, Content, PublicKeyPart, User};
use crate::store::seal::{Address, SealingKeys};

/// Validates the items of a backup in order: the cluster keys, then the sorted records, each of
/// which must decrypt, then the end marker.
#[derive(Default)]
pub(crate) struct ContentValidator {
    pub(crate) header: Option<BackupHeader>,
    counts: BTreeMap<u8, u64>,
    last: Option<(u8, [u8; 16])>,
    ended: bool,
}

/// The content of the first item.
pub(crate) struct BackupHeader {
    pub(crate) keys: SealingKeys,
    pub(crate) revision: u64,
}

impl ContentValidator {
    /// Checks an item, and returns the record if it is one.
    pub(crate) fn push(&mut self, item: Item) -> Result<Option<SealedRecord>, BackupTaskError> {
        if self.ended {
            return Err(invalid("it has data after its end"));
        }
        match (item, &self.header) {
            (Item::Cluster { cluster, revision, keys }, None) => {
                let ring = build_ring(cluster, &keys)?;
                self.header = Some(BackupHeader { keys: SealingKeys::new(ring), revision });
                Ok(None)
            }
            (Item::Record(record), Some(header)) => {
                check_record(&record, header)?;
                let position = (record.kind, record.id);
                if self.last.is_some_and(|last| last >= position) {
                    return Err(invalid("its records are not in order"));
                }
                self.last = Some(position);
                *self.counts.entry(record.kind).or_default() += 1;
                Ok(Some(record))
            }
            (Item::End { records }, Some(_)) => {
                if records != self.counts.values().sum::<u64>() {
                    return Err(invalid("its record count does not match its end marker"));
                }
                self.ended = true;
                Ok(None)
            }
            (Item::Cluster { .. } | Item::Record(_) | Item::End { .. }, _) => {
                Err(invalid("its content does not begin with the cluster"))
            }
        }
    }

    /// Checks after the last item that the content is complete and matches the manifest.
    pub(crate) fn finish(self, manifest: &Manifest) -> Result<BackupHeader, BackupTaskError> {
        let Some(header) = self.header.filter(|_| self.ended) else {
            return Err(invalid("its end is missing"));
        };
        if self.counts != manifest.counts.iter().copied().collect() {
            return Err(invalid("its records do not match its manifest"));
        }
        let actual: (ClusterId, u64) = (header.keys.cluster(), header.revision);
        if actual != (manifest.cluster, manifest.revision) {
            return Err(invalid("its cluster or revision does not match its manifest"));
        }
        Ok(header)
    }
}

/// Summarizes a backup's content for display.
pub(crate) fn summarize(manifest: &Manifest) -> BackupContent {
    let counts: BTreeMap<_, _> = manifest.counts.iter().copied().collect();
    let count = |kind: Kind| counts.get(&kind.0).copied().unwrap_or(0);
    BackupContent {
        cluster: manifest.cluster,
        revision: manifest.revision,
        made_at: manifest.made_at,
        engine: manifest.engine.clone(),
        records: manifest.records(),
        users: count(User::KIND),
        keys: count(PublicKeyPart::KIND),
    }
}

/// Creates the keyring. Generation 0, if present, comes first. It is the key for the tags by which
/// the store looks up records (see [`SealingKeys::index_tag`]).
fn build_ring(cluster: ClusterId, keys: &[ClusterKey]) -> Result<Keyring, BackupTaskError> {
    let (index_tag_key, generations) = match keys {
        [ClusterKey { generation: 0, key }, rest @ ..] => (Some(key.expose()), rest),
        all => (None, all),
    };
    let generations: Vec<_> =
        generations.iter().map(|entry| (entry.generation, entry.key.expose())).collect();
    Keyring::from_parts(cluster, index_tag_key, &generations).map_err(|error| {
        BackupTaskError::Content(format!("its cluster keys are unusable: {error}"))
    })
}

/// Checks that a record can be decrypted.
fn check_record(record: &SealedRecord, header: &BackupHeader) -> Result<(), BackupTaskError> {
    let SealedRecord { kind, id, version, .. } = record;
    let address = Address { kind: Kind(*kind), id: RecordId(*id), version: Revision(*version) };
    let damaged = |problem: &str| {
        let id = data_encoding::HEXLOWER.encode(id);
        BackupTaskError::Content(format!("its record {id} of kind {kind} {problem}"))
    };
    if *version > header.revision {
        return Err(damaged("is newer than the backup"));
    }
    // The wrapped cluster key is not sealed, and the key that unwraps it is not in the backup.
    if address.kind != CLUSTER && header.keys.open(address, &record.sealed).is_err() {
        return Err(damaged("does not open: it was damaged in the store"));
    }
    Ok(())
}

fn invalid(problem: &str) -> BackupTaskError {
    BackupTaskError::Content(problem.to_owned())
}

#[cfg(test)]
mod tests {
    use keycore_wire::{Secret, UnixMillis};

    use super::*;

    const CLUSTER_ID: ClusterId = ClusterId([1; 16]);

    fn cluster() -> Item {
        let keys = vec![ClusterKey { generation: 1, key: Secret::new(vec![7; 32]) }];
        Item::Cluster { cluster: CLUSTER_ID, revision: 9, keys }
    }

    fn record(n: u8, version: u64) -> Item {
        let kind = Kind(4);
        let id = RecordId([n; 16]);
        let address = Address { kind, id, version: Revision(version) };
        let sealed = SealingKeys::new(Keyring::new(CLUSTER_ID, &[7; 32]).unwrap())
            .seal(address, b"content")
            .unwrap();
        Item::Record(SealedRecord {
            kind: 4,
            id: id.0,
            version,
            index: Vec::new(),
            group: None,
            sealed,
        })
    }

    fn end(records: u64) -> Item {
        Item::End { records }
    }

    /// Checks these items against a manifest that lists `record_count` records.
    fn check_items(items: Vec<Item>, record_count: u64) -> Result<(), String> {
        let manifest = Manifest {
            cluster: CLUSTER_ID,
            revision: 9,
            made_at: UnixMillis(0),
            engine: "0".to_owned(),
            counts: vec![(4, record_count)],
            recipients: Vec::new(),
            payload_sha256: [0; 32],
        };
        let mut check = ContentValidator::default();
        let pushed = items.into_iter().try_for_each(|item| check.push(item).map(drop));
        pushed
            .and_then(|()| check.finish(&manifest).map(drop))
            .map_err(|failure| failure.to_string())
    }

    #[test]
    fn items_must_be_ordered_complete_and_match_the_manifest() {
        assert_eq!(check_items(vec![cluster(), record(1, 3), record(2, 9), end(2)], 2), Ok(()));
        for (items, record_count, expected) in [
            (vec![record(1, 3), end(1)], 1, "does not begin with the cluster"),
            (vec![cluster(), cluster(), end(0)], 0, "does not begin with the cluster"),
            (vec![cluster(), record(1, 3)], 1, "its end is missing"),
            (vec![cluster(), record(1, 3), end(2)], 2, "record count does not match"),
            (vec![cluster(), record(1, 3), end(1), record(2, 3)], 2, "data after its end"),
            (vec![cluster(), record(2, 3), record(1, 3), end(2)], 2, "not in order"),
            (vec![cluster(), record(1, 3), record(1, 3), end(2)], 2, "not in order"),
            (vec![cluster(), record(1, 10), end(1)], 1, "newer than the backup"),
            (vec![cluster(), record(1, 3), end(1)], 2, "records do not match its manifest"),
        ] {
            let message = check_items(items, record_count).unwrap_err();
            assert!(message.contains(expected), "{expected}: {message}");
        }
    }
}
