//! The logs of several replicas as one stream.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};

use crate::file;
use crate::management::{ManagementError, ManagementRecords};
use crate::reader::{Reader, Trust};
use crate::record::{OwnedRecord, Record};
use crate::report::VerifyError;
use crate::verify::replicas_in;

/// The records of several replicas, ordered by time. Each replica's records stay in sequence order.
/// Uses about 64 KiB of memory per replica, however long the logs are.
pub struct Merged {
    dir: PathBuf,
    /// The replicas to read; empty for all.
    replicas: Vec<u16>,
    follows: bool,
    /// The minimum number of trailing segments to read from each log.
    segments: usize,
    /// The time from which the stream is complete, because no log has skipped records after it.
    complete_since: Option<u64>,
    sources: Vec<Source>,
    /// The management record that was returned last.
    current: Option<OwnedRecord>,
}

struct Source {
    reader: Reader<'static>,
    state: State,
    /// Whether the reader skips no segment.
    is_whole: bool,
    /// The management records of deleted segments that are still to be returned, with their times.
    kept: VecDeque<(u64, OwnedRecord)>,
}

/// The state of a source's next record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Unknown,
    /// The record has been read, and has this timestamp.
    Ready(u64),
    Ended,
}

impl Merged {
    /// Reads the logs under `dir` from the start: those of `replicas`, or all if it is
    /// empty. With `follows`, it waits for incomplete records to be finished, and picks up the logs
    /// of new replicas.
    ///
    /// # Errors
    ///
    /// [`VerifyError::Empty`] if there is no such log, or [`VerifyError::Io`].
    pub fn new(dir: &Path, replicas: &[u16], follows: bool) -> Result<Self, VerifyError> {
        Self::latest(dir, replicas, follows, usize::MAX)
    }

    /// As [`Merged::new`], but reads only the last `segments` segments (about 16 MiB each) of each
    /// log, or a few more. Earlier records are not verified.
    ///
    /// # Errors
    ///
    /// As [`Merged::new`].
    pub fn latest(
        dir: &Path,
        replicas: &[u16],
        follows: bool,
        segments: usize,
    ) -> Result<Self, VerifyError> {
        let mut merged = Self {
            dir: dir.to_owned(),
            replicas: replicas.to_vec(),
            follows,
            segments,
            complete_since: None,
            sources: Vec::new(),
            current: None,
        };
        merged.find_new_logs()?;
        if merged.sources.is_empty() {
            return Err(VerifyError::Empty(merged.dir));
        }
        Ok(merged)
    }

    /// Puts the management records of deleted segments before each log that is read from its first
    /// segment. They are held in memory. Call this before [`Merged::next`].
    ///
    /// # Errors
    ///
    /// [`ManagementError`] if they were changed. Their signature is not checked.
    pub fn with_management(mut self) -> Result<Self, ManagementError> {
        for source in self.sources.iter_mut().filter(|source| source.is_whole) {
            // The first segment is opened first, so that pruning can't leave a gap before it.
            // `next` returns the reader's error again.
            let Ok(Some(first)) = source.reader.next() else { continue };
            source.state = State::Ready(first.entry.time_micros);
            let kept = ManagementRecords::read(&self.dir, first.replica, first.sequence, None, 0)?;
            let with_time = |kept: OwnedRecord| Some((kept.record()?.entry.time_micros, kept));
            source.kept = kept.records.into_iter().filter_map(with_time).collect();
        }
        Ok(self)
    }

    /// Returns the time from which no record is skipped, in microseconds since the Unix epoch, or
    /// `None` if none is skipped at all.
    pub fn complete_since(&self) -> Option<u64> {
        self.complete_since
    }

    /// The former name of [`Self::complete_since`].
    #[deprecated(note = "renamed to `complete_since`")]
    pub fn whole_from(&self) -> Option<u64> {
        self.complete_since()
    }

    /// Returns the next record, or `None` at the current end. A later call returns records written
    /// since.
    ///
    /// # Errors
    ///
    /// [`VerifyError`] if a log is invalid. All records before the error have been returned.
    #[expect(clippy::should_implement_trait, reason = "a lending iterator")]
    pub fn next(&mut self) -> Result<Option<Record<'_>>, VerifyError> {
        for source in &mut self.sources {
            if source.state == State::Unknown {
                let record = source.reader.next()?;
                source.state =
                    record.map_or(State::Ended, |record| State::Ready(record.entry.time_micros));
            }
        }
        let ready =
            self.sources.iter().enumerate().filter_map(|(index, source)| match source.state {
                State::Ready(time_micros) => {
                    Some((source.kept.front().map_or(time_micros, |(earlier, _)| *earlier), index))
                }
                State::Unknown | State::Ended => None,
            });
        // If the times are equal, the replica with the lower number comes first.
        if let Some((_, index)) = ready.min() {
            let source = &mut self.sources[index];
            if let Some((_, kept)) = source.kept.pop_front() {
                return Ok(self.current.insert(kept).record());
            }
            source.state = State::Unknown;
            return Ok(source.reader.last());
        }
        for source in &mut self.sources {
            source.state = State::Unknown;
        }
        if self.follows {
            self.find_new_logs()?;
        }
        Ok(None)
    }

    fn find_new_logs(&mut self) -> Result<(), VerifyError> {
        for replica in replicas_in(&self.dir)? {
            let is_selected = self.replicas.is_empty() || self.replicas.contains(&replica);
            if is_selected && !self.sources.iter().any(|source| source.reader.replica() == replica)
            {
                let mut reader = Reader::new(&self.dir, replica, Trust::default());
                let directory = file::replica_directory(&self.dir, replica);
                let start = file::find_tail_start(&directory, self.segments)
                    .map_err(|source| VerifyError::Io { path: directory, source })?;
                if let Some((first, start_micros)) = start {
                    reader = reader.beginning_at(first);
                    self.complete_since = self.complete_since.max(Some(start_micros));
                }
                let reader = if self.follows { reader.following() } else { reader };
                self.sources.push(Source {
                    reader,
                    state: State::Unknown,
                    is_whole: start.is_none(),
                    kept: VecDeque::new(),
                });
            }
        }
        self.sources.sort_by_key(|source| source.reader.replica());
        Ok(())
    }
}

#[cfg(test)]
mod tests;
