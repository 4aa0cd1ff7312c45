//! Random sequences of commits give the same results in every store as in a simple model.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;

use super::shared::Cluster;
use super::*;
use crate::simulation::Simulation;

#[derive(Debug, Clone, Default)]
struct Model {
    revision: u64,
    records: BTreeMap<(u8, u8), ModelRecord>,
    feed: Vec<(u64, Kind, RecordId)>,
}

#[derive(Debug, Clone)]
struct ModelRecord {
    version: u64,
    content: u8,
    tags: Vec<u8>,
    group: Option<u8>,
}

/// A randomly chosen change. The expected version is chosen randomly as well, so it may be wrong.
#[derive(Debug, Clone)]
struct RandomChange {
    kind: u8,
    id: u8,
    content: u8,
    delete: bool,
    right_version: bool,
    tags: Vec<u8>,
    group: Option<u8>,
}

fn random_change() -> impl Strategy<Value = RandomChange> {
    (
        1..3u8,
        0..5u8,
        any::<u8>(),
        prop::bool::weighted(0.3),
        prop::bool::weighted(0.95),
        prop::collection::btree_set(0..8u8, 0..3),
        prop::option::of(0..3u8),
    )
        .prop_map(|(kind, id, content, delete, right_version, tags, group)| {
            let tags = tags.into_iter().collect();
            RandomChange { kind, id, content, delete, right_version, tags, group }
        })
}

impl Model {
    fn change(&self, random: &RandomChange) -> Change {
        let version = self.records.get(&(random.kind, random.id)).map(|record| record.version);
        let expect = if random.right_version {
            version
        } else {
            Some(version.map_or(1, |version| version - 1))
        };
        let expect = expect.map(Revision);
        let kind = Kind(random.kind);
        let id = id(random.id);
        match expect {
            Some(expect) if random.delete => Change::Delete { kind, id, expect },
            Some(expect) if random.content.is_multiple_of(4) => {
                Change::Reseal { kind, id, expect, sealed: vec![random.content] }
            }
            _ => Change::Put {
                kind,
                id,
                expect,
                sealed: vec![random.content],
                index: random.tags.iter().copied().map(tag).collect(),
                group: random.group.map(group),
            },
        }
    }

    /// Applies a commit to the model. Returns the new model, or the kind of refusal.
    fn commit(&self, changes: &[Change]) -> Result<Self, &'static str> {
        let mut new = self.clone();
        new.revision += 1;
        for (position, change) in changes.iter().enumerate() {
            let (kind, id) = change.record();
            if changes[..position].iter().any(|other| other.record() == (kind, id)) {
                return Err("repeated");
            }
        }
        for change in changes {
            let (kind, id) = change.record();
            let slot = (kind.0, id.0[0]);
            let version = new.records.get(&slot).map(|record| Revision(record.version));
            match change {
                Change::Put { expect, .. } if *expect != version => return Err("conflict"),
                Change::Reseal { expect, .. } | Change::Delete { expect, .. }
                    if Some(*expect) != version =>
                {
                    return Err("conflict");
                }
                Change::Put { sealed, index, group, .. } => {
                    let record = ModelRecord {
                        version: new.revision,
                        content: sealed[0],
                        tags: index.iter().map(|tag| tag.0[0]).collect(),
                        group: group.map(|group| group.0[0]),
                    };
                    new.records.insert(slot, record);
                }
                Change::Reseal { sealed, .. } => {
                    let record = new.records.get_mut(&slot).unwrap();
                    (record.version, record.content) = (new.revision, sealed[0]);
                }
                Change::Delete { .. } => drop(new.records.remove(&slot)),
            }
            new.feed.push((new.revision, kind, id));
        }
        for kind in 1..3 {
            let mut tags: Vec<_> =
                new.records_of_kind(kind).flat_map(|(_, record)| &record.tags).collect();
            let all = tags.len();
            tags.sort_unstable();
            tags.dedup();
            if tags.len() < all {
                return Err("taken");
            }
        }
        Ok(new)
    }

    fn records_of_kind(&self, kind: u8) -> impl Iterator<Item = (u8, &ModelRecord)> {
        self.records
            .iter()
            .filter(move |((record_kind, _), _)| *record_kind == kind)
            .map(|((_, id), record)| (*id, record))
    }

    fn agrees_with(&self, store: &mut dyn Store) -> Result<(), TestCaseError> {
        prop_assert_eq!(store.revision().unwrap(), Revision(self.revision));
        let walked: Vec<_> = self
            .records
            .iter()
            .map(|((kind, n), model)| (Kind(*kind), record(*n, model.version, &[model.content])))
            .collect();
        prop_assert_eq!(store.total().unwrap(), walked.len() as u64);
        let first = store.walk(None, 2).unwrap();
        let after = first.last().map(|(kind, record)| (*kind, record.id));
        let rest = if after.is_some() { store.walk(after, 100).unwrap() } else { Vec::new() };
        prop_assert_eq!([first, rest].concat(), walked);
        for kind in 1..3 {
            let as_stored =
                |(n, model): (u8, &ModelRecord)| record(n, model.version, &[model.content]);
            let all: Vec<_> = self.records_of_kind(kind).map(as_stored).collect();
            prop_assert_eq!(store.count(Kind(kind), None).unwrap(), all.len() as u64);
            prop_assert_eq!(store.scan(Kind(kind), None, None, 100).unwrap(), all);
            for n in 0..3 {
                let of_group =
                    self.records_of_kind(kind).filter(|(_, record)| record.group == Some(n));
                let mut members: Vec<_> = of_group.map(as_stored).collect();
                prop_assert_eq!(
                    store.count(Kind(kind), Some(&group(n))).unwrap(),
                    members.len() as u64
                );
                prop_assert_eq!(
                    store.scan(Kind(kind), Some(&group(n)), None, 100).unwrap(),
                    members.as_slice()
                );
                let since = Revision(self.revision / 2);
                members.retain(|record| record.version > since);
                members.sort_by_key(|record| (record.version, record.id));
                prop_assert_eq!(
                    store.scan_changed(Kind(kind), &group(n), since, None, 100).unwrap(),
                    members
                );
            }
            for n in 0..8 {
                let owner = self
                    .records_of_kind(kind)
                    .find(|(_, record)| record.tags.contains(&n))
                    .map(as_stored);
                prop_assert_eq!(store.find(Kind(kind), &tag(n)).unwrap(), owner);
            }
        }
        let since = self.revision / 2;
        let mut expected: Vec<_> = self
            .feed
            .iter()
            .filter(|(revision, ..)| *revision > since)
            .map(|&(_, kind, id)| (kind, id))
            .collect();
        expected.sort_unstable();
        expected.dedup();
        let (_, Changes::These(mut changed)) = store.changes_since(Revision(since)).unwrap() else {
            panic!()
        };
        changed.sort_unstable();
        prop_assert_eq!(changed, expected);
        Ok(())
    }
}

