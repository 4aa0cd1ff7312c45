//! The access log. A dedicated thread writes it, so that workers never block on the disk.

mod field;
mod format;
mod local_time;
mod writer;

use std::cell::RefCell;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::sync::mpsc::{self, error::TrySendError};

use crate::boxed::spawn_local;
use crate::config::{LogFormat, LogSettings, Template};
use crate::finding::{Finding, Kind};
use crate::metrics::{LogLine, LogLines};
use crate::observe::delayed_flush::flush_after_delay;

pub(crate) use format::{Entry, RelayEntry, RelayKind};

use field::{Field, Json, append};
use local_time::LocalTime;
use writer::{Destination, LastError, Message, Writer};

/// Bytes that a worker buffers before sending them to the writer. Waking the writer for each line
/// would cost more than formatting the line.
const BATCH_SIZE: usize = 32 * 1024;

/// Maximum time that a line stays in a worker's buffer.
const FLUSH_DELAY: Duration = Duration::from_millis(200);

/// The least capacity of the writer's queue. Batches that don't fit are dropped and counted.
const MIN_QUEUE_MIB: usize = 8;

/// How long shutdown waits for pending lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether `path` means stdout or stderr rather than a file.
pub(crate) fn is_stream(path: &Path) -> bool {
    matches!(path.to_str(), Some("stdout" | "stderr"))
}

