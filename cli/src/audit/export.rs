//! `hsm audit export`: writes records in the formats of other programs.

use std::io::{self, BufWriter, Write};
use std::path::Path;

use clap::ValueEnum;
use keycore_audit::{Merged, Record};

use super::cloudtrail;
use super::filter::Filter;
use super::period::Period;
use super::record::format_record;
use super::syslog::Syslog;
use crate::error::{AUDIT_DAMAGE_ADVICE, CliError};
use crate::output::{Format, Output, json_text};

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
            Self::Jsonl => json_text(&format_record(record).json),
            Self::Cloudtrail | Self::CloudtrailFile => json_text(&cloudtrail::event(record)),
            Self::Syslog => syslog.line(record),
        }
    }

    /// Returns the prefix, record separator, record terminator and suffix of the format.
    fn delimiters(self) -> [&'static str; 4] {
        match self {
            Self::CloudtrailFile => ["{\"Records\":[", ",", "\n", "]}\n"],
            Self::Jsonl | Self::Cloudtrail | Self::Syslog => ["", "", "\n", ""],
        }
    }
}

/// Writes the matching records to standard output, and their count and period to standard error.
pub(super) fn export(
    dir: &Path,
    format: ExportFormat,
    syslog: &Syslog<'_>,
    filter: &Filter<'_>,
    output: Format,
) -> Result<Output, CliError> {
    let mut out = BufWriter::new(io::stdout().lock());
    let exported = write(dir, format, syslog, filter, &mut out);
    // The records of a damaged log that were written are intact, so they are always flushed.
    let flushed = out.flush();
    let (read, written, period) = match (exported, flushed) {
        (Err(ExportError::Log(failure)), _) => return Err(failure),
        (Err(ExportError::Out(error)), _) | (Ok(_), Err(error))
            if error.kind() == io::ErrorKind::BrokenPipe =>
        {
            return Ok(Output::empty());
        }
        (Err(ExportError::Out(source)), _) | (Ok(_), Err(source)) => {
            return Err(CliError::Write { path: "standard output".into(), source });
        }
        (Ok(counts), Ok(())) => counts,
    };
    let verdict = match period.is_complete() {
        true => "all in order and unchanged",
        false => "from an incomplete history",
    };
    let summary = format!("exported {written} of {read} records, {verdict}");
    Ok(Output::empty().note(summary).note(period.note(output)))
}

/// An error that aborts an export.
enum ExportError {
    Log(CliError),
    Out(io::Error),
}

/// Writes the matching records. Returns how many were read and written, and their period.
fn write(
    dir: &Path,
    format: ExportFormat,
    syslog: &Syslog<'_>,
    filter: &Filter<'_>,
    out: &mut dyn Write,
) -> Result<(u64, u64, Period), ExportError> {
    let log_error = |error| ExportError::Log(CliError::Audit(error));
    let records = Merged::new(dir, filter.replicas(), false).map_err(log_error)?.past_damage();
    let mut records = records.with_management().map_err(|error| ExportError::Log(error.into()))?;
    let mut read = 0;
    let mut written = 0;
    let [prefix, separator, terminator, suffix] = format.delimiters();
    let mut emit = |text: &str| out.write_all(text.as_bytes()).map_err(ExportError::Out);
    emit(prefix)?;
    while let Some(record) = records.next().map_err(log_error)? {
        read += 1;
        if filter.matches(&record) {
            if written > 0 {
                emit(separator)?;
            }
            emit(&format.text(&record, syslog))?;
            emit(terminator)?;
            written += 1;
        }
    }
    let period = Period::from_records(&records, filter.bounds());
    if let Some(damage) = period.damage() {
        return Err(ExportError::Log(period.explain(CliError::Content {
            path: "audit log".into(),
            problem: format!("{}; {written} intact records were exported", damage.detail),
            advice: Some(AUDIT_DAMAGE_ADVICE.to_owned()),
        })));
    }
    // Not reached if the log is corrupt, so a partial export is not valid JSON.
    emit(suffix)?;
    Ok((read, written, period))
}

#[cfg(test)]
mod tests;
