//! `hsm audit tail`: shows the latest records.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use keycore_audit::{Merged, OwnedRecord};
use serde_json::json;
use signal_hook::consts::{SIGINT, SIGTERM};

use super::filter::Filter;
use super::period::Period;
use super::record::{FormattedRecord, HEADERS, format_record};
use crate::error::CliError;
use crate::output::{Format, Output, eprint, json_text, table};

/// How often to check the logs for new records.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Shows the last `count` matching records. With `follow`, also shows new ones as they arrive.
pub(super) fn tail(
    dir: &Path,
    count: usize,
    follow: bool,
    filter: &Filter<'_>,
    output: Format,
) -> Result<Output, CliError> {
    let (mut records, latest) = latest(dir, count, follow, filter)?;
    let lines = latest.iter().filter_map(|record| Some(format_record(&record.record()?)));
    let (rows, json_values): (Vec<_>, Vec<_>) = lines.map(|line| (line.row, line.json)).unzip();
    let mut period = Period::from_records(&records, filter.bounds());
    let exit = |period: &Period| if period.damage().is_some() { CliError::DATA } else { 0 };
    if !follow {
        let data = json!({ "records": json_values, "coverage": period.json() });
        let shown = Output::new(table(HEADERS, &rows), data).incomplete(exit(&period));
        return Ok(if output == Format::Table { shown.note(period.text()) } else { shown });
    }
    eprint(&format!("{}\n", period.note(output)));
    let interrupted = Interrupt::new().map_err(stdout_error)?;
    let mut out = io::stdout().lock();
    let written = match output {
        Format::Table => write!(out, "{}", table(HEADERS, &rows)),
        Format::Json => {
            json_values.iter().try_for_each(|json| writeln!(out, "{}", json_text(json)))
        }
    };
    let mut widths = HEADERS.map(str::len);
    rows.iter().for_each(|row| widen(&mut widths, row));
    let mut written = written.and_then(|()| out.flush());
    loop {
        match written {
            // The reader of standard output has closed it.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                return Ok(Output::empty());
            }
            Err(error) => return Err(stdout_error(error)),
            Ok(()) if interrupted.wait(POLL_INTERVAL) => {
                return Ok(Output::empty().incomplete(exit(&period)));
            }
            Ok(()) => {}
        }
        written = Ok(());
        while written.is_ok()
            && let Some(record) = records.next()?
        {
            if filter.matches(&record) {
                let FormattedRecord { row, json } = format_record(&record);
                widen(&mut widths, &row);
                written = match output {
                    Format::Table => writeln!(out, "{}", aligned(&widths, &row)),
                    Format::Json => writeln!(out, "{}", json_text(&json)),
                };
            }
        }
        written = written.and_then(|()| out.flush());
        let known_gaps = period.gaps().count();
        period = Period::from_records(&records, filter.bounds());
        if period.gaps().count() > known_gaps {
            eprint(&format!("{}\n", period.note(output)));
        }
    }
}

/// Returns a reader positioned at the end of the logs, and the last matching records. A log may
/// cover years, so older segments are only read if the latest ones have too few matches.
fn latest(
    dir: &Path,
    count: usize,
    follow: bool,
    filter: &Filter<'_>,
) -> Result<(Merged, VecDeque<OwnedRecord>), CliError> {
    let mut segments = 1;
    loop {
        let mut records = Merged::latest(dir, filter.replicas(), follow, segments)?
            .past_damage()
            .with_management()?;
        let latest = last_matching(&mut records, count, filter)?;
        let first = latest.front().and_then(|first| Some(first.record()?.entry.time_micros));
        let is_complete = latest.len() == count
            && first.is_none_or(|first| records.complete_since() <= Some(first));
        if is_complete || records.complete_since().is_none() {
            return Ok((records, latest));
        }
        segments *= 4;
    }
}

fn last_matching(
    records: &mut Merged,
    count: usize,
    filter: &Filter<'_>,
) -> Result<VecDeque<OwnedRecord>, CliError> {
    let mut latest = VecDeque::new();
    while let Some(record) = records.next()? {
        if count > 0 && filter.matches(&record) {
            if latest.len() == count {
                latest.pop_front();
            }
            latest.extend(OwnedRecord::of(&record));
        }
    }
    Ok(latest)
}

/// Widens the columns to fit `row`.
pub(super) fn widen<const N: usize>(widths: &mut [usize; N], row: &[String; N]) {
    for (width, cell) in widths.iter_mut().zip(row) {
        *width = (*width).max(cell.chars().count());
    }
}

pub(super) fn aligned<const N: usize>(widths: &[usize; N], row: &[String; N]) -> String {
    let cells: Vec<_> =
        row.iter().zip(widths).map(|(cell, &width)| format!("{cell:width$}")).collect();
    cells.join("  ").trim_end().to_owned()
}

pub(super) fn stdout_error(source: io::Error) -> CliError {
    CliError::Write { path: "standard output".into(), source }
}

/// Receives SIGINT and SIGTERM.
pub(super) struct Interrupt(UnixStream);

impl Interrupt {
    pub(super) fn new() -> io::Result<Self> {
        let (receiver, sender) = UnixStream::pair()?;
        let signalled = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM] {
            // A second signal exits immediately, in case standard output is blocked.
            signal_hook::flag::register_conditional_shutdown(
                signal,
                128 + signal,
                Arc::clone(&signalled),
            )?;
            signal_hook::flag::register(signal, Arc::clone(&signalled))?;
            signal_hook::low_level::pipe::register(signal, sender.try_clone()?)?;
        }
        Ok(Self(receiver))
    }

    /// Waits for a signal for at most `period`. Returns whether one arrived.
    pub(super) fn wait(&self, period: Duration) -> bool {
        let mut receiver = &self.0;
        receiver.set_read_timeout(Some(period)).is_ok() && matches!(receiver.read(&mut [0]), Ok(1))
    }
}