/// Alternates the commits between both handles, and compares the results with the model.
fn compare(
    mut handles: [Box<dyn Store>; 2],
    commits: &[Vec<RandomChange>],
) -> Result<(), TestCaseError> {
    let mut model = Model::default();
    for (position, random_changes) in commits.iter().enumerate() {
        let changes: Vec<_> = random_changes.iter().map(|random| model.change(random)).collect();
        let handle = &mut handles[position % 2];
        refresh(&mut **handle);
        let outcome = handle.commit(Revision(model.revision), &changes);
        match (model.commit(&changes), outcome) {
            (Ok(new), Ok(revision)) => {
                prop_assert_eq!(revision, Revision(new.revision));
                model = new;
            }
            (Err("conflict"), Err(CommitError::Conflict))
            | (Err("taken"), Err(CommitError::Taken(_)))
            | (Err("repeated"), Err(CommitError::Repeated { .. })) => {}
            (model, store) => {
                prop_assert!(false, "{:?}: model {:?}, store {:?}", changes, model, store);
            }
        }
    }
    for handle in &mut handles {
        refresh(&mut **handle);
        model.agrees_with(&mut **handle)?;
    }
    Ok(())
}

/// Fetches other machines' commits, which would otherwise arrive later.
fn refresh(store: &mut dyn Store) {
    if store.is_shared().unwrap() {
        assert!(store.sharing().unwrap().link().refresh());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn local_store_matches_the_model(commits in vec(vec(random_change(), 1..4), 1..20)) {
        let file = StoreFile::in_memory();
        compare([Box::new(file.open()), Box::new(file.open())], &commits)?;
    }

    #[test]
    fn unpublished_shared_store_matches_the_model(
        commits in vec(vec(random_change(), 1..4), 1..20),
    ) {
        let file = StoreFile::in_memory();
        let cluster = Simulation::new(0);
        let machine = cluster.machine(&file.path());
        let sharing = machine.sharing();
        compare([Box::new(machine.store(&sharing)), Box::new(file.open())], &commits)?;
    }

    #[test]
    fn two_machines_match_the_model(commits in vec(vec(random_change(), 1..4), 1..20)) {
        let cluster = Cluster::new();
        compare([Box::new(cluster.store(0)), Box::new(cluster.store(1))], &commits)?;
    }
}
