//! The log, users and files on Unix.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use crate::level::Level;
use crate::system::Destination;

/// The name of the system log in the configuration.
pub(crate) const SYSTEM_LOG: &str = "syslog";

pub(crate) const DEFAULT_LOG: Destination = Destination::StandardError;

/// The socket of the system log; see syslog(3).
const SYSLOG: &str = "/dev/log";

/// Sends a line to the system log. The line is dropped if the log is overloaded.
pub(crate) fn to_system_log(library: &str, level: Level, text: &str) -> io::Result<()> {
    // The severity (RFC 5424, section 6.2.1), with the facility "user".
    let priority = 8 + match level {
        Level::Off | Level::Error => 3,
        Level::Warn => 4,
        Level::Info => 6,
        Level::Debug => 7,
    };
    let line = format!("<{priority}>{library}[{}]: {text}", std::process::id());
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.send_to(line.as_bytes(), SYSLOG).map(drop)
}

/// Writes without the lock on standard error, which another thread may have held during a fork.
pub(crate) fn to_standard_error(line: &str) -> io::Result<()> {
    Ok(rustix::io::write(io::stderr(), line.as_bytes()).map(drop)?)
}

pub(crate) fn open_log(path: &Path) -> io::Result<File> {
    // Without O_NONBLOCK, a FIFO that nobody reads would hang the program.
    let flags = rustix::fs::OFlags::NONBLOCK.bits().cast_signed();
    File::options().append(true).create(true).mode(0o600).custom_flags(flags).open(path)
}

/// Returns the uid by which local engines authenticate this process.
pub(crate) fn uid() -> Option<u32> {
    Some(rustix::process::geteuid().as_raw())
}

/// If the file is world-writable, returns the command that fixes that.
pub(crate) fn remedy_if_world_writable(file: &File, path: &Path) -> io::Result<Option<String>> {
    let metadata = file.metadata()?;
    // /dev/null is world-writable, but valid as an empty configuration.
    let is_world_writable = metadata.is_file() && metadata.mode() & 0o002 != 0;
    Ok(is_world_writable.then(|| format!("chmod o-w {}", keycore_files::shell_path(path))))
}
