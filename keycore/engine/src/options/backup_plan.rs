//! Backup settings and the interface to the backup directory, both supplied by the daemon.

use core::time::Duration;
use std::io::{self, Read, Seek, Write};

use keycore_backup::Recipient;

/// How backups are made, from the daemon's configuration.
pub struct BackupPlan {
    /// The directory that backups are written to.
    pub place: Box<dyn BackupStorage>,
    /// The recipients that they are encrypted to; at least one.
    pub recipients: Vec<Recipient>,
    /// The interval between scheduled backups; `None` disables them.
    pub every: Option<Duration>,
    /// The number of this cluster's backups to retain. The newest is always retained.
    pub keep: usize,
}

/// A directory of backups, shared by the replicas of a machine.
pub trait BackupStorage: Send + Sync {
    /// Creates a file that has no name yet and that only this user can read.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    fn create(&self) -> io::Result<Box<dyn BackupFile>>;

    /// Lists the names of all files, in any order.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    fn names(&self) -> io::Result<Vec<String>>;

    /// Opens a file that [`BackupStorage::names`] listed, and returns its length too.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    fn open(&self, name: &str) -> io::Result<(Box<dyn Read>, u64)>;

    /// Deletes a file that [`BackupStorage::names`] listed.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    fn remove(&self, name: &str) -> io::Result<()>;
}

/// A backup that is being written. It is deleted if it is dropped before it is published.
pub trait BackupFile: Read + Write + Seek + Send {
    /// Waits until everything written is on disk.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    fn sync(&mut self) -> io::Result<()>;

    /// Gives the file its name, atomically and durably.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    fn publish(self: Box<Self>, name: &str) -> io::Result<()>;
}
