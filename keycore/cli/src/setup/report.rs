//! Tells the operator what each step has made or found.

use std::fmt::Display;
use std::io::{self, Write};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde_json::json;

use crate::output::Answer;

/// Prints each line at once, because a later step may fail, and keeps it for `--output json`.
#[derive(Default)]
pub(super) struct Report {
    lines: Mutex<Vec<(&'static str, String)>>,
}

impl Report {
    pub(super) fn made(&self, what: impl Display) {
        self.add("made", what.to_string());
    }

    pub(super) fn kept(&self, what: impl Display) {
        self.add("kept", what.to_string());
    }

    pub(super) fn warn(&self, what: impl Display) {
        self.add("warning", what.to_string());
    }

    pub(super) fn finish(&self, url: &str) -> Answer {
        let lines = self.lines();
        let [made, kept, warnings] = ["made", "kept", "warning"].map(|wanted| {
            let chosen = lines.iter().filter(|(kind, _)| *kind == wanted);
            chosen.map(|(_, text)| text).collect::<Vec<_>>()
        });
        let data = json!({ "url": url, "made": made, "kept": kept, "warnings": warnings });
        Answer::new(format!("serving {url}"), data)
    }

    fn add(&self, kind: &'static str, text: String) {
        // A closed standard error is no reason to stop half way.
        let _ = io::stderr().write_all(format!("{kind:8}{text}\n").as_bytes());
        self.lines().push((kind, text));
    }

    fn lines(&self) -> MutexGuard<'_, Vec<(&'static str, String)>> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
