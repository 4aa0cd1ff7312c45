//! Writes files. All commands use this, and it works on all file systems.

use std::fs::{File, Metadata, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use keycore_files::rename_to_new;

use crate::failure::Failure;

/// Writes a file atomically: whoever opens it sees either all of the new content or none of it.
/// Devices and pipes are written to directly. Any other existing file is replaced only if `replace`
/// is set.
pub(crate) fn write(path: &Path, content: &[u8], mode: u32, replace: bool) -> Result<(), Failure> {
    let written = match Target::of(path, replace)? {
        Target::Stream => open_stream(path).and_then(|mut stream| stream.write_all(content)),
        Target::File => write_file(path, content, mode, replace),
    };
    written.map_err(|source| failure(path, source))
}

/// Checks that [`write()`] could write `room` bytes, and changes nothing.
pub(super) fn check_writable(path: &Path, room: usize, replace: bool) -> Result<(), Failure> {
    if matches!(Target::of(path, replace)?, Target::Stream) {
        return Ok(());
    }
    let temporary = temporary_path(path).map_err(|source| failure(path, source))?;
    let written = create(&temporary, &vec![0; room], 0o600);
    let _ = std::fs::remove_file(&temporary);
    match written {
        Err(error) if replace && can_overwrite(path, &error) => Ok(()),
        written => written.map_err(|source| failure(path, source)),
    }
}

fn failure(path: &Path, source: io::Error) -> Failure {
    match source.kind() {
        ErrorKind::AlreadyExists => Failure::Exists { path: path.to_owned() },
        _ => Failure::Write { path: path.to_owned(), source },
    }
}

/// The kind of object at a path.
enum Target {
    /// A terminal, a pipe or another device. Writing to it destroys nothing.
    Stream,
    /// A file, whether it exists or not.
    File,
}

impl Target {
    /// Fails if something exists that must not be replaced. A block device counts as well.
    fn of(path: &Path, replace: bool) -> Result<Self, Failure> {
        if standard_stream(path).is_some() {
            return Ok(Self::Stream);
        }
        let is_stream = |found: &Metadata| {
            let kind = found.file_type();
            kind.is_char_device() || kind.is_fifo() || (kind.is_block_device() && replace)
        };
        match path.metadata() {
            Ok(found) if is_stream(&found) => Ok(Self::Stream),
            Ok(found) if found.is_dir() => Err(Failure::Write {
                path: path.to_owned(),
                source: ErrorKind::IsADirectory.into(),
            }),
            _ if !replace && path.symlink_metadata().is_ok() => {
                Err(Failure::Exists { path: path.to_owned() })
            }
            _ => Ok(Self::File),
        }
    }
}

/// The names that Linux has for standard output.
pub(super) const STANDARD_OUTPUT: [&str; 3] = ["/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"];

/// Opens standard output or standard error if `path` is one of their names. If a file is behind it,
/// the content is appended and not replaced.
fn standard_stream(path: &Path) -> Option<io::Result<File>> {
    let duplicate = |fd: &dyn AsFd| fd.as_fd().try_clone_to_owned().map(File::from);
    match path.to_str()? {
        name if STANDARD_OUTPUT.contains(&name) => Some(duplicate(&io::stdout())),
        "/dev/stderr" | "/dev/fd/2" | "/proc/self/fd/2" => Some(duplicate(&io::stderr())),
        _ => None,
    }
}

fn open_stream(path: &Path) -> io::Result<File> {
    standard_stream(path).unwrap_or_else(|| File::options().write(true).open(path))
}

fn write_file(path: &Path, content: &[u8], mode: u32, replace: bool) -> io::Result<()> {
    let temporary = temporary_path(path)?;
    let written = create(&temporary, content, mode).and_then(|()| {
        if replace { std::fs::rename(&temporary, path) } else { rename_to_new(&temporary, path) }
    });
    // After a successful rename the temporary file is gone; otherwise it must be removed.
    let _ = std::fs::remove_file(&temporary);
    match written {
        Err(error) if replace && can_overwrite(path, &error) => overwrite(path, content, mode),
        written => written,
    }
}

/// Whether an existing file can be overwritten although it can't be replaced. That happens if its
/// directory belongs to another user, or if the file itself is a mount point, as in a container.
fn can_overwrite(path: &Path, error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem | ErrorKind::ResourceBusy
    ) && File::options().write(true).open(path).is_ok()
}

