//! Resolves the symbolic links of an output file.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Mode, OFlags, PROC_SUPER_MAGIC};
use rustix::io::Errno;
use rustix::process::Uid;

/// Maximum length of a chain of links, as in Linux.
const MAX_LINKS: usize = 40;

/// Returns the path at which a chain of links ends, whether or not a file exists there.
///
/// Each link must belong to `user` or to root. Otherwise, anyone who can write to the directory
/// could choose which file `user` replaces.
pub(super) fn resolve(path: &Path, user: Uid) -> io::Result<PathBuf> {
    let mut path = path.to_owned();
    for _ in 0..MAX_LINKS {
        // With a descriptor, the link can't be exchanged between its check and its use.
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let link = match rustix::fs::open(&path, flags, Mode::empty()) {
            Err(Errno::NOENT) => return Ok(path),
            opened => opened?,
        };
        let status = rustix::fs::fstat(&link)?;
        if FileType::from_raw_mode(status.st_mode) != FileType::Symlink {
            return Ok(path);
        }
        // Replacing the file behind /dev/fd/3 would discard the log of `3>>log`.
        if rustix::fs::fstatfs(&link)?.f_type == PROC_SUPER_MAGIC {
            return Err(io::Error::other(
                "it leads to a file descriptor; name the file itself, or redirect `--out -`",
            ));
        }
        if status.st_uid != user.as_raw() && status.st_uid != 0 {
            return Err(io::Error::other(
                "it is a symbolic link of another user; check its target, and name that file",
            ));
        }
        let target = rustix::fs::readlinkat(&link, "", Vec::new())?;
        // A relative target starts in the link's directory, and an absolute one replaces the path.
        path.pop();
        path.push(OsStr::from_bytes(target.as_bytes()));
    }
    Err(Errno::LOOP.into())
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::{lchown, symlink};

    use super::*;

    #[test]
    fn only_links_of_the_user_or_root_are_followed() {
        let directory = tempfile::tempdir().unwrap();
        let [first, second, end, cycle] =
            ["first", "second", "end", "cycle"].map(|name| directory.path().join(name));
        symlink("second", &first).unwrap();
        symlink(&end, &second).unwrap();
        symlink("cycle", &cycle).unwrap();
        let user = rustix::process::geteuid();
        assert_eq!(resolve(&first, user).unwrap(), end);
        assert!(resolve(&cycle, user).is_err());

        if user.is_root() {
            lchown(&second, Some(4242), None).unwrap();
        }
        let error = resolve(&first, Uid::from_raw(4243)).unwrap_err();
        assert!(error.to_string().contains("another user"), "{error}");
    }

    #[test]
    fn a_file_descriptor_is_not_followed() {
        let directory = tempfile::tempdir().unwrap();
        let log = std::fs::File::create(directory.path().join("log")).unwrap();
        let descriptor = PathBuf::from(format!("/dev/fd/{}", log.as_raw_fd()));
        let link = directory.path().join("link");
        symlink(&descriptor, &link).unwrap();
        let user = rustix::process::geteuid();
        for path in [descriptor, link] {
            let error = resolve(&path, user).unwrap_err();
            assert!(error.to_string().contains("file descriptor"), "{error}");
        }
        // A directory of /proc on the way is harmless, as in the path of a container's file.
        let through = PathBuf::from(format!("/proc/self/root{}/log", directory.path().display()));
        assert_eq!(resolve(&through, user).unwrap(), through);
    }
}
