//! The error log. It never contains secrets, and suppresses repeated messages.

use std::io::Write;
use std::time::{Duration, Instant};

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::level::Level;
use crate::system::{DEFAULT_LOG, Destination, open_log, to_standard_error, to_system_log};

/// How long a repeated message is suppressed. It is also the window of the rate limit.
const WINDOW: Duration = Duration::from_mins(10);

/// Maximum number of distinct messages that are tracked.
const MAX_RECENT: usize = 64;

/// Maximum number of lines per [`WINDOW`], except at debug level. Suppressing repeats is not
/// enough: messages with a time or a handle all differ, and remote clients can cause errors.
const MAX_LINES: u32 = 256;

/// Maximum length of a message, in bytes.
const MAX_MESSAGE_LEN: usize = 1000;

/// The log of a process, with its recent messages.
pub(crate) struct Log {
    destination: Destination,
    level: Level,
    recent: Vec<RecentMessage>,
    /// The start of the current window, and the number of lines in it.
    window: Option<(Instant, u32)>,
}

struct RecentMessage {
    text: String,
    logged_at: Instant,
    /// The number of repeats that were suppressed since it was logged.
    suppressed: u64,
}

/// A line to write after the state lock is released.
pub(crate) struct Line {
    destination: Destination,
    level: Level,
    text: String,
}

impl Log {
    /// Creates the log that is used until the configuration is read.
    pub(crate) const fn new() -> Self {
        let destination = DEFAULT_LOG;
        let level = Level::Warn;
        Self { destination, level, recent: Vec::new(), window: None }
    }

    /// A new destination has seen no lines, so nothing is suppressed there.
    pub(crate) fn configure(&mut self, destination: &Destination, level: Level) {
        if *destination != self.destination {
            *self = Self { destination: destination.clone(), ..Self::new() };
        }
        self.level = level;
    }

    /// Returns the line to write, unless it is filtered, repeated or over the rate limit.
    pub(crate) fn admit(&mut self, level: Level, text: String, now: Instant) -> Option<Line> {
        if level > self.level {
            return None;
        }
        let mut line = text.clone();
        if let Some(index) = self.recent.iter().position(|recent| recent.text == text) {
            let recent = &mut self.recent[index];
            if now.duration_since(recent.logged_at) < WINDOW {
                recent.suppressed += 1;
                return None;
            }
            let minutes = now.duration_since(recent.logged_at).as_secs() / 60;
            if recent.suppressed > 0 {
                line +=
                    &format!(" (and {} times in the last {minutes} minutes)", recent.suppressed);
            }
            self.recent.remove(index);
        } else if self.recent.len() == MAX_RECENT {
            self.recent.remove(0);
        }
        self.recent.push(RecentMessage { text, logged_at: now, suppressed: 0 });
        match self.count(now) {
            count if count > MAX_LINES && self.level < Level::Debug => return None,
            MAX_LINES if self.level < Level::Debug => {
                let minutes = WINDOW.as_secs() / 60;
                line += &format!(
                    " (rate limit reached: further lines are dropped for up to {minutes} \
                     minutes, unless log-level = \"debug\")"
                );
            }
            _ => {}
        }
        Some(Line { destination: self.destination.clone(), level, text: line })
    }

    /// Counts a line. Returns the number of lines in the current window, including this one.
    fn count(&mut self, now: Instant) -> u32 {
        let current = self.window.filter(|(since, _)| now.duration_since(*since) < WINDOW);
        let (since, lines) = current.unwrap_or((now, 0));
        self.window = Some((since, lines.saturating_add(1)));
        lines.saturating_add(1)
    }
}

