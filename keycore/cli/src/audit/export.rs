//! `hsm audit export`: writes records in the formats of other programs.

use std::io::{self, BufWriter, Write};
use std::path::Path;

use clap::ValueEnum;
use keycore_audit::{Merged, Record};

use super::cloudtrail;
use super::filter::Filter;
use super::record::line;
use super::syslog::Syslog;
use crate::failure::Failure;
use crate::output::{Answer, json_text};

/// The format of the exported records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ExportFormat {
    /// JSON, as in `hsm audit tail --output json`
    Jsonl,
    /// JSON, as events of AWS CloudTrail
    Cloudtrail,
    /// One JSON object with all events, as in CloudTrail's own files: {"Records":[…]}
    CloudtrailFile,
    /// Syslog (RFC 5424) with structured data
    Syslog,
}

impl ExportFormat {
    fn text(self, record: &Record<'_>, syslog: &Syslog<'_>) -> String {
        match self {
            Self::Jsonl => json_text(&line(record).view),
            Self::Cloudtrail | Self::CloudtrailFile => json_text(&cloudtrail::event(record)),
            Self::Syslog => syslog.line(record),
        }
    }

    /// Text before all records, between two records, after each record, and after all records.
    fn frame(self) -> [&'static str; 4] {
        match self {
            Self::CloudtrailFile => ["{\"Records\":[", ",", "\n", "]}\n"],
            Self::Jsonl | Self::Cloudtrail | Self::Syslog => ["", "", "\n", ""],
        }
    }
}

/// Writes the records that pass the filter to standard output, and their number to standard error.
pub(super) fn export(
    dir: &Path,
    format: ExportFormat,
    syslog: &Syslog<'_>,
    filter: &Filter<'_>,
) -> Result<Answer, Failure> {
    let mut out = BufWriter::new(io::stdout().lock());
    let exported = write(dir, format, syslog, filter, &mut out);
    // The records before a broken one are valid, so they are written in any case.
    let flushed = out.flush();
    let (read, written) = match (exported, flushed) {
        (Err(ExportError::Log(failure)), _) => return Err(failure),
        (Err(ExportError::Out(error)), _) | (Ok(_), Err(error))
            if error.kind() == io::ErrorKind::BrokenPipe =>
        {
            return Ok(Answer::streamed());
        }
        (Err(ExportError::Out(source)), _) | (Ok(_), Err(source)) => {
            return Err(Failure::Write { path: "standard output".into(), source });
        }
        (Ok(counts), Ok(())) => counts,
    };
    Ok(Answer::streamed()
        .note(format!("exported {written} of {read} records, each in its place and unchanged")))
}

/// Why an export ended early.
enum ExportError {
    Log(Failure),
    Out(io::Error),
}

/// Returns the number of records that were read, and of those that were written.
fn write(
    dir: &Path,
    format: ExportFormat,
    syslog: &Syslog<'_>,
    filter: &Filter<'_>,
    out: &mut dyn Write,
) -> Result<(u64, u64), ExportError> {
    let broken = |error| ExportError::Log(Failure::Audit(error));
    let mut records = Merged::new(dir, filter.replicas(), false).map_err(broken)?;
    let (mut read, mut written) = (0, 0);
    let [begin, between, behind, end] = format.frame();
    let mut put = |text: &str| out.write_all(text.as_bytes()).map_err(ExportError::Out);
    put(begin)?;
    while let Some(record) = records.next().map_err(broken)? {
        read += 1;
        if filter.passes(&record) {
            if written > 0 {
                put(between)?;
            }
            put(&format.text(&record, syslog))?;
            put(behind)?;
            written += 1;
        }
    }
    // If the log is broken, the JSON object stays open, so that no reader takes it for complete.
    put(end)?;
    Ok((read, written))
}

#[cfg(test)]
mod tests;
