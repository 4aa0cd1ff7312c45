//! Caches the small files that a worker has served during the current second.
//!
//! A hit costs one `stat`, which confirms that the path still leads to the same unchanged file. A
//! lookup costs at least six system calls.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use super::lookup::{Content, Directory, Representation, Version};
use crate::config::Coding;

/// The limit for one worker's cache in bytes.
const MAX_SIZE: usize = 4 * 1024 * 1024;

/// The approximate size of an entry without its content and paths.
const ENTRY_OVERHEAD: usize = 512;

/// One worker's cache. All times are Unix times in seconds.
#[derive(Default)]
pub(crate) struct FileCache(RefCell<Entries>);

#[derive(Default)]
struct Entries {
    second: u64,
    size: usize,
    /// Each entry keeps its directory alive, because the key contains the directory's address.
    files: HashMap<Vec<u8>, (Arc<Directory>, Rc<Representation>)>,
}

/// The arguments of a lookup.
pub(super) struct Key<'a> {
    directory: &'a Arc<Directory>,
    bytes: Vec<u8>,
}

impl FileCache {
    pub(super) fn get(&self, key: &Key<'_>, now: u64) -> Option<Rc<Representation>> {
        let mut entries = self.0.borrow_mut();
        if entries.second != now {
            entries.files.clear();
            entries.second = now;
            entries.size = 0;
        }
        let (_, file) = entries.files.get(&key.bytes)?;
        // The path was resolved less than a second ago, so this needs no disk access.
        let current = Version::new(&file.path.metadata().ok()?);
        (current == file.version).then(|| Rc::clone(file))
    }

    /// Adds a file if it is small and old enough. `now` is when its lookup began.
    pub(super) fn insert(&self, key: Key<'_>, file: &Rc<Representation>, now: u64) {
        let Content::Small(content) = &file.content else { return };
        let mut entries = self.0.borrow_mut();
        let size = entries.size + content.len() + 2 * key.bytes.len() + ENTRY_OVERHEAD;
        if file.version.is_settled(now) && size <= MAX_SIZE && entries.second == now {
            entries.size = size;
            entries.files.insert(key.bytes, (Arc::clone(key.directory), Rc::clone(file)));
        }
    }
}

impl<'a> Key<'a> {
    pub(super) fn new(directory: &'a Arc<Directory>, path: &[u8], codings: &[Coding]) -> Self {
        let address = Arc::as_ptr(directory).addr().to_ne_bytes();
        let mut bytes = Vec::with_capacity(address.len() + 1 + codings.len() + path.len());
        bytes.extend_from_slice(&address);
        bytes.push(codings.len() as u8);
        bytes.extend(codings.iter().map(|&coding| coding as u8));
        bytes.extend_from_slice(path);
        Self { directory, bytes }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::path::Path;

    use super::*;
    use crate::files::root::IoMode;

    /// A time at which the files of a test are old.
    const LATER: u64 = 1 << 33;

    fn directory(root: &Path) -> Arc<Directory> {
        Arc::new(Directory {
            root: root.to_owned(),
            index: Vec::new(),
            media_types: Vec::new(),
            blocklist: None,
        })
    }

    /// Looks up a file that is not cached, and returns whether it is cached afterwards.
    fn load(cache: &FileCache, directory: &Arc<Directory>, name: &str, now: u64) -> bool {
        let key = || Key::new(directory, name.as_bytes(), &[]);
        assert!(cache.get(&key(), now).is_none(), "{name} is cached");
        let file = directory.find(name.as_bytes(), &[], IoMode::Blocking, now).ok().unwrap();
        cache.insert(key(), &Rc::new(file), now);
        cache.get(&key(), now).is_some()
    }

    #[test]
    fn an_entry_is_used_only_for_the_same_lookup_file_and_second() {
        let top = tempfile::tempdir().unwrap();
        let path = |name: &str| top.path().join(name);
        for release in ["1", "2"] {
            fs::create_dir(path(release)).unwrap();
            fs::write(path(release).join("a"), release).unwrap();
        }
        symlink("1", path("current")).unwrap();
        let cache = FileCache::default();
        let current = directory(&path("current"));
        let Ok(file) = current.find(b"a", &[], IoMode::Blocking, LATER) else { panic!() };
        assert!(!load(&cache, &current, "a", file.version.changed.0.cast_unsigned() + 1));
        assert!(load(&cache, &current, "a", LATER));
        assert!(cache.get(&Key::new(&current, b"a", &[Coding::Gzip]), LATER).is_none());
        assert!(load(&cache, &directory(&path("2")), "a", LATER));

        fs::write(path("1/a"), "changed").unwrap();
        assert!(load(&cache, &current, "a", LATER));
        fs::remove_file(path("current")).unwrap();
        symlink("2", path("current")).unwrap();
        assert!(load(&cache, &current, "a", LATER));
        assert!(load(&cache, &current, "a", LATER + 1));
    }

    #[test]
    fn the_size_is_limited() {
        let top = tempfile::tempdir().unwrap();
        fs::write(top.path().join("a"), [0; 32 * 1024]).unwrap();
        let cache = FileCache::default();
        let cached = (0..200).filter(|_| load(&cache, &directory(top.path()), "a", LATER)).count();
        assert!((120..128).contains(&cached), "{cached}");
    }
}
