//! A simulated disk that loses unsynced writes in a power cut.
//!
//! Only syncs give durability: syncing a file persists its content, and syncing a directory
//! persists its entries. Any subset of the unsynced sectors may have reached the disk, in any
//! order, and each file may have its old or its new length. Directory changes are ordered, as in
//! every journaling file system, so a cut keeps a prefix of them.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};

use super::recording::Event;

/// The unit of atomic writes, in bytes.
const SECTOR: usize = 512;

/// The unsynced writes that survive a power cut.
#[derive(Debug, Clone, Copy)]
pub(super) enum PersistedWrites {
    None,
    All,
    /// A random subset of the sectors, selected by this seed.
    RandomSubset(u64),
}

/// Files by number and names by path, each with its durable state and pending changes.
#[derive(Default)]
pub(super) struct Disk {
    files: Vec<File>,
    /// As the running process sees it.
    names: BTreeMap<PathBuf, Node>,
    durable_names: BTreeMap<PathBuf, Node>,
    name_changes: Vec<(PathBuf, Option<Node>)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Node {
    Directory,
    File(usize),
}

#[derive(Default)]
struct File {
    durable: Vec<u8>,
    pending: Vec<Change>,
    /// As the running process sees it.
    length: u64,
}

enum Change {
    Write { offset: usize, bytes: Vec<u8> },
    Resize(usize),
}

/// Files with their content, and directories, which have none.
#[derive(Debug, Clone)]
pub(super) struct Image(BTreeMap<PathBuf, Option<Vec<u8>>>);

impl Disk {
    pub(super) fn apply(&mut self, event: &Event) {
        match event {
            Event::Acknowledged(_) => {}
            Event::Created(path) => drop(self.file(path)),
            Event::CreatedDirectory(path) => self.change_entry(path, Some(Node::Directory)),
            Event::Written { path, offset, bytes } => {
                let file = self.file(path);
                let offset = offset.unwrap_or(file.length);
                file.length = file.length.max(offset + bytes.len() as u64);
                let offset = usize::try_from(offset).unwrap();
                file.pending.push(Change::Write { offset, bytes: bytes.clone() });
            }
            Event::Resized { path, length } => {
                let file = self.file(path);
                file.length = *length;
                file.pending.push(Change::Resize(usize::try_from(*length).unwrap()));
            }
            Event::Synced(path) => self.sync(path),
            Event::Unlinked(path) => self.change_entry(path, None),
            Event::Renamed { from, to } => {
                let node = self.names.get(from).copied();
                self.change_entry(to, node);
                self.change_entry(from, None);
            }
        }
    }

    /// Returns the disk's content after a power cut.
    pub(super) fn after_power_cut(&self, persisted: PersistedWrites) -> Image {
        let mut rng = Rng(match persisted {
            PersistedWrites::RandomSubset(seed) => seed,
            PersistedWrites::None | PersistedWrites::All => 0,
        });
        let changes = match persisted {
            PersistedWrites::None => 0,
            PersistedWrites::All => self.name_changes.len(),
            PersistedWrites::RandomSubset(_) => rng.below(self.name_changes.len() + 1),
        };
        let mut names = self.durable_names.clone();
        for (path, node) in &self.name_changes[..changes] {
            set_entry(&mut names, path, *node);
        }
        let content = |(path, node): (PathBuf, Node)| match node {
            Node::Directory => (path, None),
            Node::File(_) if is_shared_memory(&path) => {
                let garbage = (0..32 * 1024 / 8).flat_map(|_| rng.next().to_le_bytes()).collect();
                (path, Some(garbage))
            }
            Node::File(number) => {
                let content = self.files[number].after_power_cut(persisted, &mut rng);
                (path, Some(content))
            }
        };
        Image(names.into_iter().map(content).collect())
    }

    fn sync(&mut self, path: &Path) {
        match self.names.get(path) {
            Some(&Node::File(number)) => {
                let file = &mut self.files[number];
                for change in std::mem::take(&mut file.pending) {
                    change.apply_to(&mut file.durable);
                }
            }
            // A directory. The history's root directory has no entry in `names`.
            _ => {
                let durable = &mut self.durable_names;
                self.name_changes.retain(|(name, node)| {
                    let is_in_other_directory = name.parent() != Some(path);
                    if !is_in_other_directory {
                        set_entry(durable, name, *node);
                    }
                    is_in_other_directory
                });
            }
        }
    }

