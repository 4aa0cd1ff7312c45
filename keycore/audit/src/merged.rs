//! The logs of several replicas as one stream.

use std::path::{Path, PathBuf};

use crate::file;
use crate::reader::{Reader, Trust};
use crate::record::Record;
use crate::report::VerifyError;
use crate::verify::replicas_in;

/// Records of several replicas, ordered by time; those of one replica stay in the order of their
/// numbers. Takes some 64 KiB of memory for each replica, however long the logs are.
pub struct Merged {
    dir: PathBuf,
    /// The replicas to read; empty for all.
    only: Vec<u16>,
    follows: bool,
    /// At least this many segments of each log are read.
    segments: usize,
    /// From this time on the records of all logs are complete.
    whole_from: Option<u64>,
    sources: Vec<Source>,
}

struct Source {
    reader: Reader<'static>,
    state: State,
}

/// The state of a source's next record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Unknown,
    /// It has been read, and has this time.
    Ready(u64),
    Ended,
}

impl Merged {
    /// Reads the logs under `dir` from their beginnings: those of the replicas in `only`, or all if
    /// it is empty. With `follows`, it waits for incomplete records to be finished and for replicas
    /// that have no log yet.
    ///
    /// # Errors
    ///
    /// [`VerifyError::Empty`] if there is no such log, or [`VerifyError::Io`].
    pub fn new(dir: &Path, only: &[u16], follows: bool) -> Result<Self, VerifyError> {
        Self::latest(dir, only, follows, usize::MAX)
    }

    /// As [`Merged::new`], but reads only the last `segments` segments of each log, of some 64 MiB
    /// each, or a few more. The records before them are not verified.
    ///
    /// # Errors
    ///
    /// As [`Merged::new`].
    pub fn latest(
        dir: &Path,
        only: &[u16],
        follows: bool,
        segments: usize,
    ) -> Result<Self, VerifyError> {
        let mut merged = Self {
            dir: dir.to_owned(),
            only: only.to_vec(),
            follows,
            segments,
            whole_from: None,
            sources: Vec::new(),
        };
        merged.find_new_logs()?;
        if merged.sources.is_empty() {
            return Err(VerifyError::Empty(merged.dir));
        }
        Ok(merged)
    }

    /// From this time on no record is left out, in microseconds since 1970; `None` if none is left
    /// out at all.
    pub fn whole_from(&self) -> Option<u64> {
        self.whole_from
    }

    /// The next record; `None` if there is no more for now. A later call continues with records
    /// that were written since.
    ///
    /// # Errors
    ///
    /// [`VerifyError`] says what is wrong with a log. All records before that were returned.
    #[expect(clippy::should_implement_trait, reason = "it lends")]
    pub fn next(&mut self) -> Result<Option<Record<'_>>, VerifyError> {
        for source in &mut self.sources {
            if source.state == State::Unknown {
                let record = source.reader.next()?;
                source.state =
                    record.map_or(State::Ended, |record| State::Ready(record.entry.time_micros));
            }
        }
        let ready = self.sources.iter().enumerate().filter_map(|(n, source)| match source.state {
            State::Ready(at) => Some((at, n)),
            State::Unknown | State::Ended => None,
        });
        // If the times are equal, the replica with the lower number comes first.
        if let Some((_, n)) = ready.min() {
            let source = &mut self.sources[n];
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
            let wanted = self.only.is_empty() || self.only.contains(&replica);
            if wanted && !self.sources.iter().any(|source| source.reader.replica() == replica) {
                let mut reader = Reader::new(&self.dir, replica, Trust::default());
                let directory = file::replica_directory(&self.dir, replica);
                let start = file::late_start(&directory, self.segments)
                    .map_err(|source| VerifyError::Io { path: directory, source })?;
                if let Some((first, begun_micros)) = start {
                    reader = reader.beginning_at(first);
                    self.whole_from = self.whole_from.max(Some(begun_micros));
                }
                let reader = if self.follows { reader.following() } else { reader };
                self.sources.push(Source { reader, state: State::Unknown });
            }
        }
        self.sources.sort_by_key(|source| source.reader.replica());
        Ok(())
    }
}

#[cfg(test)]
mod tests;
