//! The thread that writes the access log.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;

use tokio::sync::mpsc;

use super::Batch;
use crate::metrics::{LogLine, LogLines};
use crate::throttle::Throttle;

/// A message to the writer.
pub(super) enum Message {
    Lines(Batch),
    /// Reopen the file.
    Reopen,
    /// Reply once all earlier lines are written.
    Finish(std::sync::mpsc::Sender<()>),
}

/// The log's output.
pub(super) enum Destination {
    Stdout,
    Stderr,
    /// `file` is `None` until it has been opened.
    File {
        path: PathBuf,
        file: Option<File>,
    },
}

impl Destination {
    /// Opens the file, if this is one, and creates it with mode 0640 if necessary. On failure the
    /// old file stays open.
    fn reopen(&mut self) -> io::Result<()> {
        if let Self::File { path, file } = self {
            let opened = OpenOptions::new().append(true).create(true).mode(0o640).open(&*path);
            *file = Some(opened.map_err(|error| {
                io::Error::new(error.kind(), format!("{}: {error}", path.display()))
            })?);
        }
        Ok(())
    }

    /// Whether the file is not open yet, or has been renamed or deleted.
    fn needs_reopening(&self) -> bool {
        let Self::File { path, file } = self else { return false };
        let Some(file) = file else { return true };
        let (Ok(open), on_disk) = (file.metadata(), std::fs::metadata(path)) else { return false };
        on_disk.map_or(true, |on_disk| (on_disk.dev(), on_disk.ino()) != (open.dev(), open.ino()))
    }

    fn write(&mut self, text: &[u8]) -> io::Result<()> {
        match self {
            Self::Stdout => {
                let mut stdout = io::stdout().lock();
                stdout.write_all(text)?;
                stdout.flush()
            }
            Self::Stderr => io::stderr().lock().write_all(text),
            // Lines in a deleted file are lost.
            Self::File { file: Some(file), .. } if !is_deleted(file) => file.write_all(text),
            Self::File { .. } => Err(io::ErrorKind::NotFound.into()),
        }
    }
}

/// The thread that writes.
pub(super) struct Writer {
    destination: Destination,
    counts: Arc<LogLines>,
    log_throttle: Throttle,
}

impl Writer {
    pub(super) fn new(destination: Destination, counts: Arc<LogLines>) -> Self {
        Self { destination, counts, log_throttle: Throttle::new() }
    }

    pub(super) fn start(mut self, mut messages: mpsc::Receiver<Message>) -> io::Result<()> {
        thread::Builder::new().name("access-log".to_owned()).spawn(move || {
            self.reopen();
            while let Some(message) = messages.blocking_recv() {
                match message {
                    Message::Lines(batch) => self.write(&batch),
                    Message::Reopen => self.reopen(),
                    // The receiver may have stopped waiting.
                    Message::Finish(done) => drop(done.send(())),
                }
            }
        })?;
        Ok(())
    }

    fn write(&mut self, batch: &Batch) {
        // Checking once per batch lets logs be rotated without a signal.
        if self.destination.needs_reopening() {
            self.reopen();
        }
        match self.destination.write(&batch.text) {
            Ok(()) => self.counts.add(LogLine::Written, batch.lines),
            Err(error) => {
                if let Some(suppressed) = self.log_throttle.admit() {
                    tracing::error!(%error, held_back = suppressed, "can't write the access log");
                }
                self.counts.add(LogLine::Dropped, batch.lines);
            }
        };
    }

    fn reopen(&mut self) {
        if let Err(error) = self.destination.reopen()
            && let Some(suppressed) = self.log_throttle.admit()
        {
            tracing::error!(
                %error, held_back = suppressed,
                "can't open the access log: lines go to the old file, or are dropped without one"
            );
        }
    }
}

fn is_deleted(file: &File) -> bool {
    file.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.nlink() == 0)
}