    fn file(&mut self, path: &Path) -> &mut File {
        let number = match self.names.get(path) {
            Some(&Node::File(number)) => number,
            _ => {
                self.files.push(File::default());
                self.change_entry(path, Some(Node::File(self.files.len() - 1)));
                self.files.len() - 1
            }
        };
        &mut self.files[number]
    }

    fn change_entry(&mut self, path: &Path, node: Option<Node>) {
        set_entry(&mut self.names, path, node);
        self.name_changes.push((path.to_owned(), node));
    }
}

/// Whether this is SQLite's index of the WAL. Processes share it in memory, so what is on the disk
/// does not matter.
fn is_shared_memory(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "db-shm")
}

fn set_entry(names: &mut BTreeMap<PathBuf, Node>, path: &Path, node: Option<Node>) {
    match node {
        Some(node) => names.insert(path.to_owned(), node),
        None => names.remove(path),
    };
}

impl File {
    fn after_power_cut(&self, persisted: PersistedWrites, rng: &mut Rng) -> Vec<u8> {
        let mut content = self.durable.clone();
        match persisted {
            PersistedWrites::None => {}
            PersistedWrites::All => {
                self.pending.iter().for_each(|change| change.apply_to(&mut content));
            }
            PersistedWrites::RandomSubset(_) => {
                // Vary the probability, to cover both sparse and nearly complete writes.
                let eighths = rng.below(9);
                for change in &self.pending {
                    change.apply_some_to(&mut content, rng, eighths);
                }
            }
        }
        content
    }
}

impl Change {
    fn apply_to(&self, content: &mut Vec<u8>) {
        match self {
            Self::Write { offset, bytes } => write(content, *offset, bytes),
            Self::Resize(length) => content.resize(*length, 0),
        }
    }

    /// Applies each sector with a probability of `eighths` / 8.
    fn apply_some_to(&self, content: &mut Vec<u8>, rng: &mut Rng, eighths: usize) {
        match self {
            Self::Write { offset, bytes } => {
                let mut start = 0;
                while start < bytes.len() {
                    let sector_end = ((offset + start) / SECTOR + 1) * SECTOR - offset;
                    let end = sector_end.min(bytes.len());
                    if rng.below(8) < eighths {
                        write(content, offset + start, &bytes[start..end]);
                    }
                    start = end;
                }
            }
            Self::Resize(length) if rng.below(8) < eighths => content.resize(*length, 0),
            Self::Resize(_) => {}
        }
    }
}

fn write(content: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    if content.len() < end {
        content.resize(end, 0);
    }
    content[offset..end].copy_from_slice(bytes);
}

impl Image {
    /// Returns a hash that distinguishes different disks. The arbitrary content of the shared
    /// memory makes no difference.
    pub(super) fn digest(&self) -> Vec<u8> {
        let mut hash = Context::new(&SHA256);
        for (path, content) in &self.0 {
            hash.update(path.as_os_str().as_encoded_bytes());
            if let Some(content) = content.as_ref().filter(|_| !is_shared_memory(path)) {
                hash.update(&content.len().to_le_bytes());
                hash.update(content);
            }
        }
        hash.finish().as_ref().to_vec()
    }

    pub(super) fn write_to(&self, directory: &Path) {
        for (path, content) in &self.0 {
            let path = directory.join(path);
            // Entries of a lost directory are lost, too.
            if !path.parent().is_some_and(Path::is_dir) {
                continue;
            }
            let mode = match content {
                None => std::fs::create_dir(&path).map(|()| 0o700),
                Some(content) => std::fs::write(&path, content).map(|()| 0o600),
            };
            std::fs::set_permissions(&path, PermissionsExt::from_mode(mode.unwrap())).unwrap();
        }
    }
}

/// SplitMix64. The same seed gives the same disk.
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next() % bound as u64).unwrap()
    }
}
