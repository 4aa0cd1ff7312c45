//! Opens and reads input files without blocking on a FIFO or reading a device endlessly.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use zeroize::Zeroizing;

/// Size limit of a configuration file, in bytes. 100,000 sites need about a quarter of it.
pub const MAX_CONFIG_FILE: usize = 64 << 20;

/// Size limit of a file of certificates, in bytes. Mozilla's trust store takes about 250 KiB.
pub const MAX_CERTIFICATE_FILE: usize = 16 << 20;

/// Size limit of the pid, lock and status files that the programs write themselves, in bytes.
pub const MAX_STATE_FILE: usize = 1 << 20;

/// Reads a file of at most `limit` bytes.
///
/// A pipe, as from a shell's `<(…)`, must deliver its content within two seconds.
///
/// # Errors
///
/// Those of [`open`], and [`io::ErrorKind::FileTooLarge`]. The message does not include the path.
pub fn read(path: impl AsRef<Path>, limit: usize) -> io::Result<Vec<u8>> {
    read_secret(path, limit).map(|mut bytes| std::mem::take(&mut *bytes))
}

/// Like [`read`], for UTF-8 text.
///
/// # Errors
///
/// Those of [`read`], and [`io::ErrorKind::InvalidData`].
pub fn read_to_string(path: impl AsRef<Path>, limit: usize) -> io::Result<String> {
    String::from_utf8(read(path, limit)?)
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "it is not UTF-8 text"))
}

/// Like [`read`], and leaves no copy of a regular file's content in freed memory.
///
/// # Errors
///
/// Those of [`read`].
pub fn read_secret(path: impl AsRef<Path>, limit: usize) -> io::Result<Zeroizing<Vec<u8>>> {
    let too_long = || {
        let message = format!("it is longer than {limit} bytes");
        io::Error::new(io::ErrorKind::FileTooLarge, message)
    };
    let file = system::open(path.as_ref())?;
    let length = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
    if length > limit {
        return Err(too_long());
    }
    let mut bytes = Zeroizing::new(Vec::with_capacity(length + 1));
    let mut reader = (&file).take((limit as u64).saturating_add(1));
    system::retry_until_timeout(&file, || reader.read_to_end(&mut bytes).map(drop))?;
    if bytes.len() > limit { Err(too_long()) } else { Ok(bytes) }
}

/// Opens a file, a pipe or a terminal for reading. Reads block for as long as a writer exists.
///
/// # Errors
///
/// Those of [`File::open`], and [`io::ErrorKind::InvalidInput`] for a device such as `/dev/zero`
/// or a FIFO that no process opens for writing within two seconds.
pub fn open(path: impl AsRef<Path>) -> io::Result<File> {
    let file = system::open(path.as_ref())?;
    system::set_blocking(&file)?;
    Ok(file)
}

#[cfg(unix)]
mod system {
    use std::fs::File;
    use std::io::{self, ErrorKind, IsTerminal};
    use std::os::unix::fs::{FileTypeExt, MetadataExt};
    use std::path::Path;
    use std::time::{Duration, Instant};

    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    use rustix::fs::{Mode, OFlags, fcntl_setfl, makedev};
    use rustix::io::Errno;
    use rustix::pipe::{PipeFlags, SpliceFlags, pipe_with, tee};

    const PIPE_TIMEOUT: Duration = Duration::from_secs(2);

    /// Opens the file in non-blocking mode.
    pub(super) fn open(path: &Path) -> io::Result<File> {
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
        let metadata = file.metadata()?;
        let invalid = |message| Err(io::Error::new(ErrorKind::InvalidInput, message));
        let is_null = metadata.rdev() == makedev(1, 3);
        if metadata.file_type().is_char_device() && !is_null && !file.is_terminal() {
            return invalid("it is a device, not a regular file");
        }
        if metadata.file_type().is_fifo()
            && !wait_readable(&file, Instant::now() + PIPE_TIMEOUT)?
            && !has_writer(&file)?
        {
            return invalid("it is a FIFO without a writer, not a regular file");
        }
        Ok(file)
    }

    pub(super) fn set_blocking(file: &File) -> io::Result<()> {
        Ok(fcntl_setfl(file, OFlags::empty())?)
    }

    /// Repeats `read` while it would block.
    pub(super) fn retry_until_timeout(
        file: &File,
        mut read: impl FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        let deadline = Instant::now() + PIPE_TIMEOUT;
        loop {
            match read() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return result,
            }
            if Instant::now() >= deadline || !wait_readable(file, deadline)? {
                let message = "it is not a regular file, and its content did not arrive in 2 s";
                return Err(io::Error::new(ErrorKind::TimedOut, message));
            }
        }
    }

    fn wait_readable(file: &File, deadline: Instant) -> io::Result<bool> {
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let remaining = Timespec::try_from(remaining).map_err(io::Error::other)?;
            match poll(&mut [PollFd::new(file, PollFlags::IN)], Some(&remaining)) {
                Err(Errno::INTR) => {}
                ready => return Ok(ready? > 0),
            }
        }
    }

    /// `tee` returns 0 at the end of a pipe, like `read`, but consumes no data.
    fn has_writer(fifo: &File) -> io::Result<bool> {
        let (_reader, scratch) = pipe_with(PipeFlags::CLOEXEC)?;
        Ok(tee(fifo, &scratch, 1, SpliceFlags::NONBLOCK) != Ok(0))
    }
}

#[cfg(not(unix))]
#[expect(clippy::unnecessary_wraps, reason = "the signatures of the Unix module")]
mod system {
    use std::fs::File;
    use std::io;
    use std::path::Path;

    pub(super) fn open(path: &Path) -> io::Result<File> {
        File::open(path)
    }

    pub(super) fn set_blocking(_file: &File) -> io::Result<()> {
        Ok(())
    }

    pub(super) fn retry_until_timeout(
        _file: &File,
        mut read: impl FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        read()
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::io::{ErrorKind, Write};
    use std::os::fd::AsRawFd;

    use rustix::fs::{CWD, Mode, mkfifoat};

    use super::*;

    #[test]
    fn a_file_is_read_up_to_its_limit() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        std::fs::write(&path, "12345").unwrap();
        assert_eq!(read(&path, 5).unwrap(), b"12345");
        assert_eq!(read(&path, 4).unwrap_err().to_string(), "it is longer than 4 bytes");
        // The length of a file in /proc is unknown until it is read.
        assert_eq!(read("/proc/self/status", 4).unwrap_err().kind(), ErrorKind::FileTooLarge);
        assert_eq!(read("/dev/null", 4).unwrap(), b"");
    }

    #[test]
    fn devices_and_unconnected_fifos_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let fifo = directory.path().join("fifo");
        mkfifoat(CWD, &fifo, Mode::RWXU).unwrap();
        assert!(open(&fifo).unwrap_err().to_string().contains("FIFO without a writer"));
        assert!(read("/dev/zero", 1 << 30).unwrap_err().to_string().contains("a device"));
    }

    #[test]
    fn a_pipe_is_read_unless_its_writer_stalls() {
        let (reader, mut writer) = io::pipe().unwrap();
        let path = format!("/proc/self/fd/{}", reader.as_raw_fd());
        writer.write_all(b"first").unwrap();
        assert_eq!(read(&path, 99).unwrap_err().kind(), ErrorKind::TimedOut);
        writer.write_all(b"second").unwrap();
        drop(writer);
        assert_eq!(read(&path, 99).unwrap(), b"second");
    }
}
