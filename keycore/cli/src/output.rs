//! Prints the result of a command, for people or for programs.

use std::io::{self, Write};
use std::process::ExitCode;

use clap::ValueEnum;
use keycore_wire::UnixMillis;
use serde::Serialize;
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use zeroize::Zeroizing;

use crate::failure::Failure;

/// The output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(crate) enum Format {
    // No help texts: they would make every command's --help three times as long.
    #[default]
    Table,
    Json,
}

/// The result of a successful command.
pub(crate) struct Answer {
    /// The bytes for standard output in the format for people.
    printed: Zeroizing<Vec<u8>>,
    /// The result for programs; `None` if it was printed already.
    data: Option<Value>,
    notes: Vec<String>,
    /// Set if the result can't be requested again: what it means if printing it fails.
    if_lost: Option<&'static str>,
    exit: u8,
}

impl Answer {
    /// `text` is for people, `data` for programs.
    pub(crate) fn new(text: impl Into<String>, data: impl Serialize) -> Self {
        let mut text = text.into();
        if !text.is_empty() && !text.ends_with('\n') {
            text.push('\n');
        }
        Self::bytes(Zeroizing::new(text.into_bytes()), data)
    }

    /// Makes an answer of bytes for another program. They are printed without a newline.
    pub(crate) fn bytes(printed: Zeroizing<Vec<u8>>, data: impl Serialize) -> Self {
        let data = Some(serde_json::to_value(data).unwrap_or(Value::Null));
        Self { printed, data, notes: Vec::new(), if_lost: None, exit: 0 }
    }

    #[cfg(test)]
    pub(crate) fn printed(&self) -> &[u8] {
        &self.printed
    }

    /// For a command that has printed its result itself.
    pub(crate) fn streamed() -> Self {
        Self {
            printed: Zeroizing::default(),
            data: None,
            notes: Vec::new(),
            if_lost: None,
            exit: 0,
        }
    }

    /// Adds a message for people, which is printed to standard error.
    #[must_use]
    pub(crate) fn note(mut self, note: impl Into<String>) -> Self {
        self.notes.push(note.into());
        self
    }

    /// Adds a field to the result for programs.
    #[must_use]
    pub(crate) fn with(mut self, name: &str, value: Value) -> Self {
        if let Some(Value::Object(data)) = &mut self.data {
            data.insert(name.to_owned(), value);
        }
        self
    }

    /// Marks a result that can't be requested again. If it can't be printed, the command fails,
    /// also for a closed pipe. `meaning` explains the loss to the user, and what to do.
    #[must_use]
    pub(crate) fn shown_once(mut self, meaning: &'static str) -> Self {
        self.if_lost = Some(meaning);
        self
    }

    /// Sets the exit code of a command that has a result but is incomplete.
    #[must_use]
    pub(crate) fn incomplete(mut self, exit: u8) -> Self {
        self.exit = exit;
        self
    }

    /// Marks the command as failed, because a file could not be written.
    #[must_use]
    pub(crate) fn partly_failed(mut self) -> Self {
        self.exit = Failure::WRITE;
        self
    }
}

impl Format {
    /// Prints the outcome; returns the process's exit code.
    pub(crate) fn print(self, outcome: Result<Answer, Failure>) -> ExitCode {
        match outcome {
            Ok(Answer { printed, data, notes, if_lost, exit }) => {
                for note in notes {
                    // If standard error is closed, there is no way to report that.
                    let _ = writeln!(io::stderr(), "{note}");
                }
                let written = match (self, data) {
                    (_, None) => Ok(()),
                    (Self::Table, Some(_)) => print(&printed),
                    (Self::Json, Some(data)) => print(
                        format!("{}\n", json!({ "error_code": exit, "data": data })).as_bytes(),
                    ),
                };
                match written {
                    Ok(()) => ExitCode::from(exit),
                    Err(error) if if_lost.is_some() => {
                        let meaning = if_lost.unwrap_or_default();
                        let _ = writeln!(
                            io::stderr(),
                            "hsm: can't print the answer: {error}\n     {meaning}"
                        );
                        ExitCode::from(Failure::WRITE)
                    }
                    // `hsm key list | head` is no failure.
                    Err(error) if error.kind() == io::ErrorKind::BrokenPipe => ExitCode::SUCCESS,
                    Err(_) => ExitCode::from(Failure::WRITE),
                }
            }
            Err(failure) => {
                let _ = match self {
                    Self::Table => write!(io::stderr(), "{}", failure.text()),
                    Self::Json => print(format!("{}\n", failure.json()).as_bytes()),
                };
                ExitCode::from(failure.exit_code())
            }
        }
    }
}

fn print(bytes: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(bytes)?;
    out.flush()
}

/// A table whose columns are as wide as their widest cell, with two spaces between them.
pub(crate) fn table<const N: usize>(head: [&str; N], rows: &[[String; N]]) -> String {
    let mut widths = head.map(str::len);
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let mut text = String::new();
    for row in core::iter::once(&head.map(str::to_owned)).chain(rows) {
        let mut line = String::new();
        for (&width, cell) in widths.iter().zip(row) {
            line.push_str(&format!("{cell:width$}  "));
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Names and values, one pair on each line.
pub(crate) fn fields(fields: &[(&str, String)]) -> String {
    let width = fields.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    fields.iter().map(|(name, value)| format!("{name:width$}  {value}\n")).collect()
}

/// Text that others have sent. Control characters are replaced, because they could manipulate the
/// reader's terminal.
pub(crate) fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect()
}

/// A time in RFC 3339 and UTC, to the second.
pub(crate) fn timestamp(at: UnixMillis) -> String {
    let seconds = i64::try_from(at.0 / 1000).unwrap_or(i64::MAX);
    OffsetDateTime::from_unix_timestamp(seconds)
        .ok()
        .and_then(|time| time.format(&Rfc3339).ok())
        .unwrap_or_else(|| format!("{} ms after 1970", at.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up_and_lines_have_no_tail() {
        let rows = [["ä".to_owned(), "x".to_owned()], ["long".to_owned(), String::new()]];
        assert_eq!(table(["A", "B"], &rows), "A     B\nä     x\nlong\n");
        assert_eq!(
            fields(&[("id", "1".to_owned()), ("label", "2".to_owned())]),
            "id     1\nlabel  2\n"
        );
    }

    #[test]
    fn times_are_readable_and_never_fail() {
        assert_eq!(timestamp(UnixMillis(1_795_000_000_123)), "2026-11-18T11:06:40Z");
        assert_eq!(timestamp(UnixMillis(u64::MAX)), format!("{} ms after 1970", u64::MAX));
    }
}