/// Overwrites a file that can't be replaced. Before any of the new content is written, users who
/// may not read it lose the permission to read the file.
fn overwrite(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    const READABLE: u32 = 0o044;
    let mut file = File::options().write(true).open(path)?;
    let found = file.metadata()?.permissions().mode() & 0o777;
    if found & READABLE & !mode != 0 {
        file.set_permissions(Permissions::from_mode(found & mode))?;
    }
    file.set_len(0)?;
    file.write_all(content)?;
    file.sync_all()
}

/// An unused name in the same directory.
fn temporary_path(path: &Path) -> io::Result<PathBuf> {
    let mut random = [0; 8];
    aws_lc_rs::rand::fill(&mut random)
        .map_err(|_| io::Error::other("the system's random number generator failed"))?;
    path.file_name().ok_or(ErrorKind::InvalidFilename)?;
    Ok(path.with_file_name(format!(".hsm-{}.new", HEXLOWER.encode(&random))))
}

fn create(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(content)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::fs::symlink;

    use rustix::fs::{CWD, Mode};

    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let mut names: Vec<_> = directory
            .read_dir()
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort_unstable();
        names
    }

    #[test]
    fn a_file_is_replaced_only_when_asked() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("x");
        check_writable(&path, 100, false).unwrap();
        assert!(!path.exists());
        write(&path, b"one", 0o600, false).unwrap();
        assert!(matches!(write(&path, b"two", 0o600, false), Err(Failure::Exists { .. })));
        assert!(matches!(check_writable(&path, 100, false), Err(Failure::Exists { .. })));
        assert_eq!(std::fs::read(&path).unwrap(), b"one");
        check_writable(&path, 100, true).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"one");
        write(&path, b"two", 0o640, true).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"two");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o640);
        assert_eq!(names(directory.path()), ["x"], "no temporary file stays");
    }

    #[test]
    fn a_secret_that_is_written_over_a_public_file_is_none() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("x");
        for (before, mode, after) in
            [(0o644, 0o600, 0o600), (0o400, 0o600, 0o400), (0o664, 0o644, 0o664)]
        {
            std::fs::write(&path, b"longer than before").unwrap();
            std::fs::set_permissions(&path, Permissions::from_mode(before | 0o200)).unwrap();
            overwrite(&path, b"new", mode).unwrap();
            assert_eq!(std::fs::read(&path).unwrap(), b"new");
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, after | 0o200);
        }
    }

    #[test]
    fn a_link_to_nothing_is_something() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("link");
        symlink("nowhere", &path).unwrap();
        assert!(matches!(write(&path, b"x", 0o600, false), Err(Failure::Exists { .. })));
        assert_eq!(names(directory.path()), ["link"]);
    }

    #[test]
    fn a_pipe_and_a_device_are_written_into() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("pipe");
        rustix::fs::mknodat(CWD, &path, rustix::fs::FileType::Fifo, Mode::from_raw_mode(0o600), 0)
            .unwrap();
        check_writable(&path, 100, false).unwrap();
        let reader = std::thread::spawn({
            let path = path.clone();
            move || {
                let mut read = Vec::new();
                File::open(path).unwrap().read_to_end(&mut read).map(|_| read)
            }
        });
        write(&path, b"through", 0o600, false).unwrap();
        assert_eq!(reader.join().unwrap().unwrap(), b"through");
        assert!(path.symlink_metadata().unwrap().file_type().is_fifo());
        // Always full.
        let link = directory.path().join("full");
        symlink("/dev/full", &link).unwrap();
        assert!(matches!(write(&link, b"x", 0o600, true), Err(Failure::Write { .. })));
        assert!(link.is_symlink());
    }

    #[test]
    fn a_directory_is_no_file_and_one_that_is_missing_is_told_before() {
        let directory = tempfile::tempdir().unwrap();
        for (path, replace) in
            [(directory.path().to_owned(), true), (directory.path().join("none/x"), false)]
        {
            assert!(matches!(check_writable(&path, 1, replace), Err(Failure::Write { .. })));
        }
    }
}
