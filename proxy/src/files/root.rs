//! Opens files below a root directory, without following links that leave it.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::LazyLock;

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, open, openat, openat2};
use rustix::io::Errno;

const DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Without `O_NONBLOCK`, opening a FIFO or a device could wait forever.
const FILE: OFlags =
    OFlags::RDONLY.union(OFlags::NONBLOCK).union(OFlags::NOCTTY).union(OFlags::CLOEXEC);

const BENEATH: ResolveFlags = ResolveFlags::BENEATH.union(ResolveFlags::NO_MAGICLINKS);

/// Whether `openat2` works with `RESOLVE_CACHED`. It doesn't before Linux 5.12, under valgrind, and
/// with some seccomp filters.
static HAS_OPENAT2: LazyLock<bool> = LazyLock::new(|| {
    let probe = openat2(CWD, "/", DIRECTORY, Mode::empty(), ResolveFlags::CACHED);
    matches!(probe, Ok(_) | Err(Errno::AGAIN | Errno::MFILE | Errno::NFILE))
});

/// Whether an operation may wait for the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IoMode {
    /// It fails with [`io::ErrorKind::WouldBlock`] unless the kernel's caches are enough.
    Cached,
    Blocking,
}

/// An open root directory. It is opened again for each lookup, so that a deployment can replace it.
pub(super) struct Root<'a> {
    path: &'a Path,
    directory: OwnedFd,
    mode: IoMode,
}

impl<'a> Root<'a> {
    pub(super) fn open(path: &'a Path, mode: IoMode) -> io::Result<Self> {
        let directory = match mode {
            IoMode::Blocking => open(path, DIRECTORY, Mode::empty()),
            IoMode::Cached if *HAS_OPENAT2 => {
                openat2(CWD, path, DIRECTORY, Mode::empty(), ResolveFlags::CACHED)
            }
            IoMode::Cached => Err(Errno::AGAIN),
        }?;
        Ok(Self { path, directory, mode })
    }

    /// Opens a file of any type. A path that leads out of the root is not found.
    pub(super) fn open_file(&self, relative: &[u8]) -> io::Result<File> {
        self.open_below(relative, FILE)
    }

    /// Opens a directory with `O_PATH`, so read permission is not required.
    pub(super) fn open_directory(&self, relative: &[u8]) -> io::Result<File> {
        self.open_below(relative, DIRECTORY)
    }

    fn open_below(&self, relative: &[u8], flags: OFlags) -> io::Result<File> {
        let relative = Path::new(OsStr::from_bytes(relative));
        if !*HAS_OPENAT2 {
            return self.open_resolved(relative, flags);
        }
        let is_cached = self.mode == IoMode::Cached;
        let resolve = if is_cached { BENEATH | ResolveFlags::CACHED } else { BENEATH };
        match openat2(&self.directory, relative, flags, Mode::empty(), resolve) {
            // The kernel rejects all absolute links, including those that stay below the root. It
            // also gives up if a rename on the system coincides with a `..` in a link.
            Err(Errno::XDEV | Errno::AGAIN) if is_cached => Err(Errno::AGAIN.into()),
            Err(Errno::XDEV | Errno::AGAIN) => self.open_resolved(relative, flags),
            opened => Ok(opened?.into()),
        }
    }

    /// Opens a file without `openat2`. Resolves its links first, and then descends without
    /// following any, so that a link that appears meanwhile causes an error.
    fn open_resolved(&self, relative: &Path, flags: OFlags) -> io::Result<File> {
        let root = self.path.canonicalize()?;
        let resolved = root.join(relative).canonicalize()?;
        let below = resolved.strip_prefix(&root).map_err(|_| Errno::NOENT)?;
        let mut names = below.iter();
        let name = names.next_back().unwrap_or(OsStr::new("."));
        let mut directory = open(&root, DIRECTORY | OFlags::NOFOLLOW, Mode::empty())?;
        for parent in names {
            directory = openat(&directory, parent, DIRECTORY | OFlags::NOFOLLOW, Mode::empty())?;
        }
        Ok(openat(&directory, name, flags | OFlags::NOFOLLOW, Mode::empty())?.into())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn links_are_followed_only_below_the_root_with_and_without_openat2() {
        let top = tempfile::tempdir().unwrap();
        let path = |name: &str| top.path().join(name);
        fs::create_dir_all(path("www/a")).unwrap();
        fs::write(path("www/a/file"), "public").unwrap();
        fs::write(path("www-private"), "private").unwrap();
        for (link, target) in [
            ("current", "www".into()),
            ("www/relative", "a/../a/file".into()),
            ("www/absolute", path("www/a")),
            ("www/up", "..".into()),
            ("www/outside", path("www-private")),
            ("www/loop", "loop".into()),
        ] {
            symlink(target, path(link)).unwrap();
        }
        let current = path("current");
        let root = Root::open(&current, IoMode::Blocking).unwrap();
        for (name, is_served) in [
            ("a/file", true),
            ("relative", true),
            ("absolute/file", true),
            ("up/www-private", false),
            ("../www-private", false),
            (path("www-private").to_str().unwrap(), false),
            ("outside", false),
            ("loop", false),
        ] {
            let resolved = root.open_resolved(Path::new(name), FILE);
            for opened in [root.open_file(name.as_bytes()), resolved] {
                let content = opened.and_then(io::read_to_string).ok();
                assert_eq!(content.as_deref(), is_served.then_some("public"), "{name}");
            }
        }
    }
}
