//! The executable that replicas are started from.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// A handle to an executable that stays valid when its file is replaced. A replica that dies during
/// an installation therefore restarts in a version that was checked.
#[derive(Debug)]
pub(super) enum Program {
    /// The supervisor's own executable.
    Current,
    Opened(File),
}

impl Program {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        File::open(path).map(Self::Opened)
    }

    pub(super) fn command(&self) -> Command {
        let mut command = match self {
            Self::Current => Command::new("/proc/self/exe"),
            // The child inherits this descriptor, which stays open until `exec` has loaded the
            // program.
            Self::Opened(file) => Command::new(format!("/proc/self/fd/{}", file.as_raw_fd())),
        };
        command.arg0("hsm-engine");
        command
    }
}