impl Line {
    /// Writes the line. Errors are ignored, because there is nowhere to report them.
    pub(crate) fn write(mut self, library: &str) {
        self.text = self.text.replace(|c: char| c.is_control(), " ");
        let end = self.text.floor_char_boundary(MAX_MESSAGE_LEN);
        self.text.truncate(end);
        let process = std::process::id();
        let level = self.level.name();
        let text = &self.text;
        let _ = match &self.destination {
            Destination::StandardError => {
                to_standard_error(&format!("{library}[{process}]: {level}: {text}\n"))
            }
            Destination::SystemLog => to_system_log(library, self.level, text),
            Destination::File(path) => {
                let now = OffsetDateTime::now_utc();
                let now = now.replace_nanosecond(0).unwrap_or(now).format(&Rfc3339);
                let line = format!("{} [{process}] {level}: {text}\n", now.unwrap_or_default());
                // Logging is rare, so reopen the file each time. It can then be rotated, and no
                // child inherits it.
                let file = open_log(path);
                file.and_then(|mut file| file.write_all(line.as_bytes())).or_else(|error| {
                    // Fall back to the default destination instead of losing the message.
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
    fn repeated_messages_are_suppressed_and_counted() {
        let mut log = Log::new();
        let now = Instant::now();
        let mut admit_text = |text: &str, after| {
            log.admit(Level::Warn, text.to_owned(), now + after).map(|line| line.text)
        };
        assert_eq!(admit_text("a", Duration::ZERO).unwrap(), "a");
        for _ in 0..1000 {
            assert_eq!(admit_text("a", Duration::from_secs(1)), None);
        }
        assert_eq!(admit_text("b", Duration::from_secs(1)).unwrap(), "b");
        assert_eq!(admit_text("a", WINDOW).unwrap(), "a (and 1000 times in the last 10 minutes)");
        for other in 0..2 * MAX_RECENT {
            admit_text(&other.to_string(), WINDOW).unwrap();
        }
        assert_eq!(log.recent.len(), MAX_RECENT);
    }

    #[test]
    fn distinct_messages_are_rate_limited() {
        let mut log = Log::new();
        let now = Instant::now();
        let mut lines = |level, time| {
            log.configure(&Destination::SystemLog, level);
            let texts = (0..1000).map(|number| format!("no answer within {number} ms"));
            texts.filter_map(|text| log.admit(Level::Warn, text, time)).collect::<Vec<_>>()
        };
        let written = lines(Level::Warn, now);
        assert_eq!(written.len(), MAX_LINES as usize);
        assert!(written.last().unwrap().text.contains("are dropped for up to 10 minutes"));
        assert_eq!(lines(Level::Warn, now + WINDOW / 2).len(), 0);
        assert_eq!(lines(Level::Warn, now + WINDOW).len(), MAX_LINES as usize);
        assert_eq!(lines(Level::Debug, now + 2 * WINDOW).len(), 1000);
    }

    #[test]
    fn only_a_new_destination_gets_a_message_again() {
        let mut log = Log::new();
        let admitted = ["/a", "/a", "/b"].map(|path| {
            log.configure(&Destination::File(path.into()), Level::Warn);
            log.admit(Level::Warn, "text".to_owned(), Instant::now()).is_some()
        });
        assert_eq!(admitted, [true, false, true]);
    }

    #[test]
    fn messages_are_filtered_by_level() {
        let mut log = Log::new();
        assert!(log.admit(Level::Info, "a".to_owned(), Instant::now()).is_none());
        log.configure(&Destination::SystemLog, Level::Debug);
        assert!(log.admit(Level::Debug, "a".to_owned(), Instant::now()).is_some());
        log.configure(&Destination::SystemLog, Level::Off);
        assert!(log.admit(Level::Error, "b".to_owned(), Instant::now()).is_none());
    }

    #[test]
    fn complete_lines_are_written_to_the_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        for text in ["one\ntwo", &"é".repeat(MAX_MESSAGE_LEN)] {
            let destination = Destination::File(path.clone());
            Line { destination, level: Level::Warn, text: text.to_owned() }.write("test");
        }
        let log = std::fs::read_to_string(&path).unwrap();
        let lines: Vec<_> = log.lines().collect();
        assert_eq!(lines.len(), 2, "{log}");
        assert!(lines[0].ends_with(&format!("Z [{}] warning: one two", std::process::id())));
    }
}
