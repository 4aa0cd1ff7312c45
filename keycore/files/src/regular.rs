//! Opens the files that a program manages itself, such as locks and backups.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rustix::fs::OFlags;
use rustix::io::Errno;

/// Opens a regular file with `options`, whose custom flags are replaced. Never blocks on a FIFO.
///
/// # Errors
///
/// Those of [`OpenOptions::open`], and [`io::ErrorKind::InvalidInput`] for any other type of file.
pub fn open_regular(path: impl AsRef<Path>, options: &mut OpenOptions) -> io::Result<File> {
    let not_regular = || io::Error::new(io::ErrorKind::InvalidInput, "it is not a regular file");
    let flags = OFlags::NONBLOCK | OFlags::NOCTTY;
    match options.custom_flags(flags.bits().cast_signed()).open(path) {
        Ok(file) if file.metadata()?.is_file() => Ok(file),
        Ok(_) => Err(not_regular()),
        // A socket, or a FIFO without a reader.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NXIO) => Err(not_regular()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, Mode, mkfifoat};

    use super::*;

    #[test]
    fn only_regular_files_open() {
        let directory = tempfile::tempdir().unwrap();
        let fifo = directory.path().join("fifo");
        mkfifoat(CWD, &fifo, Mode::RWXU).unwrap();
        for path in [&fifo, Path::new("/dev/zero")] {
            for is_write in [false, true] {
                let opened = open_regular(path, File::options().read(!is_write).write(is_write));
                assert_eq!(opened.unwrap_err().to_string(), "it is not a regular file");
            }
        }
        let file = directory.path().join("file");
        open_regular(&file, File::options().write(true).create(true)).unwrap();
        open_regular(&file, File::options().read(true)).unwrap();
    }
}
