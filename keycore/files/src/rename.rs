//! Renames a file without replacing an existing one.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

/// Renames a file, and fails if the destination exists. This is atomic if the file system supports
/// `RENAME_NOREPLACE`. If it only has hard links (NFS, ZFS before 2.2), a link is created and the
/// old name removed. Otherwise an empty file reserves the new name, and is then replaced.
///
/// # Errors
///
/// `AlreadyExists` if there is something at `to`, and the errors of the file system. The file is
/// then still at `from`.
pub fn rename_to_new(from: &Path, to: &Path) -> io::Result<()> {
    rename_with(from, to, rename, |from, to| fs::hard_link(from, to))
}

fn rename_with(
    from: &Path,
    to: &Path,
    rename: impl Fn(&Path, &Path) -> io::Result<()>,
    link: impl Fn(&Path, &Path) -> io::Result<()>,
) -> io::Result<()> {
    match rename(from, to) {
        Err(error) if is_unsupported(&error) => {}
        result => return result,
    }
    match link(from, to) {
        Err(error) if is_unsupported(&error) => {}
        // On NFS, the link may exist even though the call returned an error (open(2)).
        Err(error) if !is_same_file(from, to) => return Err(error),
        _ => {
            // The file is complete under its new name, even if the old name can't be removed.
            let _best_effort = fs::remove_file(from);
            return Ok(());
        }
    }
    File::create_new(to)?;
    fs::rename(from, to).inspect_err(|_| {
        let _best_effort = fs::remove_file(to);
    })
}

fn rename(from: &Path, to: &Path) -> io::Result<()> {
    Ok(renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE)?)
}

/// Returns whether the error means that the file system or kernel lacks the operation.
fn is_unsupported(error: &io::Error) -> bool {
    let error = Errno::from_io_error(error);
    error.is_some_and(|error| {
        [Errno::INVAL, Errno::NOSYS, Errno::OPNOTSUPP, Errno::PERM, Errno::MLINK].contains(&error)
    })
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    let identity =
        |path| fs::symlink_metadata(path).map(|metadata| (metadata.dev(), metadata.ino()));
    matches!((identity(one), identity(other)), (Ok(one), Ok(other)) if one == other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renames_on_every_file_system_and_never_overwrites() {
        type Step = fn(&Path, &Path) -> io::Result<()>;
        let unsupported: Step = |_, _| Err(Errno::INVAL.into());
        let forbidden: Step = |_, _| Err(Errno::PERM.into());
        let link: Step = |from, to| fs::hard_link(from, to);
        let reply_lost: Step = |from, to| {
            fs::hard_link(from, to)?;
            Err(Errno::EXIST.into())
        };
        let old_name_gone: Step = |from, to| {
            fs::hard_link(from, to)?;
            fs::remove_file(from)
        };
        let cases: [(&str, Step, Step); 5] = [
            ("ext4", rename, unsupported),
            ("NFS", unsupported, link),
            ("NFS, and a lost reply", unsupported, reply_lost),
            ("NFS, and the old name can't be removed", unsupported, old_name_gone),
            ("neither", unsupported, forbidden),
        ];
        for (file_system, rename, link) in cases {
            let root = tempfile::tempdir().unwrap();
            let [from, to] = ["unfinished", "whole"].map(|name| root.path().join(name));
            fs::write(&from, "first").unwrap();
            rename_with(&from, &to, rename, link).unwrap();
            assert!(!from.exists(), "{file_system}");
            fs::write(&from, "second").unwrap();
            let refused = rename_with(&from, &to, rename, link).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::AlreadyExists, "{file_system}");
            assert_eq!(fs::read(&to).unwrap(), b"first", "{file_system}");
            assert!(from.exists(), "{file_system}");
        }
    }
}