/// Describes a log that the proxy can neither write nor create. Blocks.
pub(crate) fn write_problem(path: &Path) -> Option<String> {
    let check = |path: &Path| {
        if path.is_dir() {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        let parent = path.parent().filter(|_| !path.exists()).map(|it| it.join("."));
        Ok(rustix::fs::access(parent.as_deref().unwrap_or(path), rustix::fs::Access::WRITE_OK)?)
    };
    let error = crate::file_io::call(Some(path).filter(|it| !is_stream(it))?, check).err()?;
    Some(format!("the access log {} can't be written: {error}", path.display()))
}

/// Returns the log's time zone, or `None` for UTC.
///
/// # Errors
///
/// Fails if the system time zone can't be determined.
pub(crate) fn zone(settings: &LogSettings) -> io::Result<Option<LocalTime>> {
    settings.local_time.then(LocalTime::new).transpose()
}

/// An open access log.
pub(crate) struct AccessLog {
    settings: LogSettings,
    /// The log's time zone, or `None` for UTC.
    zone: Option<LocalTime>,
    to_writer: mpsc::Sender<Message>,
    counts: Arc<LogLines>,
    last_error: Arc<LastError>,
}

impl AccessLog {
    /// Starts the writer thread, if a log is configured. The thread opens the file, and drops lines
    /// for as long as it can't. It exits when the last reference is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the time zone is unknown or the thread can't be started.
    pub(crate) fn open(
        settings: &LogSettings,
        workers: usize,
        counts: &Arc<LogLines>,
    ) -> io::Result<Option<Arc<Self>>> {
        let Some(path) = &settings.access else { return Ok(None) };
        let destination = match path.to_str() {
            Some("stdout") => Destination::Stdout,
            Some("stderr") => Destination::Stderr,
            _ => Destination::File { path: path.clone(), file: None },
        };
        let zone = zone(settings)?;
        let queue_mib = workers.max(MIN_QUEUE_MIB);
        let (to_writer, messages) = mpsc::channel((queue_mib << 20) / BATCH_SIZE);
        let writer = Writer::new(destination, Arc::clone(counts));
        let last_error = Arc::clone(&writer.last_error);
        writer.start(messages)?;
        let log = Self {
            settings: settings.clone(),
            zone,
            to_writer,
            counts: Arc::clone(counts),
            last_error,
        };
        // The file normally exists by the time that the proxy reports readiness.
        log.finish();
        Ok(Some(Arc::new(log)))
    }

    /// Whether the log was opened with these settings.
    pub(crate) fn has_settings(&self, settings: &LogSettings) -> bool {
        self.settings == *settings
    }

    /// Returns a finding if the log can't be opened or written.
    pub(crate) fn finding(&self) -> Option<Finding> {
        let cause = format!("the access log can't be written: {}", self.last_error.recent()?);
        Some(Finding::warning(Kind::UnusableFile, self.settings.access.as_ref()?.display(), cause))
    }

    /// Tries again to open a failing log, so that its finding does not depend on requests.
    pub(crate) fn retry(&self) {
        if self.last_error.recent().is_some() {
            let _may_be_full = self.to_writer.try_send(Message::Retry);
        }
    }

    /// Reopens the file.
    pub(crate) async fn reopen(&self) {
        // Can't fail: the writer runs as long as `self` exists.
        let _ = self.to_writer.send(Message::Reopen).await;
    }

    /// Waits up to [`FLUSH_TIMEOUT`] for all queued lines to be written.
    pub(crate) fn finish(&self) {
        let (done, finished) = std::sync::mpsc::channel();
        if self.to_writer.try_send(Message::Finish(done)).is_ok() {
            // On timeout the remaining lines are lost, since the process is exiting.
            let _ = finished.recv_timeout(FLUSH_TIMEOUT);
        }
    }

    fn enqueue(&self, batch: Batch) {
        let lines = batch.lines;
        match self.to_writer.try_send(Message::Lines(batch)) {
            Ok(()) => {}
            Err(TrySendError::Full(_) | TrySendError::Closed(_)) => {
                self.counts.add(LogLine::Dropped, lines);
            }
        }
    }
}

/// Lines that are written together.
#[derive(Default)]
struct Batch {
    text: Vec<u8>,
    lines: u64,
}

/// A worker's buffered handle to the access log.
pub(crate) struct WorkerLog {
    log: Arc<AccessLog>,
    batch: RefCell<Batch>,
    /// Notified when a batch gets its first line.
    batch_started: Rc<Notify>,
}

impl WorkerLog {
    /// Must be called inside a `LocalSet`.
    pub(crate) fn new(log: Arc<AccessLog>) -> Rc<Self> {
        let lines = Rc::new(Self { log, batch: RefCell::default(), batch_started: Rc::default() });
        spawn_local(flush_after_delay(
            Rc::downgrade(&lines),
            Rc::clone(&lines.batch_started),
            FLUSH_DELAY,
            Self::flush,
        ));
        lines
    }

    /// Whether query strings are logged.
    pub(crate) fn with_query(&self) -> bool {
        self.log.settings.query
    }

    /// Whether `log.fields` has a field with this name.
    pub(crate) fn has_field(&self, name: &str) -> bool {
        self.log.settings.fields.iter().any(|field| *field.name == *name)
    }

    /// Appends `log.fields` as members of a JSON object, each after a comma.
    pub(crate) fn fields(&self, members: &mut Vec<u8>, expand: impl Fn(&Template) -> Vec<u8>) {
        for field in &self.log.settings.fields {
            append!(members, ",", Json(field.name.as_bytes()), ":", Json(&expand(&field.value)));
        }
    }

    /// Logs a request. The line reaches the writer within [`FLUSH_DELAY`].
    pub(crate) fn write(&self, entry: &Entry<'_>) {
        if let Some(zone) = &self.log.zone {
            return self
                .write_formatted(&Entry { received: zone.convert(entry.received), ..*entry });
        }
        self.write_formatted(entry);
    }

    fn write_formatted(&self, entry: &Entry<'_>) {
        self.line(|line| match self.log.settings.format {
            LogFormat::Json => entry.json(line),
            LogFormat::Common => entry.common(line),
            LogFormat::Combined => entry.combined(line),
        });
    }

    /// Logs a passthrough or stream connection.
    pub(crate) fn write_relayed(&self, entry: &RelayEntry<'_>) {
        let received =
            self.log.zone.as_ref().map_or(entry.received, |zone| zone.convert(entry.received));
        let entry = RelayEntry { received, ..*entry };
        self.line(|line| match self.log.settings.format {
            LogFormat::Json => entry.json(line),
            LogFormat::Common => entry.common(line),
            LogFormat::Combined => entry.combined(line),
        });
    }

    fn line(&self, append: impl FnOnce(&mut Vec<u8>)) {
        let mut batch = self.batch.borrow_mut();
        let is_first = batch.text.is_empty();
        if is_first {
            // The last line takes the batch past `BATCH_SIZE`, and growing would copy it.
            batch.text.reserve(BATCH_SIZE + BATCH_SIZE / 16);
        }
        append(&mut batch.text);
        batch.text.push(b'\n');
        batch.lines += 1;
        if batch.text.len() >= BATCH_SIZE {
            let full = std::mem::take(&mut *batch);
            self.log.enqueue(full);
        } else if is_first {
            self.batch_started.notify_one();
        }
    }

    fn flush(&self) {
        let batch = self.batch.take();
        if batch.lines > 0 {
            self.log.enqueue(batch);
        }
    }
}

impl Drop for WorkerLog {
    fn drop(&mut self) {
        self.flush();
        self.batch_started.notify_one();
    }
}

#[cfg(test)]
mod tests;
