//! `hsm audit tail`: shows the latest records.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use keycore_audit::{KeptRecord, Merged};
use serde_json::json;
use signal_hook::consts::{SIGINT, SIGTERM};

use super::filter::Filter;
use super::record::{HEAD, Line, line};
use crate::failure::Failure;
use crate::output::{Answer, Format, json_text, table};

/// How often to check the logs for new records.
const PERIOD: Duration = Duration::from_millis(200);

/// Shows the last `count` records that pass the filter and, with `follow`, those that are written
/// from now on.
pub(super) fn tail(
    dir: &Path,
    count: usize,
    follow: bool,
    filter: &Filter<'_>,
    output: Format,
) -> Result<Answer, Failure> {
    let (mut records, latest) = latest(dir, count, follow, filter)?;
    let lines = latest.iter().filter_map(|record| Some(line(&record.record()?)));
    let (rows, views): (Vec<_>, Vec<_>) = lines.map(|line| (line.row, line.view)).unzip();
    if !follow {
        return Ok(Answer::new(table(HEAD, &rows), json!({ "records": views })));
    }
    let interrupted = Interrupt::new().map_err(stdout)?;
    let mut out = io::stdout().lock();
    let shown = match output {
        Format::Table => write!(out, "{}", table(HEAD, &rows)),
        Format::Json => views.iter().try_for_each(|view| writeln!(out, "{}", json_text(view))),
    };
    let mut widths = HEAD.map(str::len);
    rows.iter().for_each(|row| widen(&mut widths, row));
    let mut shown = shown.and_then(|()| out.flush());
    loop {
        match shown {
            // The reader of standard output has closed it.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                return Ok(Answer::streamed());
            }
            Err(error) => return Err(stdout(error)),
            Ok(()) if interrupted.within(PERIOD) => return Ok(Answer::streamed()),
            Ok(()) => {}
        }
        shown = Ok(());
        while shown.is_ok()
            && let Some(record) = records.next()?
        {
            if filter.passes(&record) {
                let Line { row, view } = line(&record);
                widen(&mut widths, &row);
                shown = match output {
                    Format::Table => writeln!(out, "{}", aligned(&widths, &row)),
                    Format::Json => writeln!(out, "{}", json_text(&view)),
                };
            }
        }
        shown = shown.and_then(|()| out.flush());
    }
}

/// Returns the last records that pass the filter, and the logs for reading on. A log may cover
/// years, so older segments are read only if the latest ones have too few records.
fn latest(
    dir: &Path,
    count: usize,
    follow: bool,
    filter: &Filter<'_>,
) -> Result<(Merged, VecDeque<KeptRecord>), Failure> {
    let mut segments = 1;
    loop {
        let mut records = Merged::latest(dir, filter.replicas(), follow, segments)?;
        let latest = last(&mut records, count, filter)?;
        let first = latest.front().and_then(|first| Some(first.record()?.entry.time_micros));
        let is_enough =
            latest.len() == count && first.is_none_or(|first| records.whole_from() <= Some(first));
        if is_enough || records.whole_from().is_none() {
            return Ok((records, latest));
        }
        segments *= 4;
    }
}

fn last(
    records: &mut Merged,
    count: usize,
    filter: &Filter<'_>,
) -> Result<VecDeque<KeptRecord>, Failure> {
    let mut latest = VecDeque::new();
    while let Some(record) = records.next()? {
        if count > 0 && filter.passes(&record) {
            if latest.len() == count {
                latest.pop_front();
            }
            latest.extend(KeptRecord::of(&record));
        }
    }
    Ok(latest)
}

/// Columns become as wide as their widest cell so far.
fn widen<const N: usize>(widths: &mut [usize; N], row: &[String; N]) {
    for (width, cell) in widths.iter_mut().zip(row) {
        *width = (*width).max(cell.chars().count());
    }
}

fn aligned<const N: usize>(widths: &[usize; N], row: &[String; N]) -> String {
    let cells: Vec<_> =
        row.iter().zip(widths).map(|(cell, &width)| format!("{cell:width$}")).collect();
    cells.join("  ").trim_end().to_owned()
}

fn stdout(source: io::Error) -> Failure {
    Failure::Write { path: "standard output".into(), source }
}

/// Notices Ctrl-C and SIGTERM.
struct Interrupt(UnixStream);

impl Interrupt {
    fn new() -> io::Result<Self> {
        let (receiver, sender) = UnixStream::pair()?;
        let again = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM] {
            // The second signal ends the process at once, in case the reader of standard output
            // hangs.
            signal_hook::flag::register_conditional_shutdown(
                signal,
                128 + signal,
                Arc::clone(&again),
            )?;
            signal_hook::flag::register(signal, Arc::clone(&again))?;
            signal_hook::low_level::pipe::register(signal, sender.try_clone()?)?;
        }
        Ok(Self(receiver))
    }

    /// Waits for `period`, or until a signal arrives. Returns whether one did.
    fn within(&self, period: Duration) -> bool {
        let mut receiver = &self.0;
        receiver.set_read_timeout(Some(period)).is_ok() && matches!(receiver.read(&mut [0]), Ok(1))
    }
}
