//! The log: why functions failed. It never has a secret, and it says the same thing once.

use std::io::Write;
use std::time::{Duration, Instant};

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::level::Level;
use crate::system::{DEFAULT_LOG, Destination, open_log, to_standard_error, to_system_log};

/// How long a line is not said again.
const QUIET: Duration = Duration::from_mins(10);

/// Most different lines that are remembered.
const MOST_REMEMBERED: usize = 64;

/// Most lines in [`QUIET`]. Texts with a time or a handle in them are all different, and clients of the
/// host can cause failures. At the level debug there is no limit.
const MOST_LINES: u32 = 256;

/// Longest line, in bytes.
const LONGEST: usize = 1000;

/// The log of a process, with what it has said lately.
pub(crate) struct Log {
    destination: Destination,
    level: Level,
    said: Vec<Said>,
    /// Since when lines are counted, and how many there were.
    counted: Option<(Instant, u32)>,
}

struct Said {
    text: String,
    at: Instant,
    /// How often it was to be said since.
    again: u64,
}

/// A line that is to be written, without the lock of the tables.
pub(crate) struct Line {
    destination: Destination,
    level: Level,
    text: String,
}

impl Log {
    /// The log before any settings were read.
    pub(crate) const fn new() -> Self {
        let (destination, level) = (DEFAULT_LOG, Level::Warn);
        Self { destination, level, said: Vec::new(), counted: None }
    }

    pub(crate) fn configure(&mut self, destination: &Destination, level: Level) {
        self.destination = destination.clone();
        self.level = level;
    }

    /// Returns the line to write, unless it was said lately.
    pub(crate) fn admit(&mut self, level: Level, text: String, now: Instant) -> Option<Line> {
        if level > self.level {
            return None;
        }
        let mut line = text.clone();
        if let Some(at) = self.said.iter().position(|said| said.text == text) {
            let said = &mut self.said[at];
            if now.duration_since(said.at) < QUIET {
                said.again += 1;
                return None;
            }
            let minutes = now.duration_since(said.at).as_secs() / 60;
            if said.again > 0 {
                line += &format!(" (and {} times in the last {minutes} minutes)", said.again);
            }
            self.said.remove(at);
        } else if self.said.len() == MOST_REMEMBERED {
            self.said.remove(0);
        }
        self.said.push(Said { text, at: now, again: 0 });
        match self.count(now) {
            more if more > MOST_LINES && self.level < Level::Debug => return None,
            MOST_LINES if self.level < Level::Debug => {
                let minutes = QUIET.as_secs() / 60;
                line += &format!(
                    " (the last line for up to {minutes} minutes, because there are so many; \
                     log-level = \"debug\" has all)"
                );
            }
            _ => {}
        }
        Some(Line { destination: self.destination.clone(), level, text: line })
    }

    /// Counts a line. Returns how many there are with it, of late.
    fn count(&mut self, now: Instant) -> u32 {
        let recent = self.counted.filter(|(since, _)| now.duration_since(*since) < QUIET);
        let (since, lines) = recent.unwrap_or((now, 0));
        self.counted = Some((since, lines.saturating_add(1)));
        lines.saturating_add(1)
    }
}

impl Line {
    /// Writes the line. If that fails, nobody can be told.
    pub(crate) fn write(mut self, library: &str) {
        self.text = self.text.replace(|c: char| c.is_control(), " ");
        let end = self.text.floor_char_boundary(LONGEST);
        self.text.truncate(end);
        let process = std::process::id();
        let (level, text) = (self.level.word(), &self.text);
        let _ = match &self.destination {
            Destination::StandardError => {
                to_standard_error(&format!("{library}[{process}]: {level}: {text}\n"))
            }
            Destination::SystemLog => to_system_log(library, self.level, text),
            Destination::File(path) => {
                let now = OffsetDateTime::now_utc();
                let now = now.replace_nanosecond(0).unwrap_or(now).format(&Rfc3339);
                let line = format!("{} [{process}] {level}: {text}\n", now.unwrap_or_default());
                // Opened each time, which is rare: so it can be rotated, and no child inherits it.
                let file = open_log(path);
                file.and_then(|mut file| file.write_all(line.as_bytes())).or_else(|error| {
                    // A lost reason costs its reader more than a line in the wrong place.
                    let line =
                        format!("{} (can't write {}: {error})\n", line.trim_end(), path.display());
                    match DEFAULT_LOG {
                        Destination::SystemLog => to_system_log(library, self.level, &line),
                        _ => to_standard_error(&line),
                    }
                })
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_is_said_once_and_counted() {
        let (mut log, now) = (Log::new(), Instant::now());
        let mut say = |text: &str, after| {
            log.admit(Level::Warn, text.to_owned(), now + after).map(|line| line.text)
        };
        assert_eq!(say("a", Duration::ZERO).unwrap(), "a");
        for _ in 0..1000 {
            assert_eq!(say("a", Duration::from_secs(1)), None);
        }
        assert_eq!(say("b", Duration::from_secs(1)).unwrap(), "b");
        assert_eq!(say("a", QUIET).unwrap(), "a (and 1000 times in the last 10 minutes)");
        for other in 0..2 * MOST_REMEMBERED {
            say(&other.to_string(), QUIET).unwrap();
        }
        assert_eq!(log.said.len(), MOST_REMEMBERED);
    }

    #[test]
    fn lines_that_all_differ_do_not_fill_the_disk() {
        let (mut log, now) = (Log::new(), Instant::now());
        let mut lines = |level, at| {
            log.configure(&Destination::SystemLog, level);
            let texts = (0..1000).map(|number| format!("no answer within {number} ms"));
            texts.filter_map(|text| log.admit(Level::Warn, text, at)).collect::<Vec<_>>()
        };
        let written = lines(Level::Warn, now);
        assert_eq!(written.len(), MOST_LINES as usize);
        assert!(written.last().unwrap().text.contains("the last line for up to 10 minutes"));
        assert_eq!(lines(Level::Warn, now + QUIET / 2).len(), 0);
        assert_eq!(lines(Level::Warn, now + QUIET).len(), MOST_LINES as usize);
        assert_eq!(lines(Level::Debug, now + 2 * QUIET).len(), 1000);
    }

    #[test]
    fn what_is_below_the_level_is_left_out() {
        let mut log = Log::new();
        assert!(log.admit(Level::Info, "a".to_owned(), Instant::now()).is_none());
        log.configure(&Destination::SystemLog, Level::Debug);
        assert!(log.admit(Level::Debug, "a".to_owned(), Instant::now()).is_some());
        log.configure(&Destination::SystemLog, Level::Off);
        assert!(log.admit(Level::Error, "b".to_owned(), Instant::now()).is_none());
    }

    #[test]
    fn a_file_gets_whole_lines() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        for text in ["one\ntwo", &"é".repeat(LONGEST)] {
            let destination = Destination::File(path.clone());
            Line { destination, level: Level::Warn, text: text.to_owned() }.write("test");
        }
        let log = std::fs::read_to_string(&path).unwrap();
        let lines: Vec<_> = log.lines().collect();
        assert_eq!(lines.len(), 2, "{log}");
        assert!(lines[0].ends_with(&format!("Z [{}] warning: one two", std::process::id())));
    }
}
